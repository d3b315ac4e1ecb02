//! Three replicas write, flush, replicate in any order and run anti-entropy. Afterwards the writes
//! that a flush had observed are gone everywhere, and later or concurrent writes survive.

use std::collections::{BTreeMap, BTreeSet};

use bytes::BytesMut;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use kvorum_base::hash::HashSeed;
use kvorum_base::id::{Actor, Boot, NodeId, VnodeId};
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_causality::context::CausalContext;
use kvorum_ring::database::{Database, flush_marker_scope};
use kvorum_value::compressed::PackedBytes;
use kvorum_value::mutation::{Edit, Expire, Mutation};
use kvorum_value::plain_string::PlainString;
use kvorum_value::record::{self, Record};
use kvorum_value::view::ValueKind;

use crate::store::Store;
use crate::store::gc_watermark::SLICE_MS;
use crate::store::merge::MergeOutcome;
use crate::store::vnode_set::VnodeSet;

const VNODE: VnodeId = VnodeId(1);
const KEYS: u8 = 6;

#[derive(Clone, Debug)]
enum Step {
    /// A new value of a key, or a new field of a hash.
    Write(usize, u8),
    Delete(usize, u8),
    Clear(usize, Option<u8>),
    /// Delivers one in-flight record, possibly leaving it to be delivered again.
    Deliver(usize, bool),
    /// One replica sends all its records to another.
    Sync(usize, usize),
}

fn step() -> impl Strategy<Value = Step> {
    let at = || 0usize..3;
    prop_oneof![
        6 => (at(), 0..KEYS).prop_map(|(at, key)| Step::Write(at, key)),
        2 => (at(), 0..KEYS).prop_map(|(at, key)| Step::Delete(at, key)),
        1 => (at(), proptest::option::of(0u8..2)).prop_map(|(at, which)| Step::Clear(at, which)),
        8 => (any::<usize>(), any::<bool>()).prop_map(|(nth, again)| Step::Deliver(nth, again)),
        1 => (at(), at()).prop_map(|(from, to)| Step::Sync(from, to)),
    ]
}

/// Every other key is in the second database; every third is a hash.
fn name(key: u8) -> Vec<u8> {
    Database(key % 2).stored(format!("key:{key}").as_bytes()).to_vec()
}

fn is_hash(key: u8) -> bool {
    key.is_multiple_of(3)
}

/// A deliberately broken rule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Mutant {
    None,
    /// A replica drops a marker after applying it.
    DropsMarker,
    /// A marker removes all older writes, whether the flush had observed them or not.
    IgnoresCausality,
}

/// A set of writes, by number.
type Writes = BTreeSet<u32>;

#[derive(Clone, Debug)]
struct InFlightRecord {
    to: usize,
    bytes: Vec<u8>,
    writes: Writes,
}

struct Replicas {
    stores: [Store; 3],
    /// The writes that each replica knows of.
    known: [Writes; 3],
    /// Each write's replica and key.
    writes: BTreeMap<u32, (usize, u8)>,
    removed: Writes,
    /// Writes that precede an observed write of the same actor. A flush may remove them, because
    /// replication streams are ordered.
    maybe_removed: Writes,
    in_flight: Vec<InFlightRecord>,
    now: UnixMs,
    mutant: Mutant,
}

impl Replicas {
    fn new() -> Replicas {
        Replicas {
            stores: [(); 3].map(|()| Store::new(2, HashSeed(7))),
            known: Default::default(),
            writes: BTreeMap::new(),
            removed: Writes::new(),
            maybe_removed: Writes::new(),
            in_flight: Vec::new(),
            now: UnixMs(1_000_000),
            mutant: Mutant::None,
        }
    }

    fn known_writes(&self, at: usize, is_in_scope: impl Fn(u8) -> bool) -> Writes {
        self.known[at].iter().copied().filter(|write| is_in_scope(self.writes[write].1)).collect()
    }

    /// Applies a change and sends its record to the other replicas.
    fn act(&mut self, at: usize, carried: Writes, act: impl Fn(&Store, Actor, &mut BytesMut)) {
        let mut out = BytesMut::new();
        act(&self.stores[at], Actor::new(NodeId(at as u16 + 1), Boot(1)), &mut out);
        if out.is_empty() {
            return;
        }
        for to in (0..3).filter(|to| *to != at) {
            self.in_flight.push(InFlightRecord {
                to,
                bytes: out.to_vec(),
                writes: carried.clone(),
            });
        }
    }

