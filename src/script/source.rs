//! An EVAL script as data: its source, SHA-1 and flags.

use std::hash::{Hash, Hasher};

use bytes::Bytes;
use sha1::{Digest as _, Sha1};

use super::flags::{ScriptFlags, parse_shebang};

const DIGITS: &[u8; 16] = b"0123456789abcdef";

/// The value of each byte as a hexadecimal digit; 255 if it is none.
const DIGIT_VALUES: [u8; 256] = {
    let (mut values, mut value) = ([u8::MAX; 256], 0);
    while value < DIGITS.len() {
        values[DIGITS[value] as usize] = value as u8;
        values[DIGITS[value].to_ascii_uppercase() as usize] = value as u8;
        value += 1;
    }
    values
};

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
        let (mut bytes, mut all) = ([0; 20], 0);
        for (byte, pair) in bytes.iter_mut().zip(digits.as_chunks::<2>().0) {
            let [high, low] = pair.map(|digit| DIGIT_VALUES[usize::from(digit)]);
            (*byte, all) = (high << 4 | low, all | high | low);
        }
        (all < 16).then_some(ScriptSha(bytes))
    }

    /// Its 40 hexadecimal digits, in lower case.
    pub fn digits(&self) -> [u8; 40] {
        let mut digits = [0; 40];
        for (pair, byte) in digits.as_chunks_mut::<2>().0.iter_mut().zip(self.0) {
            *pair = [DIGITS[usize::from(byte >> 4)], DIGITS[usize::from(byte & 15)]];
        }
        digits
    }

    /// The same as a string.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.digits()).into_owned()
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
    /// Whether it is proven to touch no key outside `KEYS`. The caller, which knows the commands,
    /// sets this from its [call sites](Self::call_sites).
    pub declares_all_keys: bool,
    /// Offset of the code, after any shebang line.
    code_offset: usize,
}

impl ScriptSource {
    /// Parses a script. If its shebang line is invalid, the error is the reply text.
    pub fn new(text: Bytes) -> Result<ScriptSource, String> {
        let (flags, code) = parse_shebang(&text).map_err(|what| format!("ERR {what}"))?;
        let code_offset = text.len() - code.len();
        Ok(ScriptSource {
            digest: ScriptSha::of(&text),
            flags,
            text,
            declares_all_keys: false,
            code_offset,
        })
    }

    /// Its code.
    pub(crate) fn code(&self) -> &[u8] {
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
