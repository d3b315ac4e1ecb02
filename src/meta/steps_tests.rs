//! Whole changes in one thread, from one seed: members join, leave, replace others and are given up while clients
//! read and write through coordinators that lag behind, messages are lost, and one member dies.
//!
//! Judged are: no read misses a write that was completed, or that another read has answered, before it began; any two quorums in use for a vnode meet;
//! a change ends where it was to lead. Each rule is also taken away, and somebody must notice.

use std::collections::{BTreeMap, BTreeSet};
use std::slice;

use crate::base::chance::Chance;
use crate::base::id::{NodeId, VnodeId};
use crate::base::seed_tests::{is_replay, run_seeds};
use crate::ring::contract::{Contract, Level};
use crate::ring::member::Member;
use crate::ring::topology::{Epoch, Placement, Stage, Topology};

use super::deaths_tests::{Deaths, Role};
use super::document::{Document, Side};
use super::filling::Filling;
use super::steps::{Heard, Known, Rule, Steps, next, sources};
use super::wish::{Refused, Wish, plan};

const VNODES: u16 = 4;
const FAULTS: usize = 1_500;
const STEPS: usize = 6_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Mutant {
    None,
    /// The leader goes without it.
    Leader(Rule),
    /// Replicas take what an older row asks of them.
    Refusals,
    /// A new replica is content with one old one.
    PullOne,
    /// It takes from those that do not know the row.
    PullAny,
    /// What a read answers is held by enough of those only that it asks.
    HoldOne,
}

type Breach = String;

#[derive(Clone, Default)]
struct Node {
    epoch: Epoch,
    values: BTreeMap<VnodeId, u64>,
    filling: Filling,
    is_dead: bool,
}

struct Op {
    vnode: VnodeId,
    row: Placement,
    contract: Contract,
    /// What it writes; `None`: it reads.
    writes: Option<u64>,
    /// What was completed when it began.
    least: u64,
    left: Vec<NodeId>,
    answers: BTreeMap<NodeId, u64>,
    /// What a read will answer, once enough replicas hold it.
    returns: Option<u64>,
}

struct World {
    chance: Chance,
    mutant: Mutant,
    contract: Contract,
    versions: BTreeMap<Epoch, Document>,
    nodes: BTreeMap<NodeId, Node>,
    ops: Vec<Op>,
    completed: BTreeMap<VnodeId, u64>,
    writes: u64,
    /// Whether there were always enough members for the contract.
    is_large: bool,
    /// Whether somebody wants to see what happens.
    is_told: bool,
    seen: Seen,
    deaths: Deaths,
}

#[derive(Clone, Copy, Default, Debug)]
struct Seen {
    reads: u64,
    writes: u64,
    refused: u64,
    changes: u64,
    aborts: u64,
    steps: u64,
}

/// Who is read, by a row.
fn read_list(row: &Placement) -> &[NodeId] {
    if row.stage == Stage::BothReadNew { &row.pending } else { &row.replicas }
}

/// Of each of them a write needs W.
fn write_lists(row: &Placement) -> impl Iterator<Item = &[NodeId]> {
    [&row.replicas[..], &row.pending].into_iter().filter(|list| !list.is_empty())
}

fn member(id: u16) -> Member {
    Member::new(NodeId(id), "h", id)
}

impl World {
    fn new(seed: u64, mutant: Mutant) -> World {
        let mut chance = Chance::new(seed);
        let contracts = [
            (3, 2, 2),
            (3, 1, 3),
            (3, 3, 1),
            (2, 2, 1),
            (2, 1, 2),
            (1, 1, 1),
            (3, 1, 2),
            // More than it takes: what a read answers need not be with W.
            (3, 3, 2),
            (3, 2, 3),
        ];
        let (n, r, w) = contracts[chance.place(contracts.len())];
        let contract = Contract::new(n, r, w).unwrap();
        let members: Vec<Member> = (1..=3 + chance.place(2) as u16).map(member).collect();
        let nodes = members.iter().map(|one| (one.node, Node::default())).collect();
        let topology = Topology::from_members("t", members, VNODES, contract).unwrap();
        let first = Document::founding(topology, contract);
        let mut world = World {
            chance,
            mutant,
            contract,
            versions: BTreeMap::from([(first.epoch(), first)]),
            nodes,
            ops: Vec::new(),
            completed: BTreeMap::new(),
            writes: 0,
            is_large: true,
            is_told: is_replay(),
            seen: Seen::default(),
            deaths: Deaths::default(),
        };
        world.nodes.keys().copied().collect::<Vec<_>>().into_iter().for_each(|at| world.learn(at));
        world
    }

