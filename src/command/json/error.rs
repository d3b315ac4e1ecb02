//! The errors of JSON commands. Unlike a [`CommandError`], one may own its text.

use std::borrow::Cow;

use kvorum_json::error::JsonError;

use crate::spec::error::CommandError;

/// An error line, without the leading `-`.
#[derive(Debug)]
pub(super) struct DocumentError(pub(super) Cow<'static, [u8]>);

pub(super) type DocumentResult<T> = Result<T, DocumentError>;

pub(super) const WRONG_TYPE: DocumentError =
    DocumentError::fixed("Existing key has wrong Redis type");
pub(super) const NO_KEY: DocumentError =
    DocumentError::fixed("ERR could not perform this operation on a key that doesn't exist");
pub(super) const NO_PATH: DocumentError = DocumentError::fixed("ERR Path does not exist");
pub(super) const NO_ARRAY: DocumentError =
    DocumentError::fixed("ERR Path does not exist or not an array");
pub(super) const NO_OBJECT: DocumentError =
    DocumentError::fixed("ERR Path does not exist or not an object");
pub(super) const EXPECTED_STRING: DocumentError =
    DocumentError::fixed("WRONGTYPE wrong type of path value - expected string");

impl DocumentError {
    pub(super) const fn fixed(line: &'static str) -> DocumentError {
        DocumentError(Cow::Borrowed(line.as_bytes()))
    }

    /// With the code `ERR`, which only some commands give to a syntax error.
    pub(super) fn with_code(error: JsonError) -> DocumentError {
        DocumentError(format!("ERR {error}").into_bytes().into())
    }
}

impl From<JsonError> for DocumentError {
    fn from(error: JsonError) -> DocumentError {
        match error {
            JsonError::Syntax(text) => DocumentError(text.into_bytes().into()),
            JsonError::AmbiguousPath => DocumentError::fixed("Err wrong static path"),
            _ => DocumentError::with_code(error),
        }
    }
}

impl From<CommandError<'_>> for DocumentError {
    fn from(error: CommandError<'_>) -> DocumentError {
        DocumentError(error.line().into())
    }
}
