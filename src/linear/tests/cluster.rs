//! The simulated cluster: its nodes, the event queue and the network.
//!
//! Messages are lost, duplicated and reordered. As over TCP, a node sees a peer's new process
//! connect before it gets a message from it, and gets none from the earlier process afterwards.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use crate::lane::LanePosition;
use crate::message::{GroupRpc, Message};
use crate::replica::disk_space::DiskHealth;
use crate::replica::{Replica, ReplicaState};
use crate::rules::Rules;
use kvorum_base::id::NodeId;
use kvorum_base::rng::SplitMix64;
use kvorum_base::tests::seeds::is_replay;
use kvorum_base::time::{MonotonicMs, UnixMs};
use kvorum_raft::log::{LogId, LogIndex, Term};
use kvorum_raft::message::RaftRpc;

use super::history::History;
use super::invariants::Invariants;
use super::liveness::RunPhase;
use super::memory_lane::{LaneFiles, MemoryLane};
use super::profile::{Mutant, Profile};
use super::requests::{Batch, Request};
use super::store::RequestId;

pub(super) const HEARTBEAT_MS: u64 = 15;
pub(super) const NODES_MAX: usize = 5;

/// The true wall time when a run begins.
pub(super) const EPOCH_MS: u64 = 1_000_000;

/// No event is scheduled further ahead.
const HORIZON_MS: usize = 512;

/// An index into [`Cluster::nodes`].
pub(super) type NodeIndex = usize;

pub(super) fn id_of(node: NodeIndex) -> NodeId {
    NodeId(node as u16 + 1)
}

pub(super) fn index_of(node: NodeId) -> NodeIndex {
    usize::from(node.0 - 1)
}

/// Something that happens in one process.
#[derive(Debug)]
pub(super) enum Input {
    Timer,
    /// From a peer's process with this incarnation. Without a message, only the link comes up.
    Receive(NodeIndex, u64, Option<Box<Message>>),
    NotLeading(NodeIndex),
    Plan,
    Request(RequestId),
    Execute(Batch),
    Hold(Batch),
    /// The end of background work on the store of this generation.
    Finish(u64, Task),
}

#[derive(Debug)]
pub(super) enum Task {
    Load,
    Sync(LanePosition),
    ReadStored(NodeId, Term, LogIndex),
    FetchCopy(NodeId, Term, LogId),
    Unpark(RequestId),
}

#[derive(Debug)]
pub(super) enum Event {
    /// For this incarnation of the node, or for any.
    Input(NodeIndex, Option<u64>, Input),
    Start(NodeIndex),
    /// The end of a graceful shutdown of this incarnation.
    Exit(NodeIndex, u64),
    Client,
    /// A fault at this node, or the next regular one.
    Fault(Option<NodeIndex>),
    CheckProgress,
}

/// What a node keeps beside its lane.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Disk {
    pub(super) state: ReplicaState,
    pub(super) is_set_aside: bool,
    /// It is an older copy, which the first peer to connect points out.
    pub(super) is_restored: bool,
}

/// What a node loses in a crash, apart from its store.
pub(super) struct Process {
    pub(super) replica: Replica<Batch>,
    /// The incarnation of each peer that has connected.
    pub(super) links: [u64; NODES_MAX],
    pub(super) timer_at: Option<u64>,
    pub(super) next_tick_at: u64,
    pub(super) queue: VecDeque<RequestId>,
    pub(super) led_term: Option<Term>,
    pub(super) commit: LogIndex,
    pub(super) is_sync_doomed: bool,
    pub(super) tasks: LaneTasks,
}

/// Background work on a lane, which a reload abandons.
#[derive(Default)]
pub(super) struct LaneTasks {
    pub(super) is_syncing: bool,
    pub(super) is_fetching: bool,
    pub(super) written: LanePosition,
    /// What a compaction will remove, and the end of its copies.
    pub(super) removal: Option<(LanePosition, LanePosition)>,
    /// The copies that were offered to followers, and the one that was fetched.
    pub(super) offered: Vec<Rc<LaneFiles>>,
    pub(super) fetched: Option<Rc<LaneFiles>>,
}