    fn newest(&self) -> &Document {
        self.versions.values().next_back().expect("the first one")
    }

    fn add(&mut self, next: Document) {
        self.is_large &= next.topology.contract() == self.contract
            && next.rows().iter().all(|row| row.replicas.len() == self.contract.n());
        for member in next.topology.members() {
            self.nodes.entry(member.node).or_default();
        }
        if self.is_told {
            let lost = next.change.as_ref().map(|change| &change.lost);
            println!("{:?}: lost {lost:?}", next.epoch());
            for (vnode, row) in (0..).map(VnodeId).zip(next.rows()) {
                println!(
                    "  {vnode:?} {:?} {:?} {:?} {:?}",
                    row.epoch, row.replicas, row.pending, row.stage
                );
            }
        }
        self.versions.insert(next.epoch(), next);
    }

    /// A member hears of the newest version.
    fn learn(&mut self, at: NodeId) {
        let newest = self.newest().clone();
        let node = self.nodes.get_mut(&at).expect("a node");
        if !node.is_dead && node.epoch < newest.epoch() {
            node.epoch = newest.epoch();
            node.filling.on_document(at, &newest);
            // Who holds a vnode no more drops it.
            let holds = |vnode: VnodeId| {
                let row = newest.topology.placement(vnode);
                row.replicas.contains(&at) || row.pending.contains(&at)
            };
            node.values.retain(|vnode, _| holds(*vnode));
            if self.is_told {
                println!("{at} learns {:?}, has {:?}", newest.epoch(), node.values);
            }
        }
    }

    fn any(&mut self) -> NodeId {
        let place = self.chance.place(self.nodes.len());
        *self.nodes.keys().nth(place).expect("a node")
    }

    /// What a member goes by.
    fn row_at(&self, at: NodeId, vnode: VnodeId) -> Option<&Placement> {
        Some(self.versions.get(&self.nodes[&at].epoch)?.topology.placement(vnode))
    }

    fn begin(&mut self) {
        let (at, vnode) = (self.any(), VnodeId(self.chance.place(VNODES.into()) as u16));
        let Some(row) = self.row_at(at, vnode).cloned().filter(|_| !self.nodes[&at].is_dead) else {
            return;
        };
        let writes = (self.chance.place(2) == 0).then(|| {
            self.writes += 1;
            self.writes
        });
        let asked: BTreeSet<NodeId> = match writes {
            Some(_) => write_lists(&row).flatten().copied().collect(),
            None => read_list(&row).iter().copied().collect(),
        };
        let mut left: Vec<NodeId> = asked.into_iter().collect();
        self.chance.shuffle(&mut left);
        let least = self.completed.get(&vnode).copied().unwrap_or_default();
        let (contract, answers) = (self.contract, BTreeMap::new());
        let returns = None;
        self.ops.push(Op { vnode, row, contract, writes, least, left, answers, returns });
    }

