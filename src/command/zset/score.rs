//! Parsing of sorted set scores and range bounds.
//!
//! ```text
//! score    what C's strtod accepts: 1.5  -3e2  .5  0x1p3  +inf  -Infinity; not NaN
//! range    5  (5  -inf  +inf          by score; `(` makes the bound exclusive
//!          [abc  (abc  -  +           lexicographic, for members with equal scores
//! ```
//!
//! As in Redis, a score bound is parsed as leniently as strtod does: leading whitespace is allowed,
//! an empty string is zero, and a value too large for a double is infinite.

use std::ops::Range;

use crate::spec::error::CommandError;
use kvorum_value::collection_view::CollectionView;

/// Parses a score or a weight.
pub(crate) fn parse_double(text: &[u8]) -> Option<f64> {
    strtod(text).filter(|read| read.in_range).map(|read| read.value)
}

/// Parses a score, or fails with Redis's error.
pub fn parse_score<'a>(text: &[u8]) -> Result<f64, CommandError<'a>> {
    parse_double(text).ok_or(CommandError::NotFloat)
}

/// Converts -0 to 0 for storage. Redis drops the sign of zero in small sets; Kvorum always does.
pub(super) fn normalize_zero(score: f64) -> f64 {
    score + 0.0
}

/// The result of strtod.
struct ParsedDouble {
    value: f64,
    /// False if the value overflowed to infinity or underflowed to zero.
    in_range: bool,
}

/// Every integer with this many digits is exactly representable as a double.
const EXACT_DIGITS: usize = 15;

/// Parses the whole of `text`.
fn strtod(text: &[u8]) -> Option<ParsedDouble> {
    // Fast path: most scores are integers that a double holds exactly.
    let add_digit = |number: u64, digit: &u8| {
        digit.is_ascii_digit().then(|| number * 10 + u64::from(digit - b'0'))
    };
    if (1..=EXACT_DIGITS).contains(&text.len())
        && let Some(number) = text.iter().try_fold(0, add_digit)
    {
        return Some(ParsedDouble { value: number as f64, in_range: true });
    }
    parse_signed(text)
}

#[inline(never)] // Common requests skip it.
fn parse_signed(text: &[u8]) -> Option<ParsedDouble> {
    let (negative, magnitude) = match text.first()? {
        b'-' => (true, &text[1..]),
        b'+' => (false, &text[1..]),
        _ => (false, text),
    };
    let mut read = match magnitude {
        _ if magnitude.eq_ignore_ascii_case(b"inf")
            || magnitude.eq_ignore_ascii_case(b"infinity") =>
        {
            ParsedDouble { value: f64::INFINITY, in_range: true }
        }
        [b'0', b'x' | b'X', digits @ ..] => parse_hexadecimal(digits)?,
        _ => parse_decimal(magnitude)?,
    };
    if negative {
        read.value = -read.value;
    }
    Some(read)
}

fn parse_decimal(magnitude: &[u8]) -> Option<ParsedDouble> {
    let mantissa_end = magnitude.iter().position(|byte| matches!(byte, b'e' | b'E'));
    let mantissa = &magnitude[..mantissa_end.unwrap_or(magnitude.len())];
    // Rust's parser accepts what C's does, but also `nan` and a further sign. Exclude those.
    let plain = |byte: &u8| byte.is_ascii_digit() || *byte == b'.';
    if !mantissa.iter().all(plain) {
        return None;
    }
    let value: f64 = std::str::from_utf8(magnitude).ok()?.parse().ok()?;
    let is_zero = mantissa.iter().all(|byte| matches!(byte, b'0' | b'.'));
    Some(ParsedDouble { value, in_range: value.is_finite() && (value != 0.0 || is_zero) })
}

/// Parses what follows `0x`: hex digits with an optional point and binary exponent.
fn parse_hexadecimal(digits: &[u8]) -> Option<ParsedDouble> {
    let (mut mantissa, mut power, mut has_digit, mut point) = (0u128, 0i64, false, false);
    let mut rest = digits;
    while let [byte, others @ ..] = rest {
        match (*byte as char).to_digit(16) {
            Some(digit) => {
                has_digit = true;
                if mantissa >> 120 == 0 {
                    mantissa = mantissa << 4 | u128::from(digit);
                    power -= if point { 4 } else { 0 };
                } else {
                    // Too small to affect rounding, except as a sticky bit.
                    mantissa |= u128::from(digit != 0);
                    power += if point { 0 } else { 4 };
                }
            }
            None if *byte == b'.' && !point => point = true,
            None => break,
        }
        rest = others;
    }
    if !has_digit {
        return None;
    }
    if let [b'p' | b'P', exponent @ ..] = rest {
        power = power.saturating_add(binary_exponent(exponent)?);
    } else if !rest.is_empty() {
        return None;
    }
    let value = scaled(mantissa, power);
    Some(ParsedDouble { value, in_range: value.is_finite() && (value != 0.0 || mantissa == 0) })
}

