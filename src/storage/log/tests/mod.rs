//! Tests of `storage::log` that are too long to stand inline.

#[cfg(test)]
pub(super) mod disk;
#[path = "../../../../tests/blackbox/support/disk_delay.rs"]
#[allow(dead_code, reason = "the fault test uses more of it")]
mod disk_delay;
#[cfg(test)]
pub(super) mod log;
pub mod sim_disk;
