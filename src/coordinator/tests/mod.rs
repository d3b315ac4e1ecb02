//! Tests of `coordinator` that are too long to stand inline.

pub(crate) mod linearizability;
pub(super) mod operation;
mod region_handover;
pub(super) mod simulation;
pub(super) mod state_machine;
