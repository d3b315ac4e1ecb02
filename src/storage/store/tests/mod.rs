//! Tests of `storage::store` that are too long to stand inline.

pub(super) mod block;
mod change_listener;
mod change_tracker;
pub(super) mod expire;
pub(super) mod flush_marker;
pub(crate) mod in_place;
pub(super) mod off_lock_write;
pub(super) mod store;
mod undo_log;
