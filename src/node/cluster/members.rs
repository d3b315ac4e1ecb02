//! Who is there: gossip's beliefs and the links' events become what routing believes.
//!
//! ```text
//!  gossip thread:  ticks, heartbeats, refusals ─► Gossip ─► Changed ─┐
//!  links:          up, down, refused, status ────────────────────────┼─► Steering ─► Reach ─► routes
//!  exchanges:      caught up ────────────────────────────────────────┘   (one a peer)
//! ```
//!
//! The machines decide ([`crate::membership`]); this file gives them time. Who tells them of something
//! carries out what they want ([`crate::node::gossip`], [`crate::node::mend::standing`]).
//!
//! Invariants: what routing believes of one member changes under that member's lock, in the order
//! of events; the gossip machine's lock is taken before any of those, never after.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use smallvec::SmallVec;
use tracing::info;

use crate::anti_entropy::debts::Debts;
use crate::base::id::NodeId;
use crate::base::time::{Moment, UnixMs};
use crate::coordinator::handover::Succession;
use crate::coordinator::route::Reach;
use crate::membership::gossip::{Effect, Gossip, MemberState, Options, View};
use crate::membership::heartbeat::Own;
use crate::membership::steering::{PATIENCE_MS, Standing, Steering};
use crate::node::engine::Engine;
use crate::node::task::batch::PeerIndex;
use crate::ring::topology::MEMBERS_MAX;

use super::Cluster;

/// How often the load is measured.
const LOAD_EVERY_MS: u64 = 1_000;

/// How long a starting node waits to hear from its peers before it serves.
const GREETING_WAIT: Duration = Duration::from_secs(1);

/// One peer between gossip, links and routes.
#[derive(Debug)]
struct Seat {
    steering: Steering,
    clock_off: bool,
    /// What is waited for since this node has given it up.
    succession: Succession,
}

/// What was measured last, and from what.
#[derive(Debug, Default)]
struct Load {
    at: Moment,
    processor_ns: u64,
    commands: u64,
    percent: u16,
    commands_per_s: u32,
}

/// What the node keeps for this file.
#[derive(Debug)]
pub(in crate::node) struct Members {
    /// The zero of this node's moments.
    began: Instant,
    gossip: Mutex<Gossip>,
    /// By seats; this node's own tells only of its clock.
    seats: [Mutex<Seat>; MEMBERS_MAX],
    load: Mutex<Load>,
    /// Who was heard in this process, or will not be: whom a starting node need not wait for.
    heard: [AtomicBool; MEMBERS_MAX],
    /// To whom there is a link, whatever routing believes.
    linked: [AtomicBool; MEMBERS_MAX],
    /// Peers whose last status said that their WAL is not writable.
    log_failing: [AtomicBool; MEMBERS_MAX],
}

/// A word for what gossip believes, as clients are told it.
pub const fn state_name(state: MemberState) -> &'static str {
    match state {
        MemberState::Alive => "alive",
        MemberState::Suspect => "suspect",
        MemberState::Confirmed => "confirmed",
        MemberState::Left => "left",
    }
}

impl Seat {
    fn new() -> Seat {
        let (steering, succession) = (Steering::new(PATIENCE_MS), Succession::default());
        Seat { steering, clock_off: false, succession }
    }

    fn reach(&self) -> Reach {
        let (standing, is_linked) = (self.steering.standing(), self.steering.is_linked());
        Reach::of_peer(standing, is_linked, self.clock_off, self.succession.is_open())
    }
}

/// Nanoseconds of processor time that this process has taken.
fn processor_ns() -> u64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

impl Members {
    pub(in crate::node) fn new(me: NodeId, members: &[NodeId], started: UnixMs) -> Members {
        let seed = started.0 ^ u64::from(me.0) << 48;
        let gossip =
            Gossip::new(Options::default(), me, started.0, members, Moment::default(), seed);
        Members {
            began: Instant::now(),
            gossip: Mutex::new(gossip),
            seats: std::array::from_fn(|_| Mutex::new(Seat::new())),
            load: Mutex::default(),
            heard: std::array::from_fn(|_| AtomicBool::new(false)),
            linked: std::array::from_fn(|_| AtomicBool::new(false)),
            log_failing: std::array::from_fn(|_| AtomicBool::new(false)),
        }
    }

    /// `peer` is no member any more.
    pub(super) fn forget(&self, peer: PeerIndex) {
        *self.seats[usize::from(peer)].lock() = Seat::new();
        self.heard[usize::from(peer)].store(false, Ordering::Release);
        self.linked[usize::from(peer)].store(false, Ordering::Release);
        self.log_failing[usize::from(peer)].store(false, Ordering::Release);
    }

    /// These are all members from now on.
    pub(super) fn set(&self, members: &[NodeId], now: Moment) {
        self.gossip.lock().set_members(members, now);
    }
}

