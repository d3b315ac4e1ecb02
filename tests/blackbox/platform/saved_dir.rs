//! Copies, exchanges and damages the data directories of nodes that are down or paused.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::time::UNIX_EPOCH;

use tempfile::TempDir;

use super::Testbed;

/// A data directory that is not in use.
pub(crate) struct SavedDir(TempDir);

impl Testbed {
    fn save_dir(&self, id: usize, command: &mut Command) -> SavedDir {
        let saved = TempDir::new_in(self.dir.path()).expect("a temporary directory");
        let status = command.arg(self.data_dir(id)).arg(saved.path().join("data")).status();
        assert!(status.expect("the program starts").success());
        SavedDir(saved)
    }

    /// Copies the files of a node.
    pub(crate) fn copy_dir(&self, id: usize) -> SavedDir {
        self.save_dir(id, Command::new("cp").arg("-a"))
    }

    /// A copy that the node cannot tell from the original, like a snapshot of its file system.
    pub(crate) fn snapshot_dir(&self, id: usize) -> SavedDir {
        let saved = self.copy_dir(id);
        let [lock, link, life] =
            ["lock", "stamp", "life"].map(|name| saved.0.path().join("data").join(name));
        let lock = fs::metadata(lock).expect("a lock file");
        let restamp = |line: &str| match line.split(' ').next() {
            Some("stamp") => {
                format!("stamp {}-{}.{}\n", lock.ino(), lock.ctime(), lock.ctime_nsec())
            }
            Some("born") => {
                let link = fs::symlink_metadata(&link).expect("a stamp");
                let born_at = link.created().unwrap().duration_since(UNIX_EPOCH).unwrap();
                format!("born {}-{}\n", link.ino(), born_at.as_nanos())
            }
            _ => format!("{line}\n"),
        };
        let text = fs::read_to_string(&life).expect("a state file");
        fs::write(life, String::from_iter(text.lines().map(restamp))).expect("a writable file");
        saved
    }

    /// Leaves a node without a directory, as if its volume were not mounted.
    pub(crate) fn take_dir(&self, id: usize) -> SavedDir {
        self.save_dir(id, &mut Command::new("mv"))
    }

    /// Gives a directory to a node that has none.
    pub(crate) fn put_dir(&self, id: usize, saved: SavedDir) {
        fs::rename(saved.0.path().join("data"), self.data_dir(id)).expect("a saved directory");
    }

    /// Sets the permissions of a node's files again, as a container runtime does. That changes only
    /// their inodes' times.
    pub(crate) fn relabel_dir(&self, id: usize) {
        for path in self.files(id) {
            let permissions = fs::metadata(&path).expect("a file").permissions();
            fs::set_permissions(path, permissions).expect("a file of this user");
        }
    }

    /// The contents of one of a node's [files](Testbed::files), unless it is gone.
    pub(crate) fn read_file(&self, _: usize, path: &Path) -> Option<Vec<u8>> {
        fs::read(path).ok()
    }

    /// Creates or overwrites a file below a node's data directory.
    pub(crate) fn write_file(&self, _: usize, path: &Path, bytes: &[u8]) {
        fs::create_dir_all(path.parent().expect("a directory")).expect("a directory");
        fs::write(path, bytes).expect("a writable file");
    }

    pub(crate) fn remove_file(&self, _: usize, path: &Path) {
        fs::remove_file(path).expect("a file");
    }

    /// The contents of a node's files.
    pub(crate) fn read_files(&self, id: usize) -> Vec<Vec<u8>> {
        self.files(id).into_iter().flat_map(fs::read).collect()
    }
}
