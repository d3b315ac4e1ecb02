//! Deterministic simulation of the metadata group: members crash, lose their disks, are
//! partitioned, join and leave while changes are requested.
//!
//! Checked: there is one document per epoch; no member routes by an older epoch than it reported;
//! every epoch returned to a client was committed; in the end all members have the same document
//! and no change is running.
//!
//! Any number of disks may be lost, in sequence or nearly at once, as long as one member known to
//! all others still has the newest topology. A disk may also be replaced by an older copy, which
//! the first handshake with a peer reveals.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kvorum_base::id::NodeId;
use kvorum_base::rng::SplitMix64;
use kvorum_base::tests::seeds::{is_replay, run_seeds};
use kvorum_base::time::MonotonicMs;
use kvorum_raft::log::{EntryPayload, LogEntry, RaftLog, Term};
use kvorum_raft::message::{Message, RaftRpc};
use kvorum_raft::state_machine::RaftTiming;
use kvorum_ring::contract::Contract;
use kvorum_ring::member::Member;
use kvorum_ring::topology::{Epoch, Topology};

use super::crash_coverage::{CrashCoverage, MigrationRole};
use crate::amnesia::{AmnesiaRule, RecoveryStatus};
use crate::change_plan::{TopologyOp, plan};
use crate::document::TopologyDocument;
use crate::group::{MetaGroup, Ready};
use crate::message::{MetaMessage, MetaRequest};
use crate::persistent_state::PersistentState;

mod users;
mod voters;

const TIMING: RaftTiming = RaftTiming { heartbeat_ms: 50, election_timeout_ms: 250 };
const STEP_MS: u64 = 5;
const FAULTS_MS: u64 = 15_000;

/// Number of initial members; others join later.
const FOUNDERS: u16 = 3;

type Violation = String;

struct SimNode {
    group: Option<MetaGroup>,
    disk: Option<PersistentState>,
    /// The applied epoch that it has reported.
    reported_epoch: Epoch,
    /// The topology in its data directory.
    topology: Option<Arc<Topology>>,
    /// It has learned that it was removed.
    has_left: bool,
    /// A copy of its disk from an earlier incarnation.
    backup: Option<(PersistentState, Arc<Topology>)>,
    /// It runs on such a copy, and no peer has pointed that out yet.
    is_stale: bool,
}

struct Simulation {
    rng: SplitMix64,
    now: u64,
    disabled_rule: Option<AmnesiaRule>,
    first: TopologyDocument,
    nodes: BTreeMap<NodeId, SimNode>,
    net: Vec<(u64, NodeId, NodeId, Vec<u8>)>,
    /// Pairs that cannot reach each other.
    cut: BTreeSet<(NodeId, NodeId)>,
    /// Paused members; their messages are queued.
    frozen: BTreeSet<NodeId>,
    /// Members that never start again, and those of them that count as unreachable by now.
    dead: BTreeSet<NodeId>,
    unreachable: BTreeSet<NodeId>,
    /// Whether a member that is found to run on an older copy becomes amnesiac.
    detects_rollback: bool,
    restored: u64,
    faults_until: u64,
    is_traced: bool,
    documents: BTreeMap<Epoch, TopologyDocument>,
    requests: u64,
    done: u64,
    wiped: u64,
    deaths: CrashCoverage,
}

fn member(id: u16) -> Member {
    Member::new(NodeId(id), "h", id)
}

impl SimNode {
    fn new() -> SimNode {
        SimNode {
            group: None,
            disk: None,
            reported_epoch: Epoch(0),
            topology: None,
            has_left: false,
            backup: None,
            is_stale: false,
        }
    }
}

impl Simulation {
    fn new(seed: u64, without: Option<AmnesiaRule>) -> Simulation {
        Simulation::of(FOUNDERS, seed, without)
    }

