//! What clusters of many nodes cost, worked out by the planner and the gossip themselves, without
//! processes.
//!
//! Run by `scripts/scale.sh`, which says more.

use std::collections::BTreeMap;
use std::env;
use std::time::Instant;

use kvorum::base::id::NodeId;
use kvorum::base::time::{MonotonicMs, UnixMs};
use kvorum::membership::gossip::{Effect, Gossip, MemberState, Options};
use kvorum::membership::heartbeat::{GossipReport, Message};
use kvorum::membership::usage::MemberUsage;
use kvorum::ring::contract::Contract;
use kvorum::ring::member::Member;
use kvorum::ring::planner::{Assignment, plan};
use kvorum::ring::topology::{MEMBERS_MAX, Topology};

const COPIES: usize = 3;

/// How long a message is on its way.
const WAY_MS: u64 = 1;

/// How long the gossip runs before anything happens, and then until everybody must know.
const QUIET_MS: u64 = 20_000;

const SOON_MS: u64 = 60_000;

fn members(count: usize) -> Vec<Member> {
    let ids = 1..=count as u16;
    ids.map(|id| Member::new(NodeId(id), format!("10.0.{}.{}", id >> 8, id & 255), 6379)).collect()
}

/// As many vnodes as a cluster of this size should be made with.
fn vnodes_of(nodes: usize) -> u16 {
    (nodes * 10).next_power_of_two().clamp(256, 4_096) as u16
}

fn spread(plan: &Assignment, members: &[Member]) -> (usize, usize) {
    let loads = members.iter().map(|member| plan.load(member.node));
    (loads.clone().min().unwrap_or(0), loads.max().unwrap_or(0))
}

/// Bytes of the document. Members beyond those that one may have would each take as many as the
/// last one.
fn topology_size(nodes: usize, vnodes: u16) -> usize {
    let size = |nodes| {
        let topology = Topology::from_members("scale", members(nodes), vnodes, Contract::default());
        let mut bytes = Vec::new();
        topology.expect("so many may be members").encode(&mut bytes);
        bytes.len()
    };
    match nodes.checked_sub(MEMBERS_MAX) {
        None | Some(0) => size(nodes),
        Some(more) => {
            let most = size(MEMBERS_MAX);
            most + more * (most - size(MEMBERS_MAX - 1))
        }
    }
}

fn print_plans(sizes: &[usize]) {
    println!(
        "| nodes | vnodes | copies a node | topology | one joins: copies that move | least possible | one leaves | least possible | to plan |"
    );
    println!("|--:|--:|--:|--:|--:|--:|--:|--:|--:|");
    for &nodes in sizes {
        let (vnodes, all) = (vnodes_of(nodes), members(nodes + 1));
        let before = plan(&all[..nodes], vnodes, COPIES, None);
        let began = Instant::now();
        let joined = plan(&all, vnodes, COPIES, Some(&before));
        let took = began.elapsed();
        let left = plan(&all[1..nodes], vnodes, COPIES, Some(&before));
        let (least, most) = spread(&before, &all[..nodes]);
        let size = format!("{:.0} KB", topology_size(nodes, vnodes) as f64 / 1_000.0);
        println!(
            "| {nodes} | {vnodes} | {least} to {most} | {size} | {} | {} | {} | {} | {:.2} s |",
            joined.moves_from(&before),
            usize::from(vnodes) * COPIES / (nodes + 1),
            left.moves_from(&before),
            before.load(all[0].node),
            took.as_secs_f64(),
        );
    }
}

/// A cluster's gossip: machines, a clock, and what is on its way.
struct World {
    now: u64,
    nodes: Vec<Gossip>,
    epochs: Vec<u64>,
    on_way: BTreeMap<u64, Vec<(usize, usize, Message)>>,
    sent: u64,
    /// Members that were taken for dead.
    given_up: Vec<(usize, NodeId)>,
    dead: Option<usize>,
}

