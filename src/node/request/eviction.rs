//! Eviction by the coordinator: an evicted key is deleted by an ordinary, replicated write.
//!
//! A replica must not drop keys by itself: anti-entropy would restore them, or delete them
//! everywhere. Each batch evicts before it commits, so the clients that add data pay for it. A
//! timer evicts for the replicas that are full although their coordinators are not. A backlog
//! that no batch has caused is evicted in short steps, between which clients are served. So is
//! everything while victims need a [check](Executor::check_ttls), because that takes a round trip.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::common::batch::Batch;
use kvorum_base::eviction_policy::EvictionPolicy;
use kvorum_base::id::VnodeId;
use kvorum_ring::database::name_of;
use kvorum_runtime::time::sleep;
use kvorum_storage::store::eviction::{EvictOutcome, PolicyLookup, Victim};

use super::Executor;
use super::scheduler::Scheduler;

/// Victims per batch. Later batches and the node's timer do the rest.
const VICTIMS_MAX: usize = 4_096;

/// Victims per step of a backlog: about a millisecond of work. A client may wait for the steps of
/// several tasks.
const BACKLOG_STEP: usize = 64;

/// Samples of victims that share the round trip of a check.
const SAMPLES_PER_CHECK: usize = 8;

/// Victims per batch, normally and if eviction is urgent: after a client's write, and otherwise.
const WRITER_STEPS: (usize, usize) = (256, VICTIMS_MAX);
const BYSTANDER_STEPS: (usize, usize) = (16, 256);

