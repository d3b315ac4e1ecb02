//! Keeps a second process out of a data directory, by flock(2) on a file in it.
//!
//! The inode number and change time of that file are the directory's *stamp*. Each start changes
//! it, and no program can set it. So a copy of the files has another stamp than `life` records; only
//! a snapshot of the whole file system has the same.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};

use crate::log::disk::{FileMode, local_disk};
use kvorum_runtime::if_simulated;
use kvorum_runtime::thread;
use kvorum_runtime::time::Instant;

use super::with_path;

const LOCK: &str = "lock";

/// How long to wait for another process to release the directory: one that is shutting down, or one
/// that only checks whether the directory is in use.
const LOCK_WAIT_MAX: Duration = Duration::from_millis(500);

/// The lock of a directory, until it is dropped.
#[derive(Debug)]
pub(super) struct DirLock {
    /// A simulated machine runs one process at a time, and needs none.
    _file: Option<File>,
    /// The stamp before the directory was locked.
    pub(super) previous_stamp: String,
    pub(super) stamp: String,
}

fn stamp_of(file: &File) -> io::Result<String> {
    let status = file.metadata()?;
    Ok(format!("{}-{}.{}", status.ino(), status.ctime(), status.ctime_nsec()))
}

pub(super) fn lock(dir: &Path) -> io::Result<DirLock> {
    if_simulated!({
        let stamp = kvorum_runtime::simulator::machine().dir_stamp.get().to_string();
        Ok(DirLock { _file: None, previous_stamp: stamp.clone(), stamp })
    });
    let path = dir.join(LOCK);
    let opened = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path);
    let mut file = opened.map_err(|error| with_path(&path, &error))?;
    let deadline = Instant::now() + LOCK_WAIT_MAX;
    while flock(&file, FlockOperation::NonBlockingLockExclusive).is_err() {
        if Instant::now() > deadline {
            let mut holder = String::new();
            let known = file.read_to_string(&mut holder).is_ok_and(|read| read > 0);
            let who = if known { format!(" (process {})", holder.trim()) } else { String::new() };
            let dir = dir.display();
            return Err(io::Error::new(
                ErrorKind::ResourceBusy,
                format!(
                    "{dir} is in use by another kvorum{who}; two processes cannot share a data \
                     directory"
                ),
            ));
        }
        thread::sleep(Duration::from_millis(20));
    }
    let previous_stamp = stamp_of(&file)?;
    // A failure is harmless: the process id is only for error messages, and a stamp that is lost
    // only makes the directory look like a copy.
    let _ = write_process_id(&path);
    Ok(DirLock { previous_stamp, stamp: stamp_of(&file)?, _file: Some(file) })
}

/// These are the first write and sync of a start, so the disk watchdog must see them. The
/// file's length changes, so the sync writes its inode, and with it the stamp.
fn write_process_id(path: &Path) -> io::Result<()> {
    let file = local_disk().open_or_create(path, FileMode::Normal)?;
    file.set_len(0)?;
    let written = file.write_at(0, format!("{}\n", std::process::id()).as_bytes());
    file.sync().and(written)
}

/// Whether a process currently has the directory locked.
pub(crate) fn is_in_use(dir: &Path) -> bool {
    let Ok(file) = File::open(dir.join(LOCK)) else { return false };
    flock(&file, FlockOperation::NonBlockingLockShared).is_err()
}
