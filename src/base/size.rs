//! Parsing and formatting of human-readable sizes, with Redis's units.

/// Parses a byte count: `k`, `m`, `g` are powers of 1,000; `kb`, `mb`, `gb` powers of 1,024.
pub fn parse_bytes(text: &str) -> Option<u64> {
    let digits = text.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(text.len());
    let unit: u64 = match text[digits..].to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" => 1_000,
        "kb" => 1 << 10,
        "m" => 1_000_000,
        "mb" => 1 << 20,
        "g" => 1_000_000_000,
        "gb" => 1 << 30,
        _ => return None,
    };
    text[..digits].parse::<u64>().ok()?.checked_mul(unit)
}

/// Formats a number with thousands separators: 1,234,567.
pub fn format_thousands(number: u64) -> String {
    let digits = number.to_string();
    let mut out = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// Formats a byte count for people: 9.9 kB, 12 GB.
pub fn format_bytes(bytes: u64) -> String {
    let units = ["kB", "MB", "GB", "TB"];
    let mut size = bytes as f64 / 1_000.0;
    let mut unit = 0;
    while size >= 999.5 && unit + 1 < units.len() {
        (size, unit) = (size / 1_000.0, unit + 1);
    }
    match size {
        ..9.95 => format!("{size:.1} {}", units[unit]),
        _ => format!("{size:.0} {}", units[unit]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commas_separate_thousands() {
        let numbers = [0, 7, 999, 1_000, 12_345, 1_234_567].map(format_thousands);
        assert_eq!(numbers, ["0", "7", "999", "1,000", "12,345", "1,234,567"]);
    }

    #[test]
    fn units_match_redis() {
        for (text, size) in [("7", 7), ("7b", 7), ("2k", 2_000), ("2KB", 2_048), ("1gb", 1 << 30)] {
            assert_eq!(parse_bytes(text), Some(size), "{text}");
        }
        for text in ["", "kb", "1tb", "-1", "1.5mb", "99999999999gb"] {
            assert_eq!(parse_bytes(text), None, "{text}");
        }
    }

    #[test]
    fn sizes_format_compactly() {
        let texts = [0, 9_940, 9_950, 999_400, 999_500, 12_345_678_901].map(format_bytes);
        assert_eq!(texts, ["0.0 kB", "9.9 kB", "10 kB", "999 kB", "1.0 MB", "12 GB"]);
    }
}
