//! Tombstone garbage collection: agrees on each vnode's GC watermark and purges the tombstones
//! below it.
//!
//! ```text
//!  each poll ──► a candidate is due: no more writes at or below it
//!                all earlier writes are in the streams: promised ─┐ sent to
//!                no sync is pending: confirmed ───────────────────┘ the peers
//!                the watermark rises: the store purges what is below it
//! ```
//!
//! The protocol is in `anti_entropy::gc_watermark`, the purge in `storage::store::gc_watermark`. A
//! cluster without deletes sends no messages.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::error;

use crate::anti_entropy::exchange::ExchangeOutcome;
use crate::anti_entropy::gc_watermark::{GcWatermarks, WatermarkMessage};
use crate::anti_entropy::pending_sync::{PendingSync, SyncSeq};
use crate::base::id::{MemberIndex, NodeId, VnodeId};
use crate::base::time::{Hlc, UnixMs};
use crate::node::cluster::Cluster;
use crate::node::common::batch::Batch;
use crate::node::common::clock;
use crate::node::common::grace_period::GraceToken;
use crate::peer::message::Message;
use crate::ring::topology::MEMBERS_MAX;
use crate::storage::store::gc_watermark::SLICE_MS;
use crate::storage::store::merge::MergeOutcome;
use crate::value::entry::Entry;
use crate::value::record::{Record, encode_full_state};

use super::RepairService;
use super::absent_peers::join_node_names;

/// Milliseconds between two watermark candidates; roughly the lifetime of a tombstone.
const CANDIDATE_INTERVAL_MS: u64 = 2_048;

/// Interval between checks whether a watermark can rise.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The time over which the purges of all vnodes are spread: almost until the next watermark,
/// because an even load affects clients least.
const PURGE_SPREAD: Duration = Duration::from_millis(CANDIDATE_INTERVAL_MS * 7 / 8);

/// A tombstone older than this is being held up by some node.
const OVERDUE_MS: u64 = 10_000;

/// State of the tombstone GC driver.
#[derive(Debug)]
pub(in crate::node) struct GcDriverState {
    watermarks: Mutex<GcWatermarks>,
    /// The candidate to promise once all earlier batches have finished (see
    /// `common::grace_period`).
    pending_promise: Mutex<Option<(Hlc, GraceToken)>>,
    /// Held while a watermark is computed and raised, and while this node's vnodes change: a result
    /// for a vnode that it did not store must not apply once it does.
    raise_lock: Mutex<()>,
    /// The peers that support GC watermarks.
    supports_gc: [AtomicBool; MEMBERS_MAX],
}

impl GcDriverState {
    pub(super) fn new(cluster: &Cluster) -> GcDriverState {
        let routes = &cluster.routes;
        let nodes: Vec<NodeId> = routes.all_members().map(|peer| routes.node(peer)).collect();
        GcDriverState {
            supports_gc: std::array::from_fn(|_| AtomicBool::new(false)),
            watermarks: Mutex::new(GcWatermarks::new(
                cluster.id(),
                nodes,
                routes.vnodes(),
                CANDIDATE_INTERVAL_MS,
            )),
            pending_promise: Mutex::default(),
            raise_lock: Mutex::default(),
        }
    }
}

/// The overdue tombstones on a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TombstoneBacklog {
    /// Approximate number of keys.
    pub keys: usize,
    /// Age of the oldest, in milliseconds.
    pub age_ms: u64,
    /// The nodes that have not confirmed them.
    pub waits_for: BTreeSet<NodeId>,
}

impl fmt::Display for TombstoneBacklog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (keys, seconds, nodes) =
            (self.keys, self.age_ms / 1_000, join_node_names(&self.waits_for));
        write!(f, "has {keys} tombstones that wait for {nodes}; the oldest is {seconds} s old")
    }
}

impl RepairService {
    /// The tombstones that are older than propagation normally takes.
    pub fn tombstone_backlog(&self) -> Option<TombstoneBacklog> {
        let (now, store) = (clock::now(), &self.engine.store);
        let watermarks = self.gc.watermarks.lock();
        let mut backlog = TombstoneBacklog { keys: 0, age_ms: 0, waits_for: BTreeSet::new() };
        for vnode in self.cluster.replica_vnodes() {
            let Some(since) = store.gc_backlog_since(vnode) else { continue };
            let ms = now.0.saturating_sub(since.0);
            if ms > OVERDUE_MS {
                backlog.keys += store.gc_backlog(vnode);
                backlog.age_ms = backlog.age_ms.max(ms);
                backlog.waits_for.extend(watermarks.blocking_members(vnode, Hlc::at(since)));
            }
        }
        (backlog.keys > 0).then_some(backlog)
    }

    /// Updates the members and the number of vnodes after a topology change.
    pub(in crate::node) fn update_gc_members(&self) {
        let routes = &self.cluster.routes;
        let nodes: Vec<NodeId> = routes.all_members().map(|peer| routes.node(peer)).collect();
        let mut watermarks = self.gc.watermarks.lock();
        watermarks.set_members(&nodes);
        watermarks.set_vnodes(routes.vnodes());
    }

