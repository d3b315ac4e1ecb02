//! Keeps this node apart from peers whose data directories share no
//! [history](kvorum_membership::history) with its own, or have
//! [diverged](kvorum_membership::divergence) from it. Such a peer gets no link, and its gossip is
//! ignored, so it counts as down.
//!
//! Invariant: the lock is never held while the disk is written, because the gossip thread takes it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kvorum_base::id::NodeId;
use kvorum_membership::divergence::{ActivityClaim, ReportTrust, StartClaim};
use kvorum_membership::history::{History, HistoryClaim, HistoryStage};
use kvorum_membership::incarnation::{IncarnationTable, StartHistory};
use kvorum_membership::lineage::Lineage;
use kvorum_membership::resume_points::ResumePoints;
use kvorum_ring::topology::MEMBERS_MAX;
use kvorum_runtime::lock::{Mutex, MutexGuard};
use kvorum_runtime::time::Instant;
use kvorum_runtime::{debug, host, warn};
use kvorum_storage::node_state::NodeState;

use crate::common::clock;

/// A foreign node that has been silent for this long is reported as down instead.
const SILENCE_MAX: Duration = Duration::from_secs(15);

/// The history of this node's directory, and the claims of the nodes that it has heard.
#[derive(Debug)]
pub(crate) struct HistoryCheck {
    node_state: Arc<NodeState>,
    claims: Mutex<KnownClaims>,
}

#[derive(Debug)]
struct KnownClaims {
    node: NodeId,
    history: History,
    /// Copies of the node state.
    lineage: Lineage,
    starts: StartHistory,
    met: IncarnationTable,
    points: ResumePoints,
    /// The nonce with which this process has started.
    own_start: u32,
    /// As they were at that time.
    last_active: Option<u32>,
    last_copied: Option<u32>,
    /// How this process takes each member's report of a start that it never had.
    trust: BTreeMap<NodeId, ReportTrust>,
    /// Whether a member is merging this directory. That ends once all members are linked.
    is_merged: bool,
    /// Each with the time at which its node was last heard. No verdict is stored, since this
    /// node's history may grow.
    others: BTreeMap<NodeId, (HistoryClaim, Instant)>,
}

impl KnownClaims {
    fn claim_to(&self, peer: NodeId) -> HistoryClaim {
        let is_checked = || self.trust.values().any(|it| *it == ReportTrust::Checked);
        let trust = match self.is_merged {
            true => ReportTrust::Merged,
            // A member that is added later knows no more of this process than those that checked it.
            false if !self.trust.contains_key(&peer) && is_checked() => ReportTrust::Checked,
            false => self.trust.get(&peer).copied().unwrap_or_default(),
        };
        let mut starts = StartClaim::new(&self.starts, self.met.get(peer), trust);
        let [last_active, last_copied] = [self.last_active, self.last_copied]
            .map(|nonce| self.points.start_of(self.node, nonce?));
        starts.activity =
            ActivityClaim { last_active, last_copied, ..self.points.activity_for(peer) };
        HistoryClaim {
            node: self.node,
            lineage: self.lineage,
            history: self.history.clone(),
            starts,
        }
    }

    fn rejects(&self, claim: &HistoryClaim) -> bool {
        self.claim_to(claim.node).is_foreign_to(claim)
    }

    fn is_foreign(&self, node: NodeId) -> bool {
        self.others.get(&node).is_some_and(|(claim, _)| self.rejects(claim))
    }

    /// Expects a first meeting with the sender of `claim`, if a second node has begun empty with it.
    fn await_new_cluster(&mut self, claim: &HistoryClaim) {
        let heard = self.others.values().filter(|(_, heard_at)| heard_at.elapsed() < SILENCE_MAX);
        let seconds = heard.filter(|(second, _)| {
            claim.is_new_cluster_with(second, self.node) && self.rejects(claim)
        });
        let nodes = Vec::from_iter(seconds.flat_map(|(second, _)| [claim.node, second.node]));
        self.history.unmet.extend(nodes);
    }

    fn record(&mut self, node: NodeId, claim: Option<&HistoryClaim>) {
        self.others.remove(&node);
        // Nodes that are no members can be any number.
        if self.others.len() >= 2 * MEMBERS_MAX {
            self.others.retain(|_, (_, heard_at)| heard_at.elapsed() < SILENCE_MAX);
        }
        if let Some(claim) = claim.filter(|_| self.others.len() < 2 * MEMBERS_MAX) {
            self.others.insert(node, (claim.clone(), Instant::now()));
        }
    }
}

