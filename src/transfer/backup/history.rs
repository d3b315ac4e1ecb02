//! The backups and changes in a directory, and the moments that they can restore.
//!
//! ```text
//!  A.backup ├─ A.changes ──────┤ gap │ B.backup ├─ B.changes ───────►
//! ```

use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, Read, Seek};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kvorum_base::shared_sort::SharedSort;

use super::catalog::{Catalog, format_time};
use super::changes::{CompleteRounds, RoundsEnd};
use super::moment::{Moment, OpenChanges};
use super::reader::BackupReader;
use crate::report::{TransferReport, counted};
use crate::{about, now_ms, printable};

/// The extensions of a base and of its changes.
pub const BASE_EXTENSION: &str = "backup";
pub const CHANGES_EXTENSION: &str = "changes";

/// A backup that seems newer than this machine's time by more is not taken for the newest.
const CLOCK_SKEW_MAX_MS: u64 = 600_000;

/// A moment that is earlier than the wanted one by more gets a warning.
const SHORTFALL_MAX_MS: u64 = 60_000;

/// A backup whose catalog can be read.
struct Base {
    path: PathBuf,
    catalog: Catalog,
}

impl Base {
    fn read(path: &Path) -> io::Result<Base> {
        let opened = File::open(path).and_then(BackupReader::open);
        let (catalog, _) = opened.map_err(|why| about(path.display(), why))?;
        Ok(Base { path: path.to_owned(), catalog })
    }

    fn changes_path(&self) -> PathBuf {
        self.path.with_extension(CHANGES_EXTENSION)
    }

    /// The file stays open, in case a follower removes it. One reader uses it at a time.
    fn open_changes(&self) -> io::Result<OpenChanges> {
        let file = match File::open(self.changes_path()) {
            Err(why) if why.kind() == ErrorKind::NotFound => None,
            file => Some(file?),
        };
        Ok(Box::new(move || -> io::Result<Box<dyn Read>> {
            let Some(mut file) = file.as_ref() else { return Ok(Box::new(io::empty())) };
            file.rewind()?;
            Ok(Box::new(BufReader::new(file.try_clone()?)))
        }))
    }

    fn moment(&self, until_ms: Option<u64>) -> io::Result<Moment> {
        let find = || Moment::find(File::open(&self.path)?, self.open_changes()?, until_ms);
        find().map_err(|why| about(self.changes_path().display(), why))
    }

    /// Verifies both files. Returns a line for an operator, and whether they are whole.
    fn check(&self, report: &mut TransferReport) -> io::Result<(String, bool)> {
        let (file, mut keys) = (File::open(&self.path)?, 0);
        report.begin_step(Some(file.metadata()?.len()));
        let (_, mut reader) = BackupReader::open(report.counting(file))?;
        while reader.next_key()?.is_some() {
            keys += 1;
            report.count_key("key");
        }
        let rounds = CompleteRounds::read(self.open_changes()?()?, &self.catalog, u64::MAX)?;
        let [first, last] = [self.catalog.time_ms, rounds.catalog.time_ms].map(format_time);
        let (keys, count) = (counted(keys, "key"), counted(rounds.count, "round"));
        let name = self.path.file_stem().unwrap_or_default().display();
        let mut line = format!("{first} to {last}  {name}: {keys}, {count}");
        if let (deleted @ 1.., before_ms) = rounds.most_deleted {
            let (deleted, before) = (counted(deleted, "key"), format_time(before_ms));
            line += &format!("\n  its largest deletion, of {deleted}, came after {before}");
        }
        match &rounds.end {
            RoundsEnd::Clean => {}
            RoundsEnd::Cut => line += "\n  an incomplete round follows, and is ignored",
            RoundsEnd::Damaged(why) => line += &format!("\n  later rounds are lost: {why}"),
        }
        Ok((line, !matches!(rounds.end, RoundsEnd::Damaged(_))))
    }
}

/// Backups of one cluster, the oldest first.
pub struct BackupHistory {
    bases: Vec<Base>,
    /// Why other files cannot be used.
    problems: Vec<String>,
}

