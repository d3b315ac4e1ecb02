//! The counters that are read without a lock. A change publishes them before it unlocks.
//!
//! Invariant: the total shows no part of a transaction, because that adds to it once.

use std::sync::atomic::{AtomicU64, Ordering};

use kvorum_base::id::VnodeId;
use kvorum_base::time::Hlc;

use super::VnodeState;

/// Stands for the key count of a vnode that has keys outside the first database, or keys that wait
/// for their removal after expiry. No sum of exact counts reaches it.
const INEXACT: u64 = 1 << 48;

#[derive(Debug, Default)]
struct PublishedVnode {
    hlc: AtomicU64,
    live: AtomicU64,
}

/// What each vnode had after its last change, and the sum of their key counts.
#[derive(Debug)]
pub(super) struct PublishedCounters {
    vnodes: Box<[PublishedVnode]>,
    live: AtomicU64,
}

impl PublishedCounters {
    pub(super) fn new(vnodes: u16) -> PublishedCounters {
        let vnodes = (0..vnodes).map(|_| PublishedVnode::default()).collect();
        PublishedCounters { vnodes, live: AtomicU64::new(0) }
    }

    /// Publishes the state of a locked vnode. Returns what to [add to the total](Self::add_to_total).
    #[inline]
    #[must_use]
    pub(super) fn update(&self, vnode: VnodeId, state: &VnodeState) -> u64 {
        let is_exact = state.other_databases.is_empty() && !state.gc.has_expired_keys();
        let (own, live) =
            (&self.vnodes[vnode.index()], if is_exact { state.live as u64 } else { INEXACT });
        let before = own.live.load(Ordering::Relaxed);
        own.hlc.store(state.hlc.0, Ordering::Relaxed);
        own.live.store(live, Ordering::Relaxed);
        live.wrapping_sub(before)
    }

    /// Adds a difference, which wraps. The change must be in the log's buffer, and still locked.
    #[inline]
    pub(super) fn add_to_total(&self, difference: u64) {
        if difference != 0 {
            self.live.fetch_add(difference, Ordering::Release);
        }
    }

    /// The number of keys with a value in one vnode, if it is exact.
    #[inline]
    pub(super) fn live_in(&self, vnode: VnodeId) -> Option<usize> {
        exact(self.vnodes[vnode.index()].live.load(Ordering::Relaxed))
    }

    /// The same in all.
    pub(super) fn live(&self) -> Option<usize> {
        exact(self.live.load(Ordering::Acquire))
    }

    pub(super) fn hlc_max(&self) -> Hlc {
        let all = self.vnodes.iter().map(|vnode| Hlc(vnode.hlc.load(Ordering::Relaxed)));
        all.max().unwrap_or_default()
    }
}

fn exact(count: u64) -> Option<usize> {
    (count < INEXACT).then_some(count as usize)
}
