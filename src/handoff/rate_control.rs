//! Rate control for background traffic to one peer: a resumed stream, hints and exchanges.
//!
//! The receiver's latency drives the rate (additive increase, multiplicative decrease: Chiu and
//! Jain, 1989; with delay as the signal, as in LEDBAT, RFC 6817). Its latency when unloaded is the
//! *base latency*. If a round's mean exceeds 1.5 times that, the rate is halved; while it stays
//! below, the rate rises by a fraction of itself. The time that the entries themselves take at the
//! maximum rate is not a sign of load and is subtracted. Otherwise many small entries that are
//! logged together would look like a queue.
//!
//! ```text
//!   acks ──► mean of the round ──► over 1.5 × base?  yes: rate ÷ 2
//!     │                            no: rate + rate ÷ 8, if it was used up
//!     └► minimum of the last minute or two = base
//!
//!   rate × time ──► tokens (a few milliseconds' worth at most) ─┐
//!   rate × (base + 20 ms) − bytes in flight ────────────────────┴─► allowance, if ≥ a quantum
//! ```
//!
//! The cost is not bytes alone. A small entry costs both ends nearly as much as a large one, so
//! each is charged [`ENTRY_COST`] extra ([`cost`]).
//!
//! **Small bursts.** A sender that emits 50 ms' worth at once makes the receiver's clients wait for
//! all of it, and measures its own queue as the receiver's load. So a burst is [`BURST_MIN`] or two
//! milliseconds' worth, and the window bounds what is in flight. Bursts can also be too small,
//! since each wakes both ends and costs system calls, WAL writes and a response. So an allowance
//! below a [`SEND_QUANTUM`] waits for more.
//!
//! **Narrow links.** If even the minimum rate builds a long queue, in which the clients' writes
//! wait too, the window is halved instead.
//!
//! **Deletes.** A returning peer keeps every tombstone of a vnode until that is repaired. So the
//! repair keeps pace with the deletes, however busy the peer is.
//!
//! Invariant: the rate stays within its bounds, and over any interval the allowance is at most the
//! maximum rate times that interval, plus one burst. Sending more than the allowance creates a
//! deficit: a single large entry is sent whole, and followed by a longer pause.

use kvorum_base::time::MonotonicMs;

/// Time between two rate changes, long enough for the earlier sends to be acknowledged.
const ROUND_MS: u64 = 100;

/// Tokens accumulate for at most this long, which bounds a burst.
const BURST_MS: u64 = 2;

/// The minimum amount sent at a time: a few dozen small entries.
pub(crate) const SEND_QUANTUM: usize = 16 << 10;

/// The minimum burst size: two quanta, so that a sender that wakes a little late loses nothing.
pub(crate) const BURST_MIN: usize = 2 * SEND_QUANTUM;

/// A quantum in tokens.
const QUANTUM_TOKENS: i64 = SEND_QUANTUM as i64 * 1_000;

/// The cost of an entry in addition to its bytes.
pub(crate) const ENTRY_COST: usize = 256;

/// How much longer than the base latency data may be in flight at full rate, in microseconds. A WAL
/// sync takes time.
const WINDOW_SLACK_US: u64 = 20_000;

/// A round that takes this much longer than expected has met a long queue, in microseconds.
const LONG_QUEUE_US: u64 = 100_000;

/// The base latency is measured again after this long, so that it adapts to a slower network path.
const BASE_LATENCY_WINDOW_MS: u64 = 60_000;

/// Latencies within this many microseconds count as equal, whatever their ratio. Timer resolution
/// and scheduler slices are not load.
const SLACK_US: u64 = 500;

/// Caps one sample, in microseconds, so that an occasional WAL sync does not dominate its round.
const SAMPLE_US_MAX: u64 = 20_000;

/// The cost of `entries` entries with `bytes` bytes in total.
pub const fn cost(entries: usize, bytes: usize) -> usize {
    bytes.saturating_add(entries.saturating_mul(ENTRY_COST))
}

/// The cost of a hint of `bytes` bytes. It counts as two entries, because it is looked up, logged,
/// acknowledged and deleted individually.
pub const fn hint_cost(bytes: usize) -> usize {
    cost(2, bytes)
}

