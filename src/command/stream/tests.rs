//! A seeded simulation of one stream on three replicas, which all run the real commands. Records
//! arrive late, twice and out of order; replicas restart, and their clocks differ.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;

use crate::spec::ExecKind;
use crate::table;
use crate::tests::model::invoke_with_random;
use kvorum_base::hash::HashSeed;
use kvorum_base::id::Actor;
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_causality::tests::laws::scaled_case_count;
use kvorum_causality::watermark::Watermark;
use kvorum_resp::reply::Protocol;
use kvorum_value::editor::Editor;
use kvorum_value::element::Element;
use kvorum_value::entry::Entry;
use kvorum_value::fixtures::assert_same_by_editor;
use kvorum_value::mutation::Mutation;
use kvorum_value::record::{decode, encode_write};
use kvorum_value::stream::StreamView;
use kvorum_value::stream::export::is_valid_export;
use kvorum_value::stream::id::StreamId;
use kvorum_value::stream::pending::PendingQuery;
use kvorum_value::view::{KeyReader, KeyView, ValueKind};

const KEY: &[u8] = b"s";

struct Replica {
    entry: Entry,
    actor: Actor,
    now: UnixMs,
    clock: Hlc,
    /// The records of its writes that it has not sent.
    outbox: Vec<Vec<u8>>,
}

impl KeyReader for Replica {
    fn view(&self, _: &[u8]) -> Option<KeyView<'_>> {
        self.entry.view(self.now)
    }

    fn history(&self, _: &[u8]) -> Option<Entry> {
        Some(self.entry.clone())
    }

    fn actor(&self) -> Actor {
        self.actor
    }
}

impl Replica {
    fn new(number: u32) -> Replica {
        let (entry, now) = (Entry::new(), UnixMs(1_000_000));
        Replica { entry, actor: Actor(number), now, clock: Hlc::ZERO, outbox: Vec::new() }
    }

    /// Runs a command, and returns the lines of its reply.
    fn run(&mut self, words: &str) -> Vec<String> {
        let args: Vec<&[u8]> = words.split(' ').map(str::as_bytes).collect();
        let Ok(ExecKind::Slot(handler)) = table::resolve(&args).map(|spec| spec.run) else {
            panic!("{words} is not a keyed command");
        };
        let (reply, changes) =
            invoke_with_random(self, self.now, 0, Protocol::Resp2, handler, &args);
        for (_, change) in changes {
            let dot = Dot::new(self.clock.max(self.entry.hlc_max()).next(self.now), self.actor);
            let before = self.entry.clone();
            let delta = self.entry.apply(&change, dot, self.now).expect("room");
            assert_same_by_editor(
                &mut Editor::default(),
                (&before, &self.entry),
                (&change, dot, self.now),
                &delta,
            );
            self.clock = self.entry.hlc_max();
            self.outbox.push(Vec::new());
            encode_write(self.outbox.last_mut().expect("pushed"), KEY, &delta, &self.entry);
        }
        String::from_utf8_lossy(&reply).lines().map(str::to_owned).collect()
    }

    /// The ids and values of the entries in a command's reply. Each has the one field `f`.
    fn entries(&mut self, words: &str) -> Vec<(String, String)> {
        let lines = self.run(words);
        let entries = lines.windows(6).filter(|lines| lines[3] == "f");
        entries.map(|lines| (lines[0].clone(), lines[5].clone())).collect()
    }

    fn receive(&mut self, record: &[u8]) {
        let (_, record) = decode(record).expect("what was encoded decodes");
        assert!(record.verify());
        record.merge_into(&mut self.entry);
    }

    fn merge_state(&mut self, state: &Entry) {
        self.entry.merge(state);
        self.entry.prune_losers();
    }

    /// Takes a new actor, and forgets what the entry's encoding does not have.
    fn restart(&mut self, actor: Actor) {
        let mut bytes = Vec::new();
        self.entry.encode(&mut bytes);
        (self.entry, self.actor) = (Entry::decode(&bytes).expect("valid"), actor);
    }
}

