//! Argument parsing: integers, lengths and keywords.
//!
//! Redis accepts an integer only in canonical form: no `+`, leading zero, `-0` or whitespace. The
//! same rule applies everywhere, to arguments and to stored strings.

use kvorum_base::limits::VALUE_SIZE_MAX;
use kvorum_value::number::parse_strict_integer;

use super::error::CommandError;

/// Whether an argument equals this keyword, ignoring case.
#[inline]
pub fn is_keyword(argument: &[u8], keyword: &str) -> bool {
    argument.len() == keyword.len() && has_same_letters(argument, keyword)
}

/// Inlined, this would be unrolled for each keyword.
#[inline(never)] // Common requests skip it.
fn has_same_letters(argument: &[u8], keyword: &str) -> bool {
    argument.eq_ignore_ascii_case(keyword.as_bytes())
}

/// Parses an argument or value as a 64-bit integer.
pub fn parse_i64<'a>(text: &[u8]) -> Result<i64, CommandError<'a>> {
    parse_strict_integer(text).ok_or(CommandError::NotInteger)
}

/// Parses an argument that must fit a C `int`.
pub(crate) fn parse_i32<'a>(text: &[u8]) -> Result<i32, CommandError<'a>> {
    i32::try_from(parse_i64(text)?).map_err(|_| CommandError::NotInt)
}

/// The combined length of two pieces of a string. Fails if it exceeds the value size limit.
pub(crate) fn grown_len<'a>(len: usize, extra: usize) -> Result<usize, CommandError<'a>> {
    len.checked_add(extra).filter(|&sum| sum <= VALUE_SIZE_MAX).ok_or(CommandError::TooLong)
}
