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
//! cluster without deletes runs no rounds. While they stall, [`super::author_progress`] takes over.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::common::batch::Batch;
use crate::common::clock;
use crate::common::grace_period::GraceToken;
use crate::engine::Engine;
use crate::replication::Replication;
use crate::request::Executor;
use crate::request::replica::screening::StateSender;
use kvorum_anti_entropy::author_progress::AuthorProgress;
use kvorum_anti_entropy::exchange::ExchangeOutcome;
use kvorum_anti_entropy::gc_watermark::{GcWatermarks, WatermarkMessage, promise_horizon};
use kvorum_anti_entropy::pending_sync::{PendingSync, SyncSeq};
use kvorum_base::id::{MemberIndex, NodeId, VnodeId};
use kvorum_base::time::Hlc;
use kvorum_causality::watermark::Watermark;
use kvorum_metrics::counters::Metrics;
use kvorum_peer::message::Message;
use kvorum_ring::database::flush_marker_scope;
use kvorum_runtime::error;
use kvorum_runtime::lock::{Mutex, MutexGuard};
use kvorum_runtime::task::yield_now;
use kvorum_runtime::time::{Instant, sleep, sleep_until};
use kvorum_storage::store::merge::MergeOutcome;
use kvorum_value::entry::Entry;
use kvorum_value::record::{Record, encode_full_state};

use super::absent_peers::join_node_names;
use super::pending_sync::PendingSyncDriver;

/// Milliseconds between two watermark candidates; roughly the lifetime of a tombstone.
const CANDIDATE_INTERVAL_MS: u64 = 2_048;

/// Interval between checks whether a watermark can rise.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The time over which the purges of all vnodes are spread: almost until the next watermark,
/// because an even load affects clients least.
const PURGE_SPREAD: Duration = Duration::from_millis(CANDIDATE_INTERVAL_MS * 7 / 8);

/// The work after which a pass lets other tasks run.
const PURGE_SLICE: Duration = Duration::from_millis(1);

/// A tombstone older than this is being held up by some node.
const OVERDUE_MS: u64 = 10_000;

/// Agrees on GC watermarks with the peers, and purges the tombstones below them.
pub struct GcService {
    pub(super) engine: Arc<Engine>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) replication: Arc<Replication>,
    pub(super) executor: Arc<Executor>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) pending_sync: Arc<PendingSyncDriver>,
    watermarks: Mutex<GcWatermarks>,
    /// The candidate to promise once all earlier batches have finished (see
    /// `common::grace_period`).
    pending_promise: Mutex<Option<(Hlc, GraceToken)>>,
    /// Held while a watermark is computed and raised, and while this node's vnodes change: a result
    /// for a vnode that it did not store must not apply once it does.
    raise_lock: Mutex<()>,
    pub(super) progress: Mutex<AuthorProgress>,
}

impl GcService {
    pub(super) fn new(
        executor: &Arc<Executor>,
        pending_sync: &Arc<PendingSyncDriver>,
    ) -> GcService {
        let (cluster, routes) = (&executor.cluster, &executor.cluster.routes);
        let nodes: Vec<NodeId> = routes.all_members().map(|peer| routes.node(peer)).collect();
        GcService {
            engine: executor.engine.clone(),
            cluster: executor.cluster.clone(),
            replication: executor.replication.clone(),
            executor: executor.clone(),
            metrics: executor.metrics.clone(),
            pending_sync: pending_sync.clone(),
            progress: Mutex::default(),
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
        let nodes = if nodes.is_empty() { "the next purge" } else { &nodes };
        write!(f, "has {keys} tombstones that wait for {nodes}; the oldest is {seconds} s old")
    }
}

impl GcService {
    /// The tombstones that are older than propagation normally takes.
    pub fn tombstone_backlog(&self) -> Option<TombstoneBacklog> {
        let (now, store) = (clock::now(), &self.engine.store);
        let watermarks = self.watermarks.lock();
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
        backlog.waits_for.remove(&self.cluster.id());
        // The others cannot confirm anything without a member that is away.
        let routes = &self.cluster.routes;
        let absent = self.cluster.peers().filter(|&peer| !routes.reachability(peer).is_linked());
        let absent: BTreeSet<NodeId> = absent.map(|peer| routes.node(peer)).collect();
        if !absent.is_empty() {
            backlog.waits_for = absent;
        }
        (backlog.keys > 0).then_some(backlog)
    }