/// How one run behaves.
#[derive(Clone, Copy)]
struct Plan {
    /// Whether every write reaches all replicas before the next.
    is_healthy: bool,
    /// Whether clients choose the ids, so that replicas choose the same.
    has_explicit_ids: bool,
}

struct Simulation {
    rng: Rng,
    plan: Plan,
    replicas: [Replica; 3],
    /// Records in transit, with their receivers.
    network: Vec<(usize, Vec<u8>)>,
    next_actor: u32,
    added: Vec<String>,
    /// The values in the order of their deliveries.
    delivered: Vec<String>,
    /// Deliveries of an entry whose id the group had passed.
    late_count: usize,
}

fn id_of(text: &str) -> (u64, u64) {
    let (ms, seq) = text.split_once('-').expect("an id");
    (ms.parse().expect("a number"), seq.parse().expect("a number"))
}

impl Simulation {
    fn new(seed: u64, plan: Plan) -> Simulation {
        let mut simulation = Simulation {
            rng: Rng::with_seed(seed),
            plan,
            replicas: [1, 2, 3].map(Replica::new),
            network: Vec::new(),
            next_actor: 4,
            added: Vec::new(),
            delivered: Vec::new(),
            late_count: 0,
        };
        assert_eq!(simulation.replicas[0].run("XGROUP CREATE s g $ MKSTREAM"), ["+OK"]);
        simulation.deliver_all();
        simulation
    }

    fn send(&mut self) {
        for (from, replica) in self.replicas.iter_mut().enumerate() {
            for record in replica.outbox.drain(..) {
                self.network.extend((0..3).filter(|to| *to != from).map(|to| (to, record.clone())));
            }
        }
    }

    fn deliver_all(&mut self) {
        self.send();
        for (to, record) in self.network.drain(..) {
            self.replicas[to].receive(&record);
        }
    }

    /// Delivers everything, and repairs what restarts have left out of order.
    fn heal(&mut self) {
        self.deliver_all();
        for (from, to) in [(0, 1), (1, 2), (2, 0), (0, 1)] {
            let state = self.replicas[from].entry.clone();
            self.replicas[to].merge_state(&state);
        }
    }

    /// Reads new entries as one consumer, and returns how many there were.
    fn consume(&mut self, at: usize, count: usize) -> usize {
        let replica = &mut self.replicas[at];
        let info = replica.run("XINFO GROUPS s");
        let passed = &info[info.iter().position(|line| line == "last-delivered-id").unwrap() + 2];
        let entries =
            replica.entries(&format!("XREADGROUP GROUP g c{at} COUNT {count} STREAMS s >"));
        for (id, value) in &entries {
            self.late_count += usize::from(id_of(id) <= id_of(passed));
            self.delivered.push(value.clone());
            // Neither may take an entry from the group before it was delivered.
            match self.rng.u8(..4) {
                0 => replica.run(&format!("XACK s g {id}")),
                1 => replica.run(&format!("XACKDEL s g ACKED IDS 1 {id}")),
                _ => Vec::new(),
            };
        }
        entries.len()
    }

