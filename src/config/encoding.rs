//! Reads configuration and secret files as UTF-8, with a helpful error for other encodings.

use std::path::Path;

/// Reads a file as text.
pub(super) fn read_text(path: &Path) -> Result<String, String> {
    let bytes = std::fs::read(path).map_err(|why| why.to_string())?;
    if bytes.starts_with(&[0xFF, 0xFE, 0, 0]) || bytes.starts_with(&[0, 0, 0xFE, 0xFF]) {
        return Err("it is UTF-32; save it as UTF-8".to_owned());
    }
    if is_utf16(&bytes) {
        return Err("it is UTF-16; save it as UTF-8".to_owned());
    }
    String::from_utf8(bytes).map_err(|why| {
        let valid = &why.as_bytes()[..why.utf8_error().valid_up_to()];
        let line = line_at(valid, valid.len());
        format!("line {line} is not UTF-8, perhaps Latin-1 or Windows-1252; save it as UTF-8")
    })
}

/// The line number, from 1, of a byte offset.
pub(super) fn line_at(text: &[u8], offset: usize) -> usize {
    1 + text[..offset].iter().filter(|&&byte| byte == b'\n').count()
}

/// Whether a text starts with a UTF-16 byte order mark, or with alternating zero bytes.
fn is_utf16(bytes: &[u8]) -> bool {
    let is_marked = bytes.starts_with(&[0xFF, 0xFE]) || bytes.starts_with(&[0xFE, 0xFF]);
    let is_zero = |offset| bytes.get(offset).is_some_and(|&byte| byte == 0);
    is_marked || (is_zero(0) && is_zero(2)) != (is_zero(1) && is_zero(3))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_utf8_file_is_rejected_with_advice() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let utf16 = |mark: &[u8], unit: fn(u16) -> [u8; 2]| {
            [mark, &"port = 1".encode_utf16().flat_map(unit).collect::<Vec<u8>>()].concat()
        };
        for (bytes, read) in [
            ("ä = 1".into(), Ok("ä = 1")),
            (b"\xEF\xBB\xBFa".into(), Ok("\u{feff}a")),
            (vec![], Ok("")),
            (
                b"a\n\xE4 = 1".into(),
                Err("line 2 is not UTF-8, perhaps Latin-1 or Windows-1252; save it as UTF-8"),
            ),
            (utf16(b"\xFF\xFE", u16::to_le_bytes), Err("it is UTF-16; save it as UTF-8")),
            (utf16(b"\xFE\xFF", u16::to_be_bytes), Err("it is UTF-16; save it as UTF-8")),
            (utf16(b"", u16::to_le_bytes), Err("it is UTF-16; save it as UTF-8")),
            (utf16(b"", u16::to_be_bytes), Err("it is UTF-16; save it as UTF-8")),
        ] {
            std::fs::write(file.path(), &bytes).unwrap();
            let text = read_text(file.path());
            assert_eq!(text.as_deref().map_err(String::as_str), read, "{bytes:?}");
        }
    }
}
