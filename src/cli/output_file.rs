//! The file or pipe that `kvorum backup` or `kvorum export` writes.
//!
//! A file is written as `NAME.RANDOM.partial`, and renamed when it is complete. Its writer holds a
//! lock on it, so one without a lock is the leftover of a killed run.

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use kvorum_runtime::host::random_u64;
use kvorum_transfer::about;
use kvorum_transfer::backup::create::BackupOutput;

use super::stop_signals;

/// A pipe gets nothing before so many bytes are written, so that a backup can still begin again.
const HELD_SIZE_MAX: usize = 32 << 20;

/// Lets `write` fill `path`. A failure leaves an earlier file there as it is.
pub(super) fn write_to<T>(
    path: &Path,
    write: impl FnOnce(&mut dyn BackupOutput) -> io::Result<T>,
) -> io::Result<T> {
    let with_path = |why| about(path.display(), why);
    if path == Path::new("-") {
        if io::stdout().is_terminal() {
            return Err(io::Error::other("standard output is a terminal; name a file"));
        }
        return write_to_pipe(&mut io::stdout().lock(), write);
    }
    // A pipe or a device cannot be replaced.
    if fs::metadata(path).is_ok_and(|found| !found.is_file()) {
        let mut pipe = OpenOptions::new().write(true).open(path).map_err(with_path)?;
        return write_to_pipe(&mut pipe, write);
    }
    let path = fs::canonicalize(path).or_else(|_| std::path::absolute(path))?;
    let (dir, name) = (path.parent().unwrap_or(&path), path.file_name().unwrap_or_default());
    remove_leftovers(dir, |target| target == name.as_encoded_bytes());
    let (mut file, partial) = create_partial(&path).map_err(with_path)?;
    let written = write(&mut file).and_then(|written| {
        file.sync_all()?;
        fs::rename(&partial, &path).map_err(with_path)?;
        File::open(dir)?.sync_all().map(|()| written)
    });
    written.inspect_err(|_| _ = fs::remove_file(&partial))
}

/// Creates and locks the file that will become `path`.
fn create_partial(path: &Path) -> io::Result<(File, PathBuf)> {
    loop {
        let mut partial = path.as_os_str().to_owned();
        partial.push(format!(".{:08x}.partial", random_u64()? as u32));
        let partial = PathBuf::from(partial);
        let create = || OpenOptions::new().write(true).create_new(true).mode(0o600).open(&partial);
        let file = stop_signals::create_removable(&partial, create)?;
        // Some file systems have no locks.
        let _ = flock(&file, FlockOperation::LockExclusive);
        // Until now, another run could take it for a leftover.
        if file.metadata()?.nlink() > 0 {
            return Ok((file, partial));
        }
    }
}

/// Removes from `dir` the leftovers of the files whose name `is_target`. What cannot be removed is
/// no reason to make no backup.
pub(super) fn remove_leftovers(dir: &Path, is_target: impl Fn(&[u8]) -> bool) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if target_of_partial(&entry.file_name()).is_some_and(&is_target)
            && entry.file_type().is_ok_and(|kind| kind.is_file())
            && let Ok(file) = OpenOptions::new().write(true).open(entry.path())
            && flock(&file, FlockOperation::NonBlockingLockExclusive) != Err(Errno::WOULDBLOCK)
        {
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// The name that a partial file would have got. Earlier releases used a process id as the suffix.
fn target_of_partial(name: &OsStr) -> Option<&[u8]> {
    let mut parts = name.as_encoded_bytes().strip_suffix(b".partial")?.rsplitn(2, |&it| it == b'.');
    let is_suffix = |text: &&[u8]| !text.is_empty() && text.iter().all(u8::is_ascii_hexdigit);
    parts.next().filter(is_suffix).and(parts.next())
}

fn write_to_pipe<T>(
    pipe: &mut dyn Write,
    write: impl FnOnce(&mut dyn BackupOutput) -> io::Result<T>,
) -> io::Result<T> {
    let mut out = HeldPipe { pipe, held: Some(Vec::new()) };
    let written = write(&mut out)?;
    out.flush().map(|()| written)
}

/// A pipe whose first bytes wait in memory.
struct HeldPipe<'a> {
    pipe: &'a mut dyn Write,
    /// `None` once the pipe has got them.
    held: Option<Vec<u8>>,
}

impl HeldPipe<'_> {
    fn release(&mut self) -> io::Result<()> {
        self.held.take().map_or(Ok(()), |held| self.pipe.write_all(&held))
    }
}

impl Write for HeldPipe<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.held {
            Some(held) if held.len() + bytes.len() <= HELD_SIZE_MAX => held.write(bytes),
            _ => self.release().and_then(|()| self.pipe.write(bytes)),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.release().and_then(|()| self.pipe.flush())
    }
}

impl BackupOutput for HeldPipe<'_> {
    fn start_over(&mut self) -> io::Result<()> {
        const TOO_LATE: &str = "a backup into a pipe cannot begin again as one into a file does, \
                                so run the command again";
        self.held.as_mut().map(Vec::clear).ok_or_else(|| io::Error::other(TOO_LATE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leftovers_are_removed_but_not_the_file_of_a_running_backup() {
        let dir = tempfile::tempdir().unwrap();
        let create = |name: &str| File::create(dir.path().join(name)).unwrap();
        let kept = ["a", "a.partial", "a.old.partial", "b.1.partial", "a.7.partial"];
        let files = kept.map(create);
        flock(&files[4], FlockOperation::LockExclusive).unwrap();
        drop(["a.1.partial", "a.00c0ffee.partial"].map(create));
        remove_leftovers(dir.path(), |target| target == b"a");
        assert!(kept.iter().all(|name| dir.path().join(name).exists()));
        assert_eq!(fs::read_dir(&dir).unwrap().count(), kept.len());
    }

    #[test]
    fn pipe_starts_over_only_before_its_first_byte_is_out() {
        let mut pipe = Vec::new();
        let written = write_to_pipe(&mut pipe, |out| {
            out.write_all(b"lost")?;
            out.start_over()?;
            out.write_all(b"kept")?;
            out.write_all(&vec![0; HELD_SIZE_MAX])?;
            out.start_over()
        });
        assert!(written.unwrap_err().to_string().contains("run the command again"));
        assert!(pipe.starts_with(b"kept\0") && pipe.len() == HELD_SIZE_MAX + 4);
    }
}
