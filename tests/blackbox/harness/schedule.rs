//! Which faults a round has, and how they are injected.
//!
//! A round has up to four faults that overlap: one of the network, one of a process, one of the
//! clocks, and one membership change. At most one disk is lost per round, which W=2 must survive.
//! A round with a [`Degradation`] has short faults of the network and of the other processes.

use std::collections::BTreeSet;
use std::env;
use std::fmt;
use std::time::Duration;

use fastrand::Rng;
use rustix::process::Signal;

use crate::platform::{Cut, Edge, Instant, thread};

use super::bulk_load::BulkLoad;
use super::degradation::Degradation;
use super::nodes::Nodes;
use super::{WITHIN, damage, eventually, liveness, stalls};

/// How long clients write before the faults and after the heal. Like the duration of a fault these
/// are part of the schedule: nothing is assumed to be finished afterwards.
const LEAD_IN: Duration = Duration::from_millis(300);
const LEAD_OUT: Duration = Duration::from_millis(1_000);

/// Number of requests that must be acknowledged after the heal.
const SERVED_MIN: u64 = 100;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fault {
    /// One node is cut off from all others.
    Isolate,
    /// The nodes form two sides of about the same size.
    Halves,
    /// One node can send but not receive, or the other way round.
    OneWay,
    /// Two sides are cut off from each other, and one node reaches both.
    Bridge,
    /// One node is cut off and reconnected several times.
    Flap,
    /// No node reaches any other.
    Scatter,
    /// One node is cut off for longer than any request may wait.
    Outage,
    /// One region is cut off from the others.
    CutRegion,
    Kill,
    KillAll,
    KillRegion,
    /// A kill that also loses what was written but not synced.
    PowerCut,
    PowerCutAll,
    /// A wall clock is set hours ahead or back, and corrected at the end of the round.
    ClockJump,
    ClockJumpAll,
    /// The leader of a linear group is told to hand over.
    Transfer,
    Pause,
    /// A clean shutdown and a start.
    Restart,
    /// A restart with the build under test instead of the old one.
    Upgrade,
    /// After the last upgrade, all nodes begin to refuse plain links.
    RequireEncryption,
    /// A kill, and a start with an empty data directory.
    Wipe,
    Join,
    Remove,
    /// A node dies permanently and a new one replaces it.
    Replace,
    /// A member is down while the others write more than their memory holds.
    AwayDead,
    /// The same for a member that is cut off, and serves its own clients if it can.
    AwayCutOff,
    FullDisk,
    /// Some kinds of calls to one disk do not return.
    HungDisk,
    SlowDisk,
    SlowDisks,
    /// Lookups take seconds from now on, and a node restarts.
    SlowNames,
    /// Bits flip or sectors are lost in the files of one node.
    Damage,
}

use Fault::*;

pub(crate) const NETWORK: [Fault; 5] = [Isolate, Halves, OneWay, Bridge, Flap];
pub(crate) const PROCESS: [Fault; 4] = [Kill, KillAll, Pause, Restart];
pub(crate) const MEMBERSHIP: [Fault; 4] = [Wipe, Join, Remove, Replace];
pub(crate) const REGIONAL: [Fault; 2] = [CutRegion, KillRegion];
pub(crate) const POWER: [Fault; 2] = [PowerCut, PowerCutAll];
pub(crate) const CLOCK: [Fault; 2] = [ClockJump, ClockJumpAll];
pub(crate) const DEGRADATION: [Fault; 3] = [AwayDead, AwayCutOff, FullDisk];
pub(crate) const STALLS: [Fault; 4] = [SlowNames, SlowDisks, SlowDisk, HungDisk];

/// How long an [`Outage`] lasts.
pub(crate) const OUTAGE: Duration = Duration::from_secs(8);

