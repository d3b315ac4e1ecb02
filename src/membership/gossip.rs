//! The gossip failure detector (sans-I/O): heartbeats between members, and suspicion that other
//! members must confirm.
//!
//! In every round a member sends some others its heartbeat version, its suspects, and what it knows
//! of the rest. In a small cluster it sends to all. In a large one it sends to a few in rotation
//! plus one suspect, so that a round's cost does not depend on the cluster's size. A member that is
//! silent for longer than its heartbeat history explains ([`super::phi`]) is suspected, and
//! declared dead once another member suspects it too. See Dynamo §4.8.2; van Renesse, Minsky and
//! Hayden, "A gossip-style failure detection service", 1998; and, for the second opinion, SWIM
//! (Das, Gupta and Motivala 2002).
//!
//! ```text
//!            silent                 a second member agrees, or no other is left
//!   Alive ──────────► Suspect ─────────────────────────────────────► Confirmed
//!     ▲ ▲    heartbeat   │                                               │
//!     │ └────────────────┘      several heartbeats, or a new generation  │
//!     └──────────────────────────────────────────────────────────────────┘
//!   any ── goodbye ──► Left ── new heartbeat ──► Alive
//!   any ── connection refused, and silent too ──► Confirmed
//! ```
//!
//! Invariants: only heartbeats on a member's own connection make it alive here; rumours only show
//! that it is alive elsewhere. A pause of this node is not counted against any member. The size of
//! a message and the number of messages per round are bounded.

use kvorum_base::id::NodeId;
use kvorum_base::rng::SplitMix64;
use kvorum_base::time::{MonotonicMs, UnixMs};

use super::clock_skew::{self, ClockSkewDetector};
use super::heartbeat::{
    GossipReport, HeartbeatVersion, Message, RUMOURS_MAX, Rumour, SUSPECTS_MAX, Suspect,
};
use super::majority_time::{MajorityTime, TimeSource};
use super::phi::{self, PhiAccrualDetector};

/// Gossip parameters, which should be the same on all nodes of a cluster.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Options {
    /// Milliseconds between rounds. A fifth of a second detects a silent member in little more than
    /// one second, at up to about 1.3 KB per member and round.
    pub round_ms: u64,
    /// The longest expected interval between two calls, in milliseconds.
    pub tick_ms: u64,
    /// With up to this many other members, every round goes to all of them.
    pub broadcast_max: usize,
    /// In larger clusters a round goes to this many, in rotation.
    pub fanout: usize,
    /// When a member's silence is suspicious.
    pub detector: phi::Options,
    /// A call that is late by more than this many milliseconds means that this node was paused and
    /// could receive nothing.
    pub pause_ms: u64,
    /// After a pause of this many milliseconds, other members have certainly declared this node
    /// dead. After a shorter one, only if they say so.
    pub long_pause_ms: u64,
    /// Heartbeats needed to revive a member that was declared dead, so that a dying one does not
    /// flap.
    pub heartbeats_to_recover: u8,
    /// Members that must share a suspicion, including this node, if there are that many.
    pub witnesses: usize,
    /// Clock skew detection.
    pub clock: clock_skew::Options,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            round_ms: 200,
            tick_ms: 50,
            broadcast_max: 5,
            fanout: 3,
            detector: phi::Options::default(),
            pause_ms: 200,
            long_pause_ms: 3_000,
            heartbeats_to_recover: 3,
            witnesses: 2,
            clock: clock_skew::Options::default(),
        }
    }
}

/// Messages that arrive just after a pause were delayed by it. For this many milliseconds any
/// suspicion of this node is attributed to the pause.
const AFTER_PAUSE_MS: u64 = 1_000;

/// How long after its data link the heartbeats of a member in another region may begin. Their own
/// connection takes a backoff and four round trips.
const FIRST_HEARTBEAT_WAIT_MS: u64 = 10_000;

/// While all is well, other regions get rumours in one of so many rounds.
const ROUNDS_PER_REMOTE_RUMOUR: u64 = 50;

/// One more witness is required per this many members.
const MEMBERS_PER_EXTRA_WITNESS: usize = 75;

