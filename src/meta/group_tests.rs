//! Groups in one thread, from one seed: members crash, lose their disks, are cut off, join and leave while changes
//! are asked for.
//!
//! Judged are: there is one document of each epoch; nobody goes by an older one than he said; what was answered
//! with an epoch was decided; in the end all go by the same one, and no change is under way.
//!
//! Any number of disks may be lost, one after the other or nearly at once, as long as one is left that has the newest
//! topology, of a member that all others know. A disk may also be replaced by an older copy, which
//! the first handshake with a peer reveals.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::base::chance::Chance;
use crate::base::id::NodeId;
use crate::base::seed_tests::{is_replay, run_seeds};
use crate::base::time::Moment;
use crate::raft::log::{Entry, Log, Term, What};
use crate::raft::machine::Pace;
use crate::raft::message::{Body, Message};
use crate::ring::contract::Contract;
use crate::ring::member::Member;
use crate::ring::topology::{Epoch, Topology};

use super::deaths_tests::{Deaths, Role};
use super::document::Document;
use super::group::{Group, Out};
use super::kept::Kept;
use super::memory::{Past, Rule};
use super::wish::{Wish, plan};
use super::word::{Ask, Word};

#[path = "voters_tests.rs"]
mod voters;

const PACE: Pace = Pace { beat_ms: 50, patience_ms: 250 };
const STEP_MS: u64 = 5;
const FAULTS_MS: u64 = 15_000;

/// They know each other from the start; later ones join them.
const FOUNDERS: u16 = 3;

type Breach = String;

struct Node {
    group: Option<Group>,
    disk: Option<Kept>,
    /// What it has told others that it goes by.
    said: Epoch,
    /// What its folder says of who is a member.
    topology: Option<Arc<Topology>>,
    /// It was told that it is none any more.
    has_left: bool,
    /// A copy of its disk from an earlier incarnation.
    backup: Option<(Kept, Arc<Topology>)>,
    /// It runs on such a copy, and no peer has pointed that out yet.
    is_stale: bool,
}

struct World {
    chance: Chance,
    now: u64,
    without: Option<Rule>,
    first: Document,
    nodes: BTreeMap<NodeId, Node>,
    net: Vec<(u64, NodeId, NodeId, Vec<u8>)>,
    /// Pairs that cannot reach each other.
    cut: BTreeSet<(NodeId, NodeId)>,
    /// Members that do nothing; what they are told waits for them.
    frozen: BTreeSet<NodeId>,
    /// Members that never start again, and those of them that count as unreachable by now.
    dead: BTreeSet<NodeId>,
    away: BTreeSet<NodeId>,
    /// Whether a member that is found to run on an older copy becomes amnesiac.
    marks_copies: bool,
    restored: u64,
    faults_until: u64,
    is_traced: bool,
    documents: BTreeMap<Epoch, Document>,
    asked: u64,
    done: u64,
    wiped: u64,
    deaths: Deaths,
}

fn member(id: u16) -> Member {
    Member::new(NodeId(id), "h", id)
}

impl Node {
    fn new() -> Node {
        Node {
            group: None,
            disk: None,
            said: Epoch(0),
            topology: None,
            has_left: false,
            backup: None,
            is_stale: false,
        }
    }
}

impl World {
    fn new(seed: u64, without: Option<Rule>) -> World {
        World::of(FOUNDERS, seed, without)
    }

    fn of(founders: u16, seed: u64, without: Option<Rule>) -> World {
        let first = founding(founders);
        let node = |id| (NodeId(id), Node::new());
        World {
            chance: Chance::new(seed),
            now: 0,
            without,
            documents: BTreeMap::from([(first.epoch(), first.clone())]),
            first,
            nodes: (1..=founders).map(node).collect(),
            net: Vec::new(),
            cut: BTreeSet::new(),
            frozen: BTreeSet::new(),
            dead: BTreeSet::new(),
            away: BTreeSet::new(),
            marks_copies: true,
            restored: 0,
            faults_until: FAULTS_MS,
            is_traced: is_replay(),
            asked: 0,
            done: 0,
            wiped: 0,
            deaths: Deaths::default(),
        }
    }