fn begin_history(stage: HistoryStage, peers: BTreeSet<NodeId>) -> History {
    // A start fails anyway without the system's random source.
    let random = host::random_u64().unwrap_or_default() as u32;
    History::begin(stage, peers, clock::now(), random)
}

impl HistoryCheck {
    /// The ids of the history, the oldest first.
    pub(crate) fn ids(&self) -> Vec<u64> {
        self.claims.lock().history.ids.iter().copied().collect()
    }

    /// Loads the history of `node`, or begins one.
    pub(super) fn new(
        node_state: &Arc<NodeState>,
        node: NodeId,
        members: &[NodeId],
    ) -> HistoryCheck {
        let stage =
            if node_state.is_resumed() { HistoryStage::Upgraded } else { HistoryStage::New };
        let peers = members.iter().copied().filter(|member| *member != node).collect();
        let history = node_state.directory().history.unwrap_or_else(|| begin_history(stage, peers));
        let claims = Mutex::new(KnownClaims {
            node,
            history,
            lineage: node_state.lineage(),
            starts: node_state.starts(),
            met: node_state.peer_incarnations(),
            points: ResumePoints::default(),
            own_start: node_state.incarnation().nonce as u32,
            last_copied: node_state.directory().last_copied,
            last_active: node_state.directory().last_active,
            trust: BTreeMap::new(),
            is_merged: false,
            others: BTreeMap::new(),
        });
        HistoryCheck { node_state: node_state.clone(), claims }
    }

