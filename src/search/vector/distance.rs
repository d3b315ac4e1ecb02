//! The distance between two vectors.
//!
//! It is the same number on every processor: the order of the additions is fixed here, and Rust
//! neither reorders them nor fuses them with the multiplications.

use std::cmp::Ordering;

/// Independent partial sums, which the compiler keeps in vector registers.
const LANES: usize = 16;

/// A field's DISTANCE_METRIC.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Metric {
    /// The square of the Euclidean distance.
    L2,
    /// One minus the dot product.
    InnerProduct,
    /// One minus the cosine of the angle; NaN for a zero vector.
    Cosine,
}

impl Metric {
    pub(super) const ALL: [Metric; 3] = [Self::L2, Self::InnerProduct, Self::Cosine];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::L2 => "L2",
            Self::InnerProduct => "IP",
            Self::Cosine => "COSINE",
        }
    }

    /// `query_square` is the dot product of `query` with itself.
    #[inline(always)]
    pub(super) fn distance(self, query: &[f64], query_square: f64, vector: &[f64]) -> f64 {
        match self {
            Self::L2 => sum_pairs(query, vector, |a, b| (a - b) * (a - b)),
            Self::InnerProduct => 1.0 - dot(query, vector),
            Self::Cosine => {
                let square = dot(vector, vector);
                // With a single root, a vector's distance from itself is exactly 0.
                let norms = match square * query_square {
                    product if product.is_normal() => product.sqrt(),
                    _ => square.sqrt() * query_square.sqrt(),
                };
                1.0 - (dot(query, vector) / norms).clamp(-1.0, 1.0)
            }
        }
    }
}

/// Orders distances, with NaN last.
pub(crate) fn compare_distances(a: f64, b: f64) -> Ordering {
    a.partial_cmp(&b).unwrap_or_else(|| a.is_nan().cmp(&b.is_nan()))
}

#[inline(always)]
pub(super) fn dot(a: &[f64], b: &[f64]) -> f64 {
    sum_pairs(a, b, |a, b| a * b)
}

#[inline(always)]
pub(super) fn sum_pairs(a: &[f64], b: &[f64], term: impl Fn(f64, f64) -> f64) -> f64 {
    let ((a_chunks, a_rest), (b_chunks, b_rest)) = (a.as_chunks::<LANES>(), b.as_chunks::<LANES>());
    let mut sums = [0.0; LANES];
    for (a, b) in a_chunks.iter().zip(b_chunks) {
        for lane in 0..LANES {
            sums[lane] += term(a[lane], b[lane]);
        }
    }
    let rest = a_rest.iter().zip(b_rest).map(|(&a, &b)| term(a, b));
    sums.into_iter().chain(rest).fold(0.0, |total, sum| total + sum)
}
