//! How a replica repairs a key whose value it cannot read. It still knows the digest of that state,
//! and asks the other replicas for a copy.
//!
//! | answers | what it does |
//! |---|---|
//! | one has the same state | stores that, and has lost nothing |
//! | all have answered, and one can read another state or none | drops the key, and recovers the vnode |
//! | otherwise | keeps the key, whose reads fail, and asks again later |
//!
//! A recovery needs the other replicas, and takes the node out of all quorums until it ends. So it
//! waits for an absent one, which may also have the same state.
//!
//! ```text
//!  kind u8 │ vnode u16 │ digest u128 │ key bytes │ record, if the answer is the same state
//!  kind: 0 request · 1 same · 2 other · 3 unreadable
//! ```

use std::collections::BTreeSet;

use kvorum_base::hash::Digest;
use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::wire::{Cursor, WireError, WireWrite};

/// The state of a key that a replica has lost.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LostState {
    /// The key's vnode.
    pub vnode: VnodeId,
    /// The stored key.
    pub key: Vec<u8>,
    /// The digest of the state.
    pub digest: Digest,
}

/// What another replica has of it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CopyAnswer {
    /// The record of that state.
    Same(Vec<u8>),
    /// Another state, or none.
    Other,
    /// A value that it cannot read either.
    Unreadable,
}

impl LostState {
    /// Encodes the request for a copy, or else the `answer` to it.
    pub fn encode(&self, answer: Option<&CopyAnswer>) -> Vec<u8> {
        let (kind, record): (u8, &[u8]) = match answer {
            None => (0, &[]),
            Some(CopyAnswer::Same(record)) => (1, record),
            Some(CopyAnswer::Other) => (2, &[]),
            Some(CopyAnswer::Unreadable) => (3, &[]),
        };
        let mut out = vec![kind];
        out.put_u16(self.vnode.0);
        out.put_u128(self.digest.0);
        out.put_bytes(&self.key);
        out.put(record);
        out
    }

    /// # Errors
    /// The input is malformed.
    pub fn decode(bytes: &[u8]) -> Result<(LostState, Option<CopyAnswer>), WireError> {
        let mut at = Cursor::new(bytes);
        let (kind, vnode, digest) = (at.u8()?, VnodeId(at.u16()?), Digest(at.u128()?));
        let state = LostState { vnode, key: at.bytes()?.to_vec(), digest };
        let answer = match kind {
            0 => None,
            1 => Some(CopyAnswer::Same(at.rest().to_vec())),
            2 => Some(CopyAnswer::Other),
            3 => Some(CopyAnswer::Unreadable),
            _ => return Err(WireError::Malformed("kind of a key copy")),
        };
        Ok((state, answer))
    }
}

/// One round of requests for a copy.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CopySearch {
    awaited: BTreeSet<NodeId>,
    is_any_absent: bool,
    is_any_readable: bool,
}

/// The outcome of a round in which no replica has had the same state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SearchVerdict {
    /// Drop the key, and recover its vnode.
    Recover,
    /// Keep it, and ask again later.
    Keep,
}

impl CopySearch {
    /// Records that `replica` was asked.
    pub fn on_asked(&mut self, replica: NodeId) {
        self.awaited.insert(replica);
    }

    /// Records a replica that cannot be reached.
    pub fn on_absent(&mut self) {
        self.is_any_absent = true;
    }

    /// Records a replica whose release cannot send copies. A recovery gets its state.
    pub fn on_unsupported(&mut self) {
        self.is_any_readable = true;
    }

    /// Records an answer that has not restored the key.
    pub fn on_answer(&mut self, replica: NodeId, answer: &CopyAnswer) {
        if self.awaited.remove(&replica) {
            self.is_any_readable |= *answer != CopyAnswer::Unreadable;
        }
    }

    /// `None` while an answer is missing.
    pub fn verdict(&self) -> Option<SearchVerdict> {
        let can_recover = self.is_any_readable && !self.is_any_absent;
        let verdict = if can_recover { SearchVerdict::Recover } else { SearchVerdict::Keep };
        self.awaited.is_empty().then_some(verdict)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_round_trip_and_truncated_ones_are_rejected() {
        let state = LostState { vnode: VnodeId(7), key: b"key".to_vec(), digest: Digest(1 << 100) };
        let same = CopyAnswer::Same(b"record".to_vec());
        for answer in [None, Some(same), Some(CopyAnswer::Other), Some(CopyAnswer::Unreadable)] {
            let bytes = state.encode(answer.as_ref());
            assert_eq!(LostState::decode(&bytes), Ok((state.clone(), answer)));
        }
        let request = state.encode(None);
        assert!((0..request.len()).all(|end| LostState::decode(&request[..end]).is_err()));
    }

    #[test]
    fn key_is_dropped_only_if_all_replicas_answer_and_one_can_read() {
        use CopyAnswer::{Other, Unreadable};
        use SearchVerdict::{Keep, Recover};
        let cases: [(&[Option<CopyAnswer>], _); 5] = [
            (&[], Keep),
            (&[Some(Other), Some(Other)], Recover),
            (&[Some(Unreadable), Some(Other)], Recover),
            (&[Some(Unreadable), Some(Unreadable)], Keep),
            (&[Some(Other), None], Keep),
        ];
        for (answers, verdict) in cases {
            let (mut search, replicas) = (CopySearch::default(), (1..).map(NodeId).zip(answers));
            for (replica, answer) in replicas.clone() {
                if answer.is_some() { search.on_asked(replica) } else { search.on_absent() }
            }
            for (replica, answer) in replicas.filter_map(|(at, it)| Some((at, it.as_ref()?))) {
                assert_eq!(search.verdict(), None);
                search.on_answer(replica, answer);
            }
            assert_eq!(search.verdict(), Some(verdict), "{answers:?}");
        }
    }
}