    fn note(&self, what: impl FnOnce() -> String) {
        if self.is_traced {
            println!("{:>6} ms  {}", self.now, what());
        }
    }

    fn has_faults(&self) -> bool {
        self.now < self.faults_until
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.chance.draw() % bound
    }

    fn any(&mut self) -> NodeId {
        let place = self.chance.place(self.nodes.len());
        *self.nodes.keys().nth(place).expect("a node")
    }

    /// Starts a member; nobody else has a place in the cluster.
    fn start(&mut self, at: NodeId) -> Result<(), Breach> {
        self.frozen.remove(&at);
        let (seed, now) = (self.chance.draw(), Moment(self.now));
        if self.nodes[&at].has_left || self.dead.contains(&at) {
            return Ok(());
        }
        let on_disk = self.nodes[&at].topology.clone();
        let Some(topology) = on_disk.or_else(|| self.first_of(at)) else { return Ok(()) };
        let node = self.nodes.get_mut(&at).expect("a node");
        let is_founding = topology.epoch() == Epoch(1);
        let begin = if is_founding { Kept::founding } else { Kept::joining };
        let begun = || begin(&Document::founding((*topology).clone(), Contract::default()));
        let kept = node.disk.get_or_insert_with(begun).clone();
        node.topology = Some(topology.clone());
        node.said = node.said.max(topology.epoch());
        let mut group = Group::new(at, kept, PACE, seed, now).expect("a document");
        group.memory.without = self.without;
        group.on_topology(&topology);
        node.group = Some(group);
        self.note(|| format!("{at} starts by {:?}", topology.epoch()));
        self.tell(at, |group, now, out| group.on_adopted(topology.epoch(), now, out))
    }

    /// What a member begins with that has nothing on its disk. Founders work it out, others are told it by whomever
    /// they ask, and nothing of a change.
    fn first_of(&mut self, at: NodeId) -> Option<Arc<Topology>> {
        if self.first.topology.member(at).is_some() {
            return Some(Arc::new(self.first.topology.clone()));
        }
        let other = self.any();
        let told = self.nodes[&other].topology.clone().filter(|_| self.can_ask(at, other));
        told.filter(|told| told.member(at).is_some())
    }

    fn can_ask(&self, at: NodeId, other: NodeId) -> bool {
        let is_there = self.nodes[&other].group.is_some() && !self.frozen.contains(&other);
        is_there && !self.cut.contains(&(at.min(other), at.max(other)))
    }

    fn tell(
        &mut self,
        at: NodeId,
        what: impl FnOnce(&mut Group, Moment, &mut Out),
    ) -> Result<(), Breach> {
        let now = Moment(self.now);
        let crashes = self.has_faults() && self.below(3_000) == 0;
        let node = self.nodes.get_mut(&at).expect("a node");
        let Some(group) = &mut node.group else { return Ok(()) };
        let mut out = Out::default();
        what(group, now, &mut out);
        if crashes {
            if self.chance.place(2) == 0 && out.keeps {
                node.disk = Some(group.kept());
            }
            node.group = None;
            self.note(|| format!("{at} crashes"));
            return Ok(());
        }
        if out.keeps {
            node.disk = Some(group.kept());
        }
        if out.adopts {
            let document = group.document().clone();
            let (leader, is_blank) = (group.leader(), group.is_blank());
            let epoch = document.epoch();
            self.note(|| format!("{at} knows {epoch:?}, {leader:?} leads, blank: {is_blank}"));
            if *self.documents.entry(epoch).or_insert_with(|| document.clone()) != document {
                return Err(format!("{at} has another document of {epoch:?}"));
            }
        }
        for (to, word) in out.said {
            let delay = 1 + self.chance.draw() % 9;
            let is_lost = self.has_faults() && self.chance.place(20) == 0;
            if let Word::Heard(heard) = &word {
                let node = self.nodes.get_mut(&at).expect("a node");
                if heard.epoch < node.said {
                    return Err(format!("{at} went by {:?} before {:?}", node.said, heard.epoch));
                }
                node.said = heard.epoch;
            }
            if !is_lost {
                self.net.push((self.now + delay, at, to, word.to_bytes()));
            }
        }
        for (_, answer) in out.answers {
            if let Ok(epoch) = answer {
                self.done += 1;
                if !self.documents.contains_key(&epoch) {
                    return Err(format!("{epoch:?} was answered, and nobody knows it"));
                }
            }
        }
        if out.adopts && self.has_faults() && self.below(16) == 0 {
            return self.strike(at);
        }
        Ok(())
    }