    /// One replica is reached by one request.
    fn go_on(&mut self) -> Result<(), Breach> {
        if self.ops.is_empty() {
            return Ok(());
        }
        let place = self.chance.place(self.ops.len());
        let Some(to) = self.ops[place].left.pop() else {
            self.ops.swap_remove(place);
            return Ok(());
        };
        let is_lost = self.chance.place(10) == 0 || self.nodes[&to].is_dead;
        let vnode = self.ops[place].vnode;
        let known = self.row_at(to, vnode).map_or(Epoch(0), |row| row.epoch);
        if is_lost {
            return Ok(());
        }
        if self.ops[place].row.epoch < known && self.mutant != Mutant::Refusals {
            self.seen.refused += 1;
            self.ops.swap_remove(place);
            return Ok(());
        }
        let held = self.nodes.get_mut(&to).expect("a node").values.entry(vnode).or_default();
        let op = &mut self.ops[place];
        *held = (*held).max(op.writes.or(op.returns).unwrap_or_default());
        op.answers.insert(to, *held);
        let answered =
            |list: &[NodeId]| list.iter().filter(|at| op.answers.contains_key(at)).count();
        match op.writes {
            Some(value) => {
                let is_held =
                    |list: &[NodeId]| answered(list) >= op.contract.capped(list.len()).w();
                if write_lists(&op.row).all(is_held) {
                    if self.is_told {
                        println!("{vnode:?}: {value} written by {:?} {:?}", op.row, op.answers);
                    }
                    let completed = self.completed.entry(vnode).or_default();
                    *completed = value.max(*completed);
                    self.seen.writes += 1;
                    self.ops.swap_remove(place);
                }
            }
            None => {
                let list = read_list(&op.row);
                let contract = op.contract.capped(list.len());
                if answered(list) < contract.r() {
                    return Ok(());
                }
                let seen = op.answers.values().copied().max().unwrap_or_default();
                let seen = *op.returns.get_or_insert(seen);
                let holds = |list: &[NodeId]| {
                    let holders = list.iter().filter(|at| op.answers.get(at) >= Some(&seen));
                    let contract = op.contract.capped(list.len());
                    holders.count() > contract.n() - contract.r()
                };
                let is_strict = self.contract.level() == Level::Quorum;
                let is_judged = |list: &&[NodeId]| {
                    self.mutant != Mutant::HoldOne || *list == read_list(&op.row)
                };
                if is_strict && !write_lists(&op.row).filter(is_judged).all(holds) {
                    if op.left.is_empty() {
                        let lacks = |at: &&NodeId| op.answers.get(at) < Some(&seen);
                        let left: BTreeSet<NodeId> =
                            write_lists(&op.row).flatten().filter(lacks).copied().collect();
                        op.left = left.into_iter().collect();
                        self.chance.shuffle(&mut op.left);
                    }
                    return Ok(());
                }
                let (row, least) = (op.row.clone(), op.least);
                if self.is_told {
                    println!(
                        "{vnode:?}: {seen} read by {row:?} {:?}, {least} complete",
                        op.answers
                    );
                }
                self.seen.reads += 1;
                self.ops.swap_remove(place);
                let is_sure = self.copies() > 1 || !self.nodes.values().any(|node| node.is_dead);
                let promises = self.contract.level() == Level::Quorum && is_sure;
                if is_strict {
                    let completed = self.completed.entry(vnode).or_default();
                    *completed = seen.max(*completed);
                }
                if promises && seen < least {
                    return Err(format!("a read by {row:?} saw {seen}, {least} was complete"));
                }
            }
        }
        Ok(())
    }

    /// A new replica takes what an old one holds.
    fn pull(&mut self) {
        let at = self.any();
        let node = &self.nodes[&at];
        let Some(document) = self.versions.get(&node.epoch).filter(|_| !node.is_dead) else {
            return;
        };
        let missing: Vec<_> = node.filling.missing(document).collect();
        if missing.is_empty() {
            return;
        }
        let (vnode, from, epoch) = missing[self.chance.place(missing.len())];
        let source = &self.nodes[&from];
        let knows = source.epoch >= epoch || self.mutant == Mutant::PullAny;
        if source.is_dead || !knows {
            return;
        }
        let value = source.values.get(&vnode).copied().unwrap_or_default();
        let node = self.nodes.get_mut(&at).expect("a node");
        let held = node.values.entry(vnode).or_default();
        *held = (*held).max(value);
        node.filling.on_taken(vnode, from, epoch);
        if self.is_told {
            println!("{at} takes {vnode:?} by {epoch:?} from {from}: {value}");
        }
    }

    fn known(&self) -> Known {
        let heard = |node: &Node| {
            let mut filled = node.filling.filled();
            if self.mutant == Mutant::PullOne {
                filled.extend(node.filling.begun());
            }
            Heard { epoch: node.epoch, filled, is_away: node.is_dead, ..Heard::default() }
        };
        self.nodes.iter().map(|(at, node)| (*at, heard(node))).collect()
    }

