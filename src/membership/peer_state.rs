//! The state machine of one peer's status for routing: up, returning or down, with hysteresis
//! (sans-I/O).
//!
//! Moving a key's coordinator back and forth creates needless siblings. So a peer is marked down
//! only on strong evidence, and is up again only when it has what it missed (Dynamo §4.6, §4.8.3).
//!
//! ```text
//!            refused · goodbye · suspicion confirmed · reconnect timeout
//!      ┌────────────────────────────────────────────────────────────────┐
//!      │                                                                ▼
//!  ┌───┴──┐  alive, caught up, and reports eligible   ┌───────────┐  ┌──────┐
//!  │  Up  │◄──────────────────────────────────────────┤ Returning │◄─┤ Down │
//!  └───┬──┘                                           └─────▲─────┘  └──────┘
//!      └─────────────── reports ineligible ─────────────────┘   a new link
//! ```
//!
//! A restarted process knows that it was offline, and does not report itself eligible before it has
//! synced with all reachable peers, so its report proves that it has caught up. A process that was
//! merely cut off does not know what it missed, so this node must have brought it up to date, or
//! have shown it the gap, after which it yields by itself.
//!
//! A link that is lost and restored within the timeout, to the same incarnation, changes nothing:
//! requests in flight fail, but no failover happens.
//!
//! Invariant: a peer is `Up` only after it has reported itself eligible, on the current link or on
//! the one whose reconnect timeout is still running.

use kvorum_base::time::MonotonicMs;

/// How long a disconnected peer is awaited, in milliseconds.
pub const RECONNECT_TIMEOUT_MS: u64 = 3_000;

/// A peer's status for routing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PeerStatus {
    /// It is quorum-eligible, and coordinates where it is the first replica.
    Up,
    /// It receives writes, but is not quorum-eligible and does not coordinate.
    Returning,
    /// It is excluded from routing.
    Down,
}

/// The gossip verdict on the peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Suspicion {
    /// It is not suspected.
    #[default]
    None,
    /// Only this node suspects it.
    Local,
    /// Other members suspect it too.
    Confirmed,
    /// It announced its shutdown.
    Left,
}

/// Tracks one peer's status. Any `on_…` call may change it; read it with
/// [`PeerStateMachine::status`].
#[derive(Clone, Debug)]
pub struct PeerStateMachine {
    reconnect_timeout_ms: u64,
    status: PeerStatus,
    linked: bool,
    /// When the link was lost, while the reconnect timeout is running.
    lost_at: Option<MonotonicMs>,
    /// Its address has refused a connection since the link was last up.
    refused: bool,
    /// It was declared dead or said goodbye on the current link. Only a new link or new heartbeats
    /// reset this.
    declared_dead: bool,
    suspicion: Suspicion,
    /// Its last known incarnation.
    incarnation: Option<u64>,
    /// As reported by the peer itself.
    is_eligible: bool,
    /// Whether it has reported itself ineligible on this link.
    reported_ineligible: bool,
    caught_up: bool,
    may_have_coordinated: bool,
    /// When its last link ended, and whether it had said goodbye.
    link_end: Option<(MonotonicMs, bool)>,
    crashed_at: Option<MonotonicMs>,
}

impl PeerStateMachine {
    /// A peer that was never met.
    pub fn new(reconnect_timeout_ms: u64) -> PeerStateMachine {
        PeerStateMachine {
            reconnect_timeout_ms,
            status: PeerStatus::Down,
            linked: false,
            lost_at: None,
            refused: false,
            declared_dead: false,
            suspicion: Suspicion::None,
            incarnation: None,
            is_eligible: false,
            reported_ineligible: false,
            caught_up: false,
            may_have_coordinated: false,
            link_end: None,
            crashed_at: None,
        }
    }

    /// The current status.
    pub fn status(&self) -> PeerStatus {
        self.status
    }

    /// Whether there is a link. A peer that is `Up` without one is awaited: it remains the
    /// coordinator, but cannot be sent requests.
    pub fn is_linked(&self) -> bool {
        self.linked
    }

    /// When the link to an earlier process ended that may have lost writes since.
    pub fn crashed_at(&self) -> Option<MonotonicMs> {
        self.crashed_at
    }

