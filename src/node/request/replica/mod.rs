//! The replica side of replication: applies the changes that other nodes coordinated.

pub(in crate::node) mod large_record;
pub(super) mod merge;