    /// The leader looks whether it can go on.
    fn lead(&mut self) {
        let known = self.known();
        let without = match self.mutant {
            Mutant::Leader(rule) => Some(rule),
            _ => None,
        };
        let steps = Steps { document: self.newest(), known: &known, moving_max: 2, without };
        if let Some(next) = steps.next() {
            self.seen.steps += 1;
            self.add(next);
        }
    }

    fn wish(&mut self) {
        let document = self.newest().clone();
        if document.change.is_some() && self.chance.place(8) != 0 {
            if self.chance.place(12) == 0 {
                self.seen.aborts += 1;
                self.add(document.aborted().expect("a change is under way"));
            }
            return;
        }
        let newcomer = member(1 + self.nodes.keys().map(|node| node.0).max().unwrap_or_default());
        if self.nodes.len() > 7 {
            return;
        }
        let members = document.topology.members();
        let node = members[self.chance.place(members.len())].node;
        let wish = match self.chance.place(4) {
            0 => Wish::Remove(node),
            1 => Wish::Replace(node, newcomer),
            2 => Wish::Weight(node, 1 + self.chance.place(4) as u32),
            _ => Wish::Add(newcomer),
        };
        if let Ok(change) = plan(&document, &[wish]) {
            self.seen.changes += 1;
            self.add(document.after(Some(change), document.rows()).expect("a sound change"));
        }
    }

    /// Any write that may still be completed meets any read that may.
    fn check_quorums(&self) -> Result<(), Breach> {
        if self.contract.level() != Level::Quorum {
            return Ok(());
        }
        let views: BTreeSet<Epoch> =
            self.nodes.values().filter(|node| !node.is_dead).map(|node| node.epoch).collect();
        for vnode in (0..VNODES).map(VnodeId) {
            let row = |epoch: &Epoch| {
                let document = self.versions.get(epoch)?;
                Some(document.topology.placement(vnode).clone())
            };
            let rows: Vec<Placement> = views.iter().filter_map(row).collect();
            for (write, read) in rows.iter().flat_map(|w| rows.iter().map(move |r| (w, r))) {
                if self.can_miss(vnode, write, read) {
                    return Err(format!("{vnode:?}: {read:?} may miss {write:?}"));
                }
            }
        }
        Ok(())
    }

    /// Whether a read may find R replicas none of which took part in a write that found its own.
    fn can_miss(&self, vnode: VnodeId, write: &Placement, read: &Placement) -> bool {
        let takes = |at: &&NodeId, row: &Placement| {
            let node = &self.nodes[*at];
            let known = self.row_at(**at, vnode).map_or(Epoch(0), |row| row.epoch);
            !node.is_dead && known <= row.epoch
        };
        let asked: Vec<NodeId> =
            read_list(read).iter().filter(|at| takes(at, read)).copied().collect();
        let r = self.contract.capped(read_list(read).len()).r();
        (0u32..1 << asked.len()).filter(|bits| bits.count_ones() as usize == r).any(|bits| {
            let reads = |at: &NodeId| {
                asked.iter().position(|one| one == at).is_some_and(|place| bits >> place & 1 == 1)
            };
            write_lists(write).all(|list| {
                let free = list.iter().filter(|at| takes(at, write) && !reads(at)).count();
                free >= self.contract.capped(list.len()).w()
            })
        })
    }

    fn run(&mut self) -> Result<(), Breach> {
        for step in 0..FAULTS {
            match self.chance.place(100) {
                0..8 => {
                    let at = self.any();
                    self.learn(at);
                }
                8..28 => self.begin(),
                28..78 => self.go_on()?,
                78..90 => self.pull(),
                90..97 => self.lead(),
                _ => self.wish(),
            }
            if step == FAULTS / 2 && self.chance.place(3) == 0 {
                self.die()?;
            }
            self.check_quorums()?;
        }
        self.end()
    }

    /// How many have what a client was told, at least. What a lost member held alone is gone.
    fn copies(&self) -> usize {
        self.contract.w().min(self.contract.n() - self.contract.r() + 1)
    }