/// A member's state according to gossip.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MemberState {
    /// Its heartbeats arrive.
    Alive,
    /// It is silent here, but not enough other members agree.
    Suspect,
    /// It is silent, and other members agree.
    Confirmed,
    /// It announced its shutdown, or has stepped down.
    Left,
}

/// An action or notification for the driver.
#[derive(Clone, PartialEq, Debug)]
pub enum Effect {
    /// Send a heartbeat. If it cannot go out at once it is dropped, never queued.
    Send {
        /// The recipient.
        to: NodeId,
        /// The heartbeat.
        message: Message,
    },
    /// A member's state has changed.
    Changed {
        /// The member.
        node: NodeId,
        /// Its new state.
        state: MemberState,
    },
    /// The skew status of this node's wall clock has changed.
    ClockSkew {
        /// Whether the clock is skewed.
        is_skewed: bool,
    },
    /// This node's time has stepped, or has been confirmed for the first time.
    TimeChanged(TimeSource),
    /// This node was paused for so long that others have declared it dead.
    ResumedAfterPause {
        /// The length of the pause.
        ms: u64,
    },
}

/// This node's view of one member.
#[derive(Clone, PartialEq, Debug)]
pub struct GossipView {
    /// Its state.
    pub state: MemberState,
    /// The suspicion level of the phi accrual detector.
    pub phi: f64,
    /// Milliseconds since its last heartbeat or, if there was none, since it was first expected.
    pub silence_ms: u64,
    /// Milliseconds since a rumour last showed a newer heartbeat than this node has received;
    /// `None` if there is no newer one.
    pub indirect_ms: Option<u64>,
    /// Its latest heartbeat version; zeros if none was received.
    pub version: HeartbeatVersion,
    /// Its report about itself.
    pub report: Option<GossipReport>,
    /// Whether it reports its clock as skewed.
    pub clock_skewed: bool,
    /// How far its clock is ahead of this node's.
    pub clock_offset_ms: Option<i64>,
    /// The live members that suspect it.
    pub suspected_by: Vec<NodeId>,
}

#[derive(Clone, Debug)]
struct GossipMember {
    node: NodeId,
    /// A number for its region; 0 for this node's.
    region: u8,
    state: MemberState,
    /// The latest version received directly.
    version: HeartbeatVersion,
    /// The latest version from any source.
    newest: HeartbeatVersion,
    /// The version of its goodbye heartbeat.
    left_at: Option<HeartbeatVersion>,
    /// When a rumour last ran ahead of its direct heartbeats.
    indirect_at: Option<MonotonicMs>,
    direct: PhiAccrualDetector,
    /// Fed by rumours too, to detect the failure of a member that rarely sends directly.
    any_source: PhiAccrualDetector,
    silent: bool,
    /// Heartbeats since it was last silent.
    heartbeats: u8,
    /// How many of this node's heartbeats it lacked, by the rumours in its last one.
    missed: u64,
    /// Its address refused a connection, and there was no heartbeat or connection since.
    refused: bool,
    /// When it was linked, if it is in another region and its heartbeats have yet to follow.
    linked_at: Option<MonotonicMs>,
    report: Option<GossipReport>,
    clock_skewed: bool,
    suspects: Vec<Suspect>,
}

/// The expected intervals between a member's heartbeats.
#[derive(Clone, Copy, Debug)]
struct HeartbeatIntervals {
    direct_ms: u64,
    /// Including rumours.
    any_source_ms: u64,
}

impl HeartbeatIntervals {
    fn for_cluster(others: usize, options: &Options) -> HeartbeatIntervals {
        let Options { round_ms, broadcast_max, fanout, .. } = *options;
        let rounds = |at_once: usize| others.div_ceil(at_once.max(1)) as u64;
        let direct = if others <= broadcast_max { 1 } else { rounds(fanout) };
        let anywhere = rounds(fanout * RUMOURS_MAX / 2).max(1);
        HeartbeatIntervals { direct_ms: round_ms * direct, any_source_ms: round_ms * anywhere }
    }
}

