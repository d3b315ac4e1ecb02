//! The file that `kvorum backup` or `kvorum export` writes.

use std::fs::{self, File, OpenOptions};
use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process;

use crate::transfer::about;

/// Lets `write` fill `path`. A failure leaves an earlier file there as it is.
pub(super) fn write_to(
    path: &Path,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    let with_path = |why| about(path.display(), why);
    if path == Path::new("-") {
        if io::stdout().is_terminal() {
            return Err(io::Error::other("standard output is a terminal; name a file"));
        }
        return write(&mut io::stdout().lock());
    }
    // A pipe or a device cannot be replaced.
    if fs::metadata(path).is_ok_and(|found| !found.is_file()) {
        return write(&mut OpenOptions::new().write(true).open(path).map_err(with_path)?);
    }
    let path = fs::canonicalize(path).or_else(|_| std::path::absolute(path))?;
    let mut partial = path.clone().into_os_string();
    partial.push(format!(".{}.partial", process::id()));
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&partial);
    let mut file = file.map_err(with_path)?;
    let written = write(&mut file).and_then(|()| {
        file.sync_all()?;
        fs::rename(&partial, &path).map_err(with_path)?;
        path.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
    });
    written.inspect_err(|_| _ = fs::remove_file(&partial))
}