    /// Updates the members and the number of vnodes after a topology change.
    pub(crate) fn update_gc_members(&self) {
        let routes = &self.cluster.routes;
        let nodes: Vec<NodeId> = routes.all_members().map(|peer| routes.node(peer)).collect();
        let mut watermarks = self.watermarks.lock();
        watermarks.set_members(&nodes);
        watermarks.set_vnodes(routes.vnodes());
    }

    /// Resets the watermarks of vnodes that are newly assigned to this node and still empty.
    pub(crate) fn reset_watermarks(&self, vnodes: &[VnodeId]) {
        let mut watermarks = self.watermarks.lock();
        for &vnode in vnodes {
            watermarks.reset_vnode(vnode);
            self.progress.lock().reset_vnode(vnode);
            self.engine.store.reset_watermark(vnode);
        }
    }

    /// Durably withdraws the common watermarks, and compares all replicas before they rise again.
    /// Returns whether there were any.
    ///
    /// # Errors
    /// The WAL cannot be synced, so they may be back after a restart.
    pub(crate) fn reset_common_watermarks(&self) -> std::io::Result<bool> {
        self.pending_sync.update(PendingSync::on_watermarks_reset);
        let (rising, store, mut is_any) = (self.lock_watermarks(), &self.engine.store, false);
        self.watermarks.lock().reset_confirmations();
        for vnode in self.engine.vnodes() {
            is_any |= store.watermark(vnode).common() > Hlc::ZERO;
            store.reset_common_watermark(vnode);
        }
        drop(rising);
        self.engine.log.iter().try_for_each(|log| log.sync()).map_err(std::io::Error::other)?;
        Ok(is_any)
    }

    /// Whether no tombstones are kept, because no other node could resurrect a key.
    pub(super) fn purges_immediately(&self) -> bool {
        self.cluster.peers().next().is_none()
    }

    pub(crate) async fn tombstone_gc_loop(&self) {
        tokio::join!(
            self.watermark_agreement_loop(),
            self.progress_report_loop(),
            self.purge_loop()
        );
    }

    async fn watermark_agreement_loop(&self) {
        loop {
            sleep(POLL_INTERVAL).await;
            self.engine.idle.wait().await;
            self.review_promises(&mut self.watermarks.lock());
            self.engine.store.detect_future_dots(clock::now());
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
            self.engine.idle.wait_long().await;
            if self.engine.is_loading() || self.purges_immediately() {
                continue;
            }
            let mut next_at = Instant::now();
            let mut yielded_at = next_at;
            for vnode in self.cluster.vnodes() {
                next_at += PURGE_SPREAD / u32::from(self.cluster.routes.vnodes());
                if !self.raise_watermark(vnode) {
                    continue;
                }
                self.executor.begin(&mut batch);
                let is_any = self.purge_below_watermark(&mut batch, vnode).await;
                // A purge that is not committed is repeated after a restart.
                let _ = self.executor.commit_batch(&mut batch).await;
                if self.is_far_over_memory_limit() {
                    next_at = Instant::now();
                } else if is_any {
                    sleep_until(next_at).await;
                }
                // Checks that purge nothing take time too, and a late pass does not sleep.
                if yielded_at.elapsed() > PURGE_SLICE {
                    yield_now().await;
                    yielded_at = Instant::now();
                }
            }
        }
    }

    /// A cache's tombstones come on top of `maxmemory`, so those of a burst cannot wait their turn.
    fn is_far_over_memory_limit(&self) -> bool {
        let limit = self.engine.data_limits().memory;
        limit > 0 && self.engine.store.used() as u64 > limit.saturating_add(limit / 2)
    }

    /// Whether any vnode has tombstones or author watermarks that a common watermark would replace.
    pub(super) fn has_tombstones(&self) -> bool {
        let store = &self.engine.store;
        self.cluster.replica_vnodes().any(|vnode| {
            store.gc_backlog_since(vnode).is_some() || store.watermark(vnode).has_authors()
        })
    }

    /// Whether all writes that peers have sent are in the store.
    fn has_merged_all(&self) -> bool {
        !self.engine.is_ignoring_changes()
            && !self.replication.has_large_records_pending(self.cluster.peers())
    }