    fn of(founders: u16, seed: u64, disabled_rule: Option<AmnesiaRule>) -> Simulation {
        let first = initial_document(founders);
        let node = |id| (NodeId(id), SimNode::new());
        Simulation {
            rng: SplitMix64::new(seed),
            now: 0,
            disabled_rule,
            documents: BTreeMap::from([(first.epoch(), first.clone())]),
            first,
            nodes: (1..=founders).map(node).collect(),
            net: Vec::new(),
            cut: BTreeSet::new(),
            frozen: BTreeSet::new(),
            dead: BTreeSet::new(),
            unreachable: BTreeSet::new(),
            detects_rollback: true,
            restored: 0,
            faults_until: FAULTS_MS,
            is_traced: is_replay(),
            requests: 0,
            done: 0,
            wiped: 0,
            deaths: CrashCoverage::default(),
        }
    }

    fn trace(&self, what: impl FnOnce() -> String) {
        if self.is_traced {
            println!("{:>6} ms  {}", self.now, what());
        }
    }

    fn has_faults(&self) -> bool {
        self.now < self.faults_until
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.rng.next_u64() % bound
    }

    fn any(&mut self) -> NodeId {
        let place = self.rng.next_index(self.nodes.len());
        *self.nodes.keys().nth(place).expect("a node")
    }

    /// Starts a node if it is a member.
    fn start(&mut self, at: NodeId) -> Result<(), Violation> {
        self.frozen.remove(&at);
        let (seed, now) = (self.rng.next_u64(), MonotonicMs(self.now));
        if self.nodes[&at].has_left || self.dead.contains(&at) {
            return Ok(());
        }
        let on_disk = self.nodes[&at].topology.clone();
        let Some(topology) = on_disk.or_else(|| self.first_of(at)) else { return Ok(()) };
        let node = self.nodes.get_mut(&at).expect("a node");
        let is_founding = topology.epoch() == Epoch(1);
        let begin = if is_founding { PersistentState::initial } else { PersistentState::joining };
        let begun = || begin(&TopologyDocument::initial((*topology).clone(), Contract::default()));
        let persisted = node.disk.get_or_insert_with(begun).clone();
        node.topology = Some(topology.clone());
        node.reported_epoch = node.reported_epoch.max(topology.epoch());
        let mut group = MetaGroup::new(at, persisted, TIMING, seed, now).expect("a document");
        group.amnesia.disabled_rule = self.disabled_rule;
        group.on_topology(&topology);
        node.group = Some(group);
        self.trace(|| format!("{at} starts by {:?}", topology.epoch()));
        self.drive(at, |group, now, out| group.on_applied(topology.epoch(), now, out))
    }

    /// The topology of a member with an empty disk. Initial members compute it; others get it from
    /// a peer, without the running change.
    fn first_of(&mut self, at: NodeId) -> Option<Arc<Topology>> {
        if self.first.topology.member(at).is_some() {
            return Some(Arc::new(self.first.topology.clone()));
        }
        let other = self.any();
        let received = self.nodes[&other].topology.clone().filter(|_| self.can_ask(at, other));
        received.filter(|received| received.member(at).is_some())
    }

    fn can_ask(&self, at: NodeId, other: NodeId) -> bool {
        let is_there = self.nodes[&other].group.is_some() && !self.frozen.contains(&other);
        is_there && !self.cut.contains(&(at.min(other), at.max(other)))
    }

    fn drive(
        &mut self,
        at: NodeId,
        what: impl FnOnce(&mut MetaGroup, MonotonicMs, &mut Ready),
    ) -> Result<(), Violation> {
        let now = MonotonicMs(self.now);
        let crashes = self.has_faults() && self.below(3_000) == 0;
        let node = self.nodes.get_mut(&at).expect("a node");
        let Some(group) = &mut node.group else { return Ok(()) };
        let mut out = Ready::default();
        what(group, now, &mut out);
        if crashes {
            if self.rng.next_index(2) == 0 && out.must_persist {
                node.disk = Some(group.persistent_state());
            }
            node.group = None;
            self.trace(|| format!("{at} crashes"));
            return Ok(());
        }
        if out.must_persist {
            node.disk = Some(group.persistent_state());
        }
        if out.must_apply {
            let document = group.document().clone();
            let (leader, is_blank) = (group.leader(), group.has_amnesia());
            let epoch = document.epoch();
            self.trace(|| format!("{at} knows {epoch:?}, {leader:?} leads, blank: {is_blank}"));
            if *self.documents.entry(epoch).or_insert_with(|| document.clone()) != document {
                return Err(format!("{at} has another document of {epoch:?}"));
            }
        }
        for (to, message) in out.messages {
            let delay = 1 + self.rng.next_u64() % 9;
            let is_lost = self.has_faults() && self.rng.next_index(20) == 0;
            if let MetaMessage::Report(report) = &message {
                let node = self.nodes.get_mut(&at).expect("a node");
                if report.epoch < node.reported_epoch {
                    return Err(format!(
                        "{at} went by {:?} before {:?}",
                        node.reported_epoch, report.epoch
                    ));
                }
                node.reported_epoch = report.epoch;
            }
            if !is_lost {
                self.net.push((self.now + delay, at, to, message.to_bytes()));
            }
        }
        for (_, answer) in out.responses {
            if let Ok(epoch) = answer {
                self.done += 1;
                if !self.documents.contains_key(&epoch) {
                    return Err(format!("{epoch:?} was answered, but no member has it"));
                }
            }
        }
        if out.must_apply && self.has_faults() && self.below(16) == 0 {
            return self.inject_worst_case(at);
        }
        Ok(())
    }