impl GossipMember {
    fn new(
        node: NodeId,
        options: &Options,
        intervals: HeartbeatIntervals,
        now: MonotonicMs,
    ) -> GossipMember {
        GossipMember {
            node,
            region: 0,
            state: MemberState::Alive,
            version: HeartbeatVersion::default(),
            newest: HeartbeatVersion::default(),
            left_at: None,
            indirect_at: None,
            direct: PhiAccrualDetector::new(options.detector, intervals.direct_ms, now),
            any_source: PhiAccrualDetector::new(options.detector, intervals.any_source_ms, now),
            silent: false,
            heartbeats: 0,
            missed: 0,
            refused: false,
            linked_at: None,
            report: None,
            clock_skewed: false,
            suspects: Vec::new(),
        }
    }

    fn suspects(&self, node: NodeId, generation: u64) -> bool {
        let meant = |suspect: &Suspect| suspect.node == node && suspect.generation >= generation;
        self.suspects.iter().any(meant)
    }
}

/// A pause of this node.
#[derive(Clone, Copy, Debug)]
struct ProcessPause {
    ms: u64,
    /// Until when arriving messages may have been delayed by it.
    settles_at: MonotonicMs,
    /// Whether the driver was notified that others have declared this node dead.
    is_reported: bool,
}

/// One node's gossip state machine.
#[derive(Clone, Debug)]
pub struct Gossip {
    options: Options,
    me: NodeId,
    version: HeartbeatVersion,
    report: GossipReport,
    /// The other members, sorted by id.
    members: Vec<GossipMember>,
    /// Indices into `members`, in the order of rotation.
    rotation: Vec<usize>,
    rotation_index: usize,
    next_round: MonotonicMs,
    /// The time of the last call.
    last_call: MonotonicMs,
    time: MajorityTime,
    /// The last reading of the wall clock.
    last_wall: (MonotonicMs, UnixMs),
    clock: ClockSkewDetector,
    /// Whether this node has said goodbye. Rounds continue until its links close, and must not
    /// revoke it.
    is_leaving: bool,
    /// Whether its heartbeats are goodbyes for the time being.
    has_stepped_down: bool,
    /// A recent pause whose effects are still settling.
    pause: Option<ProcessPause>,
    rng: SplitMix64,
}

impl Gossip {
    /// Creates the state of `me` among `members`, which may contain `me`. `generation` must be
    /// greater for later processes. `seed` should differ between nodes.
    pub fn new(
        options: Options,
        me: NodeId,
        generation: u64,
        members: &[NodeId],
        now: MonotonicMs,
        seed: u64,
    ) -> Gossip {
        let mut rng = SplitMix64::new(seed);
        let phase = rng.next_index(options.round_ms as usize) as u64;
        let mut gossip = Gossip {
            options,
            me,
            version: HeartbeatVersion { generation, counter: 0 },
            report: GossipReport::default(),
            members: Vec::new(),
            rotation: Vec::new(),
            rotation_index: 0,
            next_round: MonotonicMs(now.0 + phase),
            last_call: now,
            time: MajorityTime::default(),
            last_wall: (now, UnixMs(0)),
            clock: ClockSkewDetector::new(options.clock),
            is_leaving: false,
            has_stepped_down: false,
            pause: None,
            rng,
        };
        gossip.set_members(members, now);
        gossip
    }

    /// Updates the member list, keeping the state of the remaining members.
    pub fn set_members(&mut self, members: &[NodeId], now: MonotonicMs) {
        let mut nodes: Vec<NodeId> = members.iter().copied().filter(|&n| n != self.me).collect();
        nodes.sort_unstable();
        nodes.dedup();
        let intervals = HeartbeatIntervals::for_cluster(nodes.len(), &self.options);
        let mut before = std::mem::take(&mut self.members);
        self.members = nodes
            .iter()
            .map(|&node| match before.iter().position(|member| member.node == node) {
                Some(at) => before.swap_remove(at),
                None => GossipMember::new(node, &self.options, intervals, now),
            })
            .collect();
        for gone in before {
            self.time.forget(gone.node);
        }
        self.rotation = (0..self.members.len()).collect();
        self.rng.shuffle(&mut self.rotation);
        self.rotation_index = 0;
    }

    /// Sets the members' regions, as numbers. This node's is 0.
    pub fn set_regions(&mut self, region_of: impl Fn(NodeId) -> u8) {
        self.members.iter_mut().for_each(|member| member.region = region_of(member.node));
    }

    fn index_of(&self, node: NodeId) -> Option<usize> {
        self.members.binary_search_by_key(&node, |member| member.node).ok()
    }

