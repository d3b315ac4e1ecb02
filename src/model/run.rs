//! A simulation run: its nodes, network, clients, clock and event queue.
//!
//! Invariant: events take no time, and simultaneous events run in the order in which they were
//! scheduled. Every fault schedules its own end, so a run becomes quiescent by itself. When the
//! queue is empty, the cluster must have fully recovered.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use crate::base::id::VnodeId;
use crate::base::rng::SplitMix64;
use crate::membership::peer_state::PeerStateMachine;
use crate::peer::stream_receiver::BackgroundMerge;

use super::faults::Fault;
use super::frame::{Handshake, KeyRecord};
use super::history::{EventCounts, RunHistory};
use super::mutants::Mutant;
use super::net::Network;
use super::node::SimNode;
use super::oracle::WriteSet;
use super::plan::{Focus, KEYS, RunPlan, SimPlacement, placement_for};
use super::workload::SimClient;

/// A run that is not quiescent after this many events never will be.
const EVENTS_MAX: u64 = 400_000;

/// When the clients start. The cluster has formed by then.
pub(super) const WARMUP_MS: u64 = 150;

/// A timer that a process has set for itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Timer {
    WriteTimeout(u64),
    ForwardTimeout(u64),
    Hedge(u64),
    /// Retry a check of a large entry.
    RetryCheck(u64),
    OperationTimeout(u64),
    /// The wait for the initial handshakes is over.
    HandshakeTimeout,
    Sync,
    /// Check whether a GC watermark can rise.
    Watermarks,
    /// Run a hinted handoff tick.
    Handoff,
    /// A background merge of a peer's write finishes.
    BackgroundMerge {
        peer: usize,
        apart: BackgroundMerge,
    },
    /// Write the WAL buffer. Only a mutant delays that.
    WriteOut,
    /// The stall timeout of an exchange, by its peer and number.
    ExchangeStall {
        peer: usize,
        number: u32,
    },
    /// A busy vnode may be free again.
    RetryExchanges,
    /// A departed peer's absence timeout may have expired.
    AbsenceTimeout,
    /// There may be more backlog to resend.
    Pump {
        peer: usize,
    },
    /// A disconnected peer's reconnect timeout has expired.
    PeerTick {
        peer: usize,
    },
    /// Try to connect to a lost peer, to see whether it refuses.
    ProbeRefused {
        peer: usize,
    },
}

/// An event in the simulation's queue.
#[derive(Clone, Debug)]
pub(super) enum Event {
    NextRequest {
        client: usize,
    },
    /// The next frame in flight arrives.
    Deliver {
        from: usize,
        to: usize,
    },
    LinkUp {
        node: usize,
        peer: usize,
        link: u32,
        handshake: Handshake,
    },
    LinkLost {
        node: usize,
        peer: usize,
        link: u32,
    },
    /// `to` has received nothing from `from` for its link timeout.
    LinkTimeout {
        from: usize,
        to: usize,
        link: u32,
    },
    Connect {
        a: usize,
        b: usize,
    },
    Timer {
        node: usize,
        process: u32,
        timer: Timer,
    },
    Fault(Fault),
    Start {
        node: usize,
    },
    Heal {
        cuts: Vec<(usize, usize)>,
    },
    Resume {
        node: usize,
    },
    /// A duplicate of a record arrives late.
    Stale {
        to: usize,
        record: KeyRecord,
    },
}

#[derive(Debug)]
struct ScheduledEvent {
    at: u64,
    sequence: u64,
    event: Event,
}

impl PartialEq for ScheduledEvent {
    fn eq(&self, other: &ScheduledEvent) -> bool {
        (self.at, self.sequence) == (other.at, other.sequence)
    }
}

impl Eq for ScheduledEvent {}