    fn run_step(&mut self, step: &Step) {
        self.now.0 += 1;
        let now = self.now;
        match *step {
            Step::Write(at, key) => {
                let number = self.writes.len() as u32;
                self.writes.insert(number, (at, key));
                let text = number.to_string().into_bytes();
                let mut carried = self.known_writes(at, |other| other == key);
                let change = if is_hash(key) {
                    Mutation::edit(ValueKind::Hash, [Edit::field(text, &b""[..])])
                } else {
                    self.removed.extend(&carried);
                    Mutation::Put { value: text.into(), expire: Expire::Clear }
                };
                self.known[at].insert(number);
                if is_hash(key) {
                    carried.clear();
                }
                carried.insert(number);
                self.act(at, carried, |store, actor, out| {
                    store
                        .write(VNODE, now, |keys| keys.apply(&name(key), &change, actor, out))
                        .expect("room");
                });
            }
            Step::Delete(at, key) => {
                // A delete is a write that leaves no value.
                let number = self.writes.len() as u32;
                self.writes.insert(number, (at, key));
                self.known[at].insert(number);
                let carried = self.known_writes(at, |other| other == key);
                self.removed.extend(&carried);
                self.act(at, carried, |store, actor, out| {
                    let delete = Mutation::Delete;
                    store
                        .write(VNODE, now, |keys| keys.apply(&name(key), &delete, actor, out))
                        .expect("room");
                });
            }
            Step::Clear(at, which) => {
                let is_in_scope = |key: u8| which.is_none_or(|which| which == key % 2);
                let (seen, received) = (self.known_writes(at, is_in_scope), &self.known[at]);
                for (author, _) in received.iter().map(|write| self.writes[write]) {
                    let last = received.iter().filter(|write| self.writes[write].0 == author).max();
                    let before = self.writes.iter().filter(|&(write, &(by, key))| {
                        by == author && is_in_scope(key) && Some(write) < last
                    });
                    self.maybe_removed.extend(before.map(|(write, _)| *write));
                }
                self.removed.extend(&seen);
                self.act(at, Writes::new(), |store, actor, out| {
                    let which = which.map(Database);
                    let is_done =
                        store.write(VNODE, now, |keys| keys.clear_database(which, actor, out));
                    assert!(is_done);
                });
                let left =
                    (0..KEYS).filter(|key| is_in_scope(*key) && !self.alive(at, *key).is_empty());
                assert_eq!(left.count(), 0, "it is gone at once");
            }
            Step::Deliver(nth, again) => {
                if self.in_flight.is_empty() {
                    return;
                }
                let nth = nth % self.in_flight.len();
                let message = self.in_flight[nth].clone();
                if !again {
                    self.in_flight.swap_remove(nth);
                }
                self.receive(&message);
            }
            Step::Sync(from, to) => self.sync(from, to),
        }
    }

    fn receive(&mut self, message: &InFlightRecord) {
        let (key, record) = record::decode(&message.bytes).expect("a record");
        let is_marker = flush_marker_scope(key).is_some();
        let mutated = match &record {
            Record::Plain(plain) if is_marker && self.mutant == Mutant::IgnoresCausality => {
                let all = (1..=3).map(|node| Actor::new(NodeId(node), Boot(1)));
                let mut seen = CausalContext::new();
                all.for_each(|actor| {
                    seen.merge(&CausalContext::up_to(Dot::new(plain.dot.hlc, actor), 0))
                });
                let mut value = Vec::new();
                seen.encode(&mut value);
                Some((*plain, value))
            }
            _ => None,
        };
        let record = match &mutated {
            Some((plain, value)) => {
                Record::Plain(PlainString { value: PackedBytes::raw(value), ..*plain })
            }
            None => record,
        };
        let merged = self.stores[message.to].write(VNODE, self.now, |keys| {
            let merged = keys.merge(key, &record, &message.bytes);
            if is_marker && self.mutant == Mutant::DropsMarker {
                keys.remove(keys.seed().hash_key(key), key);
            }
            merged
        });
        assert_ne!(merged, MergeOutcome::Cold);
        self.known[message.to].extend(&message.writes);
    }

    /// Sends all records, in no particular order.
    fn sync(&mut self, from: usize, to: usize) {
        let mut records = Vec::new();
        self.stores[from].read(VNODE, self.now, |keys| {
            keys.records(|_| true, |_, bytes| records.push(bytes.to_vec()))
        });
        for bytes in records {
            self.receive(&InFlightRecord { to, bytes, writes: Writes::new() });
        }
        let carried = self.known[from].clone();
        self.known[to].extend(carried);
    }

    /// The writes that still have a live value.
    fn alive(&self, at: usize, key: u8) -> Writes {
        let entry = self.stores[at].read(VNODE, self.now, |keys| keys.entry(&name(key)));
        let fields = entry.map_or_else(Vec::new, |entry| entry.named_registers());
        let number =
            |bytes: &[u8]| String::from_utf8_lossy(bytes).parse::<u32>().expect("a number");
        let mut alive = Writes::new();
        for field in fields {
            match field.kind {
                ValueKind::String => alive.extend(
                    field
                        .register
                        .siblings()
                        .iter()
                        .map(|value| number(&value.view_value().string())),
                ),
                _ => drop(alive.insert(number(&field.name))),
            }
        }
        alive
    }
}

