//! A planned failover: moves the coordinator or leader of the default keyspace to another replica.
//!
//! A coordinator is moved by a topology version that prefers its successor, so requests
//! [pause](super::apply) as for any other change of the coordinator. A leader transfers its
//! leadership.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::shared_sort::SharedSort;
use kvorum_coordinator::reachability::Reachability;
use kvorum_meta::message::MetaRequest;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_ring::layout::Layout;
use kvorum_ring::topology::groups::GroupId;
use kvorum_runtime::info;
use kvorum_runtime::task::spawn;
use kvorum_runtime::time::{Instant, sleep};

use super::TopologyService;
use super::commands::with_error_code;
use crate::common::RequestOutcome;
use crate::common::batch::ReplyTo;
use crate::common::reply_queue::ReplyQueue;

/// The kind of report by which a node asks the leader to transfer its leadership.
pub const TRANSFER_REPORT_KIND: &[u8] = b"transfer";

/// The kind of report that has [`TopologyService::reachable_members`].
pub const LINKS_REPORT_KIND: &[u8] = b"links";

/// The group of the default keyspace, unless that has shards.
const DEFAULT_GROUP: GroupId = GroupId(0);

/// How long to wait for the leader's answer, and then until this node routes to the successor.
const WAIT_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

const NO_SUCCESSOR: &str = "NOGOODSLAVE No suitable replica to promote";
const NO_MASTER: &str = "TRYAGAIN no node coordinates or leads now, nothing was done";
const UNCONFIRMED: &str = "UNCERTAIN no other replica has taken over yet: see kvorum status";

impl TopologyService {
    /// Runs SENTINEL FAILOVER for the connection of `replies`.
    pub fn execute_sentinel_failover(
        self: &Arc<TopologyService>,
        protocol: Protocol,
        replies: &Arc<ReplyQueue>,
    ) -> RequestOutcome {
        let reply_to = ReplyTo::Session { replies: replies.clone(), position: replies.reserve() };
        self.execute_failover(protocol, reply_to, |_, out| out.ok())
    }

    /// Starts a failover. `write` gives the reply for the old and the new master.
    pub(super) fn execute_failover(
        self: &Arc<TopologyService>,
        protocol: Protocol,
        reply_to: ReplyTo,
        write: fn((NodeId, NodeId), &mut Reply),
    ) -> RequestOutcome {
        let service = self.clone();
        spawn(async move {
            let mut reply = Reply::new(protocol);
            match service.fail_over().await {
                Ok(moved) => write(moved, &mut reply),
                Err(why) => reply.error(why),
            }
            service.complete_deferred(reply_to, &reply);
        });
        RequestOutcome::PENDING
    }

    fn master(&self) -> Option<NodeId> {
        self.executor.router.locator.leader_or_coordinator(VnodeId(0))
    }

