//! Tells a data directory from a copy of its files.
//!
//! Each start creates the symbolic link `stamp` again, and `life` records its inode number and birth
//! time. No program can set those, and a change of owner, mode or label leaves them. It is a link
//! because `cp` over the old files replaces a link, but writes into a regular file. `rsync` keeps the
//! link and replaces the files that differ, which are then born after their last modification. Only a
//! snapshot of the whole file system leaves no such trace.

use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;
use std::time::UNIX_EPOCH;

use kvorum_runtime::if_simulated;

use super::dir_lock::LOCK;
use super::{FILE, GROUPS_DIR};

const STAMP: &str = "stamp";

/// The stamp of `dir`; `None` if the link is missing, or the file system has no birth times.
pub(super) fn read(dir: &Path) -> Option<String> {
    if_simulated!(Some(kvorum_runtime::simulator::machine().dir_stamp.get().to_string()));
    let status = fs::symlink_metadata(dir.join(STAMP)).ok()?;
    let born_at = status.created().ok()?.duration_since(UNIX_EPOCH).ok()?;
    Some(format!("{}-{}", status.ino(), born_at.as_nanos()))
}

/// Whether the state file or a log file was copied into `dir` since it got its stamp.
pub(super) fn has_copied_files(dir: &Path) -> bool {
    if_simulated!(false);
    let stamp = fs::symlink_metadata(dir.join(STAMP));
    stamp.is_ok_and(|stamp| {
        [FILE, "log", GROUPS_DIR].iter().any(|it| is_copied(&dir.join(it), &stamp))
    })
}

fn is_copied(path: &Path, stamp: &fs::Metadata) -> bool {
    let Ok(status) = fs::symlink_metadata(path) else { return false };
    if status.is_dir() {
        let mut entries = fs::read_dir(path).into_iter().flatten().flatten();
        return entries.any(|entry| is_copied(&entry.path(), stamp));
    }
    let times = (status.created(), status.modified(), stamp.created());
    matches!(times, (Ok(born), Ok(modified), Ok(stamped)) if born > modified.max(stamped))
}

/// Gives `dir` a new stamp, if its file system allows that. The next sync of `dir` makes it durable.
pub(super) fn renew(dir: &Path) -> Option<String> {
    if_simulated!(read(dir));
    let path = dir.join(STAMP);
    // If the old one stays, the next call fails.
    let _ = fs::remove_file(&path);
    symlink(LOCK, &path).ok()?;
    read(dir)
}
