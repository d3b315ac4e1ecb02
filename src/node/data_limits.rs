//! Applies `maxmemory`, `maxdisk` and the eviction policies: measures the node's stores, and gives
//! each the limit above which its executor evicts.

mod agreed_settings;
mod disk_reserve;
mod eviction_wait;
mod reported_settings;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use kvorum_base::eviction_policy::{EvictionOrder, EvictionPolicy};
use kvorum_base::id::{NodeId, VnodeId};
use kvorum_coordinator::data_limits::{DataLimits, head_start};
use kvorum_coordinator::proofs::Proofs;
use kvorum_linear::replica::GroupRoute;
use kvorum_membership::member_settings::{MemberSettings, higher_limit, is_clearly_lower};
use kvorum_membership::usage::MemberUsage;
use kvorum_ring::topology::Topology;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::task::yield_now;
use kvorum_storage::store::Store;
use kvorum_storage::store::eviction::{EvictionLimit, StoreSize};

use super::common::batch::Batch;
use crate::cluster::Cluster;
use crate::common::clock;
use crate::engine::Engine;
use crate::repair::RepairService;
use crate::repair::expiry_guard::ExpiryGuard;
use crate::repair::gc_watermark::GcService;
use crate::request::Executor;
use agreed_settings::{AgreedSettings, SettingsInForce};
use eviction_wait::{DataSample, EvictionWait};

/// Tombstones that cannot be purged without an absent member may take this part of the memory
/// limit. Then eviction stops: it would only replace the remaining keys by tombstones.
const TOMBSTONES_DIVISOR: u64 = 4;

/// An excess of more keys than this is evicted in the background, as after a limit is lowered.
const BACKLOG_KEYS_MIN: usize = 1_024;

/// Keeps the node's stores within the limits that the members agree on.
pub struct DataLimiter {
    engine: Arc<Engine>,
    cluster: Arc<Cluster>,
    executor: Arc<Executor>,
    gc: Arc<GcService>,
    expiry: Arc<ExpiryGuard>,
    eviction_wait: Mutex<Option<EvictionWait>>,
    /// Whether a `volatile-*` policy evicts keys, or soon will.
    evicts_by_ttl: AtomicBool,
    /// The most members that were unlinked at once, since this node last had all writes.
    absent_max: AtomicUsize,
    /// The settings of all members.
    pub settings: AgreedSettings,
    /// Whether the node holds too much, and has no key left that it may evict itself.
    pub(super) needs_peer_eviction: AtomicBool,
}

impl DataLimiter {
    pub(super) fn new(executor: &Arc<Executor>, repair: &RepairService) -> DataLimiter {
        DataLimiter {
            engine: executor.engine.clone(),
            cluster: executor.cluster.clone(),
            executor: executor.clone(),
            gc: repair.gc.clone(),
            expiry: repair.expiry.clone(),
            eviction_wait: Mutex::default(),
            evicts_by_ttl: AtomicBool::new(false),
            absent_max: AtomicUsize::new(0),
            settings: AgreedSettings::new(
                &executor.engine,
                &executor.cluster,
                &executor.replication,
            ),
            needs_peer_eviction: AtomicBool::new(false),
        }
    }

    /// The memory and disk that a member last reported to use, and its limits.
    pub(crate) fn usage_of(&self, node: NodeId) -> MemberUsage {
        match self.cluster.gossip_view(node, self.cluster.monotonic_now()) {
            Some(view) => view.report.and_then(|report| report.fullness).unwrap_or_default(),
            None => self.engine.usage(),
        }
    }

    /// Sets this node's own values, and the default keyspace's `policy` on all nodes, if there is one.
    pub fn set_own_settings(&self, own: MemberSettings, policy: Option<EvictionPolicy>) {
        self.settings.set_own(own, policy);
        self.poll_data_limits();
    }

