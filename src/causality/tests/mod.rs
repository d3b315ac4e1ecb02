//! Tests of `causality` that are too long to stand inline.

pub mod laws;