    fn step(&mut self) {
        let (at, other) = (self.rng.usize(..3), self.rng.usize(..3));
        self.replicas[at].now.0 += self.rng.u64(..3);
        match self.rng.u8(..100) {
            0..30 => {
                let id = match self.plan.has_explicit_ids {
                    true => format!("{}-*", self.added.len() / 8 + 1),
                    false => "*".to_owned(),
                };
                // Some values are long, so that the stream gets several leaves.
                let value = format!("{:0>1$}", self.added.len(), self.rng.usize(..4) * 60);
                let reply = self.replicas[at].run(&format!("XADD s {id} f {value}"));
                assert!(reply[0].starts_with('$'), "{reply:?}");
                self.added.push(value);
            }
            30..50 => {
                let count = self.rng.usize(1..4);
                self.consume(at, count);
            }
            50..52 => _ = self.replicas[at].run("XTRIM s MAXLEN 5 ACKED"),
            52..54 => _ = self.replicas[at].run("XAUTOCLAIM s g thief 0 0 COUNT 2"),
            54..57 => {
                self.replicas[at].restart(Actor(self.next_actor));
                self.next_actor += 1;
            }
            57..59 => {
                let state = self.replicas[other].entry.clone();
                self.replicas[at].merge_state(&state);
            }
            59 => {
                self.heal();
                let watermark = self.replicas[0].entry.hlc_max();
                for replica in &mut self.replicas {
                    replica.entry.collect_below(&watermark.into(), Hlc::ZERO);
                    replica.clock = watermark;
                }
            }
            _ => {
                self.send();
                for _ in 0..self.rng.usize(..=self.network.len().min(4)) {
                    let nth = self.rng.usize(..self.network.len());
                    let (to, record) = self.network.swap_remove(nth);
                    self.replicas[to].receive(&record);
                    if self.rng.u8(..10) == 0 {
                        self.network.push((to, record));
                    }
                }
            }
        }
        if self.plan.is_healthy {
            self.deliver_all();
        }
    }

    fn run(seed: u64, plan: Plan) -> Simulation {
        let mut simulation = Simulation::new(seed, plan);
        (0..300).for_each(|_| simulation.step());
        simulation
    }

    /// Lets one replica deliver what is left.
    fn drain(&mut self, at: usize) {
        while self.consume(at, 2) > 0 {}
    }
}

/// Runs `check` on the end of each of several seeded runs, which have not healed.
fn for_each_run(is_healthy: bool, mut check: impl FnMut(u64, Simulation)) {
    for seed in 0..scaled_case_count(256) / 4 {
        check(seed, Simulation::run(seed, Plan { is_healthy, has_explicit_ids: seed % 2 == 1 }));
    }
}

#[test]
fn group_delivers_every_entry_despite_concurrent_writers() {
    let mut late_count = 0;
    for_each_run(false, |seed, mut run| {
        run.heal();
        let ranges =
            run.replicas.each_mut().map(|replica| replica.run("XINFO STREAM s FULL COUNT 0"));
        assert!(ranges[0] == ranges[1] && ranges[1] == ranges[2], "seed {seed}");
        run.drain(seed as usize % 3);
        let delivered: BTreeSet<_> = run.delivered.iter().collect();
        let lost: Vec<_> = run.added.iter().filter(|value| !delivered.contains(value)).collect();
        assert!(lost.is_empty(), "seed {seed}: never delivered: {lost:?}");
        late_count += run.late_count;
    });
    assert!(late_count > 100, "a single id would have skipped only {late_count} entries");
}

#[test]
fn group_delivers_once_and_in_order_while_coordinators_take_turns() {
    for_each_run(true, |seed, mut run| {
        run.drain(0);
        assert_eq!(run.delivered, run.added, "seed {seed}");
    });
}

#[test]
fn empty_poll_writes_nothing_after_the_first() {
    for_each_run(false, |seed, mut run| {
        run.heal();
        run.drain(0);
        run.deliver_all();
        assert_eq!(run.consume(0, 1), 0, "seed {seed}");
        assert!(run.replicas[0].outbox.is_empty(), "seed {seed}");
    });
}

#[test]
fn merge_of_streams_is_associative_commutative_and_idempotent() {
    let merged = |a: &Entry, b: &Entry| {
        let mut both = a.clone();
        both.merge(b);
        both
    };
    for_each_run(false, |seed, run| {
        let [a, b, c] = run.replicas.map(|replica| replica.entry);
        let all = merged(&merged(&a, &b), &c);
        assert_eq!(all, merged(&a, &merged(&b, &c)), "seed {seed}");
        assert_eq!(merged(&a, &b), merged(&b, &a), "seed {seed}");
        assert_eq!(all, merged(&all, &b), "seed {seed}");
        let mut stepwise = a.clone().merged_stepwise(
            b.clone(),
            (&Watermark::NONE, &Watermark::NONE),
            Hlc::ZERO,
            |_| {},
        );
        let mut at_once = merged(&a, &b);
        at_once.prune_losers();
        stepwise.prune_losers();
        assert_eq!(stepwise.digest(HashSeed(1), 2), at_once.digest(HashSeed(1), 2), "seed {seed}");
    });
}

