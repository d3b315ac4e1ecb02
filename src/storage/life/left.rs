//! The folder of a node that has left its cluster, and is to join again as if it were new.
//!
//! A node that is told so by the others notes it in the file `left`: it may have no part any more in what they decide.
//! That and what was decided are deleted last: as long as they say that the node has left, whoever was interrupted goes
//! on.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

use super::{FILE, GROUP, TOGETHER, at, document, lock, met, moved};

/// What a folder has of the group that decides about the topology; see [`super::Life::keep_group`].
///
/// # Errors
/// It cannot be read.
pub fn group(folder: &Path) -> io::Result<Option<Vec<u8>>> {
    let path = folder.join(GROUP);
    match fs::read(&path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(at(&path, &error)),
    }
}

/// Says by which version of the topology this node is no member any more.
pub(super) const LEFT: &str = "left";

/// Whether the others have told this node that it has left, and nothing since.
///
/// # Errors
/// The folder cannot be read, or is damaged.
pub fn is_noted(folder: &Path) -> io::Result<bool> {
    let path = folder.join(LEFT);
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(at(&path, &error)),
    };
    let damaged = || io::Error::other(format!("{}: damaged", path.display()));
    let epoch: u64 = text.trim().parse().map_err(|_| damaged())?;
    // It may be a member again.
    Ok(document::read(folder)?.is_none_or(|last| last.epoch().0 < epoch))
}

/// Deletes all that a node has written, but for the snapshots that people asked for.
///
/// # Errors
/// The folder cannot be written, or another process uses it. Some of it may be deleted.
pub fn empty(folder: &Path) -> io::Result<()> {
    let _lock = lock(folder)?;
    for name in [FILE, document::FILE, met::FILE, moved::FILE, TOGETHER] {
        gone(fs::remove_file(folder.join(name)))?;
    }
    gone(fs::remove_dir_all(folder.join("log")))?;
    File::open(folder)?.sync_all()?;
    gone(fs::remove_file(folder.join(GROUP)))?;
    gone(fs::remove_file(folder.join(LEFT)))
}

fn gone(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::NodeId;
    use crate::ring::contract::Contract;
    use crate::ring::keyspaces::Keyspaces;
    use crate::ring::member::Member;
    use crate::ring::topology::Topology;

    #[test]
    fn who_has_left_and_come_back_is_a_member() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("left");
        assert!(!is_noted(folder.path()).unwrap());
        fs::write(&path, "2\n").unwrap();
        assert!(is_noted(folder.path()).unwrap());
        let members = vec![Member::new(NodeId(1), "h", 1)];
        let first = Topology::from_members("t", members, 2, Contract::default()).unwrap();
        document::write(folder.path(), &first).unwrap();
        assert!(is_noted(folder.path()).unwrap());
        let second = first.bound_by(Contract::default(), Keyspaces::default());
        document::write(folder.path(), &second).unwrap();
        assert!(!is_noted(folder.path()).unwrap());
        fs::write(&path, "x").unwrap();
        assert!(is_noted(folder.path()).is_err());
    }

    #[test]
    fn a_folder_is_emptied_and_its_snapshot_stays() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        empty(folder.path()).unwrap();
        for name in ["log/lane-00", "snapshot"] {
            fs::create_dir_all(path(name)).unwrap();
        }
        for name in
            ["life", "met", "topology", "group", "log/lane-00/0000000001.seg", "snapshot/life"]
        {
            fs::write(path(name), name).unwrap();
        }
        assert_eq!(group(folder.path()).unwrap().unwrap(), b"group");
        fs::write(path("left"), "7\n").unwrap();
        let held = lock(folder.path()).unwrap();
        assert!(empty(folder.path()).is_err() && path("life").exists());
        drop(held);
        empty(folder.path()).unwrap();
        let left = fs::read_dir(folder.path()).unwrap().map(|entry| entry.unwrap().file_name());
        let mut left: Vec<_> = left.collect();
        left.sort();
        assert_eq!(left, ["lock", "snapshot"]);
        assert_eq!(group(folder.path()).unwrap(), None);
        assert!(path("snapshot/life").exists());
    }
}
