//! Number formatting and parsing that match the C library, whose behaviour scripts can observe.

use smallvec::SmallVec;

use kvorum_resp::double;

/// The text of a number; large enough for `%.17g`.
pub(crate) type NumberText = SmallVec<u8, 32>;

/// The precision with which Lua prints a number.
pub(crate) const LUA_DIGITS: usize = 14;

/// The text of a number that is passed to a command: the shortest that reads back the same.
pub(crate) fn format_argument(number: f64) -> NumberText {
    // Adding zero turns -0 into 0, which commands accept as an integer.
    double::format(number + 0.0)
}

/// What `printf("%.*g", digits, number)` writes; `digits` is at least 1.
pub(crate) fn format_g(number: f64, digits: usize) -> NumberText {
    if number.is_nan() {
        return NumberText::from(if number.is_sign_negative() { &b"-nan"[..] } else { b"nan" });
    }
    if number.is_infinite() {
        return NumberText::from(if number > 0.0 { &b"inf"[..] } else { b"-inf" });
    }
    if number.fract() == 0.0
        && number.abs() < 1e14
        && digits >= LUA_DIGITS
        && !is_minus_zero(number)
    {
        return NumberText::from(itoa::Buffer::new().format(number as i64).as_bytes());
    }
    let scientific = format!("{number:.*e}", digits - 1);
    let (mantissa, exponent) = scientific.split_once('e').expect("the form has an exponent");
    let exponent: i32 = exponent.parse().expect("an exponent is a number");
    let mut text = NumberText::new();
    let is_negative = mantissa.starts_with('-');
    if is_negative {
        text.push(b'-');
    }
    let all: SmallVec<u8, 24> = mantissa.bytes().filter(u8::is_ascii_digit).collect();
    let end = all.iter().rposition(|&digit| digit != b'0').map_or(1, |last| last + 1);
    let significant = &all[..end];
    if exponent < -4 || exponent >= digits as i32 {
        write_scientific(&mut text, significant, exponent);
    } else {
        write_fixed(&mut text, significant, exponent);
    }
    text
}

fn is_minus_zero(number: f64) -> bool {
    number == 0.0 && number.is_sign_negative()
}

/// Writes `digits` as `d.ddde+xx`.
fn write_scientific(text: &mut NumberText, digits: &[u8], exponent: i32) {
    text.push(digits[0]);
    if digits.len() > 1 {
        text.push(b'.');
        text.extend_from_slice_copy(&digits[1..]);
    }
    text.push(b'e');
    text.push(if exponent < 0 { b'-' } else { b'+' });
    let magnitude = exponent.unsigned_abs();
    if magnitude < 10 {
        text.push(b'0');
    }
    text.extend_from_slice_copy(itoa::Buffer::new().format(magnitude).as_bytes());
}

/// Writes `digits` in fixed notation; the first digit has the weight 10^`exponent`.
fn write_fixed(text: &mut NumberText, digits: &[u8], exponent: i32) {
    if exponent < 0 {
        text.extend_from_slice_copy(b"0.");
        text.extend(std::iter::repeat_n(b'0', (-exponent - 1) as usize));
        text.extend_from_slice_copy(digits);
        return;
    }
    let whole = exponent as usize + 1;
    if digits.len() <= whole {
        text.extend_from_slice_copy(digits);
        text.extend(std::iter::repeat_n(b'0', whole - digits.len()));
    } else {
        text.extend_from_slice_copy(&digits[..whole]);
        text.push(b'.');
        text.extend_from_slice_copy(&digits[whole..]);
    }
}

/// Casts a double to a 64-bit integer as C does on x86-64: the fraction is truncated, and an
/// out-of-range value gives the minimum integer.
pub(crate) fn to_c_integer(number: f64) -> i64 {
    const LIMIT: f64 = 9_223_372_036_854_775_808.0;
    if (-LIMIT..LIMIT).contains(&number) { number as i64 } else { i64::MIN }
}

/// Parses a number at the front of `text` like `strtod`. Returns it and the number of bytes
/// consumed, which is 0 if there is none. Leading whitespace is not skipped.
pub(crate) fn strtod(text: &[u8]) -> (f64, usize) {
    let sign = usize::from(matches!(text.first(), Some(b'+' | b'-')));
    let is_negative = text.first() == Some(&b'-');
    let (magnitude, consumed) = read_unsigned(&text[sign..]);
    if consumed == 0 {
        return (0.0, 0);
    }
    (if is_negative { -magnitude } else { magnitude }, sign + consumed)
}