#[derive(Default)]
pub(super) struct Node {
    pub(super) process: Option<Process>,
    pub(super) disk: Disk,
    /// While it is failing, nothing becomes durable, not even the state.
    pub(super) disk_health: DiskHealth,
    pub(super) lane: MemoryLane,
    pub(super) backup: Option<(Disk, LaneFiles)>,
    pub(super) incarnation: u64,
    /// Counts the stores that it has loaded.
    pub(super) generation: u64,
    pub(super) paused_until: u64,
    /// When it started, or last had a sign of life from a peer.
    pub(super) heard_at: u64,
    /// It stays down until the group is recovered.
    pub(super) is_lost: bool,
    /// The monotonic clock minus the simulation's time, and the error of the wall clock.
    pub(super) monotonic_offset: i64,
    pub(super) wall_error: i64,
}

impl Node {
    pub(super) fn clocks(&self, now: u64) -> (MonotonicMs, UnixMs) {
        let monotonic = MonotonicMs(now.saturating_add_signed(self.monotonic_offset));
        (monotonic, UnixMs((EPOCH_MS + now).saturating_add_signed(self.wall_error)))
    }

    pub(super) fn replica(&self) -> Option<&Replica<Batch>> {
        self.process.as_ref().map(|process| &process.replica)
    }

    pub(super) fn process(&mut self) -> &mut Process {
        self.process.as_mut().expect("the node is up")
    }
}

/// Event counts, to show that a passing run did something.
pub(super) type Counters = BTreeMap<&'static str, u64>;

pub(super) struct Cluster {
    pub(super) rng: SplitMix64,
    pub(super) profile: Profile,
    pub(super) mutant: Option<Mutant>,
    pub(super) now: u64,
    pub(super) phase: RunPhase,
    pub(super) nodes: Vec<Node>,
    /// Every plan so far; the last is in force.
    pub(super) plans: Vec<BTreeSet<NodeId>>,
    /// Directed links that drop messages.
    pub(super) cut: [[bool; NODES_MAX]; NODES_MAX],
    /// Whether a fault has destroyed data that a replica had promised to keep.
    pub(super) has_lost_data: bool,
    pub(super) history: History,
    pub(super) requests: Vec<Request>,
    /// The latest group time behind a reply.
    pub(super) confirmed_time: UnixMs,
    pub(super) invariants: Invariants,
    pub(super) counters: Counters,
    /// When the last message on each link arrives. Only late ones are overtaken.
    arrivals: [[u64; NODES_MAX]; NODES_MAX],
    violation: Option<String>,
    is_traced: bool,
    /// A timing wheel with one slot per millisecond.
    events: Vec<VecDeque<Event>>,
}

impl Cluster {
    pub(super) fn new(seed: u64, mutant: Option<Mutant>) -> Cluster {
        let mut rng = SplitMix64::new(seed);
        let profile = Profile::new(seed, &mut rng);
        let node =
            |_| Node { monotonic_offset: rng.between(5_000, 9_000) as i64, ..Node::default() };
        Cluster {
            nodes: (0..profile.nodes).map(node).collect(),
            plans: vec![(0..profile.replicas).map(id_of).collect()],
            rng,
            profile,
            mutant,
            now: 0,
            phase: RunPhase::faults_from(0),
            cut: Default::default(),
            has_lost_data: false,
            history: History::default(),
            requests: Vec::new(),
            confirmed_time: UnixMs(0),
            invariants: Invariants::default(),
            counters: Counters::new(),
            arrivals: Default::default(),
            violation: None,
            is_traced: is_replay(),
            events: (0..HORIZON_MS).map(|_| VecDeque::new()).collect(),
        }
    }

