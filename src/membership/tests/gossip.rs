//! Deterministic simulation of gossip clusters with message loss, delays, pauses and network
//! partitions.

use std::collections::BTreeMap;

use proptest::prelude::*;

use kvorum_base::id::NodeId;
use kvorum_base::time::{MonotonicMs, UnixMs};

use crate::gossip::{Effect, Gossip, MemberState, Options};
use crate::heartbeat::{GossipReport, Message};

use MemberState::{Alive, Confirmed, Left, Suspect};

/// The simulation's random number generator, separate from those of the state machines.
struct XorShift(u64);

impl XorShift {
    fn below(&mut self, sides: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % sides.max(1)
    }
}

struct InFlight {
    from: usize,
    to: usize,
    due: u64,
    message: Message,
}

struct SimNode {
    gossip: Gossip,
    running: bool,
    paused_until: u64,
    next_tick: u64,
    /// Messages that arrived while it was paused.
    waiting: Vec<(usize, Message)>,
    /// Milliseconds that its wall clock is ahead.
    skew: i64,
    changes: Vec<(u64, NodeId, MemberState)>,
    paused_ms: u64,
    clock_skewed: bool,
    sent_in_tick_max: usize,
}

struct Simulation {
    now: u64,
    rng: XorShift,
    nodes: Vec<SimNode>,
    in_flight: Vec<InFlight>,
    /// Messages lost per thousand.
    loss: u64,
    /// The maximum message delay in milliseconds.
    delay: u64,
    /// The maximum lateness of a tick in milliseconds.
    jitter: u64,
    /// The cut directions: (from, to).
    cut: Vec<(usize, usize)>,
    sent: u64,
    size_max: usize,
}

const WALL: i64 = 1_700_000_000_000;

fn node(at: usize) -> NodeId {
    NodeId(at as u16 + 1)
}

impl Simulation {
    fn new(count: usize, seed: u64) -> Simulation {
        let mut sim = Simulation {
            now: 1_000_000,
            rng: XorShift(seed.wrapping_mul(0x9E37_79B9) | 1),
            nodes: Vec::new(),
            in_flight: Vec::new(),
            loss: 0,
            delay: 5,
            jitter: 0,
            cut: Vec::new(),
            sent: 0,
            size_max: 0,
        };
        for at in 0..count {
            let member = sim.new_node(at, count, 7);
            sim.nodes.push(member);
        }
        sim
    }

    fn new_node(&mut self, at: usize, count: usize, generation: u64) -> SimNode {
        let members: Vec<NodeId> = (0..count).map(node).collect();
        let (now, seed) = (MonotonicMs(self.now), self.rng.below(u64::MAX));
        let gossip = Gossip::new(Options::default(), node(at), generation, &members, now, seed);
        SimNode {
            gossip,
            running: true,
            paused_until: 0,
            next_tick: self.now + self.rng.below(50),
            waiting: Vec::new(),
            skew: 0,
            changes: Vec::new(),
            paused_ms: 0,
            clock_skewed: false,
            sent_in_tick_max: 0,
        }
    }

    fn restart(&mut self, at: usize, generation: u64) {
        let skew = self.nodes[at].skew;
        let count = self.nodes.len();
        self.nodes[at] = SimNode { skew, ..self.new_node(at, count, generation) };
    }

    fn run(&mut self, ms: u64) {
        let end = self.now + ms;
        while self.now < end {
            self.now += 1;
            self.deliver();
            for at in 0..self.nodes.len() {
                self.tick(at);
            }
        }
    }

    fn deliver(&mut self) {
        let due: Vec<InFlight> = {
            let now = self.now;
            let (due, later) = self.in_flight.drain(..).partition(|packet| packet.due <= now);
            self.in_flight = later;
            due
        };
        for packet in due {
            if self.cut.contains(&(packet.from, packet.to)) || !self.nodes[packet.to].running {
                continue;
            }
            if self.nodes[packet.to].paused_until > self.now {
                // The kernel's buffer for a paused process is bounded.
                if self.nodes[packet.to].waiting.len() < 100 {
                    self.nodes[packet.to].waiting.push((packet.from, packet.message));
                }
                continue;
            }
            self.receive(packet.to, packet.from, &packet.message);
        }
    }

    fn wall(&self, at: usize) -> UnixMs {
        UnixMs((WALL + self.now as i64 + self.nodes[at].skew) as u64)
    }

