//! Expiry of the keys in the overflow. They are not in the expiry index, which would take more
//! memory than all else; each page knows its first expiry instead.
//!
//! A key is recalled in the second of its expiry, and then stays in the table until it is removed.
//! In a cluster that takes seconds, so only as many are recalled as memory has room for.

use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;

use super::fetch::read_blocking;
use super::recall::reinstate;
use super::row::{NEVER, OverflowRow, second_of};
use super::sorted_run::SortedRun;
use crate::store::Store;
use crate::store::vnode_read::first_expiry_of;
use crate::store::vnode_write::VnodeWrite;

/// The pages of a run that one step reads.
const PAGES_PER_STEP: usize = 4;

/// Recalled keys may take this fraction of the budget. Checking the most takes a few milliseconds.
const BUDGET_DIVISOR: usize = 8;
const WAITING_KEYS_MAX: usize = 16 << 10;

/// The pause when too many keys wait, or a page cannot be read.
const PAUSE_MS: u64 = 250;

/// What a vnode knows of the expiries in its overflow.
#[derive(Debug, Default)]
pub(crate) struct DueKeys {
    /// No key there expires before this second.
    pub(super) first_s: Option<u32>,
    /// The keys that expire before this second stay in the table.
    pub(super) resident_before_s: u32,
    paused_until: UnixMs,
    /// The hashes of the recalled keys that may not have been removed yet.
    waiting: Vec<u64>,
}

impl DueKeys {
    pub(in crate::store) fn is_due(&self, now: UnixMs) -> bool {
        self.first_s.is_some_and(|first| first <= second_of(now)) && self.paused_until <= now
    }
}

/// The time, up to `now`, until which all expired keys of `vnodes` have been recalled.
pub fn expiries_recalled_until(
    store: &Store,
    vnodes: impl IntoIterator<Item = VnodeId>,
    now: UnixMs,
) -> UnixMs {
    let vnodes = vnodes.into_iter().take_while(|_| store.overflow.keys() > 0);
    let firsts = vnodes.filter_map(|vnode| store.state(vnode).due_keys.first_s);
    firsts.map(|first| UnixMs((u64::from(first) * 1_000).saturating_sub(1))).fold(now, UnixMs::min)
}

/// Recalls some of the keys that expire by the second of `now`, and so indexes them.
pub(in crate::store) fn recall_due_keys(keys: &mut VnodeWrite<'_>, now: UnixMs) {
    let (second, store) = (second_of(now), keys.store);
    let (due, table) = (&mut keys.vnode.due_keys, keys.table.read());
    if !due.is_due(now) {
        return;
    }
    due.resident_before_s = second + 1;
    let share = (store.sweep.budget() / BUDGET_DIVISOR) as f64 / store.overflow.bytes() as f64;
    let room = match store.sweep.has_budget() {
        true => ((keys.vnode.overflow.keys as f64 * share) as usize).clamp(1, WAITING_KEYS_MAX),
        false => WAITING_KEYS_MAX,
    };
    if due.waiting.len() >= room {
        due.waiting.retain(|&hash| {
            let block = table.get_resident(hash, |block| block.has_hash(store.seed, hash));
            block.and_then(first_expiry_of).is_some_and(|at| second_of(at) <= second)
        });
        if due.waiting.len() > room / 2 {
            due.paused_until = UnixMs(now.0 + PAUSE_MS);
            return;
        }
    }
    let overflow = keys.table.overflow_mut().as_mut().expect("it has keys");
    let pages = |run: &SortedRun| run.pages_due(second, PAGES_PER_STEP);
    let takes = |row: OverflowRow<'_>| row.expiry_s() <= second;
    let taken = match overflow.ranges.iter().position(|range| range.expiry_s() <= second) {
        Some(index) => overflow.take_if(index, &pages, &takes, &read_blocking),
        None => {
            let firsts = overflow.ranges.iter().map(|range| range.expiry_s());
            (overflow.expiry_s, due.waiting) = (firsts.min().unwrap_or(NEVER), Vec::new());
            Ok(Vec::new())
        }
    };
    let Ok(taken) = taken else {
        due.paused_until = UnixMs(now.0 + PAUSE_MS);
        return;
    };
    due.waiting.extend(taken.iter().map(|&(hash, _)| hash));
    reinstate(&mut keys.table, (keys.vnode, store), taken);
}