fn read_unsigned(text: &[u8]) -> (f64, usize) {
    let starts_with =
        |word: &[u8]| text.get(..word.len()).is_some_and(|t| t.eq_ignore_ascii_case(word));
    if starts_with(b"infinity") {
        return (f64::INFINITY, 8);
    }
    if starts_with(b"inf") {
        return (f64::INFINITY, 3);
    }
    if starts_with(b"nan") {
        return (f64::NAN, 3);
    }
    if starts_with(b"0x") {
        let (number, consumed) = read_hexadecimal(&text[2..]);
        // "0x" alone is a zero, followed by a letter.
        return if consumed == 0 { (0.0, 1) } else { (number, 2 + consumed) };
    }
    let digits = |from: usize| text[from..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    let whole = digits(0);
    let mut end = whole;
    if text.get(end) == Some(&b'.') {
        let fraction = digits(end + 1);
        if whole + fraction == 0 {
            return (0.0, 0);
        }
        end += 1 + fraction;
    }
    if end == 0 {
        return (0.0, 0);
    }
    if let Some(b'e' | b'E') = text.get(end) {
        let sign = usize::from(matches!(text.get(end + 1), Some(b'+' | b'-')));
        let exponent = digits((end + 1 + sign).min(text.len()));
        if exponent > 0 {
            end += 1 + sign + exponent;
        }
    }
    let number = std::str::from_utf8(&text[..end]).ok().and_then(|text| text.parse().ok());
    (number.unwrap_or(0.0), end)
}

/// Parses what follows `0x`: hex digits with an optional point and binary exponent.
fn read_hexadecimal(text: &[u8]) -> (f64, usize) {
    let (mut number, mut exponent, mut digits, mut end) = (0.0f64, 0i32, 0, 0);
    let mut has_point = false;
    while let Some(&byte) = text.get(end) {
        if byte == b'.' && !has_point {
            has_point = true;
        } else if let Some(digit) = char::from(byte).to_digit(16) {
            digits += 1;
            number = number * 16.0 + f64::from(digit);
            exponent -= 4 * i32::from(has_point);
        } else {
            break;
        }
        end += 1;
    }
    if digits == 0 {
        return (0.0, 0);
    }
    if let Some(b'p' | b'P') = text.get(end) {
        let sign = usize::from(matches!(text.get(end + 1), Some(b'+' | b'-')));
        let rest = text.get(end + 1 + sign..).unwrap_or_default();
        let count = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        if count > 0 {
            let power = rest[..count]
                .iter()
                .fold(0i32, |n, digit| n.saturating_mul(10).saturating_add((digit - b'0').into()));
            let is_negative = text[end + 1] == b'-';
            exponent = exponent.saturating_add(if is_negative { -power } else { power });
            end += 1 + sign + count;
        }
    }
    (if number == 0.0 { 0.0 } else { number * 2f64.powi(exponent) }, end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn assert_formats(number: f64, digits: usize, expected: &str) {
        assert_eq!(String::from_utf8_lossy(&format_g(number, digits)), expected, "{number:?}");
    }

    #[test]
    fn numbers_format_like_printf() {
        for (number, expected) in [
            (0.0, "0"),
            (-0.0, "-0"),
            (1.0, "1"),
            (-12.5, "-12.5"),
            (std::f64::consts::PI, "3.1415926535898"),
            (0.1 + 0.2, "0.3"),
            (1e14, "1e+14"),
            (99_999_999_999_999.0, "99999999999999"),
            (1e100, "1e+100"),
            (1.5e-5, "1.5e-05"),
            (0.000_15, "0.00015"),
            (123_456_789_012_345.0, "1.2345678901234e+14"),
            (f64::INFINITY, "inf"),
            (f64::NEG_INFINITY, "-inf"),
        ] {
            assert_formats(number, LUA_DIGITS, expected);
        }
        assert_formats(0.1, 17, "0.10000000000000001");
        assert_formats(1e15, 17, "1000000000000000");
        assert_formats(1e17, 17, "1e+17");
        assert_formats(12_345.0, 3, "1.23e+04");
        assert_formats(0.5, 1, "0.5");
    }

    #[test]
    fn numbers_parse_like_strtod() {
        for (text, number, consumed) in [
            ("12", 12.0, 2),
            ("-12.50x", -12.5, 6),
            ("+.5", 0.5, 3),
            ("5.", 5.0, 2),
            ("1e3", 1000.0, 3),
            ("1e", 1.0, 1),
            ("1e+", 1.0, 1),
            ("0x1F", 31.0, 4),
            ("0x.8p1", 1.0, 6),
            ("0xg", 0.0, 1),
            ("-Infinityx", f64::NEG_INFINITY, 9),
            (".", 0.0, 0),
            ("-", 0.0, 0),
            ("", 0.0, 0),
            ("e5", 0.0, 0),
        ] {
            assert_eq!(strtod(text.as_bytes()), (number, consumed), "{text}");
        }
        assert!(strtod(b"nan").0.is_nan());
    }

    #[test]
    fn out_of_range_cast_gives_min_integer() {
        assert_eq!(to_c_integer(3.99), 3);
        assert_eq!(to_c_integer(-3.99), -3);
        assert_eq!(to_c_integer(1e300), i64::MIN);
        assert_eq!(to_c_integer(f64::NAN), i64::MIN);
    }
}