    /// Advances time; call it every [`Options::tick_ms`]. `wall` is the current wall clock, and
    /// `report` this node's report.
    pub fn on_tick(
        &mut self,
        now: MonotonicMs,
        wall: UnixMs,
        report: &GossipReport,
        out: &mut Vec<Effect>,
    ) {
        self.detect_pause(now, out);
        self.report = *report;
        self.update_time(now, wall, out);
        if let Some(is_skewed) = self.clock.on_tick(self.time.correction_ms(now, wall), now) {
            out.push(Effect::ClockSkew { is_skewed });
        }
        self.evaluate(now, out);
        if now >= self.next_round {
            self.round(wall, out);
            self.time.on_sent(self.version, now);
            // A late round does not cause a burst of further ones.
            let due = MonotonicMs(self.next_round.0 + self.options.round_ms);
            let late = due <= now;
            self.next_round = if late { MonotonicMs(now.0 + self.options.round_ms) } else { due };
        }
    }

    /// Handles a heartbeat that arrived on the connection of `from`.
    pub fn on_message(
        &mut self,
        from: NodeId,
        message: &Message,
        now: MonotonicMs,
        wall: UnixMs,
        out: &mut Vec<Effect>,
    ) {
        self.detect_pause(now, out);
        let Some(at) = self.index_of(from) else { return };
        if message.version > self.members[at].version {
            self.on_heartbeat(at, message, now, wall, out);
        }
        let suspects_me = |suspect: &Suspect| {
            suspect.node == self.me && suspect.generation >= self.version.generation
        };
        if let Some(pause) = self.pause.filter(|pause| !pause.is_reported)
            && message.suspects.iter().any(suspects_me)
        {
            self.pause = Some(ProcessPause { is_reported: true, ..pause });
            out.push(Effect::ResumedAfterPause { ms: pause.ms });
        }
        for rumour in &message.rumours {
            self.on_rumour(rumour, now, out);
        }
        self.evaluate(now, out);
    }

    /// The address of `node` refused a connection. Its process is gone if it is silent too.
    pub fn on_refused(&mut self, node: NodeId, now: MonotonicMs, out: &mut Vec<Effect>) {
        self.detect_pause(now, out);
        if let Some(at) = self.index_of(node) {
            self.members[at].refused = true;
            self.evaluate(now, out);
        }
    }

    /// A data link to `node` has come up.
    pub fn on_reached(&mut self, node: NodeId) {
        if let Some(at) = self.index_of(node) {
            let member = &mut self.members[at];
            member.refused = false;
            member.linked_at = (member.region != 0).then_some(self.last_call);
        }
    }

    /// A member that this node has not missed had declared it dead. Unless a pause explains that,
    /// the machine may have been suspended together with its monotonic clock, so that its time is
    /// behind. Returns whether it may have been.
    pub fn on_unnoticed_absence(&mut self, now: MonotonicMs, out: &mut Vec<Effect>) -> bool {
        self.detect_pause(now, out);
        if self.pause.is_none() {
            self.time.on_suspension(now);
        }
        self.pause.is_none()
    }

    /// Whether the members' clocks have yet to confirm the time after such an absence.
    pub fn is_time_in_doubt(&mut self, now: MonotonicMs) -> bool {
        self.time.is_in_doubt(self.members.len(), now)
    }

    /// Announces this node's shutdown to all members.
    pub fn leave(&mut self, wall: UnixMs, out: &mut Vec<Effect>) {
        self.version.counter += 1;
        self.is_leaving = true;
        let message = self.message(wall);
        let to = |member: &GossipMember| Effect::Send { to: member.node, message: message.clone() };
        out.extend(self.members.iter().map(to));
    }

    /// Sets whether the members are to treat this node as gone, although it runs.
    pub fn set_stepped_down(&mut self, has_stepped_down: bool) {
        self.has_stepped_down = has_stepped_down;
    }

    /// Keeps the silence of the members that have been heard below what raises a suspicion.
    pub fn excuse_silence(&mut self, now: MonotonicMs) {
        for member in self.members.iter_mut().filter(|member| member.report.is_some()) {
            for detector in [&mut member.direct, &mut member.any_source] {
                let excess_ms = detector.silence_ms(now).saturating_sub(2 * detector.expected_ms());
                detector.discount_pause(excess_ms, now);
            }
        }
    }

