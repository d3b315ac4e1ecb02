//! Tests of `storage::compaction` that are too long to stand inline.

pub(super) mod checkpoints;
pub(crate) mod compaction;
pub(super) mod generations;
pub(super) mod key_files;
pub(super) mod large_values;
pub(super) mod rewrite;
pub(super) mod snapshot;
pub(super) mod state_parts;
