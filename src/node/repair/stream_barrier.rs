//! Keeps what an exchange sends from overtaking the replication streams.
//!
//! Under load, most differences are writes on their way. An entry that overtook one would show the
//! peer's readers a part of a transaction. So the sender reads its entries, and then waits:
//!
//! ```text
//!   sender ── Barrier ──► each author ── its stream so far ──► peer
//!   sender ◄─ BarrierPassed ── author ◄──── acknowledged ───── peer
//!   sender ── entries ───────────────────────────────────────► peer
//! ```
//!
//! Nothing waits while an exchange with the peer is pending, since a failover may wait for that.
//! The peer then [forwards](crate::node::cluster::unsettled) reads of several keys instead.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::base::id::{MemberIndex, NodeId, VnodeId};
use crate::coordinator::reachability::Reachability;
use crate::node::cluster::capabilities::Capability;
use crate::peer::message::Message;
use crate::peer::stream::ReplicationStream;
use crate::runtime::lock::Mutex;
use crate::runtime::task::spawn;
use crate::runtime::time::{Instant, sleep};

use super::RepairService;
use super::exchange::ExchangeSession;

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Repair goes on after this time, well before the peer takes the exchange for stalled.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// The barriers that this node waits for.
#[derive(Debug, Default)]
pub(super) struct StreamBarriers {
    last_id: AtomicU64,
    /// Each with the author that was asked.
    unanswered: Mutex<BTreeSet<(MemberIndex, u64)>>,
}

impl RepairService {
    /// Waits until the session's peer has the writes to `vnode` that this node has so far.
    pub(super) async fn wait_for_streams(&self, session: &ExchangeSession, vnode: VnodeId) {
        let (routes, peer) = (&self.cluster.routes, session.peer);
        let deadline = Instant::now() + WAIT_MAX;
        let may_wait = || {
            routes.is_serving(vnode, peer)
                && routes.reachability(peer).is_quorum_eligible()
                && !self.has_pending_with(peer)
                // The peer acknowledges a dependent record only after this task has answered.
                && !self.exchanges.mailbox(peer).has_entry_requests()
                && !session.link.is_closed()
                && Instant::now() < deadline
        };
        let is_author = |&member: &MemberIndex| match routes.is_home_any(vnode) {
            // It may have resent transactions to this node, and not yet to the peer.
            _ if routes.reachability(member) == Reachability::Recovering => true,
            true => routes.candidate_in(vnode, routes.region(member)) == Some(member),
            false => routes.route(vnode).coordinator == Some(member),
        };
        let (own, others): (Vec<_>, _) = routes
            .keepers(vnode)
            .filter(|member| *member != peer && is_author(member))
            .partition(|&member| member == routes.me());
        let own_stream = async {
            if !own.is_empty() {
                self.wait_for_acks(peer, ReplicationStream::last_overtaken, may_wait).await;
            }
        };
        tokio::join!(own_stream, self.wait_for_authors(&others, routes.node(peer), may_wait));
    }

    fn has_pending_with(&self, peer: MemberIndex) -> bool {
        let peer = self.cluster.routes.node(peer);
        self.cluster.unsettled.read(|pending| pending.has_pending_with(peer))
    }

    /// Waits until each of `authors` reports that `target` has its stream so far.
    async fn wait_for_authors(
        &self,
        authors: &[MemberIndex],
        target: NodeId,
        may_wait: impl Fn() -> bool,
    ) {
        let StreamBarriers { last_id, unanswered } = &self.barriers;
        let id = last_id.fetch_add(1, Ordering::Relaxed);
        unanswered.lock().extend(authors.iter().map(|&author| (author, id)));
        let is_awaited = |author| {
            // A stream that cannot keep up with the link to this region would hold up all repair.
            let is_overloaded =
                self.cluster.routes.is_remote(author) && self.has_pending_with(author);
            self.replication.supports(author, Capability::MultiKey)
                && !self.cluster.has_declared_dead(author)
                && !is_overloaded
                && unanswered.lock().contains(&(author, id))
        };
        // Each with the link on which it was asked.
        let mut awaited = Vec::from_iter(authors.iter().map(|&author| (author, None)));
        loop {
            awaited.retain(|&(author, _)| is_awaited(author));
            if awaited.is_empty() || !may_wait() {
                break;
            }
            for (author, asked_on) in &mut awaited {
                let link_count = Some(self.replication.link_count(*author));
                if *asked_on != link_count
                    && let Some(link) = self.replication.outbox(*author)
                    && link.send(&Message::Barrier { id, target }).is_ok()
                {
                    *asked_on = link_count;
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        unanswered.lock().retain(|&(_, other)| other != id);
    }

    /// Waits until `peer` has acknowledged this node's stream up to the position that `goal` finds
    /// in it. After a gap, the stream brings nothing that is worth waiting for.
    async fn wait_for_acks(
        &self,
        peer: MemberIndex,
        goal: fn(&ReplicationStream) -> u64,
        may_wait: impl Fn() -> bool,
    ) {
        if !may_wait() {
            return;
        }
        self.executor.wait_for_earlier_batches().await;
        let Some(goal) = self.replication.read_stream(peer, goal) else { return };
        let is_behind = |stream: &ReplicationStream| stream.acked() < goal && !stream.has_gap();
        while self.replication.read_stream(peer, is_behind) == Some(true) && may_wait() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Answers `peer` once `target` has this node's stream so far, and what it resends.
    pub(in crate::node) fn on_barrier(
        self: &Arc<RepairService>,
        peer: MemberIndex,
        id: u64,
        target: NodeId,
    ) {
        let Some(link) = self.replication.outbox(peer) else { return };
        let (repair, deadline) = (self.clone(), Instant::now() + WAIT_MAX);
        let routes = &self.cluster.routes;
        let target = routes.index(target).filter(|&target| target != routes.me());
        spawn(async move {
            if let Some(target) = target {
                let may_wait =
                    || !repair.cluster.has_declared_dead(target) && Instant::now() < deadline;
                while repair.exchanges.mailbox(target).resend.is_due() && may_wait() {
                    sleep(POLL_INTERVAL).await;
                }
                repair.wait_for_acks(target, ReplicationStream::appended, may_wait).await;
            }
            // On the next link, the peer asks again.
            let _ = link.send(&Message::BarrierPassed { id });
        });
    }

    pub(in crate::node) fn on_barrier_passed(&self, author: MemberIndex, id: u64) {
        self.barriers.unanswered.lock().remove(&(author, id));
    }
}
