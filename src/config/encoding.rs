//! Reads configuration, secret and PEM files as UTF-8, with a helpful error for other encodings.

use std::path::Path;

/// The byte order mark in UTF-8.
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Reads a file as text.
pub(super) fn read_text(path: &Path) -> Result<String, String> {
    decode(read_bytes(path)?)
}

/// The text of a file in which a line that starts with `#` is a comment. As in Redis, a comment may
/// hold any bytes.
pub(super) struct CommentedText {
    /// With replacement characters in the comments that are not UTF-8.
    pub(super) text: String,
    /// The comments as they are in the file, without their line ends.
    comments: Vec<Vec<u8>>,
}

impl CommentedText {
    pub(super) fn read(path: &Path) -> Result<CommentedText, String> {
        let (mut text, mut comments) = (Vec::new(), Vec::new());
        for line in lines(&read_bytes(path)?) {
            if without_mark(line).trim_ascii_start().starts_with(b"#") {
                text.extend_from_slice(String::from_utf8_lossy(line).as_bytes());
                comments.push(line.trim_ascii_end().to_vec());
            } else {
                text.extend_from_slice(line);
            }
        }
        Ok(CommentedText { text: decode(text)?, comments })
    }

    /// Encodes an `edited` text that has kept the comments, each with its original bytes.
    pub(super) fn encode(&self, edited: &str) -> Vec<u8> {
        let (mut bytes, mut comments) = (Vec::new(), self.comments.iter().peekable());
        for line in edited.split_inclusive('\n') {
            let (content, end) = line.split_at(line.trim_ascii_end().len());
            let original = comments.next_if(|comment| String::from_utf8_lossy(comment) == content);
            bytes.extend_from_slice(original.map_or(content.as_bytes(), Vec::as_slice));
            bytes.extend_from_slice(end.as_bytes());
        }
        bytes
    }
}

/// Reads a file without its byte order marks. One that was concatenated from others has several.
pub(super) fn read_without_marks(path: &Path) -> Result<Vec<u8>, String> {
    Ok(lines(&read_bytes(path)?).map(without_mark).collect::<Vec<_>>().concat())
}

fn lines(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    bytes.split_inclusive(|&byte| byte == b'\n')
}

fn without_mark(line: &[u8]) -> &[u8] {
    line.strip_prefix(BYTE_ORDER_MARK).unwrap_or(line)
}

/// Reads a file whose encoding is a superset of ASCII.
fn read_bytes(path: &Path) -> Result<Vec<u8>, String> {
    let bytes = std::fs::read(path).map_err(|why| why.to_string())?;
    if bytes.starts_with(&[0xFF, 0xFE, 0, 0]) || bytes.starts_with(&[0, 0, 0xFE, 0xFF]) {
        return Err("it is UTF-32; save it as UTF-8".to_owned());
    }
    if is_utf16(&bytes) {
        return Err("it is UTF-16; save it as UTF-8".to_owned());
    }
    Ok(bytes)
}

fn decode(bytes: Vec<u8>) -> Result<String, String> {
    String::from_utf8(bytes).map_err(|why| {
        let line = line_at(why.as_bytes(), why.utf8_error().valid_up_to());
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