    /// Worst case: partitions `at` when only it is sure to know the latest commit, and takes the
    /// disk of another member that may have acknowledged it.
    fn inject_worst_case(&mut self, at: NodeId) -> Result<(), Violation> {
        let group = self.nodes[&at].group.as_ref().expect("it has just spoken");
        let topology = Arc::new(group.document().topology.clone());
        if topology.member(at).is_some() {
            self.apply_topology(at, topology)?;
            self.isolate(at);
            let other = self.any();
            if other != at && self.is_known_without(other) {
                return self.restore(other);
            }
        }
        Ok(())
    }

    fn isolate(&mut self, at: NodeId) {
        self.trace(|| format!("{at} is cut off"));
        let all: Vec<NodeId> = self.nodes.keys().copied().collect();
        self.cut.extend(all.into_iter().map(|other| (at.min(other), at.max(other))));
    }

    fn wipe(&mut self, at: NodeId) -> Result<(), Violation> {
        self.wiped += 1;
        self.trace(|| format!("{at} loses its disk"));
        self.net.retain(|(_, from, ..)| *from != at);
        self.nodes.insert(at, SimNode::new());
        self.start(at)
    }

    fn back_up(&mut self, at: NodeId) {
        let node = self.nodes.get_mut(&at).expect("a node");
        node.backup = node.backup.take().or_else(|| node.disk.clone().zip(node.topology.clone()));
    }

    /// Starts `at` from its backup if it has one that a peer will recognise, else with an empty
    /// disk.
    fn restore(&mut self, at: NodeId) -> Result<(), Violation> {
        let newest = &self.documents.values().next_back().expect("the first one").topology;
        let ids = |of: &Topology| of.members().iter().map(|one| one.node).collect::<Vec<_>>();
        let needs_peers = |(persisted, topology): &(PersistentState, Arc<Topology>)| {
            ids(topology) == ids(newest)
                && !persisted.log.members().0.is_majority(|node| node == at)
        };
        let Some((persisted, topology)) = self.nodes[&at].backup.clone().filter(needs_peers) else {
            return self.wipe(at);
        };
        self.restored += 1;
        self.trace(|| format!("{at} gets an older copy of its disk"));
        self.net.retain(|(_, from, ..)| *from != at);
        let (disk, topology) = (Some(persisted), Some(topology));
        self.nodes.insert(at, SimNode { disk, topology, is_stale: true, ..SimNode::new() });
        self.start(at)
    }

    /// The handshake before any message. Returns whether it revealed that `at` runs on an older
    /// copy.
    fn handshake(&mut self, at: NodeId) -> Result<bool, Violation> {
        let node = self.nodes.get_mut(&at).expect("a node");
        if !(self.detects_rollback && node.is_stale) {
            return Ok(false);
        }
        (node.disk, node.is_stale) = (node.disk.take().map(PersistentState::with_amnesia), false);
        self.net.retain(|(_, from, ..)| *from != at);
        self.start(at).map(|()| true)
    }

