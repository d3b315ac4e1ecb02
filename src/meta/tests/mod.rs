//! Tests of `meta` that are too long to stand inline.

pub(super) mod crash_coverage;
pub(super) mod group;
pub(super) mod migration;
