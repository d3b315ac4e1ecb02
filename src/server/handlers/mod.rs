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
pub(super) mod slot_map_cache;
pub(super) mod slowlog;
pub(super) mod tracking;
pub(super) mod transaction;
