//! Tests of `raft` that are too long to stand inline.

mod replication;
pub(super) mod simulation;