impl BackupHistory {
    /// The backups in a directory, or the one that a file is, or belongs to.
    pub fn read(path: &Path) -> io::Result<BackupHistory> {
        let has_extension = |path: &Path, wanted| path.extension().is_some_and(|it| it == wanted);
        let (mut bases, mut problems) = (Vec::new(), Vec::new());
        if !path.is_dir() {
            let base = match has_extension(path, CHANGES_EXTENSION) {
                true => Base::read(&path.with_extension(BASE_EXTENSION))?,
                false => Base::read(path)?,
            };
            return Ok(BackupHistory { bases: vec![base], problems });
        }
        for entry in fs::read_dir(path).map_err(|why| about(path.display(), why))? {
            let path = entry?.path();
            if has_extension(&path, BASE_EXTENSION) && path.is_file() {
                match Base::read(&path) {
                    Ok(base) => bases.push(base),
                    Err(why) => problems.push(why.to_string()),
                }
            } else if has_extension(&path, CHANGES_EXTENSION)
                && !path.with_extension(BASE_EXTENSION).exists()
            {
                problems.push(format!("{}: its backup is missing", path.display()));
            }
        }
        bases.shared_sort_by_key(|base| base.catalog.time_ms);
        problems.shared_sort();
        Ok(BackupHistory { bases, problems })
    }

    /// Fails if it has a backup of a cluster with another name.
    pub fn check_cluster(&self, name: &[u8]) -> io::Result<()> {
        let Some(other) = self.bases.iter().find(|base| base.catalog.cluster != name) else {
            return Ok(());
        };
        Err(io::Error::other(format!(
            "{} is of cluster \"{}\", and not of \"{}\"; give each cluster its own directory",
            other.path.display(),
            printable(&other.catalog.cluster),
            printable(name),
        )))
    }

    fn newest(&self) -> io::Result<&Base> {
        self.bases.last().ok_or_else(|| {
            let problems = String::from_iter(self.problems.iter().flat_map(|line| ["\n", line]));
            io::Error::other(format!("the directory has no backup{problems}"))
        })
    }

    /// The last moment, or the last one up to `until_ms`, and the path of its base.
    pub fn find(
        &self,
        until_ms: Option<u64>,
        report: &mut TransferReport,
    ) -> io::Result<(PathBuf, Moment)> {
        let newest = self.newest()?;
        self.check_cluster(&newest.catalog.cluster)?;
        if until_ms.is_none() && newest.catalog.time_ms > now_ms() + CLOCK_SKEW_MAX_MS {
            return Err(io::Error::other(format!(
                "{} is dated {}, so a clock is or was wrong; choose a time with --until",
                newest.path.display(),
                format_time(newest.catalog.time_ms),
            )));
        }
        let is_in_time = |base: &&Base| until_ms.is_none_or(|until| base.catalog.time_ms <= until);
        let mut earlier = self.bases.iter().rev().filter(is_in_time);
        let Some(mut base) = earlier.next() else {
            let first = format_time(self.bases[0].catalog.time_ms);
            return Err(io::Error::other(format!("no backup is so old; the first is of {first}")));
        };
        let mut moment = base.moment(until_ms)?;
        // A single backup may have been taken while the changes of another went on.
        let has_changes = |base: &&Base| base.changes_path().exists();
        if let Some(followed) = earlier.find(has_changes).filter(|_| !has_changes(&base)) {
            match followed.moment(until_ms) {
                Ok(later) if later.time_ms() > moment.time_ms() => {
                    (base, moment) = (followed, later)
                }
                Ok(_) => {}
                Err(why) => report.remark(format!("warning: passed over {why}")),
            }
        }
        self.problems.iter().for_each(|why| report.remark(format!("warning: passed over {why}")));
        let time = format_time(moment.time_ms());
        report.remark(format!("the keys are as of {time}, from {}", base.path.display()));
        if moment.is_cut {
            report.remark("the changes end with an incomplete round, which is ignored");
        }
        let shortfall_ms = until_ms.unwrap_or(0).min(now_ms()).saturating_sub(moment.time_ms());
        if shortfall_ms > SHORTFALL_MAX_MS {
            let gap = humantime::format_duration(Duration::from_secs(shortfall_ms / 1_000));
            report
                .remark(format!("warning: that is {gap} too early; nothing was stored in between"));
        }
        Ok((base.path.clone(), moment))
    }

    /// Verifies all files, and lists the ranges of time that can be restored.
    ///
    /// # Errors
    /// A file is damaged. The message has the list too.
    pub fn check(&self, report: &mut TransferReport) -> io::Result<String> {
        self.newest()?;
        let (mut lines, mut is_whole) = (Vec::new(), self.problems.is_empty());
        for base in &self.bases {
            let checked = base.check(report);
            let (line, is_good) =
                checked.unwrap_or_else(|why| (format!("{}: {why}", base.path.display()), false));
            lines.push(line);
            is_whole &= is_good;
        }
        let list = [lines, self.problems.clone()].concat().join("\n");
        match is_whole {
            true => Ok(format!("verified; these times can be restored:\n{list}")),
            false => Err(io::Error::other(format!("some files are damaged or missing:\n{list}"))),
        }
    }
}
