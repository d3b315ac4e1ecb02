//! The trimming options of XADD and XTRIM.

use crate::spec::parse::{is_keyword, parse_i64};
use kvorum_value::stream::edits::StreamEdits;
use kvorum_value::stream::id::StreamId;
use kvorum_value::stream::record::StreamHeader;
use kvorum_value::stream::{ScanOrder, StreamView};

use super::StreamResult;
use super::args::{ReferencePolicy, parse_id};
use super::delete::GroupReferences;

/// With `~`, entries are removed in blocks of this many, like the nodes of a Redis stream. So most
/// appends need not change the header.
const BLOCK_LEN: u64 = 100;

/// The default LIMIT.
const LIMIT_DEFAULT: usize = 100 * BLOCK_LEN as usize;

#[derive(Clone, Copy, Debug)]
enum TrimThreshold {
    MaxLen(usize),
    MinId(StreamId),
}

/// What to trim.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TrimOptions {
    threshold: Option<TrimThreshold>,
    is_approximate: bool,
    limit: Option<usize>,
    policy: Option<ReferencePolicy>,
}

/// What a trim removes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TrimOutcome {
    /// The number of entries, including the new one.
    pub(super) count: usize,
    /// Whether the entry that is being added is among them.
    pub(super) takes_new_entry: bool,
}

impl TrimOptions {
    /// Parses the option at the start of `words`, and returns the rest. `None` if there is none.
    pub(super) fn parse_next<'w, 'a>(
        &mut self,
        words: &'w [&'a [u8]],
    ) -> StreamResult<Option<&'w [&'a [u8]]>> {
        let is_threshold = |word| is_keyword(word, "MAXLEN") || is_keyword(word, "MINID");
        Ok(Some(match words {
            [word, rest @ ..] if is_threshold(word) && !rest.is_empty() => {
                if self.threshold.is_some() {
                    return Err("ERR syntax error, MAXLEN and MINID options at the same time are \
                                not compatible"
                        .into());
                }
                let has_operator = matches!(rest, [b"~" | b"=", _, ..]);
                self.is_approximate = has_operator && rest[0] == b"~";
                let rest = &rest[usize::from(has_operator)..];
                self.threshold = Some(match is_keyword(word, "MAXLEN") {
                    true => TrimThreshold::MaxLen(parse_count(rest[0], NEGATIVE_MAXLEN)?),
                    false => TrimThreshold::MinId(parse_id(rest[0])?),
                });
                &rest[1..]
            }
            [word, limit, rest @ ..] if is_keyword(word, "LIMIT") => {
                self.limit = Some(parse_count(limit, "ERR The LIMIT argument must be >= 0.")?);
                rest
            }
            [word, rest @ ..] if self.policy.is_none() => {
                self.policy = ReferencePolicy::parse(word);
                return Ok(self.policy.map(|_| rest));
            }
            _ => return Ok(None),
        }))
    }

    /// Checks the options together.
    pub(super) fn validate(&self, needs_threshold: bool) -> StreamResult {
        let error = match self.threshold {
            None if self.limit.is_some_and(|limit| limit > 0) => {
                "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy"
            }
            None if needs_threshold => {
                "ERR syntax error, XTRIM must be called with a trimming strategy"
            }
            _ if self.limit.is_some() && !self.is_approximate => {
                "ERR syntax error, LIMIT cannot be used without the special ~ option"
            }
            _ => return Ok(()),
        };
        Err(error.into())
    }

    /// Adds the removals to `edits`, as if the stream also had an entry `new_id`.
    pub(super) fn apply(
        &self,
        (stream, header): (StreamView<'_>, &StreamHeader),
        new_id: Option<StreamId>,
        edits: &mut StreamEdits<'_>,
    ) -> TrimOutcome {
        let Some(threshold) = self.threshold else { return TrimOutcome::default() };
        let length = stream.length();
        let total = length + usize::from(new_id.is_some());
        let excess = match threshold {
            TrimThreshold::MaxLen(max) => total.saturating_sub(max),
            TrimThreshold::MinId(min) if new_id.is_some_and(|id| id < min) => total,
            TrimThreshold::MinId(min) => stream.count_before(min),
        };
        let count = self.rounded(excess, total, header.removed);
        let policy = self.policy.unwrap_or_default();
        if policy == ReferencePolicy::Keep || count == 0 {
            edits.trim(count.min(length));
            return TrimOutcome { count, takes_new_entry: count > length };
        }
        let end = match threshold {
            TrimThreshold::MaxLen(_) => StreamId::MAX,
            TrimThreshold::MinId(min) => min.predecessor().unwrap_or_default(),
        };
        let (references, mut removed) = (GroupReferences::of(stream), 0);
        let end = end.min(references.removable_up_to(policy));
        stream.scan_entries(StreamId::MIN..=end, ScanOrder::Ascending, |entry| {
            removed += usize::from(references.try_remove(&entry, policy, None, edits));
            removed < count
        });
        let takes_new_entry = removed < count && new_id.is_some_and(|id| id <= end);
        TrimOutcome { count: removed + usize::from(takes_new_entry), takes_new_entry }
    }

    /// How many of the `excess` entries to remove, of `total`, after `removed` earlier ones.
    fn rounded(&self, excess: usize, total: usize, removed: u64) -> usize {
        if !self.is_approximate {
            return excess;
        }
        let count = match self.limit.unwrap_or(LIMIT_DEFAULT) {
            0 => excess,
            limit => excess.min(limit),
        };
        let in_last_block = (removed % BLOCK_LEN + count as u64) % BLOCK_LEN;
        if count == total { count } else { count.saturating_sub(in_last_block as usize) }
    }
}

const NEGATIVE_MAXLEN: &str = "ERR The MAXLEN argument must be >= 0.";

fn parse_count(text: &[u8], if_negative: &'static str) -> StreamResult<usize> {
    usize::try_from(parse_i64(text)?).map_err(|_| if_negative.into())
}
