//! Groups in one thread, from one seed: members crash between any two effects, messages are lost, doubled and
//! late, paths are cut, members come and go.
//!
//! Judged are Raft's five properties, after every event, and that reads see all that was decided before them.
//! Each rule is also taken away, and somebody must notice: a test that cannot fail proves nothing.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use crate::base::chance::Chance;
use crate::base::id::NodeId;
use crate::base::seed_tests::run_seeds;
use crate::base::time::Moment;
use bytes::Bytes;

use super::config::Config;
use super::log::{Entry, Index, Log, Place, Snapshot, Term, What};
use super::machine::{Effect, Pace, Raft, Rule, Vow};
use super::message::{Body, Message};

const NODES: u16 = 5;
const PACE: Pace = Pace { beat_ms: 50, patience_ms: 250 };
const STEP_MS: u64 = 5;

/// Faults end here, and then all must come to rest.
const FAULTS_MS: u64 = 12_000;
const END_MS: u64 = FAULTS_MS + 6_000;

/// What is missing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Mutant {
    None,
    /// The machine goes without it.
    Rule(Rule),
    /// Vows are not kept.
    Vow,
    /// Entries are kept later than what follows them.
    Entries,
}

type Breach = String;

/// What one member has on its disk.
#[derive(Clone, Default)]
struct Disk {
    vow: Vow,
    log: Log,
}

struct Node {
    raft: Option<Raft>,
    disk: Disk,
    /// What a power cut takes, if something is missing.
    unsynced: Option<Disk>,
    applied: Index,
    state: u64,
    /// Its clock is behind the others' by so much.
    behind_ms: u64,
    /// Until then it does nothing, or until a client wakes it.
    frozen_until: u64,
}

struct World {
    chance: Chance,
    mutant: Mutant,
    now: u64,
    nodes: BTreeMap<NodeId, Node>,
    net: Vec<(u64, NodeId, NodeId, Message)>,
    /// Pairs that do not hear each other.
    cut: BTreeSet<(NodeId, NodeId)>,
    leaders: BTreeMap<Term, NodeId>,
    /// When each candidate asked for the votes of a term.
    campaigns: HashMap<(NodeId, Term), u64>,
    /// What was ever appended at a place: its bytes, and the term before it.
    entries: HashMap<Place, (u64, Term)>,
    /// What was applied, and what all up to there has made.
    decided: BTreeMap<Index, (Entry, u64)>,
    /// In which term: who was elected in an earlier one, and hears of it late, need not know of it.
    decided_in: BTreeMap<Index, Term>,
    /// What was decided when a read was asked for.
    reads: HashMap<u64, Index>,
    tickets: u64,
    seen: Seen,
}

/// What happened, so that nobody takes an empty world for a sound one.
#[derive(Clone, Copy, Default, Debug)]
struct Seen {
    crashes: u64,
    elections: u64,
    wishes: u64,
    reads: u64,
    changes: u64,
    installed: u64,
}

fn digest(entry: &Entry) -> u64 {
    let mut bytes = Vec::new();
    super::message::put_entry(&mut bytes, entry);
    mix(&bytes)
}

