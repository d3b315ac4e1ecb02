//! A linearizability checker for the history of one key: is there an order of the commands that
//! respects real time and in which every read sees the latest write?
//!
//! Uses Wing and Gong's search (1993) with Lowe's memoization (2017). A search state is the set of
//! commands already placed and the resulting value. A write without a reply may have taken effect
//! at any time after it began, or never. A read without a reply is ignored.

use std::collections::HashSet;

/// Maximum number of commands in a history.
pub(crate) const HISTORY_MAX: usize = 128;

/// A client's operation, with the result for a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RegisterOp {
    Set(u32),
    Delete,
    Get(Option<u32>),
}

/// One command of a history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct HistoryOp {
    pub(crate) op: RegisterOp,
    /// When the client sent it.
    pub(crate) invoked_at: u64,
    /// When the reply arrived, if it did.
    pub(crate) returned_at: Option<u64>,
}

impl HistoryOp {
    fn end(&self) -> u64 {
        self.returned_at.unwrap_or(u64::MAX)
    }
}

/// Whether `history` (at most [`HISTORY_MAX`] commands, on a key that begins absent) is
/// linearizable.
pub(crate) fn is_linearizable(history: &[HistoryOp]) -> bool {
    assert!(history.len() <= HISTORY_MAX, "history does not fit in a 128-bit set");
    let is_informative =
        |c: &&HistoryOp| c.returned_at.is_some() || !matches!(c.op, RegisterOp::Get(_));
    let history: Vec<HistoryOp> = history.iter().filter(is_informative).copied().collect();
    let answered = (0..history.len()).filter(|&i| history[i].returned_at.is_some());
    let required = answered.fold(0, |bits, i| bits | 1u128 << i);
    Search { history: &history, required, visited: HashSet::new() }.extend(0, None)
}

struct Search<'a> {
    history: &'a [HistoryOp],
    /// Bit set of the commands that got a reply. All of them must be placed.
    required: u128,
    visited: HashSet<(u128, Option<u32>)>,
}

impl Search<'_> {
    /// Whether the commands not in `placed` can follow on a key that holds `value`.
    fn extend(&mut self, placed: u128, value: Option<u32>) -> bool {
        if placed & self.required == self.required {
            return true;
        }
        if !self.visited.insert((placed, value)) {
            return false;
        }
        let open = |i: &usize| placed >> i & 1 == 0;
        let open: Vec<usize> = (0..self.history.len()).filter(open).collect();
        // A command that began after another one ended must follow it.
        let first_end = open.iter().map(|&i| self.history[i].end()).min().unwrap_or(u64::MAX);
        open.into_iter().filter(|&i| self.history[i].invoked_at <= first_end).any(|i| {
            let after = match self.history[i].op {
                RegisterOp::Set(new) => Some(new),
                RegisterOp::Delete => None,
                RegisterOp::Get(seen) if seen == value => value,
                RegisterOp::Get(_) => return false,
            };
            self.extend(placed | 1 << i, after)
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn command(op: RegisterOp, invoked_at: u64, ended: u64) -> HistoryOp {
        HistoryOp { op, invoked_at, returned_at: (ended > 0).then_some(ended) }
    }

    /// The definition: some subset of the unanswered writes, in some order, is consistent.
    fn brute_force(history: &[HistoryOp], placed: &mut Vec<usize>) -> bool {
        let fits = |order: &[usize]| {
            let mut value = None;
            let reads_fit = order.iter().all(|&i| match history[i].op {
                RegisterOp::Set(new) => {
                    value = Some(new);
                    true
                }
                RegisterOp::Delete => {
                    value = None;
                    true
                }
                RegisterOp::Get(seen) => seen == value,
            });
            let in_time = order.iter().enumerate().all(|(at, &i)| {
                order[at + 1..].iter().all(|&j| history[j].end() >= history[i].invoked_at)
            });
            reads_fit && in_time
        };
        let all =
            (0..history.len()).all(|i| placed.contains(&i) || history[i].returned_at.is_none());
        if all && fits(placed) {
            return true;
        }
        (0..history.len()).any(|i| {
            if placed.contains(&i) {
                return false;
            }
            placed.push(i);
            let found = brute_force(history, placed);
            placed.pop();
            found
        })
    }

    fn histories() -> impl Strategy<Value = Vec<HistoryOp>> {
        let op = prop_oneof![
            (1u32..4).prop_map(RegisterOp::Set),
            Just(RegisterOp::Delete),
            prop::option::of(1u32..4).prop_map(RegisterOp::Get),
        ];
        let one = (op, 0u64..12, prop::option::weighted(0.85, 0u64..6));
        let one = one.prop_map(|(op, invoked_at, lasts)| {
            let returned_at = lasts.map(|ms| invoked_at + ms);
            // The checker ignores unanswered reads.
            let returned_at = if matches!(op, RegisterOp::Get(_)) {
                returned_at.or(Some(invoked_at))
            } else {
                returned_at
            };
            HistoryOp { op, invoked_at, returned_at }
        });
        prop::collection::vec(one, 0..6)
    }

    proptest! {
        #[test]
        fn checker_agrees_with_brute_force(history in histories()) {
            let expected = brute_force(&history, &mut Vec::new());
            prop_assert_eq!(is_linearizable(&history), expected);
        }
    }

    #[test]
    fn read_inversion_fails_and_unanswered_write_is_optional() {
        let set = command(RegisterOp::Set(1), 1, 0);
        let saw = command(RegisterOp::Get(Some(1)), 2, 3);
        let missed = command(RegisterOp::Get(None), 4, 5);
        assert!(is_linearizable(&[set, missed]));
        assert!(is_linearizable(&[set, saw]));
        assert!(!is_linearizable(&[set, saw, missed]));
        let unanswered = HistoryOp { returned_at: None, ..missed };
        assert!(is_linearizable(&[set, saw, unanswered]));
    }
}
