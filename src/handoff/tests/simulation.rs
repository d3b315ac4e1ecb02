//! Deterministic simulation of a fallback replica and the three replicas of a few keys. Replicas
//! become unreachable or lose unsynced data, singly or all at once; acknowledgements are lost; the
//! fallback restarts. In the end every write that the fallback acknowledged must be on every
//! replica, unless a write that saw it replaced it, and no hint may remain.
//!
//! Each rule is also broken on purpose, and the violation must be found within a stated number of
//! seeds. Where possible a mutant lives in the simulation, which feeds the state machine false
//! input.

use std::borrow::Cow;
use std::collections::BTreeMap;

use crate::state_machine::{Effect, HintInfo, HintedHandoff, Options};
use kvorum_base::hash::HashSeed;
use kvorum_base::id::{Actor, Boot, NodeId, VnodeId};
use kvorum_base::rng::SplitMix64;
use kvorum_base::time::{Dot, Hlc, MonotonicMs, UnixMs};
use kvorum_value::entry::Entry;
use kvorum_value::mutation::{Amount, Expire, Mutation};

/// Which rule is broken.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Mutant {
    None,
    /// One replica's acknowledgement is enough.
    OneAck,
    /// An acknowledged hint is deleted before the replicas' WALs are synced.
    DeleteBeforeSync,
    /// A replica that disconnected keeps its acknowledgements.
    KeptAcks,
    /// A hint is deleted although it has changed since.
    DeleteChanged,
    /// The fallback writes like a replica although it has deleted the hints that it delivered.
    HintVector,
}

const SEED: HashSeed = HashSeed(5);
const VNODE: VnodeId = VnodeId(3);
const KEYS: usize = 3;
const FALLBACK: u16 = 9;

/// The interval of a replica's WAL sync, in milliseconds.
const SYNC_MS: u64 = 1_000;

type Keys = [Entry; KEYS];

#[derive(Default)]
struct Replica {
    stored: Keys,
    synced: Keys,
    synced_at: u64,
    up: bool,
    boot: u16,
    /// It lost data, and is eligible again after exchanges with the others.
    is_recovering: bool,
}

/// A hint in flight to a replica, or its acknowledgement.
#[derive(Clone)]
struct InFlight {
    to: usize,
    key: usize,
    state: kvorum_base::hash::Digest,
    entry: Entry,
    is_ack: bool,
}

struct Simulation {
    rng: SplitMix64,
    mutant: Mutant,
    now: u64,
    hlc: Hlc,
    replicas: [Replica; 3],
    /// The fallback's hints. Its WAL loses nothing.
    hints: BTreeMap<usize, Entry>,
    machine: HintedHandoff,
    /// The page last reported to the state machine.
    page: Vec<HintInfo>,
    last_deleted: Option<Hlc>,
    boot: u16,
    in_flight: Vec<InFlight>,
    /// The increments on the fallback, by key, all of them acknowledged.
    counted: [i64; KEYS],
    /// For keys that are set: the last value that the fallback acknowledged.
    set: [Option<u64>; KEYS],
}

fn nodes() -> [NodeId; 3] {
    [NodeId(0), NodeId(1), NodeId(2)]
}

fn options(mutant: Mutant) -> Options {
    let delete_after_ms = if mutant == Mutant::DeleteBeforeSync { 0 } else { 2_000 };
    Options { delete_after_ms, retry_after_ms: 500, ..Options::default() }
}

impl Simulation {
    fn new(seed: u64, mutant: Mutant) -> Simulation {
        Simulation {
            rng: SplitMix64::new(seed),
            mutant,
            now: 1,
            hlc: Hlc::ZERO,
            replicas: Default::default(),
            hints: BTreeMap::new(),
            machine: HintedHandoff::new(options(mutant)),
            page: Vec::new(),
            last_deleted: None,
            boot: 1,
            in_flight: Vec::new(),
            counted: [0; KEYS],
            set: [None; KEYS],
        }
    }

    fn run(mut self, steps: usize) -> Result<(), String> {
        for _ in 0..steps {
            let at = self.rng.below(3) as usize;
            match self.rng.below(1_000) {
                0..90 => self.blind_write(),
                90..100 => self.lose_power(at),
                100..102 => (0..3).for_each(|at| self.lose_power(at)),
                102..103 => self.wipe(at),
                103..130 => self.set_reachable(at, false),
                130..200 => self.set_reachable(at, true),
                200..204 => self.restart(),
                204..230 => self.exchange(at),
                230..260 => self.set_at(at),
                _ => self.advance(),
            }
        }
        self.settle()
    }

