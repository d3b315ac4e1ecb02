//! Keeps what an exchange sends from overtaking the transactions that are on their way.
//!
//! Under load, most differences are writes in the streams. An entry that overtook one would show the
//! peer's readers a part of a transaction. So the sender reads its entries, and then waits:
//!
//! ```text
//!   sender ── Barrier ──► each third replica ── its stream and resend so far ──► peer
//!   sender ◄─ BarrierPassed ── third replica ◄──── acknowledged ──────────────── peer
//!   sender ── its own resend, then the entries ────────────────────────────────► peer
//! ```
//!
//! No replica is awaited without a link: its loss has made a [resend](super::txn_resend) due. If a
//! replica has no link to the peer, the sender *relays* its transactions, by a resend too. No wait
//! has a timeout while its link is up, since a slow link is where entries would overtake.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::cluster::Cluster;
use crate::replication::Replication;
use crate::request::Executor;
use kvorum_base::id::{MemberIndex, NodeId, VnodeId};
use kvorum_peer::message::Message;
use kvorum_peer::outbox::Outbox;
use kvorum_peer::stream::ReplicationStream;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::task::spawn;
use kvorum_runtime::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// How long a third replica waits for its link to the peer. After a start or a partition, links come
/// up one by one.
const LINK_WAIT_MAX: Duration = Duration::from_secs(3);

/// The barriers that this node waits for.
pub(crate) struct StreamBarriers {
    cluster: Arc<Cluster>,
    replication: Arc<Replication>,
    executor: Arc<Executor>,
    last_id: AtomicU64,
    /// By id and the member that was asked: whether it is cut off from the target, once it has
    /// replied.
    replies: Mutex<BTreeMap<(u64, MemberIndex), Option<bool>>>,
}

impl StreamBarriers {
    pub(super) fn new(executor: &Arc<Executor>) -> StreamBarriers {
        StreamBarriers {
            cluster: executor.cluster.clone(),
            replication: executor.replication.clone(),
            executor: executor.clone(),
            last_id: AtomicU64::new(0),
            replies: Mutex::default(),
        }
    }

    /// Waits until `peer` has the transactions in `vnodes` that this node has so far.
    pub(super) async fn wait_for_streams(
        &self,
        peer: MemberIndex,
        vnodes: &[VnodeId],
        may_wait: impl Fn() -> bool,
    ) {
        let (routes, replication) = (&self.cluster.routes, &self.replication);
        let (mut third, mut has_unasked) = (BTreeSet::new(), false);
        for &vnode in vnodes.iter().filter(|&&vnode| routes.is_serving(vnode, peer)) {
            for member in routes.keepers(vnode).filter(|&it| it != peer && it != routes.me()) {
                // A failover must not wait for a round trip to a region that writes nothing.
                let may_write = routes.is_home_any(vnode)
                    || !routes.is_remote(member)
                    || routes.route(vnode).coordinator == Some(member)
                    || replication.received_from(member) > 0;
                match may_write && replication.is_linked(member) {
                    true => _ = third.insert(member),
                    false => has_unasked = true,
                }
            }
        }
        let third = Vec::from_iter(third);
        let (is_any_cut_off, _) = tokio::join!(
            self.wait_for_replies(&third, routes.node(peer), &may_wait),
            self.wait_for_acks(peer, ReplicationStream::last_overtaken, &may_wait),
        );
        // What a resend has brought here may be on its way to the peer from a member that was not
        // asked.
        let resend = replication.pending_resend(peer);
        if resend.take_new_txns() && has_unasked || is_any_cut_off {
            resend.request_relay();
        }
        self.wait_for_resend(peer, may_wait).await;
    }

    /// After each change of a writer, waits until the peers' streams so far have arrived here.
    pub(crate) async fn writer_change_loop(&self) {
        let writers = &self.cluster.unsettled.writers;
        loop {
            let change = writers.next().await;
            let peers = Vec::from_iter(self.cluster.peers());
            self.wait_for_replies(&peers, self.cluster.id(), || true).await;
            writers.on_confirmed(change);
        }
    }