    /// A node that is full only because its `maxmemory` is below the others' would reject writes that
    /// they can take. So it coordinates only what no other node can, until the limit changes.
    fn poll_undersized(&self, own: u64, agreed: u64) {
        let is_undersized = &self.cluster.is_undersized;
        let was = is_undersized.load(Ordering::Acquire);
        let (groups, engine) = (self.engine.attached(), &self.engine);
        let has_refused = |it: &&Arc<Engine>| it.has_refused_value.swap(false, Ordering::Relaxed);
        let refusals = groups.iter().chain([engine]).filter(has_refused).count();
        let has_full_store = || groups.iter().chain([engine]).any(|it| it.store.is_full());
        let is_full = || has_full_store() || engine.indexes.lacks_room() || refusals > 0;
        let is = is_clearly_lower(own, agreed) && (was || is_full());
        if is_undersized.swap(is, Ordering::AcqRel) != is {
            self.cluster.update_local_state(&self.engine);
            self.executor.replication.broadcast_status(&self.engine);
        }
    }

    /// Measures the data and updates the stores' limits. Call periodically.
    pub(crate) fn poll_data_limits(&self) {
        let SettingsInForce { limits, policy, can_evict, own_maxdisk } =
            self.settings.poll_in_force();
        // The node must store what the others accept, or one low `maxdisk` would stop all writes.
        self.engine.set_data_limits(higher_limit(own_maxdisk, limits.disk), policy);
        if self.engine.is_loading() {
            return;
        }
        let (own, topology) = (self.engine.data_limits(), self.cluster.topology());
        self.executor.replication.maxmemory.store(own.memory, Ordering::Relaxed);
        self.poll_undersized(own.memory, limits.memory);
        self.engine.space_changed.notify_one();
        self.poll_replica_space(limits.disk > 0);
        let groups = self.engine.attached();
        let engines = groups.iter().chain([&self.engine]);
        let stores: Vec<&Arc<Store>> = engines.map(|engine| engine.store()).collect();
        Store::share_disk(&stores, own.disk);
        let least = [limits.memory, limits.disk].into_iter().filter(|&limit| limit > 0).min();
        stores.iter().for_each(|store| store.limit_value_size(least.map(|limit| limit as usize)));
        let of_keyspaces = topology.keyspaces().all().iter().filter_map(|one| one.policy);
        let policies: Vec<_> = of_keyspaces.chain([policy]).collect();
        let evicts =
            can_evict && limits != DataLimits::default() && policies.iter().any(|one| one.evicts());
        let is_cache = evicts && !limits.spills();
        self.engine.limit_indexes(is_cache);
        if own.memory == 0 {
            stores.iter().for_each(|store| store.track_accesses_without_budget(evicts));
        }
        if !evicts && limits.disk == 0 {
            for store in stores {
                store.set_eviction_limit(None);
                store.set_over_disk_limit(false);
                store.track_accesses(None, true);
            }
            self.needs_peer_eviction.store(false, Ordering::Relaxed);
            self.poll_eviction_wait(false, false, limits);
            self.evicts_by_ttl.store(false, Ordering::Relaxed);
            self.update_unseen_evictions();
            return;
        }

        let spills = limits.spills();
        let sizes: Vec<StoreSize> = stores.iter().map(|store| store.measure(spills)).collect();
        let total = |part: fn(&StoreSize) -> usize| sizes.iter().map(part).sum::<usize>() as u64;
        let (memory, log) = (total(|size| size.memory), total(|size| size.log));
        let of_indexes = if is_cache { self.engine.indexes.used() as u64 } else { 0 };
        // An evicted key takes its part of the indexes along.
        let keys_share = 1.0 - of_indexes as f64 / (memory + of_indexes).max(1) as f64;
        let memory = memory + of_indexes;
        let paged = stores.iter().map(|store| store.page_stats().0).sum();
        // Which keys stay in memory depends on the node's own limit. With another one than the
        // others, it cannot tell whether they have room.
        let differs = is_clearly_lower(own.memory, limits.memory)
            || is_clearly_lower(limits.memory, own.memory);
        let room = if spills && differs { 0 } else { limits.memory };
        let (memory_max, log_max) = DataLimits { memory: room, ..limits }
            .eviction_thresholds(paged, self.head_start(&topology));
        let is_near = memory > memory_max / 4 * 3 || log > log_max / 4 * 3;
        self.engine.is_near_eviction.store(is_near, Ordering::Relaxed);
        let is_stalled = limits.memory > 0
            && total(|size| size.tombstones) > limits.memory / TOMBSTONES_DIVISOR
            && !self.gc.can_purge_without_all_members()
            && (self
                .cluster
                .peers()
                .any(|peer| !self.cluster.routes.reachability(peer).is_linked())
                || self.gc.tombstone_backlog().is_some());
        let has_excess = memory > memory_max || log > log_max;
        let depends_on_ttls = evicts && policies.iter().any(|it| it.order(true) != it.order(false));
        let awaits_proof = self.poll_eviction_wait(depends_on_ttls, has_excess, limits);
        self.evicts_by_ttl.store(depends_on_ttls && is_near, Ordering::Relaxed);
        self.update_unseen_evictions();
        let must_evict = evicts && !is_stalled && !awaits_proof && has_excess;
        self.needs_peer_eviction.store(must_evict && self.is_out_of_victims(), Ordering::Relaxed);
        let has_order = |order| policies.iter().any(|policy| policy.order(true) == Some(order));
        let (has_lru, has_lfu) = (has_order(EvictionOrder::Lru), has_order(EvictionOrder::Lfu));
        let parts = self.eviction_parts(&stores, &sizes);
        for ((store, size), part) in stores.iter().zip(&sizes).zip(parts) {
            let [memory_excess, log_excess] =
                [(memory, memory_max, part * keys_share), (log, log_max, part)].map(
                    |(used, max, part)| (used.saturating_sub(max) as f64 * part).ceil() as usize,
                );
            let room = memory_max.saturating_sub(memory) as usize;
            let memory = (size.memory + room).saturating_sub(memory_excess);
            let limit = EvictionLimit { memory, spills, log_excess };
            // A group's leader needs its majority anyway.
            let is_paused =
                Arc::ptr_eq(store, self.engine.store()) && (awaits_proof || self.is_cut_off());
            store.set_eviction_limit((evicts && !is_stalled && !is_paused).then_some(limit));
            let is_many =
                |excess: usize, all: usize| excess > all / size.keys.max(1) * BACKLOG_KEYS_MIN;
            // Growth of the log shows only here, so at `maxdisk` the batches must pay for all of it.
            let is_at_maxdisk = spills && log_excess > 0;
            store.set_eviction_backlog(
                !is_at_maxdisk
                    && (is_many(memory_excess, size.memory) || is_many(log_excess, size.log)),
            );
            if store.has_eviction_backlog() {
                self.engine.idle.record_activity();
            }
            store.set_over_disk_limit(limits.exceeds_disk(log, paged));
            store.track_accesses((has_lru || has_lfu).then_some(size.keys), !has_lru || has_lfu);
        }
    }

