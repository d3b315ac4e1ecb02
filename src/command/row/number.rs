//! Reading arguments: integers, counts of seconds, option words.
//!
//! Redis accepts an integer only in the one form it would print: no `+`, no leading zero, no
//! `-0`, no space. That is what makes "is this string an integer" the same question everywhere.

use crate::base::limits::VALUE_SIZE_MAX;
use crate::value::number::plain_integer;

use super::fault::Fault;

/// Whether an argument is this option word, in any case.
pub fn is(argument: &[u8], word: &str) -> bool {
    argument.eq_ignore_ascii_case(word.as_bytes())
}

/// An argument or value that must be an integer.
pub fn integer<'a>(text: &[u8]) -> Result<i64, Fault<'a>> {
    plain_integer(text).ok_or(Fault::NotInteger)
}

/// An argument that must fit a C `int`.
pub fn int<'a>(text: &[u8]) -> Result<i32, Fault<'a>> {
    i32::try_from(integer(text)?).map_err(|_| Fault::NotInt)
}

/// The length of a string made of two pieces, which must be allowed.
pub fn grown_len<'a>(len: usize, more: usize) -> Result<usize, Fault<'a>> {
    len.checked_add(more).filter(|&sum| sum <= VALUE_SIZE_MAX).ok_or(Fault::TooLong)
}