    /// Persists a newer topology and applies it.
    fn apply_topology(&mut self, at: NodeId, topology: Arc<Topology>) -> Result<(), Violation> {
        let node = self.nodes.get_mut(&at).expect("a node");
        node.reported_epoch = node.reported_epoch.max(topology.epoch());
        node.topology = Some(topology.clone());
        self.trace(|| format!("{at} goes by {:?}", topology.epoch()));
        self.drive(at, |group, now, out| {
            group.on_topology(&topology);
            group.on_applied(topology.epoch(), now, out);
        })
    }

    fn step(&mut self) -> Result<(), Violation> {
        let now = self.now;
        let net = std::mem::take(&mut self.net);
        let waits = |from, to| self.frozen.contains(&to) && self.are_linked(from, to);
        let (due, later): (Vec<_>, Vec<_>) =
            net.into_iter().partition(|(at, from, to, _)| *at <= now && !waits(*from, *to));
        self.net = later;
        let mut reminded = BTreeSet::new();
        for (_, from, to, bytes) in due {
            if self.are_linked(from, to) {
                for at in [from, to] {
                    reminded.extend(self.handshake(at)?.then_some(at));
                }
            }
            if self.are_linked(from, to) && !reminded.contains(&from) {
                let message = MetaMessage::decode(&bytes).map_err(|why| why.to_string())?;
                self.drive(to, |group, now, out| group.on_meta_message(from, message, now, out))?;
            }
        }
        let awake = self.nodes.keys().copied().filter(|at| !self.frozen.contains(at));
        for at in awake.collect::<Vec<_>>() {
            if !self.has_faults() && self.nodes[&at].group.is_none() {
                // A node that was added again while leaving starts with an empty disk.
                let newest = self.documents.values().next_back().expect("the first one");
                if self.nodes[&at].has_left && newest.topology.member(at).is_some() {
                    self.nodes.insert(at, SimNode::new());
                }
                self.start(at)?;
            }
            self.drive(at, |group, now, out| {
                if now >= group.deadline() {
                    group.on_time(now, out);
                }
            })?;
            if self.below(8) == 0 {
                self.run_node(at)?;
            }
        }
        if self.has_faults() {
            if self.below(60) == 0 {
                self.submit_request()?;
            }
            if self.below(100) == 0 {
                self.inject_fault()?;
            }
        }
        Ok(())
    }

    fn run_for(&mut self, ms: u64) -> Result<(), Violation> {
        let until = self.now + ms;
        while self.now < until {
            self.step()?;
            self.now += STEP_MS;
        }
        Ok(())
    }

    fn reconnect(&mut self, one: NodeId, other: NodeId) {
        self.cut.remove(&(one.min(other), one.max(other)));
    }

    /// Whether two nodes can reach each other and regard each other as members.
    fn are_linked(&self, one: NodeId, other: NodeId) -> bool {
        let knows = |at: NodeId, other| {
            let topology = self.nodes.get(&at).and_then(|node| node.topology.as_ref());
            topology.is_some_and(|own| own.member(other).is_some())
        };
        !self.cut.contains(&(one.min(other), one.max(other)))
            && knows(one, other)
            && knows(other, one)
    }

    /// Simulates the rest of the node: applies the newest known topology and fetches missing
    /// vnodes.
    fn run_node(&mut self, at: NodeId) -> Result<(), Violation> {
        let other = self.any();
        let Some(group) = &self.nodes[&at].group else { return Ok(()) };
        let decided = Some(Arc::new(group.document().topology.clone()));
        // A removed node also learns of its removal.
        let received = self.nodes[&other].topology.clone().filter(|_| self.can_ask(at, other));
        let own = self.nodes[&at].topology.as_ref().map_or(Epoch(0), |own| own.epoch());
        let news = [decided, received].into_iter().flatten().max_by_key(|one| one.epoch());
        let news = news.filter(|news| news.epoch() > own);
        if let Some(news) = news {
            if news.member(at).is_none() {
                let node = self.nodes.get_mut(&at).expect("a node");
                (node.group, node.has_left) = (None, true);
                self.trace(|| format!("{at} has left"));
                return Ok(());
            }
            self.apply_topology(at, news)?;
        }
        let Some(group) = &self.nodes[&at].group else { return Ok(()) };
        let knows = |from: &NodeId, epoch| self.nodes[from].reported_epoch >= epoch;
        let taken = group.missing().filter(|(_, from, epoch)| knows(from, *epoch));
        let (taken, away): (Vec<_>, _) = (taken.collect(), self.unreachable.clone());
        self.drive(at, |group, _, _| {
            group.on_unreachable(away);
            taken.iter().for_each(|(vnode, from, epoch)| group.on_fetched(*vnode, *from, *epoch));
            group.on_pending_sync(false);
        })
    }

