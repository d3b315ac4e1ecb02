//! A setting for tests: every key moves to the overflow as soon as its vnode is unlocked.
//!
//! A simulation chooses it for its thread. `KVORUM_TEST_OVERFLOW=1` chooses it for a whole run of
//! the tests, and for the binary that they are built with.

use std::cell::Cell;
use std::sync::atomic::Ordering::Relaxed;

use super::key_sweep::move_out;
use crate::store::vnode_write::VnodeWrite;

thread_local! {
    /// Whether it applies to the stores that this thread creates.
    pub static IS_ENABLED: Cell<bool> = Cell::new(std::env::var_os("KVORUM_TEST_OVERFLOW").is_some());
}

pub(in crate::store) fn before_unlock(keys: &mut VnodeWrite<'_>) {
    if keys.store.moves_eagerly
        && keys.table.len() > 0
        && !keys.store.overflow.is_paused.load(Relaxed)
    {
        move_all(keys);
    }
}

pub(crate) fn move_all(keys: &mut VnodeWrite<'_>) {
    move_out(keys, &(0..=u64::MAX), &mut |_| true);
}
