//! Receipts: a forwarded write runs once and gets its reply, although its leader fails. As in RIFL
//! (Lee et al., 2015), the reply is logged with the write.
//!
//! The client's node, the *origin*, sends its requests for a group in a *session*, which belongs to
//! one term and one link.
//!
//! ```text
//!  origin ── open, requests ──► leader: runs each, and logs its receipt in the same entry
//!     │ the link closes, the term ends, or a reply leaves a doubt
//!     └───── query ───────────► any leader: closes the session, commits its log, reads it
//!     ◄───── receipts ──────────┘
//!  a receipt is the reply; a write without one never ran and never will, so it is sent again
//! ```
//!
//! Invariants:
//! * A request runs only in its session's term, and not after the session was closed.
//! * Only the origin sends it again, and only after its whole session is decided.
//! * A write's receipt is in the entry of its frames. That of a write without frames is in a later
//!   entry, or in none.

pub mod message;
pub mod served;

use std::collections::{BTreeMap, BTreeSet};

use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_raft::log::{LogId, LogIndex, Term};

use crate::replica::amnesia::history_of;

/// A random number that names a session.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SessionId(pub u64);

/// Starts a receipt, whose result of `size` bytes must follow. An empty one was left out.
///
/// ```text
///  session u64 │ request u64 │ size v │ result
/// ```
pub fn put_receipt_head(out: &mut impl WireWrite, session: SessionId, request: u64, size: usize) {
    out.put_u64(session.0);
    out.put_u64(request);
    out.put_varint(size as u64);
}

/// Asks what became of the writes of a session.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReceiptQuery {
    /// The session.
    pub session: SessionId,
    /// Its term.
    pub term: Term,
    /// None of the writes is in this entry or an earlier one.
    pub after: LogIndex,
    /// Their ids.
    pub requests: BTreeSet<u64>,
}

/// What a leader's committed log says about those writes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReceiptAnswer {
    /// It covers the entries after this one.
    pub after: LogIndex,
    /// The results, by request id.
    pub results: BTreeMap<u64, Vec<u8>>,
}

/// What became of a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteVerdict<'a> {
    /// It has run, with this result.
    Done(&'a [u8]),
    /// It has had no effect and never will.
    NotRun,
    /// It may have run.
    Uncertain,
}

impl ReceiptAnswer {
    /// The answer that decides nothing.
    pub const UNKNOWN: ReceiptAnswer =
        ReceiptAnswer { after: LogIndex(u64::MAX), results: BTreeMap::new() };

    /// The verdict on a write of the query that can only be in an entry after `after`.
    pub fn verdict(&self, request: u64, after: LogIndex) -> WriteVerdict<'_> {
        match self.results.get(&request) {
            Some(result) if !result.is_empty() => WriteVerdict::Done(result),
            None if self.after <= after => WriteVerdict::NotRun,
            _ => WriteVerdict::Uncertain,
        }
    }
}

/// Collects the answer to a query from a leader's log.
#[derive(Debug)]
pub struct ReceiptScan<'q> {
    query: &'q ReceiptQuery,
    answer: ReceiptAnswer,
    /// The results in the entry whose seal comes next.
    unsealed: Vec<(u64, Vec<u8>)>,
    last: LogId,
    until: LogId,
}

