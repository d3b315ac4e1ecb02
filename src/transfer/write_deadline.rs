//! The `BEFORE` times of a transfer's writes, by the cluster's clock.
//!
//! Invariant: once [`WriteDeadline::wait_out`] has returned, no node runs that request, and a new
//! write gets a later timestamp than it had. That needs clocks within [`CLOCK_SPREAD_MAX`].

use std::cell::Cell;
use std::time::Duration;

use kvorum_runtime::thread::sleep;
use kvorum_runtime::time::Instant;

/// How long a request is valid at first. A failover stalls the transfer for about as long.
const LIFETIME_MIN: Duration = Duration::from_secs(4);
const LIFETIME_MAX: Duration = Duration::from_secs(64);

/// A request is valid a millisecond longer for every so many bytes, at first.
const BYTES_PER_MS: usize = 10_000;

/// A request of this size that comes late shows how slow the link is.
const TIMED_SIZE_MIN: usize = 4 << 20;

/// A node whose clock is half of this from the median avoids coordinating.
const CLOCK_SPREAD_MAX: Duration = Duration::from_secs(1);

/// How long after its deadline the reply to a request is awaited.
const REPLY_TIME_MAX: Duration = Duration::from_secs(15);

/// The time after which a request does nothing.
#[derive(Clone, Copy)]
pub(super) struct WriteDeadline {
    pub(super) unix_ms: u64,
    at: Instant,
    /// The clock's lifetime when it was issued.
    lifetime: Duration,
    sent_at: Instant,
    size: usize,
}

impl WriteDeadline {
    /// How long from now the request's node may be silent.
    pub(super) fn silence_max(self) -> Duration {
        ((self.at + REPLY_TIME_MAX) - Instant::now()).max(CLOCK_SPREAD_MAX)
    }

    /// Waits until it has passed on every node.
    pub(super) fn wait_out(self) {
        sleep((self.at + CLOCK_SPREAD_MAX) - Instant::now());
    }
}

/// Issues deadlines.
pub(super) struct DeadlineClock {
    started_at: Instant,
    /// The cluster's time at `started_at`.
    started_unix_ms: Cell<u64>,
    lifetime: Cell<Duration>,
    bytes_per_ms: Cell<usize>,
}

impl DeadlineClock {
    /// `unix_ms` is the cluster's time now.
    pub(super) fn new(unix_ms: u64) -> DeadlineClock {
        let (started_unix_ms, lifetime) = (unix_ms.into(), LIFETIME_MIN.into());
        DeadlineClock {
            started_at: Instant::now(),
            started_unix_ms,
            lifetime,
            bytes_per_ms: BYTES_PER_MS.into(),
        }
    }

    fn unix_ms_at(&self, at: Instant) -> u64 {
        let elapsed_ms = at.duration_since(self.started_at).as_millis() as u64;
        self.started_unix_ms.get().saturating_add(elapsed_ms)
    }

    /// The cluster's time.
    pub(super) fn now_ms(&self) -> u64 {
        self.unix_ms_at(Instant::now())
    }

    fn deadline_from(&self, sent_at: Instant, size: usize) -> WriteDeadline {
        let lifetime = self.lifetime.get();
        let at =
            sent_at + lifetime + Duration::from_millis((size / self.bytes_per_ms.get()) as u64);
        WriteDeadline { unix_ms: self.unix_ms_at(at), at, lifetime, sent_at, size }
    }

    /// The deadline of `size` bytes of requests that are sent now.
    pub(super) fn deadline(&self, size: usize) -> WriteDeadline {
        self.deadline_from(Instant::now(), size)
    }

    /// The same for requests that an earlier run sent just before this one began.
    pub(super) fn deadline_of_earlier_run(&self, size: usize) -> WriteDeadline {
        self.deadline_from(self.started_at, size)
    }

    /// Adapts to a link that has taken a request only after its `deadline`. Its reply may come too
    /// late to say so.
    pub(super) fn on_sent(&self, deadline: WriteDeadline) {
        if Instant::now() >= deadline.at {
            self.on_missed(deadline, self.now_ms());
        }
    }

    /// Adapts to a coordinator that found `missed` to have passed at `unix_ms`: either its clock is
    /// ahead, or the link or the cluster is slow.
    pub(super) fn on_missed(&self, missed: WriteDeadline, unix_ms: u64) {
        match unix_ms.checked_sub(self.now_ms()) {
            Some(ahead_ms) if ahead_ms > CLOCK_SPREAD_MAX.as_millis() as u64 => {
                self.started_unix_ms.set(self.started_unix_ms.get().saturating_add(ahead_ms));
            }
            _ if missed.size >= TIMED_SIZE_MIN => {
                let rate = missed.size / (missed.sent_at.elapsed().as_millis() as usize).max(1);
                self.bytes_per_ms.set((rate / 2).clamp(1, self.bytes_per_ms.get()));
            }
            _ => self.lifetime.set(self.lifetime.get().max(missed.lifetime * 2).min(LIFETIME_MAX)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_request_that_came_late_gets_twice_the_time_that_it_took() {
        let (clock, size, took) = (DeadlineClock::new(0), 64 << 20, Duration::from_secs(100));
        clock.on_missed(clock.deadline_from(Instant::now() - took, size), 0);
        assert!(clock.deadline(size).at - Instant::now() > took * 2);
    }

    #[test]
    fn missed_deadline_moves_the_clock_or_doubles_the_lifetime_once() {
        let clock = DeadlineClock::new(1_000_000);
        let missed = clock.deadline(0);
        (0..3).for_each(|_| clock.on_missed(missed, 1_000_000));
        assert_eq!(clock.lifetime.get(), LIFETIME_MIN * 2);
        clock.on_missed(clock.deadline(0), 9_000_000_000);
        assert!(clock.now_ms() >= 9_000_000_000);
        assert_eq!(clock.lifetime.get(), LIFETIME_MIN * 2);
    }
}
