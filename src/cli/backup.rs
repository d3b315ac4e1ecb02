//! `kvorum backup`: writes the whole cluster as one file, and removes old ones.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::SystemTime;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};

use kvorum_transfer::about;
use kvorum_transfer::backup::create::{back_up_with_retries, confirm};
use kvorum_transfer::feed::FollowerKind;
use kvorum_transfer::feed::follower::{FeedSink, Follower};
use kvorum_transfer::report::TransferReport;

use super::backup_directory::BackupNames;
use super::client::node_args;
use super::confirmation::{prompt, yes_arg};
use super::continuous_backup::ContinuousBackup;
use super::output_file::{remove_leftovers, write_to};
use super::progress::{ConsoleProgress, discover_cluster};
use super::stop_signals::stop_on_signal;
use super::time_arg::every_arg;

const AFTER_HELP: &str = "The file has all databases with their expiry times and siblings, and the functions, users, keyspaces and layout. It holds every write that was acknowledged before the command began, and each transaction whole or not at all. `kvorum restore` reads it.

With --follow, it then keeps appending the keys that change to a second file, so that `kvorum restore DIR --until TIME` brings back any moment.

Examples:

  kvorum backup shop.backup
  kvorum backup /var/backups/kvorum --keep 7
  kvorum backup /var/backups/kvorum --follow --keep 7
  kvorum backup - | age -r RECIPIENT | rclone rcat s3:bucket/shop.backup.age";

/// The command-line definition of `kvorum backup`.
pub(super) fn backup_command() -> Command {
    let file = Arg::new("file").value_name("FILE").value_parser(value_parser!(PathBuf));
    let keep = Arg::new("keep").long("keep").value_name("COUNT");
    Command::new("backup")
        .about("Write a backup of the whole cluster to one file")
        .after_help(AFTER_HELP)
        .arg(file.required(true).help(
            "Replaced once the backup is complete; - for standard output; a directory, for a file \
             named by the time",
        ))
        .arg(keep.value_parser(value_parser!(u32).range(1..)).help(
            "Afterwards, delete all but the newest COUNT backups in the directory; with \
                 --follow, all that the last COUNT days do not need",
        ))
        .arg(
            Arg::new("follow")
                .long("follow")
                .action(ArgAction::SetTrue)
                .conflicts_with_all(["allow-stale", "allow-partial"])
                .help("Keep storing the changes in the directory, until Ctrl-C or SIGTERM"),
        )
        .arg(every_arg("10s"))
        .arg(Arg::new("allow-stale").long("allow-stale").action(ArgAction::SetTrue).help(
            "Only warn if the last writes may be on unreachable nodes, or a restore is unfinished",
        ))
        .arg(
            Arg::new("allow-partial")
                .long("allow-partial")
                .action(ArgAction::SetTrue)
                .conflicts_with("keep")
                .help("As --allow-stale, and leave out the keys whose replicas are all lost"),
        )
        .arg(yes_arg())
        .args(node_args("The host of any node"))
}

/// Runs `kvorum backup`.
pub(super) fn run_backup(flags: &ArgMatches) -> ExitCode {
    let mut report = TransferReport::new(Box::new(ConsoleProgress::new()), false);
    report.allows_stale = flags.get_flag("allow-stale");
    report.allows_partial = flags.get_flag("allow-partial");
    // Standard output may be the file.
    let outcome = match flags.get_flag("follow") {
        true => {
            follow(flags, &mut report).map(|()| report.with_remarks("stored the last round".into()))
        }
        false => back_up_to_file(flags, &mut report).map(|()| report.summary("backed up")),
    };
    match outcome {
        Ok(summary) => {
            report.notice(&summary);
            ExitCode::SUCCESS
        }
        Err(why) => {
            report.notice(&format!("kvorum: {why}"));
            ExitCode::FAILURE
        }
    }
}

