//! Copies and exchanges the data directories of nodes that are down.

use std::fs;
use std::process::Command;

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

    /// Leaves a node without a directory, as if its volume were not mounted.
    pub(crate) fn take_dir(&self, id: usize) -> SavedDir {
        self.save_dir(id, &mut Command::new("mv"))
    }

    /// Gives a directory to a node that has none.
    pub(crate) fn put_dir(&self, id: usize, saved: SavedDir) {
        fs::rename(saved.0.path().join("data"), self.data_dir(id)).expect("a saved directory");
    }

    /// The contents of a node's files.
    pub(crate) fn read_files(&self, id: usize) -> Vec<Vec<u8>> {
        self.files(id).into_iter().flat_map(fs::read).collect()
    }
}