impl Fault {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Isolate => "partition: one node",
            Halves => "partition: halves",
            OneWay => "partition: one-way",
            Bridge => "partition: bridge",
            Flap => "partition: flapping",
            Scatter => "partition: all apart",
            Outage => "partition: long",
            CutRegion => "partition: one region",
            PowerCut => "power cut",
            PowerCutAll => "power cut of all nodes",
            ClockJump => "clock jump",
            ClockJumpAll => "clock jump of all nodes",
            Transfer => "leadership transfer",
            Kill => "kill",
            KillAll => "kill of all nodes",
            KillRegion => "kill of a region",
            Pause => "pause",
            Restart => "restart",
            Upgrade => "upgrade",
            RequireEncryption => "required encryption",
            Wipe => "lost disk",
            Join => "join",
            Remove => "removal",
            Replace => "replacement",
            AwayDead => "member away: dead",
            AwayCutOff => "member away: cut off",
            FullDisk => "full disk",
            HungDisk => "stall: disk hangs",
            SlowDisk => "stall: slow disk",
            SlowDisks => "stall: all disks slow",
            SlowNames => "stall: slow name server",
            Damage => "damage",
        }
    }
}

/// The faults that remain of `kinds` without those that `FAULT_SKIP` names.
pub(crate) fn unskipped(kinds: &[Fault]) -> Vec<Fault> {
    let skipped = env::var("FAULT_SKIP").unwrap_or_default();
    let is_skipped = |fault: Fault| {
        skipped.split(',').any(|word| !word.is_empty() && fault.name().contains(word))
    };
    // Joins and removals alternate, so that the cluster keeps its size.
    let is_kept = |&fault: &Fault| match fault {
        Join | Remove => !is_skipped(Join) && !is_skipped(Remove),
        _ => !is_skipped(fault),
    };
    kinds.iter().copied().filter(is_kept).collect()
}

/// What the injection of faults needs to know about the system under test.
pub(crate) trait Observer {
    /// The node whose faults matter most: a coordinator or a leader.
    fn target(&self, nodes: &Nodes) -> Option<usize>;
    /// Number of requests that were acknowledged so far.
    fn acknowledged(&self) -> u64;
    /// The command that makes the target hand over.
    fn transfer_command(&self) -> String {
        "KV.LINEAR TRANSFER".to_owned()
    }
    fn bulk_load(&self) -> Option<&BulkLoad> {
        None
    }
    /// How many writes, and as many deletes, a member has acknowledged since an instant. `None` if
    /// it need not serve alone.
    fn lone_requests(&self, _: &Nodes, _member: usize, _since: Instant) -> Option<usize> {
        None
    }
    /// Waits until `count` more requests are acknowledged.
    fn await_requests(&self, nodes: &mut Nodes, count: u64) -> Result<(), String> {
        let before = self.acknowledged();
        nodes.await_state("clients are served", |_| match self.acknowledged() - before {
            served if served >= count => Ok(()),
            served => Err(format!("{served} requests were acknowledged")),
        })
    }
}

/// The rounds of one run.
#[derive(Debug)]
pub(crate) struct Schedule {
    /// The usual number of members.
    size: usize,
    kinds: Vec<Fault>,
    rng: Rng,
    rounds: usize,
    /// Main faults of the next rounds, so that each kind comes before any comes twice.
    deck: Vec<Fault>,
    /// How many rounds of faults must still be drawn.
    rounds_due: usize,
}

#[derive(Debug)]
pub(crate) struct Round {
    pub(crate) number: usize,
    pub(crate) seed: u64,
    /// The main fault, and perhaps others that overlap it.
    pub(crate) faults: Vec<Fault>,
    /// The node that joins in this round.
    joiner: Option<usize>,
    /// How far a clock jumps, if one does.
    clock_offset_s: i64,
}

impl Schedule {
    /// A schedule of faults of these `kinds`, which begins with those in `opening`.
    pub(crate) fn new(size: usize, kinds: Vec<Fault>, opening: &[Fault], seed: u64) -> Schedule {
        let deck = opening.iter().rev().copied().filter(|fault| kinds.contains(fault)).collect();
        Schedule {
            size,
            kinds,
            rng: Rng::with_seed(seed),
            rounds: 0,
            deck,
            rounds_due: opening.len(),
        }
    }

    /// The same, after rounds in which so many nodes join.
    pub(crate) fn growing_by(mut self, growth: usize) -> Schedule {
        self.deck.extend(vec![Join; growth]);
        Schedule { size: self.size + growth, rounds_due: self.rounds_due + growth, ..self }
    }

    /// Whether the run is incomplete, however long it has taken.
    pub(crate) fn must_continue(&self, nodes: &Nodes) -> bool {
        self.rounds_due > 0 || nodes.is_upgrading()
    }