    /// Records the time of a call. A late call means that this node was paused, and may have missed
    /// heartbeats that were sent.
    fn detect_pause(&mut self, now: MonotonicMs, out: &mut Vec<Effect>) {
        let late_ms = now.since(self.last_call).saturating_sub(self.options.tick_ms);
        self.last_call = self.last_call.max(now);
        self.pause = self.pause.filter(|pause| now < pause.settles_at);
        if late_ms <= self.options.pause_ms {
            return;
        }
        for member in &mut self.members {
            member.direct.discount_pause(late_ms, now);
            member.any_source.discount_pause(late_ms, now);
        }
        let is_reported = late_ms >= self.options.long_pause_ms;
        self.pause = Some(ProcessPause {
            ms: late_ms,
            settles_at: MonotonicMs(now.0 + AFTER_PAUSE_MS),
            is_reported,
        });
        if is_reported {
            out.push(Effect::ResumedAfterPause { ms: late_ms });
        }
    }

    /// Handles a new direct heartbeat.
    fn on_heartbeat(
        &mut self,
        at: usize,
        message: &Message,
        now: MonotonicMs,
        wall: UnixMs,
        out: &mut Vec<Effect>,
    ) {
        let options = self.options;
        let member = &mut self.members[at];
        let node = member.node;
        if message.version.generation > member.version.generation {
            // A new process: reset its heartbeat history and clock samples, and consider it alive
            // at once.
            self.time.forget(node);
            member.direct =
                PhiAccrualDetector::new(options.detector, member.direct.expected_ms(), now);
            member.heartbeats = options.heartbeats_to_recover;
        } else {
            member.direct.heartbeat(now);
            member.heartbeats = member.heartbeats.saturating_add(1);
        }
        member.version = message.version;
        member.indirect_at = None;
        if message.version > member.newest {
            member.newest = message.version;
            member.any_source.heartbeat(now);
        }
        (member.refused, member.linked_at) = (false, None);
        member.report = Some(message.own);
        member.suspects.clone_from(&message.suspects);
        member.clock_skewed = message.clock_skewed;
        let echo = message.rumours.iter().find(|rumour| rumour.node == self.me);
        let echo = echo.filter(|it| it.version.generation == self.version.generation);
        member.missed =
            echo.map_or(0, |it| self.version.counter.saturating_sub(it.version.counter));
        // The time is set before the member counts as alive, so no quorum precedes it.
        self.time.on_heartbeat((self.me, node), message, now);
        self.update_time(now, wall, out);
        if message.leaving {
            self.members[at].left_at = Some(message.version);
            self.set_state(at, MemberState::Left, out);
        } else if self.members[at].state == MemberState::Left {
            self.set_state(at, MemberState::Alive, out);
        }
    }

    fn update_time(&mut self, now: MonotonicMs, wall: UnixMs, out: &mut Vec<Effect>) {
        self.last_wall = (now, wall);
        out.extend(self.time.update(now, wall, self.members.len()).map(Effect::TimeChanged));
    }

    fn on_rumour(&mut self, rumour: &Rumour, now: MonotonicMs, out: &mut Vec<Effect>) {
        if rumour.node == self.me {
            // Peers remember an earlier process of this node with a higher version: its clock went
            // back, or its data directory was wiped. This process's heartbeats must rank later.
            if rumour.version > self.version
                && let Some(generation) = rumour.version.generation.checked_add(1)
            {
                self.version.generation = generation;
            }
            return;
        }
        let Some(at) = self.index_of(rumour.node) else { return };
        let member = &mut self.members[at];
        if rumour.version > member.newest {
            member.newest = rumour.version;
            member.any_source.heartbeat(now);
            member.indirect_at = Some(now);
        }
        if rumour.left && rumour.version == member.newest && rumour.version > member.version {
            member.left_at = Some(rumour.version);
            self.set_state(at, MemberState::Left, out);
        }
    }

    fn set_state(&mut self, at: usize, state: MemberState, out: &mut Vec<Effect>) {
        let member = &mut self.members[at];
        if member.state != state {
            member.state = state;
            out.push(Effect::Changed { node: member.node, state });
        }
    }