impl PartialOrd for ScheduledEvent {
    fn partial_cmp(&self, other: &ScheduledEvent) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ScheduledEvent {
    fn cmp(&self, other: &ScheduledEvent) -> std::cmp::Ordering {
        (self.at, self.sequence).cmp(&(other.at, other.sequence))
    }
}

/// The result of a run.
#[derive(Clone, Debug, Default)]
pub(super) struct RunReport {
    /// The first invariant violation, if any.
    pub(super) violation: Option<String>,
    pub(super) trace: Vec<String>,
    pub(super) events: u64,
    pub(super) requests: u64,
    pub(super) counts: EventCounts,
}

/// The complete state of one simulation run.
#[derive(Debug)]
pub(super) struct Simulation {
    pub(super) plan: RunPlan,
    pub(super) placement: &'static SimPlacement,
    pub(super) rng: SplitMix64,
    pub(super) now: u64,
    sequence: u64,
    queue: BinaryHeap<Reverse<ScheduledEvent>>,
    pub(super) nodes: Vec<SimNode>,
    pub(super) net: Network,
    pub(super) clients: Vec<SimClient>,
    pub(super) history: RunHistory,
    /// The writes on each key that each node has ever received, even if it lost them since.
    pub(super) ever_received: Vec<[WriteSet; KEYS]>,
    /// The writes that each node's disk lost, and that its peers must restore before it is eligible
    /// again.
    pub(super) lost: Vec<[WriteSet; KEYS]>,
    /// Events deferred for paused nodes.
    deferred: Vec<(usize, Event)>,
    tracing: bool,
    trace: Vec<String>,
}

impl Simulation {
    pub(super) fn new(
        seed: u64,
        mutant: Mutant,
        focus: Option<Focus>,
        tracing: bool,
    ) -> Simulation {
        // The run's only source of randomness. Mixing decorrelates consecutive seeds.
        let mut rng =
            SplitMix64::new(seed.wrapping_mul(0xA076_1D64_78BD_642F) ^ 0xE703_7ED1_A0B4_28DB);
        let entries_are_large = !seed.is_multiple_of(2);
        // Room for one or two hints.
        let hints_max = if seed.is_multiple_of(3) { 60 } else { u64::MAX };
        let background_merge_percent = if seed % 5 < 2 { 15 } else { 0 };
        // No rule may depend on this optimization. Runs with a focus look for rare cases, which it
        // would make rarer.
        let full_exchange_if_empty = focus.is_none() && seed % 7 < 3;
        let uses_author_watermarks = match mutant {
            Mutant::None => seed % 11 < 7,
            _ => mutant.is_about_author_watermarks(),
        };
        let plan = RunPlan {
            uses_author_watermarks,
            entries_are_large,
            hints_max,
            background_merge_percent,
            full_exchange_if_empty,
            ..RunPlan::draw(&mut rng, mutant, focus)
        };
        let placement = placement_for(plan.nodes, plan.quorum.n);
        Simulation {
            placement,
            now: 0,
            sequence: 0,
            queue: BinaryHeap::new(),
            nodes: (0..plan.nodes)
                .map(|index| SimNode::new(index, placement, plan.tuning))
                .collect(),
            net: Network::new(plan.nodes),
            clients: Vec::new(),
            history: RunHistory::default(),
            ever_received: vec![[0; KEYS]; plan.nodes],
            lost: vec![[0; KEYS]; plan.nodes],
            deferred: Vec::new(),
            tracing,
            trace: Vec::new(),
            plan,
            rng,
        }
    }

    /// Runs until the queue is empty or an invariant is violated.
    pub(super) fn run(mut self) -> RunReport {
        self.trace(|sim| format!("{:?}", sim.plan));
        self.trace(|sim| {
            let replicas = |(_, vnode): &(_, VnodeId)| &sim.placement.replicas[vnode.index()];
            let of: Vec<_> = sim.placement.keys.iter().map(replicas).collect();
            format!("the keys' replicas, counted from 0: {of:?}")
        });
        for node in 0..self.plan.nodes {
            self.schedule_in(node as u64, Event::Start { node });
        }
        self.plan_clients();
        self.plan_faults();
        let mut events = 0;
        let mut rounds = 0;
        while self.history.violation.is_none() {
            let Some(Reverse(ScheduledEvent { at, event, .. })) = self.queue.pop() else {
                // Quiescent: run a periodic round of exchanges. A second round is needed if the
                // first brings a late value to one replica while another removes it from its
                // source.
                if rounds == 1 && self.is_converged() || rounds == 2 {
                    break;
                }
                rounds += 1;
                self.history.counts.second_rounds += u64::from(rounds == 2);
                self.check_quiescent();
                self.begin_round();
                continue;
            };
            events += 1;
            self.now = at;
            self.step(event);
            self.history
                .expect(events < EVENTS_MAX, || "the run never becomes quiescent".to_owned());
        }
        if self.history.violation.is_none() {
            self.check_end();
        }
        RunReport {
            events,
            requests: self.history.requests.len() as u64,
            counts: self.history.counts,
            violation: self.history.violation,
            trace: self.trace,
        }
    }

    pub(super) fn schedule_in(&mut self, delay: u64, event: Event) {
        self.schedule_at(self.now + delay, event);
    }

    pub(super) fn schedule_at(&mut self, at: u64, event: Event) {
        self.sequence += 1;
        self.queue.push(Reverse(ScheduledEvent { at, sequence: self.sequence, event }));
    }

