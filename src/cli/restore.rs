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
use kvorum_transfer::backup::catalog::format_time;
use kvorum_transfer::backup::history::{BackupHistory, CHANGES_EXTENSION};
use kvorum_transfer::backup::moment::Moment;
use kvorum_transfer::backup::restore::{Restore, RestoreScope, check};
use kvorum_transfer::report::TransferReport;

use super::client::node_args;
use super::confirmation::{prompt, warn_and_confirm, yes_arg};
use super::progress::{ConsoleProgress, discover_cluster};
use super::stop_signals::{complete_key_on_signal, exit_on_signal};
use super::time_arg::parse_past_time;

const AFTER_HELP: &str = "Without --prefix the cluster must be empty, and gets the backup's keys, functions, users, keyspaces, and its layout unless the nodes have --layout. It may have any size. A file is verified before anything is written, and a pipe as it is read. After an interruption, run the same command again.

From a directory of `kvorum backup --follow`, it restores the last moment, or the one that --until names.

Examples:

  kvorum restore shop.backup
  kvorum restore shop.backup --prefix cart:
  kvorum restore /var/backups/kvorum --until '10m ago' --prefix cart:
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
        .arg(
            file.required(true)
                .help("A file or directory of `kvorum backup`; - for standard input"),
        )
        .arg(Arg::new("until").long("until").value_name("TIME").value_parser(parse_past_time).help(
            "Restore the last moment up to this time: 2027-01-04T10:15:00Z, '2027-01-04 10:15' in \
             local time, or '10m ago'",
        ))
        .arg(flag(
            "check",
            "Only verify the file and say what it holds, or list the times that a directory can \
             restore; needs no cluster",
        ))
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
        Ok(summary) => {
            let _ = writeln!(io::stdout(), "{summary}");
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
fn command_line(
    (source, moment): (&Path, Option<&Moment>),
    scope: &RestoreScope,
    flags: &ArgMatches,
) -> String {
    let mut line = format!("kvorum restore {}", shell_word(source.as_os_str().as_bytes()));
    line.extend(moment.map(|it| format!(" --until {}", format_time(it.time_ms()))));
    for prefix in &scope.prefixes {
        let separator = if prefix.starts_with(b"-") { '=' } else { ' ' };
        line += &format!(" --prefix{separator}{}", shell_word(prefix));
    }
    let names = ["overwrite", "keep-layout", "skip-unsupported"].into_iter();
    line.extend(names.filter(|name| flags.get_flag(name)).flat_map(|name| [" --", name]));
    line
}

/// The moment that `path` has up to `until_ms`, and its base. Asks first if that is in doubt.
fn find_moment(
    path: &Path,
    until_ms: Option<u64>,
    flags: &ArgMatches,
    report: &mut TransferReport,
) -> io::Result<(PathBuf, Moment)> {
    let mut warnings = Vec::new();
    let (base, moment) = BackupHistory::read(path)?.find(until_ms, &mut warnings)?;
    let found =
        format!("the keys are as of {}, from {}", format_time(moment.time_ms()), base.display());
    if flags.get_flag("check") {
        warnings.iter().for_each(|warning| report.remark(format!("warning: {warning}")));
    } else if !warnings.is_empty() {
        report.notice(&found);
        warn_and_confirm(flags, &warnings)?;
    }
    report.remark(found);
    if moment.is_cut {
        report.remark("the changes end with an incomplete round, which is ignored");
    }
    Ok((base, moment))
}

/// Returns the summary.
fn restore(flags: &ArgMatches, report: &mut TransferReport) -> io::Result<String> {
    let path: &PathBuf = flags.get_one("file").expect("it is required");
    let prefixes = flags.get_many::<OsString>("prefix").into_iter().flatten();
    let scope = RestoreScope {
        prefixes: prefixes.map(|prefix| prefix.clone().into_vec()).collect(),
        overwrites: flags.get_flag("overwrite"),
        keeps_layout: flags.get_flag("keep-layout"),
    };
    let (until_ms, is_stdin) = (flags.get_one::<u64>("until").copied(), path == Path::new("-"));
    let is_changes = path.extension().is_some_and(|it| it == CHANGES_EXTENSION);
    let is_history = !is_stdin && (path.is_dir() || is_changes);
    if flags.get_flag("check") && is_history && until_ms.is_none() && scope.prefixes.is_empty() {
        return BackupHistory::read(path)?.check(report);
    } else if until_ms.is_some() && !is_history && (is_stdin || path.exists() && !path.is_file()) {
        return Err(io::Error::other("--until needs a directory or a file, and not a pipe"));
    }
    let found =
        (is_history || until_ms.is_some()).then(|| find_moment(path, until_ms, flags, report));
    let (base, moment) = found.transpose()?.unzip();
    let (base, moment) = (base.as_ref().unwrap_or(path), moment.as_ref());
    if moment.is_none() && path.with_extension(CHANGES_EXTENSION).exists() {
        report.remark("this is the backup alone; for its later changes, name its directory");
    }
    let mut file = open(base).map_err(|why| about(base.display(), why))?;
    if file.metadata()?.is_dir() {
        return Err(io::Error::other("standard input is a directory; name it instead"));
    }
    let size = Some(file.metadata()?).filter(|it| it.is_file()).map(|it| it.len());
    if flags.get_flag("check") {
        return check((&file, size), (&scope, moment), report).map(|()| report.summary("verified"));
    }
    let mut cluster = discover_cluster(flags, "kvorum-restore")?;
    if scope.prefixes.is_empty() && cluster.has_failed_member().unwrap_or(false) {
        warn_and_confirm(flags, &[ABSENT_NODE_WARNING.into()])?;
    }
    exit_on_signal()?;
    complete_key_on_signal(&cluster);
    cluster.begin_import();
    let source = if size.is_some() && !is_stdin { path::absolute(path)? } else { "-".into() };
    let command = &command_line((&source, moment), &scope, flags);
    let mut restore =
        Restore { target: &cluster, scope: &scope, moment, command, has_written: false };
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
        if is_history && !report.has_copied() {
            report.remark("no key was written; --check lists the other times that --until takes");
        }
        return Ok(report.summary("restored"));
    };
    // Another run could find a later moment.
    let again = moment.map_or("the same command".into(), |_| format!("`{command}`"));
    let state = match restore.has_written {
        true => format!(
            "The restore is incomplete, and {again} continues it: {}",
            report.summary("it has written up to")
        ),
        false => "Nothing was written.".into(),
    };
    Err(io::Error::new(why.kind(), format!("{why}\n{state}")))
}
