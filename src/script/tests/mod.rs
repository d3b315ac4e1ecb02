//! Tests of `script` that are too long to stand inline.

pub(super) mod codecs;
pub(super) mod hostile_scripts;