fn export(replica: &Replica) -> Vec<Element<'static>> {
    let view = replica.view(KEY).expect("the stream exists");
    let elements = view.collection(ValueKind::Stream).expect("a stream");
    StreamView::of(&elements).export(&replica.version_vector(KEY))
}

#[test]
fn copy_keeps_entries_and_pending_deliveries_and_skips_no_late_entry() {
    for_each_run(false, |seed, mut run| {
        run.heal();
        let before = ["XRANGE s - +", "XPENDING s g"].map(|words| run.replicas[0].run(words));
        assert!(is_valid_export(&export(&run.replicas[0])), "seed {seed}");
        let mut copy = Replica::new(999);
        let elements = export(&run.replicas[0]);
        let create = Mutation::create(ValueKind::Stream, None, elements);
        copy.entry.apply(&create, Dot::new(Hlc(1), copy.actor), copy.now).expect("room");
        assert_eq!(["XRANGE s - +", "XPENDING s g"].map(|words| copy.run(words)), before);
        run.replicas[0] = copy;
        run.drain(0);
        assert!(run.added.iter().all(|value| run.delivered.contains(value)), "seed {seed}");
    });
}

#[test]
fn damaged_export_is_rejected_or_harmless() {
    let mut rng = Rng::with_seed(1);
    let run = Simulation::run(0, Plan { is_healthy: true, has_explicit_ids: false });
    let mut outcomes = BTreeMap::new();
    for _ in 0..300 {
        let mut elements = export(&run.replicas[0]);
        let nth = rng.usize(..elements.len());
        let Element { name, value, .. } = &mut elements[nth];
        let bytes = if rng.bool() { name.to_mut() } else { value.to_mut() };
        match (rng.bool(), rng.usize(..bytes.len())) {
            (true, at) => bytes[at] = rng.u8(..),
            (false, at) => bytes.truncate(at),
        }
        let is_valid = is_valid_export(&elements);
        *outcomes.entry(is_valid).or_insert(0) += 1;
        if is_valid {
            let mut copy = Replica::new(1);
            let create = Mutation::create(ValueKind::Stream, None, elements);
            copy.entry.apply(&create, Dot::new(Hlc(1), copy.actor), copy.now).expect("room");
            assert!(copy.entry.verify());
            assert!(copy.run("XINFO STREAM s FULL")[0].starts_with('*'));
        }
    }
    assert!(outcomes[&true] > 20 && outcomes[&false] > 20, "{outcomes:?}");
}

/// Compares the indexed queries with a filter over all pending deliveries.
fn check_pending_queries(replica: &Replica, rng: &mut Rng) {
    let view = replica.view(KEY).expect("it exists");
    let elements = view.collection(ValueKind::Stream).expect("a stream");
    let stream = StreamView::of(&elements);
    let list = |query: &PendingQuery<'_>| {
        let mut found = Vec::new();
        stream.scan_pending(b"g", query, |id, delivery| {
            found.push((id, delivery));
            true
        });
        found
    };
    let (all, mut counts) =
        (list(&PendingQuery::starting_at(StreamId::MIN, None)), BTreeMap::new());
    all.iter().for_each(|(_, one)| *counts.entry(one.consumer.to_vec()).or_default() += 1);
    assert_eq!(stream.pending_count(b"g"), all.len());
    assert_eq!(stream.pending_by_owner(b"g"), counts);
    assert_eq!(stream.pending_ends(b"g"), all.first().zip(all.last()).map(|(a, b)| (a.0, b.0)));
    for owner in [None, Some(&b"c"[..]), Some(b"c\0"), Some(b"")] {
        let [start, end] = [rng.u64(..600), rng.u64(500..2_500)].map(|ms| StreamId { ms, seq: 0 });
        let query = PendingQuery {
            ids: start..=end,
            owner,
            delivered_by: UnixMs(replica.now.0 - rng.u64(..60)),
        };
        let mut expected = all.clone();
        expected.retain(|(id, one)| {
            query.ids.contains(id)
                && one.delivered_at <= query.delivered_by
                && owner.is_none_or(|owner| *owner == *one.consumer)
        });
        assert_eq!(list(&query), expected, "{query:?}");
    }
}