    fn receive(&mut self, to: usize, from: usize, message: &Message) {
        let (wall, mut out) = (self.wall(to), Vec::new());
        let now = MonotonicMs(self.now);
        self.nodes[to].gossip.on_message(node(from), message, now, wall, &mut out);
        self.apply_effects(to, out);
    }

    fn tick(&mut self, at: usize) {
        let member = &mut self.nodes[at];
        if !member.running || member.paused_until > self.now || member.next_tick > self.now {
            return;
        }
        for (from, message) in std::mem::take(&mut member.waiting) {
            self.receive(at, from, &message);
        }
        let (wall, late) = (self.wall(at), self.rng.below(self.jitter + 1));
        let member = &mut self.nodes[at];
        member.next_tick = self.now + 50 + late;
        let own = GossipReport { counting: true, ..GossipReport::default() };
        let mut out = Vec::new();
        member.gossip.on_tick(MonotonicMs(self.now), wall, &own, &mut out);
        self.apply_effects(at, out);
    }

    fn apply_effects(&mut self, at: usize, out: Vec<Effect>) {
        let sends = out.iter().filter(|effect| matches!(effect, Effect::Send { .. })).count();
        self.nodes[at].sent_in_tick_max = self.nodes[at].sent_in_tick_max.max(sends);
        for effect in out {
            match effect {
                Effect::Send { to, message } => {
                    self.sent += 1;
                    let mut bytes = Vec::new();
                    message.encode(&mut bytes);
                    self.size_max = self.size_max.max(bytes.len());
                    if self.rng.below(1_000) >= self.loss {
                        let message = Message::decode(&bytes).expect("own bytes");
                        let due = self.now + 1 + self.rng.below(self.delay);
                        let to = usize::from(to.0) - 1;
                        self.in_flight.push(InFlight { from: at, to, due, message });
                    }
                }
                Effect::Changed { node, state } => {
                    let now = self.now;
                    self.nodes[at].changes.push((now, node, state));
                }
                Effect::ClockSkew { is_skewed } => self.nodes[at].clock_skewed = is_skewed,
                Effect::TimeChanged(_) => {}
                Effect::ResumedAfterPause { ms } => self.nodes[at].paused_ms += ms,
            }
        }
    }

    fn state(&self, at: usize, of: usize) -> MemberState {
        self.nodes[at].gossip.state(node(of)).expect("a member")
    }

    /// When each node in `by` first saw `of` in `state`, in milliseconds after `since`.
    fn seen(&self, by: &[usize], of: usize, state: MemberState, since: u64) -> Vec<Option<u64>> {
        let first = |&at: &usize| {
            let mut changes = self.nodes[at].changes.iter();
            let change = changes
                .find(|change| change.0 >= since && change.1 == node(of) && change.2 == state);
            change.map(|change| change.0 - since)
        };
        by.iter().map(first).collect()
    }

    fn suspicions(&self) -> usize {
        self.nodes.iter().map(|member| member.changes.len()).sum()
    }

    fn cut_both(&mut self, here: &[usize], there: &[usize]) {
        for &a in here {
            for &b in there {
                self.cut.extend([(a, b), (b, a)]);
            }
        }
    }
}

#[test]
fn healthy_cluster_has_no_suspicion_and_constant_round_cost() {
    for count in [1, 2, 3, 5, 6, 12, 20] {
        let mut sim = Simulation::new(count, count as u64);
        sim.run(20_000);
        assert_eq!(sim.suspicions(), 0, "{count} nodes");
        let most = if count <= 6 { count.saturating_sub(1) } else { 4 };
        assert!(sim.nodes.iter().all(|member| member.sent_in_tick_max <= most));
        let a_round = sim.sent as f64 / (count as f64 * 100.0);
        let expected = if count <= 6 { count as f64 - 1.0 } else { 3.0 };
        assert!((a_round - expected).abs() <= expected * 0.03, "{count} nodes: {a_round}");
        assert!(sim.size_max < 1_400);
    }
}

