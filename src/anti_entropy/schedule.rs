//! The anti-entropy schedule: which vnode a node compares next with which peer, and how fast it may
//! send.
//!
//! ```text
//!   the vnode is ineligible until restored       Recovering        at once, full
//!   the vnode may have missed writes             Pending           at once
//!   it may have missed removals due for GC       PendingRemovals   next, full
//!   an operator named the vnode                  Manual            when none is left
//!   every vnode in turn                          Periodic          one per interval ÷ vnodes
//! ```
//!
//! Invariant: a lower priority never goes before a higher one, and a vnode has at most one exchange
//! per peer at a time (the driver reports which are running).
//!
//! An exchange repairs both replicas, so only one of the two initiates the periodic one. The
//! vnode's number decides which, so that each initiates half of them. A manual repair makes two
//! passes over all peers, because only in the second can this node give each peer what it learned
//! from all the others. If nothing is left to send, that pass costs one message per vnode.

use std::collections::BTreeMap;

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::time::MonotonicMs;

/// Passes of a manual repair.
const PASSES: u8 = 2;

/// Jitter of the periodic interval, in percent, so that nodes that started together do not stay in
/// step.
const JITTER_PERCENT: u64 = 25;

/// An idle node starts this many periodic exchanges together, so that they share their packets.
const IDLE_BURST: usize = 16;

/// Why a vnode is compared.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ExchangeTrigger {
    /// It is not quorum-eligible until it is restored.
    Recovering,
    /// It may have missed writes.
    Pending,
    /// It may have missed removals whose tombstones are due for GC.
    PendingRemovals,
    /// An operator requested it.
    Manual,
    /// Its periodic exchange is due.
    Periodic,
}

/// The exchanges with one peer that must run at once.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct UrgentExchanges {
    /// A recovering vnode that can be restored from that peer.
    pub recovering: Option<VnodeId>,
    /// A vnode that may have missed writes of that peer.
    pub pending: Option<VnodeId>,
    /// A vnode that may have missed removals whose tombstones are due for GC.
    pub pending_removals: Option<VnodeId>,
}

impl UrgentExchanges {
    /// The one with the highest priority.
    pub fn first(self) -> Option<(VnodeId, ExchangeTrigger)> {
        let recovering = self.recovering.map(|vnode| (vnode, ExchangeTrigger::Recovering));
        let pending = || self.pending.map(|vnode| (vnode, ExchangeTrigger::Pending));
        recovering.or_else(pending).or_else(|| {
            self.pending_removals.map(|vnode| (vnode, ExchangeTrigger::PendingRemovals))
        })
    }
}

#[derive(Clone, Debug)]
struct PeriodicRound {
    vnodes: Vec<VnodeId>,
    next_index: usize,
    due_at: MonotonicMs,
}

/// Picks the next exchange for each peer: urgent, then manual, then periodic.
#[derive(Clone, Debug)]
pub struct ExchangeSchedule {
    interval_ms: u64,
    is_idle: bool,
    rng: u64,
    rounds: BTreeMap<NodeId, PeriodicRound>,
    /// The remaining passes of manual repairs.
    manual: BTreeMap<VnodeId, BTreeMap<NodeId, u8>>,
}

/// Whether `me` initiates the periodic exchange of a vnode that it shares with `peer`.
pub const fn is_initiator(me: NodeId, peer: NodeId, vnode: VnodeId) -> bool {
    let lower = me.0 < peer.0;
    let even = (vnode.0 ^ me.0 ^ peer.0) & 1 == 0;
    lower == even
}

impl ExchangeSchedule {
    /// A schedule that compares every vnode with every peer once per `interval_ms`; 0 disables
    /// periodic exchanges. `seed` seeds the jitter.
    pub fn new(interval_ms: u64, seed: u64) -> ExchangeSchedule {
        ExchangeSchedule {
            interval_ms,
            is_idle: false,
            rng: seed,
            rounds: BTreeMap::new(),
            manual: BTreeMap::new(),
        }
    }

    /// Sets whether nothing is being written, so that exchanges will find equal trees.
    pub fn set_idle(&mut self, is_idle: bool) {
        self.is_idle = is_idle;
    }

    /// A link to `peer` came up at `now`. `vnodes` are those whose periodic exchange this node
    /// initiates.
    pub fn on_link_up(&mut self, peer: NodeId, vnodes: Vec<VnodeId>, now: MonotonicMs) {
        let round = PeriodicRound { next_index: 0, due_at: now, vnodes };
        self.rounds.insert(peer, round);
        self.defer(peer, now);
    }