    /// Re-evaluates every member.
    fn evaluate(&mut self, now: MonotonicMs, out: &mut Vec<Effect>) {
        let uses_rumours = self.members.len() > self.options.broadcast_max;
        for member in &mut self.members {
            // A refusal alone may be due to a wrong address: a member whose heartbeats arrive is
            // alive.
            let refused =
                member.refused && member.direct.silence_ms(now) >= 2 * member.direct.expected_ms();
            member.silent = refused
                || member.direct.is_silent(now)
                || uses_rumours && member.any_source.is_silent(now);
            member.linked_at.take_if(|at| now.since(*at) >= FIRST_HEARTBEAT_WAIT_MS);
            if member.silent {
                member.heartbeats = 0;
                self.time.forget(member.node);
            }
        }
        for at in 0..self.members.len() {
            let state = self.next_state(at);
            if state == MemberState::Suspect && self.members[at].state == MemberState::Alive {
                // Send a round at once: other members that suspect it are waiting for confirmation.
                self.next_round = self.next_round.min(now);
            }
            self.set_state(at, state, out);
        }
    }

    fn next_state(&self, at: usize) -> MemberState {
        let member = &self.members[at];
        match (member.state, member.silent) {
            (MemberState::Left, _) => MemberState::Left,
            (MemberState::Confirmed, true) => MemberState::Confirmed,
            (MemberState::Confirmed, false)
                if member.heartbeats < self.options.heartbeats_to_recover =>
            {
                MemberState::Confirmed
            }
            (_, false) => MemberState::Alive,
            (_, true) if member.refused => MemberState::Confirmed,
            (_, true) if member.linked_at.is_some() => MemberState::Suspect,
            (_, true) if self.is_alive_in_own_region(member) => MemberState::Suspect,
            (_, true) => {
                let others_alive = self.live_members().count();
                let witnesses = 1 + self.witnesses_against(member).count();
                // In a large cluster, some members are always wrong at the same time.
                let needed =
                    self.options.witnesses + self.members.len() / MEMBERS_PER_EXTRA_WITNESS;
                let needed = needed.min(1 + others_alive);
                if witnesses >= needed { MemberState::Confirmed } else { MemberState::Suspect }
            }
        }
    }

    /// Whether a silent member of another region has live neighbours, and none of them suspects it.
    /// Witnesses outside that region share the link that may be at fault.
    fn is_alive_in_own_region(&self, member: &GossipMember) -> bool {
        let mut neighbours =
            self.live_members().filter(|other| other.region == member.region).peekable();
        member.region != 0
            && neighbours.peek().is_some()
            && !neighbours.any(|other| other.suspects(member.node, member.version.generation))
    }

    fn live_members(&self) -> impl Iterator<Item = &GossipMember> {
        self.members.iter().filter(|member| !member.silent && member.state == MemberState::Alive)
    }