#[test]
fn a_dead_member_is_confirmed_within_two_seconds() {
    let mut all = Vec::new();
    for seed in 0..60 {
        let count = [2, 3, 5][seed as usize % 3];
        let mut sim = Simulation::new(count, seed);
        (sim.loss, sim.delay, sim.jitter) = (10, 60, 60);
        sim.run(10_000 + seed * 37);
        sim.nodes[0].running = false;
        let dead = sim.now;
        sim.run(4_000);
        let by: Vec<usize> = (1..count).collect();
        for seen in sim.seen(&by, 0, Confirmed, dead) {
            all.push(seen.expect("confirmed by every node"));
        }
        for &at in &by {
            for other in by.iter().filter(|&&other| other != at) {
                assert_eq!(sim.state(at, *other), Alive);
            }
        }
    }
    all.sort_unstable();
    let (median, last) = (all[all.len() / 2], all[all.len() - 1]);
    assert!(median < 1_600 && last < 2_600, "median {median} ms, at most {last} ms");
}

#[test]
fn rumours_speed_up_detection_in_a_large_cluster() {
    let mut all = Vec::new();
    for seed in 0..6 {
        let mut sim = Simulation::new(20, seed);
        (sim.loss, sim.delay) = (10, 30);
        sim.run(10_000);
        assert_eq!(sim.suspicions(), 0, "seed {seed}");
        sim.nodes[3].running = false;
        let dead = sim.now;
        sim.run(8_000);
        let by: Vec<usize> = (0..20).filter(|&at| at != 3).collect();
        all.extend(sim.seen(&by, 3, Confirmed, dead).iter().map(|seen| seen.expect("all do")));
    }
    all.sort_unstable();
    assert!(all[all.len() / 2] < 3_000, "median {} ms", all[all.len() / 2]);
}

/// At that size, news of each member is rare and always reaches some nodes late.
#[test]
fn no_live_member_of_a_hundred_is_declared_dead() {
    let mut sim = Simulation::new(100, 5);
    sim.run(15_000);
    for member in &sim.nodes {
        let declared_dead = member.changes.iter().find(|(_, _, state)| *state == Confirmed);
        assert_eq!(declared_dead, None);
    }
}

#[test]
fn overload_causes_no_false_confirmation() {
    for seed in 0..10 {
        let mut sim = Simulation::new(5, seed);
        // Ticks are late by up to 0.3 s, messages by up to 0.2 s, and a tenth are lost.
        (sim.loss, sim.delay, sim.jitter) = (100, 200, 300);
        sim.run(60_000);
        let confirmed = sim.nodes.iter().flat_map(|member| &member.changes);
        let confirmed = confirmed.filter(|change| change.2 == Confirmed).count();
        assert_eq!(confirmed, 0, "seed {seed}");
        assert!(sim.suspicions() <= 2, "seed {seed}: {}", sim.suspicions());
    }
}

#[test]
fn paused_node_does_not_suspect_the_others() {
    for seed in 0..20 {
        let mut sim = Simulation::new(5, seed);
        sim.run(5_000);
        let sleeps = 300 + seed * 500;
        sim.nodes[2].paused_until = sim.now + sleeps;
        sim.run(sleeps + 5_000);
        assert_eq!(sim.nodes[2].changes, [], "seed {seed}");
        // It reports having been declared dead exactly if it was.
        let suspected =
            |at: &usize| sim.nodes[*at].changes.iter().any(|change| change.1 == node(2));
        let declared_dead = [0, 1, 3, 4].iter().any(suspected);
        assert_eq!(
            sim.nodes[2].paused_ms > 0,
            declared_dead,
            "{sleeps}: {}",
            sim.nodes[2].paused_ms
        );
        assert!(declared_dead || sleeps < 1_500);
        assert!(!sim.nodes[2].clock_skewed);
        for at in [0, 1, 3, 4] {
            assert_eq!(sim.state(at, 2), Alive);
            let of_others = sim.nodes[at].changes.iter().filter(|change| change.1 != node(2));
            assert_eq!(of_others.count(), 0);
        }
    }
}

#[test]
fn partition_is_detected_on_both_sides_and_heals() {
    for (here, there) in [(vec![0], vec![1, 2]), (vec![0, 1], vec![2, 3, 4]), (vec![0], vec![1])] {
        let mut sim = Simulation::new(here.len() + there.len(), 5);
        sim.run(5_000);
        sim.cut_both(&here, &there);
        sim.run(4_000);
        for &a in &here {
            for &b in &there {
                assert_eq!((sim.state(a, b), sim.state(b, a)), (Confirmed, Confirmed));
            }
            assert!(here.iter().filter(|&&b| b != a).all(|&b| sim.state(a, b) == Alive));
        }
        sim.run(30_000);
        sim.cut.clear();
        sim.run(1_500);
        for a in 0..sim.nodes.len() {
            for b in (0..sim.nodes.len()).filter(|&b| b != a) {
                assert_eq!(sim.state(a, b), Alive);
            }
        }
    }
}

