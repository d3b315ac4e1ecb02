//! Spilling during a replay that [exceeds the memory budget](crate::load::deferred).

use kvorum_base::id::VnodeId;
use kvorum_base::threshold::Threshold;
use kvorum_base::time::UnixMs;

use super::Store;
use super::spill::key_memory_min;
use super::state_parts::write_out;

/// A replay may exceed the budget by this part of it, and by so many bytes.
const EXCESS_DIVISOR: usize = 8;
const EXCESS_SIZE: Threshold = Threshold { product: 2 << 20, tests: 16 << 10 };

/// A changed value gets a second chance, is appended, and is spilled, each in one pass.
const PASSES: usize = 3;

/// Buckets between two writes of the log.
const STEP_BUCKETS: usize = 256;

impl Store {
    fn exceeds_budget(&self) -> bool {
        let limit = self.spill_limit().max(self.sweep.budget());
        self.sweep.can_spill() && self.used() > limit + limit / EXCESS_DIVISOR + EXCESS_SIZE.get()
    }

    /// Whether values that sweeps have passed over take the store well beyond its budget.
    pub(crate) fn has_unspilled_excess(&self) -> bool {
        self.exceeds_budget()
            && self.used().saturating_sub(key_memory_min(self)) > self.sweep.budget() / 4
    }

    /// Whether the store is well beyond its budget, and the disk takes no more.
    pub(crate) fn cannot_spill_excess(&self) -> bool {
        let is_full = || {
            self.pages.as_ref().is_some_and(|pages| pages.has_failed_write())
                || self.log().is_some_and(|log| log.write_error().is_some())
        };
        self.exceeds_budget() && is_full()
    }

    /// The [stripe](crate::load::deferred) of a key.
    pub(crate) fn stripe_of(&self, key: &[u8]) -> u8 {
        (self.seed().hash_key(key) >> 32) as u8
    }

    /// Keeps sweeps from appending to a vnode, until it is [complete](Self::spill_replayed).
    pub(crate) fn mark_deferred(&self, vnode: VnodeId) {
        self.state(vnode).first_deferred_stripe = Some(0);
    }

    /// Spills the values of a vnode as far as the budget requires. Its replay is complete, except from
    /// the stripe `unfinished` on.
    pub(crate) fn spill_replayed(&self, vnode: VnodeId, unfinished: Option<u8>) {
        let Some(log) = self.log() else { return };
        let mut buckets_left = self.write(vnode, UnixMs(0), |keys| {
            (keys.vnode.first_deferred_stripe, keys.vnode.idle_buckets) = (unfinished, 0);
            PASSES * keys.table.buckets()
        });
        while buckets_left > 0 && self.used() > self.spill_limit() && log.write_error().is_none() {
            let swept =
                self.write(vnode, UnixMs(0), |keys| keys.sweep(STEP_BUCKETS, 0, (true, false)));
            // The caller learns of a failure from the log.
            let _ = write_out(log, vnode);
            buckets_left = if swept.idle { 0 } else { buckets_left.saturating_sub(swept.scanned) };
        }
    }
}
