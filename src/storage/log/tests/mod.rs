//! Tests of `storage::log` that are too long to stand inline.

pub(super) mod disk;
pub(super) mod log;
pub(crate) mod sim_disk;
