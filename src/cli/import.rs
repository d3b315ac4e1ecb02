//! `kvorum import`: copies the data of a Redis or Valkey into a running cluster.

use std::ffi::OsString;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{self, ExitCode};
use std::sync::Arc;
use std::thread;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};

use kvorum_transfer::file::{Destination, import_path};
use kvorum_transfer::follow::follow;
use kvorum_transfer::live::copy_once;
use kvorum_transfer::region_lag::await_regions;
use kvorum_transfer::report::TransferReport;
use kvorum_transfer::source::LiveServer;
use kvorum_transfer::stop_request::StopRequest;
use kvorum_transfer::target::{DIVERGED, TargetCluster};
use kvorum_transfer::verify::verify;

use super::EXIT_USAGE;
use super::client::node_args;
use super::confirmation::{prompt, yes_arg};
use super::progress::{ConsoleProgress, discover_cluster};
use super::server_url::SOURCE;
use super::stop_signals::{
    after_last_part, complete_key_on_signal, exit_on_signal, listen_for_signals,
};

const CLIENT_NAME: &str = "kvorum-import";

const SOURCE_HELP: &str = "An RDB file or an append-only file, also gzipped; - for standard input; \
    an appendonlydir; or redis://[[USER]:PASSWORD@]HOST[:PORT], with TLS rediss://";

const AFTER_HELP: &str = "A snapshot replaces the keys of the same name, and leaves the others. An append-only file and --follow need an empty cluster.

With --follow, wait for \"in sync\", pause the writers (CLIENT PAUSE 60000 WRITE at the source), press Ctrl-C, and move the clients when told to. Until then, no client may use the cluster. After a crash, the same command resumes the move.

The cluster's password is taken from KVORUM_CLI_PASSWORD, and the source's from the URL or REDISCLI_AUTH.";

/// The command-line definition of `kvorum import`.
pub(super) fn import_command() -> Command {
    let flag = |name, help| Arg::new(name).long(name).action(ArgAction::SetTrue).help(help);
    let source = Arg::new("source").value_name("SOURCE").required(true).help(SOURCE_HELP);
    let spool = Arg::new("spool").long("spool").value_name("DIR").default_value("kvorum-import");
    Command::new("import")
        .about("Copy the data of a Redis or Valkey into the cluster")
        .after_help(AFTER_HELP)
        .arg(source.value_parser(value_parser!(OsString)))
        .args(node_args("The host of any node"))
        .arg(
            flag("dry-run", "Read everything and tell what would not fit, but write nothing")
                .conflicts_with_all(["follow", "verify"]),
        )
        .arg(flag("skip-unsupported", "Leave out what Kvorum cannot hold, such as module data"))
        .arg(flag("allow-stale", "Only warn if the source's primary cannot confirm its last write"))
        .arg(yes_arg())
        .arg(flag("follow", "Keep applying the source's writes until Ctrl-C or SIGTERM"))
        .arg(flag("verify", "Only compare both sides; with --follow, do so after the cut-over"))
        .arg(
            spool
                .value_parser(value_parser!(PathBuf))
                .help("Where --follow keeps the snapshot, the commands to apply, and its state"),
        )
        .args(SOURCE.tls_args())
}