    /// The link to `peer` broke. Returns how many manual exchanges are cancelled.
    pub fn on_link_lost(&mut self, peer: NodeId) -> usize {
        self.rounds.remove(&peer);
        let before = self.manual_remaining();
        for peers in self.manual.values_mut() {
            peers.remove(&peer);
        }
        self.manual.retain(|_, peers| !peers.is_empty());
        before - self.manual_remaining()
    }

    /// An operator requests an exchange of `vnode` with `peer`. Returns how many exchanges that
    /// adds.
    pub fn request(&mut self, peer: NodeId, vnode: VnodeId) -> usize {
        let left = self.manual.entry(vnode).or_default().insert(peer, PASSES);
        usize::from(PASSES - left.unwrap_or(0))
    }

    /// The next exchange with `peer` at `now`, if any. `is_busy` tells which vnodes already have
    /// one running with it.
    pub fn next(
        &mut self,
        peer: NodeId,
        now: MonotonicMs,
        urgent: UrgentExchanges,
        is_busy: impl Fn(VnodeId) -> bool,
    ) -> Option<(VnodeId, ExchangeTrigger)> {
        let found = |vnode: Option<VnodeId>, reason| vnode.map(|vnode| (vnode, reason));
        urgent
            .first()
            .or_else(|| found(self.next_manual(peer, &is_busy), ExchangeTrigger::Manual))
            .or_else(|| found(self.next_periodic(peer, now, &is_busy), ExchangeTrigger::Periodic))
    }

    /// A manual exchange has finished. Returns whether it was still wanted.
    pub fn on_done(&mut self, peer: NodeId, vnode: VnodeId) -> bool {
        let Some(peers) = self.manual.get_mut(&vnode) else { return false };
        let Some(left) = peers.get_mut(&peer) else { return false };
        *left -= 1;
        if *left == 0 {
            peers.remove(&peer);
        }
        if peers.is_empty() {
            self.manual.remove(&vnode);
        }
        true
    }

    /// How many manual exchanges remain.
    pub fn manual_remaining(&self) -> usize {
        self.manual.values().flat_map(BTreeMap::values).map(|&left| usize::from(left)).sum()
    }

    /// When the next periodic exchange with `peer` is due.
    pub fn due_at(&self, peer: NodeId) -> Option<MonotonicMs> {
        self.rounds.get(&peer).filter(|round| self.is_periodic(round)).map(|round| round.due_at)
    }

    fn is_periodic(&self, round: &PeriodicRound) -> bool {
        self.interval_ms > 0 && !round.vnodes.is_empty()
    }

    fn next_manual(&self, peer: NodeId, is_busy: &impl Fn(VnodeId) -> bool) -> Option<VnodeId> {
        let is_next = |peers: &BTreeMap<NodeId, u8>| {
            peers.contains_key(&peer) && peers.get(&peer) == peers.values().max()
        };
        let mut all = self.manual.iter().filter(|(vnode, _)| !is_busy(**vnode));
        all.find(|(_, peers)| is_next(peers)).map(|(vnode, _)| *vnode)
    }

    fn next_periodic(
        &mut self,
        peer: NodeId,
        now: MonotonicMs,
        is_busy: &impl Fn(VnodeId) -> bool,
    ) -> Option<VnodeId> {
        let due = self.due_at(peer).is_some_and(|due| due <= now);
        let round = self.rounds.get_mut(&peer).filter(|_| due)?;
        let vnode = round.vnodes[round.next_index % round.vnodes.len()];
        round.next_index = (round.next_index + 1) % round.vnodes.len();
        self.defer(peer, now);
        (!is_busy(vnode)).then_some(vnode)
    }

    /// Schedules the next periodic exchange with `peer`, counted from now. Missed ones are not made
    /// up.
    fn defer(&mut self, peer: NodeId, now: MonotonicMs) {
        let Some(round) = self.rounds.get_mut(&peer) else { return };
        let burst = if self.is_idle { IDLE_BURST } else { 1 };
        if !round.next_index.is_multiple_of(burst) {
            return;
        }
        let next_count = burst.min(round.vnodes.len() - round.next_index) as u64;
        let step = self.interval_ms / round.vnodes.len().max(1) as u64 * next_count;
        // A xorshift generator (Marsaglia, 2003) is random enough.
        self.rng |= 1;
        self.rng ^= self.rng << 13;
        self.rng ^= self.rng >> 7;
        self.rng ^= self.rng << 17;
        let spread = 100 - JITTER_PERCENT + self.rng % (2 * JITTER_PERCENT + 1);
        round.due_at = MonotonicMs(now.0 + (step * spread / 100).max(1));
    }
}