impl World {
    fn new(count: usize) -> World {
        let ids: Vec<NodeId> = (1..=count as u16).map(NodeId).collect();
        let node = |id: &NodeId| {
            Gossip::new(Options::default(), *id, 1, &ids, MonotonicMs(0), u64::from(id.0) * 7_919)
        };
        World {
            now: 0,
            nodes: ids.iter().map(node).collect(),
            epochs: vec![1; count],
            on_way: BTreeMap::new(),
            sent: 0,
            given_up: Vec::new(),
            dead: None,
        }
    }

    fn carry_out(&mut self, at: usize, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Send { to, message } => {
                    let mut bytes = Vec::new();
                    message.encode(&mut bytes);
                    self.sent += bytes.len() as u64;
                    let to = usize::from(to.0) - 1;
                    self.on_way.entry(self.now + WAY_MS).or_default().push((at, to, message));
                }
                Effect::Changed { node, state: MemberState::Confirmed } => {
                    self.given_up.push((at, node));
                }
                _ => {}
            }
        }
    }

    /// Lets time pass until `is_over`, or for so long; how long that took.
    fn run(&mut self, most_ms: u64, is_over: impl Fn(&World) -> bool) -> Option<u64> {
        let begun = self.now;
        while self.now < begun + most_ms {
            let (moment, wall) = (MonotonicMs(self.now), UnixMs(1_700_000_000_000 + self.now));
            for (from, to, message) in self.on_way.remove(&self.now).unwrap_or_default() {
                if self.dead == Some(to) {
                    continue;
                }
                // Who hears of a later topology asks for it.
                self.epochs[to] = self.epochs[to].max(message.own.epoch);
                let mut out = Vec::new();
                let from = NodeId(from as u16 + 1);
                self.nodes[to].on_message(from, &message, moment, wall, &mut out);
                self.carry_out(to, out);
            }
            let tick = Options::default().tick_ms;
            for at in 0..self.nodes.len() {
                // Nobody's clock ticks with another's.
                if self.dead == Some(at) || self.now % tick != at as u64 % tick {
                    continue;
                }
                let fullness = Some(MemberUsage::default());
                let own = GossipReport {
                    counting: true,
                    epoch: self.epochs[at],
                    fullness,
                    ..GossipReport::default()
                };
                let mut out = Vec::new();
                self.nodes[at].on_tick(moment, wall, &own, &mut out);
                self.carry_out(at, out);
            }
            self.now += 1;
            if is_over(self) {
                return Some(self.now - begun);
            }
        }
        None
    }
}

fn print_gossip(sizes: &[usize]) {
    println!(
        "\n| nodes | gossip a node sends | a new topology is known to all after | a dead node is given up by all after | taken for dead wrongly |"
    );
    println!("|--:|--:|--:|--:|--:|");
    for &nodes in sizes {
        let mut world = World::new(nodes);
        world.run(QUIET_MS, |_| false);
        let rate = world.sent as f64 / nodes as f64 / (QUIET_MS as f64 / 1_000.0);
        world.epochs[0] = 2;
        let told = world.run(SOON_MS, |world| world.epochs.iter().all(|&epoch| epoch == 2));
        let wrong = world.given_up.len();
        let dead = nodes - 1;
        world.dead = Some(dead);
        let gone = NodeId(nodes as u16);
        let knows = |node: &Gossip| node.state(gone) == Some(MemberState::Confirmed);
        let given_up = world.run(SOON_MS, |world| world.nodes[..dead].iter().all(knows));
        let wrong = wrong + world.given_up.iter().filter(|(_, node)| *node != gone).count();
        let seconds = |ms: Option<u64>| {
            ms.map_or("never".to_owned(), |ms| format!("{:.1} s", ms as f64 / 1_000.0))
        };
        println!(
            "| {nodes} | {:.1} KB/s | {} | {} | {wrong} |",
            rate / 1_000.0,
            seconds(told),
            seconds(given_up)
        );
    }
}

fn main() {
    let sizes: Vec<usize> =
        env::args().skip(1).map(|size| size.parse().expect("a number of nodes")).collect();
    print_plans(&sizes);
    print_gossip(&sizes);
}
