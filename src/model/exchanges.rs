//! Simulated anti-entropy, mirroring `node/repair/exchange.rs`: pending exchanges with each peer
//! run one vnode at a time.

use std::collections::VecDeque;

use crate::anti_entropy::exchange::{
    Effect, Exchange, ExchangeOutcome, ResponderInput, respond_to_keys, respond_to_root,
    responder_input,
};
use crate::anti_entropy::exchange_lock::{ExchangeLockTimeouts, ExchangeOrigin};
use crate::anti_entropy::key_list::{KeyList, KeySpan};
use crate::anti_entropy::merkle::{BUCKETS, BucketSet, MerkleTree};
use crate::anti_entropy::message::{ExchangeBody, ExchangeScope, Message};
use crate::anti_entropy::pending_sync::{CompletedExchange, SyncSeq};
use crate::anti_entropy::schedule::{ExchangeTrigger, is_initiator};
use crate::base::hash::Digest;
use crate::base::id::VnodeId;
use crate::base::time::MonotonicMs;
use crate::causality::watermark::Watermark;
use crate::value::record::{self, Record};

use super::coordinate::id_of;
use super::frame::{Frame, KeyRecord};
use super::mutants::Mutant;
use super::plan::{KEYS, VNODES};
use super::run::{Simulation, Timer, node_name};

/// An exchange that has not finished after this long is aborted and restarted.
const STALL_MS: u64 = 400;

/// The timeouts of exchange locks and of the backoff from a busy peer.
pub(super) const LOCK_TIMEOUTS: ExchangeLockTimeouts =
    ExchangeLockTimeouts { stall_ms: STALL_MS, backoff_ms: 30 };

/// Keys per list: so few that exchanges need several pages.
const LIST_KEYS_MAX: usize = 3;

/// The exchange that a node has initiated with a peer.
#[derive(Clone, Debug)]
pub(super) struct ActiveExchange {
    vnode: VnodeId,
    number: u32,
    exchange: Exchange,
    /// Whether the peer was eligible when it began.
    peer_was_eligible: bool,
    /// The sequence number of pending syncs at that time.
    started_at: SyncSeq,
    /// The vnode's GC watermark at that time.
    watermark_at_start: Watermark,
}

impl Simulation {
    /// Starts a periodic round: every vnode is compared once with every other replica.
    pub(super) fn begin_round(&mut self) {
        self.trace(|_| "a periodic round of exchanges".to_owned());
        for at in 0..self.plan.nodes {
            for peer in (0..self.plan.nodes).filter(|&peer| peer != at) {
                for vnode in self.shared_vnodes(at, peer) {
                    if is_initiator(id_of(at), id_of(peer), vnode) {
                        self.nodes[at].peers[peer].round |= 1 << vnode.0;
                    }
                }
                self.exchange_next(at, peer);
            }
        }
    }

    /// Starts the next due exchange with `peer`, unless one is running.
    pub(super) fn exchange_next(&mut self, at: usize, peer: usize) {
        if self.nodes[at].peers[peer].exchange.is_some() || !self.can_exchange(at, peer) {
            return;
        }
        let Some((vnode, reason)) = self.next_vnode(at, peer) else { return };
        let is_hasty = reason == ExchangeTrigger::PendingRemovals
            && self.is_mutant(Mutant::ConfirmWithMissedRemovals);
        let is_empty =
            self.plan.full_exchange_if_empty && self.nodes[at].store.counts(vnode).key_count == 0;
        let scope = match is_hasty || self.is_mutant(Mutant::NoFullExchange) {
            true => ExchangeScope::Live,
            false => self.nodes[at].pending_sync.scope(vnode, reason, is_empty),
        };
        let peer_was_eligible = self.nodes[at].reachability(peer).is_quorum_eligible();
        let tree = self.tree(at, vnode, scope);
        let node = &mut self.nodes[at];
        node.peers[peer].exchanges += 1;
        let number = node.peers[peer].exchanges;
        assert!(
            node.exchange_locks.try_acquire(vnode, id_of(peer), number, MonotonicMs(self.now)),
            "it was free"
        );
        let mut effects = Vec::new();
        let exchange = Exchange::start(number, scope, &tree, &mut effects);
        let started_at = node.pending_sync.seq();
        let watermark_at_start = node.store.watermark(vnode);
        node.peers[peer].exchange = Some(ActiveExchange {
            vnode,
            number,
            exchange,
            peer_was_eligible,
            started_at,
            watermark_at_start,
        });
        self.trace(|_| {
            format!(
                "{} compares vnode {} with {} ({scope:?})",
                node_name(at),
                vnode.0,
                node_name(peer)
            )
        });
        self.set_timer(at, STALL_MS, Timer::ExchangeStall { peer, number });
        self.apply_exchange_effects(at, peer, vnode, true, effects);
    }