    /// Sets a timer for the current process of `node`.
    pub(super) fn set_timer(&mut self, node: usize, delay: u64, timer: Timer) {
        let process = self.nodes[node].process;
        self.schedule_in(delay, Event::Timer { node, process, timer });
    }

    /// Appends a line to the trace, if tracing is on.
    pub(super) fn trace(&mut self, line: impl FnOnce(&Simulation) -> String) {
        if self.tracing {
            let line = format!("{:>6}  {}", self.now, line(self));
            self.trace.push(line);
        }
    }

    pub(super) fn is_mutant(&self, rule: Mutant) -> bool {
        self.plan.mutant.is(rule)
    }

    /// The node whose pause defers this event, if any.
    fn target_node(&self, event: &Event) -> Option<usize> {
        match *event {
            Event::Deliver { to, .. } | Event::Stale { to, .. } => Some(to),
            Event::LinkUp { node, .. }
            | Event::LinkLost { node, .. }
            | Event::Timer { node, .. } => Some(node),
            Event::NextRequest { client } => Some(self.clients[client].home),
            _ => None,
        }
    }

    fn step(&mut self, event: Event) {
        if let Some(node) = self.target_node(&event).filter(|&node| self.nodes[node].paused) {
            self.deferred.push((node, event));
            return;
        }
        match event {
            Event::NextRequest { client } => self.next_request(client),
            Event::Deliver { from, to } => self.arrive(from, to),
            Event::LinkUp { node, peer, link, handshake } => {
                self.on_link_up(node, peer, link, handshake)
            }
            Event::LinkLost { node, peer, link } => self.lose_link(node, peer, link),
            Event::LinkTimeout { from, to, link } => self.on_link_timeout(from, to, link),
            Event::Connect { a, b } => self.connect(a, b),
            Event::Timer { node, process, timer } => {
                if self.nodes[node].alive && self.nodes[node].process == process {
                    self.on_timer(node, timer);
                }
            }
            Event::Fault(fault) => self.inject(fault),
            Event::Start { node } => self.start(node),
            Event::Heal { cuts } => self.heal(&cuts),
            Event::Resume { node } => {
                self.trace(|_| format!("{} resumes", node_name(node)));
                self.nodes[node].paused = false;
                let (woken, kept): (Vec<_>, _) =
                    std::mem::take(&mut self.deferred).into_iter().partition(|(at, _)| *at == node);
                self.deferred = kept;
                // Deferred events go before new ones, so that a link's frames stay in order.
                woken.into_iter().for_each(|(_, event)| self.step(event));
                self.connect_all(node);
            }
            Event::Stale { to, record } => {
                // No frame outlives its link, so a late record can only be a duplicate.
                let news = record.facts.seen & !self.nodes[to].received[record.key];
                if self.nodes[to].alive && news == 0 {
                    self.trace(|_| {
                        format!("{} receives a duplicate for key {}", node_name(to), record.key)
                    });
                    self.accept(to, &record);
                }
            }
        }
    }

    fn on_timer(&mut self, node: usize, timer: Timer) {
        match timer {
            Timer::WriteTimeout(id) => self.time_out_write(node, id),
            Timer::ForwardTimeout(id) => self.fail_forward(node, id),
            Timer::Hedge(id) => self.operation_slow(node, id),
            Timer::RetryCheck(id) => self.send_check(node, id, false),
            Timer::OperationTimeout(id) => self.operation_timed_out(node, id),
            Timer::HandshakeTimeout => {
                self.finish_handshakes(node);
            }
            Timer::Sync => self.sync(node),
            Timer::Watermarks => self.poll_watermarks(node),
            Timer::Handoff => self.run_handoff(node),
            Timer::BackgroundMerge { peer, apart } => {
                self.finish_background_merge(node, peer, apart)
            }
            Timer::WriteOut => self.nodes[node].disk.write_out(),
            Timer::ExchangeStall { peer, number } => self.on_exchange_stalled(node, peer, number),
            Timer::RetryExchanges => self.exchange_all(node),
            Timer::AbsenceTimeout => self.check_absent_peers(node),
            Timer::Pump { peer } => {
                self.nodes[node].peers[peer].pumping = false;
                self.pump(node, peer);
            }
            Timer::PeerTick { peer } => {
                self.update_peer_state(node, peer, PeerStateMachine::on_tick)
            }
            Timer::ProbeRefused { peer } => self.probe_refused(node, peer),
        }
    }
}

/// A node's name in a trace.
pub(super) fn node_name(node: usize) -> String {
    format!("n{}", node + 1)
}
