//! `kvorum backup --follow`: keeps a directory of bases, each with the file of its changes.
//!
//! Invariants: a round is synced before the cluster learns that it is stored. A base gets its name
//! only when it is complete, and its changes exist by then.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use kvorum_transfer::about;
use kvorum_transfer::backup::changes::{ChangesWriter, write_base};
use kvorum_transfer::backup::history::{
    BASE_EXTENSION, BackupHistory, CHANGES_EXTENSION, MISDATED_EXTENSION,
};
use kvorum_transfer::feed::Setback;
use kvorum_transfer::feed::connection::{FeedConnection, RoundStart, RoundSummary};
use kvorum_transfer::feed::follower::FeedSink;
use kvorum_transfer::report::TransferReport;

use super::backup_directory::{BackupNames, day_of};
use super::output_file::{remove_leftovers, write_to};

/// A restore reads a base and its changes, so neither may grow without bound.
const BASE_AGE_MAX: Duration = Duration::from_hours(24);

/// Changes that are smaller cause no new base, however small the last one is.
const CHANGES_SIZE_MIN: u64 = 64 << 20;

/// The file that rounds are appended to.
struct OpenChanges {
    writer: ChangesWriter<File>,
    path: PathBuf,
    base_size: u64,
    began_at: Instant,
    /// The time of the last round, on the cluster's clock.
    time: Duration,
}

/// A directory that one follower writes.
pub(super) struct ContinuousBackup<'a> {
    dir: &'a Path,
    _lock: File,
    keep_days: Option<usize>,
    changes: Option<OpenChanges>,
}

impl<'a> ContinuousBackup<'a> {
    pub(super) fn open(
        dir: &'a Path,
        keep_days: Option<usize>,
    ) -> io::Result<ContinuousBackup<'a>> {
        let lock = File::open(dir).map_err(|why| about(dir.display(), why))?;
        // Some file systems have no locks.
        if flock(&lock, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK) {
            let text = format!("another `kvorum backup --follow` writes to {}", dir.display());
            return Err(io::Error::other(text));
        }
        Ok(ContinuousBackup { dir, _lock: lock, keep_days, changes: None })
    }

    fn remove_old(&self, newest: &str, report: &mut TransferReport) {
        if let Some(Err(why)) = self.keep_days.map(|days| remove_old(self.dir, newest, days)) {
            report.notice(&format!("warning: old backups cannot be removed: {why}"));
        }
    }

    /// The name for a base of the cluster's `time`. It has whole seconds, and replaces no file.
    fn unused_name(&self, mut time: SystemTime) -> String {
        loop {
            let name = BackupNames::BASES.at(time);
            let path = self.dir.join(&name);
            if !path.exists() && !path.with_extension(CHANGES_EXTENSION).exists() {
                return name;
            }
            time += Duration::from_secs(1);
        }
    }
}

impl FeedSink for ContinuousBackup<'_> {
    fn store_base(
        &mut self,
        feed: &mut FeedConnection,
        start: RoundStart,
        report: &mut TransferReport,
    ) -> io::Result<()> {
        self.changes = None;
        let history = BackupHistory::read(self.dir)?;
        history.check_cluster(start.cluster())?;
        history.leftovers.iter().for_each(|path| _ = fs::remove_file(path));
        remove_leftovers(self.dir, |name| BackupNames::BASES.contains(name));
        let (name, began_at) = (self.unused_name(UNIX_EPOCH + start.time()), Instant::now());
        // Also now, because the disk may be full.
        self.remove_old(&name, report);
        let base = self.dir.join(&name);
        let path = base.with_extension(CHANGES_EXTENSION);
        let (base_size, writer) = write_to(&base, |out| {
            let size = write_base(feed, &start, &mut *out, report)?;
            out.flush()?;
            let file = OpenOptions::new().append(true).create_new(true).mode(0o600).open(&path)?;
            let writer = ChangesWriter::create(file, &start)?;
            writer.output().sync_all().map(|()| (size, writer))
        })?;
        history.mark_misdated(start.time())?;
        report.notice(&format!("stored the base {}", base.display()));
        self.changes = Some(OpenChanges { writer, path, base_size, began_at, time: start.time() });
        self.remove_old(&name, report);
        feed.confirm()
    }

    fn store_round(
        &mut self,
        feed: &mut FeedConnection,
        start: RoundStart,
        _report: &mut TransferReport,
    ) -> io::Result<RoundSummary> {
        let mut changes = self.changes.take().expect("a failed round is followed by a base");
        let path = &changes.path;
        if start.time() > changes.time + BASE_AGE_MAX / 2 {
            // A restore looks for a moment only in the bases of the two days before it.
            return Err(Setback::Break("the cluster's clock has jumped ahead".into()).into());
        } else if !path.exists() || !path.with_extension(BASE_EXTENSION).exists() {
            return Err(Setback::Break(format!("{} or its base is gone", path.display())).into());
        } else if fs::metadata(path)?.len() != changes.writer.size() {
            return Err(
                Setback::Break(format!("another program has changed {}", path.display())).into()
            );
        }
        changes.time = changes.time.max(start.time());
        let summary = changes.writer.append(feed, start)?;
        changes.writer.output().sync_data()?;
        self.changes = Some(changes);
        Ok(summary)
    }

    fn reason_for_base(&self) -> Option<&'static str> {
        let changes = self.changes.as_ref()?;
        if changes.began_at.elapsed() >= BASE_AGE_MAX {
            return Some("the last one is a day old");
        }
        let is_outgrown = changes.writer.size() > changes.base_size.max(CHANGES_SIZE_MIN);
        is_outgrown.then_some("the changes have outgrown the last one")
    }
}

/// Removes the pairs of files that are not needed to restore the day of `newest`, or the `days` before
/// it that have a base. So neither a long stop nor a wrong clock makes all of them old.
fn remove_old(dir: &Path, newest: &str, days: usize) -> io::Result<()> {
    let mut names = BackupNames::BASES.list(dir)?;
    names.retain(|name| name.as_str() <= newest);
    let all_days = BTreeSet::from_iter(names.iter().map(|name| day_of(name)));
    let Some(&first_day) = all_days.iter().nth_back(days) else { return Ok(()) };
    // The last of these has the beginning of that day.
    for name in names.iter().rev().filter(|name| day_of(name) < first_day).skip(1) {
        let base = dir.join(name);
        // In this order, a crash leaves a backup that the next call finds.
        let [changes, mark] =
            [CHANGES_EXTENSION, MISDATED_EXTENSION].map(|it| base.with_extension(it));
        for path in [changes, base, mark].iter().filter(|it| it.exists()) {
            fs::remove_file(path).map_err(|why| about(path.display(), why))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pairs_from_before_the_kept_days_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let name = |time: &str| format!("kvorum-{time}0000Z-base.backup");
        let (old, single) = (["20260101T04", "20260102T04"], "kvorum-20250101T040000Z.backup");
        let kept = ["20260102T09", "20260105T01", "20260105T02", "20270301T04", "20280101T04"];
        for base in old.iter().chain(&kept).map(|time| dir.path().join(name(time))) {
            fs::write(base.with_extension(CHANGES_EXTENSION), "").unwrap();
            fs::write(base, "").unwrap();
        }
        fs::write(dir.path().join(single), "").unwrap();
        remove_old(dir.path(), &name("20270301T04"), 1).unwrap();
        assert_eq!(BackupNames::BASES.list(dir.path()).unwrap(), kept.map(name));
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 2 * kept.len() + 1);
    }
}
