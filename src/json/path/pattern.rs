//! The regular expressions of `=~`. A search costs at most the size of the automaton times that of
//! the text, and is charged so.

use std::collections::BTreeMap;

use regex_lite::{Error, Regex, RegexBuilder};

use crate::error::JsonError;
use crate::limits::{PATH_SIZE_MAX, WorkBudget};

/// The size of an automaton is not exposed, so it is built under each of these limits in turn.
const SIZE_LIMITS: [usize; 5] = [1 << 9, 1 << 11, 1 << 13, 1 << 15, 1 << 17];

/// A byte of text costs one step for so many bytes of the automaton.
const SIZE_PER_STEP: usize = 512;

/// Patterns may come from the document, so there can be any number of them.
const CACHED_MAX: usize = 64;

/// Compiled patterns, each with a bound of its size.
#[derive(Default)]
pub(super) struct PatternCache<'v>(BTreeMap<&'v str, Result<(Regex, usize), Error>>);

impl<'v> PatternCache<'v> {
    /// Whether `pattern` occurs in `text`, or why it is invalid.
    pub(super) fn search(
        &mut self,
        pattern: &'v str,
        text: &str,
        budget: &WorkBudget,
    ) -> Result<Result<bool, Error>, JsonError> {
        budget.spend_bytes(pattern.len())?;
        if !self.0.contains_key(pattern) {
            self.compile(pattern, budget)?;
        }
        match &self.0[pattern] {
            Ok((regex, size)) => {
                budget.spend((text.len() + 1) * (size / SIZE_PER_STEP))?;
                Ok(Ok(regex.is_match(text)))
            }
            Err(invalid) => Ok(Err(invalid.clone())),
        }
    }

    fn compile(&mut self, pattern: &'v str, budget: &WorkBudget) -> Result<(), JsonError> {
        if pattern.len() > PATH_SIZE_MAX {
            return Err(JsonError::TooMuchWork);
        }
        if self.0.len() == CACHED_MAX {
            self.0.clear();
        }
        // Each state of a search has two slots per group.
        let groups = pattern.matches('(').count();
        for size in SIZE_LIMITS {
            budget.spend(4 * pattern.len()).and(budget.spend_bytes(size * (1 + groups)))?;
            let built = RegexBuilder::new(pattern).size_limit(size).build();
            self.0.insert(pattern, built.map(|regex| (regex, size)));
            if self.0[pattern].is_ok() {
                break;
            }
        }
        Ok(())
    }
}