    async fn fail_over(&self) -> Result<(NodeId, NodeId), String> {
        if self.cluster.layout() == Layout::Spread {
            let why = "ERR in layout spread every node coordinates, and hands its share over when it \
                       is stopped; nothing was done";
            return Err(why.to_owned());
        }
        let old = self.master().ok_or(NO_MASTER)?;
        match self.candidates(old) {
            none if none.is_empty() => return Err(NO_SUCCESSOR.to_owned()),
            candidates if self.cluster.is_default_linear() => {
                self.move_leader(old, candidates).await?
            }
            candidates => self.move_coordinator(old, candidates).await?,
        }
        let deadline = Instant::now() + WAIT_MAX;
        while Instant::now() < deadline {
            if let Some(new) = self.master().filter(|&new| new != old) {
                info!(%old, %new, "planned failover completed");
                return Ok((old, new));
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(UNCONFIRMED.to_owned())
    }

    /// The replicas in the region of `old` that are up. The next by id is first, so that failovers
    /// take turns.
    fn candidates(&self, old: NodeId) -> Vec<NodeId> {
        let topology = self.cluster.topology();
        let is_fit = |node: &NodeId| {
            *node != old
                && self.cluster.reachability(*node) == Reachability::Up
                && topology.region_of(*node) == topology.region_of(old)
        };
        let mut fit = Vec::from_iter(self.cluster.preference_list(VnodeId(0)).filter(is_fit));
        fit.shared_sort_by_key(|&node| (node < old, node));
        fit
    }

    /// The ids of the members that this node reaches, including its own, each followed by a space.
    pub fn reachable_members(&self) -> Vec<u8> {
        let peers = self.cluster.peers().filter(|&peer| self.replication.is_linked(peer));
        let nodes = peers.map(|peer| self.cluster.routes.node(peer)).chain([self.cluster.id()]);
        nodes.flat_map(|node| format!("{node} ").into_bytes()).collect()
    }

    /// The words of [`Self::reachable_members`] on `node`.
    async fn links_of(&self, node: NodeId) -> Option<BTreeSet<Vec<u8>>> {
        let text = match node == self.cluster.id() {
            true => self.reachable_members(),
            false => {
                let peers = vec![self.cluster.routes.index(node)?];
                self.executor
                    .query_peers(peers, LINKS_REPORT_KIND, &[], WAIT_MAX)
                    .await
                    .pop()?
                    .to_vec()
            }
        };
        Some(text.split(|&it| it == b' ').map(Vec::from).collect())
    }

    /// Whether `node` reaches all members that `old` does. One that it does not would go on with
    /// another coordinator, or without a leader.
    async fn reaches_all(&self, node: NodeId, old: NodeId) -> bool {
        let both = self.links_of(node).await.zip(self.links_of(old).await);
        both.is_some_and(|(new, old)| new.is_superset(&old))
    }

    async fn move_coordinator(&self, old: NodeId, candidates: Vec<NodeId>) -> Result<(), String> {
        if !self.engine.node_state.is_upgrade_finished() {
            return Err("ERR a planned failover needs a finished upgrade; until then, stop the \
                 coordinator. Nothing was done"
                .to_owned());
        }
        for successor in candidates {
            if self.reaches_all(successor, old).await {
                let committed = self.propose_with_retry(MetaRequest::Prefer(successor)).await;
                return committed.map(drop).map_err(|why| with_error_code(&why));
            }
        }
        Err(NO_SUCCESSOR.to_owned())
    }

    /// The leader chooses among the `candidates`, so each must be fit. An earlier release cannot tell.
    async fn move_leader(&self, leader: NodeId, candidates: Vec<NodeId>) -> Result<(), String> {
        for candidate in candidates {
            if self.engine.node_state.is_upgrade_finished()
                && !self.reaches_all(candidate, leader).await
            {
                return Err(NO_SUCCESSOR.to_owned());
            }
        }
        if leader == self.cluster.id() {
            return self.linear.transfer(DEFAULT_GROUP).await;
        }
        let peer = self.cluster.routes.index(leader).ok_or(NO_MASTER)?;
        let replies =
            self.executor.query_peers(vec![peer], TRANSFER_REPORT_KIND, &[], WAIT_MAX).await;
        match replies.first().map(|reply| reply.trim_ascii_end()) {
            Some(b"+OK") => Ok(()),
            Some([b'-', why @ ..]) if why.starts_with(b"TRYAGAIN no other") => {
                Err(String::from_utf8_lossy(why).into_owned())
            }
            Some(why) if why.starts_with(b"-ERR") => Err(format!(
                "ERR the release on {leader} takes only KV.LINEAR TRANSFER from its own clients, \
                 nothing was done"
            )),
            _ => Err(UNCONFIRMED.to_owned()),
        }
    }

    /// Answers a peer's request to transfer the leadership.
    pub async fn answer_transfer_request(self: Arc<Self>) -> Vec<u8> {
        let mut reply = Reply::new(Protocol::Resp2);
        match self.linear.transfer(DEFAULT_GROUP).await {
            Ok(()) => reply.ok(),
            Err(why) => reply.error(why),
        }
        reply.bytes.to_vec()
    }
}
