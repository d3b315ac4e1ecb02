//! Patterns that select the terms of a dictionary.

use memchr::memmem;

use crate::error::SearchError;
use crate::index::dictionary::Dictionary;
use crate::work_meter::WorkMeter;

/// A condition on a word or a tag.
#[derive(Debug)]
pub(crate) enum TermPattern {
    Exact(Vec<u8>),
    Prefix(Vec<u8>),
    Suffix(Vec<u8>),
    Infix(Vec<u8>),
    /// `?` stands for a character and `*` for any number, unless a backslash precedes.
    Wildcard(Vec<u8>),
    /// Within this Levenshtein distance.
    Fuzzy(Vec<u8>, usize),
}

impl TermPattern {
    pub(super) fn text_mut(&mut self) -> &mut Vec<u8> {
        use TermPattern::{Exact, Fuzzy, Infix, Prefix, Suffix, Wildcard};
        let (Exact(text)
        | Prefix(text)
        | Suffix(text)
        | Infix(text)
        | Wildcard(text)
        | Fuzzy(text, _)) = self;
        text
    }

    /// Adds the ids of all terms that match, in the order of the terms.
    pub(super) fn expand(
        &self,
        dictionary: &Dictionary,
        ids: &mut Vec<u32>,
        meter: &WorkMeter<'_>,
    ) -> Result<(), SearchError> {
        let prefix = match self {
            TermPattern::Exact(text) => {
                ids.extend(dictionary.id(text));
                return meter.spend(16);
            }
            TermPattern::Prefix(text) => &text[..],
            TermPattern::Wildcard(text) => {
                text.split(|byte| b"?*\\".contains(byte)).next().unwrap_or_default()
            }
            _ => &[],
        };
        for (term, id) in dictionary.with_prefix(prefix) {
            meter.spend(2 + term.len() / 16)?;
            if self.matches(term, meter)? {
                meter.keep(size_of_val(&id))?;
                ids.push(id);
            }
        }
        Ok(())
    }

    fn matches(&self, term: &[u8], meter: &WorkMeter<'_>) -> Result<bool, SearchError> {
        Ok(match self {
            TermPattern::Exact(text) => term == text,
            TermPattern::Prefix(text) => term.starts_with(text),
            TermPattern::Suffix(text) => term.ends_with(text),
            TermPattern::Infix(text) => {
                text.len() <= term.len() && memmem::find(term, text).is_some()
            }
            TermPattern::Wildcard(text) => matches_wildcard(text, term, meter)?,
            TermPattern::Fuzzy(text, edits) => is_within_edits(text, term, *edits, meter)?,
        })
    }
}

/// The first UTF-8 character of `text`, if any, and the rest.
fn split_character(text: &[u8]) -> (&[u8], &[u8]) {
    let size = text.first().map_or(0, |byte| byte.leading_ones().clamp(1, 4) as usize);
    text.split_at(size.min(text.len()))
}

fn matches_wildcard(
    mut pattern: &[u8],
    mut term: &[u8],
    meter: &WorkMeter<'_>,
) -> Result<bool, SearchError> {
    // What follows the last star, and where in the term that was last tried.
    let mut retry: Option<(&[u8], &[u8])> = None;
    loop {
        meter.spend(1)?;
        (pattern, term) = match (pattern, term) {
            ([], []) => return Ok(true),
            ([b'*', rest @ ..], _) => *retry.insert((rest, term)),
            ([b'?', rest @ ..], [_, ..]) => (rest, split_character(term).1),
            ([b'\\', byte, rest @ ..], [first, others @ ..]) if byte == first => (rest, others),
            ([byte, rest @ ..], [first, others @ ..]) if byte == first && *byte != b'\\' => {
                (rest, others)
            }
            _ => match retry {
                Some((rest, tried @ [_, ..])) => *retry.insert((rest, split_character(tried).1)),
                _ => return Ok(false),
            },
        };
    }
}

/// It tries the three edits at the first difference, so `edits` must be small.
fn is_within_edits(
    mut a: &[u8],
    mut b: &[u8],
    edits: usize,
    meter: &WorkMeter<'_>,
) -> Result<bool, SearchError> {
    if a.len().abs_diff(b.len()) > edits * char::MAX_LEN_UTF8 {
        return Ok(false);
    }
    while !a.is_empty() || !b.is_empty() {
        meter.spend(1)?;
        let ((first_a, rest_a), (first_b, rest_b)) = (split_character(a), split_character(b));
        if first_a != first_b {
            return Ok(edits > 0
                && (is_within_edits(rest_a, rest_b, edits - 1, meter)?
                    || is_within_edits(rest_a, b, edits - 1, meter)?
                    || is_within_edits(a, rest_b, edits - 1, meter)?));
        }
        (a, b) = (rest_a, rest_b);
    }
    Ok(true)
}