    /// Urgent vnodes first, then the periodic round, skipping busy ones.
    fn next_vnode(&self, at: usize, peer: usize) -> Option<(VnodeId, ExchangeTrigger)> {
        let node = &self.nodes[at];
        let busy = |vnode| !node.exchange_locks.is_free(vnode, id_of(peer), MonotonicMs(self.now));
        let urgent = node.pending_sync.urgent(
            id_of(peer),
            node.reachability(peer).is_quorum_eligible(),
            busy,
        );
        let in_round = |vnode: &VnodeId| node.peers[peer].round >> vnode.0 & 1 == 1;
        let round = || (0..VNODES).map(VnodeId).find(|vnode| in_round(vnode) && !busy(*vnode));
        urgent.first().or_else(|| round().map(|vnode| (vnode, ExchangeTrigger::Periodic)))
    }

    /// Starts an exchange with every peer that has none running.
    pub(super) fn exchange_all(&mut self, at: usize) {
        for peer in (0..self.plan.nodes).filter(|&peer| peer != at) {
            self.exchange_next(at, peer);
        }
    }

    /// The peer starts an exchange of `vnode`. Returns whether it may continue.
    fn accept_peer_exchange(
        &mut self,
        at: usize,
        peer: usize,
        vnode: VnodeId,
        scope: ExchangeScope,
        number: u32,
    ) -> bool {
        let node = &mut self.nodes[at];
        let settles = node.pending_sync.responder_seq(vnode, scope);
        let continues = node.exchange_locks.try_acquire_for_peer(
            vnode,
            id_of(peer),
            number,
            settles,
            MonotonicMs(self.now),
        );
        if continues {
            node.peers[peer].exchange.take_if(|active| active.vnode == vnode);
            self.set_timer(at, STALL_MS, Timer::RetryExchanges);
        }
        continues
    }

    /// The peer has sent everything that differed when its exchange began.
    fn on_peer_exchange_finished(&mut self, at: usize, peer: usize, vnode: VnodeId, number: u32) {
        let origin = ExchangeOrigin::Remote(number);
        let Some(lock) = self.nodes[at].exchange_locks.release(vnode, id_of(peer), origin) else {
            return;
        };
        let node = &self.nodes[at];
        let restores = self.is_mutant(Mutant::ResponderRestores).then(|| node.pending_sync.seq());
        if let Some(started_at) = lock.settles_up_to.or(restores) {
            let (is_full, peer_was_eligible) =
                (restores.is_some(), node.reachability(peer).is_quorum_eligible());
            let completed = CompletedExchange {
                vnode,
                peer: id_of(peer),
                started_at,
                is_full,
                peer_was_eligible,
            };
            self.update_pending_sync(at, |sync, out| sync.on_exchange_done(&completed, out));
        }
        self.exchange_all(at);
    }

    pub(super) fn on_exchange_stalled(&mut self, at: usize, peer: usize, number: u32) {
        let active = &mut self.nodes[at].peers[peer].exchange;
        if let Some(active) = active.take_if(|active| active.number == number) {
            self.nodes[at].exchange_locks.release(
                active.vnode,
                id_of(peer),
                ExchangeOrigin::Local(number),
            );
            self.exchange_all(at);
        }
    }

    /// The link to `peer` is gone, with all its exchanges.
    pub(super) fn end_exchanges(&mut self, at: usize, peer: usize) {
        let node = &mut self.nodes[at];
        node.peers[peer].exchange = None;
        if node.exchange_locks.on_link_lost(id_of(peer)) {
            self.exchange_all(at);
        }
    }

