//! A node's time (sans-I/O): it runs with the monotonic clock, and steps only where a majority of
//! the wall clocks agrees. So one wrong wall clock changes no node's time, not even its own.
//!
//! The clocks are this node's and those of the members that it hears. As in Marzullo's algorithm,
//! each is an interval. A peer read its clock before its heartbeat arrived, and after this node had
//! sent the heartbeat that the peer's rumours echo. A slow link only widens the interval.
//!
//! ```text
//!   own    |                                 The time steps forward to what most clocks have
//!   n2                  ├───┤                reached, and back to what most are behind.
//!   n3                  ├───────┤            In between it stays.
//!   time ─────────────► ├───┤ ◄────────
//! ```
//!
//! A single node follows its wall clock. So does a starting member until it hears a peer; it then
//! takes the time that most clocks have reached. If it hears only one peer, a clock that the running
//! cluster has confirmed wins over its own. Later, such a clock does so only if its node hears a third.
//!
//! The clocks of one site may share a time service. So a side without most members steps far only to
//! a time that a peer has already. Two equal sides that disagree take the time of the one that has run
//! longer.
//!
//! All times here are offsets from this node's monotonic clock, in milliseconds.

use std::collections::{BTreeMap, VecDeque};

use kvorum_base::id::NodeId;
use kvorum_base::time::{Hlc, MonotonicMs, UnixMs};

use super::heartbeat::{HeartbeatVersion, Message};

/// Clocks are read in whole milliseconds, so two readings of the same one differ by up to this.
pub const ROUNDING_MS: u64 = 2;

/// Clocks that differ by up to this agree. It exceeds any delay of a healthy network.
const AGREEMENT_MS: u64 = 500;

/// A larger step needs heartbeats that arrive this long after the first majority for it. Otherwise
/// a clock that has just been corrected would vote with one that has just gone wrong.
const RECHECK_AFTER_MS: u64 = 500;

/// With so many peers' clocks, one wrong clock is outvoted.
pub const DECIDING_PEERS: usize = 2;

/// How long a node waits for those clocks after a suspension.
const DOUBT_MS_MAX: u64 = 3_000;

/// Nodes whose counts of heartbeats differ by up to this have started together.
const SAME_AGE_ROUNDS: u64 = 25;

/// This node's heartbeats whose echo it can date.
const SENT_MAX: usize = 64;

/// The latest time that a timestamp can hold.
const TIME_MAX: UnixMs = Hlc(u64::MAX).ms();

/// What a node's time follows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TimeSource {
    /// Its wall clock.
    WallClock,
    /// Its monotonic clock, plus so many milliseconds.
    Monotonic(i64),
}

/// What is known of a peer's wall clock.
#[derive(Clone, Copy, Debug)]
struct PeerClock {
    low: i64,
    /// `None` without an echo.
    high: Option<i64>,
    heard_at: MonotonicMs,
    /// Whether the peer itself knows that the clock is wrong.
    is_skewed: bool,
    /// Whether the peer knows that it is right.
    is_confirmed: bool,
    /// Whether the peer hears a member other than this node.
    hears_third: bool,
    /// How many heartbeats its process has sent.
    rounds: u64,
}

impl PeerClock {
    /// Whether the clock certainly disagrees with `time`.
    fn contradicts(&self, time: i64) -> bool {
        self.low > time + AGREEMENT_MS as i64
            || self.high.is_some_and(|high| high < time - AGREEMENT_MS as i64)
    }

    /// The upper bound. A clock that cannot be told from `own` counts as equal to it, so that the
    /// time returns to that exactly.
    fn high_beside(&self, own: i64) -> i64 {
        let Some(high) = self.high else { return i64::MAX };
        let is_alike = own + ROUNDING_MS as i64 >= self.low && own <= high;
        if is_alike && own.abs_diff(self.low) <= AGREEMENT_MS { own } else { high }
    }
}

