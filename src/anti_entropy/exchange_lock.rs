//! Per-vnode exchange locks: which peer a vnode is being compared with, and which side yields when
//! two start at once.
//!
//! ```text
//!             acquire                  the peer starts too, and takes precedence
//!   free ──────────────► own exchange ──────────────────────────────┐
//!    ▲ ▲                  │        │                                ▼
//!    │ └── done, lost ────┘        └─ peer is busy ─► backoff   peer's exchange
//!    └─────────────────────────────── done, lost ───────────────────┘
//! ```
//!
//! A vnode is compared with one peer at a time, because two peers that both have what this node
//! lacks would both send it. A stalled exchange blocks no other. After a peer reports that it is
//! busy, the vnode backs off from that peer for a random time, so that three nodes that wait for
//! each other do not all retry at once.
//!
//! Exchanges with other regions have locks of their own, so that a slow link holds up no failover.
//!
//! Invariant: a vnode has at most one lock of each kind.
//! An exchange that acquires it ends the one that this
//! node had started with the same peer.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::time::MonotonicMs;

use super::pending_sync::SyncSeq;
use super::schedule::is_initiator;

/// The timeouts of exchange locks, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct ExchangeLockTimeouts {
    /// An exchange without progress for this long loses its lock.
    pub stall_ms: u64,
    /// The average backoff after a busy response.
    pub backoff_ms: u64,
}

/// Identifies an exchange by its initiator and the number that the initiator gave it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ExchangeOrigin {
    /// This node initiated it.
    Local(u32),
    /// The peer initiated it.
    Remote(u32),
}

/// The lock that an exchange holds on a vnode.
#[derive(Clone, Copy, Debug)]
pub struct ExchangeLock {
    peer: NodeId,
    origin: ExchangeOrigin,
    progress_at: MonotonicMs,
    /// For a peer's exchange: the sequence number up to which it settles pending syncs, if any.
    pub settles_up_to: Option<SyncSeq>,
}

/// The exchange locks and backoffs of all vnodes of this node.
#[derive(Clone, Debug)]
pub struct ExchangeLocks {
    me: NodeId,
    timeouts: ExchangeLockTimeouts,
    /// By vnode, and whether the peer is in another region.
    locks: BTreeMap<(VnodeId, bool), ExchangeLock>,
    remote: BTreeSet<NodeId>,
    /// Until when a vnode is not compared with a peer that was busy with it.
    backoff_until: BTreeMap<(NodeId, VnodeId), MonotonicMs>,
}

impl ExchangeLocks {
    /// A table without any locks.
    pub fn new(me: NodeId, timeouts: ExchangeLockTimeouts) -> ExchangeLocks {
        ExchangeLocks {
            me,
            timeouts,
            locks: BTreeMap::new(),
            remote: BTreeSet::new(),
            backoff_until: BTreeMap::new(),
        }
    }

    /// Sets whether `peer` is in another region.
    pub fn set_remote(&mut self, peer: NodeId, is_remote: bool) {
        _ = if is_remote { self.remote.insert(peer) } else { self.remote.remove(&peer) };
    }

    /// Whether this node may begin to compare `vnode` with `peer`.
    pub fn is_free(&self, vnode: VnodeId, peer: NodeId, now: MonotonicMs) -> bool {
        self.active_lock(vnode, peer, now).is_none()
            && self.backoff_until.get(&(peer, vnode)).is_none_or(|until| *until <= now)
    }

    fn key(&self, vnode: VnodeId, peer: NodeId) -> (VnodeId, bool) {
        (vnode, self.remote.contains(&peer))
    }

    fn active_lock(&self, vnode: VnodeId, peer: NodeId, now: MonotonicMs) -> Option<&ExchangeLock> {
        let is_active = |lock: &&ExchangeLock| now.since(lock.progress_at) < self.timeouts.stall_ms;
        self.locks.get(&self.key(vnode, peer)).filter(is_active)
    }

    /// Acquires the lock for this node's exchange `number` of `vnode` with `peer`, if it is free.
    pub fn try_acquire(
        &mut self,
        vnode: VnodeId,
        peer: NodeId,
        number: u32,
        now: MonotonicMs,
    ) -> bool {
        let is_free = self.is_free(vnode, peer, now);
        if is_free {
            let lock = ExchangeLock {
                peer,
                origin: ExchangeOrigin::Local(number),
                progress_at: now,
                settles_up_to: None,
            };
            self.locks.insert(self.key(vnode, peer), lock);
        }
        is_free
    }

