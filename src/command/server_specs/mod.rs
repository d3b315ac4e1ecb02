//! Specs of the commands that the server layer handles itself. Their handlers are in the server.

pub(crate) mod acl;
pub(crate) mod cluster;
pub(crate) mod connection;
pub(crate) mod diagnostics;
pub(crate) mod pubsub;
pub mod search;
pub(crate) mod sentinel;
pub(crate) mod server;
