//! Which faults a round has, and how they are injected.
//!
//! A round has up to three faults that overlap: one of the network, one of a process, and one
//! membership change. At most one disk is lost per round, which W=2 must survive.

use std::collections::BTreeSet;
use std::fmt;
use std::thread::sleep;
use std::time::Duration;

use fastrand::Rng;
use rustix::process::Signal;

use super::ledger::Ledger;
use super::nodes::Nodes;
use super::proxy::{Cut, Edge};
use super::{Setup, WITHIN, eventually};

/// How long clients write before the faults and after the heal. Like the duration of a fault these
/// are part of the schedule: nothing is assumed to be finished afterwards.
const LEAD_IN: Duration = Duration::from_millis(300);
const LEAD_OUT: Duration = Duration::from_millis(1_000);

/// Number of requests that must be acknowledged after the heal.
const SERVED_MIN: u64 = 100;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fault {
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
    Kill,
    KillAll,
    Pause,
    /// A clean shutdown and a start.
    Restart,
    /// A restart with the build under test instead of the old one.
    Upgrade,
    /// A kill, and a start with an empty data directory.
    Wipe,
    Join,
    Remove,
    /// A node dies permanently and a new one replaces it.
    Replace,
}

use Fault::*;

const NETWORK: [Fault; 5] = [Isolate, Halves, OneWay, Bridge, Flap];
const PROCESS: [Fault; 4] = [Kill, KillAll, Pause, Restart];

impl Fault {
    pub(super) fn name(self) -> &'static str {
        match self {
            Isolate => "partition: one node",
            Halves => "partition: halves",
            OneWay => "partition: one-way",
            Bridge => "partition: bridge",
            Flap => "partition: flapping",
            Kill => "kill",
            KillAll => "kill of all nodes",
            Pause => "pause",
            Restart => "restart",
            Upgrade => "upgrade",
            Wipe => "lost disk",
            Join => "join",
            Remove => "removal",
            Replace => "replacement",
        }
    }
}

/// The rounds of one run.
#[derive(Debug)]
pub(super) struct Schedule {
    setup: Setup,
    rng: Rng,
    rounds: usize,
    /// Main faults of the next rounds, so that each kind comes before any comes twice.
    deck: Vec<Fault>,
}

#[derive(Debug)]
pub(super) struct Round {
    pub(super) number: usize,
    pub(super) seed: u64,
    /// The main fault, and perhaps others that overlap it.
    pub(super) faults: Vec<Fault>,
    /// The node that joins in this round.
    joiner: Option<usize>,
}

impl Schedule {
    pub(super) fn new(setup: Setup, seed: u64) -> Schedule {
        // Every run begins with the commonest partition.
        let deck = vec![Isolate];
        Schedule { setup, rng: Rng::with_seed(seed), rounds: 0, deck }
    }

    /// Whether the run is incomplete, however long it has taken.
    pub(super) fn must_continue(&self, nodes: &Nodes) -> bool {
        self.rounds < 2 || nodes.next_to_upgrade().is_some()
    }

    pub(super) fn next_round(&mut self, nodes: &mut Nodes) -> Round {
        self.rounds += 1;
        let faults = match nodes.next_to_upgrade() {
            Some(_) => vec![Upgrade],
            None => self.draw_faults(nodes.ids().len()),
        };
        let joiner = matches!(faults[0], Join | Replace).then(|| nodes.reserve());
        Round { number: self.rounds, seed: self.rng.u64(..), faults, joiner }
    }

    fn draw_faults(&mut self, members: usize) -> Vec<Fault> {
        if self.deck.is_empty() {
            self.deck = [&NETWORK[..], &PROCESS, &[Wipe, Join, Remove, Replace]].concat();
            self.rng.shuffle(&mut self.deck);
        }
        let main = match self.deck.pop().expect("the deck was filled") {
            Join | Remove if members > self.setup.nodes => Remove,
            Join | Remove => Join,
            other => other,
        };
        let mut faults = vec![main];
        if !NETWORK.contains(&main) && self.rng.bool() {
            faults.extend(self.rng.choice(NETWORK));
        }
        if !PROCESS.contains(&main) && main != Wipe && self.rounds > 1 && self.rng.bool() {
            faults.extend(self.rng.choice([Kill, Pause, Restart]));
        }
        faults
    }
}

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.faults.iter().map(|fault| fault.name()).collect::<Vec<_>>().join(" + "))
    }
}