    /// Keeps the promises of earlier processes, and withdraws what is far ahead of the time.
    fn review_promises(&self, watermarks: &mut GcWatermarks) {
        let (store, horizon) = (&self.engine.store, promise_horizon(clock::now()));
        store.withdraw_time_above(horizon.ms());
        let trusted = if self.cluster.time.is_confirmed() { horizon } else { Hlc::ZERO };
        if let Some(inherited) = watermarks.inherit_promises(trusted) {
            store.raise_clocks(inherited);
        }
    }

    /// If a candidate is due, stops writing at or below it, and promises that once all earlier
    /// writes are in the streams. Returns whether there is anything to send.
    fn promise_candidate(&self) -> bool {
        if !self.cluster.time.is_confirmed() {
            return false;
        }
        let (now, grace_periods) = (clock::now(), &self.executor.grace_periods);
        let mut watermarks = self.watermarks.lock();
        let mut pending_promise = self.pending_promise.lock();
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
            true => {
                self.cluster.unsettled.read(|pending| pending.is_clean(vnode))
                    && !self.executor.receiver.screen.disputes.blocks(vnode)
            }
            false => store.counts(vnode).key_count == 0,
        };
        if !self.watermarks.lock().can_confirm() {
            return false;
        }
        self.pending_sync.update(PendingSync::on_gc_requested);
        let has_all = self.has_merged_all() && self.engine.node_state.lineage().is_intact();
        let _rising = self.lock_watermarks();
        has_all && self.watermarks.lock().confirm(is_clean)
    }

    /// Handles a new link to `peer`.
    pub(crate) fn on_gc_link_up(&self, peer: MemberIndex) {
        self.progress.lock().on_link_up(self.cluster.routes.node(peer));
        let stored = self.engine.vnodes().map(|vnode| self.engine.store.watermark(vnode).common());
        let stored = stored.max().unwrap_or_default();
        self.watermarks.lock().record_stored(stored);
        self.send_gc_watermarks(peer);
    }

    fn send_gc_watermarks(&self, peer: MemberIndex) {
        let mut body = Vec::new();
        let node = self.cluster.routes.node(peer);
        self.watermarks.lock().message_for(node).encode(&mut body);
        if let Some(link) = self.replication.outbox(peer) {
            // If this is lost, the next message repeats it.
            let _ = link.send(&Message::GcWatermarks { body: &body });
        }
    }

    pub(crate) fn on_gc_watermarks(&self, peer: MemberIndex, body: &[u8]) {
        self.engine.idle.record_activity();
        match WatermarkMessage::decode(body) {
            Ok(message) => {
                let (from, horizon) =
                    (self.cluster.routes.node(peer), promise_horizon(clock::now()));
                let mut watermarks = self.watermarks.lock();
                let is_withdrawn = watermarks.accept_withdrawal(from, &message, horizon);
                watermarks.on_message(from, &message);
                self.review_promises(&mut watermarks);
                drop(watermarks);
                if is_withdrawn {
                    self.send_gc_watermarks(peer);
                }
            }
            Err(why) => {
                let peer = self.cluster.routes.node(peer);
                error!(%peer, %why, "cannot decode a peer's GC watermarks");
            }
        }
    }

