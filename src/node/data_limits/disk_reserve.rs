//! Keeps the [reserve](kvorum_storage::log::space_reserve) of the disks without which no write has
//! its W copies. While enough others have space, a replica uses its own up, and steps down.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use kvorum_base::id::{MemberIndex, NodeId, VnodeId};
use kvorum_membership::usage::ResourceUsage;
use kvorum_runtime::{info, warn};
use kvorum_storage::log::disk::DiskSpace;
use kvorum_storage::log::space_reserve::{TIGHT_FREE_MAX, is_low};

use super::DataLimiter;
use crate::common::clock::now;

impl DataLimiter {
    /// Measures the disk on each tick, and whenever a log takes more of it.
    pub(crate) async fn disk_reserve_loop(&self) {
        loop {
            self.engine.space_changed.notified().await;
            self.poll_disk_reserve();
        }
    }

    /// Decides whether this node coordinates writes that add data, and deletes.
    fn poll_disk_reserve(&self) {
        let (routes, groups) = (&self.cluster.routes, self.engine.attached());
        let logs = || groups.iter().chain([&self.engine]).filter_map(|engine| engine.log.as_ref());
        let Some(own) = &self.engine.log else { return };
        let bytes = logs().flat_map(|log| (0..log.lanes()).map(|lane| log.lane_bytes(lane))).sum();
        let was_low = routes.is_low_on_space(routes.me());
        let DiskSpace { used, free } = own.disk().space(own.dir()).unwrap_or_default();
        let stores = || groups.iter().chain([&self.engine]).map(|it| &it.store);
        // No key is larger than the logs.
        let for_copy = (free < 2 * bytes)
            .then(|| stores().map(|it| it.compaction_headroom(free + bytes)).max())
            .flatten();
        let for_pages: u64 = stores().map(|it| it.page_file_headroom()).sum();
        let headroom = free.min(for_copy.unwrap_or(0) + for_pages);
        let space = DiskSpace { used: used + headroom, free: free - headroom };
        let is_low = is_low(space, bytes, was_low);
        self.poll_checkpoint_space(space, bytes);
        for log in logs() {
            log.record_space(space, is_low);
            log.set_space_watcher(&self.engine.space_changed);
        }
        if is_low != was_low {
            match is_low {
                true => warn!("the disk is nearly full; the rest is kept for deletes if need be"),
                false => info!("the disk has space again"),
            }
        }
        let awaits = is_low && logs().any(|log| log.awaits_compaction(space, bytes));
        if is_low != was_low || awaits != routes.awaits_compaction(routes.me()) {
            routes.set_low_on_space(routes.me(), is_low);
            routes.set_awaits_compaction(routes.me(), awaits);
            self.executor.replication.broadcast_status(&self.engine);
        }
        let is_any_low = routes.all_members().any(|member| routes.is_low_on_space(member));
        let needs_one =
            is_any_low && self.cluster.replica_vnodes().any(|it| self.needs_full_disk(it));
        self.engine.needs_full_disk.store(needs_one, Ordering::Relaxed);
        let is_linked = |it| it == routes.me() || routes.reachability(it).is_linked();
        let awaits = routes.all_members().any(|it| routes.awaits_compaction(it) && is_linked(it));
        for engine in groups.iter().chain([&self.engine]) {
            engine.awaits_compaction.store(awaits, Ordering::Relaxed);
            engine.groups_on_disk.store(groups.len(), Ordering::Relaxed);
            if is_low && (awaits || !was_low) {
                // A group's driver would notice it only at its next tick.
                let is_group = !Arc::ptr_eq(engine, &self.engine);
                engine.needs_full_disk.fetch_or(is_group, Ordering::Relaxed);
                engine.wake_compaction();
            }
        }
    }

    /// Checkpoints only save time, so they take neither what `maxdisk` keeps for the data, nor the
    /// reserve of a disk with logs of `log_bytes`.
    fn poll_checkpoint_space(&self, DiskSpace { used, free }: DiskSpace, log_bytes: u64) {
        let groups = self.engine.attached();
        let stores = || groups.iter().chain([&self.engine]).map(|it| &it.store);
        let spaces = stores().map(|store| store.checkpoint_space());
        let (taken, needed) = spaces.fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
        let (more, maxdisk) =
            (needed.saturating_sub(taken).min(free), self.engine.data_limits().disk);
        let lacks_space = needed > 0
            && (is_low(DiskSpace { used: used + more, free: free - more }, log_bytes, true)
                || maxdisk > 0 && self.engine.disk_claim() + needed > maxdisk);
        stores().for_each(|store| store.set_has_checkpoint_space(!lacks_space));
    }