/// A token bucket that limits the bytes sent per second.
///
/// A sender waits while the balance is negative, and otherwise may send any amount. So a large
/// entry passes, and what follows it waits longer.
#[derive(Clone, Debug)]
pub struct TokenBucket {
    rate: u64,
    tokens: i64,
    refilled_at: MonotonicMs,
}

/// An idle bucket accumulates tokens for this long.
const BURST_MS: u64 = 100;

/// A huge entry causes at most this long a wait, so that the silence is not mistaken for a failure.
const DEFICIT_MS_MAX: u64 = 10_000;

impl TokenBucket {
    /// `rate` is in bytes per second; 0 means unlimited.
    pub const fn new(rate: u64) -> TokenBucket {
        TokenBucket { rate, tokens: 0, refilled_at: MonotonicMs(0) }
    }

    /// Milliseconds to wait before sending; 0 means now.
    pub fn wait_ms(&mut self, now: MonotonicMs) -> u64 {
        if self.rate == 0 {
            return 0;
        }
        let full = (self.rate * BURST_MS / 1_000) as i64;
        let earned =
            (u128::from(self.rate) * u128::from(now.since(self.refilled_at)) / 1_000) as i64;
        if earned > 0 {
            self.tokens = self.tokens.saturating_add(earned).min(full);
            self.refilled_at = self.refilled_at.max(now);
        }
        if self.tokens >= 0 { 0 } else { (self.tokens.unsigned_abs() * 1_000).div_ceil(self.rate) }
    }

