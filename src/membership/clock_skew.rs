//! Clock skew detection (sans-I/O): whether this node's wall clock is an outlier.
//!
//! Dots are ordered by wall clocks, so a node with a badly skewed clock would win or lose every
//! concurrent write. Such a node does not coordinate. It stays quorum-eligible, and no write is
//! discarded because of skew.
//!
//! Every heartbeat carries its sender's wall clock. A heartbeat can be late but never early, so the
//! greatest of the last few differences is the best estimate. The reference is the median of all
//! clocks, including this node's. So some clocks always count as correct, and if there are only
//! two, neither can flag the other.
//!
//! ```text
//!   offset from the median    > limit for a while ──► skewed
//!                             < limit / 2         ──► correct
//! ```

use std::collections::{BTreeMap, VecDeque};

use kvorum_base::id::NodeId;
use kvorum_base::time::{MonotonicMs, UnixMs};

/// Thresholds of clock skew detection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Options {
    /// The offset from the median, in milliseconds, above which the clock is skewed. It exceeds any
    /// delay of a healthy network, and is below what users notice.
    pub limit_ms: u64,
    /// Milliseconds for which the offset must persist, so that a late batch of heartbeats does not
    /// count as skew.
    pub confirm_after_ms: u64,
    /// Samples kept per peer.
    pub window: usize,
    /// A peer whose last sample is older than this is ignored.
    pub max_age_ms: u64,
}

impl Default for Options {
    fn default() -> Options {
        Options { limit_ms: 500, confirm_after_ms: 2_000, window: 8, max_age_ms: 30_000 }
    }
}

#[derive(Clone, Debug, Default)]
struct PeerOffsets {
    samples: VecDeque<i64>,
    updated_at: MonotonicMs,
}

/// Compares this node's clock with those of its peers.
#[derive(Clone, Debug)]
pub struct ClockSkewDetector {
    options: Options,
    peers: BTreeMap<NodeId, PeerOffsets>,
    is_skewed: bool,
    /// Since when the offset has continuously exceeded the limit.
    skewed_since: Option<MonotonicMs>,
}

impl ClockSkewDetector {
    /// A detector that considers the clock correct until peers show otherwise.
    pub fn new(options: Options) -> ClockSkewDetector {
        ClockSkewDetector { options, peers: BTreeMap::new(), is_skewed: false, skewed_since: None }
    }

    /// A heartbeat of `peer`, sent at `theirs` by its clock, arrived at `mine` by this node's.
    pub(crate) fn on_heartbeat(
        &mut self,
        peer: NodeId,
        theirs: UnixMs,
        mine: UnixMs,
        now: MonotonicMs,
    ) {
        let offsets_of_peer = self.peers.entry(peer).or_default();
        if offsets_of_peer.samples.len() >= self.options.window.max(1) {
            offsets_of_peer.samples.pop_front();
        }
        offsets_of_peer.samples.push_back(theirs.0.wrapping_sub(mine.0) as i64);
        offsets_of_peer.updated_at = now;
    }

    /// Drops the samples of `peer`, which was removed or has restarted.
    pub fn forget(&mut self, peer: NodeId) {
        self.peers.remove(&peer);
    }

    /// How far the clock of `peer` is ahead of this node's, in milliseconds.
    pub(crate) fn offset_ms(&self, peer: NodeId) -> Option<i64> {
        self.peers
            .get(&peer)
            .and_then(|offsets_of_peer| offsets_of_peer.samples.iter().max().copied())
    }

    /// How far the median of all clocks is ahead of this node's. 0 with fewer than two peers, since
    /// it is impossible to tell which of two clocks is wrong.
    pub fn median_ms(&self, now: MonotonicMs) -> i64 {
        let fresh = |offsets_of_peer: &&PeerOffsets| {
            now.since(offsets_of_peer.updated_at) <= self.options.max_age_ms
        };
        let peers = self.peers.values().filter(fresh);
        let mut offsets: Vec<i64> = peers
            .filter_map(|offsets_of_peer| offsets_of_peer.samples.iter().max().copied())
            .collect();
        if offsets.len() < 2 {
            return 0;
        }
        offsets.push(0);
        offsets.sort_unstable();
        // With an even count, use the middle value nearer to this clock.
        let (lower, upper) = (offsets[(offsets.len() - 1) / 2], offsets[offsets.len() / 2]);
        if lower.unsigned_abs() <= upper.unsigned_abs() { lower } else { upper }
    }