    /// Whether the peer may be serving, but stays out of the routes until its heartbeats are back.
    pub fn is_awaiting_heartbeats(&self) -> bool {
        self.suspicion == Suspicion::Confirmed && (self.is_eligible || !self.reported_ineligible)
    }

    /// Whether the peer serves, but stays out of the routes until it has what it missed.
    pub fn is_catching_up(&self) -> bool {
        self.status == PeerStatus::Returning && (self.is_eligible || !self.reported_ineligible)
    }

    /// Whether going down from `before` to the current status needs a failover. Even a peer that was
    /// still returning may have sent others writes that this node lacks. But one that has said all
    /// along that it lacks data has coordinated nothing, and its links may break again and again.
    pub fn needs_failover(&self, before: PeerStatus) -> bool {
        before != PeerStatus::Down && self.status == PeerStatus::Down && self.may_have_coordinated
    }

    /// Whether a handshake with this incarnation comes from another process than the awaited one,
    /// or from one that may have lost its data.
    pub fn replaces_awaited_process(&self, incarnation: u64, lossy: bool) -> bool {
        let is_same = self.incarnation == Some(incarnation) && !lossy;
        self.status == PeerStatus::Up && !self.linked && !is_same
    }

    /// A link to the peer is up. `incarnation` is any number that differs between its processes.
    /// `lossy`: its handshake says that it may have lost data or cannot store any.
    pub fn on_link_up(&mut self, incarnation: u64, lossy: bool, now: MonotonicMs) {
        let previous = self.incarnation.replace(incarnation);
        let waited_for = self.status == PeerStatus::Up && previous == Some(incarnation);
        self.may_have_coordinated = self.status != PeerStatus::Down || !lossy;
        if let Some((at, is_clean)) = self.link_end.filter(|_| previous != Some(incarnation))
            && (lossy || !is_clean)
        {
            self.crashed_at = Some(at);
        }
        self.linked = true;
        self.reported_ineligible = false;
        self.refused = false;
        self.declared_dead = false;
        self.lost_at = None;
        if !waited_for {
            self.is_eligible = false;
            self.caught_up = previous != Some(incarnation);
            self.status = PeerStatus::Down;
        }
        if lossy {
            // It must not be eligible even briefly: writes that counted it would have fewer copies
            // than they claim.
            (self.is_eligible, self.reported_ineligible) = (false, true);
        }
        self.reevaluate(now);
    }

    /// The link was lost without a goodbye.
    pub fn on_link_lost(&mut self, now: MonotonicMs) {
        // A repeated notification must not restart the timeout.
        let was_linked = std::mem::replace(&mut self.linked, false);
        if was_linked {
            self.link_end = Some((now, false));
        }
        if was_linked && self.status == PeerStatus::Up {
            self.lost_at = Some(now);
        }
        self.reevaluate(now);
    }

    /// The link was closed because the peer announced its shutdown.
    pub fn on_goodbye(&mut self, now: MonotonicMs) {
        (self.linked, self.declared_dead, self.link_end) = (false, true, Some((now, true)));
        self.reevaluate(now);
    }

    /// The peer's address refused a connection. While a link is up this has no effect yet; the
    /// link's end will show that the process is gone.
    pub fn on_refused(&mut self, now: MonotonicMs) {
        self.refused = true;
        self.reevaluate(now);
    }

    /// The gossip verdict has changed.
    pub fn on_suspicion(&mut self, suspicion: Suspicion, now: MonotonicMs) {
        self.suspicion = suspicion;
        self.declared_dead = self.is_suspicion_enough();
        self.reevaluate(now);
    }

    /// Another member has declared the peer dead. This node follows at once if it has any reason
    /// to, or the two would use different coordinators. `is_doubted`: no recent heartbeat has
    /// arrived here.
    pub fn on_declared_dead_elsewhere(&mut self, is_doubted: bool, now: MonotonicMs) {
        // A link that is newer than the goodbye leads to the next process, and the verdict is late.
        let has_returned = self.linked && self.suspicion == Suspicion::Left;
        if !has_returned && (is_doubted || !self.linked || self.suspicion != Suspicion::None) {
            self.declared_dead = true;
            self.reevaluate(now);
        }
    }

