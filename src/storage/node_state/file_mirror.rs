//! Keeps in memory what the metadata files of a running node must contain, so that a scrub can verify
//! and repair them whatever their formats are.
//!
//! Invariant: every write of such a file passes [`FileMirror::write`]. Otherwise a repair would undo
//! it. After a failed write the content is unknown, and the file is left alone until it is replaced.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kvorum_runtime::if_simulated;
use kvorum_runtime::lock::Mutex;

use crate::log::disk::{FileMode, if_exists, local_disk};

use super::user_files::UserFile;
use super::{FILE, GROUP, NodeState, read_file};
use super::{peer_addresses, peer_incarnations, peer_keys, resume_points, topology_file};

/// The files, each with the mode that it is created with.
const FILES: [(&str, FileMode); 9] = [
    (FILE, FileMode::Normal),
    (topology_file::FILE, FileMode::Normal),
    (peer_incarnations::FILE, FileMode::Normal),
    (peer_addresses::FILE, FileMode::Normal),
    (resume_points::FILE, FileMode::Normal),
    (GROUP, FileMode::Private),
    (peer_keys::FILE, FileMode::Private),
    (UserFile::Users.name(), FileMode::Private),
    (UserFile::Source.name(), FileMode::Private),
];

/// The content of a file, if it is known. The lock orders its writes and its repair.
type Content = Arc<Mutex<Option<Vec<u8>>>>;

/// The contents of the files, by their absolute paths.
pub(super) struct FileMirror(Mutex<BTreeMap<PathBuf, Content>>);

/// A write, as far as it changes the content.
pub(super) enum FileChange<'a> {
    Replace(&'a [u8]),
    Append(&'a [u8]),
}

impl FileMirror {
    const fn new() -> FileMirror {
        FileMirror(Mutex::new(BTreeMap::new()))
    }

    pub(super) fn of_process() -> &'static FileMirror {
        static MIRROR: FileMirror = FileMirror::new();
        if_simulated!(crate::log::process_local::process_local(FileMirror::new));
        &MIRROR
    }

    /// Begins with the files of a directory that has just been checked. One that cannot be read is
    /// left to its reader.
    pub(super) fn watch(&self, dir: &Path) -> io::Result<()> {
        for (name, _) in FILES {
            let path = std::path::absolute(dir.join(name))?;
            let content = read_file(&path).unwrap_or_default();
            self.0.lock().insert(path, Arc::new(Mutex::new(content)));
        }
        Ok(())
    }

    fn content(&self, path: &Path) -> io::Result<Content> {
        let path = std::path::absolute(path)?;
        Ok(self.0.lock().get(&path).cloned().unwrap_or_default())
    }

    /// Runs `write`, which makes that `change` of the file at `path`.
    pub(super) fn write(
        &self,
        path: &Path,
        change: FileChange<'_>,
        write: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let content = self.content(path)?;
        let mut content = content.lock();
        let before = content.take();
        write()?;
        *content = match change {
            FileChange::Replace(bytes) => Some(bytes.to_vec()),
            FileChange::Append(bytes) => before.map(|mut all| {
                all.extend_from_slice(bytes);
                all
            }),
        };
        Ok(())
    }

    /// Returns whether the file was missing or damaged. It is repaired in place, since a crash
    /// meanwhile leaves it no worse.
    fn repair(&self, dir: &Path, name: &str, mode: FileMode) -> io::Result<bool> {
        let (path, disk) = (dir.join(name), local_disk());
        let content = self.content(&path)?;
        let content = content.lock();
        let Some(expected) = &*content else { return Ok(false) };
        if let Some(file) = if_exists(disk.open(&path))? {
            let mut found = vec![0; expected.len() + 1];
            // A failed disk fails the write too.
            if file.read_uncached(0, &mut found).is_ok_and(|len| found[..len] == **expected) {
                return Ok(false);
            }
        }
        let file = disk.open_or_create(&path, mode)?;
        file.write_at(0, expected)?;
        file.set_len(expected.len() as u64)?;
        file.sync()?;
        disk.sync_dir(dir).map(|()| true)
    }
}

impl NodeState {
    /// Verifies the metadata files, and writes the missing and damaged ones again. Returns their
    /// names. Blocks on the disk.
    ///
    /// # Errors
    /// The disk fails.
    pub fn scrub_files(&self) -> io::Result<Vec<&'static str>> {
        let mut repaired = Vec::new();
        for (name, mode) in FILES {
            if FileMirror::of_process().repair(&self.dir, name, mode)? {
                repaired.push(name);
            }
        }
        Ok(repaired)
    }
}
