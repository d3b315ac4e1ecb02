//! A replica probe: finds the replicas that store the same entry for a key as this node. It changes
//! nothing and therefore always replies, at the latest at its deadline, with the matches so far.
//!
//! Invariant: only a replica that responded `Same` is reported as matching.

use smallvec::SmallVec;

use kvorum_base::id::NodeId;

use super::quorum_round::{Effect, RoundEffects};

/// The state of one replica probe.
#[derive(Debug)]
pub(crate) struct ReplicaProbe {
    /// Replicas that have not responded.
    waiting: SmallVec<NodeId, 8>,
    matching: SmallVec<NodeId, 8>,
    done: bool,
}

impl ReplicaProbe {
    /// Sends a check to `others`. If there are none, the probe finishes at once.
    pub(crate) fn start(others: &[NodeId], out: &mut RoundEffects) -> ReplicaProbe {
        out.extend(others.iter().map(|&to| Effect::Check { to }));
        let mut probe = ReplicaProbe {
            waiting: others.iter().copied().collect(),
            matching: SmallVec::new(),
            done: false,
        };
        probe.finish_if_all_answered(out);
        probe
    }

    /// The entry of `from` matches.
    pub(crate) fn on_same(&mut self, from: NodeId, out: &mut RoundEffects) {
        if self.waiting.contains(&from) {
            self.matching.push(from);
        }
        self.on_mismatch(from, out);
    }

    /// `from` has a different entry, is not quorum-eligible, or will not respond.
    pub(crate) fn on_mismatch(&mut self, from: NodeId, out: &mut RoundEffects) {
        self.waiting.retain(|waiting| *waiting != from);
        self.finish_if_all_answered(out);
    }

    /// The probe has timed out.
    pub(crate) fn on_deadline(&mut self, out: &mut RoundEffects) {
        self.waiting.clear();
        self.finish_if_all_answered(out);
    }

    fn finish_if_all_answered(&mut self, out: &mut RoundEffects) {
        if self.waiting.is_empty() && !self.done {
            self.done = true;
            out.push(Effect::Reply);
        }
    }

    /// The matching replicas, in the order of their responses.
    pub(crate) fn matching(&self) -> &[NodeId] {
        &self.matching
    }

    /// Whether the probe has replied.
    pub(crate) fn is_done(&self) -> bool {
        self.done
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    #[test]
    fn probe_replies_once_after_all_responses() {
        let mut out = RoundEffects::new();
        let mut probe = ReplicaProbe::start(&[A, B], &mut out);
        assert_eq!(out[..], [Effect::Check { to: A }, Effect::Check { to: B }]);
        out.clear();
        probe.on_same(B, &mut out);
        // A duplicate, and a response from an unknown node.
        probe.on_same(B, &mut out);
        probe.on_same(NodeId(9), &mut out);
        assert!(out.is_empty() && !probe.is_done());
        probe.on_mismatch(A, &mut out);
        probe.on_same(A, &mut out);
        probe.on_deadline(&mut out);
        assert_eq!((&out[..], probe.matching()), (&[Effect::Reply][..], &[B][..]));
    }

    #[test]
    fn probe_replies_without_peers_and_at_deadline() {
        let mut out = RoundEffects::new();
        assert!(ReplicaProbe::start(&[], &mut out).is_done());
        assert_eq!(out[..], [Effect::Reply]);
        out.clear();
        let mut probe = ReplicaProbe::start(&[A, B], &mut out);
        probe.on_same(A, &mut out);
        probe.on_deadline(&mut out);
        assert_eq!((out.last(), probe.matching()), (Some(&Effect::Reply), &[A][..]));
    }
}
