//! Pacing: a leader that is short of CPU time makes fewer, larger entries.
//!
//! An entry costs far more than a command, and a group makes as many as its round trips allow. With
//! many groups on few cores, small entries then take the time that the commands wait for. A pause
//! between entries shortens that wait, which in turn limits the pause.

use kvorum_base::time::MonotonicMs;

/// There is no pause while the leader's thread waits for a CPU for up to this share of the time.
const CPU_WAIT_FREE_PERCENT: u64 = 33;

/// The pause for each percent beyond that.
const PAUSE_PER_PERCENT_US: u64 = 1_500;

const PAUSE_MAX_MS: u64 = 50;

/// An open entry of this size is worth its cost.
const ENTRY_SIZE_ENOUGH: usize = 32 << 10;

/// Decides how long a leader's next entry stays open.
#[derive(Debug, Default)]
pub(super) struct EntryPacer {
    pause_ms: u64,
    /// When the last entry was sealed, if several batches waited then. A lone client has nothing to
    /// gain from a pause.
    shared_seal_at: Option<MonotonicMs>,
}

impl EntryPacer {
    pub(super) fn set_cpu_wait(&mut self, percent: u64) {
        let excess = percent.saturating_sub(CPU_WAIT_FREE_PERCENT);
        self.pause_ms = (excess * PAUSE_PER_PERCENT_US / 1_000).min(PAUSE_MAX_MS);
    }

    pub(super) fn on_sealed(&mut self, now: MonotonicMs, held_batches: usize) {
        self.shared_seal_at = (held_batches > 1).then_some(now);
    }

    /// The end of the pause; `None` if an entry of this size may be sealed now.
    pub(super) fn pause_end(&self, now: MonotonicMs, open_size: usize) -> Option<MonotonicMs> {
        let end = MonotonicMs(self.shared_seal_at?.0 + self.pause_ms);
        (now < end && open_size < ENTRY_SIZE_ENOUGH).then_some(end)
    }
}
