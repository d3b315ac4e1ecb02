//! Atomic replacement of a file that the operator owns: a crash leaves the old or the new one.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::Path;

/// Replaces the file that `path` leads to by one with the same permissions.
pub(super) fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    let path = fs::canonicalize(path)?;
    // A rename would also replace a file that the operator has made read-only.
    let old = OpenOptions::new().write(true).open(&path)?.metadata()?;
    let draft = path.with_extension(format!("rewrite-{:016x}", fastrand::u64(..)));
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&draft)?;
    // Only root may give a file away. Otherwise it now belongs to this process's user.
    let _ = fchown(&file, Some(old.uid()), None);
    let _ = fchown(&file, None, Some(old.gid()));
    let written = file
        .write_all(content)
        .and_then(|()| file.set_permissions(old.permissions()))
        .and_then(|()| file.sync_all())
        .and_then(|()| fs::rename(&draft, &path));
    if written.is_err() {
        let _ = fs::remove_file(&draft);
    }
    written?;
    path.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
}
