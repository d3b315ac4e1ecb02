//! Deterministic simulation of quorum operations: every replica coordinates; messages are lost,
//! duplicated, delayed and reordered; clocks are skewed; and coordinators abandon operations. One
//! seed determines a run.
//!
//! Strict keyspaces must produce linearizable histories of SET, DEL and GET. A reply's guarantee
//! must hold at the moment it is sent: W replicas store the write, and
//! `EffectiveQuorum::read_copies` replicas store what was read. Each rule is also broken on
//! purpose, and the violation must be found within a stated number of seeds, which shows that the
//! test can fail.

use std::collections::{BTreeMap, VecDeque};

use kvorum_base::hash::Digest;
use kvorum_base::id::NodeId;
use kvorum_causality::summary::ObservedEntry;

use super::linearizability::{HistoryOp, RegisterOp, is_linearizable};
use crate::operation::{self, Effect, KeySnapshots, QuorumOperation, ReplicaRequest};
use crate::quorum::{EffectiveQuorum, Quorum, QuorumOverride};
use crate::quorum_round::QuorumFailure;
use crate::sloppy_quorum::QuorumPlan;

/// Which rule is broken.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Mutant {
    None,
    /// Writes run without a precheck.
    NoPrecheck,
    /// Reads reply whether or not other replicas store the result.
    NoWriteBack,
    /// Checks compare only live values, not removals.
    LiveOnly,
    /// The greatest live dot wins, even over a concurrent delete with a greater dot.
    LiveValueWins,
    /// The copies that a read needs are computed from the request's own R.
    CopiesFromRequestR,
    /// An operation is not notified that its state grew, so old acknowledgements pass for new ones.
    GrowthUnreported,
}

/// A xorshift generator, the run's only source of randomness.
struct XorShift(u64);

impl XorShift {
    fn new(seed: u64) -> XorShift {
        let mut rng = XorShift((seed + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15));
        for _ in 0..4 {
            rng.next();
        }
        rng
    }

    fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 16
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }

    fn percent(&mut self, probability: u64) -> bool {
        self.below(100) < probability
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.below(from.len() as u64) as usize]
    }
}

/// A replica's entry for the single key. Dots are numbered, one bit each.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Entry {
    live: u64,
    seen: u64,
}

impl Entry {
    /// Observed-remove merge: a dot that one side has seen and removed stays removed.
    fn merge(self, other: Entry) -> Entry {
        let gone = (self.seen & !self.live) | (other.seen & !other.live);
        Entry { live: (self.live | other.live) & !gone, seen: self.seen | other.seen }
    }

    fn covers(self, other: Entry) -> bool {
        self.merge(other) == self
    }
}

