//! The history of a data directory (sans-I/O): decides whether two directories belong to the same
//! cluster. It is like the system identifier of PostgreSQL. A name and a secret do not prove that,
//! since a test cluster often has the same.
//!
//! Each directory draws a random id, and linked nodes pool their ids. Two directories without a
//! common id link only if one of them is new to the other:
//!
//! ```text
//!  an empty directory                          links with any, and takes its ids
//!  n1 and n2 ran empty, and have not met n3    link with n3 once, when it has heard both
//!  all have met, and n3 returns with others    stays apart, until an operator merges it
//! ```
//!
//! One node cannot show that two have lost their disks: its directory may be of a test cluster that
//! never ran n3. Directories with a common id stay apart if they have [diverged](super::divergence).
//!
//! A directory of an earlier release has no id that its peers know. It is foreign if it
//! has another [fork](super::lineage). Every cluster begins with one.
//!
//! Invariants: both ends of a link reach the same verdict from the same claims. An established
//! directory takes no id of one that is not, because that may be joining another history at the
//! same time.

use std::collections::BTreeSet;

use kvorum_base::id::NodeId;
use kvorum_base::time::UnixMs;
use kvorum_base::wire::{Cursor, WireError, WireWrite};

use super::divergence::StartClaim;
use super::lineage::Lineage;

/// Each replaced disk adds an id. The oldest are kept, since every copy of a directory has those.
const IDS_MAX: usize = 16;

/// Most unmet members in a claim.
const UNMET_MAX: usize = 255;

/// How much a directory's ids prove.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HistoryStage {
    /// It has had no link, and so has no data.
    New,
    /// It has run or linked only with earlier releases.
    Upgraded,
    /// It has pooled its ids with a peer, or has served alone.
    Established,
}

impl HistoryStage {
    /// The value with this discriminant.
    pub fn from_code(code: u8) -> Option<HistoryStage> {
        [Self::New, Self::Upgraded, Self::Established].get(usize::from(code)).copied()
    }
}

/// The histories that a directory has been part of.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct History {
    /// How much the ids prove.
    pub stage: HistoryStage,
    /// Each is `seconds since 1970:32 │ random:32`, so an older one is less.
    pub ids: BTreeSet<u64>,
    /// The members that no directory of this history is known to have met.
    pub unmet: BTreeSet<NodeId>,
}

impl History {
    /// The history of a directory that has none, and whose node has these `peers`.
    pub fn begin(
        stage: HistoryStage,
        peers: BTreeSet<NodeId>,
        now: UnixMs,
        random: u32,
    ) -> History {
        let stage = if peers.is_empty() { HistoryStage::Established } else { stage };
        History { stage, ids: [(now.0 / 1_000) << 32 | u64::from(random)].into(), unmet: peers }
    }

    fn is_established(&self) -> bool {
        self.stage == HistoryStage::Established
    }

    /// Whether the two have an id in common.
    fn is_shared_with(&self, other: &History) -> bool {
        !self.ids.is_disjoint(&other.ids)
    }

    /// Whether it began before `other`, as far as the clocks were right.
    pub fn is_older_than(&self, other: &History) -> bool {
        self.ids.first() < other.ids.first()
    }

    /// Handles the claim of a linked peer; `None` if that runs an earlier release.
    pub fn on_linked(&mut self, peer: Option<&HistoryClaim>) {
        let Some(HistoryClaim { node, history: theirs, .. }) = peer else {
            if self.stage == HistoryStage::New {
                self.stage = HistoryStage::Upgraded;
            }
            return;
        };
        if self.is_established() && !theirs.is_established() {
            // The peer sends another claim once it has taken these ids.
            return;
        }
        if !self.is_established() && theirs.is_established() && self.is_older_than(theirs) {
            // Backups name a history by its oldest id, which a slow clock must not change.
            let oldest = theirs.ids.first().copied().unwrap_or_default();
            let after = |own: &u64| oldest.saturating_add(own & u64::from(u32::MAX));
            self.ids = self.ids.iter().map(after).collect();
        }
        self.ids = self.ids.union(&theirs.ids).copied().take(IDS_MAX).collect();
        self.unmet
            .retain(|it| it != node && (!theirs.is_established() || theirs.unmet.contains(it)));
        self.stage = HistoryStage::Established;
    }

    /// Whether the directory has run without peers since it was empty, and holds no restored data.
    /// It may then stand in for the lost disk of a cluster's first node.
    pub fn has_only_run_alone(&self) -> bool {
        self.ids.len() == 1
    }

    /// An operator has filled the directory from a backup or an import. That begins a history, like
    /// a new timeline in PostgreSQL, so that no earlier cluster takes the directory for a lost disk.
    pub fn on_restored(&mut self) {
        if self.has_only_run_alone() {
            self.ids.extend(self.ids.first().map(|own| own.wrapping_add(1)));
        }
    }

