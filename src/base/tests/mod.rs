//! Tests of `base` that are too long to stand inline.

pub mod seeds;
