//! Persists the [resume points](kvorum_membership::resume_points) of all members.
//!
//! The file `resumed` is the line `kvorum-resumed 1`, and then the encoded points. It is replaced
//! atomically, about once per start of any member. A missing file means that none is known.

use std::io;
use std::path::Path;

use kvorum_membership::resume_points::ResumePoints;

use super::{read_file, replace, with_path};

pub(super) const FILE: &str = "resumed";
const HEAD: &[u8] = b"kvorum-resumed 1\n";

/// Reads the stored points.
///
/// # Errors
/// The file cannot be read or is invalid.
pub fn read(dir: &Path) -> io::Result<ResumePoints> {
    let path = dir.join(FILE);
    let Some(bytes) = read_file(&path)? else { return Ok(ResumePoints::default()) };
    bytes.strip_prefix(HEAD).and_then(|rest| ResumePoints::decode(rest).ok()).ok_or_else(|| {
        with_path(&path, &io::Error::other("invalid list of starts, or written by another version"))
    })
}

/// Durably stores `points` in `dir`.
///
/// # Errors
/// The directory cannot be written. The previous file stays.
pub fn write(dir: &Path, points: &ResumePoints) -> io::Result<()> {
    replace(dir, FILE, [HEAD, &points.encode()].concat())
}

/// Copies the file, if it exists, from the directory `from` to `to`. A node that is restored
/// without it would have missed all starts.
pub(crate) fn copy(from: &Path, to: &Path) -> io::Result<()> {
    read_file(&from.join(FILE))?.map_or(Ok(()), |bytes| replace(to, FILE, bytes))
}