    /// Advances time: WALs are synced, messages arrive, and the state machine acts.
    fn advance(&mut self) {
        self.now += 20 + self.rng.below(60);
        for replica in &mut self.replicas {
            if self.now - replica.synced_at >= SYNC_MS {
                (replica.synced, replica.synced_at) = (replica.stored.clone(), self.now);
            }
        }
        for _ in 0..self.rng.below(6) {
            self.deliver();
        }
        self.run_handoff();
    }

    fn dot(&mut self, node: u16, boot: u16) -> Dot {
        self.hlc = self.hlc.next(UnixMs(self.now));
        Dot::new(self.hlc, Actor::new(NodeId(node), Boot(boot)))
    }

    /// The first key is set, the others are incremented.
    fn blind_write(&mut self) {
        let (dot, now) = (self.dot(FALLBACK, self.boot), UnixMs(self.now));
        let key = self.rng.below(KEYS as u64) as usize;
        let change = if key == 0 {
            self.set[0] = Some(dot.hlc.0);
            let value = Cow::Owned(dot.hlc.0.to_string().into_bytes());
            Mutation::Put { value, expire: Expire::Clear }
        } else {
            self.counted[key] += 1;
            Mutation::Increment(Amount::Int(1))
        };
        let hint = self.hints.entry(key).or_default();
        let applied = match self.last_deleted.filter(|_| self.mutant != Mutant::HintVector) {
            Some(since) => hint.apply_as_fallback(&change, dot, now, Some(since)),
            None => hint.apply(&change, dot, now),
        };
        applied.expect("few single dots");
    }

    /// A replica overwrites the first key, superseding what it has seen.
    fn set_at(&mut self, at: usize) {
        if !self.replicas[at].up {
            return;
        }
        let dot = self.dot(at as u16, self.replicas[at].boot);
        // The write replaces all siblings, not only the visible one.
        let seen = |value: &u64| {
            self.replicas[at].stored[0].siblings().any(|(dot, _)| dot.hlc.0 == *value)
        };
        if self.set[0].is_some_and(|value| seen(&value)) {
            self.set[0] = None;
        }
        let value = Cow::Borrowed(&b"0"[..]);
        let change = Mutation::Put { value, expire: Expire::Clear };
        self.replicas[at].stored[0].apply(&change, dot, UnixMs(self.now)).expect("room");
    }

    /// A replica's machine loses power.
    fn lose_power(&mut self, at: usize) {
        let replica = &mut self.replicas[at];
        replica.stored = replica.synced.clone();
        replica.boot += 1;
        replica.is_recovering = true;
        self.set_reachable(at, false);
    }

    /// A replica loses its disk. Only one at a time, since no replication survives the loss of all
    /// copies.
    fn wipe(&mut self, at: usize) {
        if !self.replicas.iter().any(|replica| replica.is_recovering) {
            self.replicas[at].synced = Keys::default();
            self.lose_power(at);
        }
    }

    fn recover(&mut self, at: usize) {
        for other in [(at + 1) % 3, (at + 2) % 3] {
            let held = self.replicas[other].stored.clone();
            self.replicas[at]
                .stored
                .iter_mut()
                .zip(&held)
                .for_each(|(ours, theirs)| ours.merge(theirs));
        }
        let replica = &mut self.replicas[at];
        replica.synced = replica.stored.clone();
        replica.is_recovering = false;
    }

    fn set_reachable(&mut self, at: usize, up: bool) {
        if up && self.replicas[at].is_recovering {
            self.recover(at);
        }
        self.replicas[at].up = up;
        if !up {
            self.in_flight.retain(|message| message.to != at);
            if self.mutant == Mutant::KeptAcks {
                return;
            }
        }
        self.machine.set_reachable(nodes()[at], up, MonotonicMs(self.now));
    }

    /// The fallback is killed, and restarts as a new actor with its whole WAL.
    fn restart(&mut self) {
        self.in_flight.clear();
        self.boot += 1;
        self.last_deleted = None;
        self.machine = HintedHandoff::new(options(self.mutant));
        for at in 0..3 {
            self.machine.set_reachable(nodes()[at], self.replicas[at].up, MonotonicMs(self.now));
        }
    }