impl Round {
    /// Whether one node's data may be lost permanently. The removal of an unreachable member does
    /// not wait for it.
    pub(super) fn loses_a_disk(&self) -> bool {
        matches!(self.faults[0], Wipe | Remove | Replace)
    }

    /// Begins the faults, lets them last, and heals them.
    pub(super) fn inject(&self, nodes: &mut Nodes, ledger: &Ledger) -> Result<(), String> {
        let mut rng = Rng::with_seed(self.seed);
        nodes.log(&format!("round {}: {self}", self.number));
        let mut running = nodes.ids();
        running.retain(|&id| Some(id) != self.joiner);
        let coordinator = nodes.coordinator(&ledger.key(0, "set"));
        // Faults of a coordinator matter most.
        let victim = |rng: &mut Rng, running: &[usize]| {
            let (any, prefers_coordinator) = (running[rng.usize(..running.len())], rng.bool());
            coordinator.filter(|id| prefers_coordinator && running.contains(id)).unwrap_or(any)
        };
        sleep(LEAD_IN);

        let (mut removal, mut down, mut paused, mut flapping) = (None, Vec::new(), None, None);
        for (nth, &fault) in self.faults.iter().enumerate() {
            if nth > 0 {
                sleep(Duration::from_millis(rng.u64(..1_500)));
            }
            let node = victim(&mut rng, &running);
            match fault {
                Isolate | Halves | OneWay | Bridge | Flap => {
                    let edges = partition(fault, node, &nodes.ids(), &mut rng);
                    let is_reset = fault != OneWay && rng.u8(..3) == 0;
                    let how = if is_reset { Cut::Reset } else { Cut::Stall };
                    nodes.log(&format!("{how:?} {edges:?}"));
                    nodes.network.cut(&edges, how);
                    flapping = (fault == Flap).then_some((edges, how));
                }
                Kill | Wipe => {
                    nodes.stop(node, Signal::KILL)?;
                    if fault == Wipe {
                        nodes.wipe(node);
                    }
                    down.push(node);
                }
                KillAll => {
                    running.iter().for_each(|&id| nodes.signal(id, Signal::STOP));
                    running.iter().try_for_each(|&id| nodes.stop(id, Signal::KILL))?;
                    down.clone_from(&running);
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
                Join => nodes.launch(self.joiner.expect("it was reserved"))?,
                Remove => removal = Some((node, format!("REMOVE n{node}"))),
                Replace => {
                    nodes.stop(node, Signal::KILL)?;
                    running.retain(|&id| id != node);
                    let joiner = nodes.member(self.joiner.expect("it was reserved"));
                    removal = Some((node, format!("REPLACE n{node} n{joiner}")));
                }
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
            None => sleep(Duration::from_millis(rng.u64(700..4_500))),
            Some((edges, how)) => (0..3).for_each(|_| {
                sleep(Duration::from_millis(rng.u64(200..1_800)));
                nodes.network.heal();
                sleep(Duration::from_millis(rng.u64(20..500)));
                nodes.network.cut(&edges, how);
            }),
        }

        // Half of the time, processes return while the partition lasts.
        if rng.bool() {
            nodes.log("heal");
            nodes.network.heal();
        }
        paused.into_iter().for_each(|node| nodes.signal(node, Signal::CONT));
        down.iter().try_for_each(|&node| nodes.launch(node))?;
        if self.faults.len() > 1 {
            sleep(Duration::from_millis(rng.u64(..1_500)));
        }
        nodes.log("heal");
        nodes.network.heal();

        if let Some((leaver, change)) = removal {
            nodes.await_removal(leaver, &change)?;
        }
        nodes.await_ready()?;
        let before = ledger.counts().acknowledged;
        eventually("clients are served again", WITHIN, || match ledger.counts() {
            counts if counts.acknowledged >= before + SERVED_MIN => Ok(()),
            counts => Err(format!("{counts:?}")),
        })?;
        sleep(LEAD_OUT);
        Ok(())
    }
}

/// The directions that a partition around `victim` cuts.
fn partition(fault: Fault, victim: usize, all: &[usize], rng: &mut Rng) -> BTreeSet<Edge> {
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
