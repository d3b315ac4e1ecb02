//! Deterministic Raft simulation: members crash between any two effects, messages are lost,
//! duplicated and delayed, the network is partitioned, and the membership changes.
//!
//! Checked after every event: Raft's five safety properties, and that a read sees everything
//! committed before it. Each rule is also disabled in turn, which a check must detect.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use bytes::Bytes;
use kvorum_base::id::NodeId;
use kvorum_base::rng::SplitMix64;
use kvorum_base::tests::seeds::run_seeds;
use kvorum_base::time::MonotonicMs;

use crate::config::RaftConfig;
use crate::log::{EntryPayload, LogEntry, LogId, LogIndex, RaftLog, RaftSnapshot, Term};
use crate::message::{Message, RaftRpc};
use crate::state_machine::{Effect, HardState, Raft, RaftRule, RaftTiming};

const NODES: u16 = 5;
const TIMING: RaftTiming = RaftTiming { heartbeat_ms: 50, election_timeout_ms: 250 };
const STEP_MS: u64 = 5;

/// Faults stop at this time, and the group must then converge.
const FAULTS_MS: u64 = 12_000;
const END_MS: u64 = FAULTS_MS + 6_000;

/// A deliberately injected bug.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Mutant {
    None,
    /// The state machine skips this rule.
    Rule(RaftRule),
    /// The term and vote are not persisted.
    NoHardState,
    /// Entries are persisted after the effects that follow them.
    LateSync,
}

type Violation = String;

/// What one member has on its disk.
#[derive(Clone, Default)]
struct Disk {
    hard_state: HardState,
    log: RaftLog,
}

struct SimNode {
    raft: Option<Raft>,
    disk: Disk,
    /// The disk's state after a power cut, if entries were not synced.
    unsynced: Option<Disk>,
    applied: LogIndex,
    state: u64,
    /// How far its clock lags.
    behind_ms: u64,
    /// Paused until then, or until a client request arrives.
    frozen_until: u64,
}

struct Simulation {
    rng: SplitMix64,
    mutant: Mutant,
    now: u64,
    nodes: BTreeMap<NodeId, SimNode>,
    net: Vec<(u64, NodeId, NodeId, Message)>,
    /// Directed links that drop messages.
    cut: BTreeSet<(NodeId, NodeId)>,
    leaders: BTreeMap<Term, NodeId>,
    /// When each candidate asked for the votes of a term.
    campaigns: HashMap<(NodeId, Term), u64>,
    /// For each log id ever appended: the entry's digest and the preceding term.
    entries: HashMap<LogId, (u64, Term)>,
    /// The applied entries, each with the resulting state.
    committed: BTreeMap<LogIndex, (LogEntry, u64)>,
    /// The term of each commit: a leader elected in an earlier term, whose votes arrived late, need
    /// not have the entry.
    committed_in: BTreeMap<LogIndex, Term>,
    /// The commit index when each read started.
    reads: HashMap<u64, LogIndex>,
    next_id: u64,
    stats: RunStats,
}

/// Event counts, to show that a passing run did something.
#[derive(Clone, Copy, Default, Debug)]
struct RunStats {
    crashes: u64,
    elections: u64,
    proposals: u64,
    reads: u64,
    changes: u64,
    installed: u64,
}

fn digest(entry: &LogEntry) -> u64 {
    let mut bytes = Vec::new();
    crate::message::put_entry(&mut bytes, entry);
    mix(&bytes)
}