    fn exchange(&mut self, at: usize) {
        let to = (at + 1) % 3;
        if self.replicas[at].up && self.replicas[to].up {
            let held = self.replicas[at].stored.clone();
            self.replicas[to]
                .stored
                .iter_mut()
                .zip(&held)
                .for_each(|(ours, theirs)| ours.merge(theirs));
        }
    }

    fn deliver(&mut self) {
        if self.in_flight.is_empty() {
            return;
        }
        let at = self.rng.below(self.in_flight.len() as u64) as usize;
        let message = self.in_flight.swap_remove(at);
        if self.rng.percent(10) {
            return;
        }
        if !message.is_ack {
            self.replicas[message.to].stored[message.key].merge(&message.entry);
            self.in_flight.push(InFlight { is_ack: true, ..message });
            return;
        }
        let about = (message.key as u64, message.state);
        let from = nodes()[message.to];
        self.machine.on_ack(VNODE, about, from, true, MonotonicMs(self.now));
    }

    fn run_handoff(&mut self) {
        let bytes = self.hints.len() * 100;
        let all = nodes();
        let replicas = if self.mutant == Mutant::OneAck { &all[..1] } else { &all };
        self.machine.set_stored(VNODE, replicas, self.hints.len(), bytes, self.hlc);
        for node in nodes() {
            self.machine.set_allowance(node, [0, 0, 700][self.rng.below(3) as usize]);
        }
        let (now, mut effects) = (MonotonicMs(self.now), Vec::new());
        self.machine.on_tick(now, &mut effects);
        if let [Effect::Scan { vnode, tags }] = &effects[..] {
            let (vnode, tags) = (*vnode, tags.clone());
            effects.clear();
            let state = |(key, hint): (&usize, &Entry)| HintInfo {
                hash: *key as u64,
                state: hint.state_digest(SEED, *key as u64),
                bytes: 100,
            };
            // The keys' hashes begin with zeros.
            self.page = match tags.start {
                0 => self.hints.iter().map(state).collect(),
                _ => Vec::new(),
            };
            self.machine.on_scanned(vnode, tags, &self.page, now, &mut effects);
        }
        // Clients may write between the scan and its effects.
        if !effects.is_empty() && self.rng.percent(20) {
            self.blind_write();
        }
        for effect in effects {
            match effect {
                Effect::Send { nth, to } => {
                    let HintInfo { hash, state, .. } = self.page[nth];
                    let (to, key) = (usize::from(to.0), hash as usize);
                    let entry = self.hints[&key].clone();
                    self.in_flight.push(InFlight { to, key, state, entry, is_ack: false });
                }
                Effect::Delete { nth } => self.delete_hint(self.page[nth]),
                Effect::Scan { .. } => panic!("one scan at a time"),
            }
        }
    }

    fn delete_hint(&mut self, found: HintInfo) {
        let key = found.hash as usize;
        let state = self.hints[&key].state_digest(SEED, found.hash);
        if state == found.state || self.mutant == Mutant::DeleteChanged {
            self.hints.remove(&key);
            self.last_deleted = Some(self.hlc);
        }
    }

    /// Makes all replicas reachable, runs without further failures, and checks the result.
    fn settle(&mut self) -> Result<(), String> {
        (0..3).for_each(|at| self.set_reachable(at, true));
        for _ in 0..2_000 {
            self.advance();
            self.advance();
        }
        if !self.hints.is_empty() && self.mutant != Mutant::KeptAcks {
            let (left, known) =
                (self.hints.len(), nodes().map(|node| self.machine.hints_for(node)));
            return Err(format!("{left} hints are stuck; keys and bytes for each node: {known:?}"));
        }
        for at in [0, 1, 2, 0, 1, 2] {
            self.exchange(at);
        }
        let [a, b, c] = &self.replicas;
        if a.stored != b.stored || b.stored != c.stored {
            return Err("not converged".to_owned());
        }
        let shown = |key: usize| {
            let view = a.stored[key].view(UnixMs(self.now));
            view.map(|view| {
                String::from_utf8(view.string().expect("a string").into()).expect("digits")
            })
        };
        for (key, &sum) in self.counted.iter().enumerate().skip(1) {
            let expected = (sum > 0).then(|| sum.to_string());
            if shown(key) != expected {
                return Err(format!("key {key} shows {:?}, counted {expected:?}", shown(key)));
            }
        }
        // No write superseded the last value that the fallback acknowledged, so it must be live.
        let values = a.stored[0].siblings().map(|(dot, _)| dot.hlc.0).collect::<Vec<_>>();
        match self.set[0] {
            Some(value) if !values.contains(&value) => Err(format!("{value} is lost: {values:?}")),
            _ => Ok(()),
        }
    }
}

