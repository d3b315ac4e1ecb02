//! `kvorum export`: writes the whole cluster as one RDB file.

use std::io::BufWriter;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Arg, ArgMatches, Command, value_parser};

use kvorum_rdb::Dialect;
use kvorum_transfer::export::export_cluster;
use kvorum_transfer::report::TransferReport;

use super::client::node_args;
use super::output_file::write_to;
use super::progress::{ConsoleProgress, discover_cluster};

const BUFFER_SIZE: usize = 256 << 10;

const AFTER_HELP: &str = "The file has all databases, deadlines and function libraries. Redis, Valkey and `kvorum import` load it. Keys are read one after another, so pause the writers if the file must show a single instant. Of a string with siblings, it has the value that GET returns.

The two formats differ only in the expiry of hash fields, which Redis reads from version 7.4 and Valkey from version 9. For Valkey 7 and 8, use --for redis.

The password is taken from KVORUM_CLI_PASSWORD.";

/// The command-line definition of `kvorum export`.
pub(super) fn export_command() -> Command {
    let file = Arg::new("file").value_name("FILE").value_parser(value_parser!(PathBuf));
    let server = Arg::new("for").long("for").value_name("SERVER").value_parser(["redis", "valkey"]);
    Command::new("export")
        .about("Write all data of the cluster to one RDB file")
        .after_help(AFTER_HELP)
        .arg(
            file.required(true).help("Replaced once the export is complete; - for standard output"),
        )
        .arg(server.default_value("redis").help("The server that will load the file"))
        .args(node_args("The host of any node"))
}

/// Runs `kvorum export`.
pub(super) fn run_export(flags: &ArgMatches) -> ExitCode {
    let path: &PathBuf = flags.get_one("file").expect("it is required");
    let is_for_valkey = flags.get_one::<String>("for").is_some_and(|server| server == "valkey");
    let dialect = if is_for_valkey { Dialect::Valkey } else { Dialect::Redis };
    let mut report = TransferReport::new(Box::new(ConsoleProgress::new()), false);
    let outcome = discover_cluster(flags, "kvorum-export").and_then(|cluster| {
        write_to(path, |out| {
            export_cluster(
                &cluster,
                dialect,
                BufWriter::with_capacity(BUFFER_SIZE, out),
                &mut report,
            )
        })
    });
    match outcome {
        // Standard output may be the file.
        Ok(()) => {
            report.notice(&report.summary("exported"));
            ExitCode::SUCCESS
        }
        Err(why) => {
            report.notice(&format!("kvorum: {why}"));
            ExitCode::FAILURE
        }
    }
}
