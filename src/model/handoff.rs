//! Simulated hinted handoff, mirroring `node/repair/handoff.rs`.

use std::ops::Range;

use crate::base::hash::Digest;
use crate::base::id::{MemberIndex, NodeId, VnodeId};
use crate::base::time::MonotonicMs;
use crate::causality::watermark::Watermark;
use crate::handoff::state_machine::{Effect, HintInfo};

use super::coordinate::{id_of, index_of};
use super::disk::WalRecord;
use super::frame::Frame;
use super::mutants::Mutant;
use super::oracle::Facts;
use super::plan::{KEYS, VNODES};
use super::run::{Simulation, Timer, node_name};

/// The tick interval of the handoff state machine.
const TICK_MS: u64 = 15;

/// A hint in flight to a replica.
#[derive(Clone, Copy, Debug)]
pub(super) struct SentHint {
    vnode: VnodeId,
    hash: u64,
    state: Digest,
    peer: usize,
}

impl Simulation {
    pub(super) fn is_replica(&self, vnode: VnodeId, at: usize) -> bool {
        self.placement.replicas[vnode.index()].contains(&at)
    }

    /// Whether a node has reached its limit for hints.
    pub(super) fn is_hints_full(&self, at: usize) -> bool {
        self.nodes[at].routes.is_hints_full(at as MemberIndex)
    }

    // ---- delivery -----------------------------------------------------------------------------

    /// Schedules a handoff tick, because `at` may store hints.
    pub(super) fn schedule_handoff(&mut self, at: usize) {
        if !std::mem::replace(&mut self.nodes[at].handoff_scheduled, true) {
            self.set_timer(at, TICK_MS, Timer::Handoff);
        }
    }

    pub(super) fn run_handoff(&mut self, at: usize) {
        self.nodes[at].handoff_scheduled = false;
        if !self.count_hints(at) {
            return;
        }
        for _ in 0..usize::from(VNODES) {
            if !self.handoff_step(at) {
                break;
            }
        }
        self.schedule_handoff(at);
    }

    /// Reports the stored hints and the reachable peers to the state machine. Returns whether there
    /// are any hints.
    fn count_hints(&mut self, at: usize) -> bool {
        let (now, one_is_enough) = (MonotonicMs(self.now), self.is_mutant(Mutant::HintOneAck));
        let mut any = false;
        for vnode in (0..VNODES).map(VnodeId) {
            if self.is_replica(vnode, at) {
                continue;
            }
            let node = &mut self.nodes[at];
            let counts = node.store.counts(vnode);
            let replicas = self.placement.replicas[vnode.index()].iter();
            let mut replicas: Vec<NodeId> = replicas.map(|&peer| id_of(peer)).collect();
            if one_is_enough {
                replicas.truncate(1);
            }
            let changed = node.store.hlc(vnode);
            node.handoff.set_stored(vnode, &replicas, counts.key_count, counts.stored, changed);
            any |= counts.key_count > 0;
        }
        let node = &mut self.nodes[at];
        for peer in (0..node.peers.len()).filter(|&peer| peer != at) {
            node.handoff.set_reachable(
                id_of(peer),
                node.reachability(peer).is_quorum_eligible(),
                now,
            );
            node.handoff.set_allowance(id_of(peer), usize::MAX);
        }
        let was = self.is_hints_full(at);
        let full = self.nodes[at].handoff.is_full(self.plan.hints_max, was);
        if full != was {
            self.history.counts.hints_full += u64::from(full);
            self.nodes[at].routes.set_hints_full(at as MemberIndex, full);
            self.broadcast_status(at);
        }
        any
    }