/// Derives a node's time from its own wall clock and those in its peers' heartbeats.
#[derive(Clone, Debug, Default)]
pub(crate) struct MajorityTime {
    /// `None` until a starting member hears a peer.
    source: Option<TimeSource>,
    /// Whether the time was picked from two clocks that disagree, so that a third decides again.
    is_tie: bool,
    /// The latest timestamp in the log at the start.
    log_end: UnixMs,
    peers: BTreeMap<NodeId, PeerClock>,
    sent: VecDeque<(HeartbeatVersion, MonotonicMs)>,
    /// Since when a majority has called for a large step.
    disputed_since: Option<MonotonicMs>,
    /// Until when the node waits for fresh clocks after a suspension.
    doubted_until: MonotonicMs,
}

fn offset_of(time: UnixMs, now: MonotonicMs) -> i64 {
    time.min(TIME_MAX).0 as i64 - now.0 as i64
}

/// The `nth` greatest of `values`, counted from 1.
fn nth_greatest(values: impl Iterator<Item = i64>, nth: usize) -> i64 {
    let mut values = Vec::from_iter(values);
    values.sort_unstable();
    values[values.len() - nth]
}

impl MajorityTime {
    pub(crate) fn set_log_end(&mut self, log_end: UnixMs) {
        self.log_end = log_end;
    }

    /// This node sends its heartbeat `version` no earlier than `now`.
    pub(crate) fn on_sent(&mut self, version: HeartbeatVersion, now: MonotonicMs) {
        if self.sent.len() == SENT_MAX {
            self.sent.pop_front();
        }
        self.sent.push_back((version, now));
    }

    /// A heartbeat of `peer` has arrived by `now` at the node `me`.
    pub(crate) fn on_heartbeat(
        &mut self,
        (me, peer): (NodeId, NodeId),
        message: &Message,
        now: MonotonicMs,
    ) {
        let low = offset_of(message.wall, now);
        let echo = message.rumours.iter().find(|rumour| rumour.node == me);
        let sent = echo.and_then(|echo| self.sent.iter().find(|sent| sent.0 == echo.version));
        let earlier = || self.peers.get(&peer)?.high.filter(|&high| high >= low);
        let high = sent.map(|sent| offset_of(message.wall, sent.1)).or_else(earlier);
        let (is_skewed, is_confirmed) = (message.clock_skewed, message.own.is_clock_confirmed);
        let hears_third = message.rumours.iter().any(|it| {
            let is_suspect = message.suspects.iter().any(|suspect| suspect.node == it.node);
            ![me, peer].contains(&it.node) && !it.left && !is_suspect
        });
        let (heard_at, rounds) = (now, message.version.counter);
        let clock = PeerClock { low, high, heard_at, is_skewed, is_confirmed, hears_third, rounds };
        self.peers.insert(peer, clock);
    }

    /// Stops counting the clock of `peer`, which is silent, was removed or has restarted.
    pub(crate) fn forget(&mut self, peer: NodeId) {
        self.peers.remove(&peer);
    }

    /// The monotonic clock may have stood still, so what is known of the peers' clocks is void.
    pub(crate) fn on_suspension(&mut self, now: MonotonicMs) {
        self.peers.clear();
        self.doubted_until = MonotonicMs(now.0 + DOUBT_MS_MAX);
    }

    /// Whether the time has yet to be checked after a suspension, with so many other members.
    pub(crate) fn is_in_doubt(&mut self, peers: usize, now: MonotonicMs) -> bool {
        if self.peers.len() >= peers.min(DECIDING_PEERS) && self.disputed_since.is_none() {
            self.doubted_until = MonotonicMs(0);
        }
        now < self.doubted_until
    }

    /// Whether the clock of `peer` seems to disagree with this node's time. The peer may then need
    /// an echo, to tell that from a slow link.
    pub(crate) fn is_disputed_by(&self, peer: NodeId) -> bool {
        let Some(TimeSource::Monotonic(time)) = self.source else { return false };
        self.peers.get(&peer).is_some_and(|clock| clock.low.abs_diff(time) > AGREEMENT_MS)
    }

    /// How many peers' clocks count.
    pub(crate) fn peers_heard(&self) -> usize {
        self.peers.len()
    }

    /// How far the wall clock of `peer` is at least ahead of `wall`, which is this node's at `now`.
    pub(crate) fn peer_offset_ms(
        &self,
        peer: NodeId,
        now: MonotonicMs,
        wall: UnixMs,
    ) -> Option<i64> {
        Some(self.peers.get(&peer)?.low - offset_of(wall, now))
    }

