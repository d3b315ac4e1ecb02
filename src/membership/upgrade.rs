//! The final step of an upgrade, after which the previous release refuses a data directory (sans-I/O).
//!
//! ```text
//!  Held ── hold-upgrade no ──► Ready ── all members consent ──► Finished
//!    └───────────────────────────┴───── most have finished ────────┘
//! ```
//!
//! Invariant: one node's directory ends no hold. A node that has run alone may have taken the step by
//! itself. So a peer's step counts only as one consent, and the new records are written only while
//! the peers have taken it too.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_base::id::NodeId;

/// What a member says to that step. The value is its code on the wire.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum UpgradeStance {
    /// No member may take it.
    Held = 0,
    /// It consents.
    Ready = 1,
    /// It has taken it.
    Finished = 2,
}

impl UpgradeStance {
    /// The stance with this code. One of a later release is no consent.
    pub const fn from_code(code: u8) -> UpgradeStance {
        match code {
            1 => UpgradeStance::Ready,
            2 => UpgradeStance::Finished,
            _ => UpgradeStance::Held,
        }
    }
}

/// What the peers have last said.
#[derive(Debug, Default)]
pub struct PeerStances(BTreeMap<NodeId, UpgradeStance>);

impl PeerStances {
    /// Records a peer's message.
    pub fn on_stance(&mut self, peer: NodeId, stance: UpgradeStance) {
        self.0.insert(peer, stance);
    }

    /// Handles a new link to `peer`, which may have restarted with a hold.
    pub fn on_link_up(&mut self, peer: NodeId) {
        if self.0.get(&peer) == Some(&UpgradeStance::Ready) {
            self.0.remove(&peer);
        }
    }

    /// Those of `peers` that have this stance.
    pub fn with(&self, peers: &[NodeId], stance: UpgradeStance) -> BTreeSet<NodeId> {
        peers.iter().copied().filter(|peer| self.0.get(peer) == Some(&stance)).collect()
    }

    /// Whether all of `peers` consent.
    pub fn do_all_consent(&self, peers: &[NodeId]) -> bool {
        peers.iter().all(|peer| self.0.get(peer).is_some_and(|it| *it != UpgradeStance::Held))
    }

    /// Whether most members have taken the step. Nothing is left to hold then.
    pub fn have_most_finished(&self, peers: &[NodeId]) -> bool {
        2 * self.with(peers, UpgradeStance::Finished).len() > peers.len() + 1
    }

    /// Whether a node that has taken the step may write the new records: a peer has taken it too,
    /// and none is known not to have.
    pub fn confirm_step(&self, peers: &[NodeId]) -> bool {
        let known = peers.iter().filter(|peer| self.0.contains_key(peer)).count();
        peers.is_empty() || known > 0 && self.with(peers, UpgradeStance::Finished).len() == known
    }
}

#[cfg(test)]
mod tests {
    use super::UpgradeStance::{Finished, Held, Ready};
    use super::*;

    #[test]
    fn consent_ends_with_its_link_and_a_hold_does_not() {
        let (peers, mut stances) = ([NodeId(2)], PeerStances::default());
        stances.on_stance(peers[0], Ready);
        assert!(stances.do_all_consent(&peers));
        stances.on_link_up(peers[0]);
        assert!(!stances.do_all_consent(&peers));
        stances.on_stance(peers[0], Held);
        stances.on_link_up(peers[0]);
        assert_eq!(stances.with(&peers, Held), peers.into());
    }

    #[test]
    fn one_finished_peer_neither_ends_a_hold_nor_confirms_beside_another() {
        let peers = [NodeId(2), NodeId(3)];
        for (said, expected) in [
            (&[][..], [false, false, false]),
            (&[Finished], [false, false, true]),
            (&[Finished, Held], [false, false, false]),
            (&[Finished, Ready], [true, false, false]),
            (&[Finished, Finished], [true, true, true]),
        ] {
            let stances = PeerStances(peers.into_iter().zip(said.iter().copied()).collect());
            let answers = [
                stances.do_all_consent(&peers),
                stances.have_most_finished(&peers),
                stances.confirm_step(&peers),
            ];
            assert_eq!(answers, expected, "{said:?}");
        }
    }
}
