//! Simulated GC watermarks, mirroring `node/repair/gc_watermark.rs`: the messages about them, and
//! the tombstones that are collected.

use std::rc::Rc;

use crate::anti_entropy::exchange::ExchangeOutcome;
use crate::anti_entropy::pending_sync::PendingSync;
use crate::base::id::VnodeId;
use crate::base::time::{Dot, Hlc, UnixMs};
use crate::causality::watermark::Watermark;
use crate::value::entry::Entry;
use crate::value::record::encode_full_state;

use super::coordinate::id_of;
use super::disk::WalRecord;
use super::frame::{Frame, KeyRecord};
use super::mutants::Mutant;
use super::node::{SEED, SimNode};
use super::oracle::{Facts, iter_writes};
use super::plan::{KEYS, VNODES};
use super::run::{Simulation, Timer, node_name};

/// Milliseconds between two watermark candidates.
pub(super) const CANDIDATE_INTERVAL_MS: u64 = 64;

/// The polling interval of a node that waits for a watermark.
const POLL_MS: u64 = 12;

impl Simulation {
    /// Schedules a poll: there may be tombstones to collect, or peers may be waiting for this node.
    pub(super) fn schedule_watermark_poll(&mut self, at: usize) {
        if !std::mem::replace(&mut self.nodes[at].watermark_poll_scheduled, true) {
            self.set_timer(at, POLL_MS, Timer::Watermarks);
        }
    }

    fn has_tombstones(&self, at: usize) -> bool {
        let store = &self.nodes[at].store;
        (0..VNODES).map(VnodeId).any(|vnode| {
            store.gc_backlog_since(vnode).is_some() || store.watermark(vnode).has_authors()
        })
    }

    pub(super) fn poll_watermarks(&mut self, at: usize) {
        self.nodes[at].watermark_poll_scheduled = false;
        let has_tombstones = self.has_tombstones(at);
        let wall = self.nodes[at].wall(self.now);
        let mut has_news = false;
        if let Some(candidate) = self.nodes[at].watermarks.next_candidate(wall, has_tombstones) {
            if !self.is_mutant(Mutant::NoPromise) {
                self.nodes[at].store.promise_writes_above(candidate);
            }
            self.nodes[at].watermarks.promise(candidate, wall);
            has_news = true;
        }
        has_news |= self.confirm_watermarks(at);
        if has_news {
            for peer in (0..self.plan.nodes).filter(|&peer| peer != at) {
                self.send_watermarks(at, peer);
            }
        }
        self.poll_author_progress(at);
        for vnode in (0..VNODES).map(VnodeId) {
            self.raise_watermark(at, vnode);
        }
        if self.has_tombstones(at) || !self.nodes[at].watermarks.is_settled() {
            self.schedule_watermark_poll(at);
        }
    }

    fn confirm_watermarks(&mut self, at: usize) -> bool {
        if self.nodes[at].watermarks.can_confirm() {
            self.update_pending_sync(at, PendingSync::on_gc_requested);
        }
        let (ignores_pending, replicas) =
            (self.is_mutant(Mutant::ConfirmWhilePending), &self.placement.replicas);
        let hasty = self.is_mutant(Mutant::ConfirmBeforeMerge);
        let SimNode { watermarks, pending_sync, store, peers, .. } = &mut self.nodes[at];
        if peers.iter().any(|peer| peer.incoming.has_pending()) && !hasty {
            return false;
        }
        watermarks.confirm(|vnode| {
            let holds = replicas[vnode.index()].contains(&at);
            ignores_pending
                || if holds {
                    pending_sync.is_clean(vnode)
                } else {
                    store.counts(vnode).key_count == 0
                }
        })
    }

    pub(super) fn send_watermarks(&mut self, at: usize, peer: usize) {
        let message = self.nodes[at].watermarks.message_for(id_of(peer));
        self.send(at, peer, Frame::Watermarks(message));
    }