/// Runs `kvorum import`.
pub(super) fn run_import(flags: &ArgMatches) -> ExitCode {
    let source: &OsString = flags.get_one("source").expect("it is required");
    let text = source.to_string_lossy();
    let live = match text.contains("://") {
        true => SOURCE.parse(&text, flags).map(Some),
        false if flags.get_flag("follow") || flags.get_flag("verify") => {
            Err("--follow and --verify need a redis:// URL")
        }
        false if is_address(&text) && !Path::new(source).exists() => {
            eprintln!("kvorum: there is no file {text}; for a server, write redis://{text}");
            return ExitCode::FAILURE;
        }
        false => Ok(None),
    };
    let live = match live {
        Ok(live) => live,
        Err(why) => {
            eprintln!("kvorum: {why}");
            return ExitCode::from(EXIT_USAGE);
        }
    };
    let display = Box::new(ConsoleProgress::new());
    let mut report = TransferReport::new(display, flags.get_flag("skip-unsupported"));
    report.confirm = prompt(flags);
    report.allows_stale = flags.get_flag("allow-stale");
    let outcome = match &live {
        Some(live) if flags.get_flag("follow") || flags.get_flag("verify") => {
            follow_and_verify(live, flags, &mut report)
        }
        _ => import_once(live.as_ref(), Path::new(source), flags, &mut report),
    };
    ConsoleProgress::new().clear();
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("kvorum: {why}");
            if why.kind() == DIVERGED {
                eprintln!("The write may or may not have been applied.");
            }
            if report.has_copied() && !flags.get_flag("dry-run") && !flags.get_flag("verify") {
                eprintln!("The import is incomplete, and the cluster may hold a part of the data.");
            }
            ExitCode::FAILURE
        }
    }
}

/// Whether `text` has the form `HOST:PORT`, without credentials, which must not be printed.
fn is_address(text: &str) -> bool {
    !text.contains(['/', '@'])
        && text.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok())
}

fn print_result(text: &str) {
    ConsoleProgress::new().clear();
    let _ = writeln!(io::stdout(), "{text}");
}

fn import_once(
    live: Option<&LiveServer>,
    path: &Path,
    flags: &ArgMatches,
    report: &mut TransferReport,
) -> io::Result<()> {
    let is_dry_run = flags.get_flag("dry-run");
    let mut cluster = match discover_cluster(flags, CLIENT_NAME) {
        Err(why) if is_dry_run => {
            report.notice(&format!("assuming the default limits ({why})"));
            None
        }
        cluster => Some(cluster?),
    };
    exit_on_signal()?;
    cluster.iter().for_each(complete_key_on_signal);
    cluster.iter_mut().for_each(TargetCluster::begin_import);
    let destination = match &cluster {
        Some(cluster) if !is_dry_run => Destination::Cluster(cluster),
        cluster => Destination::DryRun(cluster.as_ref()),
    };
    match live {
        Some(live) => copy_once(live, destination, report)?,
        None => import_path(path, destination, report)?,
    }
    if let Destination::Cluster(cluster) = destination {
        await_regions(cluster, report)?;
        cluster.end_import(report);
    }
    print_result(&report.summary(if is_dry_run { "would import" } else { "imported" }));
    Ok(())
}

fn follow_and_verify(
    source: &LiveServer,
    flags: &ArgMatches,
    report: &mut TransferReport,
) -> io::Result<()> {
    let mut cluster: TargetCluster = discover_cluster(flags, CLIENT_NAME)?;
    if flags.get_flag("follow") {
        let spool: &PathBuf = flags.get_one("spool").expect("it has a default");
        cluster.begin_import();
        complete_key_on_signal(&cluster);
        follow(source, &mut cluster, spool, &*cut_over_on_signal()?, report)?;
        cluster.end_import(report);
        print_result(&report.summary("imported"));
    }
    if flags.get_flag("verify") {
        print_result(&verify(source, &cluster, report)?);
    }
    Ok(())
}

/// Makes Ctrl-C and SIGTERM ask for the cut-over. If that cannot be, they end the process.
fn cut_over_on_signal() -> io::Result<Arc<StopRequest>> {
    let mut next_signal = listen_for_signals()?;
    let cut_over = Arc::<StopRequest>::default();
    let shared = cut_over.clone();
    thread::spawn(move || {
        let exit: fn() = || {
            let text = "interrupted; if the move is not complete, the same command resumes it";
            let _ = writeln!(io::stderr(), "\nkvorum: {text}");
            process::exit(1);
        };
        next_signal();
        while shared.request() {
            let _ = writeln!(io::stderr(), "\ncutting over; a second Ctrl-C interrupts that");
            next_signal();
        }
        after_last_part(exit);
        next_signal();
        exit();
    });
    Ok(cut_over)
}