    fn handoff_step(&mut self, at: usize) -> bool {
        let now = MonotonicMs(self.now);
        let mut effects = Vec::new();
        self.nodes[at].handoff.on_tick(now, &mut effects);
        if let [Effect::Scan { vnode, tags }] = &effects[..] {
            let (vnode, tags) = (*vnode, tags.clone());
            effects.clear();
            self.scan_hints(at, vnode, tags, &mut effects);
        }
        let any = !effects.is_empty();
        for effect in effects {
            let (Effect::Send { nth, .. } | Effect::Delete { nth }) = effect else {
                unreachable!("one page at a time")
            };
            let (vnode, page) = &self.nodes[at].page;
            let (vnode, entry) = (*vnode, page[nth].clone());
            match effect {
                Effect::Send { to, .. } => self.send_hint(at, vnode, &entry, index_of(to)),
                _ => self.delete_hint(at, vnode, &entry),
            }
        }
        any
    }

    fn scan_hints(
        &mut self,
        at: usize,
        vnode: VnodeId,
        tags: Range<u16>,
        effects: &mut Vec<Effect>,
    ) {
        let node = &mut self.nodes[at];
        let mut page: Vec<(Vec<u8>, HintInfo)> = Vec::new();
        node.store.read(vnode, node.wall(self.now), |keys| {
            keys.states(tags.clone(), |key, hash, state, bytes| {
                page.push((key.to_vec(), HintInfo { hash, state, bytes }));
            });
        });
        page.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        let hints: Vec<HintInfo> = page.iter().map(|(_, hints)| *hints).collect();
        node.page = (vnode, page);
        node.handoff.on_scanned(vnode, tags, &hints, MonotonicMs(self.now), effects);
    }

    fn key_named(&self, name: &[u8]) -> usize {
        (0..KEYS).find(|&key| self.placement.keys[key].0 == name).expect("a known key")
    }

    fn send_hint(
        &mut self,
        at: usize,
        vnode: VnodeId,
        (name, hint): &(Vec<u8>, HintInfo),
        to: usize,
    ) {
        let HintInfo { hash, state, .. } = *hint;
        let record = self.full_record(at, self.key_named(name));
        let id = self.nodes[at].next_id();
        let sent = SentHint { vnode, hash, state, peer: to };
        self.nodes[at].hints.insert(id, sent);
        if self.send(at, to, Frame::Put { id, record }).is_none() {
            self.on_hint_ack(at, id, false);
        }
    }

    /// Handles a replica's response to a `Put`. Returns whether it was for a hint.
    pub(super) fn on_hint_ack(&mut self, at: usize, id: u64, is_stored: bool) -> bool {
        let now = MonotonicMs(self.now);
        let node = &mut self.nodes[at];
        let Some(SentHint { vnode, hash, state, peer }) = node.hints.remove(&id) else {
            return false;
        };
        node.handoff.on_ack(vnode, (hash, state), id_of(peer), is_stored, now);
        true
    }

    fn delete_hint(&mut self, at: usize, vnode: VnodeId, (name, hint): &(Vec<u8>, HintInfo)) {
        let key = self.key_named(name);
        let node = &self.nodes[at];
        let (wall, actor) = (node.wall(self.now), node.actor());
        let deleted =
            node.store.write(vnode, wall, |keys| keys.drop_handed_off(name, hint.state, actor));
        if deleted {
            self.check_hint_delivered(at, key);
            self.nodes[at].facts[key] = Facts::default();
            self.history.counts.hints_deleted += 1;
            self.log(
                at,
                WalRecord {
                    vnode,
                    key,
                    bytes: None,
                    facts: Facts::default(),
                    is_deleted: true,
                    watermark: Watermark::NONE,
                },
            );
            self.trace(|_| {
                format!("{} deletes its hint for key {key}, which all replicas have", node_name(at))
            });
        }
    }

    /// Replays the deletion of a hint from the WAL.
    pub(super) fn replay_hint_deletion(&mut self, at: usize, record: &WalRecord) {
        let node = &mut self.nodes[at];
        let (name, wall, actor) =
            (&self.placement.keys[record.key].0, node.wall(self.now), node.actor());
        node.store.write(record.vnode, wall, |keys| {
            let state = keys.read().state_digest(name);
            keys.drop_handed_off(name, state, actor)
        });
        node.facts[record.key] = Facts::default();
    }
}