    /// How far this node's time is ahead of its wall clock.
    pub(crate) fn correction_ms(&self, now: MonotonicMs, wall: UnixMs) -> i64 {
        match self.source {
            Some(TimeSource::Monotonic(time)) => time - offset_of(wall, now),
            Some(TimeSource::WallClock) | None => 0,
        }
    }

    /// Whether `wall` agrees with this node's time, and that was not picked in a tie.
    pub(crate) fn confirms(&self, now: MonotonicMs, wall: UnixMs) -> bool {
        self.source.is_some()
            && !self.is_tie
            && self.correction_ms(now, wall).unsigned_abs() <= AGREEMENT_MS
    }

    /// Re-evaluates the time. Returns its source if that has changed. The cluster has
    /// `others` members besides this node.
    pub(crate) fn update(
        &mut self,
        now: MonotonicMs,
        wall: UnixMs,
        others: usize,
    ) -> Option<TimeSource> {
        let own = offset_of(wall, now);
        self.disputed_since.take_if(|_| self.peers.is_empty());
        let can_break_tie = self.peers.len() > 1 || self.peers.values().any(|it| it.is_confirmed);
        let source = match self.source {
            _ if others == 0 => TimeSource::WallClock,
            Some(TimeSource::WallClock) => TimeSource::Monotonic(own),
            _ if self.peers.is_empty() => return None,
            None => TimeSource::Monotonic(self.pick(own, now)),
            Some(_) if self.is_tie && can_break_tie => TimeSource::Monotonic(self.pick(own, now)),
            Some(TimeSource::Monotonic(time)) => TimeSource::Monotonic(
                self.time_of_elder_side(time, own)
                    .unwrap_or_else(|| self.step(time, own, others, now)),
            ),
        };
        (self.source.replace(source) != Some(source)).then_some(source)
    }

    /// The time of a starting node.
    fn pick(&mut self, own: i64, now: MonotonicMs) -> i64 {
        let lows = self.peers.values().map(|peer| peer.low).chain([own]);
        let reached = nth_greatest(lows, self.majority());
        let only_peer = self.peers.values().next().filter(|_| self.peers.len() == 1);
        let rival = only_peer.filter(|peer| peer.low.abs_diff(own) > AGREEMENT_MS);
        self.is_tie = rival.is_some_and(|peer| !peer.is_confirmed);
        // The earlier of two clocks expires no key early. But it is the wrong one if it is before
        // writes that have happened.
        let is_possible = |time| time + AGREEMENT_MS as i64 >= offset_of(self.log_end, now);
        match rival {
            Some(peer) if peer.is_confirmed => peer.low,
            Some(peer) if peer.is_skewed => own,
            Some(peer) if !is_possible(reached) && is_possible(peer.low.max(own)) => {
                peer.low.max(own)
            }
            // The heartbeats were on their way for a while.
            _ if own >= reached && own.abs_diff(reached) <= AGREEMENT_MS => own,
            _ => reached,
        }
    }

    /// The time of other nodes, if no majority of the clocks decides between that and `time`, and
    /// those have run longer. Of two sides that have started together, the earlier time wins.
    fn time_of_elder_side(&self, time: i64, own: i64) -> Option<i64> {
        let confirmed = || self.peers.values().filter(|peer| peer.is_confirmed);
        let rival = confirmed().filter(|it| it.contradicts(time)).max_by_key(|it| it.rounds)?;
        let own_rounds = self.sent.back().filter(|_| own.abs_diff(time) <= AGREEMENT_MS);
        let allies = confirmed().filter(|it| it.low.abs_diff(time) <= AGREEMENT_MS);
        let rounds = allies.map(|it| it.rounds).chain(own_rounds.map(|it| it.0.counter)).max();
        let is_elder =
            rounds.is_none_or(|rounds| match rounds.abs_diff(rival.rounds) <= SAME_AGE_ROUNDS {
                true => rival.low < time,
                false => rival.rounds > rounds,
            });
        let is_possible = |time: i64| {
            self.nearest(time, own, self.majority(), MonotonicMs(0)).abs_diff(time) <= AGREEMENT_MS
        };
        // Of two or three clocks, one may be wrong by itself.
        (self.peers.len() > DECIDING_PEERS && is_elder && is_possible(rival.low))
            .then_some(rival.low)
    }

