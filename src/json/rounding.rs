//! Finds the numbers of a JSON text that lose their value when they are stored.
//!
//! A number is stored as a 64-bit integer or a double. Another spelling, such as `19.9` for
//! `19.90`, is no loss. Neither is `0.1` for `0.10000000000000001`, which is how C prints that
//! double.

use crate::compact::reprint;

/// Every decimal of so many digits survives as a double, unless its exponent is extreme.
const EXACT_DIGITS_MAX: usize = 15;

/// So many digits identify every double.
const DOUBLE_DIGITS_MAX: usize = 17;

/// Whether the [stored form](crate::compact::compact_text) of `text` has a number of another value.
pub fn has_rounded_number(text: &[u8]) -> bool {
    let is_in_number = |byte: &u8| matches!(byte, b'0'..=b'9' | b'.' | b'e' | b'E' | b'+' | b'-');
    let (mut at, mut is_in_string) = (0, false);
    while let Some(&byte) = text.get(at) {
        let mut size = 1;
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' => size = 2,
            b'0'..=b'9' if !is_in_string => {
                size = text[at..].iter().take_while(|byte| is_in_number(byte)).count();
                let sign = usize::from(text[..at].ends_with(b"-"));
                if is_rounded(&text[at - sign..at + size]) == Some(true) {
                    return true;
                }
            }
            _ => {}
        }
        at += size;
    }
    false
}

/// `None` if the number cannot be stored at all.
fn is_rounded(number: &[u8]) -> Option<bool> {
    let text = str::from_utf8(number).ok()?;
    if text.len() <= EXACT_DIGITS_MAX && !text.contains(['e', 'E']) {
        return Some(false);
    }
    let given = Decimal::parse(text);
    if given == Decimal::parse(str::from_utf8(&reprint(number).ok()?).ok()?) {
        return Some(false);
    }
    // A reader may take an integer for exact, however it was made.
    if !text.contains(['.', 'e', 'E']) || given.digits.len() > DOUBLE_DIGITS_MAX {
        return Some(true);
    }
    let (double, decimals) = (text.parse::<f64>().ok()?, given.digits.len().saturating_sub(1));
    Some(given != Decimal::parse(&format!("{double:.decimals$e}")))
}

/// The magnitude of a number: `0.digits` times ten to the `exponent`.
#[derive(PartialEq)]
struct Decimal {
    /// Without zeros at either end.
    digits: String,
    exponent: i64,
}

impl Decimal {
    fn parse(number: &str) -> Decimal {
        let number = number.trim_start_matches('-');
        let (mantissa, exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let all = [whole, fraction].concat();
        let shift = all.trim_start_matches('0').len() as i64 - fraction.len() as i64;
        let (digits, exponent) = (all.trim_matches('0'), exponent.parse().unwrap_or(i64::MIN));
        let exponent = if digits.is_empty() { 0 } else { exponent.saturating_add(shift) };
        Decimal { digits: digits.into(), exponent }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_that_changes_in_value_is_found() {
        for text in [
            "123456789012345678901234",
            "18446744073709551616",
            "-9223372036854775809",
            "9007199254740993.0",
            "0.12345678901234567890",
            "1e-400",
            "1e-99999999999999999999",
            r#"{"a\\":[true,1,3.141592653589793238]}"#,
        ] {
            assert!(has_rounded_number(text.as_bytes()), "{text}");
        }
    }

    #[test]
    fn other_spellings_printed_doubles_and_strings_are_not() {
        for text in [
            "[19.90,1E+2,-0,0e7,0.000,1.500000000000000000000,100000000000000000000000]",
            "[18446744073709551615,-9223372036854775808]",
            "[0.30000000000000004,0.10000000000000001,19.899999999999999,5e-324]",
            r#"{"123456789012345678901234":"\"123456789012345678901234"}"#,
            "[1e999,1-e.,\\",
        ] {
            assert!(!has_rounded_number(text.as_bytes()), "{text}");
        }
    }
}