    /// One member is lost for ever. What only it held is forgiven where there were too few others.
    fn die(&mut self) -> Result<(), Breach> {
        let at = self.any();
        self.nodes.get_mut(&at).expect("a node").is_dead = true;
        self.deaths.note(&self.newest().clone(), at, false);
        if self.is_told {
            println!("{at} dies with {:?}", self.nodes[&at].values);
        }
        let copies = self.copies();
        for (vnode, completed) in &mut self.completed {
            let alive = self.nodes.values().filter(|node| !node.is_dead);
            let held = alive.filter_map(|node| node.values.get(vnode)).copied().max();
            let held = held.unwrap_or_default();
            if held < *completed && copies > 1 && self.is_large {
                return Err(format!("{at} died, and with it {completed} of {vnode:?}"));
            }
            *completed = held.min(*completed);
            for op in self.ops.iter_mut().filter(|op| op.vnode == *vnode) {
                op.least = op.least.min(*completed);
            }
        }
        Ok(())
    }

    /// Nothing is lost any more, and who died is taken out.
    fn end(&mut self) -> Result<(), Breach> {
        let dead: Vec<NodeId> =
            self.nodes.iter().filter(|(_, node)| node.is_dead).map(|(at, _)| *at).collect();
        for node in &dead {
            if let Err(Refused::Nobody) = plan(self.newest(), &[Wish::Remove(*node)])
                && let Some(back) = self.newest().aborted()
            {
                self.add(back);
            }
            // Who is the last to hold anything can only be replaced.
            let newcomer = member(1 + self.nodes.keys().map(|node| node.0).max().unwrap_or(0));
            let wishes = [Wish::Remove(*node), Wish::Replace(*node, newcomer)];
            let change =
                wishes.iter().find_map(|wish| plan(self.newest(), slice::from_ref(wish)).ok());
            if let Some(change) = change {
                let next = self.newest().after(Some(change), self.newest().rows());
                self.add(next.expect("a sound change"));
            }
        }
        let goal = self.newest().change.as_ref().map(|change| change.to.clone());
        for _ in 0..STEPS {
            if self.newest().change.is_none() {
                break;
            }
            match self.chance.place(4) {
                0 => self.lead(),
                1 => self.pull(),
                _ => {
                    let at = self.any();
                    self.learn(at);
                }
            }
            self.check_quorums()?;
        }
        match (goal, &self.newest().change) {
            (Some(goal), None) if Side::of(&self.newest().topology) != goal => {
                Err("the change ended elsewhere".to_owned())
            }
            (_, Some(_)) => Err(format!("the change does not end; {dead:?} are dead")),
            _ => Ok(()),
        }
    }
}

/// `scripts/sim.sh --of moves` runs more of them.
#[test]
fn members_come_and_go_and_no_read_is_stale() {
    let (mut all, mut deaths) = (Seen::default(), Deaths::default());
    let are_many = run_seeds("meta::steps_tests::members_come_and_go", 100, |seed| {
        let mut world = World::new(seed, Mutant::None);
        let ended = world.run().map_err(|breach| format!("{breach}, with {}", world.contract));
        let seen = world.seen;
        all.reads += seen.reads;
        all.writes += seen.writes;
        all.refused += seen.refused;
        all.changes += seen.changes;
        all.aborts += seen.aborts;
        all.steps += seen.steps;
        deaths.add(&world.deaths);
        ended
    });
    println!("sim: {all:?}, {deaths}");
    let is_rich = all.aborts > 0 && all.refused > 0 && all.steps > all.changes;
    let is_rich = is_rich && deaths.has_all(&[Role::Gives, Role::Takes]);
    assert!(is_rich || !are_many, "{all:?}, {deaths}");
}

