//! The replica side of replication: applies the changes that other nodes coordinated.

pub(in crate::node) mod dependent_record;
pub(in crate::node) mod large_record;
pub(in crate::node) mod merge;
mod state_in_parts;
mod waiting_records;