/// The bounds of a [`RateController`], all in [`cost`] per second.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Options {
    /// The minimum rate, so that everything arrives eventually.
    pub rate_min: u64,
    /// The maximum rate.
    pub rate_max: u64,
    /// The rate before anything was measured.
    pub rate_start: u64,
}

impl Default for Options {
    fn default() -> Options {
        Options { rate_min: 4 << 20, rate_max: 32 << 20, rate_start: 4 << 20 }
    }
}

/// The minimum latency over the last one or two [`BASE_LATENCY_WINDOW_MS`].
#[derive(Clone, Copy, Debug)]
struct BaseLatency {
    since: MonotonicMs,
    previous_us: u64,
    current_us: u64,
}

impl BaseLatency {
    fn on_latency(&mut self, us: u64, now: MonotonicMs) {
        if now.since(self.since) >= BASE_LATENCY_WINDOW_MS {
            (self.since, self.previous_us, self.current_us) = (now, self.current_us, us);
        }
        self.current_us = self.current_us.min(us);
    }

    fn us(&self) -> u64 {
        self.previous_us.min(self.current_us)
    }
}

/// The latency samples of the current round.
#[derive(Clone, Copy, Default, Debug)]
struct LatencyRound {
    started_at: MonotonicMs,
    samples: u64,
    total_us: u64,
    /// The time that the entries would have taken by themselves.
    transfer_us: u64,
    /// Whether the allowance was used up.
    was_saturated: bool,
}

/// A latency-driven rate limiter for one peer.
#[derive(Clone, Debug)]
pub struct RateController {
    options: Options,
    rate: u64,
    /// The token balance, times 1,000, because a low rate earns fractions of a byte per
    /// millisecond.
    tokens: i64,
    refilled_at: Option<MonotonicMs>,
    /// The cost sent and not yet acknowledged.
    in_flight: usize,
    /// The limit of the window, since a long queue was met.
    window_max: usize,
    base_latency: Option<BaseLatency>,
    round: LatencyRound,
    latency_us: u64,
    /// The last sample of the count that [`RateController::keep_pace`] follows.
    pace: (MonotonicMs, u64),
}

impl RateController {
    /// A controller without any measurements.
    ///
    /// # Panics
    /// If the minimum rate is 0 or above the maximum.
    pub fn new(options: Options) -> RateController {
        let Options { rate_min, rate_max, rate_start } = options;
        assert!(rate_min >= 1 && rate_min <= rate_max, "invalid rate bounds");
        RateController {
            options,
            rate: rate_start.clamp(rate_min, rate_max),
            tokens: 0,
            refilled_at: None,
            in_flight: 0,
            window_max: usize::MAX,
            base_latency: None,
            round: LatencyRound::default(),
            latency_us: 0,
            pace: (MonotonicMs(0), 0),
        }
    }

    /// The current rate per second.
    pub const fn rate(&self) -> u64 {
        self.rate
    }

    /// The receiver's latency in the last round, in microseconds; 0 before the first.
    pub const fn latency_us(&self) -> u64 {
        self.latency_us
    }

    /// The unloaded receiver's latency, in microseconds; 0 before the first acknowledgement.
    pub fn base_latency_us(&self) -> u64 {
        self.base_latency.map_or(0, |base| base.us())
    }

    /// What may be sent now: at least a [`SEND_QUANTUM`], or 0.
    pub fn allowance(&mut self, now: MonotonicMs) -> usize {
        self.refill(now);
        let tokens = usize::try_from(self.tokens / 1_000).unwrap_or(0);
        let allowed = tokens.min(self.window().saturating_sub(self.in_flight));
        if allowed >= SEND_QUANTUM { allowed } else { 0 }
    }

    /// The limit on data in flight: the rate times the expected round trip.
    fn window(&self) -> usize {
        let window_us = u128::from(self.base_latency_us().min(1_000_000) + WINDOW_SLACK_US);
        let window = u128::from(self.rate) * window_us / 1_000_000;
        usize::try_from(window).unwrap_or(usize::MAX).min(self.window_max).max(BURST_MIN)
    }

    /// Milliseconds until something may be sent, unless an acknowledgement arrives earlier.
    pub fn wait_ms(&mut self, now: MonotonicMs) -> u64 {
        self.refill(now);
        if self.tokens >= QUANTUM_TOKENS {
            return if self.is_window_full() { WINDOW_SLACK_US / 1_000 } else { 0 };
        }
        QUANTUM_TOKENS.saturating_sub(self.tokens).unsigned_abs().div_ceil(self.rate)
    }

