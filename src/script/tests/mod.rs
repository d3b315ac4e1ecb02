//! Tests of `script` that are too long to stand inline.

pub(super) mod codecs;
mod edge_values;
pub(super) mod hostile_scripts;
mod limits;
mod poll_requests;
mod published_fixes;