fn first_violation(mutant: Mutant, seeds: u64) -> Option<(u64, String)> {
    (0..seeds).find_map(|seed| Some((seed, Simulation::new(seed, mutant).run(900).err()?)))
}

#[test]
fn acknowledged_hints_reach_every_replica() {
    if let Some((seed, wrong)) = first_violation(Mutant::None, 60) {
        panic!("seed {seed}: {wrong}");
    }
}

#[test]
fn every_mutant_is_detected() {
    let mutants = [
        Mutant::OneAck,
        Mutant::DeleteBeforeSync,
        Mutant::KeptAcks,
        Mutant::DeleteChanged,
        Mutant::HintVector,
    ];
    let found = mutants.map(|mutant| (mutant, first_violation(mutant, 300)));
    assert!(found.iter().all(|(_, violation)| violation.is_some()), "{found:#?}");
}

// ---- the state machine alone --------------------------------------------------------------------

fn digest(of: u64) -> kvorum_base::hash::Digest {
    SEED.digest(&of.to_le_bytes())
}

fn hint_page(count: u64) -> Vec<HintInfo> {
    (0..count).map(|hash| HintInfo { hash, state: digest(hash), bytes: 1_000 }).collect()
}

/// A state machine with `count` hints for three replicas, of which those in `up` are reachable. All
/// have unlimited allowance.
fn with_hints(count: usize, up: &[u16]) -> HintedHandoff {
    let mut machine = HintedHandoff::new(Options { page_keys: 512, ..Options::default() });
    for node in nodes() {
        machine.set_reachable(node, up.contains(&node.0), MonotonicMs(0));
        machine.set_allowance(node, usize::MAX);
    }
    machine.set_stored(VNODE, &nodes(), count, 1_000 * count, Hlc(1));
    machine
}

/// The effects of one tick; `found` fits on one page.
fn tick(machine: &mut HintedHandoff, found: &[HintInfo], now: u64) -> Vec<Effect> {
    let mut out = Vec::new();
    machine.on_tick(MonotonicMs(now), &mut out);
    if let [Effect::Scan { vnode, tags }] = &out[..] {
        let (vnode, tags) = (*vnode, tags.clone());
        assert_eq!((vnode, tags.clone()), (VNODE, 0..256));
        out.clear();
        machine.on_scanned(vnode, tags, found, MonotonicMs(now), &mut out);
    }
    out
}

/// The effects of one complete scan.
fn scan(machine: &mut HintedHandoff, found: &[HintInfo], now: u64) -> Vec<Effect> {
    let mut all = Vec::new();
    loop {
        let some = tick(machine, found, now);
        if some.is_empty() {
            return all;
        }
        all.extend(some);
    }
}

fn ack(machine: &mut HintedHandoff, hash: u64, from: u16, now: u64) {
    machine.on_ack(VNODE, (hash, digest(hash)), NodeId(from), true, MonotonicMs(now));
}

#[test]
fn hint_is_deleted_only_after_all_replicas_ack() {
    let (mut machine, found) = (with_hints(2, &[0, 1]), hint_page(2));
    let sent = scan(&mut machine, &found, 1_000);
    assert_eq!(sent.len(), 4, "two hints for two reachable replicas: {sent:?}");
    for hash in 0..2 {
        ack(&mut machine, hash, 0, 1_010);
        ack(&mut machine, hash, 1, 1_010);
        ack(&mut machine, hash, 1, 1_011);
    }
    assert_eq!([0, 1, 2].map(|node| machine.hints_for(NodeId(node)).0), [0, 0, 2]);
    assert!(scan(&mut machine, &found, 9_000).is_empty(), "no reachable replica lacks anything");
    machine.set_reachable(NodeId(2), true, MonotonicMs(9_500));
    assert_eq!(scan(&mut machine, &found, 10_000).len(), 2);
    ack(&mut machine, 0, 2, 10_010);
    ack(&mut machine, 1, 2, 10_010);
    assert!(scan(&mut machine, &found, 11_000).is_empty(), "not durable yet");
    let deletes = [Effect::Delete { nth: 0 }, Effect::Delete { nth: 1 }];
    assert_eq!(scan(&mut machine, &found, 12_100), deletes);
    machine.set_stored(VNODE, &nodes(), 0, 0, Hlc(1));
    assert_eq!((machine.stored(), machine.hints_for(NodeId(2))), ((0, 0), (0, 0)));
}