    /// The worst moment: `at` alone is sure to know what was just decided when it is cut off, and another one that
    /// has helped to decide it loses its disk.
    fn strike(&mut self, at: NodeId) -> Result<(), Breach> {
        let group = self.nodes[&at].group.as_ref().expect("it has just spoken");
        let topology = Arc::new(group.document().topology.clone());
        if topology.member(at).is_some() {
            self.go_by(at, topology)?;
            self.isolate(at);
            let other = self.any();
            if other != at && self.is_known_without(other) {
                return self.restore(other);
            }
        }
        Ok(())
    }

    fn isolate(&mut self, at: NodeId) {
        self.note(|| format!("{at} is cut off"));
        let all: Vec<NodeId> = self.nodes.keys().copied().collect();
        self.cut.extend(all.into_iter().map(|other| (at.min(other), at.max(other))));
    }

    fn wipe(&mut self, at: NodeId) -> Result<(), Breach> {
        self.wiped += 1;
        self.note(|| format!("{at} loses its disk"));
        self.net.retain(|(_, from, ..)| *from != at);
        self.nodes.insert(at, Node::new());
        self.start(at)
    }

    fn back_up(&mut self, at: NodeId) {
        let node = self.nodes.get_mut(&at).expect("a node");
        node.backup = node.backup.take().or_else(|| node.disk.clone().zip(node.topology.clone()));
    }

    /// Starts `at` from its backup if it has one that a peer will recognise, else with an empty disk.
    fn restore(&mut self, at: NodeId) -> Result<(), Breach> {
        let newest = &self.documents.values().next_back().expect("the first one").topology;
        let ids = |of: &Topology| of.members().iter().map(|one| one.node).collect::<Vec<_>>();
        let needs_peers = |(kept, topology): &(Kept, Arc<Topology>)| {
            ids(topology) == ids(newest) && !kept.log.members().0.is_majority(|node| node == at)
        };
        let Some((kept, topology)) = self.nodes[&at].backup.clone().filter(needs_peers) else {
            return self.wipe(at);
        };
        self.restored += 1;
        self.note(|| format!("{at} gets an older copy of its disk"));
        self.net.retain(|(_, from, ..)| *from != at);
        let (disk, topology) = (Some(kept), Some(topology));
        self.nodes.insert(at, Node { disk, topology, is_stale: true, ..Node::new() });
        self.start(at)
    }

    /// The handshake before any message. Returns whether it revealed that `at` runs on an older copy.
    fn remind(&mut self, at: NodeId) -> Result<bool, Breach> {
        let node = self.nodes.get_mut(&at).expect("a node");
        if !(self.marks_copies && node.is_stale) {
            return Ok(false);
        }
        (node.disk, node.is_stale) = (node.disk.take().map(Kept::forgotten), false);
        self.net.retain(|(_, from, ..)| *from != at);
        self.start(at).map(|()| true)
    }

    /// A later topology is on its disk, and then it goes by that.
    fn go_by(&mut self, at: NodeId, topology: Arc<Topology>) -> Result<(), Breach> {
        let node = self.nodes.get_mut(&at).expect("a node");
        node.said = node.said.max(topology.epoch());
        node.topology = Some(topology.clone());
        self.note(|| format!("{at} goes by {:?}", topology.epoch()));
        self.tell(at, |group, now, out| {
            group.on_topology(&topology);
            group.on_adopted(topology.epoch(), now, out);
        })
    }