    pub(super) fn on_watermarks(
        &mut self,
        at: usize,
        peer: usize,
        message: &crate::anti_entropy::gc_watermark::WatermarkMessage,
    ) {
        let node = &mut self.nodes[at];
        node.store.promise_writes_above(message.receiver_promised);
        node.watermarks.on_message(id_of(peer), message);
        self.schedule_watermark_poll(at);
    }

    fn raise_watermark(&mut self, at: usize, vnode: VnodeId) {
        let node = &self.nodes[at];
        let watermark = node.watermarks.watermark(vnode);
        if !self.is_replica(vnode, at) {
            return node
                .store
                .write(vnode, node.wall(self.now), |keys| keys.skip_watermark(watermark));
        }
        let wall = node.wall(self.now);
        let watermark =
            if self.is_mutant(Mutant::LocalWatermark) { Hlc::at(wall) } else { watermark };
        let mut watermark = node.store.watermark(vnode).union(&watermark.into());
        if node.store.gc_backlog_since(vnode).is_some() && !node.wal_unwritable {
            watermark = watermark.union(&node.progress.watermark(vnode));
        }
        let rises = watermark != node.store.watermark(vnode);
        let (held, mut collected) = (node.store.counts(vnode), 0);
        node.store.write(vnode, wall, |keys| {
            keys.raise_watermark(watermark.clone());
            // Expired keys above the watermark are not deleted here. In production their
            // coordinator does that after a while.
            let later = UnixMs(wall.0 + 1_000);
            keys.take_expired(wall, KEYS).iter().for_each(|key| keys.defer_expiry(key, later));
            collected = keys.purge_tombstones().0 + keys.drop_expired().0;
        });
        // An expired value with live siblings is dropped without being counted.
        if !rises && node.store.counts(vnode) == held {
            return;
        }
        self.history.counts.watermark_raises += u64::from(rises);
        self.history.counts.tombstones_collected += collected as u64;
        self.trace(|_| {
            format!(
                "{}'s watermark of {vnode:?} is {watermark:?}, {collected} collected",
                node_name(at)
            )
        });
        self.log_watermark(at, vnode);
    }

    /// What the watermark of any node covers.
    pub(super) fn highest_watermark(&self, vnode: VnodeId) -> Watermark {
        self.nodes.iter().fold(Watermark::NONE, |all, node| all.union(&node.store.watermark(vnode)))
    }

    /// Logs a watermark that has risen, and checks the keys under it.
    pub(super) fn log_watermark(&mut self, at: usize, vnode: VnodeId) {
        let watermark = self.nodes[at].store.watermark(vnode);
        let record = WalRecord {
            vnode,
            key: KEYS,
            bytes: None,
            facts: Facts::default(),
            is_deleted: false,
            watermark,
        };
        self.log(at, record);
        for key in (0..KEYS).filter(|&key| self.placement.keys[key].1 == vnode) {
            self.check_key(at, key);
        }
    }

    /// `at` has all of a peer's data and adopts its watermark. Returns whether its own watermark
    /// `watermark_at_start` at the start of the exchange was already that high, so that it rejected
    /// older values throughout.
    pub(super) fn adopt_watermark(
        &mut self,
        at: usize,
        vnode: VnodeId,
        watermark_at_start: Hlc,
        outcome: &ExchangeOutcome,
    ) -> bool {
        let (node, watermark) = (&self.nodes[at], outcome.min_watermark.common());
        if watermark > node.store.watermark(vnode).common() {
            node.store.write(vnode, node.wall(self.now), |keys| keys.restore_watermark(watermark));
            self.trace(|_| {
                format!("{} adopts watermark {watermark:?} for {vnode:?}", node_name(at))
            });
            self.log_watermark(at, vnode);
        }
        watermark_at_start >= outcome.max_watermark.common()
    }

    /// The watermark that `at` reports in exchanges.
    pub(super) fn reported_watermark(&self, at: usize, vnode: VnodeId) -> Watermark {
        let is_silent = self.is_mutant(Mutant::CollectedNotReported);
        if is_silent { Watermark::NONE } else { self.nodes[at].store.watermark(vnode) }
    }

