//! Tests of `handoff` that are too long to stand inline.

pub(super) mod simulation;
