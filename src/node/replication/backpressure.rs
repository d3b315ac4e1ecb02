//! Backpressure for large requests and replies: they wait here instead of delaying all other
//! traffic in a link's queue.
//!
//! ```text
//!   client ─► session ─► link ─► coordinator ─► links ─► replicas
//!      │         │         │          │  └ a large write runs once every eligible replica
//!      │         │         │          │    has acknowledged most earlier writes
//!      │         │         │          └ a large reply is sent once earlier ones have drained
//!      │         │         └ a large request is sent once earlier ones have drained
//!      └ is not read while too many of its requests are in flight
//! ```
//!
//! So each stage waits for the next, up to the slowest quorum-eligible replica. Links are always
//! read, and a waiting request holds no lock or queue position that acknowledgements or replies
//! need, so two nodes that wait for each other do not deadlock. Small requests overtake unless they
//! are for the same key; they wait only when a replica is very far behind.
//!
//! Invariant: nothing waits for a peer that is not quorum-eligible or has no link.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::MutexGuard;

use crate::engine::Engine;
use kvorum_base::id::{MemberIndex, VnodeId};
use kvorum_base::time::MonotonicMs;
use kvorum_base::unlikely;
use kvorum_peer::queue_depth::QueueDepth;

use super::Replication;

/// Requests and replies of at least this many bytes are large.
pub(crate) const LARGE: usize = 16 << 10;

/// Unacknowledged bytes per replica above which large writes wait.
const UNACKED_MAX: usize = 4 << 20;

/// The same limit for small writes, which could otherwise fill memory too. A COPY is small, but its
/// record need not be, so `maxmemory` lowers this.
const UNACKED_SMALL_MAX: usize = 64 << 20;

/// Bytes queued on a link above which large replies are deferred.
const REPLIES_MAX: usize = 4 << 20;

/// Bytes queued on a link above which large client requests are deferred.
const REQUESTS_MAX: usize = 16 << 20;

/// What a deferred request waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CapacityWait {
    /// The replicas must acknowledge more writes.
    ReplicaAcks,
    /// The link to the requesting peer must drain.
    ReplyDrain(MemberIndex),
}

/// Counts the records of an admitted write as unacknowledged, while it waits for a quorum round.
/// Otherwise any number of writes would pass the same check.
pub(crate) struct Reservation {
    replication: Arc<Replication>,
    size: usize,
}

impl Reservation {
    /// `None` unless `size` is large. As it is an estimate, it alone never holds up small writes.
    pub(crate) fn new(replication: &Arc<Replication>, size: usize) -> Option<Reservation> {
        let size = Some(size.min(UNACKED_MAX)).filter(|&size| size >= LARGE)?;
        replication.reserved.fetch_add(size, Ordering::Relaxed);
        Some(Reservation { replication: replication.clone(), size })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let replication = &self.replication;
        replication.reserved.fetch_sub(self.size, Ordering::Relaxed);
        replication.cluster.peers().for_each(|peer| replication.queue_depth(peer).wake());
    }
}

impl fmt::Debug for Reservation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Reservation").field(&self.size).finish()
    }
}

impl Replication {
    fn queue_depth(&self, peer: MemberIndex) -> &QueueDepth {
        &self.peers[usize::from(peer)].rate_limiter.queue_depth
    }

    /// Whether a write must wait for the vnode's replicas.
    pub(crate) fn must_throttle_write(&self, vnode: VnodeId, size: impl FnOnce() -> usize) -> bool {
        self.lagging_replica(vnode, size).is_some()
    }

    /// Whether a large write must wait.
    pub(crate) fn must_throttle_large_writes(&self, vnode: VnodeId) -> bool {
        self.lagging_replica(vnode, || LARGE).is_some()
    }

    /// Whether any peer in this node's quorums has at least `bytes` unacknowledged.
    pub(crate) fn is_any_lagging(&self, bytes: usize) -> bool {
        let mut eligible = self
            .cluster
            .peers()
            .filter(|&peer| !self.cluster.routes.is_async(peer))
            .filter(|&peer| self.cluster.routes.reachability(peer).is_quorum_eligible());
        eligible.any(|peer| self.queue_depth(peer).unacked() >= bytes)
    }

    /// A replica that is too far behind for a write of `size`.
    fn lagging_replica(&self, vnode: VnodeId, size: impl FnOnce() -> usize) -> Option<MemberIndex> {
        let me = self.cluster.routes.me();
        let replicas = self.cluster.routes.replicas(vnode).iter();
        let eligible = replicas.filter(|&&peer| {
            peer != me && self.cluster.routes.reachability(peer).is_quorum_eligible()
        });
        let reserved = self.reserved.load(Ordering::Relaxed);
        let (slowest, unacked) = eligible
            .map(|&peer| (peer, self.queue_depth(peer).unacked() + reserved))
            .max_by_key(|&(_, unacked)| unacked)
            .filter(|&(_, unacked)| unacked >= UNACKED_MAX)?;
        let small_max = match self.maxmemory.load(Ordering::Relaxed) as usize {
            0 => UNACKED_SMALL_MAX,
            limit => (limit / 16).clamp(2 * UNACKED_MAX, UNACKED_SMALL_MAX),
        };
        (unacked >= small_max || size() >= LARGE).then_some(slowest)
    }