    /// Runs until the group is healthy again, and checks the history.
    pub(super) fn run(&mut self) -> Result<(), String> {
        self.trace(|cluster| format!("{:?}", cluster.profile));
        for node in 0..self.nodes.len() {
            let delay_ms = self.rng.below(10);
            self.schedule(delay_ms, Event::Start(node));
        }
        let first_fault_ms = self.rng.between(5, 120);
        self.schedule(first_fault_ms, Event::Fault(None));
        self.schedule(20, Event::Client);
        self.schedule(HEARTBEAT_MS, Event::CheckProgress);
        while self.phase != RunPhase::Done && self.violation.is_none() {
            match self.events[self.now as usize % HORIZON_MS].pop_front() {
                Some(event) => self.handle(event),
                None => self.now += 1,
            }
        }
        self.violation.take().map_or_else(|| self.history.check(), Err)
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Input(at, incarnation, input) => {
                let node = &self.nodes[at];
                if node.process.is_none() || incarnation.is_some_and(|own| own != node.incarnation)
                {
                    return;
                }
                if node.paused_until > self.now {
                    let delay_ms = node.paused_until - self.now + self.rng.below(3);
                    return self.schedule(delay_ms, Event::Input(at, incarnation, input));
                }
                self.trace(|_| format!("{} gets {input:?}", id_of(at)));
                self.on_input(at, input);
            }
            Event::Start(node) => self.start(node),
            Event::Exit(node, incarnation) => self.exit(node, incarnation),
            Event::Client => self.submit_request(),
            Event::Fault(node) => self.inject_fault(node),
            Event::CheckProgress => self.check_progress(),
        }
    }

    pub(super) fn schedule(&mut self, delay_ms: u64, event: Event) {
        assert!(delay_ms < HORIZON_MS as u64, "{event:?} is {delay_ms} ms ahead");
        self.events[(self.now + delay_ms) as usize % HORIZON_MS].push_back(event);
    }

    /// Schedules an input for the node's present process.
    pub(super) fn schedule_input(&mut self, delay_ms: u64, node: NodeIndex, input: Input) {
        self.schedule(delay_ms, Event::Input(node, Some(self.nodes[node].incarnation), input));
    }

    pub(super) fn send(&mut self, from: NodeIndex, to: NodeIndex, message: Option<Message>) {
        let has_faults = self.has_faults();
        if self.cut[from][to] || has_faults && self.rng.percent(self.profile.loss_percent) {
            return;
        }
        // Raft must cope even with a message that was meant for the receiver's earlier process.
        let rpc = match &message {
            Some(Message { body: GroupRpc::Raft(inner), .. }) => Some(&inner.body),
            _ => None,
        };
        let receiver = rpc.is_none().then_some(self.nodes[to].incarnation);
        let is_slow = matches!(rpc, Some(RaftRpc::RequestVote { .. }))
            && has_faults
            && self.rng.percent(self.profile.slow_vote_percent);
        let duplicate = (has_faults && self.rng.percent(3)).then(|| message.clone());
        for message in duplicate.into_iter().chain([message]) {
            let is_late = has_faults && self.rng.percent(self.profile.late_percent);
            let arrival = &mut self.arrivals[from][to];
            *arrival = (self.now + self.rng.between(1, 3)).max(*arrival);
            let delay_ms = match (is_late, is_slow) {
                (true, _) => self.rng.between(10, 150),
                (false, true) => self.rng.between(5, 40),
                (false, false) => *arrival - self.now,
            };
            let input = Input::Receive(from, self.nodes[from].incarnation, message.map(Box::new));
            self.schedule(delay_ms, Event::Input(to, receiver, input));
        }
    }

    pub(super) fn plan(&self) -> &BTreeSet<NodeId> {
        self.plans.last().expect("the first plan")
    }

    /// The nodes that believe that they lead.
    pub(super) fn leaders(&self) -> impl Iterator<Item = NodeIndex> {
        let leads = |at: &NodeIndex| {
            self.nodes[*at].replica().is_some_and(|replica| replica.leader() == Some(id_of(*at)))
        };
        (0..self.nodes.len()).filter(leads)
    }

    pub(super) fn rules(&self) -> Rules {
        match self.mutant {
            Some(Mutant::Rule(rule)) => Rules { disabled: Some(rule) },
            _ => Rules::default(),
        }
    }

    pub(super) fn count(&mut self, name: &'static str) {
        *self.counters.entry(name).or_default() += 1;
    }

    /// Ends the run with a violation.
    pub(super) fn fail(&mut self, violation: &str) {
        let now = self.now;
        self.violation.get_or_insert_with(|| format!("{violation}, at {now} ms"));
    }

    /// Ends the run if a check on `node` has failed.
    pub(super) fn require(&mut self, node: NodeIndex, result: Result<(), String>) {
        if let Err(violation) = result {
            self.fail(&format!("{} {violation}", id_of(node)));
        }
    }

    /// Prints a line if a single seed is replayed.
    pub(super) fn trace(&self, line: impl FnOnce(&Cluster) -> String) {
        if self.is_traced {
            println!("{:5} {}", self.now, line(self));
        }
    }
}