    /// Keeps all watermarks from rising while the guard is held.
    pub(crate) fn lock_watermarks(&self) -> MutexGuard<'_, ()> {
        self.engine.store.lock(&self.raise_lock)
    }

    /// Raises the watermark of `vnode` if that is due. Returns whether the caller must purge.
    fn raise_watermark(&self, vnode: VnodeId) -> bool {
        let (_rising, store, now) = (self.lock_watermarks(), &self.engine.store, clock::now());
        // The readers of links would wait with it, and with them SCRIPT KILL.
        if store.is_script_running() && store.is_write_locked(vnode) {
            return false;
        }
        let (common, current) = (self.watermarks.lock().watermark(vnode), store.watermark(vnode));
        let is_stalled = !self.engine.is_ignoring_changes() && self.is_gc_stalled(vnode);
        if !self.cluster.routes.has_full_copy(vnode, self.cluster.routes.me()) {
            if store.gc_backlog_since(vnode).is_some() {
                let skipped = if is_stalled { Hlc::at(now) } else { common };
                store.write(vnode, now, |keys| keys.skip_watermark(skipped));
            }
            return false;
        }
        let mut next = current.union(&common.into());
        if is_stalled {
            next = next.union(&self.progress.lock().watermark(vnode));
        }
        let is_due = next != current || store.has_purge_due(vnode);
        if is_due {
            store.write(vnode, now, |keys| keys.raise_watermark(next));
        }
        is_due
    }

    /// Purges what is below the new watermark of `vnode`. Returns whether there was anything.
    async fn purge_below_watermark(&self, batch: &mut Batch, vnode: VnodeId) -> bool {
        let store = &self.engine.store;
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

    /// Adopts a peer's author watermarks after an exchange has brought all its live data.
    pub(super) fn adopt_author_watermarks(
        &self,
        vnode: VnodeId,
        start_mark: SyncSeq,
        theirs: &Watermark,
    ) {
        let (rising, store) = (self.lock_watermarks(), &self.engine.store);
        let news = theirs.authors_above(&store.watermark(vnode));
        if news.is_none()
            || self.engine.is_ignoring_changes()
            || !self.cluster.unsettled.read(|pending| pending.has_all_since(start_mark))
            || !self.cluster.routes.has_full_copy(vnode, self.cluster.routes.me())
        {
            return;
        }
        store.write(vnode, clock::now(), |keys| keys.raise_watermark(news.clone()));
        drop(rising);
        // They stand for removals, which an author that has ended cannot send to the others.
        if news.authors().iter().any(|dot| self.engine.node_state.is_over(dot.actor)) {
            let vnodes = vnode.0..vnode.0 + 1;
            self.pending_sync.update_for(vnodes, |it, out| it.on_orphan_watermark(vnode, out));
        }
    }

    /// Adopts the peer's watermark after a full exchange has filled `vnode`, so that keys deleted
    /// below it cannot be resurrected. Returns whether old values were already rejected up to there
    /// at the start, when the watermark was `start_watermark`. If not, one may have arrived
    /// meanwhile, and only another exchange can show that.
    pub(super) fn restore_watermark(
        &self,
        (vnode, peer): (VnodeId, NodeId),
        start_mark: SyncSeq,
        start_watermark: &Watermark,
        outcome: &ExchangeOutcome,
    ) -> bool {
        let (lowest, highest) = (outcome.min_watermark.common(), &outcome.max_watermark);
        let mut is_conclusive = false;
        self.pending_sync.update_for(0..0, |pending, _| {
            is_conclusive =
                pending.record_purged_removals((vnode, peer), start_mark, start_watermark, highest);
        });
        let _rising = self.lock_watermarks();
        let read = |pending: &PendingSync| {
            (pending.is_filled_by(vnode, start_mark), pending.recovery().may_lack_data(vnode))
        };
        let (is_filled, is_missing) = self.cluster.unsettled.read(read);
        if is_filled && lowest > self.engine.store.watermark(vnode).common() {
            let now = clock::now();
            self.engine.store.write(vnode, now, |keys| keys.restore_watermark(lowest));
        }
        is_conclusive && (!is_missing || start_watermark.common() >= highest.common())
    }

    /// Merges the absence of the keys with these hashes on a peer.
    ///
    /// Flush markers stay until this node's own watermark covers them. Nothing else here would
    /// reject a late copy of the writes that they have removed.
    pub(super) async fn purge_dead_keys(
        &self,
        vnode: VnodeId,
        sender: StateSender<'_>,
        hashes: &[u64],
    ) {
        if hashes.is_empty() || self.engine.is_ignoring_changes() {
            return;
        }
        let mut batch = self.executor.batch();
        self.executor.begin(&mut batch);
        let keys = self.engine.store.read(vnode, batch.now, |keys| keys.names_of(hashes));
        for key in keys.into_iter().filter(|key| flush_marker_scope(key).is_none()) {
            let (record, mut bytes) = (Record::FullState(Entry::new()), Vec::new());
            encode_full_state(&mut bytes, &key, &Entry::new());
            if self.executor.receiver.merge(&mut batch, vnode, &key, &record, &bytes, sender)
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
    pub(crate) fn schedule_propagation(&self, vnode: VnodeId) {
        self.pending_sync
            .update_for(vnode.0..vnode.0 + 1, |pending, out| pending.on_orphan_writes(vnode, out));
    }
}