#[derive(Clone, Copy, Debug)]
enum Message {
    Check(ReplicaRequest, Digest),
    WriteBack(ReplicaRequest, Entry),
    Same(ReplicaRequest),
    Rejected(ReplicaRequest),
    FullEntry(ReplicaRequest, Entry),
    Put(Entry),
    Ack,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Begin,
    Deliver { from: usize, to: usize, command: usize, message: Message },
    Lost { command: usize, peer: usize },
    Slow(usize),
    Deadline(usize),
    Abandoned(usize),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CommandKind {
    Set,
    Delete,
    Get,
    /// A write that changes nothing and replies with what it saw.
    NoOpWrite,
}

struct RunningCommand {
    kind: CommandKind,
    coordinator: usize,
    quorum: EffectiveQuorum,
    operation: Option<QuorumOperation>,
    /// The state that its reply was computed from.
    state: Entry,
    reply: Option<u32>,
    dot: Option<usize>,
    began: u64,
    ended: Option<u64>,
    failed: Option<QuorumFailure>,
}

#[derive(Default)]
struct Node {
    entry: Entry,
    hlc: u64,
    ahead: u64,
}

struct Simulation {
    rng: XorShift,
    mutant: Mutant,
    quorum: Quorum,
    /// Each node's contract. They differ only during a contract change.
    node_quorums: Vec<Quorum>,
    now: u64,
    sequence: u64,
    events: BTreeMap<(u64, u64), Event>,
    nodes: Vec<Node>,
    /// (hlc, node), value.
    dots: Vec<((u64, usize), u32)>,
    commands: Vec<RunningCommand>,
    put_loss: u64,
    loss: u64,
    delay: u64,
    is_contended: bool,
}

const DEFAULT_MIX: [CommandKind; 10] = [
    CommandKind::Set,
    CommandKind::Set,
    CommandKind::Set,
    CommandKind::Delete,
    CommandKind::Delete,
    CommandKind::Get,
    CommandKind::Get,
    CommandKind::Get,
    CommandKind::Get,
    CommandKind::NoOpWrite,
];

const STRICT: [(u8, u8, u8); 8] =
    [(3, 2, 2), (3, 2, 2), (3, 2, 2), (3, 1, 3), (3, 3, 1), (2, 1, 2), (4, 2, 3), (5, 3, 3)];
const EVENTUAL: [(u8, u8, u8); 4] = [(3, 1, 2), (3, 1, 1), (3, 2, 1), (5, 2, 3)];

impl Simulation {
    fn new(seed: u64, mutant: Mutant, contracts: &[(u8, u8, u8)]) -> Simulation {
        let mut rng = XorShift::new(seed);
        let (n, r, w) = rng.pick(contracts);
        let nodes = (0..n).map(|_| Node { ahead: rng.below(60), ..Node::default() }).collect();
        let put_loss = rng.pick(&[0, 30, 70, 95]);
        let loss = rng.pick(&[0, 5, 20]);
        let delay = rng.pick(&[2, 10, 25]);
        let mut sim = Simulation {
            rng,
            mutant,
            quorum: Quorum::new(n, r, w).unwrap(),
            node_quorums: vec![Quorum::new(n, r, w).unwrap(); usize::from(n)],
            now: 0,
            sequence: 0,
            events: BTreeMap::new(),
            nodes,
            dots: Vec::new(),
            commands: Vec::new(),
            put_loss,
            loss,
            delay,
            is_contended: false,
        };
        for _ in 0..4 + sim.rng.below(6) {
            let at = 1 + sim.rng.below(260);
            sim.schedule(at, Event::Begin);
        }
        sim
    }

    /// Two writes that reach hardly any replica, then many reads and a few deletes. This exposes
    /// values concurrent with a delete, which the default mix does once in a million seeds.
    fn contended(seed: u64, mutant: Mutant) -> Simulation {
        let mut sim = Simulation::new(seed, mutant, &[(3, 2, 2)]);
        sim.events.clear();
        (sim.is_contended, sim.put_loss, sim.loss) = (true, 95, 0);
        sim.delay = sim.rng.pick(&[15, 15, 30]);
        for command in 0..14 {
            let (first, within) = if command < 2 { (1, 10) } else { (10, 80) };
            let at = first + sim.rng.below(within);
            sim.schedule(at, Event::Begin);
        }
        sim
    }

    /// One step of a change between two strict contracts: some nodes use one, and the others the
    /// joint contract or, with `skips_joint`, only the other one.
    fn with_contract_change(seed: u64, skips_joint: bool) -> Simulation {
        let mut sim = Simulation::new(seed, Mutant::None, &STRICT);
        let (n, one) = (sim.quorum.n, sim.quorum);
        let r = 1 + sim.rng.below(n.into()) as u8;
        let other = Quorum::new(n, r, n - r + 1).unwrap();
        let other = if skips_joint { other } else { one.and(other) };
        let held = (0..n).map(|_| sim.rng.pick(&[one, other]));
        sim.node_quorums = held.collect();
        sim
    }

    fn schedule(&mut self, after: u64, event: Event) {
        self.sequence += 1;
        self.events.insert((self.now + after, self.sequence), event);
    }

    /// Runs to the end and returns the history that the clients saw.
    fn run(mut self) -> Vec<HistoryOp> {
        while let Some(((now, _), event)) = self.events.pop_first() {
            self.now = now;
            self.step(event);
        }
        let done_nothing = [Some(QuorumFailure::NoQuorum), Some(QuorumFailure::TryAgain)];
        let effective = self.commands.iter().filter(|c| !done_nothing.contains(&c.failed));
        effective
            .map(|c| HistoryOp {
                op: match c.kind {
                    CommandKind::Set => RegisterOp::Set(self.written_value(c)),
                    CommandKind::Delete => RegisterOp::Delete,
                    CommandKind::Get | CommandKind::NoOpWrite => RegisterOp::Get(c.reply),
                },
                invoked_at: c.began,
                returned_at: c.ended,
            })
            .collect()
    }

    /// A SET that never ran was never seen, so its value is arbitrary.
    fn written_value(&self, command: &RunningCommand) -> u32 {
        command.dot.map_or(u32::MAX, |dot| self.dots[dot].1)
    }

