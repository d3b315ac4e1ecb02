//! Builds a tree from JSON text. `serde_json` reads the syntax, and gives errors their position.

use std::borrow::Cow;
use std::fmt;

use serde_core::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

use crate::error::JsonError;
use crate::limits::{DOCUMENT_SIZE_MAX, ValueCount, descend};
use crate::precision::FloatPrecision;
use crate::value::{Json, JsonNumber};

/// A longer text is checked before its tree is built, so that refusing it takes no memory.
const UNCHECKED_SIZE_MAX: usize = 64 << 10;

/// Parses one value. With a `precision`, its arrays of numbers are rounded to that.
pub fn parse_json(text: &[u8], precision: Option<FloatPrecision>) -> Result<Json<'_>, JsonError> {
    if text.len() > UNCHECKED_SIZE_MAX {
        parse_scalar(text)?;
    }
    parse_with(text, precision, true)
}

/// Checks one value, and returns it unless it is an array or an object.
pub fn parse_scalar(text: &[u8]) -> Result<Option<Json<'_>>, JsonError> {
    let value = parse_with(text, None, false)?;
    Ok(Some(value).filter(|value| !matches!(value, Json::Array(_) | Json::Object(_))))
}

/// Parses a value of a stored document.
pub(crate) fn parse_stored(text: &[u8]) -> Result<Json<'_>, JsonError> {
    parse_with(text, None, true)
}

fn parse_with(
    text: &[u8],
    precision: Option<FloatPrecision>,
    keeps_children: bool,
) -> Result<Json<'_>, JsonError> {
    let builder =
        TreeBuilder { depth: 0, count: &ValueCount::default(), precision, keeps_children };
    if text.len() > DOCUMENT_SIZE_MAX {
        return Err(JsonError::TooLarge);
    }
    let mut input = serde_json::Deserializer::from_str(as_utf8(text)?);
    // Its own limit is one level below ours.
    input.disable_recursion_limit();
    let value = builder.deserialize(&mut input).and_then(|value| input.end().map(|()| value));
    value.map_err(|error| JsonError::Syntax(error.to_string()))
}

/// Checks that a client's bytes are text.
pub fn as_utf8(text: &[u8]) -> Result<&str, JsonError> {
    str::from_utf8(text).map_err(|error| {
        JsonError::Syntax(format!("Couldn't parse as UTF-8 string at byte {}", error.valid_up_to()))
    })
}

#[derive(Clone, Copy)]
struct TreeBuilder<'c> {
    depth: usize,
    count: &'c ValueCount,
    precision: Option<FloatPrecision>,
    keeps_children: bool,
}

impl TreeBuilder<'_> {
    fn for_children<E: Error>(self) -> Result<Self, E> {
        Ok(TreeBuilder { depth: descend(self.depth).map_err(E::custom)?, ..self })
    }
}

impl<'a> DeserializeSeed<'a> for TreeBuilder<'_> {
    type Value = Json<'a>;

    fn deserialize<D: Deserializer<'a>>(self, input: D) -> Result<Json<'a>, D::Error> {
        input.deserialize_any(self)
    }
}

impl<'a> Visitor<'a> for TreeBuilder<'_> {
    type Value = Json<'a>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Json<'a>, E> {
        Ok(Json::Null)
    }

    fn visit_bool<E>(self, flag: bool) -> Result<Json<'a>, E> {
        Ok(Json::Bool(flag))
    }

    fn visit_i64<E>(self, number: i64) -> Result<Json<'a>, E> {
        Ok(Json::Number(JsonNumber::Signed(number)))
    }

    fn visit_u64<E>(self, number: u64) -> Result<Json<'a>, E> {
        Ok(Json::Number(number.into()))
    }

    fn visit_f64<E>(self, number: f64) -> Result<Json<'a>, E> {
        Ok(Json::Number(JsonNumber::Float(number)))
    }

    fn visit_borrowed_str<E>(self, text: &'a str) -> Result<Json<'a>, E> {
        Ok(Json::String(Cow::Borrowed(text)))
    }

    fn visit_str<E>(self, text: &str) -> Result<Json<'a>, E> {
        Ok(Json::String(Cow::Owned(text.to_owned())))
    }

    fn visit_seq<A: SeqAccess<'a>>(self, mut input: A) -> Result<Json<'a>, A::Error> {
        let (inner, mut items) = (self.for_children()?, Vec::new());
        while let Some(item) = input.next_element_seed(inner)? {
            self.count.add(1).map_err(Error::custom)?;
            if self.keeps_children {
                items.push(item);
            }
        }
        if let Some(precision) = self.precision {
            precision.round_array(&mut items).map_err(Error::custom)?;
        }
        Ok(Json::Array(self.count.trim(items)))
    }

    fn visit_map<A: MapAccess<'a>>(self, mut input: A) -> Result<Json<'a>, A::Error> {
        let (inner, mut members) = (self.for_children()?, Vec::new());
        while let Some(Json::String(name)) = input.next_key_seed(inner)? {
            self.count.add(1).map_err(Error::custom)?;
            let value = input.next_value_seed(inner)?;
            if self.keeps_children {
                members.push((name, value));
            }
        }
        Ok(Json::object(self.count.trim(members)))
    }
}
