//! Handlers of the commands that a session answers itself.

pub(super) mod auth;
pub(super) mod client;
pub(super) mod cluster;
pub(super) mod config;
pub(super) mod connection;
pub(super) mod functions;
pub(super) mod info;
pub(super) mod kv;
pub(super) mod kv_status;
pub(super) mod latency;
pub(super) mod memory;
pub(super) mod monitor;
pub(super) mod persistence;
pub(super) mod pubsub;
pub(super) mod scripting;
pub(super) mod slot_map;
pub(super) mod slowlog;
pub(super) mod tracking;
pub(super) mod transaction;

use crate::command::spec::error::CommandError;

/// The error reply of a rejected command. Nothing was done.
pub(in crate::server) type ErrorLine = Vec<u8>;

pub(in crate::server) fn syntax_error() -> ErrorLine {
    CommandError::Syntax.line()
}