    /// Tells the store of which vnodes an absent replica may have evicted keys that are still here.
    /// Where W absent members may have acknowledged a write, a PERSIST that rewrote the value could
    /// overwrite that.
    pub(crate) fn update_unseen_evictions(&self) {
        let cluster = &self.cluster;
        let lacks_proof = |vnode: VnodeId| !cluster.can_serve(vnode, Proofs::FOR_TTL);
        let absent = cluster.peers().filter(|&it| !cluster.routes.reachability(it).is_linked());
        let absent = absent.count();
        if self.absent_max.fetch_max(absent, Ordering::Relaxed) > absent
            && !cluster.replica_vnodes().any(lacks_proof)
        {
            self.absent_max.store(absent, Ordering::Relaxed);
        }
        let absent_max = self.absent_max.load(Ordering::Relaxed).max(1);
        let is_in_doubt = |&vnode: &VnodeId| {
            lacks_proof(vnode)
                && usize::from(cluster.strictest_at(vnode).w_min()) > absent_max
                && !cluster.routes.is_home_any(vnode)
        };
        let vnodes = self.evicts_by_ttl.load(Ordering::Relaxed).then(|| cluster.replica_vnodes());
        self.engine
            .store
            .set_unseen_evictions(vnodes.into_iter().flatten().filter(is_in_doubt).collect());
    }

