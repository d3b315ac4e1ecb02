//! Notices when the replicated writes of some keys begin to come from another node.
//!
//! Streams are not ordered among each other. So a new coordinator's write may arrive before its
//! predecessor's last transactions, and carry their effect on one key alone. The replica is *out of
//! order* from then on, until each peer has confirmed that its stream so far has arrived.
//!
//! That leaves the readers to the coordinator. Another region has its own, so there the new writer
//! keeps the order: it holds its streams until it has resent the last transactions.

use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};

use tokio::sync::Notify;

use kvorum_base::id::{MemberIndex, VnodeId};

const NO_WRITER: MemberIndex = MemberIndex::MAX;

/// The last writer of each group of vnodes that has one coordinator.
#[derive(Debug)]
pub(crate) struct WriterChanges {
    /// Indexed by a group's first vnode.
    last_writers: Box<[AtomicU16]>,
    count: AtomicU64,
    confirmed: AtomicU64,
    changed: Notify,
}

impl WriterChanges {
    pub(super) fn new(vnodes: u16) -> WriterChanges {
        WriterChanges {
            last_writers: (0..vnodes).map(|_| AtomicU16::new(NO_WRITER)).collect(),
            count: AtomicU64::new(0),
            confirmed: AtomicU64::new(0),
            changed: Notify::new(),
        }
    }

    /// Call before a write of `peer` is merged.
    #[inline]
    pub(super) fn on_write(&self, group: VnodeId, peer: MemberIndex) {
        let last = &self.last_writers[group.index()];
        if last.load(Ordering::Relaxed) != peer && last.swap(peer, Ordering::Relaxed) != NO_WRITER {
            self.on_change();
        }
    }

    /// Call before a write of this node is replicated. `on_first` runs if it follows another
    /// node's or a start, and before any thread goes on.
    #[inline]
    pub(crate) fn on_own_write(&self, group: VnodeId, me: MemberIndex, on_first: impl FnOnce()) {
        let last = &self.last_writers[group.index()];
        if last.load(Ordering::Acquire) != me {
            on_first();
            last.store(me, Ordering::Release);
        }
    }

    /// A new link counts as a change too: exchanges may have overtaken the stream that it resumes.
    pub(crate) fn on_change(&self) {
        self.count.fetch_add(1, Ordering::AcqRel);
        self.changed.notify_one();
    }

    pub(super) fn is_out_of_order(&self) -> bool {
        self.confirmed.load(Ordering::Acquire) < self.count.load(Ordering::Acquire)
    }

    /// Waits for a change, and returns its number for [`WriterChanges::on_confirmed`].
    pub(crate) async fn next(&self) -> u64 {
        self.changed.notified().await;
        self.count.load(Ordering::Acquire)
    }

    /// All that the peers had written before this change has arrived.
    pub(crate) fn on_confirmed(&self, change: u64) {
        self.confirmed.store(change, Ordering::Release);
    }
}