#[test]
fn changed_hint_is_sent_again() {
    let (mut machine, mut found) = (with_hints(1, &[0, 1, 2]), hint_page(1));
    assert_eq!(scan(&mut machine, &found, 1_000).len(), 3);
    ack(&mut machine, 0, 0, 1_010);
    found[0].state = digest(77);
    machine.set_stored(VNODE, &nodes(), 1, 1_000, Hlc(2));
    assert_eq!(scan(&mut machine, &found, 2_000).len(), 3);
    // An acknowledgement of the old state does not cover the new one.
    ack(&mut machine, 0, 1, 2_010);
    assert_eq!(machine.hints_for(NodeId(1)), (1, 1_000));
}

#[test]
fn slow_replica_does_not_delay_the_others() {
    let (mut machine, found) = (with_hints(400, &[0, 1]), hint_page(400));
    let mut sent = [0, 0];
    for step in 0..200 {
        // One replica acknowledges everything at once; the other may be sent one hint every three
        // seconds.
        machine.set_allowance(NodeId(0), usize::MAX);
        machine.set_allowance(NodeId(1), usize::from(step % 10 == 0));
        let now = 1_000 + 300 * step;
        for effect in tick(&mut machine, &found, now) {
            let Effect::Send { nth, to } = effect else { continue };
            sent[usize::from(to.0)] += 1;
            ack(&mut machine, found[nth].hash, to.0, now);
        }
    }
    assert_eq!((sent[0], machine.hints_for(NodeId(0)).0), (400, 0));
    assert_eq!(machine.hints_for(NodeId(1)).0, 400 - sent[1]);
    assert!((10..=20).contains(&sent[1]), "{}", sent[1]);
}

#[test]
fn nothing_is_scanned_without_allowance() {
    let (mut machine, found) = (with_hints(400, &[0, 1]), hint_page(400));
    for node in nodes() {
        machine.set_allowance(node, 0);
    }
    let mut out = Vec::new();
    machine.on_tick(MonotonicMs(1_000), &mut out);
    assert!(out.is_empty(), "{out:?}");
    // Allowance for three hints. The rest of the page waits and is not scanned again.
    machine.set_allowance(NodeId(1), 3 * crate::rate_control::hint_cost(1_000));
    assert_eq!(tick(&mut machine, &found, 1_010).len(), 3);
    machine.on_tick(MonotonicMs(1_020), &mut out);
    assert!(out.is_empty(), "{out:?}");
    machine.set_allowance(NodeId(0), crate::rate_control::hint_cost(1_000));
    machine.on_tick(MonotonicMs(1_030), &mut out);
    assert_eq!(out, [Effect::Send { nth: 0, to: NodeId(0) }]);
}

#[test]
fn batches_are_bounded() {
    let (mut machine, found) = (with_hints(400, &[0, 1, 2]), hint_page(400));
    let (mut sent, mut batches) = (0, 0);
    while sent < 1_200 {
        let some = tick(&mut machine, &found, 1_000);
        assert!((1..=64).contains(&some.len()), "{}", some.len());
        (sent, batches) = (sent + some.len(), batches + 1);
    }
    assert_eq!((sent, batches), (1_200, 19));
    for (hash, node) in (0..400).flat_map(|hash| [0, 1, 2].map(|node| (hash, node))) {
        ack(&mut machine, hash, node, 1_000);
    }
    let mut forgotten = 0;
    while forgotten < 400 {
        let some = tick(&mut machine, &found, 4_000);
        assert!((1..=16).contains(&some.len()), "{}", some.len());
        forgotten += some.len();
    }
}

#[test]
fn hint_that_keeps_failing_is_kept_but_not_awaited() {
    let (mut machine, found, node) = (with_hints(1, &[0]), hint_page(1), NodeId(0));
    for (now, is_awaited) in [(1_000, true), (4_000, true), (7_000, false)] {
        assert_eq!(scan(&mut machine, &found, now).len(), 1);
        machine.on_ack(VNODE, (0, digest(0)), node, false, MonotonicMs(now));
        assert_eq!(machine.is_delivering_to(node, MonotonicMs(now)), is_awaited);
    }
    assert_eq!(machine.hints_for(node).0, 1);
}