    /// `peer` has started its exchange `number` of `vnode`, and the roots differ. Returns whether
    /// it may continue; otherwise the peer gets a busy response.
    pub fn try_acquire_for_peer(
        &mut self,
        vnode: VnodeId,
        peer: NodeId,
        number: u32,
        settles_up_to: Option<SyncSeq>,
        now: MonotonicMs,
    ) -> bool {
        let goes_first = |lock: &ExchangeLock| match lock.origin {
            _ if lock.peer != peer => true,
            ExchangeOrigin::Local(_) => is_initiator(self.me, peer, vnode),
            // The peer has restarted its exchange.
            ExchangeOrigin::Remote(_) => false,
        };
        if self.active_lock(vnode, peer, now).is_some_and(goes_first) {
            return false;
        }
        let lock = ExchangeLock {
            peer,
            origin: ExchangeOrigin::Remote(number),
            progress_at: now,
            settles_up_to,
        };
        self.locks.insert(self.key(vnode, peer), lock);
        true
    }

    /// The exchange of `vnode` with `peer` has made progress.
    pub fn on_progress(&mut self, vnode: VnodeId, peer: NodeId, now: MonotonicMs) {
        if let Some(lock) =
            self.locks.get_mut(&self.key(vnode, peer)).filter(|lock| lock.peer == peer)
        {
            lock.progress_at = now;
        }
    }

    /// An exchange has ended, successfully or not. Releases and returns its lock, if it still held
    /// it.
    pub fn release(
        &mut self,
        vnode: VnodeId,
        peer: NodeId,
        origin: ExchangeOrigin,
    ) -> Option<ExchangeLock> {
        let held = self
            .locks
            .get(&self.key(vnode, peer))
            .filter(|lock| (lock.peer, lock.origin) == (peer, origin));
        held.is_some().then(|| self.locks.remove(&self.key(vnode, peer))).flatten()
    }

    /// `peer` has started an exchange of `vnode`, and the roots match, so any earlier exchange of
    /// that peer is over. Returns whether a lock was released.
    pub fn on_same(&mut self, vnode: VnodeId, peer: NodeId) -> bool {
        match self.locks.get(&self.key(vnode, peer)) {
            Some(&ExchangeLock {
                peer: other, origin: origin @ ExchangeOrigin::Remote(_), ..
            }) if other == peer => self.release(vnode, peer, origin).is_some(),
            _ => false,
        }
    }

    /// `peer` is busy with `vnode`, which ends the exchange. Returns the end of the backoff.
    /// `random` is a random number.
    pub fn on_busy(
        &mut self,
        vnode: VnodeId,
        peer: NodeId,
        random: u64,
        now: MonotonicMs,
    ) -> MonotonicMs {
        let backoff_ms = self.timeouts.backoff_ms;
        let until = MonotonicMs(now.0 + backoff_ms / 2 + random % backoff_ms);
        self.backoff_until.retain(|_, until| *until > now);
        self.backoff_until.insert((peer, vnode), until);
        until
    }

    /// When the next backoff from `peer` ends.
    pub fn next_backoff_end(&self, peer: NodeId, now: MonotonicMs) -> Option<MonotonicMs> {
        let ours = self.backoff_until.range((peer, VnodeId(0))..=(peer, VnodeId(u16::MAX)));
        ours.map(|(_, until)| *until).filter(|until| *until > now).min()
    }

    /// Releases the locks of `peer` on all but these vnodes, since it will send nothing more about
    /// the others.
    pub fn retain(&mut self, peer: NodeId, vnodes: &[VnodeId]) {
        self.locks.retain(|(vnode, _), lock| lock.peer != peer || vnodes.contains(vnode));
    }