impl Load {
    /// Measures anew if it is time; `commands`: all that ever ran.
    fn measure(&mut self, now: Moment, commands: u64) {
        let elapsed_ms = now.since(self.at);
        if elapsed_ms < LOAD_EVERY_MS {
            return;
        }
        let processor_ns = processor_ns();
        let taken_ms = processor_ns.saturating_sub(self.processor_ns) / 1_000_000;
        let ran = commands.saturating_sub(self.commands);
        self.percent = u16::try_from(taken_ms * 100 / elapsed_ms).unwrap_or(u16::MAX);
        self.commands_per_s = u32::try_from(ran * 1_000 / elapsed_ms).unwrap_or(u32::MAX);
        (self.at, self.processor_ns, self.commands) = (now, processor_ns, commands);
    }
}

impl Cluster {
    /// The time by a clock of this node that never jumps.
    pub(in crate::node) fn moment(&self) -> Moment {
        Moment(self.members.began.elapsed().as_millis() as u64)
    }

    /// Notes that `peer` was heard, or that nothing will be heard of it.
    pub(in crate::node) fn note_heard(&self, peer: PeerIndex) {
        self.members.heard[usize::from(peer)].store(true, Ordering::Release);
    }

    /// Whether there is a link to `peer`, though others may still keep its place for it.
    pub(in crate::node) fn has_link(&self, peer: PeerIndex) -> bool {
        self.members.linked[usize::from(peer)].load(Ordering::Acquire)
    }

    /// Records whether `peer` reports that its WAL is not writable.
    pub(in crate::node) fn set_log_failing(&self, peer: PeerIndex, is_failing: bool) {
        self.members.log_failing[usize::from(peer)].store(is_failing, Ordering::Release);
    }

    /// Whether the WAL of a member, which may be this node, is known not to be writable.
    pub(in crate::node) fn is_log_failing(&self, node: NodeId, engine: &Engine) -> bool {
        self.routes.index(node).is_some_and(|peer| match peer == self.routes.me() {
            true => engine.ignores_changes(),
            false => self.members.log_failing[usize::from(peer)].load(Ordering::Acquire),
        })
    }