    /// Tells each log how large a write its replicas can store. A frame that they cannot would hold up
    /// all later writes, also deletes.
    pub(super) fn poll_replica_space(&self, has_maxdisk: bool) {
        let routes = &self.cluster.routes;
        let tight_space_of = |peer| {
            let node = routes.node(peer);
            let report = self.cluster.gossip_view(node, self.cluster.monotonic_now())?.report?;
            let ResourceUsage { used, limit } = report.fullness?.disk;
            let of_usage = (limit > 0 && !has_maxdisk).then(|| limit.saturating_sub(used));
            let free = report.disk_free.or(of_usage)?;
            (free < 2 * TIGHT_FREE_MAX).then_some((node, free))
        };
        let free = BTreeMap::from_iter(self.cluster.peers().filter_map(tight_space_of));
        let is_linked_peer = |peer| peer != routes.me() && routes.reachability(peer).is_linked();
        let free_on = |mut replicas: Vec<NodeId>, copies: usize| {
            replicas.retain(|&node| routes.index(node).is_some_and(is_linked_peer));
            let free_of = |node: &NodeId| free.get(node).copied().unwrap_or(u64::MAX);
            replicas.sort_by_key(|node| Reverse(free_of(node)));
            copies.checked_sub(2).and_then(|nth| replicas.get(nth)).map_or(u64::MAX, free_of)
        };
        let is_own = |&vnode: &VnodeId| {
            routes.route(vnode).coordinator == Some(routes.me())
                && !self.executor.groups.contains(vnode)
        };
        let of_vnode = |vnode| {
            // A fallback replica only takes the place of one that is known to store nothing.
            let is_out = |&it: &MemberIndex| {
                it != routes.me() && (!is_linked_peer(it) || routes.is_log_failing(it))
            };
            let out = routes.replicas(vnode).iter().filter(|it| is_out(it)).count();
            let replicas = routes.replicas(vnode).iter().map(|&it| routes.node(it));
            let w = self.cluster.strictest_at(vnode).w_min();
            free_on(
                replicas.chain(routes.fallbacks(vnode).into_iter().take(out)).collect(),
                w.into(),
            )
        };
        let vnodes = self.cluster.replica_vnodes().take_while(|_| !free.is_empty());
        let least = vnodes.filter(is_own).map(of_vnode).min().unwrap_or(u64::MAX);
        self.engine.log.iter().for_each(|log| log.record_replica_space(least, now()));
        for group in self.executor.groups.all() {
            let Some(log) = group.scheduler().and_then(|it| it.engine.log.clone()) else {
                continue;
            };
            let voters = Vec::from_iter(self.cluster.topology().planned_replicas(&group.spec));
            let majority = voters.len() / 2 + 1;
            log.record_replica_space(free_on(voters, majority), now());
        }
    }

    /// Whether this node coordinates `vnode`, and only with a disk that is low on space.
    fn needs_full_disk(&self, vnode: VnodeId) -> bool {
        let routes = &self.cluster.routes;
        if routes.route(vnode).coordinator != Some(routes.me())
            || self.executor.groups.contains(vnode)
        {
            return false;
        }
        let replicas = routes.replicas(vnode);
        let can_write = |&it: &MemberIndex| {
            it == routes.me() || routes.reachability(it).is_linked() && !routes.is_log_failing(it)
        };
        let fallbacks = routes.fallbacks(vnode);
        let fallbacks = fallbacks.iter().filter_map(|&node| routes.index(node));
        let writable = replicas.iter().copied().chain(fallbacks).filter(can_write);
        let (low, others): (Vec<_>, Vec<_>) = writable.partition(|&it| routes.is_low_on_space(it));
        let w = usize::from(self.cluster.strictest_at(vnode).w_min()).min(replicas.len());
        !low.is_empty() && others.len() < w
    }
}