    fn step(&mut self) -> Result<(), Breach> {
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
                    reminded.extend(self.remind(at)?.then_some(at));
                }
            }
            if self.are_linked(from, to) && !reminded.contains(&from) {
                let word = Word::decode(&bytes).map_err(|why| why.to_string())?;
                self.tell(to, |group, now, out| group.on_word(from, word, now, out))?;
            }
        }
        let awake = self.nodes.keys().copied().filter(|at| !self.frozen.contains(at));
        for at in awake.collect::<Vec<_>>() {
            if !self.has_faults() && self.nodes[&at].group.is_none() {
                // Who was wanted again while it left begins anew.
                let newest = self.documents.values().next_back().expect("the first one");
                if self.nodes[&at].has_left && newest.topology.member(at).is_some() {
                    self.nodes.insert(at, Node::new());
                }
                self.start(at)?;
            }
            self.tell(at, |group, now, out| {
                if now >= group.deadline() {
                    group.on_time(now, out);
                }
            })?;
            if self.below(8) == 0 {
                self.live(at)?;
            }
        }
        if self.has_faults() {
            if self.below(60) == 0 {
                self.ask()?;
            }
            if self.below(100) == 0 {
                self.fail()?;
            }
        }
        Ok(())
    }

    fn pass(&mut self, ms: u64) -> Result<(), Breach> {
        let until = self.now + ms;
        while self.now < until {
            self.step()?;
            self.now += STEP_MS;
        }
        Ok(())
    }

    fn join(&mut self, one: NodeId, other: NodeId) {
        self.cut.remove(&(one.min(other), one.max(other)));
    }

    /// Whether they can reach each other, and take each other for members.
    fn are_linked(&self, one: NodeId, other: NodeId) -> bool {
        let knows = |at: NodeId, other| {
            let topology = self.nodes.get(&at).and_then(|node| node.topology.as_ref());
            topology.is_some_and(|own| own.member(other).is_some())
        };
        !self.cut.contains(&(one.min(other), one.max(other)))
            && knows(one, other)
            && knows(other, one)
    }

    /// The rest of the node: it goes by the newest that it hears of, and takes over what it lacks.
    fn live(&mut self, at: NodeId) -> Result<(), Breach> {
        let other = self.any();
        let Some(group) = &self.nodes[&at].group else { return Ok(()) };
        let decided = Some(Arc::new(group.document().topology.clone()));
        // Also who is none any more is told so.
        let told = self.nodes[&other].topology.clone().filter(|_| self.can_ask(at, other));
        let own = self.nodes[&at].topology.as_ref().map_or(Epoch(0), |own| own.epoch());
        let news = [decided, told].into_iter().flatten().max_by_key(|one| one.epoch());
        let news = news.filter(|news| news.epoch() > own);
        if let Some(news) = news {
            if news.member(at).is_none() {
                let node = self.nodes.get_mut(&at).expect("a node");
                (node.group, node.has_left) = (None, true);
                self.note(|| format!("{at} has left"));
                return Ok(());
            }
            self.go_by(at, news)?;
        }
        let Some(group) = &self.nodes[&at].group else { return Ok(()) };
        let knows = |from: &NodeId, epoch| self.nodes[from].said >= epoch;
        let taken = group.missing().filter(|(_, from, epoch)| knows(from, *epoch));
        let (taken, away): (Vec<_>, _) = (taken.collect(), self.away.clone());
        self.tell(at, |group, _, _| {
            group.on_away(away);
            taken.iter().for_each(|(vnode, from, epoch)| group.on_taken(*vnode, *from, *epoch));
            group.on_owing(false);
        })
    }

    fn ask(&mut self) -> Result<(), Breach> {
        self.asked += 1;
        let (at, number) = (self.any(), self.asked);
        let newest = self.documents.values().next_back().expect("the first one").clone();
        let members = newest.topology.members();
        let node = members[self.chance.place(members.len())].node;
        let ask = match self.below(8) {
            0 => Ask::Abort,
            1 | 2 if members.len() > 3 => Ask::Commit(vec![Wish::Remove(node)]),
            3 => Ask::Commit(vec![Wish::Weight(node, 1 + self.chance.place(3) as u32)]),
            _ => {
                // A new one, or one that had left and has an empty disk now.
                let is_new = |id: &NodeId| {
                    let is_unused = |node: &Node| node.has_left || node.topology.is_none();
                    newest.topology.member(*id).is_none()
                        && self.nodes.get(id).is_none_or(is_unused)
                };
                let Some(id) = (FOUNDERS + 1..=8).map(NodeId).find(is_new) else { return Ok(()) };
                self.net.retain(|(_, from, ..)| *from != id);
                self.nodes.insert(id, Node::new());
                Ask::Commit(vec![Wish::Add(member(id.0))])
            }
        };
        self.note(|| format!("{at} is asked: {ask:?}"));
        // What comes first when it wakes up may be this.
        self.frozen.remove(&at);
        self.tell(at, |group, now, out| group.ask(number, ask, now, out))
    }

    /// Who looks whether all is as it was asked for, and sees that it is not.
    fn ask_again(&mut self) -> Result<(), Breach> {
        let newest = self.documents.values().next_back().expect("the first one").clone();
        let node = newest.topology.members()[0].node;
        self.tell(node, |group, now, out| {
            if group.document() != &newest {
                let wish = Wish::Weight(node, 5 + newest.epoch().0 as u32);
                group.ask(u64::MAX, Ask::Commit(vec![wish]), now, out);
            }
        })
    }

    fn fail(&mut self) -> Result<(), Breach> {
        let at = self.any();
        match self.below(8) {
            0 => {
                if let Some(group) = self.nodes.get_mut(&at).expect("a node").group.take() {
                    let newest = self.documents.values().next_back().expect("the first one");
                    self.deaths.note(newest, at, group.leader() == Some(at));
                }
                self.back_up(at);
                self.note(|| format!("{at} ends"));
            }
            1..=4 if self.nodes[&at].group.is_none() => return self.start(at),
            1 | 2 => {
                self.frozen.insert(at);
                self.note(|| format!("{at} freezes"));
            }
            3 | 4 => {
                self.frozen.clear();
                self.note(|| "nobody is frozen any more".to_owned());
            }
            5 => {
                let other = self.any();
                self.cut.insert((at.min(other), at.max(other)));
                self.note(|| format!("{at} and {other} are cut from each other"));
            }
            6 => self.isolate(at),
            7 if self.below(3) == 0 => {
                self.cut.clear();
                self.note(|| "nobody is cut off any more".to_owned());
            }
            7 if self.is_known_without(at) => return self.restore(at),
            _ => {}
        }
        Ok(())
    }

    /// Whether the newest topology is on the disk of another one that all know, also who begins anew.
    fn is_known_without(&self, at: NodeId) -> bool {
        let newest = self.documents.keys().next_back();
        let knows = |(other, node): (&NodeId, &Node)| {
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

    fn run(&mut self) -> Result<(), Breach> {
        for id in 1..=FOUNDERS {
            self.start(NodeId(id))?;
        }
        self.pass(FAULTS_MS)?;
        self.cut.clear();
        self.frozen.clear();
        for second in 1..20 {
            self.pass(1_000)?;
            // What was asked last may still be on its way.
            if second > 2 && self.check_rest().is_ok() {
                return Ok(());
            }
            if second == 10 {
                self.ask_again()?;
            }
        }
        self.check_rest()
    }

    /// All go by the same version, and nothing is under way.
    fn check_rest(&self) -> Result<(), Breach> {
        let newest = self.documents.values().next_back().expect("the first one");
        if newest.change.is_some() {
            return Err(format!("a change does not end: {:?}\n{}", newest.epoch(), self.told()));
        }
        for member in newest.topology.members() {
            let group = self.nodes[&member.node].group.as_ref().expect("it runs");
            if group.document() != newest {
                let epochs = (group.document().epoch(), newest.epoch());
                let told = self.told();
                return Err(format!("{} is left behind: {epochs:?}\n{told}", member.node));
            }
        }
        Ok(())
    }

    /// How all members are, for who replays a seed.
    fn told(&self) -> String {
        let of = |(at, node): (&NodeId, &Node)| {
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
                group.is_blank(),
                group.awaited(),
                group.adopted(),
                decided.epoch(),
                decided.change.is_some(),
                group.missing().collect::<Vec<_>>(),
            )
        };
        self.nodes.iter().map(of).collect()
    }
}

