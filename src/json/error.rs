//! Why a document, a path or an edit is refused.

use std::fmt;

use crate::limits::{DEPTH_MAX, DOCUMENT_SIZE_MAX, OUTPUT_SIZE_MAX, VALUES_MAX};

/// A refusal. Its text has no error code.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum JsonError {
    /// Invalid JSON, CBOR or path. The text has the position.
    Syntax(String),
    /// Too many nested containers.
    TooDeep,
    /// A document has too many bytes or values.
    TooLarge,
    /// The text of a reply is too long.
    OutputTooLarge,
    /// The request has spent its budget.
    TooMuchWork,
    /// A path without a match does not name one place for a new value.
    AmbiguousPath,
    /// A path without a match ends with an index.
    MissingElement,
    /// An insertion is outside its array.
    IndexOutOfBounds,
    /// An integer result does not fit in 64 bits.
    Overflow,
    /// A result is not finite.
    NotFinite,
    /// The stored text is no document.
    Damaged,
}

impl fmt::Display for JsonError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            JsonError::Syntax(text) => f.write_str(text),
            JsonError::TooDeep => write!(f, "recursion limit exceeded ({DEPTH_MAX} levels)"),
            JsonError::TooLarge => write!(
                f,
                "a document may have at most {} MB and {VALUES_MAX} values",
                DOCUMENT_SIZE_MAX >> 20
            ),
            JsonError::OutputTooLarge => {
                write!(f, "the reply would be larger than {} MB", OUTPUT_SIZE_MAX >> 20)
            }
            JsonError::TooMuchWork => {
                f.write_str("the request needs too much work for its document, nothing was done")
            }
            JsonError::AmbiguousPath => f.write_str("wrong static path"),
            JsonError::MissingElement => f.write_str("array index out of range"),
            JsonError::IndexOutOfBounds => f.write_str("index out of bounds"),
            JsonError::Overflow => f.write_str("numeric overflow"),
            JsonError::NotFinite => f.write_str("result is not a number"),
            JsonError::Damaged => f.write_str("the stored document is not valid JSON"),
        }
    }
}

impl std::error::Error for JsonError {}
