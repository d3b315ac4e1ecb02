//! Time: wall-clock and monotonic milliseconds, hybrid logical clocks (HLC), and dots.
//!
//! A hybrid logical clock (Kulkarni et al., 2014) has 48 bits of wall-clock milliseconds and a
//! 16-bit counter. It never runs backwards and advances past every timestamp it sees, so its order
//! is consistent with causality and otherwise follows the wall clock.

use super::id::Actor;

/// Milliseconds since the Unix epoch. Sans-I/O modules take it as an argument and never read the
/// clock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct UnixMs(pub u64);

/// Milliseconds on one node's monotonic clock. The origin is arbitrary, so values from different
/// nodes cannot be compared.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct MonotonicMs(pub u64);

impl MonotonicMs {
    /// Milliseconds since `earlier`; 0 if that is later.
    pub const fn since(self, earlier: MonotonicMs) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    /// The next multiple of `period_ms`. Periodic work that is due at such times shares its wake-ups
    /// and writes.
    pub const fn next_tick(self, period_ms: u64) -> MonotonicMs {
        MonotonicMs((self.0 / period_ms + 1) * period_ms)
    }
}

/// A hybrid logical timestamp: `milliseconds << 16 | count`. Zero is before every write.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Hlc(pub u64);

impl Hlc {
    /// Before every write.
    pub const ZERO: Hlc = Hlc(0);

    /// The first timestamp of wall-clock millisecond `ms`. A deadline may lie beyond the year 10889,
    /// where timestamps end, and then counts as that last millisecond.
    pub const fn at(ms: UnixMs) -> Hlc {
        const LAST_MS: u64 = u64::MAX >> 16;
        Hlc((if ms.0 < LAST_MS { ms.0 } else { LAST_MS }) << 16)
    }

    /// The wall-clock part.
    pub const fn ms(self) -> UnixMs {
        UnixMs(self.0 >> 16)
    }

    /// The next timestamp of a clock that last read `self`, at wall-clock time `now`: greater than
    /// `self`, and at `now` if that is later. Counter overflow carries into the milliseconds.
    #[must_use]
    pub const fn next(self, now: UnixMs) -> Hlc {
        let wall = Hlc::at(now).0;
        if wall > self.0 { Hlc(wall) } else { Hlc(self.0 + 1) }
    }
}

/// The unique id of a write: its timestamp and author. Dots sort in last-writer-wins order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Dot {
    /// Time first, so that the derived order is last-writer-wins.
    pub hlc: Hlc,
    /// The writer; breaks ties.
    pub actor: Actor,
}

impl Dot {
    /// The write of `actor` at `hlc`.
    pub const fn new(hlc: Hlc, actor: Actor) -> Dot {
        Dot { hlc, actor }
    }
}

#[doc(hidden)]
#[deprecated(note = "renamed to `MonotonicMs`")]
pub use self::MonotonicMs as Moment;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hlc_increases_when_wall_clock_goes_back() {
        let first = Hlc::ZERO.next(UnixMs(1_000));
        assert_eq!(first.ms(), UnixMs(1_000));
        let back = first.next(UnixMs(10));
        assert!(back > first);
        assert_eq!(back.next(UnixMs(2_000)), Hlc::at(UnixMs(2_000)));
    }

    #[test]
    fn counter_overflow_carries_into_milliseconds() {
        let full = Hlc(Hlc::at(UnixMs(5)).0 | 0xFFFF);
        assert_eq!(full.next(UnixMs(5)), Hlc::at(UnixMs(6)));
    }
}