fn binary_exponent(text: &[u8]) -> Option<i64> {
    let digits = text.strip_prefix(b"-").or_else(|| text.strip_prefix(b"+")).unwrap_or(text);
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    // The cap is far beyond the range of a double.
    let magnitude = digits.iter().fold(0, |sum, d| (sum * 10 + i64::from(d - b'0')).min(1 << 40));
    Some(if text[0] == b'-' { -magnitude } else { magnitude })
}

/// `mantissa · 2^power` as the nearest double, ties to even.
fn scaled(mantissa: u128, power: i64) -> f64 {
    if mantissa == 0 {
        return 0.0;
    }
    let bits = 128 - i64::from(mantissa.leading_zeros());
    // The exponent of the last bit that the double can hold.
    let last = (bits + power - 53).max(-1_074);
    if last > 1_023 {
        return f64::INFINITY;
    }
    let rounded = match last - power {
        shift @ ..=0 => mantissa << shift.unsigned_abs(),
        shift @ 1..=128 => {
            let (kept, half) = (mantissa.checked_shr(shift as u32), 1u128 << (shift - 1));
            let kept = kept.unwrap_or(0);
            let rest = mantissa & (half | (half - 1));
            kept + u128::from(rest > half || (rest == half && kept & 1 == 1))
        }
        _ => 0,
    };
    // Both multiplications are exact, because the result is representable.
    let first = last / 2;
    rounded as f64 * pow2(first) * pow2(last - first)
}

/// 2^`power`, for an exponent in the normal range.
fn pow2(power: i64) -> f64 {
    f64::from_bits(((power + 1_023) as u64) << 52)
}

/// A range of scores.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct ScoreRange {
    min: ScoreBound,
    max: ScoreBound,
}

#[derive(Clone, Copy, PartialEq, Debug)]
struct ScoreBound {
    value: f64,
    is_exclusive: bool,
}

impl ScoreBound {
    fn parse(text: &[u8]) -> Option<ScoreBound> {
        // Redis reads it as a C string, which ends at a zero byte.
        let text = &text[..memchr::memchr(0, text).unwrap_or(text.len())];
        let is_exclusive = text.first() == Some(&b'(');
        let number = if is_exclusive { &text[1..] } else { text };
        if number.is_empty() {
            return Some(ScoreBound { value: 0.0, is_exclusive });
        }
        let is_space = |byte: &u8| matches!(byte, b' ' | b'\t'..=b'\r');
        let start = number.iter().position(|byte| !is_space(byte))?;
        Some(ScoreBound { value: strtod(&number[start..])?.value, is_exclusive })
    }
}

impl ScoreRange {
    /// Parses a range from two arguments.
    pub(super) fn parse<'a>(min: &[u8], max: &[u8]) -> Result<ScoreRange, CommandError<'a>> {
        let ends = ScoreBound::parse(min).zip(ScoreBound::parse(max));
        ends.map(|(min, max)| ScoreRange { min, max }).ok_or(CommandError::ScoreRange)
    }

    /// The ranks of the members in the range.
    pub(super) fn rank_range(&self, fields: &CollectionView<'_>) -> Range<usize> {
        let start = fields.count_below(self.min.value, self.min.is_exclusive);
        let end = fields.count_below(self.max.value, !self.max.is_exclusive);
        start..end.max(start)
    }
}