fn follow(flags: &ArgMatches, report: &mut TransferReport) -> io::Result<()> {
    let dir: &PathBuf = flags.get_one("file").expect("it is required");
    if !dir.is_dir() {
        return Err(io::Error::other(format!(
            "--follow needs a directory, and {} is none",
            dir.display()
        )));
    }
    let keep_days = flags.get_one::<u32>("keep").map(|&days| days as usize);
    let mut backup = ContinuousBackup::open(dir, keep_days)?;
    let stop = stop_on_signal("storing a last round")?;
    let mut cluster = discover_cluster(flags, "kvorum-backup")?;
    let sink = (FollowerKind::Backup, &mut backup as &mut dyn FeedSink);
    let follower =
        Follower::new(&mut cluster, sink, flags.get_one("every").copied(), &stop, report);
    follower.run().map_err(|why| match why.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            io::Error::other(format!("{}: {why}; add space, or lower --keep", dir.display()))
        }
        _ => why,
    })
}

fn back_up_to_file(flags: &ArgMatches, report: &mut TransferReport) -> io::Result<()> {
    let given: &PathBuf = flags.get_one("file").expect("it is required");
    let keep = flags.get_one::<u32>("keep");
    let is_dir = given != Path::new("-") && given.is_dir();
    if !is_dir && (keep.is_some() || given.as_os_str().as_encoded_bytes().ends_with(b"/")) {
        return Err(io::Error::other(format!("{} is not a directory", given.display())));
    }
    let name = BackupNames::SINGLE.at(SystemTime::now());
    let path = if is_dir { given.join(&name) } else { given.clone() };
    // After an accident, `backup` is easily typed for `restore`.
    let question = format!("Replace {} by a new backup?", path.display());
    if path != Path::new("-") && path.is_file() && !prompt(flags)(&question) {
        return Err(io::Error::other("cancelled, nothing was done"));
    }
    let cluster = discover_cluster(flags, "kvorum-backup")?;
    if is_dir {
        // First, because the volume may have room for only one more backup.
        remove_leftovers(given, |name| BackupNames::SINGLE.contains(name));
    }
    let mut node = write_to(&path, |out| back_up_with_retries(&cluster, out, report))
        .map_err(|why| io::Error::new(why.kind(), format!("{why}\nNo backup was made.")))?;
    if is_dir {
        report.remark(format!("it is {}", path.display()));
    }
    // A partial backup must not silence the alert about missing ones.
    if !report.allows_partial
        && let Err(why) = confirm(&mut node)
    {
        report.remark(format!("warning: the cluster's metrics may not show this backup: {why}"));
    }
    let Some(&keep) = keep else { return Ok(()) };
    let removed = remove_old(given, &name, keep as usize);
    removed.map_err(|why| about("the backup was made, but old ones cannot be removed", why))
}

/// Removes the backups before `newest` beyond `keep` in all.
fn remove_old(dir: &Path, newest: &str, keep: usize) -> io::Result<()> {
    let names = BackupNames::SINGLE.list(dir)?;
    let older = names.iter().rev().filter(|name| name.as_str() < newest);
    older
        .skip(keep - 1)
        .try_for_each(|name| fs::remove_file(dir.join(name)).map_err(|why| about(name, why)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_older_backups_are_removed() {
        let name = |day: u8, rest: &str| format!("kvorum-202612{day:02}T040000Z.backup{rest}");
        let kept = [
            name(1, ".age"),
            name(3, ""),
            name(4, ""),
            name(5, ".9.partial"),
            "kvorum-20261201T040000Z-base.backup".into(),
            "kvorum-before-the-moves.backup".into(),
        ];
        let dir = tempfile::tempdir().unwrap();
        for name in kept.iter().chain(&[name(1, ""), name(2, "")]) {
            fs::write(dir.path().join(name), "").unwrap();
        }
        remove_old(dir.path(), &name(4, ""), 2).unwrap();
        assert!(kept.iter().all(|name| dir.path().join(name).exists()));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), kept.len());
    }
}
