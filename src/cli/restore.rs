//! `kvorum restore`: checks a backup, or writes it into a running cluster.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IsTerminal, Seek, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{self, Path, PathBuf};
use std::process::ExitCode;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};

use kvorum_diagnosis::wording::shell_word;
use kvorum_transfer::about;
use kvorum_transfer::backup::restore::{Restore, RestoreScope, check};
use kvorum_transfer::report::TransferReport;

use super::client::node_args;
use super::confirmation::{prompt, warn_and_confirm, yes_arg};
use super::progress::{ConsoleProgress, discover_cluster};
use super::stop_signals::{complete_key_on_signal, exit_on_signal};

const AFTER_HELP: &str = "Without --prefix the cluster must be empty, and gets the backup's keys, functions, users, keyspaces, and its layout unless the nodes have --layout. It may have any size. A file is verified before anything is written, and a pipe as it is read. After an interruption, run the same command again.

Examples:

  kvorum restore shop.backup
  kvorum restore shop.backup --prefix cart:
  rclone cat s3:bucket/shop.backup | kvorum restore - --check";

const ABSENT_NODE_WARNING: &str = "a node is down, and may have keys that no FLUSHALL has seen. \
    To keep them out, start it and flush again first, or empty its data directory before it returns";

/// The command-line definition of `kvorum restore`.
pub(super) fn restore_command() -> Command {
    let flag = |name, help| Arg::new(name).long(name).action(ArgAction::SetTrue).help(help);
    let file = Arg::new("file").value_name("FILE").value_parser(value_parser!(PathBuf));
    let prefix = Arg::new("prefix").long("prefix").value_name("PREFIX").action(ArgAction::Append);
    Command::new("restore")
        .about("Fill a running cluster from a backup")
        .after_help(AFTER_HELP)
        .arg(file.required(true).help("A file of `kvorum backup`; - for standard input"))
        .arg(flag("check", "Only verify the file, and say what it holds; needs no cluster"))
        .arg(prefix.value_parser(value_parser!(OsString)).help(
            "Bring back only the missing keys with this prefix, into a cluster that may have data; \
             can be repeated",
        ))
        .arg(flag("overwrite", "With --prefix, replace existing keys too").requires("prefix"))
        .arg(flag("keep-layout", "Leave the cluster's layout as it is"))
        .arg(flag(
            "skip-unsupported",
            "Leave out what the cluster cannot hold, such as databases and regions",
        ))
        .arg(yes_arg())
        .args(node_args("The host of any node"))
}

/// Runs `kvorum restore`.
pub(super) fn run_restore(flags: &ArgMatches) -> ExitCode {
    let display = Box::new(ConsoleProgress::new());
    let mut report = TransferReport::new(display, flags.get_flag("skip-unsupported"));
    report.confirm = prompt(flags);
    let outcome = restore(flags, &mut report);
    ConsoleProgress::new().clear();
    match outcome {
        Ok(verb) => {
            let _ = writeln!(io::stdout(), "{}", report.summary(verb));
            ExitCode::SUCCESS
        }
        Err(why) => {
            eprintln!("kvorum: {why}");
            ExitCode::FAILURE
        }
    }
}

fn open(path: &Path) -> io::Result<File> {
    if path != Path::new("-") {
        return File::open(path);
    }
    match io::stdin().is_terminal() {
        true => Err(io::Error::other("standard input is a terminal; name a file")),
        false => io::stdin().as_fd().try_clone_to_owned().map(File::from),
    }
}

/// The command that continues this restore, without the flags for its connection.
fn command_line(source: &Path, scope: &RestoreScope, flags: &ArgMatches) -> String {
    let mut line = format!("kvorum restore {}", shell_word(source.as_os_str().as_bytes()));
    for prefix in &scope.prefixes {
        let separator = if prefix.starts_with(b"-") { '=' } else { ' ' };
        line += &format!(" --prefix{separator}{}", shell_word(prefix));
    }
    let names = ["overwrite", "keep-layout", "skip-unsupported"].into_iter();
    line.extend(names.filter(|name| flags.get_flag(name)).flat_map(|name| [" --", name]));
    line
}

/// Returns the verb of the summary.
fn restore(flags: &ArgMatches, report: &mut TransferReport) -> io::Result<&'static str> {
    let path: &PathBuf = flags.get_one("file").expect("it is required");
    let prefixes = flags.get_many::<OsString>("prefix").into_iter().flatten();
    let scope = RestoreScope {
        prefixes: prefixes.map(|prefix| prefix.clone().into_vec()).collect(),
        overwrites: flags.get_flag("overwrite"),
        keeps_layout: flags.get_flag("keep-layout"),
    };
    let mut file = open(path).map_err(|why| about(path.display(), why))?;
    if file.metadata()?.is_dir() {
        return Err(io::Error::other(format!("{} is a directory; name a file", path.display())));
    }
    let size = Some(file.metadata()?).filter(|it| it.is_file()).map(|it| it.len());
    if flags.get_flag("check") {
        return check((&file, size), &scope, report).map(|()| "verified");
    }
    let mut cluster = discover_cluster(flags, "kvorum-restore")?;
    if scope.prefixes.is_empty() && cluster.has_failed_member().unwrap_or(false) {
        warn_and_confirm(flags, &[ABSENT_NODE_WARNING.into()])?;
    }
    exit_on_signal()?;
    complete_key_on_signal(&cluster);
    cluster.begin_import();
    let source =
        if size.is_some() && path != Path::new("-") { path::absolute(path)? } else { "-".into() };
    let command = &command_line(&source, &scope, flags);
    let mut restore = Restore { target: &cluster, scope: &scope, command, has_written: false };
    let mut run = || {
        if size.is_some() {
            let start = file.stream_position()?;
            restore.rehearse((&file, size), report)?;
            file.seek(io::SeekFrom::Start(start))?;
        }
        restore.run((&file, size), report)
    };
    let Err(why) = run() else {
        cluster.end_import(report);
        return Ok("restored");
    };
    let state = match restore.has_written {
        true => format!(
            "The restore is incomplete, and the same command continues it: {}",
            report.summary("it has written up to")
        ),
        false => "Nothing was written.".into(),
    };
    Err(io::Error::new(why.kind(), format!("{why}\n{state}")))
}
