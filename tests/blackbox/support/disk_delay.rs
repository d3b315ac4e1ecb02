//! A disk that is slow or hangs, on a real or a simulated machine.

/// The kinds of disk calls, as bits. `machine.c` has the same.
pub(crate) const SYNCS: u8 = 1;
pub(crate) const WRITES: u8 = 2;
pub(crate) const READS: u8 = 4;
/// Only state files are renamed in normal operation.
pub(crate) const RENAMES: u8 = 8;
pub(crate) const ALL_CALLS: u8 = SYNCS | WRITES | READS | RENAMES;

/// How long some kinds of calls take. A change also applies to the calls that are waiting.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DiskDelay {
    pub(crate) calls: u8,
    pub(crate) ms: u32,
}

impl DiskDelay {
    pub(crate) fn hang(calls: u8) -> DiskDelay {
        DiskDelay { calls, ms: u32::MAX }
    }
}
