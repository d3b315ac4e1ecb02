//! Keeps a copy of each key that an export deletes on the cluster's silence: the cluster lacks it, but
//! no round has seen it go. It may have been deleted during a break, or it may be lost there.
//!
//! The file has SELECT and RESTORE requests, which `redis-cli --pipe` sends to any server. So it takes
//! every type, overwrites nothing, and is of use even if a crash has cut it.
//!
//! Invariant: a key's copy is synced before a request that deletes the key is sent.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;

use kvorum_net::resp_connection::put_request;

use super::writer::deadline_argument;
use crate::backup::catalog::format_time;
use crate::key_scan::DumpedKey;
use crate::{about, now_ms};

const NAME_START: &str = "set-aside-";
const NAME_END: &str = ".resp";

/// A file is removed when a later one is made, and it has this age and so many successors.
const AGE_MAX: Duration = Duration::from_hours(7 * 24);
const FILES_MIN: usize = 7;

/// The copies of one scan of the target.
pub(super) struct SetAsideFile {
    dir: PathBuf,
    /// `None` before the first key.
    file: Option<(File, PathBuf)>,
    pub(super) keys: u64,
}

impl SetAsideFile {
    pub(super) fn new(dir: &Path) -> SetAsideFile {
        SetAsideFile { dir: dir.to_owned(), file: None, keys: 0 }
    }

    /// Fails now, and not in the middle of a failover, if no file can be made in `dir`.
    pub(super) fn check_dir(dir: &Path) -> io::Result<()> {
        let absolute = std::path::absolute(dir).map_err(|why| explain(dir, why))?;
        let nearest = absolute.ancestors().find(|it| it.exists()).unwrap_or(dir);
        create_file(nearest)
            .and_then(|(_, path)| fs::remove_file(path))
            .map_err(|why| explain(dir, why))
    }

    /// Appends keys of one database. [`Self::sync`] must follow.
    pub(super) fn append(&mut self, database: u64, keys: &[(Bytes, DumpedKey)]) -> io::Result<()> {
        if keys.is_empty() {
            return Ok(());
        }
        let mut requests = Vec::new();
        put_request(&mut requests, &[b"SELECT", database.to_string().as_bytes()]);
        for (name, key) in keys {
            let (at, payload) = (deadline_argument(key.expire_at), key.rdb_payload());
            put_request(
                &mut requests,
                &[b"RESTORE", &name[..], at.as_bytes(), &payload, b"ABSTTL"],
            );
        }
        self.keys += keys.len() as u64;
        self.write(&requests).map_err(|why| explain(&self.dir, why))
    }

    fn write(&mut self, requests: &[u8]) -> io::Result<()> {
        let (file, _) = match &mut self.file {
            Some(open) => open,
            closed => {
                remove_old(&self.dir);
                closed.insert(create_file(&self.dir)?)
            }
        };
        file.write_all(requests)
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        let synced = self.file.as_ref().map_or(Ok(()), |(file, _)| file.sync_data());
        synced.map_err(|why| explain(&self.dir, why))
    }

    /// `None` if it has no key.
    pub(super) fn path(&self) -> Option<&Path> {
        self.file.as_ref().map(|(_, path)| path.as_path())
    }
}

fn explain(dir: &Path, why: io::Error) -> io::Error {
    let what = "cannot keep a copy of the keys that only the target has; name another directory \
                with --set-aside";
    about(what, about(dir.display(), why))
}

fn create_file(dir: &Path) -> io::Result<(File, PathBuf)> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let time = format_time(now_ms()).replace(['-', ':'], "");
    let path = dir.join(format!("{NAME_START}{time}-{:04x}{NAME_END}", fastrand::u16(..)));
    let file = OpenOptions::new().append(true).create_new(true).mode(0o600).open(&path)?;
    File::open(dir)?.sync_all()?;
    // In case the directory is new. Its parent need not be readable.
    let _ = File::open(dir.join("..")).and_then(|parent| parent.sync_all());
    Ok((file, path))
}

/// The newest files stay whatever the clock says. What cannot be removed stays too.
fn remove_old(dir: &Path) {
    let is_own = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with(NAME_START) && name.ends_with(NAME_END)
    };
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let paths = BTreeSet::from_iter(entries.map(|it| it.path()).filter(is_own));
    for path in paths.iter().rev().skip(FILES_MIN) {
        let modified = fs::metadata(path).and_then(|it| it.modified());
        if modified.is_ok_and(|at| at.elapsed().is_ok_and(|age| age > AGE_MAX)) {
            let _ = fs::remove_file(path);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn only_old_files_with_enough_successors_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let create = |name: String, age: Duration| {
            let file = File::create(dir.path().join(name)).unwrap();
            file.set_modified(SystemTime::now() - age).unwrap();
        };
        create("notes.resp".into(), 2 * AGE_MAX);
        for number in 0..FILES_MIN + 2 {
            let age = if number == 1 { Duration::ZERO } else { 2 * AGE_MAX };
            create(format!("{NAME_START}{number}{NAME_END}"), age);
        }
        remove_old(dir.path());
        assert!(!dir.path().join("set-aside-0.resp").exists());
        assert_eq!(fs::read_dir(&dir).unwrap().count(), FILES_MIN + 2);
    }
}
