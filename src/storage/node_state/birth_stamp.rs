//! Tells a data directory from a copy of its files.
//!
//! Each start creates the symbolic link `stamp` again, and `life` records its inode number and birth
//! time. No program can set those, and a change of owner, mode or label leaves them. It is a link
//! because a copy over the old files replaces a link, but writes into a regular file. Only a snapshot
//! of the whole file system has the same stamp.

use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;
use std::time::UNIX_EPOCH;

use kvorum_runtime::if_simulated;

use super::dir_lock::LOCK;

const STAMP: &str = "stamp";

/// The stamp of `dir`; `None` if the link is missing, or the file system has no birth times.
pub(super) fn read(dir: &Path) -> Option<String> {
    if_simulated!(Some(kvorum_runtime::simulator::machine().dir_stamp.get().to_string()));
    let status = fs::symlink_metadata(dir.join(STAMP)).ok()?;
    let born_at = status.created().ok()?.duration_since(UNIX_EPOCH).ok()?;
    Some(format!("{}-{}", status.ino(), born_at.as_nanos()))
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
