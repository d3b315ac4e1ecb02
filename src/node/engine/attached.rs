//! The engines of the node's `linear` groups. Each has its own store and WAL, but they share
//! `maxmemory` with the node's engine.
//!
//! Each store may use what the others leave, and at least an equal share. So when one grows, the
//! larger ones spill.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use kvorum_base::time::UnixMs;
use kvorum_runtime::warn;
use kvorum_storage::compaction::snapshot::snapshot_group_log;
use kvorum_storage::load::deferred::replay_deferred;
use kvorum_storage::load::{RecoveryReport, recover};
use kvorum_storage::node_state::LastShutdown;

use super::Engine;
use super::maintenance::resident_bytes;
use crate::common::clock;

impl Engine {
    /// Adds the engine of a group, before it is loaded.
    pub(crate) fn attach(&self, group: &Arc<Engine>) {
        group.set_maxmemory(self.budget.load(Ordering::Relaxed));
        group.set_data_limits(self.data_limits().disk, self.eviction_policy());
        group.store.damage.set_repairer(&self.damage_found);
        self.attached.write().push(group.clone());
        self.share_memory(resident_bytes());
    }

    pub(crate) fn detach(&self, group: &Arc<Engine>) {
        self.attached.write().retain(|other| !Arc::ptr_eq(other, group));
        self.share_memory(resident_bytes());
    }

    /// The engines of the groups.
    pub(crate) fn attached(&self) -> Vec<Arc<Engine>> {
        self.attached.read().clone()
    }

    /// Whether the engine of a group is still in use. It is detached before its WAL is changed for a
    /// reload.
    pub(crate) fn is_attached(&self, group: &Arc<Engine>) -> bool {
        self.attached.read().iter().any(|other| Arc::ptr_eq(other, group))
    }

    /// Has compaction look at the WAL.
    pub(crate) fn wake_compaction(&self) {
        self.maintenance.compaction().wake_if_idle();
    }

    /// Writes the WAL of this group to the new directory `into`. Blocks on the disk.
    pub(crate) fn snapshot_group(&self, into: &Path) -> io::Result<()> {
        let log = self.log.as_ref().expect("a group has a WAL");
        snapshot_group_log(log, self.maintenance.compaction(), into)
    }

    /// Bytes that count against `maxmemory`, in all stores and indexes.
    pub(super) fn total_used(&self) -> u64 {
        let of_groups: usize = self.attached().iter().map(|group| group.store.used()).sum();
        (self.store.used() + of_groups + self.indexes.used()) as u64
    }

    /// Divides `maxmemory` among the stores, and tells each how much of the process's memory the
    /// others do not account for.
    pub(super) fn share_memory(&self, resident: u64) {
        let limit = self.budget.load(Ordering::Relaxed) as usize;
        if limit == 0 {
            return;
        }
        let (attached, indexes) = (self.attached(), self.indexes.used());
        let (limit, resident) =
            (limit.saturating_sub(indexes).max(limit / 4), resident.saturating_sub(indexes as u64));
        let stores = attached.iter().map(|group| &group.store).chain([&self.store]);
        let used: usize = stores.clone().map(|store| store.used()).sum();
        for store in stores {
            let of_others = used.saturating_sub(store.used());
            store.resize_budget(
                limit.saturating_sub(of_others).max(limit / (attached.len() + 1)).max(1),
            );
            store.record_resident(resident.saturating_sub(of_others as u64));
        }
    }

    /// Replays a group's WAL into memory and opens it for writing. Blocks until done.
    ///
    /// # Errors
    /// The disk failed, or the WAL is corrupt (`InvalidData`).
    pub(crate) fn load_group(
        &self,
        last_shutdown: LastShutdown,
        accepts_damage: bool,
    ) -> io::Result<()> {
        let log = self.log.as_ref().expect("a group has a WAL");
        let check = |report: &RecoveryReport| {
            let damage = report.corruptions.first().filter(|_| !accepts_damage);
            damage.map_or(Ok(()), |it| Err(io::Error::new(ErrorKind::InvalidData, it.to_string())))
        };
        let mut report = recover(log, &self.store, last_shutdown, &self.progress)?;
        check(&report)?;
        // It holds a weak reference, so that a store that is reloaded can be freed.
        let store = Arc::downgrade(&self.store);
        log.set_ceiling_source(move || {
            store.upgrade().map(|store| store.ceiling()).unwrap_or_default()
        });
        log.start(report.hlc_max)?;
        replay_deferred(log, &self.store, &mut report)?;
        check(&report)?;
        if !report.corruptions.is_empty() {
            self.record_accepted_loss();
        }
        self.store.finish_replay();
        self.store.spill_if_needed(UnixMs(0));
        self.loading.store(false, Ordering::Release);
        self.begin_compaction()
    }

    /// Keeps an export from passing this loss of keys on to its target.
    pub(crate) fn record_accepted_loss(&self) {
        if let Err(why) = self.node_state.persist_last_accepted_loss(clock::now()) {
            warn!(%why, "cannot record the accepted loss; an export will not stop for it");
        }
    }
}
