//! Checks on the logs of all replicas: one leader per term, the same data at the same entry, one
//! committed entry per index, and no loss of a committed entry.
//!
//! A recovery gives up the past, so only the terms of the newest history are checked.

use std::collections::BTreeMap;
use std::rc::Rc;

use crate::lane::Seal;
use kvorum_base::id::NodeId;
use kvorum_raft::config::RaftConfig;
use kvorum_raft::log::{LogId, LogIndex, Term};

use super::store::Store;

struct Entry {
    seal: Rc<Seal>,
    previous_term: Term,
    store: Store,
}

#[derive(Default)]
pub(super) struct Invariants {
    /// The first term of the newest history.
    pub(super) first_term: Term,
    pub(super) leaders: BTreeMap<Term, NodeId>,
    /// By index, all entries that were ever sealed.
    entries: Vec<Vec<Entry>>,
    /// From index 1 on: the committed entry's term, and the term in which it was committed.
    committed: Vec<(Term, Term)>,
}

impl Invariants {
    fn entry(&self, id: LogId) -> Option<&Entry> {
        self.entries.get(id.index.0 as usize)?.iter().find(|entry| entry.seal.id == id)
    }

    /// The log that ends with `last`, newest entry first.
    fn log(&self, last: LogId) -> impl Iterator<Item = LogId> {
        let previous = |id: &LogId| {
            Some(LogId { term: self.entry(*id)?.previous_term, index: LogIndex(id.index.0 - 1) })
        };
        std::iter::successors(Some(last), previous).take_while(|id| id.index > LogIndex(0))
    }

    /// The index up to which the log that ends with `last` was committed by the end of `term`.
    fn committed_prefix(&self, last: LogId, term: Term) -> usize {
        let is_committed = |id: &LogId| {
            let found = self.committed.get(id.index.0 as usize - 1);
            found.is_some_and(|(own, committed_in)| *own == id.term && *committed_in <= term)
        };
        self.log(last).find(is_committed).map_or(0, |id| id.index.0 as usize)
    }

    pub(super) fn last_committed(&self) -> LogId {
        let term = self.committed.last().map_or(Term(0), |(term, _)| *term);
        LogId { term, index: LogIndex(self.committed.len() as u64) }
    }

    pub(super) fn committed_members(&self) -> Option<&RaftConfig> {
        Some(&self.entry(self.last_committed())?.seal.members)
    }

    /// Starts a history with `term`.
    pub(super) fn restart(&mut self, term: Term) {
        self.first_term = term;
        self.committed.clear();
    }

    pub(super) fn on_sealed(
        &mut self,
        previous: LogId,
        seal: Rc<Seal>,
        store: Store,
    ) -> Result<(), String> {
        let (id, index) = (seal.id, seal.id.index.0 as usize);
        if previous.index.next() != id.index {
            return Err(format!("seals {id:?} after {previous:?}"));
        }
        if let Some(known) = self.entry(id) {
            let is_same = (known.previous_term, known.seal.limit, &known.seal.members)
                == (previous.term, seal.limit, &seal.members);
            return match is_same {
                true => self.check_data(id, store),
                false => Err(format!("has another seal at {id:?}, or before it")),
            };
        }
        self.entries.resize_with(self.entries.len().max(index + 1), Vec::new);
        self.entries[index].push(Entry { seal, previous_term: previous.term, store });
        Ok(())
    }

    /// Forgets the entries of `term` after `last`, so that their ids may be used again.
    pub(super) fn forget_after(&mut self, term: Term, last: LogIndex) {
        for entries in self.entries.iter_mut().skip(last.0 as usize + 1) {
            entries.retain(|entry| entry.seal.id.term != term);
        }
    }

    pub(super) fn check_data(&self, id: LogId, store: Store) -> Result<(), String> {
        match self.entry(id).is_some_and(|entry| entry.store == store) {
            true => Ok(()),
            false => Err(format!("has other data than the leader had at {id:?}")),
        }
    }

    pub(super) fn on_leader(
        &mut self,
        node: NodeId,
        term: Term,
        last: LogId,
    ) -> Result<(), String> {
        let first = *self.leaders.entry(term).or_insert(node);
        if first != node {
            return Err(format!("leads in {term:?}, and so does {first}"));
        }
        let needed = self.committed.iter().rposition(|(_, committed_in)| *committed_in <= term);
        match needed.is_none_or(|needed| self.committed_prefix(last, term) > needed) {
            true => Ok(()),
            false => Err(format!("leads in {term:?} without a committed entry")),
        }
    }

    /// A replica in `term`, whose log ends with `last`, has raised its commit index.
    pub(super) fn on_commit(
        &mut self,
        term: Term,
        last: LogId,
        commit: LogIndex,
    ) -> Result<(), String> {
        if term < self.first_term {
            return Ok(());
        }
        let known = self.committed.len();
        let mut new = Vec::new();
        for id in self.log(last).skip_while(|id| id.index > commit) {
            match self.committed.get(id.index.0 as usize - 1) {
                None => new.push((id.term, term)),
                Some((own, _)) if *own == id.term => break,
                Some(_) => return Err(format!("commits {id:?}, but a rival is committed")),
            }
        }
        self.committed.extend(new.into_iter().rev());
        assert_eq!(self.committed.len(), known.max(commit.0 as usize), "the log has a gap");
        Ok(())
    }

    /// A replica in `term` has replaced its log for the leader's sake. As in any Raft, a stale
    /// leader may overwrite what a later term has committed without this replica.
    pub(super) fn on_replaced(&self, term: Term, old: LogId, new: LogId) -> Result<(), String> {
        match self.committed_prefix(new, term) >= self.committed_prefix(old, term) {
            true => Ok(()),
            false => Err(format!("drops a committed entry: {old:?} becomes {new:?}")),
        }
    }
}