fn mix(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

fn after(state: u64, entry: &Entry) -> u64 {
    mix(&[state.to_le_bytes(), digest(entry).to_le_bytes()].concat())
}

impl World {
    fn new(seed: u64, mutant: Mutant) -> World {
        let mut chance = Chance::new(seed);
        let founding = Snapshot::founding(Config::of((1..=3).map(NodeId)), state_bytes(0));
        let nodes = (1..=NODES).map(|node| {
            let log = if node <= 3 { Log::new(founding.clone(), []) } else { Log::default() };
            let disk = Disk { vow: Vow::default(), log };
            let behind_ms = chance.draw() % 1_000;
            let applied = disk.log.snapshot().last.index;
            let (raft, unsynced) = (None, None);
            let made = Node { raft, disk, unsynced, applied, state: 0, behind_ms, frozen_until: 0 };
            (NodeId(node), made)
        });
        let nodes = nodes.collect();
        World {
            chance,
            mutant,
            now: 0,
            nodes,
            net: Vec::new(),
            cut: BTreeSet::new(),
            leaders: BTreeMap::new(),
            campaigns: HashMap::new(),
            entries: HashMap::new(),
            decided: BTreeMap::new(),
            decided_in: BTreeMap::new(),
            reads: HashMap::new(),
            tickets: 0,
            seen: Seen::default(),
        }
    }

    fn moment(&self, at: NodeId) -> Moment {
        Moment(1_000 + self.now - self.nodes[&at].behind_ms.min(1_000))
    }

    fn has_faults(&self) -> bool {
        self.now < FAULTS_MS
    }

    fn start(&mut self, at: NodeId) {
        let (now, seed, mutant) = (self.moment(at), self.chance.draw(), self.mutant);
        let node = self.nodes.get_mut(&at).expect("a node");
        let Disk { vow, log } = node.disk.clone();
        let Snapshot { last, state, .. } = log.snapshot();
        (node.applied, node.state) = (last.index, state_of(state));
        let mut raft = Raft::new(at, vow, log, PACE, seed, now);
        if let Mutant::Rule(rule) = mutant {
            raft.without = Some(rule);
        }
        node.raft = Some(raft);
    }

    fn crash(&mut self, at: NodeId) {
        self.seen.crashes += 1;
        let node = self.nodes.get_mut(&at).expect("a node");
        node.raft = None;
        if let Some(disk) = node.unsynced.take() {
            node.disk = disk;
        }
    }

    /// Tells a member something, and does what it says.
    fn tell(
        &mut self,
        at: NodeId,
        what: impl FnOnce(&mut Raft, Moment, &mut Vec<Effect>),
    ) -> Result<(), Breach> {
        let now = self.moment(at);
        let Some(raft) = self.nodes.get_mut(&at).and_then(|node| node.raft.as_mut()) else {
            return Ok(());
        };
        let (mut out, before) = (Vec::new(), (raft.leader() == Some(at), raft.term()));
        what(raft, now, &mut out);
        let (leads, term) = (raft.leader() == Some(at), raft.term());
        if leads {
            self.check_leader(at, term, before != (true, term))?;
        }
        for effect in out {
            if self.has_faults() && self.below(4_000) == 0 {
                self.crash(at);
                break;
            }
            self.act(at, effect, before == (leads, term) && leads)?;
        }
        Ok(())
    }

    fn check_leader(&mut self, at: NodeId, term: Term, is_new: bool) -> Result<(), Breach> {
        let first = *self.leaders.entry(term).or_insert(at);
        if first != at {
            return Err(format!("{first} and {at} both lead in {term:?}"));
        }
        if is_new {
            self.seen.elections += 1;
            let took_ms = self.campaigns.get(&(at, term)).map_or(0, |began| self.now - began);
            if took_ms > 2 * PACE.patience_ms {
                return Err(format!("{at} leads in {term:?} by votes requested {took_ms} ms ago"));
            }
            let log = self.nodes[&at].raft.as_ref().expect("it runs").log();
            for (index, (entry, _)) in self.decided.range(log.snapshot().last.index..) {
                if self.decided_in[index] < term && log.term_at(*index) != Some(entry.term) {
                    return Err(format!(
                        "{at} leads in {term:?} without {index:?}, which is decided"
                    ));
                }
            }
        }
        Ok(())
    }

    fn act(&mut self, at: NodeId, effect: Effect, has_led: bool) -> Result<(), Breach> {
        let mutant = self.mutant;
        let node = self.nodes.get_mut(&at).expect("a node");
        match effect {
            Effect::Vow(vow) if mutant != Mutant::Vow => node.disk.vow = vow,
            Effect::Vow(_) => {}
            Effect::Append(behind, entries) => {
                if has_led && behind != node.disk.log.last().index {
                    return Err(format!(
                        "{at} leads, and takes back what stands behind {behind:?}"
                    ));
                }
                if mutant == Mutant::Entries {
                    node.unsynced = Some(node.disk.clone());
                }
                node.disk.log.cut(behind);
                node.disk.log.append(entries.iter().cloned());
                let mut before = node.disk.log.term_at(behind);
                for (index, entry) in (behind.0 + 1..).map(Index).zip(&entries) {
                    let place = Place { term: entry.term, index };
                    let told = (digest(entry), before.unwrap_or_default());
                    if *self.entries.entry(place).or_insert(told) != told {
                        return Err(format!("{at} has another entry at {place:?}, or before it"));
                    }
                    before = Some(entry.term);
                }
            }
            Effect::Compact(snapshot) => {
                node.disk.log.compact(snapshot.last.index, snapshot.state);
            }
            Effect::Restore { snapshot, is_all } => {
                self.seen.installed += 1;
                let (index, state) = (snapshot.last.index, state_of(&snapshot.state));
                if is_all {
                    node.disk.log = Log::new(snapshot, []);
                } else {
                    node.disk.log.compact(index, snapshot.state);
                }
                (node.applied, node.state) = (index, state);
                if self.decided.get(&index).is_some_and(|(_, right)| *right != state) {
                    return Err(format!("{at} was told something else of {index:?}"));
                }
            }
            Effect::Send(to, message) => self.send(at, to, message),
            Effect::Apply(index, entry) => {
                if index != node.applied.next() {
                    return Err(format!("{at} applies {index:?} after {:?}", node.applied));
                }
                node.applied = index;
                node.state = after(node.state, &entry);
                let told = (entry, node.state);
                let term = node.raft.as_ref().map_or(Term::default(), Raft::term);
                self.decided_in.entry(index).or_insert(term);
                let right = self.decided.entry(index).or_insert_with(|| told.clone());
                if *right != told {
                    return Err(format!("{at} applies {told:?} at {index:?}, another {right:?}"));
                }
            }
            Effect::Read(ticket) => {
                self.seen.reads += 1;
                let least = self.reads.remove(&ticket).ok_or("a read is answered twice")?;
                if node.applied < least {
                    let applied = node.applied;
                    return Err(format!("{at} reads at {applied:?}, and {least:?} was decided"));
                }
            }
            Effect::Unread(ticket) => {
                self.reads.remove(&ticket).ok_or("a read is answered twice")?;
            }
        }
        Ok(())
    }

    fn send(&mut self, from: NodeId, to: NodeId, message: Message) {
        if let Body::Elect { .. } = message.body {
            self.campaigns.insert((from, message.term), self.now);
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

    fn step(&mut self) -> Result<(), Breach> {
        let now = self.now;
        let nodes = &self.nodes;
        let is_due = |at: u64, to: NodeId| at.max(nodes[&to].frozen_until) <= now;
        let (due, later) = self.net.drain(..).partition(|(at, _, to, _)| is_due(*at, *to));
        self.net = later;
        let mut due: VecDeque<_> = Vec::into(due);
        while let Some((_, from, to, message)) = due.pop_front() {
            if !self.cut.contains(&(from, to)) {
                self.tell(to, |raft, now, out| raft.on_message(from, message, now, out))?;
            }
        }
        for node in (1..=NODES).map(NodeId) {
            if self.nodes[&node].frozen_until <= now {
                self.tell(node, |raft, now, out| raft.on_time(now, out))?;
            }
        }
        if self.below(6) == 0 {
            self.wish()?;
        }
        if self.has_faults() && self.below(60) == 0 {
            self.fail();
        }
        Ok(())
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.chance.draw() % bound
    }

    fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    fn any_node(&mut self) -> NodeId {
        NodeId(self.between(1, NODES.into()) as u16)
    }

    /// A client, or an operator, wants something of a member.
    fn wish(&mut self) -> Result<(), Breach> {
        let (at, kind, faults) = (self.any_node(), self.below(100), self.has_faults());
        self.tickets += 1;
        let ticket = self.tickets;
        self.nodes.get_mut(&at).expect("a node").frozen_until = 0;
        let seen = &mut self.seen;
        match kind {
            0..50 => {
                let wish = Bytes::copy_from_slice(&ticket.to_le_bytes());
                seen.wishes += 1;
                self.tell(at, |raft, now, out| _ = raft.propose(wish, now, out))
            }
            50..80 => {
                let least = self.decided.keys().next_back().copied().unwrap_or_default();
                self.reads.insert(ticket, least);
                let mut is_taken = false;
                // It may be answered at once.
                self.tell(at, |raft, now, out| is_taken = raft.read(ticket, now, out).is_ok())?;
                if !is_taken {
                    self.reads.remove(&ticket);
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
                self.tell(at, |raft, now, out| {
                    is_taken = raft.change(voters, learners, now, out).is_ok();
                })?;
                self.seen.changes += u64::from(is_taken);
                Ok(())
            }
            90..95 if self.now + 2_000 < END_MS => {
                let heir = self.any_node();
                self.tell(at, |raft, now, out| _ = raft.hand_over(heir, now, out))
            }
            _ => {
                let node = &self.nodes[&at];
                let (applied, state) = (node.applied, state_bytes(node.state));
                self.tell(at, |raft, _, out| raft.compact(applied, state, out))
            }
        }
    }

    fn fail(&mut self) {
        let leads = |(at, node): (&NodeId, &Node)| {
            node.raft.as_ref().is_some_and(|raft| raft.leader() == Some(*at)).then_some(*at)
        };
        // Leaders have the most to lose.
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

    /// All can hear each other, and have had time.
    fn check_rest(&self) -> Result<(), Breach> {
        let rafts = || self.nodes.values().filter_map(|node| node.raft.as_ref());
        let newest = rafts().max_by_key(|raft| (raft.committed(), raft.term())).expect("nodes");
        let Some(leader) = newest.leader() else { return Err("nobody leads".to_owned()) };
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

    fn run(&mut self) -> Result<(), Breach> {
        for node in (1..=NODES).map(NodeId) {
            self.start(node);
        }
        let mut decided = 0;
        while self.now < END_MS {
            if self.now == FAULTS_MS {
                self.cut.clear();
                decided = self.decided.len();
                for node in (1..=NODES).map(NodeId) {
                    if self.nodes[&node].raft.is_none() {
                        self.start(node);
                    }
                }
            }
            self.step()?;
            self.now += STEP_MS;
        }
        self.check_rest()?;
        if self.decided.len() < decided + 5 {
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

/// `scripts/sim.sh --of consensus` runs more of them.
#[test]
fn groups_agree_whatever_fails() {
    let (mut all, mut worlds) = (Seen::default(), 0);
    run_seeds("raft::sim_tests::groups_agree_whatever_fails", 300, |seed| {
        let mut world = World::new(seed, Mutant::None);
        let ended = world.run().map_err(|breach| format!("{breach}, at {} ms", world.now));
        let seen = world.seen;
        worlds += 1;
        all.crashes += seen.crashes;
        all.elections += seen.elections;
        all.wishes += seen.wishes;
        all.reads += seen.reads;
        all.changes += seen.changes;
        all.installed += seen.installed;
        ended
    });
    println!("sim: {worlds} worlds: {all:?}");
}

/// Within so many worlds it shows that something is missing.
const NEEDED: &[(Mutant, u64)] = &[
    (Mutant::Rule(Rule::Knows), 50),
    (Mutant::Rule(Rule::OneVote), 200),
    (Mutant::Rule(Rule::Asks), 3_000),
    (Mutant::Rule(Rule::Begun), 1_000),
    (Mutant::Rule(Rule::Both), 1_000),
    (Mutant::Rule(Rule::Timely), 1_000),
    (Mutant::Vow, 1_000),
    (Mutant::Entries, 1_000),
];

#[test]
fn every_rule_of_consensus_is_needed() {
    let mut unnoticed = Vec::new();
    for &(mutant, within) in NEEDED {
        let found = (0..within).find_map(|seed| {
            let breach = World::new(seed, mutant).run().err()?;
            Some((seed, breach))
        });
        println!("without {mutant:?}: {found:?}");
        if found.is_none() {
            unnoticed.push(mutant);
        }
    }
    assert!(unnoticed.is_empty(), "nobody noticed that these were missing: {unnoticed:?}");
}

/// Chance hardly ever finds the paper's figure 8, so it is told: an entry of an earlier leader is with a majority,
/// and one without it may still be elected.
#[test]
fn what_an_earlier_leader_left_is_not_decided_by_counting() {
    for rule in [None, Some(Rule::OwnTerm)] {
        let members = Config::of((1..=5).map(NodeId));
        let left = Entry { term: Term(2), what: What::Wish(Bytes::from_static(b"left")) };
        let log = Log::new(Snapshot::founding(members, Bytes::new()), [left]);
        let vow = Vow { term: Term(3), voted: None };
        let mut raft = Raft::new(NodeId(1), vow, log, PACE, 1, Moment(0));
        raft.without = rule;
        let (now, mut out) = (raft.deadline(), Vec::new());
        raft.on_time(now, &mut out);
        for asked in [true, false] {
            for voter in [2, 3] {
                let body = Body::Vote { asked, granted: true };
                raft.on_message(NodeId(voter), Message { term: Term(4), body }, now, &mut out);
            }
        }
        assert_eq!(raft.leader(), Some(NodeId(1)));
        let mut matches = |index| {
            for follower in [2, 3] {
                let body = Body::Matches { index: Index(index), round: 0 };
                raft.on_message(NodeId(follower), Message { term: Term(4), body }, now, &mut out);
            }
            raft.committed()
        };
        assert_eq!(matches(2), Index(if rule.is_none() { 1 } else { 2 }));
        assert_eq!(matches(3), Index(3), "its own entry decides all before it");
    }
}

#[test]
fn vote_after_the_election_timeout_is_not_counted() {
    for (delay_ms, leader) in [(0, Some(NodeId(1))), (600_000, None)] {
        let log = Log::new(Snapshot::founding(Config::of((1..=3).map(NodeId)), Bytes::new()), []);
        let mut raft = Raft::new(NodeId(1), Vow::default(), log, PACE, 1, Moment(0));
        let (began, mut out) = (raft.deadline(), Vec::new());
        raft.on_time(began, &mut out);
        let vote = |asked| Message { term: Term(1), body: Body::Vote { asked, granted: true } };
        raft.on_message(NodeId(2), vote(true), began, &mut out);
        raft.on_message(NodeId(2), vote(false), Moment(began.0 + delay_ms), &mut out);
        assert_eq!(raft.leader(), leader, "{delay_ms} ms late");
    }
}