    fn step(&mut self, event: Event) {
        match event {
            Event::Begin => self.begin(),
            Event::Deliver { from, to, command, message } => {
                self.deliver(from, to, command, message)
            }
            Event::Lost { command, peer } => {
                self.dispatch(command, |operation, out| {
                    operation.on_disconnected(NodeId(peer as u16), out)
                });
            }
            Event::Slow(command) => self.dispatch(command, QuorumOperation::on_slow),
            Event::Deadline(command) => {
                self.dispatch(command, QuorumOperation::on_deadline);
                assert!(
                    self.commands[command].operation.is_none(),
                    "a deadline finishes the operation"
                );
            }
            Event::Abandoned(command) => self.commands[command].operation = None,
        }
    }

    fn dispatch(
        &mut self,
        command: usize,
        event: impl FnOnce(&mut QuorumOperation, &mut Vec<Effect>),
    ) {
        if let Some(operation) = &mut self.commands[command].operation {
            let mut out = Vec::new();
            event(operation, &mut out);
            self.apply_effects(command, out);
        }
    }

    fn pick_quorum(&mut self, at: usize) -> EffectiveQuorum {
        let (n, held) = (usize::from(self.quorum.n), self.node_quorums[at]);
        let any = |rng: &mut XorShift| rng.percent(25).then(|| 1 + rng.below(n as u64) as u8);
        let requested = QuorumOverride { r: any(&mut self.rng), w: any(&mut self.rng) };
        held.effective(requested, n)
            .or_else(|_| held.effective(QuorumOverride::default(), n))
            .unwrap()
    }

    fn begin(&mut self) {
        let coordinator = self.rng.below(self.nodes.len() as u64) as usize;
        let kind = match self.commands.len() {
            0 | 1 if self.is_contended => CommandKind::Set,
            _ if self.is_contended && self.rng.percent(80) => CommandKind::Get,
            _ if self.is_contended => CommandKind::Delete,
            _ => self.rng.pick(&DEFAULT_MIX),
        };
        let mut quorum = self.pick_quorum(coordinator);
        match self.mutant {
            Mutant::NoPrecheck if kind != CommandKind::Get => quorum.strict = false,
            Mutant::NoWriteBack => quorum.read_copies = 1,
            Mutant::CopiesFromRequestR => quorum.read_copies = quorum.n - quorum.r + 1,
            _ => {}
        }
        let mut others: Vec<NodeId> =
            (0..self.nodes.len()).filter(|&i| i != coordinator).map(|i| NodeId(i as u16)).collect();
        let turn = self.rng.below(others.len() as u64) as usize;
        others.rotate_left(turn);
        if self.rng.percent(30) {
            others.reverse();
        }
        let command = self.commands.len();
        self.commands.push(RunningCommand {
            kind,
            coordinator,
            quorum,
            operation: None,
            state: Entry::default(),
            reply: None,
            dot: None,
            began: self.now,
            ended: None,
            failed: None,
        });
        self.schedule(30, Event::Slow(command));
        self.schedule(110, Event::Deadline(command));
        if self.rng.percent(10) {
            let after = self.rng.below(60);
            self.schedule(after, Event::Abandoned(command));
        }
        let (seen, mut out) = (self.reread(command), Vec::new());
        let (writes, quorum) =
            (kind != CommandKind::Get, QuorumPlan::replicas_only(quorum, quorum.w));
        let operation = QuorumOperation::start(writes, &others, &quorum, seen, &mut out);
        self.commands[command].operation = Some(operation);
        self.apply_effects(command, out);
    }

    fn digest(&self, entry: Entry) -> Digest {
        let seen = if self.mutant == Mutant::LiveOnly { 0 } else { entry.seen };
        Digest(u128::from(entry.live) << 64 | u128::from(seen))
    }

    fn seen(&self, node: usize) -> KeySnapshots {
        KeySnapshots::from_iter([ObservedEntry {
            digest: self.digest(self.nodes[node].entry),
            summary: None,
        }])
    }

    /// Runs the command on its coordinator's entry.
    fn reread(&mut self, command: usize) -> KeySnapshots {
        let at = self.commands[command].coordinator;
        let entry = self.nodes[at].entry;
        self.commands[command].state = entry;
        self.commands[command].reply = self.winner(entry).map(|dot| self.dots[dot].1);
        self.seen(at)
    }

