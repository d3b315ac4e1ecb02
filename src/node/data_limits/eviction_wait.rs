//! Decides when eviction waits, because a `volatile-*` policy could pick a key whose TTL another
//! coordinator has removed (sans-I/O).
//!
//! While a replica is unlinked, eviction needs a recent [proof](kvorum_anti_entropy::expiry_proof)
//! that no change of a TTL is missing. A member that is down for all others delays it by seconds.
//! Meanwhile the excess spills to disk, up to the allowance of expired keys.

use kvorum_anti_entropy::expiry_proof::waiting_allowance;
use kvorum_base::time::MonotonicMs;

/// After any failure, a proof may take this long. Evictions are reported only if it takes longer.
const REPORT_DELAY_MS: u64 = 10_000;

/// The state of a node that lacks a proof.
#[derive(Clone, Copy, Debug)]
pub(super) struct DataSample {
    /// The bytes of all data.
    pub(super) size: u64,
    /// Whether it exceeds the limit at which keys are evicted.
    pub(super) has_excess: bool,
    /// Whether writes would be rejected without eviction.
    pub(super) is_full: bool,
    /// The keys that the node has evicted since its start.
    pub(super) evicted: u64,
}

/// One period without a proof.
#[derive(Clone, Copy, Debug)]
pub(super) struct EvictionWait {
    since: MonotonicMs,
    /// The size of the data when the excess began.
    base_size: u64,
    has_been_full: bool,
    reported: u64,
}

impl EvictionWait {
    pub(super) fn new(now: MonotonicMs, data: DataSample) -> EvictionWait {
        let DataSample { size: base_size, evicted: reported, .. } = data;
        EvictionWait { since: now, base_size, has_been_full: false, reported }
    }

    /// Takes a sample. Returns whether eviction has to wait.
    pub(super) fn on_sample(&mut self, data: DataSample) -> bool {
        if !data.has_excess {
            self.base_size = data.size;
        }
        self.has_been_full |= data.is_full;
        !self.has_been_full && data.size <= self.base_size + waiting_allowance(self.base_size, None)
    }

    /// The evictions without a proof that are to be reported now.
    pub(super) fn take_unproven(&mut self, now: MonotonicMs, data: DataSample) -> u64 {
        match now.since(self.since) >= REPORT_DELAY_MS {
            true => {
                data.evicted.saturating_sub(std::mem::replace(&mut self.reported, data.evicted))
            }
            false => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EMPTY: DataSample = DataSample { size: 0, has_excess: false, is_full: false, evicted: 7 };

    #[test]
    fn eviction_waits_until_the_excess_has_doubled_the_data_or_the_node_was_full() {
        let mut wait = EvictionWait::new(MonotonicMs(0), EMPTY);
        for (gigabytes, has_excess, is_full, expected) in [
            (4, false, false, true),
            (8, true, false, true),
            (9, true, false, false),
            (7, true, false, true),
            (7, true, true, false),
            (7, true, false, false),
        ] {
            let data = DataSample { size: gigabytes << 30, has_excess, is_full, ..EMPTY };
            assert_eq!(wait.on_sample(data), expected, "{data:?}");
        }
    }

    #[test]
    fn evictions_are_reported_once_if_the_proof_is_late() {
        let mut wait = EvictionWait::new(MonotonicMs(0), EMPTY);
        let counts = [(9_000, 10), (10_000, 12), (11_000, 13)].map(|(now, evicted)| {
            wait.take_unproven(MonotonicMs(now), DataSample { evicted, ..EMPTY })
        });
        assert_eq!(counts, [0, 5, 1]);
    }
}