/// The pause between two such steps, and between two checks for a backlog.
const STEP_PAUSE: Duration = Duration::from_millis(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The keys to evict so that full peers get room.
pub(crate) struct PeerExcess {
    vnodes: Vec<VnodeId>,
    key_count: usize,
}

impl PeerExcess {
    /// Divides it into steps, between which clients can be served.
    pub(crate) fn steps(&self) -> impl Iterator<Item = PeerExcess> {
        (0..self.key_count.min(VICTIMS_MAX)).step_by(BACKLOG_STEP).map(|done| PeerExcess {
            vnodes: self.vnodes.clone(),
            key_count: BACKLOG_STEP.min(self.key_count - done),
        })
    }
}

impl Executor {
    /// Evicts the backlogs of the node's own store, forever.
    pub(crate) async fn eviction_loop(&self) {
        let (mut batch, mut has_evicted) = (self.batch(), false);
        let (scheduler, store) = (&self.router.scheduler, &self.engine.store);
        loop {
            let is_busy = has_evicted || scheduler.checks_victims();
            sleep(if is_busy { STEP_PAUSE } else { POLL_INTERVAL }).await;
            self.engine.idle.wait().await;
            has_evicted = false;
            if scheduler.checks_victims() && store.needs_eviction() {
                self.begin(&mut batch);
                let vnodes = Vec::from_iter(self.cluster.vnodes());
                self.evict_checked(&mut batch, &vnodes, &mut || store.exceeds_eviction_limit())
                    .await;
            } else if store.has_eviction_backlog() {
                self.begin(&mut batch);
                has_evicted = scheduler.evict_backlog(&mut batch);
            } else {
                continue;
            }
            // An eviction that is not committed is repeated after a restart.
            let _ = self.commit_batch(&mut batch).await;
        }
    }

    /// Evicts `excess` from the node's own store, as far as the policies allow.
    pub(crate) async fn evict_for_peers(&self, batch: &mut Batch, excess: &PeerExcess) {
        let (scheduler, mut left) = (&self.router.scheduler, 0..excess.key_count);
        match scheduler.checks_victims() {
            true => self.evict_checked(batch, &excess.vnodes, &mut || left.next().is_some()).await,
            false => scheduler.evict_for_peers(batch, excess),
        }
    }

    /// Checks some victims of `vnodes`, and evicts them while that `is_due`. One whose TTL the check
    /// has removed is spared.
    async fn evict_checked(
        &self,
        batch: &mut Batch,
        vnodes: &[VnodeId],
        is_due: &mut (dyn FnMut() -> bool + Send),
    ) {
        let (scheduler, store, now) = (&self.router.scheduler, &self.engine.store, batch.now);
        let vnodes = || vnodes.iter().copied().filter(|&it| scheduler.can_evict_from(it));
        let mut victims = scheduler.with_policies(|policy_of| {
            let sample = |_| store.choose_victims(vnodes(), now, policy_of, &mut batch.random);
            Vec::from_iter((0..SAMPLES_PER_CHECK).flat_map(sample))
        });
        match vnodes().next() {
            Some(_) => store.record_eviction_attempt(!victims.is_empty()),
            None => store.pause_eviction(),
        }
        let keys = victims.iter().flat_map(|&Victim { vnode, hash, .. }| {
            let names = store.read(vnode, now, |keys| keys.names_of(&[hash]));
            names.into_iter().map(move |name| (vnode, name))
        });
        if self.check_ttls(batch, Vec::from_iter(keys)).await {
            scheduler.evict_each(batch, |_, _| victims.pop().filter(|_| is_due()));
        }
    }
}

impl Scheduler {
    /// Evicts keys while the store holds too much. Returns whether it evicted any.
    #[inline]
    pub(crate) fn evict_if_needed(&self, batch: &mut Batch) -> bool {
        self.engine.store.needs_eviction() && self.evict(batch)
    }

    /// Data also grows by no batch's doing, as when a table grows or tombstones leave their buckets
    /// empty. So a batch evicts more than one step only if eviction is falling behind.
    fn evict(&self, batch: &mut Batch) -> bool {
        let (step, urgent_step) = if batch.has_writes { WRITER_STEPS } else { BYSTANDER_STEPS };
        // A client that only reads has added nothing, and its replies would wait for the WAL.
        if !batch.has_writes && batch.events.session.is_some() || self.checks_victims() {
            return false;
        }
        let mut counts = 0..urgent_step;
        self.evict_each(batch, |batch, policy_of| {
            let store = &self.engine.store;
            let exceeds = store.exceeds_eviction_limit()
                && store.exceeds_eviction_backlog()
                && (counts.next()? < step || store.is_eviction_urgent());
            exceeds.then(|| self.next_victim(batch, policy_of)).flatten()
        })
    }

    fn checks_victims(&self) -> bool {
        self.must_check_victims.load(Ordering::Relaxed)
    }

    /// Evicts one step of the store's backlog. Returns whether it evicted any key.
    pub(crate) fn evict_backlog(&self, batch: &mut Batch) -> bool {
        let mut left = BACKLOG_STEP;
        self.evict_each(batch, |batch, policy_of| {
            left = left.checked_sub(1).filter(|_| self.engine.store.has_eviction_backlog())?;
            self.next_victim(batch, policy_of)
        })
    }

    /// What this store must evict now for the node's peers. Call periodically.
    pub(crate) fn poll_peer_excess(&self) -> Option<PeerExcess> {
        let store = &self.engine.store;
        let shared = store.has_eviction_limit().then(|| self.cluster.vnodes_of_full_peers());
        let is_shared = |vnode: &VnodeId| shared.as_ref().is_some_and(|all| all.contains(vnode));
        let vnodes = self.cluster.vnodes().filter(is_shared);
        let vnodes: Vec<VnodeId> = vnodes.filter(|&vnode| self.can_evict_from(vnode)).collect();
        let keys = vnodes.iter().map(|&vnode| store.counts(vnode).live).sum();
        let key_count = self.peer_quota.lock().poll_excess(&vnodes, keys);
        (key_count > 0).then_some(PeerExcess { vnodes, key_count })
    }

    /// Evicts `excess`, as far as the policies allow.
    pub(crate) fn evict_for_peers(&self, batch: &mut Batch, excess: &PeerExcess) {
        let (store, mut left, mut victims) = (&self.engine.store, excess.key_count, Vec::new());
        self.evict_each(batch, |batch, policy_of| {
            left = left.checked_sub(1)?;
            if victims.is_empty() {
                let vnodes = excess.vnodes.iter().copied();
                victims = store.choose_victims(vnodes, batch.now, policy_of, &mut batch.random);
            }
            victims.pop()
        });
    }

    fn with_policies<T>(&self, act: impl FnOnce(PolicyLookup<'_>) -> T) -> T {
        let (topology, default) = (self.cluster.topology(), self.engine.eviction_policy());
        act(&|key| match self.local.is_key_locked(key) {
            true => EvictionPolicy::NoEviction,
            false => topology.keyspaces().policy_of(name_of(key)).unwrap_or(default),
        })
    }

    /// Evicts the victims that `next` yields. Returns whether it evicted any.
    fn evict_each(
        &self,
        batch: &mut Batch,
        mut next: impl FnMut(&mut Batch, PolicyLookup<'_>) -> Option<Victim>,
    ) -> bool {
        if self.engine.is_loading() || self.engine.disk_error().is_some() {
            return false;
        }
        batch.grace_guard.enter();
        // An eviction is not a write of the batch's client.
        let writer = (batch.events.forwarded.take(), batch.events.session.take());
        let mut evicted = 0;
        self.with_policies(|policy_of| {
            for _ in 0..VICTIMS_MAX {
                let Some(victim) = next(batch, policy_of) else { break };
                evicted += u64::from(self.evict_victim(batch, victim, policy_of));
            }
        });
        (batch.events.forwarded, batch.events.session) = writer;
        self.coordinator.metrics.evicted_keys.add(evicted);
        batch.evicted_count += evicted;
        evicted > 0
    }

    /// Whether this node decides which keys of `vnode` are evicted.
    pub(crate) fn evicts_from(&self, vnode: VnodeId) -> bool {
        if self.local.role.is_group() {
            return self.local.own_vnodes().contains(&vnode.0);
        }
        let routes = &self.cluster.routes;
        routes.route(vnode).coordinator == Some(routes.me())
            && routes.is_serving(vnode, routes.me())
    }

    /// Whether this node has links to W replicas of `vnode`, counting itself. Otherwise the others
    /// may be using and changing the keys without it.
    pub(crate) fn reaches_write_quorum(&self, vnode: VnodeId) -> bool {
        let routes = &self.cluster.routes;
        let replicas = routes.replicas(vnode);
        let linked = replicas.iter().filter(|&&peer| routes.reachability(peer).is_linked());
        linked.count() >= replicas.len().min(self.cluster.strictest_at(vnode).w_min().into())
    }

    fn can_evict_from(&self, vnode: VnodeId) -> bool {
        self.evicts_from(vnode) && (self.local.role.is_group() || self.reaches_write_quorum(vnode))
    }

    fn next_victim(&self, batch: &mut Batch, policy_of: PolicyLookup<'_>) -> Option<Victim> {
        if let Some(victim) = self.victims.lock().pop() {
            return Some(victim);
        }
        let mut vnodes =
            self.cluster.vnodes().filter(|&vnode| self.can_evict_from(vnode)).peekable();
        if vnodes.peek().is_none() {
            self.engine.store.pause_eviction();
            return None;
        }
        let mut chosen =
            self.engine.store.choose_victims(vnodes, batch.now, policy_of, &mut batch.random);
        let first = chosen.pop();
        self.engine.store.record_eviction_attempt(first.is_some());
        self.victims.lock().extend(chosen);
        first
    }

    /// Deletes a victim and replicates the delete. Returns `false` if it was spared.
    fn evict_victim(&self, batch: &mut Batch, victim: Victim, policy_of: PolicyLookup<'_>) -> bool {
        let (store, vnode) = (&self.engine.store, victim.vnode);
        if !self.can_evict_from(vnode) || store.is_held_by_script(vnode) {
            return false;
        }
        let attempt = |batch: &mut Batch| {
            batch.records.clear();
            let out = &mut batch.records.bytes;
            store.write(vnode, batch.now, |keys| keys.evict(victim, policy_of, store.actor(), out))
        };
        let outcome = match attempt(batch) {
            EvictOutcome::Cold(key) => {
                self.local.load_for_delete(batch, vnode, &[key]);
                attempt(batch)
            }
            outcome => outcome,
        };
        let EvictOutcome::Evicted(key) = outcome else { return false };
        batch.records.end_record();
        batch.events.on_evicted(&key);
        self.engine.require_commit(batch, vnode);
        if self.local.role.has_peers() {
            self.coordinator.replicate(batch, vnode, &[], None, 1);
        }
        true
    }
}
