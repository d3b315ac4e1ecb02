//! Tests of `membership` that are too long to stand inline.

pub(super) mod gossip;
