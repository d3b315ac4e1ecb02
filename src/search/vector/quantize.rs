//! Scalar quantization, and the lower bound of a distance that it gives.
//!
//! A vector x is `scale · codes + r`, where the residual r has a known norm. For a query q with the
//! residual s, the Cauchy-Schwarz inequality gives
//!
//! ```text
//! x·q = (x − r)·(q − s) + r·q + (x − r)·s  ≤  (x − r)·(q − s) + |r| |q| + (|x| + |r|) |s|
//! ```
//!
//! The first term is a dot product of integers. Each metric falls as x·q rises.

use std::ops::RangeInclusive;

use kvorum_base::cpu_features::with_wide_vectors;

use super::distance::{Metric, dot, sum_pairs};

/// Covers all rounding, relative to the norms: a norm kept as `f32` is off by at most 2⁻²⁴, and a
/// sum of 32,768 `f64` by 2⁻³⁸. Their total in any bound is below 2⁻²¹.
const SLACK: f64 = 1e-6;

/// With a norm in this range, nothing in a bound overflows, and what underflows is within `SLACK`.
const QUANTIZED_NORMS: RangeInclusive<f64> = 1e-25..=1e25;

/// How a vector relates to its codes. All NaN if it has none, which makes every bound NaN.
#[derive(Clone, Copy, Debug)]
pub(super) struct Quantization {
    scale: f32,
    norm: f32,
    /// At least the residual's norm.
    error: f32,
}

/// Rounds the components to integers from `-max_code` to `max_code`.
pub(super) fn quantize<T>(
    components: &[f64],
    max_code: i16,
    narrow: impl Fn(i16) -> T,
) -> (Vec<T>, Quantization) {
    with_wide_vectors(
        #[inline(always)]
        || {
            let norm = dot(components, components).sqrt();
            if !QUANTIZED_NORMS.contains(&norm) {
                let none = Quantization { scale: f32::NAN, norm: f32::NAN, error: f32::NAN };
                return (components.iter().map(|_| narrow(0)).collect(), none);
            }
            // Finite magnitudes are ordered like their bits, whose maximum vectorises.
            let largest = components.iter().fold(0, |bits, x| x.abs().to_bits().max(bits));
            let scale = (f64::from_bits(largest) / f64::from(max_code)) as f32;
            let step = f64::from(scale);
            let codes: Vec<f64> = components.iter().map(|x| (x / step).round_ties_even()).collect();
            let residual = sum_pairs(components, &codes, |x, c| (x - c * step) * (x - c * step));
            let error = (residual.sqrt() + SLACK * norm) as f32;
            let codes = codes.iter().map(|&code| narrow(code as i16)).collect();
            (codes, Quantization { scale, norm: norm as f32, error: error.next_up() })
        },
    )
}

/// A query vector with codes of up to 16 bits, so that its own error hardly loosens the bound.
pub(super) struct QuantizedQuery {
    codes: Vec<i16>,
    quantization: Quantization,
}

impl QuantizedQuery {
    pub(super) fn new(components: &[f64]) -> QuantizedQuery {
        // The dot product of the codes must fit an `i32`.
        let max_code = i32::MAX as usize / i8::MAX as usize / components.len();
        let max_code = max_code.try_into().unwrap_or(i16::MAX);
        let (codes, quantization) = quantize(components, max_code, |code| code);
        QuantizedQuery { codes, quantization }
    }

    /// NaN, or at most what [`Metric::distance`] returns for the vector with these codes.
    #[inline(always)]
    pub(super) fn lower_bound(&self, metric: Metric, codes: &[i8], vector: Quantization) -> f64 {
        let widen = |of: Quantization| [of.scale, of.norm, of.error].map(f64::from);
        let [scale, norm, error] = widen(vector);
        let [query_scale, query_norm, query_error] = widen(self.quantization);
        let estimate = scale * query_scale * f64::from(integer_dot(codes, &self.codes));
        let max_dot = estimate + error * query_norm + (norm + error) * query_error;
        match metric {
            Metric::L2 => (norm * norm + query_norm * query_norm) * (1.0 - SLACK) - 2.0 * max_dot,
            Metric::InnerProduct => 1.0 - max_dot,
            Metric::Cosine => 1.0 - max_dot / (norm * query_norm),
        }
    }
}

/// Compiles to multiply-and-add instructions: `vpmaddwd` on x86-64, `smlal` on arm64.
#[inline(always)]
fn integer_dot(a: &[i8], b: &[i16]) -> i32 {
    a.iter().zip(b).fold(0, |sum, (&a, &b)| sum.wrapping_add(i32::from(a) * i32::from(b)))
}
