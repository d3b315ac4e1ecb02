//! The float formats in which Redis packs arrays of numbers. A document is text here, so a number
//! becomes the shortest decimal that identifies it in its format.

use half::{bf16, f16};

use crate::error::JsonError;
use crate::value::{Json, JsonNumber};

/// A binary float format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FloatPrecision {
    /// IEEE 754 half precision.
    F16,
    /// bfloat16.
    BF16,
    /// Single precision.
    F32,
    /// Double precision.
    F64,
}

impl FloatPrecision {
    fn nearest(self, number: f64) -> f64 {
        match self {
            FloatPrecision::F16 => f16::from_f64(number).to_f64(),
            FloatPrecision::BF16 => bf16::from_f64(number).to_f64(),
            FloatPrecision::F32 => (number as f32).into(),
            FloatPrecision::F64 => number,
        }
    }

    pub(crate) fn round(self, number: f64) -> Result<JsonNumber, JsonError> {
        let exact = self.nearest(number);
        let shortest = match self {
            FloatPrecision::F64 => None,
            FloatPrecision::F32 => format!("{:e}", exact as f32).parse().ok(),
            // Five digits identify any 16-bit float.
            _ => (0..5)
                .filter_map(|decimals| format!("{exact:.decimals$e}").parse().ok())
                .find(|&decimal| self.nearest(decimal) == exact),
        };
        JsonNumber::finite(shortest.unwrap_or(exact))
            .map_err(|_| JsonError::Syntax(format!("value out of range for {self:?}")))
    }

    /// Rounds the elements of an array, if all are numbers.
    pub(crate) fn round_array(self, items: &mut [Json<'_>]) -> Result<(), JsonError> {
        if items.iter().all(|item| matches!(item, Json::Number(_))) {
            for item in items {
                if let Json::Number(number) = item {
                    *number = self.round(number.as_f64())?;
                }
            }
        }
        Ok(())
    }
}