/// `scripts/sim.sh --of members` runs more of them.
#[test]
fn there_is_one_document_whatever_fails() {
    let (mut epochs, mut done, mut wiped, mut deaths) = (0, 0, 0, Deaths::default());
    let mut restored = 0;
    let are_many = run_seeds("meta::group_tests::there_is_one_document", 60, |seed| {
        let mut world = World::new(seed, None);
        let ended = world.run().map_err(|breach| format!("{breach}, at {} ms", world.now));
        epochs += world.documents.len();
        wiped += world.wiped;
        restored += world.restored;
        done += world.done;
        deaths.add(&world.deaths);
        ended
    });
    println!(
        "sim: {epochs} versions, {done} changes, {wiped} disks lost, {restored} restored, {deaths}"
    );
    let is_rich = done > 20 && deaths.has_all(&[Role::Gives, Role::Takes, Role::Leads]);
    assert!(is_rich && restored > 0 || !are_many, "{done}, {restored}, {deaths}");
}

// ---- every rule is needed ------------------------------------------------------------------------------

/// Three members and no faults but those that are told.
struct Story {
    world: World,
    leader: NodeId,
    others: [NodeId; 2],
}

impl Story {
    fn begin(without: Option<Rule>) -> Result<Story, Breach> {
        let world = World { faults_until: 0, ..World::new(1, without) };
        let mut story = Story { world, leader: NodeId(0), others: [NodeId(0); 2] };
        for id in 1..=3 {
            story.world.start(NodeId(id))?;
        }
        story.world.pass(2_000)?;
        let leader = |node: &Node| node.group.as_ref().and_then(Group::leader);
        story.leader = story.world.nodes.values().find_map(leader).ok_or("nobody leads")?;
        let others: Vec<NodeId> = (1..=3).map(NodeId).filter(|at| *at != story.leader).collect();
        story.others = [others[0], others[1]];
        Ok(story)
    }