#[test]
fn every_rule_of_a_move_is_needed() {
    let mutants = [
        Mutant::Leader(Rule::Filled),
        Mutant::Leader(Rule::FencedReads),
        Mutant::Leader(Rule::Back),
        Mutant::Refusals,
        Mutant::PullOne,
        Mutant::PullAny,
        Mutant::HoldOne,
    ];
    let mut unnoticed = Vec::new();
    for mutant in mutants {
        let found = (0..1_000).find_map(|seed| {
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

/// For every contract and length of a list: no write that was completed, and nothing that a read has answered, is
/// with others alone than those that a new replica takes the vnode over from.
#[test]
fn what_was_told_to_anybody_is_taken_over() {
    let all = (1..=5).flat_map(|n| (1..=n).flat_map(move |r| (1..=n).map(move |w| (n, r, w))));
    for (contract, copies) in all
        .map(|(n, r, w)| Contract::new(n, r, w).unwrap())
        .flat_map(|contract| (1..=contract.n()).map(move |copies| (contract, copies)))
    {
        let (capped, sources) = (contract.capped(copies), sources(contract, copies));
        assert!(sources <= copies && sources + capped.w() > copies, "{contract}, {copies} copies");
        let held = copies - capped.r() + 1;
        assert!(sources + held > copies, "{contract}, {copies} copies");
    }
}

#[test]
fn nothing_moves_to_who_has_not_come() {
    let contract = Contract::new(3, 2, 2).unwrap();
    let members = (1..=3).map(member).collect();
    let topology = Topology::from_members("t", members, VNODES, contract).unwrap();
    let first = Document::founding(topology, contract);
    let change = plan(&first, &[Wish::Add(member(4))]).unwrap();
    let begun = first.after(Some(change), first.rows()).unwrap();
    let heard = |is_away| Heard { epoch: begun.epoch(), is_away, ..Heard::default() };
    let mut known: Known = (1..=3).map(|id| (NodeId(id), heard(false))).collect();
    assert_eq!(next(&begun, &known, 9), None);
    known.insert(NodeId(4), heard(true));
    assert_eq!(next(&begun, &known, 9), None);
    known.insert(NodeId(4), heard(false));
    let moves = next(&begun, &known, 9).expect("a step").rows();
    assert!(moves.iter().any(|row| row.pending.contains(&NodeId(4))));
}

/// Of two replicas one leaves, and the other dies before it has the vnode alone. The last copy that is left is with who
/// leaves: it stays until another one has taken it over.
#[test]
fn the_last_living_copy_is_kept() {
    let contract = Contract::new(2, 1, 2).unwrap();
    let topology = Topology::from_members("t", vec![member(1), member(2)], 1, contract).unwrap();
    let first = Document::founding(topology, contract);
    let change = plan(&first, &[Wish::Remove(NodeId(1))]).unwrap();
    let row = Placement {
        pending: vec![NodeId(2)],
        stage: Stage::BothReadNew,
        ..first.rows()[0].clone()
    };
    let shrinks = first.after(Some(change), vec![row]).unwrap();
    let heard = |epoch, is_away| Heard { epoch, is_away, ..Heard::default() };
    let known = |epoch, is_away| {
        let known = [(1, false), (2, is_away), (3, false)];
        known.map(|(id, is_away)| (NodeId(id), heard(epoch, is_away))).into_iter().collect()
    };
    let there: Known = known(shrinks.epoch(), false);
    let alone = next(&shrinks, &there, 9).expect("n2 has it alone").rows()[0].clone();
    assert_eq!((alone.replicas, alone.stage), (vec![NodeId(2)], Stage::Stable));
    assert_eq!(next(&shrinks, &known(shrinks.epoch(), true), 9), None, "n2 may return");

    let other = plan(&shrinks, &[Wish::Replace(NodeId(2), member(3))]).unwrap();
    let mut document = shrinks.after(Some(other), shrinks.rows()).unwrap();
    let mut is_filled = false;
    while document.change.is_some() {
        let row = document.rows()[0].clone();
        assert!(row.names(NodeId(1)) || is_filled, "{row:?}");
        let mut known: Known = known(document.epoch(), true);
        if row.stage == Stage::BothReadOld {
            assert_eq!(row.pending, [NodeId(3)]);
            is_filled = true;
            known.get_mut(&NodeId(3)).unwrap().filled.insert((VnodeId(0), row.epoch));
        }
        document = next(&document, &known, 9).expect("it goes on");
    }
    assert_eq!(document.rows()[0].replicas, [NodeId(3)]);
}
