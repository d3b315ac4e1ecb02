//! The error of a definition or a query.

use std::fmt;

/// The line of an error reply. Programs match some of these texts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SearchError(pub String);

impl SearchError {
    /// An error with this line.
    pub fn new(line: impl Into<String>) -> SearchError {
        SearchError(line.into())
    }
}

impl fmt::Display for SearchError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for SearchError {}