    /// The peer reports on the current link whether it is quorum-eligible.
    pub fn on_status(&mut self, is_eligible: bool, now: MonotonicMs) {
        // Ignore a late report from a lost link.
        if self.linked {
            // A peer that is eligible again has synced with all reachable nodes, including this
            // one.
            self.caught_up |= self.reported_ineligible && is_eligible;
            self.reported_ineligible |= !is_eligible;
            self.is_eligible = is_eligible;
            self.may_have_coordinated |= is_eligible;
            self.reevaluate(now);
        }
    }

    /// The peer has received everything that it missed while it was down.
    pub fn on_caught_up(&mut self, now: MonotonicMs) {
        if self.linked {
            self.caught_up = true;
            self.reevaluate(now);
        }
    }

    /// Checks the reconnect timeout.
    pub fn on_tick(&mut self, now: MonotonicMs) {
        self.reevaluate(now);
    }

    fn mark_down(&mut self) {
        self.status = PeerStatus::Down;
        self.lost_at = None;
        self.caught_up = false;
    }

    /// Whether other members suspect the peer too, or it has left.
    pub fn is_suspicion_enough(&self) -> bool {
        matches!(self.suspicion, Suspicion::Confirmed | Suspicion::Left)
    }

    /// Whether the peer can no longer be awaited.
    fn is_gone(&self, now: MonotonicMs) -> bool {
        let timed_out =
            self.lost_at.is_none_or(|lost| now.since(lost) >= self.reconnect_timeout_ms);
        self.declared_dead || !self.linked && (self.refused || timed_out)
    }