    pub(crate) fn next_round(&mut self, nodes: &mut Nodes) -> Round {
        self.rounds += 1;
        let faults = match nodes.next_to_upgrade() {
            Some(_) => vec![Upgrade],
            None if nodes.is_upgrading() => {
                // The upgrade takes all the time of a run, which would leave none for these.
                let changes = MEMBERSHIP.into_iter().filter(|fault| self.kinds.contains(fault));
                let change = self.rng.choice(Vec::from_iter(changes));
                self.deck.extend(change);
                self.rounds_due += usize::from(change.is_some());
                vec![RequireEncryption]
            }
            None => self.draw_faults(nodes.ids().len()),
        };
        let joiner = matches!(faults[..], [Join | Replace, ..]).then(|| nodes.reserve());
        let clock_offset_s = self.rng.i64(3_600..36_000) * if self.rng.bool() { 1 } else { -1 };
        Round { number: self.rounds, seed: self.rng.u64(..), faults, joiner, clock_offset_s }
    }

    fn draw_faults(&mut self, members: usize) -> Vec<Fault> {
        self.rounds_due = self.rounds_due.saturating_sub(1);
        if self.deck.is_empty() {
            self.deck.clone_from(&self.kinds);
            self.rng.shuffle(&mut self.deck);
        }
        let main = match self.deck.pop() {
            None => return Vec::new(),
            Some(alone @ (Outage | SlowDisks)) => return vec![alone],
            Some(Join | Remove) if members > self.size => Remove,
            Some(Join | Remove) => Join,
            Some(other) => other,
        };
        let mut faults = vec![main];
        if !NETWORK.contains(&main) && main != CutRegion && self.rng.bool() {
            faults.extend(self.draw(&[&NETWORK[..], &[CutRegion]].concat()));
        }
        let stops_a_process =
            PROCESS.contains(&main) || POWER.contains(&main) || matches!(main, Wipe | KillRegion);
        if DEGRADATION.contains(&main) {
            faults.extend(self.draw(&PROCESS).filter(|_| self.rng.bool()));
        } else if !stops_a_process && self.rounds > 1 && self.rng.bool() {
            faults.extend(self.draw(&[Kill, Pause, Restart, PowerCut]));
        }
        if !CLOCK.contains(&main) && self.rng.u8(..5) == 0 {
            faults.extend(self.draw(&CLOCK));
        }
        faults
    }

    fn draw(&mut self, among: &[Fault]) -> Option<Fault> {
        let among: Vec<Fault> = among.iter().copied().filter(|f| self.kinds.contains(f)).collect();
        self.rng.choice(among)
    }
}

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.faults.is_empty() {
            return f.write_str("no fault");
        }
        f.write_str(&self.faults.iter().map(|fault| fault.name()).collect::<Vec<_>>().join(" + "))
    }
}

impl Round {
    /// Whether one node's data may be lost permanently. The removal of an unreachable member does
    /// not wait for it.
    pub(crate) fn loses_a_disk(&self) -> bool {
        matches!(self.faults[..], [Wipe | Remove | Replace | Damage, ..])
    }

    /// Whether the clock of a linear group may step forward, which shortens TTLs. It does when a
    /// majority of clocks jumps. It may also when one clock that was behind is corrected: with
    /// another replica down, that clock kept the group's from making up for an election.
    pub(crate) fn may_shorten_ttls(&self) -> bool {
        let is_held_back = self.clock_offset_s < 0 && self.faults.len() > 1;
        self.faults.contains(&ClockJumpAll) || self.faults.contains(&ClockJump) && is_held_back
    }

    pub(crate) fn has_stall(&self) -> bool {
        self.faults.iter().any(|fault| STALLS.contains(fault))
    }