    fn wish(&mut self, at: NodeId, weight: u32) -> Result<(), Breach> {
        let wish = Ask::Commit(vec![Wish::Weight(at, weight)]);
        self.world.tell(at, |group, now, out| group.ask(1, wish, now, out))
    }

    /// All is well again, and all agree.
    fn end(&mut self) -> Result<(), Breach> {
        self.world.cut.clear();
        self.world.pass(20_000)?;
        self.world.check_rest()
    }
}

/// The second version is with the leader, who is cut off, and with one that loses its disk. The third member knows
/// nothing of it.
fn who_helped_to_decide_forgets(without: Option<Rule>) -> Result<(), Breach> {
    let mut story = Story::begin(without)?;
    let (leader, [helper, other]) = (story.leader, story.others);
    story.world.isolate(other);
    story.wish(leader, 2)?;
    story.world.pass(50)?;
    story.world.isolate(leader);
    story.world.wipe(helper)?;
    story.world.join(helper, other);
    story.world.pass(3_000)?;
    story.wish(other, 3)?;
    story.world.pass(1_000)?;
    story.end()
}

/// The leader freezes, and another one is elected. Who has voted for that one loses its disk, and follows the first
/// again when that wakes up.
fn who_voted_for_another_forgets(without: Option<Rule>) -> Result<(), Breach> {
    let mut story = Story::begin(without)?;
    let first = story.leader;
    story.world.isolate(first);
    story.world.frozen.insert(first);
    story.world.pass(2_000)?;
    let leader = |at: &NodeId| story.world.nodes[at].group.as_ref().and_then(Group::leader);
    let second = leader(&story.others[0]).ok_or("nobody leads")?;
    let voter = story.others.into_iter().find(|at| *at != second).ok_or("it follows itself")?;
    story.world.isolate(second);
    story.world.wipe(voter)?;
    story.world.join(first, voter);
    story.world.pass(20)?;
    story.world.frozen.clear();
    story.world.pass(STEP_MS)?;
    story.wish(first, 2)?;
    story.world.pass(60)?;
    story.world.isolate(first);
    story.world.join(second, voter);
    story.wish(second, 3)?;
    story.world.pass(50)?;
    story.end()
}