    /// Sends a barrier to each of `members`, and waits until it has replied or its link is gone.
    /// Returns whether any is cut off from `target`.
    pub(crate) async fn wait_for_replies(
        &self,
        members: &[MemberIndex],
        target: NodeId,
        may_wait: impl Fn() -> bool,
    ) -> bool {
        let StreamBarriers { last_id, replies, .. } = self;
        let linked_at =
            self.cluster.routes.index(target).and_then(|it| self.replication.linked_at(it));
        let is_link_new = linked_at.is_some_and(|at| at.elapsed() < LINK_WAIT_MAX);
        let id = last_id.fetch_add(1, Ordering::Relaxed);
        let ask = |&member: &MemberIndex| {
            let link = self.replication.outbox(member)?;
            replies.lock().insert((id, member), None);
            // It fails only if the link is closing.
            let _ = link.send(&Message::Barrier { id, target, is_link_new });
            Some((member, link))
        };
        let asked = Vec::from_iter(members.iter().filter_map(ask));
        let is_awaited = |(member, link): &(MemberIndex, Arc<Outbox>)| {
            self.replication.outbox(*member).is_some_and(|it| Arc::ptr_eq(&it, link))
                && replies.lock().get(&(id, *member)) == Some(&None)
        };
        wait_until(|| !asked.iter().any(is_awaited), may_wait).await;
        let replies =
            asked.iter().filter_map(|(member, _)| replies.lock().remove(&(id, *member))?);
        Vec::from_iter(replies).contains(&true)
    }

    /// Waits for the resends that `peer` is owed so far. Returns whether it has them.
    async fn wait_for_resend(&self, peer: MemberIndex, may_wait: impl Fn() -> bool) -> bool {
        let resend = self.replication.pending_resend(peer);
        let request = resend.last_request();
        wait_until(|| resend.is_answered(request), may_wait).await
    }

    /// Waits until `peer` has acknowledged this node's stream up to the position that `goal` finds
    /// in it. Returns whether it has.
    async fn wait_for_acks(
        &self,
        peer: MemberIndex,
        goal: fn(&ReplicationStream) -> u64,
        may_wait: impl Fn() -> bool,
    ) -> bool {
        self.executor.wait_for_earlier_batches().await;
        let Some(goal) = self.replication.read_stream(peer, goal) else { return true };
        let is_done = || {
            // Writes outrun the link to that region. Only exchanges bring them, and must not starve.
            let may_overload =
                self.cluster.routes.is_async(peer) && self.replication.is_linked(peer);
            let is_behind = |stream: &ReplicationStream| {
                let is_overloaded =
                    may_overload && stream.has_gap() && stream.backlogs_dropped() > 0;
                stream.acked() < goal && !is_overloaded
            };
            self.replication.read_stream(peer, is_behind) != Some(true)
        };
        wait_until(is_done, may_wait).await
    }

    /// Answers `peer` once `target` has this node's stream so far, and what it resends.
    pub(crate) fn on_barrier(
        self: &Arc<StreamBarriers>,
        peer: MemberIndex,
        id: u64,
        target: NodeId,
        is_link_new: bool,
    ) {
        let Some(link) = self.replication.outbox(peer) else { return };
        let (barriers, deadline) = (self.clone(), Instant::now() + LINK_WAIT_MAX);
        let routes = &self.cluster.routes;
        let target = routes.index(target).filter(|&target| target != routes.me());
        spawn(async move {
            let mut is_cut_off = false;
            if let Some(target) = target {
                let StreamBarriers { replication, cluster, .. } = &*barriers;
                let is_gone = || cluster.has_declared_dead(target) && cluster.is_contacted(target);
                let may_connect = || Instant::now() < deadline && (is_link_new || !is_gone());
                let may_wait =
                    || !link.is_closed() && (replication.is_linked(target) || may_connect());
                is_cut_off =
                    !barriers.wait_for_acks(target, ReplicationStream::appended, may_wait).await;
                is_cut_off |= !barriers.wait_for_resend(target, may_wait).await;
            }
            let _ = link.send(&Message::BarrierPassed { id, is_cut_off });
        });
    }

    pub(crate) fn on_barrier_passed(&self, member: MemberIndex, id: u64, is_cut_off: bool) {
        self.replies.lock().entry((id, member)).and_modify(|it| *it = Some(is_cut_off));
    }
}

/// Polls until `is_done`, or until waiting is not allowed. Returns whether it is done.
pub(super) async fn wait_until(is_done: impl Fn() -> bool, may_wait: impl Fn() -> bool) -> bool {
    while !is_done() {
        if !may_wait() {
            return false;
        }
        sleep(POLL_INTERVAL).await;
    }
    true
}