impl<'q> ReceiptScan<'q> {
    /// Starts after the seal of `base`. No write of the session is after `until`, an entry of the
    /// leader's own term.
    pub fn new(query: &'q ReceiptQuery, base: LogId, until: LogId) -> ReceiptScan<'q> {
        let answer = ReceiptAnswer { after: base.index, results: BTreeMap::new() };
        ReceiptScan { query, answer, unsealed: Vec::new(), last: base, until }
    }

    /// Whether later entries cannot matter.
    pub fn is_complete(&self) -> bool {
        self.last.index >= self.until.index || self.last.term > self.query.term
    }

    /// Adds the receipts of an entry.
    ///
    /// # Errors
    /// They are malformed.
    pub fn on_receipts(&mut self, receipts: &[u8]) -> Result<(), WireError> {
        let mut at = Cursor::new(receipts);
        while !at.is_empty() {
            let (session, request, result) = (SessionId(at.u64()?), at.u64()?, at.bytes()?);
            if session == self.query.session && self.query.requests.contains(&request) {
                self.unsealed.push((request, result.to_vec()));
            }
        }
        Ok(())
    }

    /// Ends an entry.
    ///
    /// # Errors
    /// The one before it is missing.
    pub fn on_seal(&mut self, id: LogId) -> Result<(), WireError> {
        if id != self.last && id.index != self.last.index.next() {
            return Err(WireError::Malformed("sequence of entries"));
        }
        // An entry of a later term does not confirm what a write without frames has read.
        self.answer.results.extend(self.unsealed.drain(..).filter(|_| id.term == self.query.term));
        self.last = id;
        Ok(())
    }

    /// `None` if the log has ended too early, or the leader is older than the session.
    pub fn finish(self) -> Option<ReceiptAnswer> {
        let is_same_history = history_of(self.until.term) == history_of(self.query.term);
        (self.is_complete() && self.until.term >= self.query.term).then_some(if is_same_history {
            self.answer
        } else {
            ReceiptAnswer::UNKNOWN
        })
    }
}

#[cfg(test)]
mod tests {
    use super::WriteVerdict::{Done, NotRun, Uncertain};
    use super::*;

    fn receipt(session: u64, request: u64, result: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        put_receipt_head(&mut out, SessionId(session), request, result.len());
        [&out, result].concat()
    }

    /// Asks a leader of `term` about session 7 of term 2. Its log has entry 10, and then these.
    fn answer(term: u64, entries: &[(u64, u64, Vec<u8>)]) -> Option<ReceiptAnswer> {
        let id = |term, index| LogId { term: Term(term), index: LogIndex(index) };
        let (session, requests) = (SessionId(7), (1..9).collect());
        let query = ReceiptQuery { session, term: Term(2), after: LogIndex(9), requests };
        let mut scan = ReceiptScan::new(&query, id(1, 10), id(term, 13));
        for (term, index, receipts) in entries {
            scan.on_receipts(receipts).and_then(|()| scan.on_seal(id(*term, *index))).ok()?;
        }
        scan.finish()
    }

    #[test]
    fn receipt_has_its_layout() {
        assert_eq!(receipt(1, 2, b"ok"), b"\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x02ok");
    }

    #[test]
    fn write_is_decided_by_the_receipts_of_its_session_and_term() {
        let first = [receipt(7, 1, b"a"), receipt(8, 2, b"b"), receipt(7, 3, b"")].concat();
        let log = [(2, 11, first), (2, 11, Vec::new()), (3, 12, receipt(7, 4, b"d"))];
        let answer = answer(3, &log).unwrap();
        let verdicts = |after| [1, 2, 3, 4].map(|id| answer.verdict(id, LogIndex(after)));
        assert_eq!(verdicts(10), [Done(b"a"), NotRun, Uncertain, NotRun]);
        assert_eq!(verdicts(9), [Done(b"a"), Uncertain, Uncertain, Uncertain], "10 is compacted");
    }

    #[test]
    fn gap_short_log_older_leader_or_other_history_decides_nothing() {
        let log =
            |term, indexes: &[u64]| Vec::from_iter(indexes.iter().map(|&it| (term, it, vec![])));
        assert!(answer(2, &log(2, &[11, 12, 13])).is_some());
        assert_eq!(answer(2, &log(2, &[11, 13])), None);
        assert_eq!(answer(2, &log(2, &[11, 12])), None);
        assert_eq!(answer(1, &log(1, &[11, 12, 13])), None);
        assert_eq!(answer(1 << 60, &log(1 << 60, &[11])), Some(ReceiptAnswer::UNKNOWN));
    }
}