    /// The dot that a read sees. In a strict keyspace deletes take part in last-writer-wins: if the
    /// greatest dot seen is no longer live, a delete has won, even over concurrent values.
    fn winner(&self, entry: Entry) -> Option<usize> {
        let eventual = !self.quorum.is_strict() || self.mutant == Mutant::LiveValueWins;
        let candidates = if eventual { entry.live } else { entry.seen };
        let candidates = (0..self.dots.len()).filter(|i| candidates >> i & 1 == 1);
        let greatest = candidates.max_by_key(|&i| self.dots[i].0);
        greatest.filter(|i| entry.live >> i & 1 == 1)
    }

    fn merge_into(&mut self, node: usize, entry: Entry) {
        let high = (0..self.dots.len()).filter(|i| entry.seen >> i & 1 == 1);
        let high = high.map(|i| self.dots[i].0.0).max().unwrap_or(0);
        let node = &mut self.nodes[node];
        node.entry = node.entry.merge(entry);
        node.hlc = node.hlc.max(high);
    }

    fn send(&mut self, from: usize, to: usize, command: usize, message: Message) {
        let loss = if matches!(message, Message::Put(_)) { self.put_loss } else { self.loss };
        if self.rng.percent(loss) {
            let home = self.commands[command].coordinator;
            if self.rng.percent(50) {
                let peer = if from == home { to } else { from };
                let after = 1 + self.rng.below(20);
                self.schedule(after, Event::Lost { command, peer });
            }
            return;
        }
        for _ in 0..if self.rng.percent(5) { 2 } else { 1 } {
            let after = 1 + self.rng.below(self.delay);
            self.schedule(after, Event::Deliver { from, to, command, message });
        }
    }

    fn deliver(&mut self, from: usize, to: usize, command: usize, message: Message) {
        match message {
            Message::Check(request, _) if self.rng.percent(3) => {
                self.send(to, from, command, Message::Rejected(request));
            }
            Message::Check(request, digest) => {
                let entry = self.nodes[to].entry;
                let same = self.digest(entry) == digest;
                let message =
                    if same { Message::Same(request) } else { Message::FullEntry(request, entry) };
                self.send(to, from, command, message);
            }
            Message::WriteBack(request, entry) => {
                self.merge_into(to, entry);
                self.send(to, from, command, Message::Same(request));
            }
            Message::Put(entry) => {
                self.merge_into(to, entry);
                self.send(to, from, command, Message::Ack);
            }
            Message::Same(request) => {
                self.on_response(command, request, operation::ReplicaResponse::Same)
            }
            Message::Rejected(request) => {
                self.on_response(command, request, operation::ReplicaResponse::Rejected)
            }
            Message::FullEntry(request, entry) => {
                self.merge_into(to, entry);
                let (theirs, current) = (self.digest(entry), self.seen(to));
                self.on_response(
                    command,
                    request,
                    operation::ReplicaResponse::Entry { theirs, current },
                );
            }
            Message::Ack => {
                self.dispatch(command, |operation, out| {
                    operation.on_acknowledged(NodeId(from as u16), out);
                });
            }
        }
    }

    fn on_response(
        &mut self,
        command: usize,
        request: ReplicaRequest,
        message: operation::ReplicaResponse,
    ) {
        self.dispatch(command, |operation, out| operation.on_response(request, message, out));
    }

    fn apply_effects(&mut self, command: usize, effects: Vec<Effect>) {
        let mut effects = VecDeque::from(effects);
        while let Some(effect) = effects.pop_front() {
            let (at, state) = (self.commands[command].coordinator, self.commands[command].state);
            let whole = self.nodes[at].entry;
            let mut more = Vec::new();
            match effect {
                Effect::Check { request, .. } => {
                    let digest = self.operation(command).digest(request.key_index);
                    self.send(at, request.to.0.into(), command, Message::Check(request, digest));
                }
                Effect::Put(request) => {
                    assert!(whole.covers(state));
                    self.send(at, request.to.0.into(), command, Message::WriteBack(request, whole));
                }
                Effect::Reread => {
                    let mut seen = self.reread(command);
                    if self.mutant == Mutant::GrowthUnreported {
                        seen = self.operation(command).snapshots().clone();
                    }
                    self.operation(command).on_reread(seen, &mut more);
                }
                Effect::Run => {
                    let unchanged = self.execute(command);
                    self.operation(command).on_executed(unchanged, &mut more);
                }
                Effect::Reply => self.reply(command),
                Effect::Fail(reason) => self.fail(command, reason),
            }
            effects.extend(more);
        }
    }

