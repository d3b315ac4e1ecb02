//! Builds a tree from CBOR (RFC 8949), in which Redis saves documents from version 8.8 on. Arrays
//! of numbers may be the little-endian typed arrays of RFC 8746.

use std::borrow::Cow;

use ciborium_ll::{Decoder, Header, simple};
use half::{bf16, f16};

use crate::error::JsonError;
use crate::limits::{ValueCount, descend};
use crate::parse::as_utf8;
use crate::precision::FloatPrecision::{BF16, F16, F32, F64};
use crate::value::{Json, JsonNumber};

/// Parses one data item, whose lengths must be definite.
pub fn parse_cbor(bytes: &[u8]) -> Result<Json<'_>, JsonError> {
    let mut reader = CborReader { rest: bytes, size: bytes.len(), count: ValueCount::default() };
    let value = reader.read_value(0)?;
    if reader.rest.is_empty() { Ok(value) } else { Err(reader.invalid()) }
}

struct CborReader<'a> {
    rest: &'a [u8],
    size: usize,
    count: ValueCount,
}

type NumberOfBits = fn(u64) -> Result<JsonNumber, JsonError>;

/// The size and the meaning of the elements of a typed array.
fn element_format(tag: u64) -> Option<(usize, NumberOfBits)> {
    Some(match tag {
        64 | 69..=71 => (1 << (tag & 3), |bits| Ok(bits.into())),
        72 => (1, |bits| Ok(JsonNumber::Signed((bits as i8).into()))),
        77 => (2, |bits| Ok(JsonNumber::Signed((bits as i16).into()))),
        78 => (4, |bits| Ok(JsonNumber::Signed((bits as i32).into()))),
        79 => (8, |bits| Ok(JsonNumber::Signed(bits as i64))),
        84 => (2, |bits| F16.round(f16::from_bits(bits as u16).into())),
        85 => (4, |bits| F32.round(f32::from_bits(bits as u32).into())),
        86 => (8, |bits| F64.round(f64::from_bits(bits))),
        // Redis's own tag.
        65_536 => (2, |bits| BF16.round(bf16::from_bits(bits as u16).into())),
        _ => return None,
    })
}

impl<'a> CborReader<'a> {
    fn invalid(&self) -> JsonError {
        JsonError::Syntax(format!("invalid CBOR at byte {}", self.size - self.rest.len()))
    }

    fn read_header(&mut self) -> Result<Header, JsonError> {
        Decoder::from(&mut self.rest).pull().map_err(|_| self.invalid())
    }

    fn take(&mut self, size: usize) -> Result<&'a [u8], JsonError> {
        self.rest.split_off(..size).ok_or_else(|| self.invalid())
    }

    fn read_value(&mut self, depth: usize) -> Result<Json<'a>, JsonError> {
        Ok(match self.read_header()? {
            Header::Simple(simple::NULL) => Json::Null,
            Header::Simple(simple::FALSE) => Json::Bool(false),
            Header::Simple(simple::TRUE) => Json::Bool(true),
            Header::Positive(number) => Json::Number(number.into()),
            Header::Negative(inverted) if inverted <= i64::MAX as u64 => {
                Json::Number(JsonNumber::Signed(!inverted as i64))
            }
            Header::Float(number) => Json::Number(F64.round(number)?),
            Header::Text(Some(size)) => Json::String(Cow::Borrowed(as_utf8(self.take(size)?)?)),
            Header::Array(Some(len)) => {
                let inner = self.enter(depth, len)?;
                Json::Array((0..len).map(|_| self.read_value(inner)).collect::<Result<_, _>>()?)
            }
            Header::Map(Some(len)) => {
                let inner = self.enter(depth, len)?;
                let member = |_| match self.read_value(inner)? {
                    Json::String(name) => Ok((name, self.read_value(inner)?)),
                    _ => Err(self.invalid()),
                };
                Json::object((0..len).map(member).collect::<Result<_, _>>()?)
            }
            Header::Tag(tag) => self.read_typed_array(tag, depth)?,
            _ => return Err(self.invalid()),
        })
    }

    /// Checks the limits for a container of `len` values, and returns their depth.
    fn enter(&self, depth: usize, len: usize) -> Result<usize, JsonError> {
        if len > self.rest.len() {
            return Err(self.invalid());
        }
        self.count.add(len).and_then(|()| descend(depth))
    }

    fn read_typed_array(&mut self, tag: u64, depth: usize) -> Result<Json<'a>, JsonError> {
        match (element_format(tag), self.read_header()?) {
            (Some((width, number_of)), Header::Bytes(Some(size))) if size.is_multiple_of(width) => {
                self.enter(depth, size / width)?;
                let items = self.take(size)?.chunks(width).map(|bytes| {
                    let bits = bytes.iter().rev().fold(0, |bits, &it| bits << 8 | u64::from(it));
                    number_of(bits).map(Json::Number)
                });
                items.collect::<Result<_, _>>().map(Json::Array)
            }
            _ => Err(self.invalid()),
        }
    }
}
