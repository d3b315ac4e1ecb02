//! Invisible characters around a password or secret: a byte-order mark, spaces, line endings.
//!
//! They count as part of the text, because existing nodes and clients may all be configured with
//! them. But when two texts differ only in these characters, the operator must be warned. Only the
//! cluster's secret is accepted both with and without the mark.

/// The UTF-8 byte-order mark, which Windows puts at the start of files.
const BOM: &[u8] = "\u{feff}".as_bytes();

/// The text without surrounding invisible characters.
pub fn strip(text: &[u8]) -> &[u8] {
    strip_byte_order_mark(text).trim_ascii()
}

/// The text without a byte-order mark in front.
pub fn strip_byte_order_mark(text: &[u8]) -> &[u8] {
    text.strip_prefix(BOM).unwrap_or(text)
}

/// Describes the invisible characters, as the rest of a sentence that starts with the text's name.
pub fn describe(text: &[u8]) -> Option<&'static str> {
    let is_line_end = |byte: Option<&u8>| byte.is_some_and(|byte| b"\r\n".contains(byte));
    let is_space = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_whitespace);
    match text {
        _ if text.starts_with(BOM) => Some("begins with a byte-order mark"),
        _ if is_line_end(text.last()) => Some("ends with a line end"),
        _ if is_space(text.last()) => Some("ends with a space"),
        _ if is_space(text.first()) => Some("begins with a space"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invisible_characters_are_stripped_and_described() {
        for (text, why) in [
            ("a b", None),
            ("", None),
            ("\u{feff}a b", Some("begins with a byte-order mark")),
            ("a b\r\n", Some("ends with a line end")),
            ("a b ", Some("ends with a space")),
            ("\ta b", Some("begins with a space")),
        ] {
            assert_eq!(describe(text.as_bytes()), why, "{text:?}");
            assert_eq!(strip(text.as_bytes()), if text.is_empty() { "" } else { "a b" }.as_bytes());
        }
    }
}
