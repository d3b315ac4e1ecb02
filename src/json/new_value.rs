//! A value that a request writes into a document.

use crate::compact::compact_text;
use crate::error::JsonError;
use crate::index::Tokens;
use crate::limits::{DEPTH_MAX, DOCUMENT_SIZE_MAX};
use crate::parse::{parse_json, parse_stored};
use crate::precision::FloatPrecision;
use crate::print::document_text;
use crate::value::Json;

/// A valid value, as stored text. Its tree could take 16 times the memory, so it is only built for
/// an edit that needs one.
#[derive(Debug)]
pub struct NewValue(Vec<u8>);

impl NewValue {
    /// Validates a client's text. With a `precision`, its arrays of numbers are rounded to that.
    pub fn parse(text: &[u8], precision: Option<FloatPrecision>) -> Result<NewValue, JsonError> {
        Ok(NewValue(match precision {
            Some(_) => document_text(&parse_json(text, precision)?, text.len())?,
            None => compact_text(text)?,
        }))
    }

    /// The array of these elements.
    pub fn array_of(texts: &[&[u8]]) -> Result<NewValue, JsonError> {
        let mut array = vec![b'['];
        for text in texts {
            array.extend((array.len() > 1).then_some(b','));
            array.extend_from_slice(&compact_text(text)?);
            if array.len() >= DOCUMENT_SIZE_MAX {
                return Err(JsonError::TooLarge);
            }
        }
        array.push(b']');
        let array = NewValue(array);
        array.check_depth(0).map(|()| array)
    }

    /// Its text.
    pub fn into_text(self) -> Vec<u8> {
        self.0
    }

    pub(crate) fn text(&self) -> &[u8] {
        &self.0
    }

    pub(crate) fn tree(&self) -> Result<Json<'_>, JsonError> {
        parse_stored(&self.0)
    }

    fn tokens(&self) -> Tokens<'_> {
        Tokens::new(&self.0, 0..self.0.len())
    }

    /// The members of all its objects.
    pub(crate) fn member_count(&self) -> usize {
        self.tokens()
            .filter(|(first, it)| *first == b'"' && self.0.get(it.end) == Some(&b':'))
            .count()
    }

    /// Fails unless it can be inside `depth` containers.
    pub(crate) fn check_depth(&self, mut depth: usize) -> Result<(), JsonError> {
        let mut depth_max = depth;
        if depth + self.0.len() / 2 > DEPTH_MAX {
            for (first, _) in self.tokens() {
                depth += usize::from(matches!(first, b'[' | b'{'));
                depth -= usize::from(matches!(first, b']' | b'}'));
                depth_max = depth_max.max(depth);
            }
        }
        if depth_max > DEPTH_MAX { Err(JsonError::TooDeep) } else { Ok(()) }
    }
}