    fn reevaluate(&mut self, now: MonotonicMs) {
        if self.is_gone(now) {
            if self.status != PeerStatus::Down {
                self.mark_down();
            }
        } else if self.linked {
            // A connected peer receives writes even before its heartbeats arrive, or it would miss
            // them.
            let up = self.is_eligible && self.caught_up && !self.is_suspicion_enough();
            self.status = if up { PeerStatus::Up } else { PeerStatus::Returning };
        } else if self.status == PeerStatus::Returning {
            self.mark_down();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    use PeerStatus::{Down, Returning, Up};

    const T: MonotonicMs = MonotonicMs(10_000);

    fn later(ms: u64) -> MonotonicMs {
        MonotonicMs(T.0 + ms)
    }

    fn up() -> PeerStateMachine {
        let mut peer = PeerStateMachine::new(RECONNECT_TIMEOUT_MS);
        peer.on_link_up(1, false, T);
        peer.on_status(true, T);
        assert_eq!(peer.status(), Up);
        peer
    }

    fn down() -> PeerStateMachine {
        let mut peer = up();
        peer.on_refused(T);
        peer.on_link_lost(T);
        assert_eq!(peer.status(), Down);
        peer
    }

    #[test]
    fn lossy_peer_needs_a_failover_only_once_it_was_eligible() {
        let (mut peer, now) = (PeerStateMachine::new(0), MonotonicMs(0));
        for (is_lossy, is_eligible) in [(true, false), (true, true), (false, false), (true, false)]
        {
            peer.on_link_up(1, is_lossy, now);
            peer.on_status(is_eligible, now);
            let before = peer.status();
            peer.on_link_lost(now);
            assert_eq!(peer.needs_failover(before), is_eligible || !is_lossy);
        }
    }

    #[test]
    fn late_verdict_spares_the_process_that_follows_a_goodbye() {
        let mut peer = up();
        peer.on_suspicion(Suspicion::Left, T);
        peer.on_goodbye(T);
        peer.on_link_up(2, false, later(500));
        peer.on_declared_dead_elsewhere(true, later(600));
        assert_eq!(peer.status(), Returning);
    }

    #[test]
    fn new_peer_follows_its_reported_status() {
        let mut peer = PeerStateMachine::new(RECONNECT_TIMEOUT_MS);
        assert_eq!(peer.status(), Down);
        peer.on_link_up(1, false, T);
        assert_eq!(peer.status(), Returning);
        peer.on_status(false, T);
        assert_eq!(peer.status(), Returning);
        peer.on_status(true, T);
        assert_eq!(peer.status(), Up);
        peer.on_status(false, T);
        assert_eq!(peer.status(), Returning, "a full disk, for one");
        peer.on_status(true, T);
        assert_eq!(peer.status(), Up, "it got all writes meanwhile");
    }

    #[test]
    fn brief_link_loss_keeps_peer_up() {
        let mut peer = up();
        peer.on_link_lost(T);
        assert_eq!((peer.status(), peer.is_linked()), (Up, false));
        peer.on_tick(later(RECONNECT_TIMEOUT_MS - 1));
        peer.on_suspicion(Suspicion::Local, later(RECONNECT_TIMEOUT_MS - 1));
        assert_eq!(peer.status(), Up);
        peer.on_link_up(1, false, later(RECONNECT_TIMEOUT_MS - 1));
        assert_eq!((peer.status(), peer.is_linked()), (Up, true));
        peer.on_tick(later(RECONNECT_TIMEOUT_MS * 9));
        assert_eq!(peer.status(), Up);
    }

    #[test]
    fn new_incarnation_must_report_eligible_again() {
        let mut peer = up();
        assert!(!peer.replaces_awaited_process(2, true), "its link still stands");
        peer.on_link_lost(T);
        for (incarnation, lossy, is_replaced) in
            [(1, false, false), (1, true, true), (2, false, true)]
        {
            assert_eq!(peer.replaces_awaited_process(incarnation, lossy), is_replaced);
        }
        peer.on_link_up(2, false, later(100));
        assert_eq!(peer.status(), Returning);
        peer.on_status(false, later(100));
        assert_eq!(peer.status(), Returning);
        peer.on_status(true, later(200));
        assert_eq!(peer.status(), Up, "it knows when it has caught up");
    }

    #[test]
    fn strong_evidence_marks_peer_down_at_once() {
        let mut refused = up();
        refused.on_refused(T);
        assert_eq!(refused.status(), Up, "its link still stands");
        refused.on_link_lost(T);
        assert_eq!(refused.status(), Down);

        let mut refused_later = up();
        refused_later.on_link_lost(T);
        refused_later.on_refused(T);
        assert_eq!(refused_later.status(), Down);

        let mut goodbye = up();
        goodbye.on_goodbye(T);
        goodbye.on_tick(later(50));
        assert_eq!(goodbye.status(), Down);

        for suspicion in [Suspicion::Confirmed, Suspicion::Left] {
            let mut silent = up();
            silent.on_suspicion(Suspicion::Local, T);
            assert_eq!(silent.status(), Up);
            silent.on_suspicion(suspicion, T);
            assert_eq!(silent.status(), Down, "whatever the link says");
        }
    }

    #[test]
    fn remote_declaration_applies_only_to_a_doubted_peer() {
        let mut notified = up();
        notified.on_declared_dead_elsewhere(false, T);
        assert_eq!(notified.status(), Up);
        notified.on_declared_dead_elsewhere(true, T);
        assert_eq!(notified.status(), Down);

        let (mut silent, mut unlinked) = (up(), up());
        silent.on_suspicion(Suspicion::Local, T);
        unlinked.on_link_lost(T);
        for peer in [&mut silent, &mut unlinked] {
            assert_eq!(peer.status(), Up);
            peer.on_declared_dead_elsewhere(false, T);
            assert_eq!(peer.status(), Down);
            peer.on_link_up(2, false, later(100));
            peer.on_suspicion(Suspicion::None, later(100));
            peer.on_status(true, later(200));
            assert_eq!(peer.status(), Up, "another link makes up for it");
        }
    }

    #[test]
    fn peer_is_down_after_reconnect_timeout() {
        let mut peer = up();
        peer.on_link_lost(T);
        peer.on_tick(later(RECONNECT_TIMEOUT_MS));
        assert_eq!(peer.status(), Down);
    }

    #[test]
    fn return_needs_link_heartbeats_catch_up_and_status() {
        let mut peer = down();
        peer.on_suspicion(Suspicion::Confirmed, T);
        assert_eq!(peer.status(), Down);
        peer.on_link_up(1, false, T);
        assert_eq!(peer.status(), Returning, "it takes writes");
        peer.on_status(true, T);
        assert_eq!(peer.status(), Returning);
        peer.on_caught_up(T);
        assert_eq!(peer.status(), Returning, "no heartbeat yet");
        peer.on_suspicion(Suspicion::None, T);
        assert_eq!(peer.status(), Up);
    }

    #[test]
    fn peer_that_reported_ineligible_is_up_once_eligible() {
        let mut peer = down();
        peer.on_link_up(1, false, T);
        peer.on_status(false, T);
        assert_eq!(peer.status(), Returning);
        peer.on_status(true, T);
        assert_eq!(peer.status(), Up, "it detected its pause and has synced");
    }

    #[test]
    fn lossy_handshake_makes_peer_ineligible_at_once() {
        let mut peer = up();
        peer.on_link_lost(T);
        peer.on_link_up(1, true, later(100));
        assert_eq!(peer.status(), Returning);
        peer.on_status(true, later(200));
        assert_eq!(peer.status(), Up);
    }

    #[test]
    fn revived_silent_peer_must_catch_up() {
        let mut peer = up();
        peer.on_suspicion(Suspicion::Confirmed, T);
        peer.on_suspicion(Suspicion::None, later(500));
        assert_eq!(peer.status(), Returning);
        peer.on_caught_up(later(600));
        assert_eq!(peer.status(), Up);
    }

    #[test]
    fn a_returning_peer_that_is_lost_is_not_waited_for() {
        let mut peer = down();
        peer.on_link_up(1, false, T);
        assert_eq!(peer.status(), Returning);
        peer.on_link_lost(T);
        assert_eq!(peer.status(), Down);
    }

    #[derive(Clone, Copy, Debug)]
    enum Event {
        LinkUp(u64, bool),
        LinkLost,
        Goodbye,
        Refused,
        Suspicion(Suspicion),
        Status(bool),
        DeclaredDeadElsewhere(bool),
        CaughtUp,
        Wait(u64),
    }

    fn event() -> impl Strategy<Value = Event> {
        prop_oneof![
            (0u64..3, any::<bool>())
                .prop_map(|(incarnation, lossy)| Event::LinkUp(incarnation, lossy)),
            Just(Event::LinkLost),
            Just(Event::Goodbye),
            Just(Event::Refused),
            prop_oneof![
                Just(Suspicion::None),
                Just(Suspicion::Local),
                Just(Suspicion::Confirmed),
                Just(Suspicion::Left)
            ]
            .prop_map(Event::Suspicion),
            any::<bool>().prop_map(Event::Status),
            any::<bool>().prop_map(Event::DeclaredDeadElsewhere),
            Just(Event::CaughtUp),
            (0u64..4_000).prop_map(Event::Wait),
        ]
    }

    proptest! {
        #[test]
        fn up_implies_eligible_and_caught_up(
            events in proptest::collection::vec(event(), 0..60),
        ) {
            let (mut peer, mut now) = (PeerStateMachine::new(RECONNECT_TIMEOUT_MS), T);
            let mut gone_for = 0;
            for event in events {
                let before = peer.status();
                match event {
                    Event::LinkUp(incarnation, lossy) => peer.on_link_up(incarnation, lossy, now),
                    Event::LinkLost => peer.on_link_lost(now),
                    Event::Goodbye => peer.on_goodbye(now),
                    Event::Refused => peer.on_refused(now),
                    Event::Suspicion(suspicion) => peer.on_suspicion(suspicion, now),
                    Event::Status(is_eligible) => peer.on_status(is_eligible, now),
                    Event::DeclaredDeadElsewhere(is_doubted) => peer.on_declared_dead_elsewhere(is_doubted, now),
                    Event::CaughtUp => peer.on_caught_up(now),
                    Event::Wait(ms) => {
                        now = MonotonicMs(now.0 + ms);
                        peer.on_tick(now);
                        gone_for = if peer.is_linked() { 0 } else { gone_for + ms };
                    }
                }
                if peer.is_linked() {
                    gone_for = 0;
                }
                if peer.status() == Up {
                    prop_assert!(peer.is_eligible && peer.caught_up);
                    prop_assert!(gone_for < RECONNECT_TIMEOUT_MS);
                }
                if peer.status() == Returning {
                    prop_assert!(peer.is_linked());
                }
                if before == Down && peer.status() == Up {
                    prop_assert!(peer.caught_up);
                }
            }
        }
    }
}
