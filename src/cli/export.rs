//! `kvorum export`: writes the whole cluster as one RDB file, or to a running server.

use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};

use kvorum_rdb::Dialect;
use kvorum_transfer::export::export_cluster;
use kvorum_transfer::live_export::{ExportOptions, export_to_server};
use kvorum_transfer::report::TransferReport;
use kvorum_transfer::source::LiveServer;

use super::EXIT_USAGE;
use super::client::node_args;
use super::output_file::write_to;
use super::progress::{ConsoleProgress, discover_cluster};
use super::server_url::TARGET;
use super::stop_signals::stop_on_signal;
use super::time_arg::every_arg;

const BUFFER_SIZE: usize = 256 << 10;

const AFTER_HELP: &str = "The file has all databases, deadlines and function libraries. Redis, Valkey and `kvorum import` load it. Keys are read one after another, so pause the writers if the file must show a single instant. Of a string with siblings, it has the value that GET returns.

The two formats differ only in the expiry of hash fields, which Redis reads from version 7.4 and Valkey from version 9. For Valkey 7 and 8, use --for redis.

A running server is made equal to the cluster. With --follow, wait for \"in sync\", pause the writers (CLIENT PAUSE 60000 WRITE on every node), press Ctrl-C, and move the clients when told to. Until then, the server's hash kvorum:export says whether its keys are complete, and as of when.

The cluster's password is taken from KVORUM_CLI_PASSWORD, and the server's from the URL or REDISCLI_AUTH.";

/// The flags that need a URL: name and help.
const SERVER_FLAGS: [(&str, &str); 4] = [
    ("follow", "Keep the server up to date until Ctrl-C or SIGTERM"),
    ("replace", "Overwrite the server's own keys, and delete those that the cluster lacks"),
    ("allow-stale", "Only warn if the last round may lack writes that unreachable nodes have"),
    ("skip-unsupported", "Leave out the keys that the server cannot hold"),
];

/// The command-line definition of `kvorum export`.
pub(super) fn export_command() -> Command {
    let file = Arg::new("file").value_name("FILE").value_parser(value_parser!(PathBuf));
    let server = Arg::new("for").long("for").value_name("SERVER").value_parser(["redis", "valkey"]);
    let set_aside =
        Arg::new("set-aside").long("set-aside").value_name("DIR").default_value("kvorum-export");
    Command::new("export")
        .about("Write all data of the cluster to one RDB file, or to a running Redis or Valkey")
        .after_help(AFTER_HELP)
        .arg(file.required(true).help(
            "Replaced once the export is complete; - for standard output; or \
             redis://[[USER]:PASSWORD@]HOST[:PORT], with TLS rediss://",
        ))
        .arg(server.default_value("redis").help("The server that will load the file"))
        .args(
            SERVER_FLAGS.map(|(name, help)| {
                Arg::new(name).long(name).action(ArgAction::SetTrue).help(help)
            }),
        )
        .arg(every_arg("1s"))
        .arg(set_aside.value_parser(value_parser!(PathBuf)).help(
            "Where the server's values are saved before a copy of all keys deletes or replaces them",
        ))
        .args(node_args("The host of any node"))
        .args(TARGET.tls_args())
}

/// Runs `kvorum export`.
pub(super) fn run_export(flags: &ArgMatches) -> ExitCode {
    let path: &PathBuf = flags.get_one("file").expect("it is required");
    let url = path.to_string_lossy();
    let server = if url.contains("://") {
        TARGET.parse(&url, flags)
    } else if TARGET.has_tls_flags(flags)
        || SERVER_FLAGS.iter().any(|(name, _)| flags.get_flag(name))
    {
        Err("these flags need a redis:// URL in place of the file")
    } else {
        return export_file(path, flags);
    };
    match server.map(|server| export_server(&server, flags)) {
        Ok(Ok(())) => ExitCode::SUCCESS,
        Ok(Err(why)) => {
            ConsoleProgress::new().clear();
            eprintln!("kvorum: {why}");
            ExitCode::FAILURE
        }
        Err(why) => {
            eprintln!("kvorum: {why}");
            ExitCode::from(EXIT_USAGE)
        }
    }
}

fn export_server(server: &LiveServer, flags: &ArgMatches) -> io::Result<()> {
    let display = Box::new(ConsoleProgress::new());
    let mut report = TransferReport::new(display, flags.get_flag("skip-unsupported"));
    report.allows_stale = flags.get_flag("allow-stale");
    let interval = flags.get_one("every").copied().filter(|_| flags.get_flag("follow"));
    let set_aside: &PathBuf = flags.get_one("set-aside").expect("it has a default");
    let options = ExportOptions { set_aside, replaces: flags.get_flag("replace"), interval };
    let stop = stop_on_signal("cutting over")?;
    let mut cluster = discover_cluster(flags, "kvorum-export")?;
    export_to_server(&mut cluster, server, options, &stop, &mut report)?;
    let summary = match interval {
        Some(_) => {
            report.with_remarks("the target has the last round; move the clients now".into())
        }
        None => report.summary("exported"),
    };
    ConsoleProgress::new().clear();
    let _ = writeln!(io::stdout(), "{summary}");
    Ok(())
}

fn export_file(path: &Path, flags: &ArgMatches) -> ExitCode {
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
