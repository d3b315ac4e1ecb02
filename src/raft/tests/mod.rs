//! Tests of `raft` that are too long to stand inline.

pub(super) mod simulation;
