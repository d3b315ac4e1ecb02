//! Logs that have diverged, because replicas on wiped or restored disks formed a majority before any
//! peer could tell them. Raft would splice such logs, since it takes equal terms for equal entries.
//!
//! - A replica that learns of its loss never extends its lane. If the group still has a leader, the
//!   replica sets the lane aside and takes a copy.
//! - A replica follows no leader that contradicts its committed entries. That leader becomes
//!   amnesiac, so the group stops until an operator recovers it.

use crate::message::GroupRpc;
use kvorum_base::id::NodeId;
use kvorum_raft::log::{LogIndex, Term};
use kvorum_raft::message::{Message, RaftRpc};

use super::{Effect, Environment, Replica};

impl<T> Replica<T> {
    /// Handles a leader's append that must not extend this lane, and returns whether it is one.
    pub(super) fn reject_divergent(
        &mut self,
        from: NodeId,
        message: &Message,
        env: &mut Environment<'_>,
    ) -> bool {
        let RaftRpc::Append { prev, entries, .. } = &message.body else { return false };
        if !self.has_lane() || message.term < self.term() {
            return false;
        }
        if self.may_diverge {
            self.unload(Effect::Discard { is_redundant: false }, env);
            return true;
        }
        let (log, committed) = (self.raft.log(), self.raft.committed());
        let contradicts = |(index, term): (u64, Term)| match log.term_at(LogIndex(index)) {
            Some(own) => term != own,
            None => term > log.snapshot().last.term,
        };
        let terms = [prev.term].into_iter().chain(entries.iter().map(|entry| entry.term));
        let has_diverged = (prev.index.0..=committed.0).zip(terms).any(contradicts);
        if has_diverged {
            self.send(from, GroupRpc::Diverged { term: message.term }, env);
        }
        has_diverged
    }

    pub(super) fn on_diverged(&mut self, term: Term, env: &mut Environment<'_>) {
        if term == self.term() && !self.may_diverge {
            self.on_data_loss(env);
        }
    }
}