    fn submit_request(&mut self) -> Result<(), Violation> {
        self.requests += 1;
        let (at, number) = (self.any(), self.requests);
        let newest = self.documents.values().next_back().expect("the first one").clone();
        let members = newest.topology.members();
        let node = members[self.rng.next_index(members.len())].node;
        let ask = match self.below(8) {
            0 => MetaRequest::Abort,
            1 | 2 if members.len() > 3 => MetaRequest::Commit(vec![TopologyOp::Remove(node)]),
            3 => MetaRequest::Commit(vec![TopologyOp::Weight(
                node,
                1 + self.rng.next_index(3) as u32,
            )]),
            _ => {
                // A new node, or one that left and now has an empty disk.
                let is_new = |id: &NodeId| {
                    let is_unused = |node: &SimNode| node.has_left || node.topology.is_none();
                    newest.topology.member(*id).is_none()
                        && self.nodes.get(id).is_none_or(is_unused)
                };
                let Some(id) = (FOUNDERS + 1..=8).map(NodeId).find(is_new) else { return Ok(()) };
                self.net.retain(|(_, from, ..)| *from != id);
                self.nodes.insert(id, SimNode::new());
                MetaRequest::Commit(vec![TopologyOp::Add(member(id.0))])
            }
        };
        self.trace(|| format!("{at} is asked: {ask:?}"));
        // This request may be the first event after it resumes.
        self.frozen.remove(&at);
        self.drive(at, |group, now, out| group.submit(number, ask, now, out))
    }

    /// Simulates an operator who sees that the cluster has not converged and submits another
    /// request.
    fn resubmit(&mut self) -> Result<(), Violation> {
        let newest = self.documents.values().next_back().expect("the first one").clone();
        let node = newest.topology.members()[0].node;
        self.drive(node, |group, now, out| {
            if group.document() != &newest {
                let op = TopologyOp::Weight(node, 5 + newest.epoch().0 as u32);
                group.submit(u64::MAX, MetaRequest::Commit(vec![op]), now, out);
            }
        })
    }

    fn inject_fault(&mut self) -> Result<(), Violation> {
        let at = self.any();
        match self.below(8) {
            0 => {
                if let Some(group) = self.nodes.get_mut(&at).expect("a node").group.take() {
                    let newest = self.documents.values().next_back().expect("the first one");
                    self.deaths.record(newest, at, group.leader() == Some(at));
                }
                self.back_up(at);
                self.trace(|| format!("{at} ends"));
            }
            1..=4 if self.nodes[&at].group.is_none() => return self.start(at),
            1 | 2 => {
                self.frozen.insert(at);
                self.trace(|| format!("{at} freezes"));
            }
            3 | 4 => {
                self.frozen.clear();
                self.trace(|| "no member is frozen".to_owned());
            }
            5 => {
                let other = self.any();
                self.cut.insert((at.min(other), at.max(other)));
                self.trace(|| format!("{at} and {other} are cut from each other"));
            }
            6 => self.isolate(at),
            7 if self.below(3) == 0 => {
                self.cut.clear();
                self.trace(|| "no member is partitioned".to_owned());
            }
            7 if self.is_known_without(at) => return self.restore(at),
            _ => {}
        }
        Ok(())
    }

    /// Whether the newest topology is on the disk of another member that all nodes know, including
    /// one that restarts empty.
    fn is_known_without(&self, at: NodeId) -> bool {
        let newest = self.documents.keys().next_back();
        let knows = |(other, node): (&NodeId, &SimNode)| {
            let own = node.topology.as_ref().map(|own| own.epoch());
            *other != at && !node.has_left && own.as_ref() == newest
        };
        let is_met = |other: NodeId| {
            let mut all = self.nodes.values().filter_map(|node| node.topology.as_ref());
            let is_founder = self.first.topology.member(other).is_some();
            (is_founder || at.0 > FOUNDERS) && all.all(|own| own.member(other).is_some())
        };
        !self.nodes[&at].has_left && self.nodes.iter().any(|other| knows(other) && is_met(*other.0))
    }