    /// Begins the faults, lets them last, and heals them.
    pub(crate) fn inject(&self, nodes: &mut Nodes, observer: &dyn Observer) -> Result<(), String> {
        let mut rng = Rng::with_seed(self.seed);
        nodes.log(&format!("round {}: {self}", self.number));
        let mut running = nodes.ids();
        running.retain(|&id| Some(id) != self.joiner);
        thread::sleep(LEAD_IN);

        let (mut removal, mut down, mut paused, mut flapping) = (None, Vec::new(), None, None);
        let (mut skewed, mut degradation) = (Vec::new(), None);
        for (nth, &fault) in self.faults.iter().enumerate() {
            if nth > 0 {
                thread::sleep(Duration::from_millis(rng.u64(..1_500)));
            }
            let (any, prefers_target) = (running[rng.usize(..running.len())], rng.bool());
            let target = prefers_target.then(|| observer.target(nodes)).flatten();
            let node = target.filter(|id| running.contains(id)).unwrap_or(any);
            match fault {
                Isolate | Halves | OneWay | Bridge | Flap | Scatter | Outage | CutRegion => {
                    let edges = partition(fault, node, nodes, &mut rng);
                    let is_reset = fault != OneWay && rng.u8(..3) == 0;
                    let how = if is_reset { Cut::Reset } else { Cut::Stall };
                    nodes.log(&format!("{how:?} {edges:?}"));
                    nodes.cut(&edges, how);
                    flapping = (fault == Flap).then_some((edges, how));
                }
                Kill | Wipe => {
                    nodes.stop(node, Signal::KILL)?;
                    if fault == Wipe {
                        nodes.wipe(node);
                    }
                    down.push(node);
                }
                KillAll | KillRegion => {
                    down.clone_from(&running);
                    down.retain(|id| fault == KillAll || nodes.region_of(node).contains(id));
                    kill_together(nodes, &down)?;
                }
                PowerCut | PowerCutAll => {
                    down = if fault == PowerCut { vec![node] } else { running.clone() };
                    cut_power(nodes, &down, &mut rng.fork())?;
                }
                ClockJump | ClockJumpAll => {
                    skewed = if fault == ClockJump { vec![node] } else { nodes.ids() };
                    set_clocks(nodes, &skewed, self.clock_offset_s);
                }
                Transfer => {
                    nodes.log("transfer");
                    eventually("the leader hands over", WITHIN, || {
                        let leader = observer.target(nodes).ok_or("there is no leader")?;
                        nodes.request(leader, &observer.transfer_command())
                    })?;
                }
                Pause => {
                    nodes.signal(node, Signal::STOP);
                    paused = Some(node);
                }
                Restart => {
                    nodes.stop(node, Signal::TERM)?;
                    down.push(node);
                }
                Upgrade => {
                    let node = nodes.next_to_upgrade().expect("a node with the old build");
                    nodes.stop(node, Signal::TERM)?;
                    nodes.upgrade(node);
                    down.push(node);
                }
                AwayDead | AwayCutOff | FullDisk => {
                    let begun = Degradation::begin(fault, nodes, observer, &mut rng)?;
                    running.clone_from(&degradation.insert(begun).healthy);
                }
                HungDisk | SlowDisk | SlowDisks | SlowNames => {
                    // Clients that hang with a disk would hold up the report of a failure.
                    stalls::begin(fault, node, nodes, observer, &mut rng)
                        .inspect_err(|_| stalls::end(nodes))?;
                    running.retain(|&id| id != node);
                }
                Damage => damage::begin(nodes, node, &mut rng),
                RequireEncryption => nodes.require_encryption()?,
                Join => nodes.launch(self.joiner.expect("it was reserved"))?,
                Remove => {
                    // The regions keep their size.
                    let size = |id: &usize| (nodes.region_of(*id).len(), *id == node);
                    let node = running.iter().copied().max_by_key(size).expect("a member");
                    removal = Some((node, format!("REMOVE n{node}")));
                }
                Replace => {
                    nodes.stop(node, Signal::KILL)?;
                    running.retain(|&id| id != node);
                    let joiner = self.joiner.expect("it was reserved");
                    nodes.place_beside(joiner, node);
                    let joiner = nodes.member(joiner);
                    removal = Some((node, format!("REPLACE n{node} n{joiner}")));
                }
            }
            // After a single fault of one node, the others are a healthy majority.
            if nodes.conditions().is_some()
                && matches!(
                    self.faults[..],
                    [Isolate | Outage | Kill | Pause | Restart | PowerCut | Wipe]
                )
            {
                running.retain(|&id| id != node);
                liveness::check_writes(nodes, &running)?;
            }
            if let (Remove | Replace, Some((_, change))) = (fault, &removal) {
                let commit = || nodes.request(running[0], &format!("KV.CLUSTER COMMIT {change}"));
                eventually("the change begins", WITHIN, commit)?;
                nodes.log(change);
                self.joiner.map_or(Ok(()), |joiner| nodes.launch(joiner))?;
            }
        }

        // The duration ranges from less than failure detection takes to more than the timeout for a
        // broken link.
        match flapping {
            None if self.faults == [Outage] => thread::sleep(OUTAGE),
            None if degradation.is_some() && self.faults.len() == 1 => {}
            None => thread::sleep(Duration::from_millis(rng.u64(700..4_500))),
            Some((edges, how)) => (0..3).for_each(|_| {
                thread::sleep(Duration::from_millis(rng.u64(200..1_800)));
                nodes.heal();
                thread::sleep(Duration::from_millis(rng.u64(20..500)));
                nodes.cut(&edges, how);
            }),
        }

        // Half of the time, processes return while the partition lasts.
        if rng.bool() {
            nodes.log("heal");
            nodes.heal();
        }
        if self.has_stall() {
            stalls::end(nodes);
        }
        paused.into_iter().for_each(|node| nodes.signal(node, Signal::CONT));
        down.iter().try_for_each(|&node| nodes.launch(node))?;
        if self.faults.len() > 1 {
            thread::sleep(Duration::from_millis(rng.u64(..1_500)));
        }
        nodes.log("heal");
        nodes.heal();
        set_clocks(nodes, &skewed, 0);
        degradation.map_or(Ok(()), |degradation| degradation.end(nodes, observer))?;

        if let Some((leaver, change)) = removal {
            nodes.await_removal(leaver, &change)?;
        }
        nodes.await_ready()?;
        if self.faults.contains(&Damage) {
            damage::end(nodes)?;
        }
        if nodes.conditions().is_some() {
            liveness::check_writes(nodes, &nodes.ids())?;
        }
        observer.await_requests(nodes, SERVED_MIN)?;
        thread::sleep(LEAD_OUT);
        Ok(())
    }
}

