//! The leader's replication state for one follower.
//!
//! ```text
//!  probing ──accepted──► streaming: entries are sent as they are appended
//!     ▲ one message at a time │
//!     └──────rejected─────────┘
//! ```
//!
//! Entries that have left memory are read from the disk first, and then sent by the same rules.
//! Messages may be lost, duplicated or delayed, so a response may only raise the match index.

use std::collections::VecDeque;

use kvorum_base::time::MonotonicMs;

use super::log::{LogEntry, LogId, LogIndex, Term};

/// No further entries are sent to a follower while this many, or this many bytes, are
/// unacknowledged.
const IN_FLIGHT_MAX: u64 = 1_024;
const IN_FLIGHT_SIZE_MAX: usize = 8 << 20;

/// A snapshot that the follower has not acknowledged yet, or a read of entries for it.
#[derive(Clone, Copy, Debug)]
struct CatchUp {
    last: LogIndex,
    /// When it counts as lost.
    deadline: MonotonicMs,
    is_snapshot: bool,
}

/// What the leader knows of one follower's log.
#[derive(Clone, Debug)]
pub struct FollowerProgress {
    /// The follower's log matches the leader's up to here.
    pub matched: LogIndex,
    /// The next index to send.
    pub(super) next: LogIndex,
    /// The point where the logs diverge is not known yet.
    is_probing: bool,
    /// A probe or snapshot is unanswered. If it was lost, the response to a heartbeat takes its
    /// place, so a silent follower gets no entries.
    is_paused: bool,
    /// Whether its responses count towards a majority.
    pub is_counted: bool,
    /// When the follower last responded.
    pub responded_at: MonotonicMs,
    /// The latest heartbeat round that it has responded to.
    pub(super) round: u64,
    /// The last index and the size of each unacknowledged message, and the sum of the sizes.
    in_flight: VecDeque<(LogIndex, usize)>,
    in_flight_size: usize,
    catch_up: Option<CatchUp>,
    /// The entry that preceded `next` when entries were last sent.
    prev: Option<LogId>,
}

impl FollowerProgress {
    /// Starts probing from the end of the leader's log.
    pub(super) fn new(last: LogIndex, now: MonotonicMs) -> FollowerProgress {
        FollowerProgress {
            matched: LogIndex(0),
            next: last.next(),
            is_probing: true,
            is_paused: false,
            is_counted: true,
            // Give it a full timeout to respond.
            responded_at: now,
            round: 0,
            in_flight: VecDeque::new(),
            in_flight_size: 0,
            catch_up: None,
            prev: None,
        }
    }

    /// Records a response.
    pub(super) fn on_response(&mut self, round: u64, now: MonotonicMs) {
        self.responded_at = now;
        self.round = self.round.max(round);
    }

    pub(super) fn on_accepted(&mut self, index: LogIndex) {
        self.matched = self.matched.max(index);
        while let Some(&(_, size)) = self.in_flight.front().filter(|sent| sent.0 <= index) {
            self.in_flight_size -= size;
            self.in_flight.pop_front();
        }
        self.catch_up.take_if(|sent| sent.last <= index || sent.deadline <= self.responded_at);
        // An acknowledgement of less says nothing about the probe.
        if self.catch_up.is_none() && index.next() >= self.next {
            (self.is_probing, self.is_paused) = (false, false);
        }
        self.next = self.next.max(self.matched.next());
    }

    /// Handles a mismatch at `at`; the logs may match up to `hint`. After one lost message all that
    /// follow it are rejected, so only the rejection of the current probe counts.
    pub(super) fn on_rejected(&mut self, at: LogIndex, hint: LogIndex, now: MonotonicMs) {
        let is_installing =
            self.catch_up.is_some_and(|sent| sent.is_snapshot && now < sent.deadline);
        if at <= self.matched || self.is_probing && at.next() != self.next || is_installing {
            return;
        }
        let hint = hint.min(LogIndex(at.0 - 1));
        self.next = hint.max(self.matched).next();
        self.probe(None);
    }

    fn probe(&mut self, catch_up: Option<CatchUp>) {
        (self.is_probing, self.is_paused, self.catch_up) = (true, catch_up.is_some(), catch_up);
        self.in_flight.clear();
        self.in_flight_size = 0;
    }

    /// Whether entries may be sent.
    pub(super) fn can_send(&self) -> bool {
        let has_room = self.next.0 - self.matched.0 <= IN_FLIGHT_MAX
            && self.in_flight_size < IN_FLIGHT_SIZE_MAX;
        !self.is_paused && (self.is_probing || has_room)
    }

    /// Records that these entries after `prev` were sent.
    pub(super) fn on_sent(&mut self, prev: LogId, entries: &[LogEntry]) {
        let Some(last) = entries.last() else { return };
        self.catch_up = None;
        if self.is_probing {
            (self.is_paused, self.prev) = (true, Some(prev));
            return;
        }
        let size = entries.iter().map(LogEntry::size).sum();
        self.next.0 += entries.len() as u64;
        self.prev = Some(LogId { term: last.term, index: LogIndex(self.next.0 - 1) });
        self.in_flight.push_back((LogIndex(self.next.0 - 1), size));
        self.in_flight_size += size;
    }

    /// Records that a snapshot up to `last` was sent, and waits for it until `deadline`.
    pub(super) fn on_snapshot_sent(&mut self, last: LogIndex, deadline: MonotonicMs) {
        self.next = last.next();
        self.probe(Some(CatchUp { last, deadline, is_snapshot: true }));
    }

    /// Records that the next entries are being read, and waits for them until `deadline`.
    pub(super) fn on_read_started(&mut self, deadline: MonotonicMs) {
        self.catch_up = Some(CatchUp { last: self.next, deadline, is_snapshot: false });
    }

    /// The term of the entry before `next`, if it is known from sending.
    pub(super) fn prev_term(&self) -> Option<Term> {
        self.prev.filter(|prev| prev.index.next() == self.next).map(|prev| prev.term)
    }

    /// Whether a snapshot or a read may still be under way.
    pub(super) fn is_catching_up(&self, now: MonotonicMs) -> bool {
        self.catch_up.is_some_and(|sent| now < sent.deadline)
    }
}