/// Runs the steps, delivers everything, and returns the first violation.
fn run(steps: &[Step], mutant: Mutant) -> Result<(), String> {
    let mut replicas = Replicas { mutant, ..Replicas::new() };
    steps.iter().for_each(|step| replicas.run_step(step));
    for message in std::mem::take(&mut replicas.in_flight) {
        replicas.receive(&message);
    }
    for (from, to) in [(0, 1), (1, 2), (2, 0), (0, 1), (1, 2)] {
        replicas.sync(from, to);
    }
    let digest = |store: &Store| store.tree(VNODE, |tree| tree.sums());
    let is_same = |replicas: &Replicas| {
        replicas.stores.iter().all(|store| digest(store) == digest(&replicas.stores[0]))
    };
    for (at, key) in (0..3).flat_map(|at| (0..KEYS).map(move |key| (at, key))) {
        let alive = replicas.alive(at, key);
        for (write, _) in replicas.writes.iter().filter(|(_, (_, other))| *other == key) {
            let is_removed = replicas.removed.contains(write);
            if is_removed && alive.contains(write) {
                return Err(format!("{write} lives at {at}"));
            }
            if !is_removed && !replicas.maybe_removed.contains(write) && !alive.contains(write) {
                return Err(format!("{write} is lost at {at}"));
            }
        }
    }
    if !is_same(&replicas) {
        return Err("replicas differ".to_owned());
    }
    // Once all replicas have the markers, they are garbage-collected too.
    replicas.now = UnixMs((replicas.now.0 / SLICE_MS.get() + 2) * SLICE_MS.get());
    for store in &replicas.stores {
        store.write(VNODE, replicas.now, |keys| {
            keys.raise_watermark(Hlc::at(replicas.now));
            while keys.purge_tombstones().1 {}
        });
    }
    let alive = (0..KEYS).filter(|key| !replicas.alive(0, *key).is_empty()).count();
    let is_bare = |store: &Store| {
        store.flush_marker_hashes(VNODE).is_empty() && store.counts(VNODE).key_count == alive
    };
    match replicas.stores.iter().all(is_bare) && is_same(&replicas) {
        true => Ok(()),
        false => Err("tombstones or markers remain".to_owned()),
    }
}

proptest! {
    #[test]
    fn flush_removes_only_observed_writes(steps in proptest::collection::vec(step(), 1..80)) {
        prop_assert_eq!(run(&steps, Mutant::None), Ok(()));
    }
}

#[test]
fn flushed_memory_is_unaccounted_at_once_and_freed_lazily() {
    let store = Store::new(4, HashSeed(7));
    let actor = Actor::new(NodeId(1), Boot(1));
    let (now, mut out) = (UnixMs(1_000), BytesMut::new());
    let empty = store.used();
    store.write(VNODE, now, |keys| {
        for key in 0..5_000 {
            let put = Mutation::Put { value: b"value".into(), expire: Expire::Clear };
            keys.apply(format!("key:{key}").as_bytes(), &put, actor, &mut out).expect("room");
        }
        assert!(keys.clear_database(None, actor, &mut out));
    });
    assert_eq!(store.counts(VNODE).key_count, 1, "the mark");
    assert!(store.used() < empty + 1_000, "{} bytes", store.used());
    let steps = std::iter::from_fn(|| store.free_batch().then_some(())).count();
    assert!(steps > 3, "{steps} steps");
}

#[test]
fn prepared_flush_knows_the_writes_of_three_authors_without_a_scan() {
    let (store, now) = (Store::new(4, HashSeed(7)), UnixMs(1_000));
    let put = Mutation::Put { value: b"value".into(), expire: Expire::Clear };
    let writers = || store.state(VNODE).flush_summary.last_dots_if_total(None).map(<[_]>::len);
    for node in 1..=3 {
        let (actor, out) = (Actor::new(NodeId(node), Boot(1)), &mut BytesMut::new());
        store
            .write(VNODE, now, |keys| keys.apply(b"key", &put, actor, out).map(drop))
            .expect("room");
    }
    assert_eq!(writers(), None);
    VnodeSet::new([VNODE].into_iter(), 4).prepare_flush(&store, now);
    assert_eq!(writers(), Some(3));
}

#[test]
fn flush_marker_mutants_are_detected() {
    let mut runner = TestRunner::deterministic();
    let steps = proptest::collection::vec(step(), 40..80);
    let mut runs = std::iter::repeat_with(|| steps.new_tree(&mut runner).expect("steps").current());
    for mutant in [Mutant::DropsMarker, Mutant::IgnoresCausality] {
        let found = runs.by_ref().take(2_000).any(|steps| run(&steps, mutant).is_err());
        assert!(found, "{mutant:?} went unnoticed");
    }
}
