//! Replies that wait until what they report is committed.
//!
//! Commands run in batches. A batch may have written to the entries from the one that was open when
//! it began, `first`, up to `last`, and may have read all entries up to `last`.
//!
//! | batch | released when | without effect when |
//! |---|---|---|
//! | `first` ≤ `last` | `last` is committed | `first` can never be committed |
//! | it wrote nothing | `last` is committed, and a read round has ended | the leader steps down |
//!
//! The commit of `first` proves that the leader still led after the batch had begun, so it takes
//! the place of a read round.

use std::collections::VecDeque;

use kvorum_base::time::{MonotonicMs, UnixMs};
use kvorum_raft::log::{LogIndex, RaftLog, Term};

/// The circumstances under which a batch of commands ran.
#[derive(Clone, Copy, Debug)]
pub struct Ticket {
    /// The term in which commands were started.
    pub term: Term,
    /// The entry that was open after all its requests had arrived and before the first one ran.
    pub first: LogIndex,
    /// The latest group time that it may have used.
    pub time: UnixMs,
    /// Whether any of its commands could have written.
    pub has_writes: bool,
}

/// What became of a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// Its replies and events may be sent.
    Confirmed,
    /// It has had no effect and never will.
    NoEffect,
    /// Its writes may have an effect.
    Unknown,
}

/// A batch that waits.
#[derive(Debug)]
pub(super) struct HeldBatch<T> {
    pub(super) ticket: Ticket,
    pub(super) last: LogIndex,
    /// The read that must be confirmed; 0 if none.
    pub(super) read_id: u64,
    pub(super) since: MonotonicMs,
    pub(super) output: T,
}

impl<T> HeldBatch<T> {
    pub(super) fn may_have_written(&self) -> bool {
        self.ticket.has_writes && self.ticket.first <= self.last
    }

    /// The outcome for a batch of an earlier leadership, if the committed log shows it.
    pub(super) fn outcome(&self, log: &RaftLog, commit: LogIndex) -> Option<Outcome> {
        let Ticket { term, first, .. } = self.ticket;
        // Terms never fall along a log, so the oldest known entry tells about those before it.
        let oldest = log.snapshot().last;
        let is_committed = |index: LogIndex| match log.term_at(index) {
            _ if index > commit => (log.term_at(commit)? > term).then_some(false),
            Some(found) => Some(found == term),
            None if oldest.term < term => Some(false),
            None => (oldest.term == term).then_some(true),
        };
        match (is_committed(first)?, is_committed(self.last)) {
            (false, _) => Some(Outcome::NoEffect),
            (true, Some(true)) => Some(Outcome::Confirmed),
            (true, Some(false)) => Some(Outcome::Unknown),
            (true, None) => None,
        }
    }
}

/// Batches in the order in which they were held.
pub(super) type HeldQueue<T> = VecDeque<HeldBatch<T>>;
