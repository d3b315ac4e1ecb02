//! Tests of `value` that are too long to stand inline.

pub(super) mod entry;
pub(super) mod merge_rules;
pub(super) mod siblings;
pub(super) mod simulation;
