//! Handlers of the commands that a session answers itself.

pub(super) mod acl;
pub(super) mod auth;
pub(super) mod client;
mod client_filter;
pub(super) mod cluster;
pub(super) mod config;
pub(super) mod connection;
pub(super) mod functions;
pub(super) mod info;
pub mod info_metrics;
mod key_visibility;
pub(super) mod kv;
mod kv_backup;
mod kv_diagnose;
pub(super) mod kv_report;
mod kv_ring;
pub(super) mod kv_status;
pub(super) mod latency;
pub(super) mod memory;
pub(super) mod monitor;
mod pause;
pub(super) mod persistence;
pub(super) mod pubsub;
pub(super) mod remote_clients;
pub(super) mod scripting;
pub(super) mod search;
pub(super) mod sentinel;
pub(super) mod sentinel_events;
pub(super) mod slowlog;
pub mod stall_responder;
pub(super) mod stats_sampler;
pub(super) mod sync;
pub(super) mod tracking;
pub(super) mod transaction;

use std::time::Duration;

use kvorum_command::spec::error::CommandError;
use kvorum_node::common::clock;
use kvorum_value::number::parse_strict_integer;

/// The error reply of a rejected command. Nothing was done.
pub(crate) type ErrorLine = Vec<u8>;

pub(crate) fn syntax_error() -> ErrorLine {
    CommandError::Syntax.line()
}

/// Parses a timeout in milliseconds, whose end must fit in 64 bits. `Err` is the error reply.
fn parse_timeout(text: &[u8]) -> Result<Duration, &'static str> {
    match parse_strict_integer(text) {
        None => Err("ERR timeout is not an integer or out of range"),
        Some(..0) => Err("ERR timeout is negative"),
        Some(ms) if ms.checked_add_unsigned(clock::now().0).is_none() => {
            Err("ERR timeout is out of range")
        }
        Some(ms) => Ok(Duration::from_millis(ms as u64)),
    }
}