    /// Whether eviction from the node's own store [waits for a proof](eviction_wait). All policies
    /// wait together, or the keys of the others would be evicted in place of those with a TTL.
    fn poll_eviction_wait(
        &self,
        depends_on_ttls: bool,
        has_excess: bool,
        limits: DataLimits,
    ) -> bool {
        let lacks_proof = depends_on_ttls && self.expiry.may_miss_ttl_changes();
        let is_split =
            || self.cluster.replica_vnodes().any(|it| self.cluster.may_have_second_coordinator(it));
        let scheduler = &self.executor.router.scheduler;
        scheduler.must_check_victims.store(lacks_proof && is_split(), Ordering::Relaxed);
        if !lacks_proof {
            *self.eviction_wait.lock() = None;
            return false;
        }
        let (store, now) = (&self.engine.store, self.cluster.monotonic_now());
        let data = DataSample {
            size: store.stored(|_| true),
            has_excess,
            is_full: self.expiry.is_near_maxdisk(limits.disk) || !store.has_capacity(clock::now()),
            evicted: self.executor.metrics.evicted_keys.value(),
        };
        let mut wait = self.eviction_wait.lock();
        let wait = wait.get_or_insert_with(|| EvictionWait::new(now, data));
        let must_wait = wait.on_sample(data);
        let unproven = wait.take_unproven(now, data);
        if unproven > 0 {
            self.expiry.record_unproven(unproven);
        }
        must_wait
    }

    /// Evicts for the peers that ask for it. Groups do so in their own tasks, which may be idle.
    pub(crate) async fn evict_for_full_peers(&self, batch: &mut Batch) {
        let (scheduler, groups) = (&self.executor.router.scheduler, &self.executor.groups);
        if let Some(excess) = scheduler.poll_peer_excess() {
            for step in excess.steps() {
                self.executor.evict_for_peers(batch, &step).await;
                // An eviction that is not committed is repeated after a restart.
                let _ = self.executor.commit_batch(batch).await;
                yield_now().await;
                self.executor.begin(batch);
            }
        }
        if self.engine.store.has_eviction_limit() && !self.cluster.vnodes_of_full_peers().is_empty()
        {
            groups.all().iter().for_each(|group| group.queue.wake.notify_one());
        }
    }

    /// Whether this node evicts from some stores, and none of them has a victim.
    fn is_out_of_victims(&self) -> bool {
        let coordinates =
            self.cluster.vnodes().any(|vnode| self.executor.router.scheduler.evicts_from(vnode));
        let led = self.executor.groups.all().into_iter();
        let led = led.filter(|it| it.route() == GroupRoute::Serve).filter_map(|it| it.scheduler());
        let mut all = coordinates
            .then(|| self.executor.router.scheduler.clone())
            .into_iter()
            .chain(led)
            .peekable();
        all.peek().is_some() && all.all(|it| it.engine.store.is_out_of_victims())
    }

    /// The part of the node's excess that each store evicts. The shards divide it by their sizes,
    /// or each would evict all of it, and some would run empty.
    fn eviction_parts(&self, stores: &[&Arc<Store>], sizes: &[StoreSize]) -> Vec<f64> {
        let shards = self.executor.groups.all().into_iter().filter(|it| it.spec.shard.is_some());
        let shards: Vec<_> = shards.filter_map(|shard| shard.scheduler()).collect();
        let size_of_shard = |(store, size): (&&Arc<Store>, &StoreSize)| {
            shards.iter().any(|it| Arc::ptr_eq(it.engine.store(), store)).then_some(size.log as f64)
        };
        let sizes: Vec<_> = stores.iter().zip(sizes).map(size_of_shard).collect();
        let total = sizes.iter().flatten().sum::<f64>().max(1.0);
        sizes.into_iter().map(|size| size.map_or(1.0, |size| size / total)).collect()
    }

    /// Whether this node has vnodes, and reaches fewer than W replicas of each.
    fn is_cut_off(&self) -> bool {
        let scheduler = &self.executor.router.scheduler;
        let mut vnodes = self.cluster.replica_vnodes().peekable();
        vnodes.peek().is_some() && !vnodes.any(|vnode| scheduler.reaches_write_quorum(vnode))
    }

    fn head_start(&self, topology: &Topology) -> f64 {
        let is_main = |vnode: &VnodeId| vnode.0 < topology.main_vnodes();
        let stored = topology.vnodes_of(self.cluster.id()).filter(is_main);
        let of = |vnode| {
            (
                self.engine.store.counts(vnode).stored,
                self.executor.router.scheduler.evicts_from(vnode),
            )
        };
        head_start(&stored.map(of).collect::<Vec<_>>())
    }
}