#[test]
fn every_rule_for_who_may_have_forgotten_is_needed() {
    type Told = fn(Option<Rule>) -> Result<(), Breach>;
    let stories: [(Rule, Told); 3] = [
        (Rule::Waits, who_helped_to_decide_forgets),
        (Rule::Everybody, who_helped_to_decide_forgets),
        (Rule::Counts, who_voted_for_another_forgets),
    ];
    for (rule, story) in stories {
        assert_eq!(story(None), Ok(()), "with {rule:?}");
        let breach = story(Some(rule)).expect_err("somebody notices that it is missing");
        assert!(breach.contains("another document"), "without {rule:?}: {breach}");
    }
}

// ---- what the seeds have found, as small as it gets ----------------------------------------------------

fn founding(members: u16) -> Document {
    let (members, contract) = ((1..=members).map(member).collect(), Contract::default());
    Document::founding(Topology::from_members("t", members, 8, contract).unwrap(), contract)
}

fn said(from: u16, word: Word, group: &mut Group, now: u64) {
    group.on_word(NodeId(from), word, Moment(now), &mut Out::default());
}

/// It is told the topology when it joins, and nothing of the change that lets it in. If it leads one day, it must go
/// on with that.
#[test]
fn who_joins_learns_of_the_change_that_lets_it_in() {
    let first = founding(3);
    let change = plan(&first, &[Wish::Add(member(4))]).unwrap();
    let second = first.after(Some(change), first.rows()).unwrap();
    let told = Document::founding(second.topology.clone(), second.contract);
    let mut group = Group::new(NodeId(4), Kept::joining(&told), PACE, 1, Moment(0)).unwrap();
    let log = Kept::founding(&second).log;
    let body = Body::Install { snapshot: log.snapshot().clone(), round: 1 };
    said(1, Word::Group(Message { term: Term(1), body }), &mut group, 1);
    assert_eq!(group.document(), &second);
}

/// It speaks, but leads no more: who waits for it would wait for ever.
#[test]
fn who_may_have_forgotten_does_not_wait_for_a_leader_that_was() {
    let kept = Kept::founding(&founding(3));
    let mut group = Group::new(NodeId(2), kept.clone(), PACE, 1, Moment(0)).unwrap();
    let before = kept.log.last();
    let body = Body::Append { before, entries: vec![], committed: before.index, round: 1 };
    said(1, Word::Group(Message { term: Term(1), body }), &mut group, 1);
    assert_eq!(group.leader(), Some(NodeId(1)));
    let entry = Entry { term: Term(1), what: What::Begun };
    let log = Log::new(kept.log.snapshot().clone(), [entry]);
    for now in (0..20).map(|beat| beat * PACE.beat_ms) {
        let past = Past { term: Term(1), last: log.last(), epoch: Epoch(1), is_blank: false };
        said(1, Word::Past(past), &mut group, now);
        group.on_time(Moment(now), &mut Out::default());
    }
    said(1, Word::Lent(log.clone()), &mut group, 1_000);
    assert_eq!(group.kept().log, log);
}

/// An operator has taken them for lost, but they were only cut off, and have gone on.
#[test]
fn who_goes_on_without_the_others_is_right_when_they_return() {
    let mut story = Story::begin(None).expect("they agree");
    let (leader, [alone, other]) = (story.leader, story.others);
    let lost = BTreeSet::from([leader, other]);
    let abandon = |group: &mut Group, now, out: &mut Out| group.abandon(&lost, now, out);
    let refused = |group: &mut Group, now: Moment, out: &mut Out| {
        assert!(abandon(group, now, out).is_err(), "there is a leader");
    };
    story.world.tell(alone, refused).unwrap();
    story.world.isolate(alone);
    story.world.pass(2_000).unwrap();
    story.wish(leader, 2).unwrap();
    let done = |group: &mut Group, now: Moment, out: &mut Out| {
        abandon(group, now, out).expect("nobody leads it");
    };
    story.world.tell(alone, done).unwrap();
    story.world.pass(1_000).unwrap();
    story.wish(alone, 3).unwrap();
    assert_eq!(story.end(), Ok(()));
    let newest = story.world.documents.values().next_back().unwrap();
    let members: Vec<_> =
        newest.topology.members().iter().map(|one| (one.node, one.weight)).collect();
    assert_eq!(members, [(alone, 3)]);
    assert!([leader, other].iter().all(|at| story.world.nodes[at].has_left));
}