    fn run(&mut self) -> Result<(), Violation> {
        for id in 1..=FOUNDERS {
            self.start(NodeId(id))?;
        }
        self.run_for(FAULTS_MS)?;
        self.cut.clear();
        self.frozen.clear();
        for second in 1..20 {
            self.run_for(1_000)?;
            // The last request may still be in flight.
            if second > 2 && self.check_converged().is_ok() {
                return Ok(());
            }
            if second == 10 {
                self.resubmit()?;
            }
        }
        self.check_converged()
    }

    /// Checks that all members have the same document and no change is running.
    fn check_converged(&self) -> Result<(), Violation> {
        let newest = self.documents.values().next_back().expect("the first one");
        if newest.change.is_some() {
            return Err(format!(
                "a change does not end: {:?}\n{}",
                newest.epoch(),
                self.describe()
            ));
        }
        for member in newest.topology.members() {
            let group = self.nodes[&member.node].group.as_ref().expect("it runs");
            if group.document() != newest {
                let epochs = (group.document().epoch(), newest.epoch());
                let received = self.describe();
                return Err(format!("{} is left behind: {epochs:?}\n{received}", member.node));
            }
        }
        Ok(())
    }

    /// Describes all members, for debugging a seed.
    fn describe(&self) -> String {
        let of = |(at, node): (&NodeId, &SimNode)| {
            let has = node.topology.as_ref().map_or(Epoch(0), |own| own.epoch());
            let Some(group) = &node.group else {
                return format!("  {at} is away, has left: {}, has {has:?}\n", node.has_left);
            };
            let decided = group.document();
            format!(
                "  {at} follows {:?} among {:?}, blank: {}, waits for {:?}, has {has:?}, \
                 goes by {:?}, knows that {:?} was decided, with a change: {}, lacks {:?}\n",
                group.leader(),
                group.members(),
                group.has_amnesia(),
                group.awaited(),
                group.applied_epoch(),
                decided.epoch(),
                decided.change.is_some(),
                group.missing().collect::<Vec<_>>(),
            )
        };
        self.nodes.iter().map(of).collect()
    }
}

/// `scripts/sim.sh --of members` runs more seeds.
#[test]
fn there_is_one_document_whatever_fails() {
    let (mut epochs, mut done, mut wiped, mut deaths) = (0, 0, 0, CrashCoverage::default());
    let mut restored = 0;
    let are_many = run_seeds("meta::tests::group::there_is_one_document", 60, |seed| {
        let mut sim = Simulation::new(seed, None);
        let ended = sim.run().map_err(|violation| format!("{violation}, at {} ms", sim.now));
        epochs += sim.documents.len();
        wiped += sim.wiped;
        restored += sim.restored;
        done += sim.done;
        deaths.add(&sim.deaths);
        ended
    });
    println!(
        "sim: {epochs} versions, {done} changes, {wiped} disks lost, {restored} restored, {deaths}"
    );
    let is_rich = done > 20
        && deaths.has_all(&[MigrationRole::Source, MigrationRole::Target, MigrationRole::Leader]);
    assert!(is_rich && restored > 0 || !are_many, "{done}, {restored}, {deaths}");
}

// ---- every rule is needed ----

/// Three members with scripted faults only.
struct Scenario {
    world: Simulation,
    leader: NodeId,
    others: [NodeId; 2],
}

impl Scenario {
    fn begin(without: Option<AmnesiaRule>) -> Result<Scenario, Violation> {
        let sim = Simulation { faults_until: 0, ..Simulation::new(1, without) };
        let mut scenario = Scenario { world: sim, leader: NodeId(0), others: [NodeId(0); 2] };
        for id in 1..=3 {
            scenario.world.start(NodeId(id))?;
        }
        scenario.world.run_for(2_000)?;
        let leader = |node: &SimNode| node.group.as_ref().and_then(MetaGroup::leader);
        scenario.leader = scenario.world.nodes.values().find_map(leader).ok_or("no leader")?;
        let others: Vec<NodeId> = (1..=3).map(NodeId).filter(|at| *at != scenario.leader).collect();
        scenario.others = [others[0], others[1]];
        Ok(scenario)
    }

