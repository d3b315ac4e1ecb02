//! An EVAL script as data: its source, SHA-1 and flags.

use std::hash::{Hash, Hasher};

use bytes::Bytes;
use sha1::{Digest as _, Sha1};

use super::flags::{ScriptFlags, parse_shebang};

/// The SHA-1 that identifies a script.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ScriptSha(pub [u8; 20]);

impl Hash for ScriptSha {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let first = self.0.first_chunk().expect("a digest has more than 8 bytes");
        state.write_u64(u64::from_le_bytes(*first));
    }
}

impl ScriptSha {
    /// The digest of `text`.
    pub fn of(text: &[u8]) -> ScriptSha {
        ScriptSha(Sha1::digest(text).into())
    }

    /// Parses 40 hexadecimal digits, as given to EVALSHA.
    pub fn parse(digits: &[u8]) -> Option<ScriptSha> {
        let digits: &[u8; 40] = digits.try_into().ok()?;
        let digit = |digit: u8| char::from(digit).to_digit(16);
        let mut bytes = [0; 20];
        for (byte, pair) in bytes.iter_mut().zip(digits.chunks_exact(2)) {
            *byte = (digit(pair[0])? << 4 | digit(pair[1])?) as u8;
        }
        Some(ScriptSha(bytes))
    }

    /// Its 40 hexadecimal digits, in lower case.
    pub fn text(&self) -> String {
        const DIGITS: &[u8; 16] = b"0123456789abcdef";
        let digit = |half: u8| char::from(DIGITS[usize::from(half)]);
        self.0.iter().flat_map(|byte| [digit(byte >> 4), digit(byte & 15)]).collect()
    }
}

/// The source of a script.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScriptSource {
    /// Its SHA-1.
    pub digest: ScriptSha,
    /// Its declared flags.
    pub flags: ScriptFlags,
    /// Its full source text.
    pub text: Bytes,
    /// Offset of the code, after any shebang line.
    code_offset: usize,
}

impl ScriptSource {
    /// Parses a script. If its shebang line is invalid, the error is the reply text.
    pub fn new(text: Bytes) -> Result<ScriptSource, String> {
        let (flags, code) = parse_shebang(&text).map_err(|what| format!("ERR {what}"))?;
        let code_offset = text.len() - code.len();
        Ok(ScriptSource { digest: ScriptSha::of(&text), flags, text, code_offset })
    }

    /// Its code.
    pub(in crate::script) fn code(&self) -> &[u8] {
        &self.text[self.code_offset..]
    }
}

#[doc(hidden)]
#[deprecated(note = "renamed to `ScriptSource`, `ScriptSha`")]
pub use self::{ScriptSha as Digest, ScriptSource as Script};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sha_parses_in_either_case() {
        let digest = ScriptSha::of(b"return 1");
        assert_eq!(digest.text(), "e0e1f9fabfc9d4800c877a703b823ac0578ff8db");
        assert_eq!(ScriptSha::parse(digest.text().to_uppercase().as_bytes()), Some(digest));
        assert_eq!(ScriptSha::parse(b"e0e1"), None);
        assert_eq!(ScriptSha::parse(&[b'g'; 40]), None);
    }
}