    fn operation(&mut self, command: usize) -> &mut QuorumOperation {
        self.commands[command].operation.as_mut().expect("the operation is in progress")
    }

    /// Runs the command atomically on its coordinator and sends out the mutation.
    fn execute(&mut self, command: usize) -> Option<KeySnapshots> {
        let (at, does) = (self.commands[command].coordinator, self.commands[command].kind);
        let entry = self.nodes[at].entry;
        if does == CommandKind::NoOpWrite
            || (does == CommandKind::Delete && self.winner(entry).is_none())
        {
            return Some(self.reread(command));
        }
        let (dot, wall) = (self.dots.len(), self.now + self.nodes[at].ahead);
        let node = &mut self.nodes[at];
        node.hlc = (node.hlc + 1).max(wall);
        let live = if does == CommandKind::Set { 1 << dot } else { 0 };
        node.entry = Entry { live, seen: entry.seen | 1 << dot };
        self.dots.push(((node.hlc, at), dot as u32));
        self.commands[command].dot = Some(dot);
        let entry = node.entry;
        for to in (0..self.nodes.len()).filter(|&to| to != at) {
            self.send(at, to, command, Message::Put(entry));
        }
        None
    }

    fn reply(&mut self, command: usize) {
        self.end(command);
        let running = &self.commands[command];
        if self.mutant != Mutant::None {
            return;
        }
        let have = |holds: &dyn Fn(Entry) -> bool| {
            self.nodes.iter().filter(|node| holds(node.entry)).count()
        };
        let (ask, state) = (running.quorum, running.state);
        match running.dot {
            Some(dot) => assert!(have(&|e| e.seen >> dot & 1 == 1) >= usize::from(ask.w)),
            None => assert!(have(&|e| e.covers(state)) >= usize::from(ask.read_copies)),
        }
    }

    fn fail(&mut self, command: usize, reason: QuorumFailure) {
        self.end(command);
        self.commands[command].ended = None;
        self.commands[command].failed = Some(reason);
        let changed = self.commands[command].dot.is_some();
        assert_eq!(
            changed,
            reason == QuorumFailure::Uncertain,
            "a failed write has an effect exactly if it is UNCERTAIN"
        );
    }

    fn end(&mut self, command: usize) {
        let running = &mut self.commands[command];
        let operation = running.operation.take().expect("one answer or one failure");
        assert!(operation.is_done() && running.failed.is_none() && running.ended.is_none());
        running.ended = Some(self.now);
    }
}

/// The first of `seeds` whose history is not linearizable.
fn first_violation(seeds: u64, sim: impl Fn(u64) -> Simulation) -> Option<u64> {
    (0..seeds).find(|&seed| !is_linearizable(&sim(seed).run()))
}

#[test]
fn strict_keyspaces_are_linearizable() {
    assert_eq!(first_violation(20_000, |seed| Simulation::new(seed, Mutant::None, &STRICT)), None);
    assert_eq!(first_violation(5_000, |seed| Simulation::contended(seed, Mutant::None)), None);
}

#[test]
fn contract_change_causes_no_stale_read() {
    assert_eq!(first_violation(20_000, |seed| Simulation::with_contract_change(seed, false)), None);
    let found = first_violation(20_000, |seed| Simulation::with_contract_change(seed, true));
    assert!(found.is_some(), "skipping the joint contract caused no violation");
}

#[test]
fn eventual_keyspace_replies_meet_their_quorums() {
    for seed in 0..3_000 {
        Simulation::new(seed, Mutant::None, &EVENTUAL).run();
    }
}

#[test]
fn every_mutant_is_detected() {
    let rules = [
        (Mutant::NoPrecheck, 500),
        (Mutant::NoWriteBack, 500),
        (Mutant::LiveOnly, 20_000),
        (Mutant::CopiesFromRequestR, 20_000),
        (Mutant::GrowthUnreported, 20_000),
    ];
    for (mutant, seeds) in rules {
        let found = first_violation(seeds, |seed| Simulation::new(seed, mutant, &STRICT));
        assert!(found.is_some(), "{mutant:?} was not found in {seeds} seeds");
    }
    let found = first_violation(20_000, |seed| Simulation::contended(seed, Mutant::LiveValueWins));
    assert!(found.is_some(), "a delete that does not compete was not found");
}

#[test]
fn same_seed_gives_same_history() {
    for seed in 0..50 {
        let run = || Simulation::new(seed, Mutant::None, &STRICT).run();
        assert_eq!(run(), run());
    }
}