    pub(super) fn on_exchange_message(
        &mut self,
        at: usize,
        peer: usize,
        vnode: VnodeId,
        message: &Message,
    ) {
        if let ExchangeBody::Collected(watermark, hashes) = &message.body {
            self.apply_collected(at, vnode, watermark, hashes);
        }
        let mut effects = Vec::new();
        let initiates = match responder_input(message) {
            ResponderInput::Tree(scope) => {
                respond_to_root(
                    message,
                    &self.tree(at, vnode, scope),
                    self.reported_watermark(at, vnode),
                    &mut effects,
                );
                // Matching roots need no lock.
                let same = is_same(&effects);
                if !same && !self.accept_peer_exchange(at, peer, vnode, scope, message.exchange) {
                    let busy = Message { exchange: message.exchange, body: ExchangeBody::Busy };
                    self.send(at, peer, Frame::Exchange { vnode, message: busy });
                    return;
                }
                if same && self.nodes[at].exchange_locks.on_same(vnode, id_of(peer)) {
                    self.exchange_all(at);
                }
                false
            }
            ResponderInput::Keys(scope, span) => {
                respond_to_keys(message, &self.list(at, vnode, scope, span), &mut effects);
                false
            }
            ResponderInput::Finished => {
                return self.on_peer_exchange_finished(at, peer, vnode, message.exchange);
            }
            ResponderInput::Nothing => {
                let active = self.nodes[at].peers[peer].exchange.as_ref();
                let Some(active) = active.filter(|active| active.vnode == vnode) else { return };
                let tree = self.tree(at, vnode, active.exchange.scope());
                if let Some(active) = &mut self.nodes[at].peers[peer].exchange {
                    active.exchange.on_message(message, &tree, &mut effects);
                }
                true
            }
        };
        self.apply_exchange_effects(at, peer, vnode, initiates, effects);
    }

    /// The tree of what `scope` compares.
    fn tree(&self, at: usize, vnode: VnodeId, scope: ExchangeScope) -> MerkleTree {
        let node = &self.nodes[at];
        if !scope.compares_states() {
            return node.store.tree(vnode, Clone::clone);
        }
        let mut sums = Box::new([Digest::NONE; BUCKETS]);
        node.store.read(vnode, node.wall(self.now), |keys| {
            keys.add_sums(scope, BucketSet::ALL, &mut sums);
        });
        MerkleTree::from_buckets(sums)
    }

    fn list(&self, at: usize, vnode: VnodeId, scope: ExchangeScope, span: KeySpan) -> KeyList {
        let node = &self.nodes[at];
        let list = node
            .store
            .read(vnode, node.wall(self.now), |keys| keys.list(scope, span, LIST_KEYS_MAX));
        list.with_watermark(self.reported_watermark(at, vnode))
    }

    fn apply_exchange_effects(
        &mut self,
        at: usize,
        peer: usize,
        vnode: VnodeId,
        initiates: bool,
        effects: Vec<Effect>,
    ) {
        let mut effects = VecDeque::from(effects);
        while let Some(effect) = effects.pop_front() {
            match effect {
                Effect::Send(message) => {
                    self.send(at, peer, Frame::Exchange { vnode, message });
                }
                Effect::ListKeys { scope, span } => {
                    let list = self.list(at, vnode, scope, span);
                    let mut more = Vec::new();
                    if let Some(active) = self.nodes[at].peers[peer].exchange.as_mut() {
                        active.exchange.on_keys(list, &mut more);
                    }
                    effects.extend(more);
                }
                // The simulation has no large collections.
                Effect::SyncRanges(_) => unreachable!("no collections"),
                Effect::SendEntries(hashes) => {
                    self.send_entries(at, peer, vnode, &hashes);
                    if let Some(active) = self.nodes[at].peers[peer].exchange.as_mut()
                        && initiates
                    {
                        let mut more = Vec::new();
                        active.exchange.on_entries_sent(&mut more);
                        effects.extend(more);
                    }
                }
                Effect::Done(outcome) => {
                    if let Some(active) = self.nodes[at].peers[peer].exchange.take() {
                        self.on_exchange_done(at, peer, &active, &outcome);
                    }
                }
                Effect::Aborted => {
                    // The peer is busy with the vnode: retry after a backoff.
                    let (random, now) = (self.rng.below(u64::MAX), self.now);
                    let node = &mut self.nodes[at];
                    let until =
                        node.exchange_locks.on_busy(vnode, id_of(peer), random, MonotonicMs(now));
                    if let Some(ActiveExchange { number, .. }) = node.peers[peer].exchange.take() {
                        node.exchange_locks.release(
                            vnode,
                            id_of(peer),
                            ExchangeOrigin::Local(number),
                        );
                    }
                    self.set_timer(at, until.0 - now, Timer::RetryExchanges);
                    self.exchange_all(at);
                }
            }
        }
    }