/// A lexicographic range of members.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct LexRange<'a> {
    min: LexBound<'a>,
    max: LexBound<'a>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LexBound<'a> {
    First,
    Last,
    At { name: &'a [u8], is_exclusive: bool },
}

impl<'a> LexBound<'a> {
    fn parse(text: &'a [u8]) -> Option<LexBound<'a>> {
        let (kind, name) = text.split_first()?;
        // Whether a C string would end here.
        let ends = name.first().is_none_or(|byte| *byte == 0);
        match kind {
            b'-' if ends => Some(LexBound::First),
            b'+' if ends => Some(LexBound::Last),
            b'[' => Some(LexBound::At { name, is_exclusive: false }),
            b'(' => Some(LexBound::At { name, is_exclusive: true }),
            _ => None,
        }
    }

    /// The number of members before this bound, including an equal member if `with_equal` returns
    /// true.
    fn count(self, fields: &CollectionView<'_>, with_equal: impl Fn(bool) -> bool) -> usize {
        match self {
            LexBound::First => 0,
            LexBound::Last => fields.len(),
            LexBound::At { name, is_exclusive } => {
                fields.count_before(name, with_equal(is_exclusive))
            }
        }
    }
}

impl<'a> LexRange<'a> {
    /// Parses a range from two arguments.
    pub(super) fn parse(min: &'a [u8], max: &'a [u8]) -> Result<LexRange<'a>, CommandError<'a>> {
        let ends = LexBound::parse(min).zip(LexBound::parse(max));
        ends.map(|(min, max)| LexRange { min, max }).ok_or(CommandError::LexRange)
    }

    /// The ranks of the members in the range.
    pub(super) fn rank_range(&self, fields: &CollectionView<'_>) -> Range<usize> {
        let start = self.min.count(fields, |is_exclusive| is_exclusive);
        let end = self.max.count(fields, |is_exclusive| !is_exclusive);
        start..end.max(start)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn scores_parse_like_strtod() {
        let good = [
            ("1", 1.0),
            ("+5", 5.0),
            ("-2.5e-1", -0.25),
            ("1.", 1.0),
            (".5", 0.5),
            ("007", 7.0),
            ("0e9999", 0.0),
            ("inf", f64::INFINITY),
            ("-Infinity", f64::NEG_INFINITY),
            ("0x10", 16.0),
            ("0X.8", 0.5),
            ("-0x1p3", -8.0),
            ("0x1.fffffffffffff8p0", 2.0),
            ("0x1.fffffffffffff4p0", 2.0 - f64::EPSILON),
            ("0x1p-1074", 5e-324),
            ("0x3p-1075", 1e-323),
            ("0x1.fffffffffffffp1023", f64::MAX),
            ("0x00000000000000000000000000000000000000001", 1.0),
            ("0x80000000000000000000000000000000000000000p-163", 1.0),
            ("0x0p99999999999999999999", 0.0),
            ("4.9e-324", 5e-324),
        ];
        for (text, value) in good {
            assert_eq!(parse_double(text.as_bytes()), Some(value), "{text}");
        }
        let bad = "|nan|-nan|nan(1)| 1|1 |.|-|+|1e|1e+|e5|0x|0x.|0x1p|0x1px|1_0|0b1|infx|--1|+-1|1.2.3\
                   |1e400|-1e400|1e-400|2e-324|0x1p1024|0x1.fffffffffffff8p1023|0x1p-1075|0x1p-99999";
        for text in bad.split('|') {
            assert_eq!(parse_double(text.as_bytes()), None, "{text:?}");
        }
        assert_eq!(parse_double(b"1\0"), None);
    }

    #[test]
    fn range_bounds_parse_leniently() {
        let end = |text: &str| {
            ScoreBound::parse(text.as_bytes()).map(|end| (end.value, end.is_exclusive))
        };
        assert_eq!(end("(1"), Some((1.0, true)));
        assert_eq!(end(""), Some((0.0, false)));
        assert_eq!(end("("), Some((0.0, true)));
        assert_eq!(end("\t 1.5"), Some((1.5, false)));
        assert_eq!(end("1\0x"), Some((1.0, false)));
        assert_eq!(end("1e400"), Some((f64::INFINITY, false)));
        assert_eq!(end("(-inf"), Some((f64::NEG_INFINITY, true)));
        for bad in [" ", "( ", "1 ", "((1", "[1", "nan", "x"] {
            assert_eq!(end(bad), None, "{bad:?}");
        }
        for (text, expected) in [
            ("-", Some(LexBound::First)),
            ("+", Some(LexBound::Last)),
            ("+\0x", Some(LexBound::Last)),
            ("[", Some(LexBound::At { name: b"", is_exclusive: false })),
            ("(a", Some(LexBound::At { name: b"a", is_exclusive: true })),
            ("", None),
            ("a", None),
            ("-a", None),
        ] {
            assert_eq!(LexBound::parse(text.as_bytes()), expected, "{text:?}");
        }
    }

    proptest! {
        #[test]
        fn every_double_round_trips(bits: u64) {
            let number = f64::from_bits(bits);
            let (sign, magnitude) = (if number < 0.0 { "-" } else { "" }, bits & (u64::MAX >> 1));
            let (power, fraction) = ((magnitude >> 52) as i64, magnitude & ((1 << 52) - 1));
            let mantissa = if power == 0 { fraction } else { fraction | 1 << 52 };
            let hex = format!("{sign}0x{mantissa:x}p{}", power.max(1) - 1_075);
            let expected = number.is_finite().then_some(number);
            prop_assert_eq!(parse_double(number.to_string().as_bytes()).filter(|read| read.is_finite()), expected);
            if number.is_finite() {
                prop_assert_eq!(parse_double(hex.as_bytes()), expected);
            }
        }

        #[test]
        fn hexadecimals_round_as_the_hardware_does(mantissa in 1u64.., zeros in 0..40usize) {
            let text = format!("0x{mantissa:x}{}p-{}", "0".repeat(zeros), 4 * zeros);
            prop_assert_eq!(parse_double(text.as_bytes()), Some(mantissa as f64));
        }

        #[test]
        fn parse_does_not_panic_on_garbage(text: Vec<u8>) {
            let _ = (parse_double(&text), ScoreBound::parse(&text), LexBound::parse(&text));
        }
    }
}
