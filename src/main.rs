//! The `kvorum` command line: `server` runs a node and `dev` a local cluster; `health` and `status`
//! query a node; `log` inspects the data on disk; `repair` runs anti-entropy repair; `cluster`
//! changes the membership; `keyspace` gives a prefix its own contract; `give-up` declares a member
//! dead.

use std::process::ExitCode;

use clap::Command;
use kvorum::config::redaction::redact_arguments;
use kvorum::config::row::server_command;
use kvorum::config::settings::Settings;
use tikv_jemallocator::Jemalloc;

#[path = "main/asked.rs"]
mod asked;
#[path = "main/cluster.rs"]
mod cluster;
#[path = "main/dev.rs"]
mod dev;
#[path = "main/give_up.rs"]
mod give_up;
#[path = "main/health.rs"]
mod health;
#[path = "main/join.rs"]
mod join;
#[path = "main/keyspace.rs"]
mod keyspace;
#[path = "main/log.rs"]
mod log;
#[path = "main/ports.rs"]
mod ports;
#[path = "main/repair.rs"]
mod repair;
#[path = "main/serve.rs"]
mod serve;
#[path = "main/status.rs"]
mod status;
#[path = "main/waiting.rs"]
mod waiting;

/// jemalloc returns memory to the system after a node's data has shrunk, which glibc's allocator
/// does not.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

/// Background threads return free memory after half a second; by default the next allocating thread
/// would, after ten seconds. Small allocations share slabs of 64 KiB, because jemalloc never frees
/// its per-slab metadata.
///
/// jemalloc reads this symbol before `main`, as a C pointer to a C string. Exporting a name is
/// unsafe because two symbols of one name would be undefined behaviour; this name is the documented
/// one of jemalloc's builds for Rust, weak there and defined nowhere else. A reference to an array
/// is a plain pointer, and the text ends with NUL.
#[allow(unsafe_code)]
#[unsafe(export_name = "_rjem_malloc_conf")]
pub static ALLOCATOR_SETTINGS: &[u8; 82] =
    b"background_thread:true,dirty_decay_ms:500,muzzy_decay_ms:500,slab_sizes:1-4096:16\0";

/// The exit code for an invalid command line or invalid settings.
const EXIT_USAGE: u8 = 2;

fn main() -> ExitCode {
    let matches = command().try_get_matches().unwrap_or_else(|error| without_secrets(error).exit());
    match matches.subcommand() {
        Some(("server", flags)) => match Settings::from_command_line(flags) {
            Ok(settings) => serve::run_server(settings),
            Err(why) => usage_error("server", &why),
        },
        Some(("cluster", flags)) => cluster::run_cluster(flags),
        Some(("dev", flags)) => dev::run_dev(flags),
        Some(("health", flags)) => health::run_health(flags),
        Some(("status", flags)) => status::run_status(flags),
        Some(("keyspace", flags)) => keyspace::run_keyspace(flags),
        Some(("log", flags)) => log::run_log(flags),
        Some(("give-up", flags)) => give_up::run_give_up(flags),
        Some(("repair", flags)) => repair::run_repair(flags),
        _ => unreachable!("clap demands a subcommand and knows no other"),
    }
}

fn command() -> Command {
    Command::new("kvorum")
        .version(env!("CARGO_PKG_VERSION"))
        .about("A leaderless key-value store that speaks the Redis protocol")
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommand(server_command())
        .subcommand(dev::dev_command())
        .subcommand(cluster::cluster_command())
        .subcommand(health::health_command())
        .subcommand(status::status_command())
        .subcommand(keyspace::keyspace_command())
        .subcommand(log::log_command())
        .subcommand(give_up::give_up_command())
        .subcommand(repair::repair_command())
}

/// The parser quotes the argument that it rejects, which may be a secret or a part of one.
fn without_secrets(error: clap::Error) -> clap::Error {
    if !error.use_stderr() {
        return error;
    }
    match command().try_get_matches_from(redact_arguments(std::env::args_os())) {
        Err(redacted) if redacted.use_stderr() => redacted,
        _ => clap::Error::new(error.kind()).with_cmd(&command()),
    }
}

/// Prints why nothing was started, and returns the usage exit code.
fn usage_error(subcommand: &str, why: &dyn std::fmt::Display) -> ExitCode {
    eprintln!("kvorum: {why}\nNothing was started. For all settings: kvorum {subcommand} --help");
    ExitCode::from(EXIT_USAGE)
}
