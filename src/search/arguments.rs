//! Reads the arguments of a command, with Redis's error texts.

use std::borrow::Cow;
use std::fmt::Display;

use crate::error::SearchError;
use crate::number::parse_number;

/// An error quotes at most this many bytes of a client's text.
const QUOTED_SIZE_MAX: usize = 128;

const NO_ARGUMENT: &str = "Expected an argument, but none provided";
const WRONG_TYPE: &str = "Could not convert argument to expected type";

/// The arguments that are still unread. In each method, `option` names the option for an error.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Arguments<'a> {
    rest: &'a [&'a [u8]],
}

impl<'a> Arguments<'a> {
    pub(crate) fn new(rest: &'a [&'a [u8]]) -> Arguments<'a> {
        Arguments { rest }
    }

    pub(crate) fn rest(&self) -> &'a [&'a [u8]] {
        self.rest
    }

    pub(crate) fn next(&mut self) -> Option<&'a [u8]> {
        self.rest.split_off_first().copied()
    }

    /// Takes the next argument if it is `keyword`, in any case.
    pub(crate) fn accept(&mut self, keyword: &str) -> bool {
        self.accept_any(&[keyword]).is_some()
    }

    /// Takes the next argument if it is one of `keywords`, in any case.
    pub(crate) fn accept_any<'k>(&mut self, keywords: &[&'k str]) -> Option<&'k str> {
        let (first, rest) = self.rest.split_first()?;
        let keyword = keywords.iter().find(|it| first.eq_ignore_ascii_case(it.as_bytes()))?;
        self.rest = rest;
        Some(keyword)
    }

    pub(crate) fn value(&mut self, option: &str) -> Result<&'a [u8], SearchError> {
        self.next().ok_or_else(|| bad_arguments(option, NO_ARGUMENT))
    }

    pub(crate) fn number(&mut self, option: &str) -> Result<f64, SearchError> {
        parse_number(self.value(option)?).ok_or_else(|| bad_arguments(option, WRONG_TYPE))
    }

    pub(crate) fn integer(&mut self, option: &str) -> Result<i64, SearchError> {
        let integer = str::from_utf8(self.value(option)?).ok().and_then(|it| it.parse().ok());
        integer.ok_or_else(|| bad_arguments(option, WRONG_TYPE))
    }

    pub(crate) fn count(&mut self, option: &str) -> Result<usize, SearchError> {
        usize::try_from(self.integer(option)?)
            .map_err(|_| bad_arguments(option, "Value is outside acceptable bounds"))
    }

    /// A count, and that many arguments.
    pub(crate) fn list(&mut self, option: &str) -> Result<&'a [&'a [u8]], SearchError> {
        let count = self.count(option)?;
        self.rest.split_off(..count).ok_or_else(|| bad_arguments(option, NO_ARGUMENT))
    }
}

fn bad_arguments(option: &str, problem: &str) -> SearchError {
    SearchError(format!("Bad arguments for {option}: {problem}"))
}

/// The refusal of something that Redis has.
pub(crate) fn unsupported(name: impl Display) -> SearchError {
    SearchError(format!("{name} is not supported"))
}

pub(crate) fn wrong_arity(command: &str) -> SearchError {
    SearchError(format!("ERR wrong number of arguments for '{command}' command"))
}

/// A client's bytes, for an error.
pub(crate) fn quoted(bytes: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&bytes[..bytes.len().min(QUOTED_SIZE_MAX)])
}

/// Reads the value of LANGUAGE.
pub(crate) fn require_english(args: &mut Arguments<'_>) -> Result<(), SearchError> {
    match args.value("LANGUAGE")? {
        language if language.eq_ignore_ascii_case(b"english") => Ok(()),
        language => Err(unsupported(format_args!("LANGUAGE {}", quoted(language)))),
    }
}