    /// Waits a moment for peers that were not heard.
    pub(in crate::node) async fn hear_from_peers(&self) {
        let deadline = tokio::time::Instant::now() + GREETING_WAIT;
        let is_heard =
            |peer: PeerIndex| self.members.heard[usize::from(peer)].load(Ordering::Acquire);
        while !self.others().all(is_heard) && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// What this node says of itself, but for how full it is.
    pub(in crate::node) fn own_word(&self, counting: bool) -> Own {
        let mut load = self.members.load.lock();
        load.measure(self.moment(), self.metrics.total_commands_processed.value());
        let (processor_percent, commands_per_s) = (load.percent, load.commands_per_s);
        drop(load);
        Own {
            counting,
            recovering: self.metrics.recovering_vnodes.value() as u16,
            processor_percent,
            commands_per_s,
            epoch: self.topology().epoch().0,
            fullness: None,
        }
    }

    /// Whether this node counts, by its own word.
    pub(in crate::node) fn counts(&self, engine: &Engine) -> bool {
        self.routes.reach(self.routes.me()).counts() && !engine.ignores_changes()
    }

    /// Tells gossip of something, and carries out what it wants before the next event is told.
    pub(in crate::node) fn tell_gossip(
        &self,
        tell: impl FnOnce(&mut Gossip, &mut Vec<Effect>),
        carry_out: impl FnMut(Effect),
    ) {
        let mut effects = Vec::new();
        let mut gossip = self.members.gossip.lock();
        tell(&mut gossip, &mut effects);
        effects.into_iter().for_each(carry_out);
    }

    /// Notes whether a member's clock is off. What follows is believed with the next event.
    pub(in crate::node) fn note_clock(&self, peer: PeerIndex, off: bool) {
        self.members.seats[usize::from(peer)].lock().clock_off = off;
    }

    /// Tells one peer's machine of something, and makes routing believe what follows. If the peer stands
    /// otherwise since: how, and whether there is a link.
    pub(in crate::node) fn steer(
        &self,
        peer: PeerIndex,
        tell: impl FnOnce(&mut Steering, Moment),
    ) -> Option<(Standing, bool)> {
        let mut seat = self.members.seats[usize::from(peer)].lock();
        let (before, now) = (seat.steering.standing(), self.moment());
        tell(&mut seat.steering, now);
        let (standing, linked) = (seat.steering.standing(), seat.steering.is_linked());
        self.members.linked[usize::from(peer)].store(linked, Ordering::Release);
        // One that was coming back may have told others more than this node.
        if before != Standing::Down && standing == Standing::Down {
            seat.succession.begin(self.followers_of(peer), now);
        } else if before != Standing::Up && standing == Standing::Up {
            seat.succession.end();
        }
        seat.succession.on_tick(now);
        self.look_whether_learnt(peer, &mut seat);
        self.believe(peer, &seat);
        drop(seat);
        if standing == before {
            return None;
        }
        let node = self.routes.node(peer);
        info!(peer = %node, ?standing, "a peer's standing changed");
        Some((standing, linked))
    }

    /// Makes routing believe of a peer what is known of it; whether that is news.
    fn believe(&self, peer: PeerIndex, seat: &Seat) -> bool {
        let reach = seat.reach();
        let is_news = self.routes.reach(peer) != reach;
        if is_news {
            if reach == Reach::Down {
                info!(peer = %self.routes.node(peer), "others may take a lost peer's place");
            }
            self.routes.set_reach(peer, reach);
        }
        is_news
    }

    /// Whether nobody waits for `peer` any more.
    pub(in crate::node) fn has_given_up(&self, peer: PeerIndex) -> bool {
        let seat = self.members.seats[usize::from(peer)].lock();
        peer != self.routes.me() && seat.steering.standing() == Standing::Down
    }

    /// `peer` has given `lost` up, or has done so `too`. What it knows of it beyond this node is owed already.
    pub(in crate::node) fn hear_given_up(&self, peer: PeerIndex, lost: PeerIndex, too: bool) {
        let mut seat = self.members.seats[usize::from(lost)].lock();
        seat.succession.on_given_up(peer, too, self.moment());
    }

    /// `peer` asks whether this node has given `lost` up, too.
    pub(in crate::node) fn note_asker(&self, peer: PeerIndex, lost: PeerIndex) {
        self.members.seats[usize::from(lost)].lock().succession.on_asked(peer);
    }

    /// Nothing comes from `lost` any more. Who is to be told so.
    pub(in crate::node) fn take_askers(&self, lost: PeerIndex) -> SmallVec<[PeerIndex; 4]> {
        self.members.seats[usize::from(lost)].lock().succession.take_askers()
    }

    /// `peer` follows those of `lost` no more, or will not say so. Whether others may take the place of any now.
    pub(in crate::node) fn hear_unfollowed(
        &self,
        peer: PeerIndex,
        lost: impl Iterator<Item = PeerIndex>,
    ) -> bool {
        lost.fold(false, |is_news, lost| {
            let mut seat = self.members.seats[usize::from(lost)].lock();
            seat.succession.on_unfollowed(peer);
            self.look_whether_learnt(lost, &mut seat);
            lost != self.routes.me() && self.believe(lost, &seat) || is_news
        })
    }

    /// Others may take the place of `lost` once this node knows what they know of its last changes.
    fn look_whether_learnt(&self, lost: PeerIndex, seat: &mut Seat) {
        let (node, standing) = (self.routes.node(lost), seat.steering.standing());
        let is_back = standing == Standing::Returning;
        if seat.succession.is_learning()
            && !self.unsettled.look(|debts| debts.may_lack_of(node, is_back))
        {
            seat.succession.on_learnt();
        }
    }

    /// Something was compared: others may take the places of those that are lost.
    pub(in crate::node) fn hear_compared(&self) {
        let is_kept = |peer: &PeerIndex| self.routes.reach(*peer) == Reach::Awaited;
        for lost in self.others().filter(is_kept) {
            let mut seat = self.members.seats[usize::from(lost)].lock();
            self.look_whether_learnt(lost, &mut seat);
            self.believe(lost, &seat);
        }
    }

    /// Makes routing believe of this node itself what is true.
    pub(in crate::node) fn steer_own(&self, engine: &Engine) {
        let me = self.routes.me();
        let seat = self.members.seats[usize::from(me)].lock();
        let is_current = self.unsettled.look(Debts::counts)
            && self.agreement.fits()
            && !self.stops()
            && !self.is_behind()
            && !self.is_stranger();
        if is_current != self.routes.reach(me).counts() {
            self.begin_handover(is_current);
        }
        let gives_way = seat.clock_off || engine.ignores_changes() || self.gives_way();
        let reach = Reach::of_self(is_current, gives_way);
        self.routes.set_reach(me, reach);
    }

    /// What gossip believes of another member; `None`: that is this node.
    pub(in crate::node) fn view(&self, node: NodeId, now: Moment) -> Option<View> {
        self.members.gossip.lock().view(node, now)
    }

    /// The same of this node, which says `own` of itself.
    pub(in crate::node) fn own_view(&self, own: Own, now: Moment) -> View {
        let gossip = self.members.gossip.lock();
        View {
            state: MemberState::Alive,
            phi: 0.0,
            silence_ms: 0,
            elsewhere_ms: None,
            pulse: gossip.pulse(),
            own: Some(own),
            clock_off: gossip.clock().is_off(),
            clock_ms: Some(gossip.clock().median_ms(now)),
            suspected_by: Vec::new(),
        }
    }

    /// Milliseconds since others heard of `node` what this one has not.
    pub(in crate::node) fn heard_elsewhere(&self, node: NodeId) -> Option<u64> {
        self.view(node, self.moment())?.elsewhere_ms
    }

    /// Whether a peer is alive and says that it counts.
    pub(super) fn says_that_it_counts(&self, node: NodeId) -> bool {
        self.view(node, self.moment()).is_some_and(|view| {
            view.state == MemberState::Alive && view.own.is_some_and(|own| own.counting)
        })
    }
}
