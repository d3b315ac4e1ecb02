//! What operators meet: the command line, packages, settings, limits and hostile input.

pub(crate) mod admin_commands;
pub(crate) mod admin_port;
pub(crate) mod backpressure;
pub(crate) mod certificates;
pub(crate) mod cli;
pub(crate) mod config_changes;
pub(crate) mod console;
pub(crate) mod containers;
pub(crate) mod disk_stalls;
pub(crate) mod eviction;
pub(crate) mod hostile_clients;
pub(crate) mod hostile_peers;
pub(crate) mod linear;
pub(crate) mod listeners;
pub(crate) mod package;
pub(crate) mod passwords;
pub(crate) mod peer_encryption;
pub(crate) mod probes;
pub(crate) mod redis_conf;
pub(crate) mod resource_limits;
pub(crate) mod sentinel;
pub(crate) mod tls;
pub(crate) mod tutorial;
pub(crate) mod user_routes;
pub(crate) mod users;
