//! Keeps a second process out of a data directory, by flock(2) on a file in it.
//!
//! That file also has an [inode mark](kvorum_runtime::inode_mark). Its inode number and change time
//! stand in for a [birth stamp](super::birth_stamp) where the last start has left none.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};

use crate::log::disk::{FileMode, local_disk};
use kvorum_runtime::time::Instant;
use kvorum_runtime::{if_simulated, inode_mark, thread};

use super::with_path;

pub(super) const LOCK: &str = "lock";

/// How long to wait for another process to release the directory: one that is shutting down, or one
/// that only checks whether the directory is in use.
const LOCK_WAIT_MAX: Duration = Duration::from_millis(500);

/// The lock of a directory, until it is dropped.
#[derive(Debug)]
pub(super) struct DirLock {
    /// A simulated machine runs one process at a time, and needs none.
    file: Option<File>,
    /// The stamp before the directory was locked.
    pub(super) previous_stamp: String,
    pub(super) stamp: String,
}

impl DirLock {
    /// What an earlier process has [marked](Self::mark_cache) the page cache with, if that still has
    /// all that the process has written.
    pub(super) fn cache_mark(&self) -> Option<bool> {
        if_simulated!(kvorum_runtime::simulator::machine().inode_mark.get());
        self.file.as_ref().and_then(inode_mark::get)
    }

    pub(super) fn mark_cache(&self, has_sole_copies: bool) {
        if_simulated!(kvorum_runtime::simulator::machine().inode_mark.set(Some(has_sole_copies)));
        self.file.iter().for_each(|file| inode_mark::set(file, has_sole_copies));
    }
}

fn stamp_of(file: &File) -> io::Result<String> {
    let status = file.metadata()?;
    Ok(format!("{}-{}.{}", status.ino(), status.ctime(), status.ctime_nsec()))
}

pub(super) fn lock(dir: &Path) -> io::Result<DirLock> {
    if_simulated!({
        let stamp = kvorum_runtime::simulator::machine().dir_stamp.get().to_string();
        Ok(DirLock { file: None, previous_stamp: stamp.clone(), stamp })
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
    Ok(DirLock { previous_stamp, stamp: stamp_of(&file)?, file: Some(file) })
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

/// Whether `dir` has a [mark](DirLock::cache_mark). It needs no lock.
pub(super) fn has_cache_mark(dir: &Path) -> bool {
    File::open(dir.join(LOCK)).is_ok_and(|file| inode_mark::get(&file).is_some())
}