    /// Charges bytes that were sent.
    pub fn spend(&mut self, bytes: usize) {
        let most = (self.rate * (DEFICIT_MS_MAX / 1_000)) as i64;
        self.tokens = self.tokens.saturating_sub(bytes as i64).max(-most);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const P: NodeId = NodeId(2);
    const Q: NodeId = NodeId(3);

    fn vnodes(count: u16) -> Vec<VnodeId> {
        (0..count).map(VnodeId).collect()
    }

    fn idle(_: VnodeId) -> bool {
        false
    }

    #[test]
    fn idle_node_compares_as_often_but_in_bursts() {
        let (mut schedule, peer) = (ExchangeSchedule::new(10_000, 7), NodeId(2));
        schedule.set_idle(true);
        schedule.on_link_up(peer, (0..40).map(VnodeId).collect(), MonotonicMs(0));
        let mut starts = Vec::new();
        for now in (0..200_000).map(MonotonicMs) {
            while schedule.next(peer, now, UrgentExchanges::default(), |_| false).is_some() {
                starts.push(now);
            }
        }
        assert!((720..880).contains(&starts.len()), "{}", starts.len());
        assert!(
            starts.chunk_by(|one, next| one == next).all(|burst| [8, 16].contains(&burst.len()))
        );
    }

    #[test]
    fn higher_priority_goes_first() {
        let mut schedule = ExchangeSchedule::new(100, 7);
        schedule.on_link_up(P, vnodes(1), MonotonicMs(0));
        schedule.request(P, VnodeId(4));
        let [recovering, pending, pending_removals] = [9, 8, 7].map(|vnode| Some(VnodeId(vnode)));
        let urgent = UrgentExchanges { recovering, pending, pending_removals };
        let late = MonotonicMs(1_000);
        let mut next = |urgent| schedule.next(P, late, urgent, idle);
        assert_eq!(next(urgent), Some((VnodeId(9), ExchangeTrigger::Recovering)));
        let urgent = UrgentExchanges { recovering: None, ..urgent };
        assert_eq!(next(urgent), Some((VnodeId(8), ExchangeTrigger::Pending)));
        let urgent = UrgentExchanges { pending: None, ..urgent };
        assert_eq!(next(urgent), Some((VnodeId(7), ExchangeTrigger::PendingRemovals)));
        assert_eq!(next(UrgentExchanges::default()), Some((VnodeId(4), ExchangeTrigger::Manual)));
        assert!(schedule.on_done(P, VnodeId(4)) && schedule.on_done(P, VnodeId(4)));
        assert!(!schedule.on_done(P, VnodeId(4)));
        let next = schedule.next(P, late, UrgentExchanges::default(), idle);
        assert_eq!(next, Some((VnodeId(0), ExchangeTrigger::Periodic)));
        assert_eq!(schedule.next(P, late, UrgentExchanges::default(), idle), None, "one at a time");
    }

    #[test]
    fn every_vnode_is_scheduled_within_an_interval() {
        let mut schedule = ExchangeSchedule::new(10_000, 1);
        schedule.on_link_up(P, vnodes(256), MonotonicMs(0));
        let (mut seen, mut turns) = (BTreeSet::new(), 0);
        for now in 0..12_500 {
            if let Some((vnode, reason)) =
                schedule.next(P, MonotonicMs(now), UrgentExchanges::default(), idle)
            {
                assert_eq!(reason, ExchangeTrigger::Periodic);
                seen.insert(vnode);
                turns += 1;
            }
        }
        assert_eq!(seen.len(), 256);
        assert!((256..=420).contains(&turns), "{turns}");
        // After a pause nothing is made up.
        let mut after =
            |ms: u64| schedule.next(P, MonotonicMs(60_000 + ms), UrgentExchanges::default(), idle);
        assert!(after(0).is_some() && after(0).is_none() && after(1).is_none());
    }

    #[test]
    fn zero_interval_disables_periodic_exchanges() {
        let mut schedule = ExchangeSchedule::new(0, 1);
        schedule.on_link_up(P, vnodes(4), MonotonicMs(0));
        assert_eq!(schedule.next(P, MonotonicMs(1 << 40), UrgentExchanges::default(), idle), None);
        assert_eq!(schedule.due_at(P), None);
    }

    #[test]
    fn exactly_one_of_two_replicas_initiates() {
        for (a, b) in [(1, 2), (2, 9), (7, 3)] {
            let counts =
                (0..256).filter(|&v| is_initiator(NodeId(a), NodeId(b), VnodeId(v))).count();
            assert_eq!(counts, 128);
            for vnode in (0..256).map(VnodeId) {
                let ours = is_initiator(NodeId(a), NodeId(b), vnode);
                assert_ne!(ours, is_initiator(NodeId(b), NodeId(a), vnode));
            }
        }
    }

    #[test]
    fn the_second_pass_waits_for_the_first_with_all_peers() {
        let mut schedule = ExchangeSchedule::new(0, 1);
        let v = VnodeId(5);
        assert_eq!(
            (schedule.request(P, v), schedule.request(Q, v), schedule.request(P, v)),
            (2, 2, 0)
        );
        let next = |schedule: &mut ExchangeSchedule, peer| {
            schedule.next(peer, MonotonicMs(0), UrgentExchanges::default(), idle)
        };
        assert!(next(&mut schedule, P).is_some());
        assert_eq!(
            schedule.next(P, MonotonicMs(0), UrgentExchanges::default(), |_| true),
            None,
            "under way"
        );
        schedule.on_done(P, v);
        assert_eq!(next(&mut schedule, P), None);
        schedule.on_done(Q, v);
        assert!(next(&mut schedule, P).is_some() && next(&mut schedule, Q).is_some());
        assert_eq!(schedule.manual_remaining(), 2);
        assert_eq!(schedule.on_link_lost(Q), 1);
        schedule.on_done(P, v);
        assert_eq!(schedule.manual_remaining(), 0);
    }

    #[test]
    fn token_bucket_keeps_its_rate_for_any_sizes() {
        let mut bucket = TokenBucket::new(1_000_000);
        let (mut now, mut sent) = (0, 0u64);
        for size in [10, 200_000, 5_000, 1, 90_000].into_iter().cycle().take(500) {
            now += bucket.wait_ms(MonotonicMs(now));
            assert_eq!(bucket.wait_ms(MonotonicMs(now)), 0);
            bucket.spend(size);
            sent += size as u64;
        }
        let rate = sent * 1_000 / now;
        assert!((990_000..1_030_000).contains(&rate), "{rate}");
        bucket.spend(1 << 40);
        assert!(bucket.wait_ms(MonotonicMs(now)) <= DEFICIT_MS_MAX);
        let mut unlimited = TokenBucket::new(0);
        unlimited.spend(usize::MAX);
        assert_eq!(unlimited.wait_ms(MonotonicMs(0)), 0);
    }
}