    fn set_weight(&mut self, at: NodeId, weight: u32) -> Result<(), Violation> {
        let op = MetaRequest::Commit(vec![TopologyOp::Weight(at, weight)]);
        self.world.drive(at, |group, now, out| group.submit(1, op, now, out))
    }

    /// Heals the network and checks convergence.
    fn end(&mut self) -> Result<(), Violation> {
        self.world.cut.clear();
        self.world.run_for(20_000)?;
        self.world.check_converged()
    }
}

/// Only the partitioned leader and a follower that then loses its disk have the second version. The
/// third member never saw it.
fn acknowledging_follower_loses_disk(without: Option<AmnesiaRule>) -> Result<(), Violation> {
    let mut scenario = Scenario::begin(without)?;
    let (leader, [helper, other]) = (scenario.leader, scenario.others);
    scenario.world.isolate(other);
    scenario.set_weight(leader, 2)?;
    scenario.world.run_for(50)?;
    scenario.world.isolate(leader);
    scenario.world.wipe(helper)?;
    scenario.world.reconnect(helper, other);
    scenario.world.run_for(3_000)?;
    scenario.set_weight(other, 3)?;
    scenario.world.run_for(1_000)?;
    scenario.end()
}

/// The leader pauses and another is elected. A member that voted for the new leader loses its disk,
/// and follows the old one when that resumes.
fn voter_loses_disk_after_election(without: Option<AmnesiaRule>) -> Result<(), Violation> {
    let mut scenario = Scenario::begin(without)?;
    let first = scenario.leader;
    scenario.world.isolate(first);
    scenario.world.frozen.insert(first);
    scenario.world.run_for(2_000)?;
    let leader = |at: &NodeId| scenario.world.nodes[at].group.as_ref().and_then(MetaGroup::leader);
    let second = leader(&scenario.others[0]).ok_or("no leader")?;
    let voter = scenario.others.into_iter().find(|at| *at != second).ok_or("it follows itself")?;
    scenario.world.isolate(second);
    scenario.world.wipe(voter)?;
    scenario.world.reconnect(first, voter);
    scenario.world.run_for(20)?;
    scenario.world.frozen.clear();
    scenario.world.run_for(STEP_MS)?;
    scenario.set_weight(first, 2)?;
    scenario.world.run_for(60)?;
    scenario.world.isolate(first);
    scenario.world.reconnect(second, voter);
    scenario.set_weight(second, 3)?;
    scenario.world.run_for(50)?;
    scenario.end()
}

#[test]
fn every_amnesia_rule_is_needed() {
    type AmnesiaScenario = fn(Option<AmnesiaRule>) -> Result<(), Violation>;
    let scenarios: [(AmnesiaRule, AmnesiaScenario); 3] = [
        (AmnesiaRule::WaitForRecovery, acknowledging_follower_loses_disk),
        (AmnesiaRule::AllMembers, acknowledging_follower_loses_disk),
        (AmnesiaRule::WithholdAcks, voter_loses_disk_after_election),
    ];
    for (rule, scenario) in scenarios {
        assert_eq!(scenario(None), Ok(()), "with {rule:?}");
        let violation = scenario(Some(rule)).expect_err("the missing rule is detected");
        assert!(violation.contains("another document"), "without {rule:?}: {violation}");
    }
}

// ---- minimised regressions ----

fn initial_document(members: u16) -> TopologyDocument {
    let (members, contract) = ((1..=members).map(member).collect(), Contract::default());
    TopologyDocument::initial(Topology::from_members("t", members, 8, contract).unwrap(), contract)
}

fn deliver(from: u16, message: MetaMessage, group: &mut MetaGroup, now: u64) {
    group.on_meta_message(NodeId(from), message, MonotonicMs(now), &mut Ready::default());
}