#[test]
fn member_of_another_region_is_confirmed_only_by_its_neighbours() {
    let mut sim = Simulation::new(7, 8);
    for (at, member) in sim.nodes.iter_mut().enumerate() {
        member.gossip.set_regions(|other| u8::from((other < node(5)) != (at < 5)));
    }
    sim.run(5_000);
    sim.cut_both(&[0, 1, 2, 3, 4], &[6]);
    sim.run(10_000);
    assert_eq!(sim.state(0, 6), Suspect);
    sim.cut_both(&[5], &[6]);
    sim.run(10_000);
    assert_eq!(sim.state(0, 6), Confirmed);
}

#[test]
fn one_broken_path_is_suspicion_and_never_confirmed() {
    let mut sim = Simulation::new(5, 8);
    sim.run(5_000);
    sim.cut.push((0, 1));
    sim.run(10_000);
    assert_eq!(sim.state(1, 0), Suspect);
    let view = sim.nodes[1].gossip.view(node(0), MonotonicMs(sim.now)).expect("a member");
    assert!(view.indirect_ms.is_some_and(|ms| ms < 1_000), "others hear it");
    assert!(view.phi > 8.0);
    for at in [0, 2, 3, 4] {
        assert_eq!(sim.nodes[at].changes, []);
    }
    sim.cut.clear();
    sim.run(1_000);
    assert_eq!(sim.state(1, 0), Alive);
}

#[test]
fn a_new_process_is_alive_at_once_even_if_its_clock_went_back() {
    for generation in [8, 3] {
        let mut sim = Simulation::new(3, 4);
        sim.run(5_000);
        sim.nodes[0].running = false;
        sim.run(3_000);
        assert_eq!(sim.state(1, 0), Confirmed);
        sim.restart(0, generation);
        sim.run(1_000);
        assert_eq!((sim.state(1, 0), sim.state(2, 0)), (Alive, Alive));
        assert!(sim.nodes[0].gossip.version().generation >= 8);
        assert_eq!(sim.nodes[0].changes, []);
    }
}

#[test]
fn rounds_after_a_goodbye_do_not_revoke_it() {
    let mut sim = Simulation::new(3, 4);
    sim.run(5_000);
    let (wall, mut out) = (sim.wall(0), Vec::new());
    sim.nodes[0].gossip.leave(wall, &mut out);
    sim.apply_effects(0, out);
    sim.run(1_000);
    sim.nodes[0].running = false;
    sim.run(20_000);
    assert_eq!((sim.state(1, 0), sim.state(2, 0)), (Left, Left));
}

#[test]
fn goodbye_spreads_by_rumour() {
    let mut sim = Simulation::new(3, 4);
    sim.run(5_000);
    sim.cut.push((0, 2));
    let (wall, mut out) = (sim.wall(0), Vec::new());
    sim.nodes[0].gossip.leave(wall, &mut out);
    sim.apply_effects(0, out);
    sim.nodes[0].running = false;
    sim.run(1_000);
    assert_eq!((sim.state(1, 0), sim.state(2, 0)), (Left, Left));
    sim.run(20_000);
    assert_eq!((sim.state(1, 0), sim.state(2, 0)), (Left, Left));
    sim.cut.clear();
    sim.restart(0, 8);
    sim.run(1_000);
    assert_eq!((sim.state(1, 0), sim.state(2, 0)), (Alive, Alive));
}

#[test]
fn refused_connection_plus_silence_confirms_without_witness() {
    let mut sim = Simulation::new(3, 4);
    sim.run(5_000);
    let mut out = Vec::new();
    let now = MonotonicMs(sim.now);
    sim.nodes[1].gossip.on_refused(node(0), now, &mut out);
    sim.apply_effects(1, out);
    sim.run(2_000);
    assert_eq!(sim.nodes[1].changes, [], "heartbeats arrive, so the address is wrong");
    sim.nodes[0].running = false;
    let dead = sim.now;
    sim.run(100);
    sim.nodes[2].gossip.on_refused(node(0), MonotonicMs(sim.now), &mut Vec::new());
    sim.nodes[2].gossip.on_reached(node(0));
    let mut out = Vec::new();
    let now = MonotonicMs(sim.now);
    sim.nodes[1].gossip.on_refused(node(0), now, &mut out);
    sim.apply_effects(1, out);
    sim.run(400);
    let seen = sim.seen(&[1], 0, Confirmed, dead)[0].expect("it is silent, too");
    assert!(seen <= 500, "{seen}");
    assert_eq!(sim.state(2, 0), Alive, "the other node has connected since");
}

