//! Keeps a second process out of a data directory, by flock(2) on a file in it.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};

use crate::runtime::thread;
use crate::runtime::time::Instant;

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
}

pub(super) fn lock(dir: &Path) -> io::Result<DirLock> {
    if_simulated!(Ok(DirLock { _file: None }));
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
    // The process id is only for error messages, so a failure is harmless.
    let _ = file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id()));
    Ok(DirLock { _file: Some(file) })
}

/// Whether a process currently has the directory locked.
pub(crate) fn is_in_use(dir: &Path) -> bool {
    let Ok(file) = File::open(dir.join(LOCK)) else { return false };
    flock(&file, FlockOperation::NonBlockingLockShared).is_err()
}