fn mix(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

fn after(state: u64, entry: &LogEntry) -> u64 {
    mix(&[state.to_le_bytes(), digest(entry).to_le_bytes()].concat())
}

impl Simulation {
    fn new(seed: u64, mutant: Mutant) -> Simulation {
        let mut rng = SplitMix64::new(seed);
        let founding = RaftSnapshot::initial(RaftConfig::of((1..=3).map(NodeId)), state_bytes(0));
        let nodes = (1..=NODES).map(|node| {
            let log =
                if node <= 3 { RaftLog::new(founding.clone(), []) } else { RaftLog::default() };
            let disk = Disk { hard_state: HardState::default(), log };
            let behind_ms = rng.next_u64() % 1_000;
            let applied = disk.log.snapshot().last.index;
            let (raft, unsynced) = (None, None);
            let made =
                SimNode { raft, disk, unsynced, applied, state: 0, behind_ms, frozen_until: 0 };
            (NodeId(node), made)
        });
        let nodes = nodes.collect();
        Simulation {
            rng,
            mutant,
            now: 0,
            nodes,
            net: Vec::new(),
            cut: BTreeSet::new(),
            leaders: BTreeMap::new(),
            campaigns: HashMap::new(),
            entries: HashMap::new(),
            committed: BTreeMap::new(),
            committed_in: BTreeMap::new(),
            reads: HashMap::new(),
            next_id: 0,
            stats: RunStats::default(),
        }
    }

    fn clock(&self, at: NodeId) -> MonotonicMs {
        MonotonicMs(1_000 + self.now - self.nodes[&at].behind_ms.min(1_000))
    }

    fn has_faults(&self) -> bool {
        self.now < FAULTS_MS
    }

    fn start(&mut self, at: NodeId) {
        let (now, seed, mutant) = (self.clock(at), self.rng.next_u64(), self.mutant);
        let node = self.nodes.get_mut(&at).expect("a node");
        let Disk { hard_state, log } = node.disk.clone();
        let RaftSnapshot { last, state, .. } = log.snapshot();
        (node.applied, node.state) = (last.index, state_of(state));
        let mut raft = Raft::new(at, hard_state, log, TIMING, seed, now);
        if let Mutant::Rule(rule) = mutant {
            raft.disabled_rule = Some(rule);
        }
        node.raft = Some(raft);
    }

    fn crash(&mut self, at: NodeId) {
        self.stats.crashes += 1;
        let node = self.nodes.get_mut(&at).expect("a node");
        node.raft = None;
        if let Some(disk) = node.unsynced.take() {
            node.disk = disk;
        }
    }

    /// Feeds an input to a member and handles its effects.
    fn drive(
        &mut self,
        at: NodeId,
        what: impl FnOnce(&mut Raft, MonotonicMs, &mut Vec<Effect>),
    ) -> Result<(), Violation> {
        let now = self.clock(at);
        let Some(raft) = self.nodes.get_mut(&at).and_then(|node| node.raft.as_mut()) else {
            return Ok(());
        };
        let (mut out, before) = (Vec::new(), (raft.leader() == Some(at), raft.term()));
        what(raft, now, &mut out);
        raft.flush(now, &mut out);
        let (leads, term) = (raft.leader() == Some(at), raft.term());
        if leads {
            self.check_leader(at, term, before != (true, term))?;
        }
        for effect in out {
            if self.has_faults() && self.below(4_000) == 0 {
                self.crash(at);
                break;
            }
            self.apply_effect(at, effect, before == (leads, term) && leads)?;
        }
        Ok(())
    }

    fn check_leader(&mut self, at: NodeId, term: Term, is_new: bool) -> Result<(), Violation> {
        let first = *self.leaders.entry(term).or_insert(at);
        if first != at {
            return Err(format!("{first} and {at} both lead in {term:?}"));
        }
        if is_new {
            self.stats.elections += 1;
            let took_ms = self.campaigns.get(&(at, term)).map_or(0, |began| self.now - began);
            if took_ms > 2 * TIMING.election_timeout_ms {
                return Err(format!("{at} leads in {term:?} by votes requested {took_ms} ms ago"));
            }
            let log = self.nodes[&at].raft.as_ref().expect("it runs").log();
            for (index, (entry, _)) in self.committed.range(log.snapshot().last.index..) {
                if self.committed_in[index] < term && log.term_at(*index) != Some(entry.term) {
                    return Err(format!(
                        "{at} leads in {term:?} without {index:?}, which is decided"
                    ));
                }
            }
        }
        Ok(())
    }

    fn apply_effect(&mut self, at: NodeId, effect: Effect, has_led: bool) -> Result<(), Violation> {
        let mutant = self.mutant;
        let node = self.nodes.get_mut(&at).expect("a node");
        match effect {
            Effect::SaveHardState(hard_state) if mutant != Mutant::NoHardState => {
                node.disk.hard_state = hard_state
            }
            Effect::SaveHardState(_) => {}
            Effect::Append(behind, entries) => {
                if has_led && behind != node.disk.log.last().index {
                    return Err(format!(
                        "{at} leads, and takes back what stands behind {behind:?}"
                    ));
                }
                if mutant == Mutant::LateSync {
                    node.unsynced = Some(node.disk.clone());
                }
                node.disk.log.truncate_after(behind);
                node.disk.log.append(entries.iter().cloned());
                let mut before = node.disk.log.term_at(behind);
                for (index, entry) in (behind.0 + 1..).map(LogIndex).zip(&entries) {
                    let log_id = LogId { term: entry.term, index };
                    let observed = (digest(entry), before.unwrap_or_default());
                    if *self.entries.entry(log_id).or_insert(observed) != observed {
                        return Err(format!("{at} has another entry at {log_id:?}, or before it"));
                    }
                    before = Some(entry.term);
                }
            }
            Effect::Compact(snapshot) => {
                node.disk.log.compact(snapshot.last.index, snapshot.state);
            }
            Effect::Restore { snapshot, replaces_log } => {
                self.stats.installed += 1;
                let (index, state) = (snapshot.last.index, state_of(&snapshot.state));
                if replaces_log {
                    node.disk.log = RaftLog::new(snapshot, []);
                } else {
                    node.disk.log.compact(index, snapshot.state);
                }
                (node.applied, node.state) = (index, state);
                if self.committed.get(&index).is_some_and(|(_, right)| *right != state) {
                    return Err(format!("{at} applied another entry at {index:?}"));
                }
            }
            Effect::ReadStored(..) => return Err(format!("{at} has a snapshot to send instead")),
            Effect::Send(to, message) => self.send(at, to, message),
            Effect::Apply(index, entry) => {
                if index != node.applied.next() {
                    return Err(format!("{at} applies {index:?} after {:?}", node.applied));
                }
                node.applied = index;
                node.state = after(node.state, &entry);
                let observed = (entry, node.state);
                let term = node.raft.as_ref().map_or(Term::default(), Raft::term);
                self.committed_in.entry(index).or_insert(term);
                let right = self.committed.entry(index).or_insert_with(|| observed.clone());
                if *right != observed {
                    return Err(format!(
                        "{at} applies {observed:?} at {index:?}, another {right:?}"
                    ));
                }
            }
            Effect::ReadReady(id) => {
                self.stats.reads += 1;
                let least = self.reads.remove(&id).ok_or("a read is answered twice")?;
                if node.applied < least {
                    let applied = node.applied;
                    return Err(format!("{at} reads at {applied:?}, and {least:?} was decided"));
                }
            }
            Effect::ReadAborted(id) => {
                self.reads.remove(&id).ok_or("a read is answered twice")?;
            }
        }
        Ok(())
    }

    fn send(&mut self, from: NodeId, to: NodeId, message: Message) {
        if let RaftRpc::RequestVote { .. } = message.body {
            self.campaigns.insert((from, message.term), self.now);
            // A pause at the worst moment: the votes wait until the election is over.
            if self.has_faults() && self.below(20) == 0 {
                let until = (self.now + 3 * TIMING.election_timeout_ms).min(FAULTS_MS);
                self.nodes.get_mut(&from).expect("a node").frozen_until = until;
            }
        }
        let mut delay = self.between(1, 9);
        if self.has_faults() {
            if self.below(100) < 5 {
                return;
            }
            if self.below(100) < 3 {
                let late = self.now + self.between(1, 799);
                self.net.push((late, from, to, message.clone()));
            }
            if self.below(100) < 10 {
                delay += self.below(300);
            }
        }
        self.net.push((self.now + delay, from, to, message));
    }

    fn step(&mut self) -> Result<(), Violation> {
        let now = self.now;
        let nodes = &self.nodes;
        let is_due = |at: u64, to: NodeId| at.max(nodes[&to].frozen_until) <= now;
        let (due, later) = self.net.drain(..).partition(|(at, _, to, _)| is_due(*at, *to));
        self.net = later;
        let mut due: VecDeque<_> = Vec::into(due);
        while let Some((_, from, to, message)) = due.pop_front() {
            if !self.cut.contains(&(from, to)) {
                self.drive(to, |raft, now, out| raft.on_message(from, message, now, out))?;
            }
        }
        for node in (1..=NODES).map(NodeId) {
            if self.nodes[&node].frozen_until <= now {
                self.drive(node, |raft, now, out| raft.on_time(now, out))?;
            }
        }
        if self.below(6) == 0 {
            self.submit_request()?;
        }
        if self.has_faults() && self.below(60) == 0 {
            self.inject_fault();
        }
        Ok(())
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.rng.next_u64() % bound
    }

    fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    fn any_node(&mut self) -> NodeId {
        NodeId(self.between(1, NODES.into()) as u16)
    }

    /// Submits a random client or operator request.
    fn submit_request(&mut self) -> Result<(), Violation> {
        let (at, kind, faults) = (self.any_node(), self.below(100), self.has_faults());
        self.next_id += 1;
        let id = self.next_id;
        self.nodes.get_mut(&at).expect("a node").frozen_until = 0;
        let seen = &mut self.stats;
        match kind {
            0..50 => {
                let command = Bytes::copy_from_slice(&id.to_le_bytes());
                seen.proposals += 1;
                self.drive(at, |raft, now, out| _ = raft.propose(command, now, out))
            }
            50..80 => {
                let least = self.committed.keys().next_back().copied().unwrap_or_default();
                self.reads.insert(id, least);
                let mut is_taken = false;
                // It may be answered at once.
                self.drive(at, |raft, _, out| is_taken = raft.read(id, out).is_ok())?;
                if !is_taken {
                    self.reads.remove(&id);
                }
                Ok(())
            }
            80..90 if faults => {
                let mut pick = || {
                    let bits = self.between(1, (1 << NODES) - 1);
                    (1..=NODES).filter(|node| bits >> (node - 1) & 1 == 1).map(NodeId).collect()
                };
                let (voters, learners): (BTreeSet<NodeId>, BTreeSet<NodeId>) = (pick(), pick());
                let learners = learners.difference(&voters).copied().collect();
                let mut is_taken = false;
                self.drive(at, |raft, now, out| {
                    is_taken = raft.change_members(voters, learners, now, out).is_ok();
                })?;
                self.stats.changes += u64::from(is_taken);
                Ok(())
            }
            90..95 if self.now + 2_000 < END_MS => {
                let target = self.any_node();
                self.drive(at, |raft, now, out| _ = raft.transfer_leadership(target, now, out))
            }
            _ => {
                let node = &self.nodes[&at];
                let (applied, state) = (node.applied, state_bytes(node.state));
                self.drive(at, |raft, _, out| raft.compact(applied, state, out))
            }
        }
    }

    fn inject_fault(&mut self) {
        let leads = |(at, node): (&NodeId, &SimNode)| {
            node.raft.as_ref().is_some_and(|raft| raft.leader() == Some(*at)).then_some(*at)
        };
        // Faults at the leader are the most revealing.
        let leader = self.nodes.iter().find_map(leads);
        let leader = leader.filter(|_| self.below(2) == 0);
        let at = leader.unwrap_or_else(|| self.any_node());
        match self.below(7) {
            0 | 1 if self.nodes[&at].raft.is_some() => self.crash(at),
            0..=3 if self.nodes[&at].raft.is_none() => self.start(at),
            4 => {
                let part = self.below(1 << NODES);
                let side = |node: u16| part >> (node - 1) & 1;
                let pairs = (1..=NODES).flat_map(|from| (1..=NODES).map(move |to| (from, to)));
                let one_way = self.below(2) == 0;
                let apart = pairs.filter(|(from, to)| {
                    side(*from) > side(*to) || !one_way && side(*from) < side(*to)
                });
                self.cut = apart.map(|(from, to)| (NodeId(from), NodeId(to))).collect();
            }
            5 => self.cut.clear(),
            6 => {
                let until = (self.now + self.between(100, 2_000)).min(FAULTS_MS);
                self.nodes.get_mut(&at).expect("a node").frozen_until = until;
            }
            _ => {}
        }
    }

    /// Checks convergence after the network has healed.
    fn check_converged(&self) -> Result<(), Violation> {
        let rafts = || self.nodes.values().filter_map(|node| node.raft.as_ref());
        let newest = rafts().max_by_key(|raft| (raft.committed(), raft.term())).expect("nodes");
        let Some(leader) = newest.leader() else { return Err("no leader".to_owned()) };
        for member in newest.members().members() {
            let raft = self.nodes[&member].raft.as_ref().expect("it runs");
            let (theirs, ours) = (raft.committed(), newest.committed());
            if raft.leader() != Some(leader) || theirs.0 + 20 < ours.0 {
                let follows = raft.leader();
                return Err(format!(
                    "{member} follows {follows:?} to {theirs:?}, {leader} is at {ours:?}"
                ));
            }
        }
        Ok(())
    }

    fn run(&mut self) -> Result<(), Violation> {
        for node in (1..=NODES).map(NodeId) {
            self.start(node);
        }
        let mut decided = 0;
        while self.now < END_MS {
            if self.now == FAULTS_MS {
                self.cut.clear();
                decided = self.committed.len();
                for node in (1..=NODES).map(NodeId) {
                    if self.nodes[&node].raft.is_none() {
                        self.start(node);
                    }
                }
            }
            self.step()?;
            self.now += STEP_MS;
        }
        self.check_converged()?;
        if self.committed.len() < decided + 5 {
            return Err("hardly anything is decided any more".to_owned());
        }
        Ok(())
    }
}

fn state_bytes(state: u64) -> Bytes {
    Bytes::copy_from_slice(&state.to_le_bytes())
}

fn state_of(bytes: &Bytes) -> u64 {
    bytes[..].try_into().map_or(0, u64::from_le_bytes)
}

/// `scripts/sim.sh --of consensus` runs more seeds.
#[test]
fn groups_agree_whatever_fails() {
    let (mut all, mut runs) = (RunStats::default(), 0);
    run_seeds("raft::tests::simulation::groups_agree_whatever_fails", 300, |seed| {
        let mut sim = Simulation::new(seed, Mutant::None);
        let ended = sim.run().map_err(|violation| format!("{violation}, at {} ms", sim.now));
        let seen = sim.stats;
        runs += 1;
        all.crashes += seen.crashes;
        all.elections += seen.elections;
        all.proposals += seen.proposals;
        all.reads += seen.reads;
        all.changes += seen.changes;
        all.installed += seen.installed;
        ended
    });
    println!("sim: {runs} worlds: {all:?}");
}

/// Each mutant, and the number of seeds within which it must be detected.
const NEEDED: &[(Mutant, u64)] = &[
    (Mutant::Rule(RaftRule::UpToDateLog), 50),
    (Mutant::Rule(RaftRule::OneVote), 200),
    (Mutant::Rule(RaftRule::ReadQuorum), 3_000),
    (Mutant::Rule(RaftRule::ReadAfterNoop), 1_000),
    (Mutant::Rule(RaftRule::JointQuorum), 1_000),
    (Mutant::Rule(RaftRule::VoteDeadline), 1_000),
    (Mutant::NoHardState, 1_000),
    (Mutant::LateSync, 1_000),
];

#[test]
fn every_raft_rule_is_needed() {
    let mut unnoticed = Vec::new();
    for &(mutant, within) in NEEDED {
        let found = (0..within).find_map(|seed| {
            let violation = Simulation::new(seed, mutant).run().err()?;
            Some((seed, violation))
        });
        println!("without {mutant:?}: {found:?}");
        if found.is_none() {
            unnoticed.push(mutant);
        }
    }
    assert!(unnoticed.is_empty(), "no check detected these mutants: {unnoticed:?}");
}

/// Random runs rarely find figure 8 of the paper, so it is scripted: a majority has an entry of an
/// earlier term, but a member without it can still be elected.
#[test]
fn entry_of_earlier_term_is_not_committed_by_counting() {
    for rule in [None, Some(RaftRule::OwnTerm)] {
        let members = RaftConfig::of((1..=5).map(NodeId));
        let left =
            LogEntry { term: Term(2), payload: EntryPayload::Command(Bytes::from_static(b"left")) };
        let log = RaftLog::new(RaftSnapshot::initial(members, Bytes::new()), [left]);
        let hard_state = HardState { term: Term(3), voted_for: None };
        let mut raft = Raft::new(NodeId(1), hard_state, log, TIMING, 1, MonotonicMs(0));
        raft.disabled_rule = rule;
        let (now, mut out) = (raft.deadline(), Vec::new());
        raft.on_time(now, &mut out);
        for is_pre_vote in [true, false] {
            for voter in [2, 3] {
                let body = RaftRpc::Vote { is_pre_vote, granted: true };
                raft.on_message(NodeId(voter), Message { term: Term(4), body }, now, &mut out);
            }
        }
        assert_eq!(raft.leader(), Some(NodeId(1)));
        let mut matches = |index| {
            for follower in [2, 3] {
                let body = RaftRpc::AppendAccepted { index: LogIndex(index), round: 0 };
                raft.on_message(NodeId(follower), Message { term: Term(4), body }, now, &mut out);
            }
            raft.committed()
        };
        assert_eq!(matches(2), LogIndex(if rule.is_none() { 1 } else { 2 }));
        assert_eq!(matches(3), LogIndex(3), "its own entry decides all before it");
    }
}

#[test]
fn vote_after_the_election_timeout_is_not_counted() {
    for (delay_ms, leader) in [(0, Some(NodeId(1))), (600_000, None)] {
        let log = RaftLog::new(
            RaftSnapshot::initial(RaftConfig::of((1..=3).map(NodeId)), Bytes::new()),
            [],
        );
        let mut raft = Raft::new(NodeId(1), HardState::default(), log, TIMING, 1, MonotonicMs(0));
        let (began, mut out) = (raft.deadline(), Vec::new());
        raft.on_time(began, &mut out);
        let vote = |is_pre_vote| Message {
            term: Term(1),
            body: RaftRpc::Vote { is_pre_vote, granted: true },
        };
        raft.on_message(NodeId(2), vote(true), began, &mut out);
        raft.on_message(NodeId(2), vote(false), MonotonicMs(began.0 + delay_ms), &mut out);
        assert_eq!(raft.leader(), leader, "{delay_ms} ms late");
    }
}