    fn send_entries(&mut self, at: usize, peer: usize, vnode: VnodeId, hashes: &[u64]) {
        let mut records = Vec::new();
        let watermark = self.reported_watermark(at, vnode);
        let node = &self.nodes[at];
        node.store.read(vnode, node.wall(self.now), |keys| {
            let cold = keys.records_of(
                hashes,
                |_, _| false,
                |record| {
                    let name = record::decode_key(record).expect("a record names its key");
                    records.push((name.to_vec(), record.to_vec()));
                },
            );
            assert!(cold.is_empty(), "the simulated store has no cold entries");
        });
        let is_purged = |hash: &u64| {
            let has_entry =
                node.store.read(vnode, node.wall(self.now), |keys| keys.has_entry(*hash));
            watermark.has_authors() && !has_entry
        };
        let purged: Vec<u64> = hashes.iter().copied().filter(is_purged).collect();
        if !purged.is_empty() {
            let body = ExchangeBody::Collected(watermark.clone(), purged);
            self.send(at, peer, Frame::Exchange { vnode, message: Message { exchange: 0, body } });
        }
        // Hash table order is arbitrary, but a run must depend only on its seed.
        records.sort_unstable();
        for (name, record) in records {
            if self.is_mutant(Mutant::NoTombstones) && is_tombstone(&record) {
                continue;
            }
            let key =
                (0..KEYS).find(|&key| self.placement.keys[key].0 == name).expect("a known key");
            let facts = self.nodes[at].facts[key];
            let entry =
                KeyRecord { vnode, key, bytes: record.into(), facts, watermark: watermark.clone() };
            let (sent, id) =
                (self.nodes[at].pending_sync.on_sent(vnode, id_of(peer)), self.nodes[at].next_id());
            self.nodes[at].shipped.insert(id, (vnode, sent));
            self.send(at, peer, Frame::Put { id, record: entry });
        }
    }

    fn on_exchange_done(
        &mut self,
        at: usize,
        peer: usize,
        active: &ActiveExchange,
        outcome: &ExchangeOutcome,
    ) {
        let vnode = active.vnode;
        self.nodes[at].exchange_locks.release(
            vnode,
            id_of(peer),
            ExchangeOrigin::Local(active.number),
        );
        self.nodes[at].peers[peer].round &= !(1 << vnode.0);
        let node = &self.nodes[at];
        let lacked = node.pending_sync.recovery().is_recovering(vnode);
        let is_full = active.exchange.scope().compares_states()
            || self.is_mutant(Mutant::NoFullExchange)
            || self.is_mutant(Mutant::ConfirmWithMissedRemovals);
        let restores = self.nodes[at].pending_sync.is_filled_by(vnode, active.started_at);
        let adopts_watermark = is_full && restores && !self.is_mutant(Mutant::WatermarkNotAdopted);
        let had_watermark = !adopts_watermark
            || self.adopt_watermark(at, vnode, active.watermark_at_start.common(), outcome);
        self.adopt_author_watermarks(at, vnode, active.started_at, &outcome.min_watermark);
        let is_full = is_full
            && self.nodes[at].pending_sync.record_purged_removals(
                (vnode, id_of(peer)),
                active.started_at,
                &active.watermark_at_start,
                &outcome.max_watermark,
            );
        let node = &self.nodes[at];
        let completed = CompletedExchange {
            vnode,
            peer: id_of(peer),
            started_at: active.started_at,
            is_full: is_full && had_watermark,
            peer_was_eligible: active.peer_was_eligible
                && node.reachability(peer).is_quorum_eligible(),
        };
        self.update_pending_sync(at, |sync, out| sync.on_exchange_done(&completed, out));
        let lacks = self.nodes[at].pending_sync.recovery().is_recovering(vnode);
        self.history.counts.restored += u64::from(lacked && !lacks);
        self.exchange_all(at);
    }
}

/// Whether a root was answered with `Same`.
fn is_same(effects: &[Effect]) -> bool {
    matches!(effects, [.., Effect::Send(Message { body: ExchangeBody::Same, .. })])
}

fn is_tombstone(bytes: &[u8]) -> bool {
    match record::decode(bytes) {
        Ok((_, Record::FullState(entry))) => entry.is_tombstone(),
        _ => false,
    }
}