/// Kills nodes so that none outlives another for long enough to notice.
fn kill_together(nodes: &mut Nodes, ids: &[usize]) -> Result<(), String> {
    ids.iter().for_each(|&id| nodes.signal(id, Signal::STOP));
    ids.iter().try_for_each(|&id| nodes.stop(id, Signal::KILL))
}

/// The disks first slow down, each by another amount. Otherwise a reply that overtakes a sync would
/// be ahead by too little to be caught.
fn cut_power(nodes: &mut Nodes, ids: &[usize], rng: &mut Rng) -> Result<(), String> {
    ids.iter().for_each(|&id| nodes.testbed.set_sync_delay_ms(id, rng.i64(5..250)));
    thread::sleep(Duration::from_millis(rng.u64(200..600)));
    kill_together(nodes, ids)?;
    ids.iter().for_each(|&id| nodes.cut_power(id, &mut rng.fork()));
    Ok(())
}

fn set_clocks(nodes: &mut Nodes, ids: &[usize], offset_s: i64) {
    for &id in ids {
        nodes.log(&format!("clock of n{id}, and so its log: {offset_s:+} s"));
        nodes.testbed.set_clock_offset_s(id, offset_s);
    }
}

/// The directions that a partition around `victim` cuts.
fn partition(fault: Fault, victim: usize, nodes: &Nodes, rng: &mut Rng) -> BTreeSet<Edge> {
    let (all, region) = (nodes.ids(), nodes.region_of(victim));
    if [Scatter, CutRegion].contains(&fault) {
        let edges = all.iter().flat_map(|&from| all.iter().map(move |&to| (from, to)));
        let is_cut = |(from, to): &Edge| match fault {
            Scatter => from != to,
            _ => region.contains(from) != region.contains(to),
        };
        return edges.filter(is_cut).collect();
    }
    let mut others: Vec<usize> = all.iter().copied().filter(|&id| id != victim).collect();
    rng.shuffle(&mut others);
    if fault == Bridge {
        others.pop();
    }
    let companions = if matches!(fault, Halves | Bridge) { (others.len() - 1) / 2 } else { 0 };
    let side: Vec<usize> = others.drain(..companions).chain([victim]).collect();
    let (outward, inward) = match fault {
        OneWay => rng.choice([(true, false), (false, true)]).expect("two choices"),
        _ => (true, true),
    };
    let pairs = side.iter().flat_map(|&near| others.iter().map(move |&far| (near, far)));
    let edges = pairs.flat_map(|(a, b)| [outward.then_some((a, b)), inward.then_some((b, a))]);
    edges.flatten().collect()
}