/// A joining member receives the topology but not the change that adds it. It must be able to
/// continue that change as leader.
#[test]
fn joining_member_learns_the_change_that_adds_it() {
    let first = initial_document(3);
    let change = plan(&first, &[TopologyOp::Add(member(4))]).unwrap();
    let second = first.next_version(Some(change), first.placements()).unwrap();
    let received = TopologyDocument::initial(second.topology.clone(), second.contract);
    let mut group =
        MetaGroup::new(NodeId(4), PersistentState::joining(&received), TIMING, 1, MonotonicMs(0))
            .unwrap();
    let log = PersistentState::initial(&second).log;
    let body = RaftRpc::InstallSnapshot { snapshot: log.snapshot().clone(), round: 1 };
    deliver(1, MetaMessage::Raft(Message { term: Term(1), body }), &mut group, 1);
    assert_eq!(group.document(), &second);
}

/// The former leader still responds, but waiting for it to lead would never end.
#[test]
fn amnesiac_does_not_wait_for_former_leader() {
    let persisted = PersistentState::initial(&initial_document(3));
    let mut group =
        MetaGroup::new(NodeId(2), persisted.clone(), TIMING, 1, MonotonicMs(0)).unwrap();
    let prev = persisted.log.last();
    let body = RaftRpc::Append { prev, entries: vec![], committed: prev.index, round: 1 };
    deliver(1, MetaMessage::Raft(Message { term: Term(1), body }), &mut group, 1);
    assert_eq!(group.leader(), Some(NodeId(1)));
    let entry = LogEntry { term: Term(1), payload: EntryPayload::Noop };
    let log = RaftLog::new(persisted.log.snapshot().clone(), [entry]);
    for now in (0..20).map(|beat| beat * TIMING.heartbeat_ms) {
        let past =
            RecoveryStatus { term: Term(1), last: log.last(), epoch: Epoch(1), has_amnesia: false };
        deliver(1, MetaMessage::Recovery(past), &mut group, now);
        group.on_time(MonotonicMs(now), &mut Ready::default());
    }
    deliver(1, MetaMessage::LogCopy(log.clone()), &mut group, 1_000);
    assert_eq!(group.persistent_state().log, log);
}

/// An operator abandoned members that were only partitioned and kept committing.
#[test]
fn abandon_wins_when_abandoned_members_return() {
    let mut scenario = Scenario::begin(None).expect("they agree");
    let (leader, [alone, other]) = (scenario.leader, scenario.others);
    let lost = BTreeSet::from([leader, other]);
    let abandon = |group: &mut MetaGroup, now, out: &mut Ready| group.abandon(&lost, now, out);
    let refused = |group: &mut MetaGroup, now: MonotonicMs, out: &mut Ready| {
        assert!(abandon(group, now, out).is_err(), "there is a leader");
    };
    scenario.world.drive(alone, refused).unwrap();
    scenario.world.isolate(alone);
    scenario.world.run_for(2_000).unwrap();
    scenario.set_weight(leader, 2).unwrap();
    let done = |group: &mut MetaGroup, now: MonotonicMs, out: &mut Ready| {
        abandon(group, now, out).expect("there is no leader");
    };
    scenario.world.drive(alone, done).unwrap();
    scenario.world.run_for(1_000).unwrap();
    scenario.set_weight(alone, 3).unwrap();
    assert_eq!(scenario.end(), Ok(()));
    let newest = scenario.world.documents.values().next_back().unwrap();
    let members: Vec<_> =
        newest.topology.members().iter().map(|one| (one.node, one.weight)).collect();
    assert_eq!(members, [(alone, 3)]);
    assert!([leader, other].iter().all(|at| scenario.world.nodes[at].has_left));
}

/// Otherwise a member that fails within a heartbeat of the first start blocks all changes.
#[test]
fn new_cluster_forms_as_soon_as_its_members_are_linked() {
    let persisted = PersistentState::initial(&initial_document(3));
    let start = |id| MetaGroup::new(NodeId(id), persisted.clone(), TIMING, 1, MonotonicMs(0));
    let mut first = start(1).unwrap();
    for id in [2, 3] {
        assert!(first.has_amnesia());
        let mut out = Ready::default();
        start(id).unwrap().on_connected(NodeId(1), MonotonicMs(0), &mut out);
        out.messages.into_iter().for_each(|(_, message)| deliver(id, message, &mut first, 0));
    }
    assert!(!first.has_amnesia());
}