    /// Resets the watermarks of vnodes that are newly assigned to this node and still empty.
    pub(in crate::node) fn reset_watermarks(&self, vnodes: &[VnodeId]) {
        let mut watermarks = self.gc.watermarks.lock();
        for &vnode in vnodes {
            watermarks.reset_vnode(vnode);
            self.engine.store.reset_watermark(vnode);
        }
    }

    /// Whether no tombstones are kept, because no other node could resurrect a key.
    fn purges_immediately(&self) -> bool {
        self.cluster.peers().next().is_none()
    }

    pub(in crate::node) async fn tombstone_gc_loop(&self) {
        tokio::join!(self.watermark_agreement_loop(), self.purge_loop());
    }

    async fn watermark_agreement_loop(&self) {
        loop {
            sleep(POLL_INTERVAL).await;
            if self.engine.is_loading() || self.purges_immediately() {
                continue;
            }
            if self.promise_candidate() | self.confirm_candidate() {
                self.cluster.peers().for_each(|peer| self.send_gc_watermarks(peer));
            }
        }
    }

    /// A watermark rises on all nodes at once and may cover two seconds of expiries. Vnodes are
    /// purged one at a time, so that clients do not wait.
    async fn purge_loop(&self) {
        let mut batch = self.executor.batch();
        loop {
            sleep(POLL_INTERVAL).await;
            if self.engine.is_loading() || self.purges_immediately() {
                continue;
            }
            let mut next_at = Instant::now();
            for vnode in self.cluster.vnodes() {
                next_at += PURGE_SPREAD / u32::from(self.cluster.routes.vnodes());
                let Some(watermark) = self.raise_watermark(vnode) else { continue };
                self.executor.begin(&mut batch);
                let is_any = self.purge_below_watermark(&mut batch, vnode, watermark).await;
                // A purge that is not committed is repeated after a restart.
                let _ = self.executor.commit_batch(&mut batch).await;
                if is_any {
                    sleep_until(next_at).await;
                }
            }
        }
    }

    /// Whether any vnode has tombstones that a watermark would purge.
    fn has_tombstones(&self) -> bool {
        self.cluster
            .replica_vnodes()
            .any(|vnode| self.engine.store.gc_backlog_since(vnode).is_some())
    }

    /// If a candidate is due, stops writing at or below it, and promises that once all earlier
    /// writes are in the streams. Returns whether there is anything to send.
    fn promise_candidate(&self) -> bool {
        let (now, grace_periods) = (clock::now(), &self.executor.grace_periods);
        let mut watermarks = self.gc.watermarks.lock();
        let mut pending_promise = self.gc.pending_promise.lock();
        if pending_promise.is_none()
            && let Some(candidate) = watermarks.next_candidate(now, self.has_tombstones())
        {
            self.engine.store.promise_writes_above(candidate);
            *pending_promise = grace_periods.start_grace_period().map(|before| (candidate, before));
        }
        let over = pending_promise.take_if(|(_, before)| grace_periods.has_elapsed(before));
        if let Some((candidate, _)) = over {
            watermarks.promise(candidate, now);
        }
        over.is_some()
    }

    /// Confirms the latest candidate for as many vnodes as possible. Returns whether there is
    /// anything to send.
    fn confirm_candidate(&self) -> bool {
        let (me, store) = (self.cluster.routes.me(), &self.engine.store);
        let is_clean = |vnode: VnodeId| match self.cluster.routes.receives_writes(vnode, me) {
            true => self.cluster.unsettled.read(|pending| pending.is_clean(vnode)),
            false => store.counts(vnode).key_count == 0,
        };
        if self.gc.watermarks.lock().can_confirm() {
            self.update_pending_sync(PendingSync::on_gc_requested);
        }
        let has_all =
            !self.engine.is_ignoring_changes() && !self.replication.has_large_records_pending();
        let _rising = self.lock_watermarks();
        has_all && self.gc.watermarks.lock().confirm(is_clean)
    }

    /// Handles a new link to `peer`. `supports_gc` is whether it supports GC watermarks.
    pub(in crate::node) fn on_gc_link_up(&self, peer: MemberIndex, supports_gc: bool) {
        self.gc.supports_gc[usize::from(peer)].store(supports_gc, Ordering::Release);
        self.send_gc_watermarks(peer);
    }

    fn send_gc_watermarks(&self, peer: MemberIndex) {
        if !self.gc.supports_gc[usize::from(peer)].load(Ordering::Acquire) {
            return;
        }
        let mut body = Vec::new();
        let node = self.cluster.routes.node(peer);
        self.gc.watermarks.lock().message_for(node).encode(&mut body);
        if let Some(link) = self.replication.outbox(peer) {
            // If this is lost, the next message repeats it.
            let _ = link.send(&Message::GcWatermarks { body: &body });
        }
    }

    pub(in crate::node) fn on_gc_watermarks(&self, peer: MemberIndex, body: &[u8]) {
        match WatermarkMessage::decode(body) {
            Ok(message) => {
                self.engine.store.promise_writes_above(message.receiver_promised);
                self.gc.watermarks.lock().on_message(self.cluster.routes.node(peer), &message);
            }
            Err(why) => {
                let peer = self.cluster.routes.node(peer);
                error!(%peer, %why, "cannot decode a peer's GC watermarks");
            }
        }
    }

