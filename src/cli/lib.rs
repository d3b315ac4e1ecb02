//! The `kvorum` command line: `server` runs a node, and the other subcommands are tools for
//! operators.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{ArgMatches, Command};
use kvorum_config::descriptor::server_command;
use kvorum_config::redaction::redact_arguments;
use kvorum_config::settings::Settings;

mod backup;
mod backup_directory;
mod client;
mod client_tls;
mod cluster;
mod confirmation;
mod connection_choice;
mod continuous_backup;
mod dev;
mod export;
mod generate;
mod give_up;
mod health;
mod import;
mod join;
mod keyspace;
mod keyspace_advice;
mod log;
mod output_file;
mod peer_secrets;
mod ports;
mod pre_join;
mod problems;
mod progress;
mod recover;
mod redis_files;
mod regions;
mod repair;
mod restart;
mod restore;
mod scrub;
pub mod serve;
mod server_url;
mod setup;
mod status;
mod stop_signals;
mod systemd;
mod time_arg;

/// The exit code for an invalid command line or invalid settings.
const EXIT_USAGE: u8 = 2;

/// Parses the command line and runs the subcommand.
pub fn main() -> ExitCode {
    kvorum_base::threshold::use_product_values();
    let matches = command().try_get_matches_from(arguments());
    let matches = matches.unwrap_or_else(|error| with_server_tip(without_secrets(error)).exit());
    let handles_signals = match matches.subcommand() {
        Some(("import", flags)) => flags.get_flag("follow"),
        other => matches!(other, Some(("server" | "dev", _))),
    };
    if std::process::id() == 1
        && !handles_signals
        && let Err(why) = stop_signals::exit_on_signal()
    {
        eprintln!("kvorum: warning: SIGTERM will not stop this process: {why}");
    }
    run(&matches)
}

/// The command line. `-h` names a host, but asks for help if only subcommands precede it and nothing
/// follows.
fn arguments() -> Vec<OsString> {
    let mut arguments: Vec<OsString> = std::env::args_os().collect();
    if let [_, names @ .., last] = &mut arguments[..]
        && last == "-h"
        && let root = command()
        && names.iter().try_fold(&root, |command, name| command.find_subcommand(name)).is_some()
    {
        *last = "--help".into();
    }
    arguments
}

/// Runs the subcommand of a parsed command line.
pub fn run(matches: &ArgMatches) -> ExitCode {
    if let Some((name, flags)) = matches.subcommand()
        && let Err(why) = connection_choice::configure(name, flags)
    {
        return usage_error(name, &why);
    }
    match matches.subcommand() {
        Some(("server", flags)) => match Settings::from_command_line(flags) {
            Ok(settings) => serve::run_server(settings),
            Err(why) => usage_error("server", &why),
        },
        Some(("cluster", flags)) => cluster::run_cluster(flags),
        Some(("dev", flags)) => dev::run_dev(flags),
        Some(("setup", flags)) => setup::run_setup(flags),
        Some(("health", flags)) => health::run_health(flags),
        Some(("status", flags)) => status::run_status(flags),
        Some(("keyspace", flags)) => keyspace::run_keyspace(flags),
        Some(("log", flags)) => log::run_log(flags),
        Some(("give-up", flags)) => give_up::run_give_up(flags),
        Some(("repair", flags)) => repair::run_repair(flags),
        Some(("backup", flags)) => backup::run_backup(flags),
        Some(("restore", flags)) => restore::run_restore(flags),
        Some(("import", flags)) => import::run_import(flags),
        Some(("export", flags)) => export::run_export(flags),
        Some(("generate", flags)) => generate::run_generate(flags, command()),
        _ => unreachable!("clap demands a subcommand and knows no other"),
    }
}

/// The definition of the command line.
pub fn command() -> Command {
    Command::new("kvorum")
        .version(env!("CARGO_PKG_VERSION"))
        .about("A replicated key-value store that speaks the Redis protocol")
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommand(server_command())
        .subcommand(dev::dev_command())
        .subcommand(setup::setup_command())
        .subcommand(cluster::cluster_command())
        .subcommand(health::health_command())
        .subcommand(status::status_command())
        .subcommand(keyspace::keyspace_command())
        .subcommand(log::log_command())
        .subcommand(give_up::give_up_command())
        .subcommand(repair::repair_command())
        .subcommand(backup::backup_command())
        .subcommand(restore::restore_command())
        .subcommand(import::import_command())
        .subcommand(export::export_command())
        .subcommand(generate::generate_command())
        .mut_subcommands(client::with_short_host)
}

/// Adds a tip to the error for a node that is started as Redis is.
fn with_server_tip(mut error: clap::Error) -> clap::Error {
    let is_server = std::env::args_os().nth(1).is_some_and(|name| name == "server");
    let tip = match error.get(ContextKind::InvalidArg) {
        _ if !is_server || error.kind() != ErrorKind::UnknownArgument => return error,
        Some(ContextValue::String(word)) if word == "--dir" => {
            "the data directory is given as '--data-dir DIR'"
        }
        Some(ContextValue::String(word)) if !word.starts_with('-') => {
            "a settings file or a redis.conf is given as '--config FILE'"
        }
        _ => return error,
    };
    error.remove(ContextKind::SuggestedArg);
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    error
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_definition_is_valid() {
        command().debug_assert();
    }

    /// `--port` and `KVORUM_PORT` go through the same parser.
    #[test]
    fn every_client_command_takes_an_empty_port_or_a_service_link_as_the_default() {
        let commands =
            ["health", "status", "repair", "cluster status", "keyspace list", "give-up n2"];
        for words in commands {
            let port_of = |text| {
                let args = ["kvorum"].into_iter().chain(words.split(' ')).chain(["--port", text]);
                let matches = command().try_get_matches_from(args).ok()?;
                matches.subcommand()?.1.get_one::<u16>("port").copied()
            };
            let ports = ["", "tcp://10.96.0.7:7000", "7000", "0", "x"].map(port_of);
            assert_eq!(ports, [Some(6379), Some(6379), Some(7000), None, None], "{words}");
        }
    }
}
