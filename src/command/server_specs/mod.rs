//! Specs of the commands that the server layer handles itself. Their handlers are in the server.

pub mod acl;
pub mod cluster;
pub mod connection;
pub mod diagnostics;
pub mod pubsub;
pub mod sentinel;
pub mod server;
