//! Copies, exchanges and damages the data directories of nodes that are down or paused.

use std::path::Path;

use kvorum_storage::log::disk::{Disk, FileMode};
use kvorum_storage::log::tests::sim_disk::SimDisk;

use super::Testbed;

pub(crate) struct SavedDir {
    disk: SimDisk,
    stamp: u64,
}

impl Testbed {
    pub(crate) fn copy_dir(&self, id: usize) -> SavedDir {
        SavedDir { disk: self.disk(id).fork(), stamp: fastrand::u64(..) }
    }

    pub(crate) fn snapshot_dir(&self, id: usize) -> SavedDir {
        SavedDir { disk: self.disk(id).fork(), stamp: self.machine(id).dir_stamp.get() }
    }

    pub(crate) fn take_dir(&self, id: usize) -> SavedDir {
        let SavedDir { disk, stamp } = self.copy_dir(id);
        self.wipe(id);
        SavedDir { disk, stamp: self.machine(id).dir_stamp.replace(stamp) }
    }

    pub(crate) fn put_dir(&self, id: usize, saved: SavedDir) {
        self.disk(id).replace_by(&saved.disk);
        self.machine(id).dir_stamp.set(saved.stamp);
    }

    /// That changes nothing that a node reads.
    pub(crate) fn relabel_dir(&self, _: usize) {}

    pub(crate) fn read_file(&self, id: usize, path: &Path) -> Option<Vec<u8>> {
        self.disk(id).bytes(path)
    }

    pub(crate) fn write_file(&self, id: usize, path: &Path, bytes: &[u8]) {
        let disk = self.disk(id);
        disk.create_dir(path.parent().expect("a directory")).expect("a directory");
        disk.open_or_create(path, FileMode::Normal).expect("a file");
        disk.set_bytes(path, bytes);
    }

    pub(crate) fn remove_file(&self, id: usize, path: &Path) {
        self.disk(id).remove(path).expect("a file");
    }

    pub(crate) fn read_files(&self, id: usize) -> Vec<Vec<u8>> {
        self.files(id).iter().flat_map(|path| self.disk(id).bytes(path)).collect()
    }
}