    /// Makes a foreign history a common one, on an operator's decision.
    pub fn adopt(&mut self, foreign: &History) {
        let own = self.ids.iter().take(IDS_MAX - 1);
        self.ids = own.chain(foreign.ids.first()).copied().collect();
    }
}

/// What a node says to one peer about its directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HistoryClaim {
    /// The node.
    pub node: NodeId,
    /// The directory's lineage.
    pub lineage: Lineage,
    /// Its history.
    pub history: History,
    /// Its starts, and the one that it remembers of the peer.
    pub starts: StartClaim,
}

impl HistoryClaim {
    fn awaits(&self, other: &HistoryClaim) -> bool {
        self.history.stage == HistoryStage::New
            || self.history.is_established() && self.history.unmet.contains(&other.node)
    }

    /// Whether this node has met another directory of the member that sends `other`, which has run
    /// with other nodes since. One that has only run alone may have lost its disk and its members.
    fn expects_other_directory(&self, other: &HistoryClaim) -> bool {
        self.history.is_established()
            && !self.awaits(other)
            && self.starts.has_met_receiver()
            && !other.history.has_only_run_alone()
    }

    /// Whether this claim and `second` to the node `receiver` show that their senders began empty
    /// together, and have yet to meet it.
    pub fn is_new_cluster_with(&self, second: &HistoryClaim, receiver: NodeId) -> bool {
        self.node != second.node
            && self.history.is_shared_with(&second.history)
            && [self, second].iter().all(|it| it.history.unmet.contains(&receiver))
    }

    /// After a later fork, the members may have lost every record of this directory's starts.
    fn is_clone_for(&self, other: &HistoryClaim) -> bool {
        !other.lineage.has_forked_since(&self.lineage) && self.starts.is_clone_for(&other.starts)
    }

    /// Whether the two nodes must stay apart.
    pub fn is_foreign_to(&self, other: &HistoryClaim) -> bool {
        if self.history.is_shared_with(&other.history) {
            return self.starts.has_diverged_from(&other.starts)
                || self.is_clone_for(other)
                || other.is_clone_for(self);
        }
        let are_ids_known = self.history.is_established() && other.history.is_established();
        let is_first_meeting = self.awaits(other) && !other.expects_other_directory(self)
            || other.awaits(self) && !self.expects_other_directory(other);
        (are_ids_known || self.lineage.is_rival_of(&other.lineage)) && !is_first_meeting
    }

    /// Appends the wire format:
    /// `node u16 │ lineage │ stage u8 │ count u8 │ { id u64 } … │ count u8 │ { unmet node u16 } …
    /// │ starts`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let History { stage, ids, unmet } = &self.history;
        out.put_u16(self.node.0);
        self.lineage.encode(out);
        out.put_u8(*stage as u8);
        out.put_u8(ids.len() as u8);
        ids.iter().for_each(|&id| out.put_u64(id));
        out.put_u8(unmet.len().min(UNMET_MAX) as u8);
        unmet.iter().take(UNMET_MAX).for_each(|node| out.put_u16(node.0));
        self.starts.encode(out);
    }

    /// Decodes the wire format.
    ///
    /// # Errors
    /// The input is truncated or malformed.
    pub fn decode(at: &mut Cursor<'_>) -> Result<HistoryClaim, WireError> {
        let (node, lineage) = (NodeId(at.u16()?), Lineage::decode(at)?);
        let stage = HistoryStage::from_code(at.u8()?);
        let ids: BTreeSet<u64> = (0..at.u8()?).map(|_| at.u64()).collect::<Result<_, _>>()?;
        let unmet = (0..at.u8()?).map(|_| at.u16().map(NodeId)).collect::<Result<_, _>>()?;
        let stage = stage.filter(|_| (1..=IDS_MAX).contains(&ids.len()));
        let stage = stage.ok_or(WireError::Malformed("history"))?;
        let starts = StartClaim::decode(at)?;
        Ok(HistoryClaim { node, lineage, history: History { stage, ids, unmet }, starts })
    }
}

#[cfg(test)]
mod tests {
    use super::HistoryStage::{New, Upgraded};
    use super::*;
    use crate::divergence::ReportTrust;
    use crate::divergence::tests::claim;

    /// A directory of `node` in a cluster of `size`, created at the second `time`.
    fn directory(stage: HistoryStage, node: u16, size: u16, time: u64) -> HistoryClaim {
        let peers = (1..=size).filter(|peer| *peer != node).map(NodeId).collect();
        let history = History::begin(stage, peers, UnixMs(time * 1_000), node.into());
        let starts = StartClaim::default();
        HistoryClaim { node: NodeId(node), lineage: Lineage::default(), history, starts }
    }

    /// The handshake, and the claims that follow it.
    fn link(one: &mut HistoryClaim, other: &mut HistoryClaim) {
        for _ in 0..2 {
            assert!(!one.is_foreign_to(other) && !other.is_foreign_to(one), "{one:?} {other:?}");
            let sent = one.clone();
            one.history.on_linked(Some(other));
            other.history.on_linked(Some(&sent));
        }
    }