    /// Keeps all watermarks from rising while the guard is held.
    pub(in crate::node) fn lock_watermarks(&self) -> MutexGuard<'_, ()> {
        self.gc.raise_lock.lock()
    }

    /// Raises the watermark of `vnode` if that is due. The caller purges what is below it.
    fn raise_watermark(&self, vnode: VnodeId) -> Option<Hlc> {
        let _rising = self.lock_watermarks();
        let watermark = self.next_watermark(vnode)?;
        if self.cluster.routes.has_full_copy(vnode, self.cluster.routes.me()) {
            self.engine.store.write(vnode, clock::now(), |keys| keys.raise_watermark(watermark));
        }
        Some(watermark)
    }

    /// The watermark to which `vnode` can rise, if a rise or a purge is due.
    fn next_watermark(&self, vnode: VnodeId) -> Option<Hlc> {
        let (watermark, store) = (self.gc.watermarks.lock().watermark(vnode), &self.engine.store);
        let is_under = |since: UnixMs| since.0 + SLICE_MS <= watermark.ms().0;
        let is_due = watermark > store.gc_watermark(vnode)
            || store.gc_backlog_since(vnode).is_some_and(is_under);
        is_due.then_some(watermark)
    }

    /// Purges what is below the new watermark of `vnode`. Returns whether there was anything.
    async fn purge_below_watermark(
        &self,
        batch: &mut Batch,
        vnode: VnodeId,
        watermark: Hlc,
    ) -> bool {
        let store = &self.engine.store;
        if !self.cluster.routes.has_full_copy(vnode, self.cluster.routes.me()) {
            store.write(vnode, batch.now, |keys| keys.skip_watermark(watermark));
            return false;
        }
        let route = self.cluster.routes.route(vnode);
        let coordinates = route.coordinator == Some(self.cluster.routes.me());
        let mut is_any = false;
        loop {
            let (purged, dropped, is_more) = store.write(vnode, batch.now, |keys| {
                let (purged, more) = keys.purge_tombstones();
                let (dropped, more_expired) = keys.drop_expired();
                (purged, dropped, more || more_expired)
            });
            self.metrics.removals_forgotten.add(purged as u64);
            // Only one node counts each expiry.
            self.metrics.expired_keys.add(if coordinates { dropped as u64 } else { 0 });
            self.engine.require_commit(batch, vnode);
            is_any |= purged + dropped > 0;
            if !is_more {
                return is_any;
            }
            yield_now().await;
        }
    }

    /// Adopts the peer's watermark after a full exchange has filled `vnode`, so that keys deleted
    /// below it cannot be resurrected. Returns whether old values were already rejected up to there
    /// at the start, when the watermark was `start_watermark`. If not, one may have arrived
    /// meanwhile, and only another exchange can show that.
    pub(super) fn restore_watermark(
        &self,
        vnode: VnodeId,
        start_mark: SyncSeq,
        start_watermark: Hlc,
        outcome: &ExchangeOutcome,
    ) -> bool {
        let _rising = self.lock_watermarks();
        let read = |pending: &PendingSync| {
            (pending.is_filled_by(vnode, start_mark), pending.recovery().may_lack_data(vnode))
        };
        let (is_filled, is_missing) = self.cluster.unsettled.read(read);
        if is_filled && outcome.min_watermark > self.engine.store.gc_watermark(vnode) {
            let now = clock::now();
            self.engine
                .store
                .write(vnode, now, |keys| keys.restore_watermark(outcome.min_watermark));
        }
        !is_missing || start_watermark >= outcome.max_watermark
    }

    /// Merges the absence of the keys with these hashes on a peer whose watermark is `watermark`.
    pub(super) async fn purge_dead_keys(&self, vnode: VnodeId, watermark: Hlc, hashes: &[u64]) {
        if hashes.is_empty() || self.engine.is_ignoring_changes() {
            return;
        }
        let mut batch = self.executor.batch();
        self.executor.begin(&mut batch);
        let keys = self.engine.store.read(vnode, batch.now, |keys| keys.names_of(hashes));
        for key in keys {
            let (record, mut bytes) = (Record::FullState(Entry::new()), Vec::new());
            encode_full_state(&mut bytes, &key, &Entry::new());
            if self.executor.merge(&mut batch, vnode, &key, &record, &bytes, watermark)
                == MergeOutcome::Cold
            {
                error!(vnode = vnode.0, "cannot read a deleted key from disk; it is not purged");
            }
        }
        // If this is not committed, the next exchange finds the keys again.
        let _ = self.executor.commit_batch(&mut batch).await;
    }

    /// Schedules syncs with the other replicas after an exchange or repair has brought data that no
    /// other node will send them.
    pub(in crate::node) fn schedule_propagation(&self, vnode: VnodeId) {
        self.update_pending_sync_for(vnode.0..vnode.0 + 1, |pending, out| {
            pending.on_orphan_writes(vnode, out)
        });
    }
}