    /// Whether the window has no room for a quantum.
    fn is_window_full(&self) -> bool {
        self.window().saturating_sub(self.in_flight) < SEND_QUANTUM
    }

    /// Charges a send, even one that exceeds the allowance.
    pub fn on_sent(&mut self, cost: usize, now: MonotonicMs) {
        self.refill(now);
        self.in_flight = self.in_flight.saturating_add(cost);
        let cost = i64::try_from(cost).unwrap_or(i64::MAX);
        self.tokens = self.tokens.saturating_sub(cost.saturating_mul(1_000));
        self.round.was_saturated |= self.tokens < QUANTUM_TOKENS || self.is_window_full();
    }

    /// A send of this cost was acknowledged after `us` microseconds.
    pub fn on_ack(&mut self, cost: usize, us: u64, now: MonotonicMs) {
        self.release(cost);
        let fresh = BaseLatency { since: now, previous_us: u64::MAX, current_us: us };
        let base = self.base_latency.get_or_insert(fresh);
        base.on_latency(us, now);
        let base_us = base.us();
        self.round.samples += 1;
        let counted = us.min(SAMPLE_US_MAX.max(base_us.saturating_mul(8)));
        self.round.total_us = self.round.total_us.saturating_add(counted);
        self.round.transfer_us = self.round.transfer_us.saturating_add(self.transfer_us(cost));
        if now.since(self.round.started_at) < ROUND_MS {
            return;
        }
        // Credit the elapsed time at the old rate.
        self.refill(now);
        self.latency_us = self.round.total_us / self.round.samples;
        let expected_us = (self.round.transfer_us / self.round.samples).saturating_add(base_us);
        if self.latency_us > (base_us / 2).max(SLACK_US).saturating_add(expected_us) {
            if self.rate == self.options.rate_min && self.latency_us - expected_us > LONG_QUEUE_US {
                self.window_max = self.window() / 2;
            }
            self.set_rate(self.rate / 2);
        } else if self.round.was_saturated {
            self.set_rate(self.rate.saturating_add((self.rate / 8).max(1)));
        }
        if self.latency_us < expected_us.saturating_add(LONG_QUEUE_US / 2) {
            self.window_max = self.window_max.saturating_add(self.window_max / 8);
        }
        self.round = LatencyRound { started_at: now, ..LatencyRound::default() };
    }

    /// Raises the rate to at least `cost` for each increment of `count` since the last sample.
    pub fn keep_pace(&mut self, count: u64, cost: usize, now: MonotonicMs) {
        let elapsed_ms = now.since(self.pace.0);
        if elapsed_ms >= ROUND_MS {
            let due = count.saturating_sub(self.pace.1).saturating_mul(cost as u64);
            self.refill(now);
            self.set_rate(self.rate.max(due.saturating_mul(1_000) / elapsed_ms));
            self.pace = (now, count);
        }
    }

    /// The time that `cost` takes at the maximum rate, in microseconds.
    fn transfer_us(&self, cost: usize) -> u64 {
        (cost as u64).saturating_mul(1_000_000) / self.options.rate_max
    }

    /// A send of this cost is no longer in flight; its latency is unknown.
    pub fn release(&mut self, cost: usize) {
        self.in_flight = self.in_flight.saturating_sub(cost);
    }

    /// The link is gone, with everything in flight.
    pub fn on_link_lost(&mut self) {
        self.in_flight = 0;
    }

    fn set_rate(&mut self, rate: u64) {
        self.rate = rate.clamp(self.options.rate_min, self.options.rate_max);
    }