    fn witnesses_against<'a>(
        &'a self,
        member: &'a GossipMember,
    ) -> impl Iterator<Item = NodeId> + 'a {
        let suspects_it =
            |other: &&GossipMember| other.suspects(member.node, member.version.generation);
        self.live_members().filter(suspects_it).map(|other| other.node)
    }

    fn round(&mut self, wall: UnixMs, out: &mut Vec<Effect>) {
        self.version.counter += 1;
        let message = self.message(wall);
        for at in self.round_targets() {
            let (member, mut message) = (&self.members[at], message.clone());
            if !self.needs_rumours(member) {
                message.rumours.clear();
            }
            out.push(Effect::Send { to: member.node, message });
        }
    }

    /// Whether this round's rumours are worth their bytes. A member of a small cluster that suspects
    /// no other hears them all itself, and a link between regions may be paid by the byte.
    fn needs_rumours(&self, member: &GossipMember) -> bool {
        member.region == 0
            || self.members.len() > self.options.broadcast_max
            || !member.suspects.is_empty()
            || self.time.is_disputed_by(member.node)
            || self.members.iter().any(|other| other.state != MemberState::Alive)
            || self.version.counter.is_multiple_of(ROUNDS_PER_REMOTE_RUMOUR)
    }

    /// The indices of this round's recipients.
    fn round_targets(&mut self) -> Vec<usize> {
        let count = self.members.len();
        if count <= self.options.broadcast_max {
            return (0..count).collect();
        }
        let mut targets: Vec<usize> = (0..self.options.fanout)
            .map(|step| self.rotation[(self.rotation_index + step) % count])
            .collect();
        self.rotation_index = (self.rotation_index + self.options.fanout) % count;
        let silent: Vec<usize> =
            (0..count).filter(|at| self.members[*at].silent && !targets.contains(at)).collect();
        if !silent.is_empty() {
            targets.push(silent[self.rng.next_index(silent.len())]);
        }
        targets
    }

    fn message(&self, wall: UnixMs) -> Message {
        let silent = |member: &&GossipMember| member.silent && member.state != MemberState::Left;
        let suspects = self.members.iter().filter(silent).take(SUSPECTS_MAX);
        let suspect = |member: &GossipMember| Suspect {
            node: member.node,
            generation: member.newest.generation,
        };
        // Prefer the newest rumours; the rest have spread through other members.
        let mut known: Vec<&GossipMember> = self
            .members
            .iter()
            .filter(|member| member.newest != HeartbeatVersion::default())
            .collect();
        if known.len() > RUMOURS_MAX {
            known.select_nth_unstable_by_key(RUMOURS_MAX, |member| {
                std::cmp::Reverse(member.any_source.last_heartbeat_at())
            });
            known.truncate(RUMOURS_MAX);
        }
        let rumour = |member: &GossipMember| Rumour {
            node: member.node,
            version: member.newest,
            left: member.left_at == Some(member.newest),
        };
        Message {
            version: self.version,
            wall,
            leaving: self.is_leaving || self.has_stepped_down,
            clock_skewed: self.clock.is_skewed(),
            own: GossipReport {
                is_clock_confirmed: self.time.confirms(self.last_wall.0, self.last_wall.1),
                ..self.report
            },
            suspects: suspects.map(suspect).collect(),
            rumours: known.into_iter().map(rumour).collect(),
        }
    }

    /// This node's own heartbeat version.
    pub fn version(&self) -> HeartbeatVersion {
        self.version
    }

    /// A member's state; `None` for a non-member or this node.
    pub fn state(&self, node: NodeId) -> Option<MemberState> {
        self.index_of(node).map(|at| self.members[at].state)
    }

    /// Records the latest timestamp in the log of a starting node. The time cannot be before it.
    pub fn set_log_end(&mut self, log_end: UnixMs) {
        self.time.set_log_end(log_end);
    }

    /// Whether heartbeats are overdue from or at every member. If this node is cut off, it knows so
    /// before the others suspect it.
    pub fn is_isolated(&self, now: MonotonicMs) -> bool {
        let is_overdue = |member: &GossipMember| {
            let round_ms = self.options.round_ms;
            let silence_ms =
                member.direct.silence_ms(now).max(member.missed.saturating_mul(round_ms));
            silence_ms > member.direct.expected_ms() + 2 * round_ms
        };
        !self.members.is_empty() && self.members.iter().all(is_overdue)
    }

    /// How many members' wall clocks this node hears.
    pub fn clocks_heard(&self) -> usize {
        self.time.peers_heard()
    }

    /// Whether a member reports its wall clock as skewed.
    pub fn is_skewed(&self, node: NodeId) -> bool {
        self.index_of(node).is_some_and(|at| self.members[at].clock_skewed)
    }

    /// The skew detector of this node's clock.
    pub fn clock(&self) -> &ClockSkewDetector {
        &self.clock
    }

    /// This node's view of a member; `None` for a non-member or this node.
    pub fn view(&self, node: NodeId, now: MonotonicMs) -> Option<GossipView> {
        let member = &self.members[self.index_of(node)?];
        Some(GossipView {
            state: member.state,
            phi: member.direct.phi(now),
            silence_ms: member.direct.silence_ms(now),
            indirect_ms: member.indirect_at.map(|at| now.since(at)),
            version: member.version,
            report: member.report,
            clock_skewed: member.clock_skewed,
            clock_offset_ms: self.time.peer_offset_ms(node, self.last_wall.0, self.last_wall.1),
            suspected_by: self.witnesses_against(member).collect(),
        })
    }
}