    /// The time of a running node that was `time`.
    fn step(&mut self, time: i64, own: i64, others: usize, now: MonotonicMs) -> i64 {
        let own = self.overruled(own).unwrap_or(own);
        let (any_age, all) = (MonotonicMs(0), self.peers.len() + 1);
        let is_far = |to: i64| to.abs_diff(time) > AGREEMENT_MS;
        let wanted = self.nearest(time, own, self.majority(), any_age);
        if !is_far(wanted) {
            self.disputed_since = None;
            return if wanted.abs_diff(time) > ROUNDING_MS { wanted } else { time };
        }
        let has_it = |peer: &PeerClock| peer.is_confirmed && !peer.contradicts(wanted);
        let most_members = others.div_ceil(2) + 1;
        if !is_far(self.nearest(time, own, most_members, any_age))
            && !self.peers.values().any(has_it)
        {
            self.disputed_since = None;
            return time;
        }
        let recheck_at = MonotonicMs(self.disputed_since.get_or_insert(now).0 + RECHECK_AFTER_MS);
        // A machine that was suspended must not run on with its old time.
        let is_unanimous = all > 2 && is_far(self.nearest(time, own, all, any_age));
        if !is_unanimous && !is_far(self.nearest(time, own, self.majority(), recheck_at)) {
            return time;
        }
        self.disputed_since = None;
        wanted
    }

    /// The clock that votes in place of `own`, if the only peer has a majority against it. Otherwise
    /// the time would run with a monotonic clock that is being slewed.
    fn overruled(&self, own: i64) -> Option<i64> {
        let peer = self.peers.values().next().filter(|_| self.peers.len() == 1)?;
        let nearest = own.min(peer.high.unwrap_or(i64::MAX)).max(peer.low);
        let has_majority = peer.is_confirmed && peer.hears_third;
        (has_majority && nearest.abs_diff(own) > AGREEMENT_MS).then_some(nearest)
    }

    fn majority(&self) -> usize {
        let clocks = self.peers.len() + 1;
        clocks / 2 + 1
    }