#[test]
fn pending_queries_match_a_full_scan_after_concurrent_writes_and_restarts() {
    let mut run = Simulation::new(1, Plan { is_healthy: false, has_explicit_ids: true });
    (1..=2_000).for_each(|id| _ = run.replicas[0].run(&format!("XADD s {id} f v")));
    run.replicas[0].run("XGROUP CREATE s g2 0");
    run.heal();
    for step in 0..300 {
        run.replicas.iter_mut().for_each(|replica| replica.now.0 += 1);
        let (at, id) = (run.rng.usize(..3), run.rng.u64(1..2_000));
        let (group, name) =
            (["g", "g", "g2"][run.rng.usize(..3)], ["c", "c\0", ""][run.rng.usize(..3)]);
        run.replicas[at].run(&match run.rng.u8(..30) {
            0 => format!("XGROUP DELCONSUMER s {group} {name}"),
            1..5 => format!("XACK s {group} {id}"),
            5..10 => format!("XAUTOCLAIM s {group} {name} 0 {id} COUNT 40"),
            10..15 => format!("XCLAIM s {group} {name} 0 {id} IDLE 100 FORCE"),
            15..18 => format!("XREADGROUP GROUP {group} {name} COUNT 9 STREAMS s {id}"),
            _ => format!("XREADGROUP GROUP {group} {name} COUNT 90 STREAMS s >"),
        });
        match run.rng.u8(..20) {
            0 => run.replicas[at].restart(Actor(100 + step)),
            1 => {
                let state = run.replicas[(at + 1) % 3].entry.clone();
                run.replicas[at].merge_state(&state);
            }
            2..6 => run.deliver_all(),
            _ => {}
        }
        check_pending_queries(&run.replicas[at], &mut run.rng);
    }
}

#[test]
fn empty_poll_resets_idle_but_not_inactive() {
    let (mut replica, poll) = (Replica::new(1), "XREADGROUP GROUP g c STREAMS s >");
    for words in ["XADD s 1 f v", "XGROUP CREATE s g 0", poll] {
        replica.run(words);
    }
    replica.now.0 += 5_000;
    replica.run(poll);
    assert!(replica.run("XINFO CONSUMERS s g").join(" ").ends_with("idle :0 $8 inactive :5000"));
}

#[test]
fn oldest_pending_matches_a_full_sort() {
    let (mut rng, mut replica, mut pending) = (Rng::with_seed(1), Replica::new(1), Vec::new());
    replica.run("XGROUP CREATE s g $ MKSTREAM");
    for ms in 1..=400 {
        let at = rng.u64(..50);
        replica.run(&format!("XADD s {ms} f v"));
        replica.run(&format!("XCLAIM s g c 0 {ms} TIME {at} FORCE"));
        match rng.u8(..5) {
            0 => _ = replica.run(&format!("XDEL s {ms}")),
            _ => pending.push((at, ms)),
        }
    }
    pending.sort_unstable();
    let view = replica.view(KEY).expect("a stream");
    let collection = view.collection(ValueKind::Stream).expect("a stream");
    for (by, count) in [(u64::MAX, 1), (u64::MAX, 7), (20, 90), (3, 90), (49, usize::MAX)] {
        let oldest = StreamView::of(&collection).oldest_pending(b"g", UnixMs(by), count);
        let found: Vec<_> = oldest.iter().map(|(id, one)| (one.delivered_at.0, id.ms)).collect();
        let expected: Vec<_> =
            pending.iter().copied().filter(|one| one.0 <= by).take(count).collect();
        assert_eq!(found, expected, "{count} up to {by}");
    }
}