#[test]
fn skewed_node_detects_its_own_skew() {
    let mut sim = Simulation::new(3, 4);
    sim.nodes[0].skew = -900;
    (sim.delay, sim.jitter) = (100, 100);
    sim.run(6_000);
    let off: Vec<bool> = sim.nodes.iter().map(|member| member.clock_skewed).collect();
    assert_eq!(off, [true, false, false]);
    let view = sim.nodes[1].gossip.view(node(0), MonotonicMs(sim.now)).expect("a member");
    assert!(
        view.clock_skewed && view.clock_offset_ms.is_some_and(|ms| (-1_100..=-800).contains(&ms))
    );
    sim.nodes[0].skew = 0;
    sim.run(6_000);
    assert!(!sim.nodes[0].clock_skewed);
}

#[test]
fn member_list_change_keeps_remaining_state() {
    let mut sim = Simulation::new(3, 4);
    sim.run(2_000);
    let now = MonotonicMs(sim.now);
    sim.nodes[0].gossip.set_members(&[node(0), node(1), node(5)], now);
    assert_eq!(sim.nodes[0].gossip.state(node(2)), None);
    assert_eq!(sim.nodes[0].gossip.state(node(5)), Some(Alive), "waited for");
    let view = sim.nodes[0].gossip.view(node(1), now).expect("stays");
    assert!(view.version.counter > 0);
}

#[derive(Clone, Debug)]
enum Fault {
    Run(u64),
    Pause(usize, u64),
    Kill(usize),
    Start(usize),
    Cut(usize, usize),
    Heal,
    Refuse(usize, usize),
    Lossy(u64),
}

fn fault() -> impl Strategy<Value = Fault> {
    prop_oneof![
        4 => (100u64..2_000).prop_map(Fault::Run),
        1 => (0usize..5, 100u64..3_000).prop_map(|(at, ms)| Fault::Pause(at, ms)),
        1 => (0usize..5).prop_map(Fault::Kill),
        1 => (0usize..5).prop_map(Fault::Start),
        2 => (0usize..5, 0usize..5).prop_map(|(from, to)| Fault::Cut(from, to)),
        1 => Just(Fault::Heal),
        1 => (0usize..5, 0usize..5).prop_map(|(at, of)| Fault::Refuse(at, of)),
        1 => (0u64..600).prop_map(Fault::Lossy),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    /// After any faults have ended, every running node sees exactly the running nodes as alive.
    #[test]
    fn views_converge_after_any_faults(
        seed in 1u64..1_000_000,
        faults in proptest::collection::vec(fault(), 0..25),
    ) {
        let mut sim = Simulation::new(5, seed);
        let mut generations: BTreeMap<usize, u64> = BTreeMap::new();
        for fault in faults {
            match fault {
                Fault::Run(ms) => sim.run(ms),
                Fault::Pause(at, ms) => sim.nodes[at].paused_until = sim.now + ms,
                Fault::Kill(at) => sim.nodes[at].running = false,
                Fault::Start(at) => {
                    if !sim.nodes[at].running {
                        let generation = generations.entry(at).or_insert(7);
                        *generation += 1;
                        let generation = *generation;
                        sim.restart(at, generation);
                    }
                }
                Fault::Cut(from, to) => sim.cut.push((from, to)),
                Fault::Heal => sim.cut.clear(),
                Fault::Refuse(at, of) => {
                    if sim.nodes[at].running && at != of {
                        let (now, mut out) = (MonotonicMs(sim.now), Vec::new());
                        sim.nodes[at].gossip.on_refused(node(of), now, &mut out);
                        sim.apply_effects(at, out);
                    }
                }
                Fault::Lossy(share) => sim.loss = share,
            }
        }
        sim.cut.clear();
        sim.loss = 0;
        sim.run(20_000);
        for a in (0..5).filter(|&a| sim.nodes[a].running) {
            for b in (0..5).filter(|&b| b != a) {
                let expected = if sim.nodes[b].running { Alive } else { Confirmed };
                prop_assert_eq!(sim.state(a, b), expected, "{} of {}", a, b);
            }
        }
    }
}
