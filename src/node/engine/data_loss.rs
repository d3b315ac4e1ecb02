//! Data loss in the WAL: what each vnode may have lost, and which vnodes are therefore not served.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use kvorum_anti_entropy::recovery::LossExtent;
use kvorum_base::id::VnodeId;
use kvorum_base::time::Hlc;

use super::Engine;

/// Data that a node may have lost, or never replicated, since it last ran.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DataLoss {
    /// Acknowledged data that may be lost: the latest writes, if the machine went down before they
    /// were durable; or anything, if an earlier process exited before it had recovered from a loss.
    pub lost: Option<LossExtent>,
    /// Records of these vnodes are damaged.
    pub damaged: BTreeSet<VnodeId>,
    /// Whether the node has run before, and so may have missed writes while it was down.
    pub was_down: bool,
    /// The latest timestamp in its WAL. Any later write was missed or lost.
    pub log_end: Hlc,
}

impl DataLoss {
    pub(crate) fn everything() -> DataLoss {
        DataLoss { lost: Some(LossExtent::Anything), ..DataLoss::default() }
    }

    /// The loss of the writes that this node did not store.
    pub(crate) fn unacknowledged() -> DataLoss {
        DataLoss { lost: Some(LossExtent::Unacknowledged), ..DataLoss::default() }
    }

    pub(crate) fn is_none(&self) -> bool {
        self.lost.is_none() && self.damaged.is_empty()
    }

    /// What `vnode` may have lost.
    pub(crate) fn of(&self, vnode: VnodeId) -> Option<LossExtent> {
        if self.damaged.contains(&vnode) { Some(LossExtent::Anything) } else { self.lost }
    }
}

/// The vnodes that are not served because they lost records that no replica can restore.
#[derive(Debug)]
pub(crate) struct DamagedVnodes {
    any: AtomicBool,
    vnodes: Box<[AtomicBool]>,
}

impl DamagedVnodes {
    pub(crate) fn new(vnodes: u16) -> DamagedVnodes {
        let vnodes = (0..vnodes).map(|_| AtomicBool::new(false)).collect();
        DamagedVnodes { any: AtomicBool::new(false), vnodes }
    }

    pub(crate) fn add(&self, vnode: VnodeId) {
        self.vnodes[vnode.index()].store(true, Ordering::Release);
        self.any.store(true, Ordering::Release);
    }

    /// Whether any vnode is not served.
    pub(crate) fn any(&self) -> bool {
        self.any.load(Ordering::Acquire)
    }

    /// Whether `vnode` is not served.
    pub(crate) fn contains(&self, vnode: VnodeId) -> bool {
        self.any() && self.vnodes[vnode.index()].load(Ordering::Acquire)
    }

    pub(super) fn count(&self) -> usize {
        self.vnodes.iter().filter(|vnode| vnode.load(Ordering::Acquire)).count()
    }
}

/// One period in which the WAL is not writable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LogOutage(u64);

/// Counts the beginnings and ends of such periods, so it is odd during one.
#[derive(Debug, Default)]
pub(crate) struct LogOutages(AtomicU64);

impl LogOutages {
    pub(crate) fn begin(&self) {
        self.0.fetch_or(1, Ordering::AcqRel);
    }

    pub(crate) fn end(&self, outage: LogOutage) {
        self.0.fetch_max(outage.0 + 1, Ordering::AcqRel);
    }

    pub(crate) fn current(&self) -> Option<LogOutage> {
        let count = self.0.load(Ordering::Acquire);
        (count % 2 == 1).then_some(LogOutage(count))
    }

    /// Whether a link that has announced this outage may acknowledge writes that are not stored.
    /// Before it and after it, the peer counts on them.
    pub(crate) fn may_drop_writes(&self, announced: Option<LogOutage>) -> bool {
        announced.is_some() && announced == self.current()
    }
}

impl Engine {
    /// The number of vnodes that are not served because their WAL lost records.
    pub(crate) fn vnodes_damaged(&self) -> usize {
        self.damaged.count()
    }

    /// The keys whose values this node has found unreadable, and has not restored.
    pub(crate) fn unreadable_keys(&self) -> Vec<Vec<u8>> {
        let groups = self.attached();
        let stores = groups.iter().map(|group| &group.store).chain([&self.store]);
        stores.flat_map(|store| store.damage.keys()).map(|(_, key)| key).collect()
    }

    /// Whether replicated writes are currently not stored.
    pub(crate) fn is_ignoring_changes(&self) -> bool {
        self.log_outages.current().is_some()
    }
}