    fn refill(&mut self, now: MonotonicMs) {
        let burst = i64::try_from(self.rate.saturating_mul(BURST_MS)).unwrap_or(i64::MAX);
        let burst = burst.max(BURST_MIN as i64 * 1_000);
        let Some(filled) = self.refilled_at else {
            (self.refilled_at, self.tokens) = (Some(now), burst);
            return;
        };
        let earned = now.since(filled).saturating_mul(self.rate);
        let earned = i64::try_from(earned).unwrap_or(i64::MAX);
        self.tokens = self.tokens.saturating_add(earned).min(burst);
        self.refilled_at = Some(filled.max(now));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const OPTIONS: Options =
        Options { rate_min: 100_000, rate_max: 50_000_000, rate_start: 1_000_000 };

    /// Simulates a receiver with a spare capacity of `capacity` per second, beyond which its queue
    /// and latency grow. Returns how much arrived, and the share of the time during which its
    /// latency was high.
    fn receive(
        controller: &mut RateController,
        from_ms: u64,
        seconds: u64,
        capacity: u64,
    ) -> (u64, f64) {
        let (mut arrived, mut queue, mut slow) = (0u64, 0u64, 0u64);
        controller.on_link_lost();
        for ms in from_ms..from_ms + seconds * 1_000 {
            let now = MonotonicMs(ms);
            let allowed = controller.allowance(now);
            if allowed > 0 {
                controller.on_sent(allowed, now);
                queue += allowed as u64;
            }
            let served = queue.min(capacity / 1_000);
            queue -= served;
            arrived += served;
            let latency_us = 500 + queue * 1_000_000 / capacity;
            slow += u64::from(latency_us > 2_000);
            if served > 0 {
                controller.on_ack(served as usize, latency_us, now);
            }
        }
        (arrived, slow as f64 / (seconds * 1_000) as f64)
    }

    #[test]
    fn rate_adapts_to_spare_capacity() {
        let mut controller = RateController::new(OPTIONS);
        let (arrived, slow) = receive(&mut controller, 0, 60, 40_000_000);
        assert!(arrived > 60 * 12_000_000, "used too little: {arrived}");
        assert!(slow < 0.4, "slow for {slow} of the time");
        let (arrived, slow) = receive(&mut controller, 60_000, 30, 10_000_000);
        assert!(arrived > 30 * 3_000_000, "gave way too far: {arrived}");
        assert!(slow < 0.4, "slow for {slow} of the time");
        assert!(controller.rate() < 20_000_000, "did not give way: {}", controller.rate());
    }

    #[test]
    fn slow_receiver_gets_the_minimum_rate() {
        let mut controller = RateController::new(OPTIONS);
        receive(&mut controller, 0, 10, 2_000_000);
        let (arrived, _) = receive(&mut controller, 10_000, 60, 2_000_000);
        let minimum = 60 * OPTIONS.rate_min;
        assert!((minimum * 9 / 10..minimum * 3 / 2).contains(&arrived), "{arrived}");
    }

    #[test]
    fn rate_keeps_pace_with_deletes_although_the_receiver_is_busy() {
        let mut controller = RateController::new(OPTIONS);
        controller.on_ack(0, 500, MonotonicMs(0));
        let mut rate_after = |range: std::ops::Range<u64>| {
            for ms in range {
                controller.on_ack(0, 15_000, MonotonicMs(ms));
                controller.keep_pace(10 * ms.min(2_000), 400, MonotonicMs(ms));
            }
            controller.rate()
        };
        assert_eq!(rate_after(1..2_000), 10_000 * 400);
        assert_eq!(rate_after(2_000..4_000), OPTIONS.rate_min, "the deletes have ended");
    }

    #[test]
    fn rate_reaches_maximum_without_load() {
        let mut controller = RateController::new(OPTIONS);
        receive(&mut controller, 0, 20, 1 << 40);
        assert_eq!(controller.rate(), OPTIONS.rate_max);
    }

    #[test]
    fn unused_rate_does_not_rise() {
        let mut controller = RateController::new(OPTIONS);
        for ms in 0..10_000 {
            controller.on_sent(1, MonotonicMs(ms));
            controller.on_ack(1, 500, MonotonicMs(ms));
        }
        assert_eq!(controller.rate(), OPTIONS.rate_start);
    }

    #[test]
    fn transfer_time_is_not_load() {
        let mut controller = RateController::new(Options::default());
        controller.on_ack(ENTRY_COST, 50, MonotonicMs(0));
        let burst_us = 50 + 1_000_000 * BURST_MIN as u64 / Options::default().rate_max;
        for ms in 1..10_000 {
            let allowed = controller.allowance(MonotonicMs(ms));
            controller.on_sent(allowed, MonotonicMs(ms));
            controller.on_ack(allowed, if allowed > 0 { burst_us } else { 50 }, MonotonicMs(ms));
        }
        assert_eq!(controller.rate(), Options::default().rate_max);
    }

    #[test]
    fn one_slow_ack_among_many_is_not_load() {
        let mut controller = RateController::new(OPTIONS);
        for ms in 0..10_000 {
            controller.allowance(MonotonicMs(ms));
            controller.on_sent(40_000, MonotonicMs(ms));
            controller.on_ack(40_000, if ms % 100 == 7 { 60_000 } else { 500 }, MonotonicMs(ms));
        }
        assert!(controller.rate() > OPTIONS.rate_start, "{}", controller.rate());
    }

    #[test]
    fn base_latency_adapts_to_a_slower_path() {
        let mut controller = RateController::new(OPTIONS);
        (0..1_000).for_each(|ms| controller.on_ack(0, 500, MonotonicMs(ms)));
        (1_000..10_000).for_each(|ms| controller.on_ack(0, 9_000, MonotonicMs(ms)));
        assert_eq!(controller.rate(), OPTIONS.rate_min);
        (10_000..200_000).for_each(|ms| controller.on_ack(0, 9_000, MonotonicMs(ms)));
        assert_eq!(controller.base_latency_us(), 9_000);
        receive(&mut controller, 200_000, 1, 1 << 40);
        assert!(controller.rate() > OPTIONS.rate_min);
    }

    #[test]
    fn overdraft_delays_the_next_send() {
        let mut controller = RateController::new(OPTIONS);
        let allowed = controller.allowance(MonotonicMs(7));
        assert_eq!(allowed, BURST_MIN);
        controller.on_sent(allowed + 1_000_000, MonotonicMs(7));
        controller.release(allowed + 1_000_000);
        assert_eq!(controller.wait_ms(MonotonicMs(7)), 1_017, "a million, plus one quantum");
        assert_eq!(controller.allowance(MonotonicMs(1_023)), 0);
        assert_eq!(controller.wait_ms(MonotonicMs(1_023)), 1);
        assert_eq!(controller.allowance(MonotonicMs(1_024)), 17_000);
        assert_eq!(controller.wait_ms(MonotonicMs(1_024)), 0);
    }

    #[test]
    fn in_flight_bytes_stay_within_the_window() {
        let mut controller = RateController::new(OPTIONS);
        let mut sent = 0;
        for ms in 0..10_000 {
            let allowed = controller.allowance(MonotonicMs(ms));
            controller.on_sent(allowed, MonotonicMs(ms));
            sent += allowed;
        }
        assert_eq!(sent, BURST_MIN);
        assert_eq!(controller.allowance(MonotonicMs(10_000)), 0);
        controller.on_link_lost();
        assert!(controller.allowance(MonotonicMs(10_000)) > 0);
    }

    proptest! {
        #[test]
        fn allowance_never_exceeds_maximum_rate(
            steps in prop::collection::vec((0u64..300, 0u64..40_000, any::<bool>()), 1..300),
        ) {
            let mut controller = RateController::new(OPTIONS);
            let (mut now, mut sent) = (0u64, 0u64);
            for (pause, us, sends) in steps {
                now += pause;
                let allowed = controller.allowance(MonotonicMs(now));
                if sends {
                    controller.on_sent(allowed, MonotonicMs(now));
                    sent += allowed as u64;
                }
                controller.on_ack(allowed, us, MonotonicMs(now));
                prop_assert!((OPTIONS.rate_min..=OPTIONS.rate_max).contains(&controller.rate()));
            }
            let burst = (OPTIONS.rate_max * BURST_MS / 1_000).max(BURST_MIN as u64);
            prop_assert!(sent <= OPTIONS.rate_max * now / 1_000 + burst);
        }

        #[test]
        fn extreme_inputs_do_not_overflow(
            steps in prop::collection::vec((any::<u64>(), any::<usize>(), any::<u64>()), 1..40),
            rate_max in 1u64..,
        ) {
            let options = Options { rate_min: 1, rate_max, rate_start: rate_max / 8 };
            let mut controller = RateController::new(options);
            for (now, bytes, us) in steps {
                controller.on_sent(bytes, MonotonicMs(now));
                controller.on_ack(bytes / 2, us, MonotonicMs(now));
                controller.allowance(MonotonicMs(now));
                controller.wait_ms(MonotonicMs(now));
            }
        }
    }
}