    fn lock(&self) -> MutexGuard<'_, KnownClaims> {
        let (lineage, starts) = (self.node_state.lineage(), self.node_state.starts());
        let mut claims = self.claims.lock();
        (claims.lineage, claims.starts) = (lineage, starts);
        claims
    }

    /// Begins a new history, for a directory that has nothing of its earlier one.
    pub(crate) fn begin_again(&self, peers: BTreeSet<NodeId>) {
        self.lock().history = begin_history(HistoryStage::New, peers);
    }

    /// What this node says to `peer` about its directory.
    pub(crate) fn claim_to(&self, peer: NodeId) -> HistoryClaim {
        self.lock().claim_to(peer)
    }

    /// Takes the peers' incarnations after they have changed. Reading them may wait for the disk.
    pub(crate) fn on_peer_recorded(&self) {
        let met = self.node_state.peer_incarnations();
        self.lock().met = met;
    }

    /// Takes the members' starts after they have changed.
    pub(crate) fn on_resume_points(&self, points: ResumePoints) {
        self.lock().points = points;
    }

    /// Persists that the directory is active in this start. Without that, a clone is merely not
    /// noticed. The caller holds the `link_up_lock`.
    pub(crate) fn record_activity(&self) {
        let start = self.lock().own_start;
        if self.node_state.directory().last_active != Some(start)
            && let Err(why) = self.node_state.record_activity(start)
        {
            debug!(%why, "cannot persist that the directory is active");
        }
    }

    /// Handles a handshake. If its sender merges this directory, the others must too.
    pub(crate) fn on_handshake(&self, claim: Option<&HistoryClaim>) {
        self.lock().is_merged |= claim.is_some_and(|it| it.starts.trust == ReportTrust::Merging);
    }

    /// Records that all `peers` are linked, so each has checked this directory.
    pub(crate) fn on_all_linked(&self, peers: impl Iterator<Item = NodeId>) {
        let checked = Vec::from_iter(peers.map(|peer| (peer, ReportTrust::Checked)));
        let mut claims = self.lock();
        // A node that is being merged may not be a member yet.
        claims.trust.retain(|_, trust| *trust == ReportTrust::Merging);
        claims.trust.extend(checked);
        claims.is_merged = false;
    }

    /// Records the claim in a handshake or hello of `node`. Returns whether that is foreign.
    pub(crate) fn on_claim(&self, node: NodeId, claim: Option<&HistoryClaim>) -> bool {
        let mut claims = self.lock();
        claims.record(node, claim);
        claim.is_some_and(|claim| {
            claims.await_new_cluster(claim);
            claims.rejects(claim)
        })
    }

    /// Pools the ids with a linked peer. Returns whether this node's history has changed, or `None`
    /// if the peer is foreign.
    pub(crate) fn on_linked(&self, node: NodeId, claim: Option<&HistoryClaim>) -> Option<bool> {
        let mut claims = self.lock();
        claims.record(node, claim);
        if claim.is_some_and(|claim| claims.rejects(claim)) {
            return None;
        }
        let before = claims.history.clone();
        claims.history.on_linked(claim);
        Some(claims.history != before)
    }

    /// Records a heartbeat of `node`. Returns whether it may be used.
    pub(crate) fn admit_heartbeat(&self, node: NodeId) -> bool {
        let mut claims = self.lock();
        claims.others.entry(node).and_modify(|(_, heard_at)| *heard_at = Instant::now());
        !claims.is_foreign(node)
    }

    /// Records that a restore or an import writes to this directory.
    pub(crate) fn on_restored(&self) {
        self.claims.lock().history.on_restored();
    }

    /// Forgets the claim of a node whose process is gone.
    pub(crate) fn on_refused(&self, node: NodeId) {
        self.lock().record(node, None);
    }

    /// Decides whether to fetch the later topology of a node that is no member here. `peers` are
    /// the other members. If they and this node have all run empty, that node has the older
    /// history, and is met for the first time. But once they have all met, or a single node has been
    /// restored, they may as well be a new cluster with the old name, so an operator decides.
    pub(crate) fn admit_unknown(&self, claim: &HistoryClaim, peers: &[NodeId]) -> bool {
        let mut claims = self.lock();
        claims.record(claim.node, Some(claim));
        if !claims.rejects(claim) {
            return true;
        }
        let has_company = peers.iter().any(|it| claims.others.contains_key(it));
        let may_replace_lost_disk = match peers.is_empty() {
            true => claims.history.has_only_run_alone(),
            false => has_company && !claims.history.unmet.is_empty(),
        };
        let is_admitted = may_replace_lost_disk
            && !peers.iter().any(|peer| claims.is_foreign(*peer))
            && claim.history.is_older_than(&claims.history);
        if is_admitted {
            claims.history.unmet.insert(claim.node);
        }
        is_admitted
    }

    /// The running nodes whose directories are foreign to this one.
    pub(crate) fn foreign_nodes(&self) -> BTreeSet<NodeId> {
        let claims = self.lock();
        let heard = claims.others.iter().filter(|(_, (_, at))| at.elapsed() < SILENCE_MAX);
        heard.map(|(node, _)| *node).filter(|node| claims.is_foreign(*node)).collect()
    }

    /// Whether the directory of `node` is of a cluster that began before this one.
    pub(crate) fn is_predecessor(&self, node: NodeId) -> bool {
        let claims = self.lock();
        claims.is_foreign(node)
            && claims
                .others
                .get(&node)
                .is_some_and(|(it, _)| it.history.is_older_than(&claims.history))
    }

    /// Lets the foreign `node` link, which merges its data. Returns `false` if it is not foreign.
    pub(crate) fn merge(&self, node: NodeId) -> bool {
        let is_foreign = self.foreign_nodes().contains(&node);
        let KnownClaims { history, trust, others, .. } = &mut *self.lock();
        let Some((claim, _)) = others.get(&node).filter(|_| is_foreign) else { return false };
        warn!(%node, "an operator has accepted a foreign data directory; merging its data");
        history.adopt(&claim.history);
        trust.insert(node, ReportTrust::Merging);
        true
    }

    pub(crate) fn is_persisted(&self) -> bool {
        self.node_state.directory().history == Some(self.lock().history.clone())
    }

    /// Writes the history if it has changed. A node with a full disk must stay linked, so a failure
    /// is left to the next call. The caller holds the `link_up_lock`.
    pub(crate) fn persist(&self) {
        let (node, history) = {
            let claims = self.lock();
            (claims.node, claims.history.clone())
        };
        if !self.is_persisted()
            && let Err(why) = self.node_state.record_identity(node, history)
        {
            debug!(%why, "cannot persist the directory's history; retrying");
        }
    }
}

/// Why the link between two foreign nodes is rejected. Both produce the same text.
pub(super) fn describe_foreign(me: NodeId, peer: NodeId) -> String {
    format!(
        "the data directories of {} and {} share no history: one is of another cluster or of a \
         clone, or all nodes have run without their volumes; see kvorum status",
        me.min(peer),
        me.max(peer)
    )
}
