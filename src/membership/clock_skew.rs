//! Clock skew detection (sans-I/O): whether this node's wall clock disagrees with the
//! [time of the majority](super::majority_time). The node does not use such a clock, but the
//! operator must correct it before a second one goes wrong.
//!
//! ```text
//!   offset from the node's time    > limit for a while ──► skewed
//!                                  < limit / 2         ──► correct
//! ```

use kvorum_base::time::MonotonicMs;

/// Thresholds of clock skew detection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Options {
    /// The offset, in milliseconds, above which the clock is skewed.
    pub limit_ms: u64,
    /// Milliseconds for which the offset must persist, so that a step of all clocks does not count
    /// as skew.
    pub confirm_after_ms: u64,
}

impl Default for Options {
    fn default() -> Options {
        Options { limit_ms: 500, confirm_after_ms: 2_000 }
    }
}

/// Decides whether this node's wall clock is skewed.
#[derive(Clone, Debug)]
pub struct ClockSkewDetector {
    options: Options,
    correction_ms: i64,
    is_skewed: bool,
    /// Since when the offset has continuously exceeded the limit.
    skewed_since: Option<MonotonicMs>,
}

impl ClockSkewDetector {
    /// A detector that considers the clock correct.
    pub fn new(options: Options) -> ClockSkewDetector {
        ClockSkewDetector { options, correction_ms: 0, is_skewed: false, skewed_since: None }
    }

    /// How far the node's time was ahead of its wall clock at the last tick.
    pub fn correction_ms(&self) -> i64 {
        self.correction_ms
    }

    /// Re-evaluates the skew. Returns the new state if it changed.
    pub fn on_tick(&mut self, correction_ms: i64, now: MonotonicMs) -> Option<bool> {
        self.correction_ms = correction_ms;
        let (skew_ms, was_skewed) = (correction_ms.unsigned_abs(), self.is_skewed);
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

    #[test]
    fn skew_is_flagged_after_a_delay_and_cleared_with_hysteresis() {
        let mut clock = ClockSkewDetector::new(Options::default());
        assert_eq!(clock.on_tick(600, MonotonicMs(0)), None);
        assert_eq!(clock.on_tick(600, MonotonicMs(1_999)), None);
        assert_eq!(clock.on_tick(-600, MonotonicMs(2_000)), Some(true));
        assert_eq!(clock.on_tick(400, MonotonicMs(2_000)), None, "still within the hysteresis");
        assert_eq!(clock.on_tick(200, MonotonicMs(2_050)), Some(false));
    }
}