    /// Whether a reply of `size` to `requester` must wait for earlier replies to drain.
    pub(crate) fn must_defer_reply(&self, requester: Option<MemberIndex>, size: usize) -> bool {
        size >= LARGE
            && requester
                .is_some_and(|requester| self.queue_depth(requester).queued() >= REPLIES_MAX)
    }

    /// The peer that still blocks a deferred request.
    fn blocking_peer(
        &self,
        wait: CapacityWait,
        vnode: VnodeId,
        size: usize,
    ) -> Option<MemberIndex> {
        match wait {
            CapacityWait::ReplicaAcks => self.lagging_replica(vnode, || size),
            CapacityWait::ReplyDrain(requester) => {
                (self.queue_depth(requester).queued() >= REPLIES_MAX).then_some(requester)
            }
        }
    }

    /// Whether a deferred request can run now.
    pub(crate) fn has_capacity(
        &self,
        wait: Option<CapacityWait>,
        vnode: VnodeId,
        size: usize,
    ) -> bool {
        wait.is_none_or(|wait| self.blocking_peer(wait, vnode, size).is_none())
    }

    /// Waits until a deferred request can run. Later waiters stay queued until the returned guard
    /// is dropped.
    pub(crate) async fn wait_for_capacity(
        &self,
        wait: CapacityWait,
        vnode: VnodeId,
        size: usize,
    ) -> Option<MutexGuard<'_, ()>> {
        let mut guard = None;
        while let Some(peer) = self.blocking_peer(wait, vnode, size) {
            // Never hold two of these locks: other tasks may take them in the opposite order.
            drop(guard.take());
            guard = Some(self.peers[usize::from(peer)].drain_lock.lock().await);
            let has_drained = || self.blocking_peer(wait, vnode, size) != Some(peer);
            self.queue_depth(peer).drained(has_drained).await;
        }
        guard
    }

    /// A peer whose link is too congested for a client request of `size`.
    fn congested_peer(&self, size: usize) -> Option<MemberIndex> {
        if size < LARGE {
            return None;
        }
        self.cluster
            .routes
            .all_members()
            .find(|&peer| self.queue_depth(peer).queued() >= REQUESTS_MAX)
    }

    /// Whether a client request of `size` must wait for a link to drain.
    pub fn has_backpressure(&self, size: usize) -> bool {
        unlikely!(size >= LARGE) && self.congested_peer(size).is_some()
    }

    /// Waits until a client request of `size` can proceed.
    pub async fn wait_out_backpressure(&self, size: usize) {
        while let Some(peer) = self.congested_peer(size) {
            let _turn = self.peers[usize::from(peer)].drain_lock.lock().await;
            self.queue_depth(peer).drained(|| self.congested_peer(size) != Some(peer)).await;
        }
    }

    /// Counts a request from `requester` that starts or stops being deferred.
    pub(crate) fn count_deferred(&self, requester: Option<MemberIndex>, begins: bool) {
        if let Some(peer) = requester {
            let deferred = &self.peers[usize::from(peer)].deferred;
            match begins {
                true => deferred.fetch_add(1, Ordering::Relaxed),
                false => deferred.fetch_sub(1, Ordering::Relaxed),
            };
        }
    }

    /// Keeps the requests of `requester` from timing out, because one has turned out to be a large
    /// write. Its size may show only here, as with the removal of many elements.
    pub(crate) fn keep_alive_until(&self, requester: MemberIndex, until: MonotonicMs) {
        self.peers[usize::from(requester)].keepalive_until_ms.fetch_max(until.0, Ordering::Relaxed);
    }

    /// Sends a status message to peers with deferred or large requests, so that these do not time
    /// out.
    pub(crate) fn send_keepalives(&self, engine: &Engine) {
        for peer in self.cluster.peers() {
            let state = &self.peers[usize::from(peer)];
            if state.deferred.load(Ordering::Relaxed) > 0
                || state.keepalive_until_ms.load(Ordering::Relaxed) > self.cluster.monotonic_now().0
            {
                self.send_status(peer, engine);
            }
        }
    }

    /// Records a reply from `peer`, which shows that it is processing requests.
    pub(crate) fn record_reply(&self, peer: MemberIndex, now: MonotonicMs) {
        self.peers[usize::from(peer)].last_reply_ms.fetch_max(now.0, Ordering::Relaxed);
    }

    /// Records that `peer` is silent only because it is at work, so that neither its link nor the
    /// requests forwarded to it time out.
    pub(crate) fn on_peer_busy(&self, peer: MemberIndex, now: MonotonicMs) {
        self.record_reply(peer, now);
        let node = self.cluster.routes.node(peer);
        if let Some(counters) = self.running().and_then(|links| links.counters(node)) {
            counters.busy_reports.add(1);
        }
    }

    /// Whether `peer` has replied to anything within the request timeout.
    pub(crate) fn is_responsive(&self, peer: MemberIndex, now: MonotonicMs) -> bool {
        let last_reply_ms = self.peers[usize::from(peer)].last_reply_ms.load(Ordering::Relaxed);
        now.0.saturating_sub(last_reply_ms) < u64::from(self.request_timeout_ms)
    }
}