    /// Re-evaluates the skew. Returns the new state if it changed.
    pub fn on_tick(&mut self, now: MonotonicMs) -> Option<bool> {
        let skew_ms = self.median_ms(now).unsigned_abs();
        let was_skewed = self.is_skewed;
        if skew_ms > self.options.limit_ms {
            let since = *self.skewed_since.get_or_insert(now);
            self.is_skewed |= now.since(since) >= self.options.confirm_after_ms;
        } else {
            self.skewed_since = None;
            self.is_skewed &= skew_ms > self.options.limit_ms / 2;
        }
        (self.is_skewed != was_skewed).then_some(self.is_skewed)
    }

    /// Whether the clock is skewed.
    pub fn is_skewed(&self) -> bool {
        self.is_skewed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const BASE: u64 = 1_700_000_000_000;

    fn with_offsets(offsets: &[i64]) -> ClockSkewDetector {
        let mut clock = ClockSkewDetector::new(Options::default());
        for (peer, offset) in offsets.iter().enumerate() {
            let theirs = UnixMs(BASE.wrapping_add_signed(*offset));
            clock.on_heartbeat(NodeId(peer as u16), theirs, UnixMs(BASE), MonotonicMs(0));
        }
        clock
    }

    #[test]
    fn only_the_outlier_sees_a_median_offset() {
        assert_eq!(with_offsets(&[600, 700]).median_ms(MonotonicMs(0)), 600);
        assert_eq!(with_offsets(&[0, 600]).median_ms(MonotonicMs(0)), 0);
        assert_eq!(with_offsets(&[0, 0, -9_000]).median_ms(MonotonicMs(0)), 0);
        assert_eq!(
            with_offsets(&[9_000]).median_ms(MonotonicMs(0)),
            0,
            "two clocks give no majority"
        );
        assert_eq!(with_offsets(&[]).median_ms(MonotonicMs(0)), 0);
    }

    #[test]
    fn skew_is_flagged_after_a_delay_and_cleared_with_hysteresis() {
        let mut clock = with_offsets(&[600, 600]);
        assert_eq!(clock.on_tick(MonotonicMs(0)), None);
        assert_eq!(clock.on_tick(MonotonicMs(1_999)), None);
        assert_eq!(clock.on_tick(MonotonicMs(2_000)), Some(true));
        for peer in [0, 1] {
            clock.forget(NodeId(peer));
            clock.on_heartbeat(NodeId(peer), UnixMs(BASE + 400), UnixMs(BASE), MonotonicMs(2_000));
        }
        assert_eq!(clock.on_tick(MonotonicMs(2_000)), None, "still within the hysteresis");
        for peer in [0, 1] {
            clock.forget(NodeId(peer));
            clock.on_heartbeat(NodeId(peer), UnixMs(BASE + 200), UnixMs(BASE), MonotonicMs(2_000));
        }
        assert_eq!(clock.on_tick(MonotonicMs(2_050)), Some(false));
    }

    #[test]
    fn late_heartbeats_are_not_skew() {
        let mut clock = with_offsets(&[0, 0]);
        for late in [0, 900, 4_000, 30] {
            for peer in [0, 1] {
                let mine = UnixMs(BASE + 200 + late);
                clock.on_heartbeat(NodeId(peer), UnixMs(BASE + 200), mine, MonotonicMs(200));
            }
        }
        assert_eq!(clock.median_ms(MonotonicMs(200)), 0);
        assert_eq!(clock.offset_ms(NodeId(0)), Some(0));
        assert_eq!(clock.median_ms(MonotonicMs(40_000)), 0, "old samples are ignored");
    }

    proptest! {
        /// For any set of clocks, at least one is not flagged as skewed.
        #[test]
        fn some_clock_is_always_unskewed(clocks in proptest::collection::vec(-5_000i64..5_000, 1..10)) {
            let off = |me: usize| {
                let others = clocks.iter().enumerate().filter(|&(at, _)| at != me);
                let offsets: Vec<i64> = others.map(|(_, clock)| clock - clocks[me]).collect();
                with_offsets(&offsets).median_ms(MonotonicMs(0)).unsigned_abs() > 500
            };
            prop_assert!((0..clocks.len()).any(|me| !off(me)));
        }

        #[test]
        fn extreme_clocks_do_not_panic(words in proptest::collection::vec(any::<u64>(), 2..8)) {
            let mut clock = ClockSkewDetector::new(Options::default());
            for (peer, &word) in words.iter().enumerate() {
                clock.on_heartbeat(NodeId(peer as u16), UnixMs(word), UnixMs(!word), MonotonicMs(0));
            }
            clock.median_ms(MonotonicMs(0));
            clock.on_tick(MonotonicMs(9_000));
        }
    }
}