    fn cluster(time: u64) -> [HistoryClaim; 3] {
        let [mut n1, mut n2, mut n3] = [1, 2, 3].map(|node| directory(New, node, 3, time));
        link(&mut n1, &mut n2);
        link(&mut n1, &mut n3);
        link(&mut n2, &mut n3);
        [n1, n2, n3]
    }

    #[test]
    fn member_of_another_cluster_is_foreign_until_it_is_adopted() {
        let ([mut n1, mut n2, _], [.., mut n3]) = (cluster(1), cluster(2));
        assert!(n1.is_foreign_to(&n3) && n3.is_foreign_to(&n2));
        assert!(n1.is_foreign_to(&directory(New, 3, 0, 3)), "it has served alone");
        n1.history.adopt(&n3.history);
        link(&mut n1, &mut n3);
        link(&mut n2, &mut n3);
    }

    #[test]
    fn nodes_that_began_apart_link_at_their_first_meeting() {
        for stage in [New, Upgraded] {
            let [mut n1, mut n2, mut n3, mut n4] =
                [1, 2, 3, 4].map(|it| directory(stage, it, 4, 1));
            link(&mut n1, &mut n2);
            link(&mut n3, &mut n4);
            link(&mut n1, &mut n3);
            link(&mut n2, &mut n4);
        }
    }

    #[test]
    fn node_that_has_met_a_member_links_with_its_new_cluster_only_on_the_word_of_two() {
        let [mut n1, mut n2] = [1, 2].map(|node| directory(New, node, 3, 2));
        link(&mut n1, &mut n2);
        let [_, old_n2, mut n3] = cluster(1);
        n3.starts = claim(&[30], (1, 10), ReportTrust::Unchecked);
        assert!(n1.is_foreign_to(&n3) && n3.is_foreign_to(&n1));
        assert!(!n3.is_foreign_to(&directory(New, 1, 3, 3)), "it is empty");
        let is_shown_by = |second| n1.is_new_cluster_with(second, n3.node);
        assert_eq!([&n1, &old_n2, &n2].map(is_shown_by), [false, false, true]);
        n3.history.unmet.insert(n1.node);
        link(&mut n1, &mut n3);
    }

    #[test]
    fn empty_node_with_a_slow_clock_leaves_the_oldest_id() {
        let [mut n1, ..] = cluster(100);
        let oldest = n1.history.ids.first().copied();
        link(&mut n1, &mut directory(New, 3, 3, 1));
        assert_eq!((n1.history.ids.first().copied(), n1.history.ids.len()), (oldest, 4));
    }

    #[test]
    fn empty_node_does_not_bridge_two_histories() {
        let ([mut n1, ..], [.., mut n3]) = (cluster(1), cluster(2));
        let mut n2 = directory(New, 2, 3, 3);
        n1.history.on_linked(Some(&n2));
        link(&mut n2, &mut n3);
        assert!(n1.is_foreign_to(&n2) && n1.is_foreign_to(&n3));
    }

    #[test]
    fn first_copy_is_known_after_many_replaced_disks() {
        let [mut n1, _, copy] = cluster(1);
        (2..100).for_each(|time| link(&mut n1, &mut directory(New, 2, 3, time)));
        assert!(n1.history.ids.len() == IDS_MAX && !n1.is_foreign_to(&copy));
    }

    #[test]
    fn directory_of_an_earlier_release_is_foreign_only_with_a_rival_fork() {
        let with_fork = |claim: HistoryClaim, fork| HistoryClaim {
            lineage: Lineage { fork, ..claim.lineage },
            ..claim
        };
        let fork = |count: u64, random: u64| count << 48 | random << 16;
        let [n1, ..] = cluster(1).map(|claim| with_fork(claim, fork(2, 7)));
        for (fork, is_foreign) in
            [(0, false), (fork(1, 8), true), (fork(2, 7) + 1, false), (fork(2, 8), true)]
        {
            let n3 = with_fork(directory(Upgraded, 3, 3, 2), fork);
            assert_eq!([n1.is_foreign_to(&n3), n3.is_foreign_to(&n1)], [is_foreign; 2]);
        }
    }

    #[test]
    fn claim_round_trips_and_a_truncated_one_is_rejected() {
        let starts = claim(&[1, 2], (3, 4), ReportTrust::Merged);
        let (claim, mut bytes) = (HistoryClaim { starts, ..directory(New, 1, 3, 1) }, Vec::new());
        claim.encode(&mut bytes);
        let decode = |bytes| HistoryClaim::decode(&mut Cursor::new(bytes));
        assert_eq!(decode(&bytes), Ok(claim));
        assert!((0..bytes.len()).all(|end| decode(&bytes[..end]).is_err()));
    }
}
