//! The conditions that hold for a whole run of a degraded cluster: limits, large collections and
//! slow links.

use std::time::Duration;

use fastrand::Rng;

/// `maxmemory`, if there is a limit.
pub(crate) const MAXMEMORY: u64 = 8 << 20;

/// `maxdisk`, if there is a limit.
pub(crate) const MAXDISK: u64 = 36 << 20;

/// The limits that the load reaches. Only keys with a TTL are evicted, by the given policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Limits {
    None,
    /// Keys are evicted at `maxmemory`.
    Memory(&'static str),
    /// Values spill at `maxmemory`, and keys are evicted at `maxdisk`.
    MemoryAndDisk(&'static str),
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Conditions {
    pub(crate) limits: Limits,
    pub(crate) has_large_collections: bool,
    /// The round trip of every link between nodes.
    pub(crate) round_trip: Duration,
}

impl Conditions {
    pub(crate) fn draw(rng: &mut Rng) -> Conditions {
        let policy =
            ["volatile-lru", "volatile-lfu", "volatile-random", "volatile-ttl"][rng.usize(..4)];
        let limits = match rng.u8(..5) {
            0 => Limits::None,
            1 | 2 => Limits::Memory(policy),
            _ => Limits::MemoryAndDisk(policy),
        };
        let round_trip_ms = if rng.u8(..3) == 0 { 0 } else { rng.u64(5..=100) };
        let round_trip = Duration::from_millis(round_trip_ms);
        Conditions { limits, has_large_collections: rng.u8(..3) > 0, round_trip }
    }

    /// The flags of each node. Segments and backlogs are small, in proportion to the limits.
    pub(crate) fn flags(self) -> String {
        let memory = |policy| format!("--maxmemory {MAXMEMORY} --maxmemory-policy {policy}");
        let limits = match self.limits {
            Limits::None => String::new(),
            Limits::Memory(policy) => memory(policy),
            Limits::MemoryAndDisk(policy) => format!("{} --maxdisk {MAXDISK}", memory(policy)),
        };
        format!("--lanes 1 --segment-size 1mb --stream-backlog-size 8mb {limits}")
    }
}
