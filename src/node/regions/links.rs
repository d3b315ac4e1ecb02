//! The links over which region messages travel.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::cluster::Cluster;
use crate::replication::Replication;
use kvorum_base::id::{MemberIndex, NodeId};
use kvorum_base::time::MonotonicMs;
use kvorum_coordinator::reachability::Reachability;
use kvorum_coordinator::region_report::{RegionMessage, RegionReport};
use kvorum_peer::message::Message;

/// How long a starting node waits for a silent member of another region, which may be serving. A
/// handshake takes several round trips, and the link may lag.
const FIRST_CONTACT_WAIT_MS: u64 = 15_000;

/// The links on which the peer has reported, each with an id that is never used again.
pub(super) struct RegionLinks {
    cluster: Arc<Cluster>,
    replication: Arc<Replication>,
    ids: BTreeMap<NodeId, u64>,
    recovering: BTreeSet<NodeId>,
    behind: BTreeSet<NodeId>,
    /// For each peer, its count of the lost members' writes as of the last finished comparison.
    pub(super) compared_lost_writes: BTreeMap<NodeId, u64>,
    last_id: u64,
    /// When this node began to connect to its peers.
    pub(super) started_at: Option<MonotonicMs>,
}

impl RegionLinks {
    pub(super) fn new(cluster: &Arc<Cluster>, replication: &Arc<Replication>) -> RegionLinks {
        let (cluster, replication) = (cluster.clone(), replication.clone());
        RegionLinks {
            cluster,
            replication,
            ids: BTreeMap::new(),
            recovering: BTreeSet::new(),
            behind: BTreeSet::new(),
            compared_lost_writes: BTreeMap::new(),
            last_id: 0,
            started_at: None,
        }
    }

    /// A new id for a link or a request.
    pub(super) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub(super) fn on_report(&mut self, peer: NodeId, report: &RegionReport) {
        self.recovering.remove(&peer);
        self.recovering.extend(report.is_recovering.then_some(peer));
        self.behind.remove(&peer);
        self.behind.extend(report.is_behind.then_some(peer));
        let id = self.next_id();
        self.ids.entry(peer).or_insert(id);
    }

    pub(super) fn on_link_down(&mut self, peer: NodeId) {
        self.ids.remove(&peer);
        self.compared_lost_writes.remove(&peer);
    }

    pub(super) fn id_of(&self, peer: NodeId) -> Option<u64> {
        self.ids.get(&peer).copied()
    }

    pub(super) fn is_recovering(&self, peer: NodeId) -> bool {
        self.recovering.contains(&peer)
    }

    pub(super) fn is_behind(&self, peer: NodeId) -> bool {
        self.behind.contains(&peer)
    }

    pub(super) fn peers(&self) -> Vec<NodeId> {
        self.ids.keys().copied().collect()
    }

    fn is_present(&self, peer: MemberIndex) -> bool {
        self.cluster.routes.reachability(peer) != Reachability::Down
    }

    fn may_be_connecting(&self, peer: MemberIndex) -> bool {
        let is_recent = |at| self.cluster.monotonic_now().since(at) < FIRST_CONTACT_WAIT_MS;
        self.cluster.routes.is_remote(peer)
            && !self.cluster.is_contacted(peer)
            && self.started_at.is_none_or(is_recent)
    }

    /// Whether `peer` takes part in the protocol, and is not down.
    pub(super) fn is_awaited(&self, peer: NodeId) -> bool {
        let is_awaited = |peer| self.is_present(peer) || self.may_be_connecting(peer);
        self.ids.contains_key(&peer) || self.cluster.routes.index(peer).is_some_and(is_awaited)
    }

    /// Sends a message. If that fails the link is closed, so that both ends start again.
    pub(super) fn send(&self, peer: NodeId, message: &RegionMessage) {
        if let Some(peer) = self.cluster.routes.index(peer)
            && let Some(link) = self.replication.outbox(peer)
            && link.send(&Message::Region { body: &message.encode() }).is_err()
        {
            self.replication.close_link(peer);
        }
    }
}