    /// A peer with the watermark `watermark` has no entries for these keys.
    pub(super) fn apply_collected(
        &mut self,
        at: usize,
        vnode: VnodeId,
        watermark: &Watermark,
        hashes: &[u64],
    ) {
        let keys = (0..KEYS).filter(|&key| self.placement.keys[key].1 == vnode);
        for key in keys
            .filter(|&key| hashes.contains(&SEED.hash_key(&self.placement.keys[key].0)))
            .collect::<Vec<_>>()
        {
            let mut bytes = Vec::new();
            encode_full_state(&mut bytes, &self.placement.keys[key].0, &Entry::new());
            let record = KeyRecord {
                vnode,
                key,
                bytes: Rc::from(&bytes[..]),
                facts: Facts::default(),
                watermark: watermark.clone(),
            };
            self.accept(at, &record);
        }
    }

    /// Lets the oracle accept two kinds of leftovers. A node that lost data may store values whose
    /// tombstones others have collected, until an exchange removes them. And each node drops
    /// expired values at its own time.
    pub(super) fn revive_facts(&mut self, at: usize, key: usize) {
        let vnode = self.placement.keys[key].1;
        let lacks = self.nodes[at].pending_sync.recovery().may_lack_data(vnode);
        let watermark = self.highest_watermark(vnode);
        let entry = self.entry(at, key);
        let (history, fields) = (&self.history.histories[key], entry.named_registers());
        let siblings = fields.iter().flat_map(|field| field.register.siblings());
        let added: Vec<Dot> =
            siblings.flat_map(|value| &value.increments).map(|added| added.dot()).collect();
        for dot in entry.live_dots().into_iter().filter(|&dot| watermark.covers(dot)) {
            let Some(write) = history.find(dot) else { continue };
            if lacks || history.has_expired(write, watermark.common()) {
                let facts = &mut self.nodes[at].facts[key];
                if facts.values_removed >> write & 1 == 1 {
                    // The increments of it that others reported were dropped with it.
                    facts.increments &= !history.increments_of(write, |dot| !added.contains(&dot));
                }
                facts.values_removed &= !(1 << write);
                if entry.meta().iter().any(|meta| meta.dot == dot) {
                    facts.metas_removed &= !(1 << write);
                }
            }
        }
    }

    /// A write below the watermark that the store no longer has is removed: updates the oracle, and
    /// checks that some write or expiry did remove it.
    pub(super) fn collect_facts(&mut self, at: usize, key: usize, watermark: &Watermark) {
        let highest = self.highest_watermark(self.placement.keys[key].1);
        if watermark.is_none() && !highest.has_authors() {
            return;
        }
        let entry = self.entry(at, key);
        let held = entry.live_dots();
        // After an author has purged a key, its next write of it conveys those removals.
        let is_covered = |dot: Dot| {
            let is_purged = dot.hlc > highest.common() && highest.covers(dot);
            watermark.covers(dot) || is_purged && entry.context().contains(dot)
        };
        let history = &self.history.histories[key];
        let facts = &mut self.nodes[at].facts[key];
        let is_dead = |&write: &usize| {
            let dot = history.writes[write].dot;
            is_covered(dot) && held.binary_search(&dot).is_err()
        };
        let removed = |write: usize| {
            history.has_expired(write, highest.common())
                || history.writes.iter().any(|other| other.effects.values_removed >> write & 1 == 1)
        };
        let mut wrong = None;
        for write in iter_writes(facts.values_alive()).filter(is_dead) {
            facts.values_removed |= 1 << write;
            if !removed(write) {
                wrong = Some(write);
            }
        }
        // A meta may go without the value that was written with it.
        let has_meta = |dot| entry.meta().iter().any(|meta| meta.dot == dot);
        for write in iter_writes(facts.metas_alive()) {
            let dot = history.writes[write].dot;
            if is_covered(dot) && !has_meta(dot) {
                facts.metas_removed |= 1 << write;
            }
        }
        self.history.expect(wrong.is_none(), || {
            let write = wrong.unwrap_or_default();
            format!("{} dropped write {write} of key {key}, which nothing removed", node_name(at))
        });
    }
}
