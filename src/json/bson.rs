//! Translates BSON into JSON text, for the option `FORMAT BSON`. As in Redis, the value is that of
//! the first member. Only the types that JSON has are read.

use crate::error::JsonError;
use crate::limits::{DOCUMENT_SIZE_MAX, descend};
use crate::parse::as_utf8;
use crate::print::{document_text, quoted};
use crate::value::{Json, JsonNumber};

const END: u8 = 0;
const DOUBLE: u8 = 1;
const STRING: u8 = 2;
const OBJECT: u8 = 3;
const ARRAY: u8 = 4;
const BOOLEAN: u8 = 8;
const NULL: u8 = 10;
const INT32: u8 = 16;
const INT64: u8 = 18;

/// The text of the first member's value; `null` if there is none.
pub fn bson_to_text(bytes: &[u8]) -> Result<Vec<u8>, JsonError> {
    let mut reader = BsonReader { rest: bytes, size: bytes.len(), out: Vec::new() };
    if reader.length()? != bytes.len() {
        return Err(reader.invalid());
    }
    let kind = reader.member()?.map_or(NULL, |(kind, _)| kind);
    reader.value(kind, 0).map(|()| reader.out)
}

struct BsonReader<'a> {
    rest: &'a [u8],
    size: usize,
    out: Vec<u8>,
}

impl<'a> BsonReader<'a> {
    fn invalid(&self) -> JsonError {
        let at = self.size - self.rest.len();
        JsonError::Syntax(format!("invalid BSON, or a type that JSON lacks, at byte {at}"))
    }

    fn take<const N: usize>(&mut self) -> Result<[u8; N], JsonError> {
        let (bytes, rest) = self.rest.split_first_chunk().ok_or_else(|| self.invalid())?;
        self.rest = rest;
        Ok(*bytes)
    }

    fn length(&mut self) -> Result<usize, JsonError> {
        Ok(u32::from_le_bytes(self.take()?) as usize)
    }

    /// Reads so many bytes, of which the last is zero.
    fn text(&mut self, size: usize) -> Result<&'a str, JsonError> {
        let text = self.rest.split_off(..size).and_then(|text| text.strip_suffix(&[0]));
        as_utf8(text.ok_or_else(|| self.invalid())?)
    }

    /// The type and the name of the next member, unless its container ends.
    fn member(&mut self) -> Result<Option<(u8, &'a str)>, JsonError> {
        let [kind] = self.take()?;
        let size = memchr::memchr(0, self.rest).map_or(0, |len| len + 1);
        (kind != END).then(|| Ok((kind, self.text(size)?))).transpose()
    }

    fn value(&mut self, kind: u8, depth: usize) -> Result<(), JsonError> {
        let scalar = match kind {
            OBJECT => return self.container(*b"{}", descend(depth)?),
            ARRAY => return self.container(*b"[]", descend(depth)?),
            DOUBLE => Json::Number(JsonNumber::finite(f64::from_le_bytes(self.take()?))?),
            STRING => Json::String(self.length().and_then(|size| self.text(size))?.into()),
            BOOLEAN => Json::Bool(self.take()? != [0]),
            NULL => Json::Null,
            INT32 => Json::Number(JsonNumber::Signed(i32::from_le_bytes(self.take()?).into())),
            INT64 => Json::Number(JsonNumber::Signed(i64::from_le_bytes(self.take()?))),
            _ => return Err(self.invalid()),
        };
        self.out.extend(document_text(&scalar, 0)?);
        Ok(())
    }

    fn container(&mut self, [open, close]: [u8; 2], depth: usize) -> Result<(), JsonError> {
        let (before, size, start) = (self.rest.len(), self.length()?, self.out.len());
        self.out.push(open);
        while let Some((kind, name)) = self.member()? {
            self.out.extend((self.out.len() > start + 1).then_some(b','));
            if open == b'{' {
                self.out.extend(quoted(name).into_iter().chain(*b":"));
            }
            self.value(kind, depth)?;
            if self.out.len() > DOCUMENT_SIZE_MAX {
                return Err(JsonError::TooLarge);
            }
        }
        self.out.push(close);
        if before - self.rest.len() == size { Ok(()) } else { Err(self.invalid()) }
    }
}