    /// The time nearest to `time` that is neither before nor after `votes` clocks. Of the peers,
    /// only those vote that were heard `since`.
    fn nearest(&self, time: i64, own: i64, votes: usize, since: MonotonicMs) -> i64 {
        let voters = || self.peers.values().filter(|peer| peer.heard_at >= since);
        if voters().count() + 1 < votes {
            return time;
        }
        let reached = nth_greatest(voters().map(|peer| peer.low).chain([own]), votes);
        let highs = voters().map(|peer| peer.high_beside(own)).chain([own]);
        let behind = -nth_greatest(highs.map(|high| -high), votes);
        time.min(behind).max(reached)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::heartbeat::{GossipReport, Rumour};

    const ME: NodeId = NodeId(0);
    const TRUE: i64 = 1_700_000_000_000;
    const HOUR: i64 = 3_600_000;

    /// A node whose peers send a heartbeat every 200 ms. Clocks are errors from the true time.
    #[derive(Default)]
    struct Rig {
        time: MajorityTime,
        now: u64,
        delay_ms: u64,
        peers_say_skewed: bool,
        peers_say_confirmed: bool,
        peers_hear_third: bool,
        unheard_members: usize,
    }

    fn wall_at(now: u64, error: i64) -> UnixMs {
        UnixMs((TRUE + now as i64 + error) as u64)
    }

    impl Rig {
        fn running(peers: usize) -> Rig {
            let mut rig = Rig::default();
            assert_eq!(rig.run(60, 0, &vec![0; peers]), Some(0));
            rig
        }

        fn hear(&mut self, peer: u16, wall: UnixMs) {
            let counter = (self.now - 1).saturating_sub(2 * self.delay_ms) / 200;
            let version = HeartbeatVersion { generation: 1, counter };
            let message = Message {
                version,
                wall,
                leaving: false,
                clock_skewed: self.peers_say_skewed,
                own: GossipReport {
                    is_clock_confirmed: self.peers_say_confirmed,
                    ..GossipReport::default()
                },
                suspects: Vec::new(),
                rumours: vec![
                    Rumour { node: ME, version, left: false },
                    Rumour { node: NodeId(9), version, left: !self.peers_hear_third },
                ],
            };
            self.time.on_heartbeat((ME, NodeId(peer)), &message, MonotonicMs(self.now));
        }

        /// Returns the error of the node's time; `None` while it follows its wall clock.
        fn run(&mut self, rounds: usize, own: i64, peers: &[i64]) -> Option<i64> {
            let others = peers.len().max(1) + self.unheard_members;
            for _ in 0..rounds {
                let version = HeartbeatVersion { generation: 1, counter: self.now / 200 };
                self.time.on_sent(version, MonotonicMs(self.now));
                self.now += 200;
                let (now, wall) = (MonotonicMs(self.now), wall_at(self.now, own));
                self.time.update(now, wall, others);
                for (peer, error) in (1..).zip(peers) {
                    self.hear(peer, wall_at(self.now, error - self.delay_ms as i64));
                    self.time.update(now, wall, others);
                }
            }
            match self.time.source? {
                TimeSource::Monotonic(time) => Some(time - TRUE),
                TimeSource::WallClock => None,
            }
        }
    }

    #[test]
    fn time_follows_a_majority_forward_and_back_to_the_millisecond() {
        for peers in [&[0][..], &[0, 0], &[0, HOUR]] {
            let mut rig = Rig::running(peers.len());
            assert_eq!(rig.run(5, HOUR, &vec![HOUR; peers.len()]), Some(HOUR));
            assert_eq!(rig.run(5, 0, peers), Some(0));
        }
    }

    #[test]
    fn member_that_hears_no_peer_does_not_step_but_a_single_node_does() {
        let mut rig = Rig::running(2);
        [1, 2].into_iter().for_each(|peer| rig.time.forget(NodeId(peer)));
        assert_eq!(rig.run(50, HOUR, &[]), Some(0));
        let (now, wall) = (MonotonicMs(rig.now), wall_at(rig.now, HOUR));
        assert_eq!(rig.time.correction_ms(now, wall), -HOUR);
        assert_eq!(rig.time.update(now, wall, 0), Some(TimeSource::WallClock));
        assert_eq!(rig.run(50, 0, &[-HOUR]), Some(0), "a joiner does not outvote it");
    }

    #[test]
    fn side_without_most_members_steps_only_to_the_time_of_a_peer() {
        let mut rig = Rig { unheard_members: 3, ..Rig::running(2) };
        assert_eq!(rig.run(20, HOUR, &[HOUR, HOUR]), Some(0));
        rig.peers_say_confirmed = true;
        assert_eq!(rig.run(20, HOUR, &[HOUR, HOUR]), Some(HOUR));
    }

    #[test]
    fn lagging_links_do_not_set_the_time_back() {
        for delay_ms in [300, 3_000, 30_000] {
            let mut rig = Rig::running(2);
            rig.run(400, 0, &[0, 0]);
            rig.delay_ms = delay_ms;
            assert_eq!(rig.run(200, 0, &[0, 0]), Some(0));
        }
    }

    #[test]
    fn corrected_clock_does_not_vote_with_the_next_wrong_one() {
        let mut rig = Rig::running(2);
        rig.run(10, 0, &[HOUR, 0]);
        assert_eq!(rig.run(2, HOUR, &[]), Some(0));
        assert_eq!(rig.run(10, HOUR, &[0, 0]), Some(0));
    }

    #[test]
    fn node_that_was_suspended_steps_at_once() {
        assert_eq!(Rig::running(2).run(1, HOUR, &[HOUR, HOUR]), Some(HOUR));
    }

    #[test]
    fn time_is_in_doubt_after_a_suspension_until_it_has_stepped() {
        // The wall clock of a paused virtual machine may have stood still too.
        for (peers, own) in [(2, HOUR), (2, 0), (4, 0)] {
            let mut rig = Rig::running(peers);
            let is_in_doubt = |rig: &mut Rig| rig.time.is_in_doubt(peers, MonotonicMs(rig.now));
            rig.time.on_suspension(MonotonicMs(rig.now));
            assert_eq!((rig.run(3, own, &[]), is_in_doubt(&mut rig)), (Some(0), true));
            while rig.run(1, own, &[HOUR, HOUR]) == Some(0) {
                assert!(is_in_doubt(&mut rig));
            }
            assert_eq!((rig.run(0, own, &[]), is_in_doubt(&mut rig)), (Some(HOUR), false));
            rig.time.on_suspension(MonotonicMs(rig.now));
            rig.run(15, own, &[]);
            assert!(!is_in_doubt(&mut rig), "no peer is heard");
        }
    }

    #[test]
    fn starting_node_takes_the_time_that_most_have_reached() {
        assert_eq!(Rig::default().run(50, HOUR, &[]), None);
        for (own, peers) in [(HOUR, &[0][..]), (0, &[HOUR]), (-HOUR, &[0, 0]), (0, &[-HOUR, 0])] {
            assert_eq!(Rig::default().run(1, own, peers), Some(0), "{own} with {peers:?}");
        }
        assert_eq!(Rig { delay_ms: 100, ..Rig::default() }.run(1, 0, &[0, 0]), Some(0));
    }

    #[test]
    fn tie_at_the_start_is_broken_by_the_log_or_by_the_peer() {
        for (own, peer, log_end) in [(-HOUR, 0, -9_000), (0, -HOUR, -9_000), (0, HOUR, 2 * HOUR)] {
            let mut rig = Rig::default();
            rig.time.set_log_end(wall_at(0, log_end));
            assert_eq!(rig.run(10, own, &[peer]), Some(0));
        }
        assert_eq!(Rig { peers_say_skewed: true, ..Rig::default() }.run(10, 0, &[-HOUR]), Some(0));
    }

    #[test]
    fn running_peer_wins_a_tie_also_after_the_start() {
        let mut rig = Rig::default();
        assert_eq!(rig.run(10, -HOUR, &[0]), Some(-HOUR));
        assert!(!rig.time.confirms(MonotonicMs(rig.now), wall_at(rig.now, -HOUR)));
        rig.peers_say_confirmed = true;
        assert_eq!(rig.run(1, -HOUR, &[0]), Some(0));
        let confirms = |error| rig.time.confirms(MonotonicMs(rig.now), wall_at(rig.now, error));
        assert_eq!([0, -HOUR].map(confirms), [true, false]);
    }

    /// The node's time and its wall clock have run ahead together.
    #[test]
    fn only_peer_overrules_a_fast_clock_if_it_hears_a_third() {
        for (peers_hear_third, expected) in [(false, 4_000), (true, 0)] {
            let mut rig = Rig { peers_say_confirmed: true, peers_hear_third, ..Rig::running(1) };
            rig.time.source = Some(TimeSource::Monotonic(TRUE + 4_000));
            let error = rig.run(10, 4_000, &[0]).expect("a time");
            assert!((expected..=expected + 200).contains(&error), "{error}");
        }
    }

    proptest! {
        #[test]
        fn one_wrong_clock_never_moves_the_time(
            peers in 1usize..6,
            wrong in any::<prop::sample::Index>(),
            errors in prop::collection::vec((-9_000 * HOUR..9_000 * HOUR, 1usize..8), 1..10),
        ) {
            let mut rig = Rig::running(peers);
            for (error, rounds) in errors {
                let mut clocks = vec![0; peers + 1];
                clocks[wrong.index(peers + 1)] = error;
                prop_assert_eq!(rig.run(rounds, clocks[0], &clocks[1..]), Some(0));
            }
        }

        #[test]
        fn extreme_clocks_do_not_panic(words in prop::collection::vec(any::<u64>(), 2..20)) {
            let mut rig = Rig { now: 200, ..Rig::default() };
            rig.time.set_log_end(UnixMs(words[0]));
            for word in words {
                rig.hear(word as u16 % 4, UnixMs(word >> (word % 64)));
                rig.time.update(MonotonicMs(rig.now), UnixMs(!word), 2);
            }
        }
    }
}