    /// The link to `peer` is gone, with all its exchanges. Returns whether a lock was released.
    pub fn on_link_lost(&mut self, peer: NodeId) -> bool {
        let before = self.locks.len();
        self.locks.retain(|_, lock| lock.peer != peer);
        self.backoff_until.retain(|(other, _), _| *other != peer);
        self.locks.len() < before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const V: VnodeId = VnodeId(3);
    const ME: NodeId = NodeId(1);
    const P: NodeId = NodeId(2);
    const Q: NodeId = NodeId(3);
    const T: MonotonicMs = MonotonicMs(5_000);

    fn locks(me: NodeId) -> ExchangeLocks {
        ExchangeLocks::new(me, ExchangeLockTimeouts { stall_ms: 100, backoff_ms: 10 })
    }

    fn after(ms: u64) -> MonotonicMs {
        MonotonicMs(T.0 + ms)
    }

    #[test]
    fn a_vnode_is_compared_with_one_peer_at_a_time() {
        let mut turns = locks(ME);
        assert!(turns.try_acquire(V, P, 7, T));
        assert!(!turns.try_acquire(V, Q, 1, T) && !turns.try_acquire_for_peer(V, Q, 1, None, T));
        assert!(turns.try_acquire(VnodeId(4), Q, 2, T), "others are free");
        assert!(turns.release(V, P, ExchangeOrigin::Local(6)).is_none(), "an earlier one");
        assert!(
            turns.release(V, P, ExchangeOrigin::Remote(7)).is_none(),
            "the peer's of that number"
        );
        assert!(!turns.is_free(V, Q, T));
        assert!(turns.release(V, P, ExchangeOrigin::Local(7)).is_some());
        assert!(
            turns.try_acquire_for_peer(V, Q, 1, Some(SyncSeq::default()), T)
                && !turns.is_free(V, P, T)
        );
        let over = turns.release(V, Q, ExchangeOrigin::Remote(1));
        assert_eq!(over.and_then(|lock| lock.settles_up_to), Some(SyncSeq::default()));
    }

    #[test]
    fn former_replica_releases_its_lock() {
        let mut turns = locks(ME);
        assert!(
            turns.try_acquire_for_peer(V, P, 1, None, T) && turns.try_acquire(VnodeId(4), Q, 1, T)
        );
        turns.retain(P, &[V]);
        assert!(!turns.is_free(V, Q, T));
        turns.retain(P, &[]);
        assert!(turns.is_free(V, Q, T) && !turns.is_free(VnodeId(4), P, T));
    }

    #[test]
    fn exactly_one_of_two_concurrent_exchanges_continues() {
        for vnode in (0..16).map(VnodeId) {
            let (mut ours, mut theirs) = (locks(ME), locks(P));
            assert!(ours.try_acquire(vnode, P, 1, T) && theirs.try_acquire(vnode, ME, 1, T));
            let yields = ours.try_acquire_for_peer(vnode, P, 1, None, T);
            assert_ne!(yields, theirs.try_acquire_for_peer(vnode, ME, 1, None, T));
            assert_eq!(yields, ours.release(vnode, P, ExchangeOrigin::Local(1)).is_none());
        }
    }

    #[test]
    fn stalled_exchange_loses_its_lock() {
        let mut turns = locks(ME);
        assert!(turns.try_acquire(V, P, 1, T));
        turns.on_progress(V, P, after(50));
        turns.on_progress(V, Q, after(90));
        assert!(!turns.is_free(V, Q, after(149)) && turns.is_free(V, Q, after(150)));
        assert!(turns.try_acquire_for_peer(V, Q, 5, None, after(150)));
        assert!(
            turns.release(V, P, ExchangeOrigin::Local(1)).is_none(),
            "it no longer holds the lock"
        );
        assert!(!turns.is_free(V, P, after(151)));
    }

    #[test]
    fn busy_peer_causes_backoff() {
        let mut turns = locks(ME);
        for random in 0..20 {
            let until = turns.on_busy(V, P, random, T);
            assert!((after(5)..after(15)).contains(&until));
            assert_eq!(turns.next_backoff_end(P, T), Some(until));
            assert!(!turns.is_free(V, P, T) && turns.is_free(V, Q, T));
            assert!(turns.is_free(V, P, until) && turns.next_backoff_end(P, until).is_none());
        }
        assert!(turns.try_acquire_for_peer(V, P, 1, None, T), "it may begin itself");
        assert!(turns.on_link_lost(P) && !turns.on_link_lost(P) && turns.is_free(V, P, T));
    }

    #[test]
    fn matching_root_releases_the_peers_lock() {
        let mut turns = locks(ME);
        assert!(turns.try_acquire(V, P, 1, T) && !turns.on_same(V, P), "this node's own goes on");
        assert!(turns.release(V, P, ExchangeOrigin::Local(1)).is_some());
        assert!(turns.try_acquire_for_peer(V, P, 1, None, T) && !turns.on_same(V, Q));
        assert!(turns.try_acquire_for_peer(V, P, 2, None, T), "the peer restarts its exchange");
        assert!(turns.on_same(V, P) && turns.is_free(V, Q, T));
    }
}
