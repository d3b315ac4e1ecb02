//! Decommissioning: wipes the data directory of a node that has left its cluster, so that it can
//! join again as a new node.
//!
//! A node that learns of its removal from its peers records it in the file `left`, because it may
//! no longer take part in the metadata Raft group. That file and the Raft state are deleted last:
//! as long as they say that the node has left, an interrupted wipe is resumed.

use std::io;
use std::path::{Path, PathBuf};

use crate::log::disk::{if_exists, local_disk};
use kvorum_base::id::{NodeId, VnodeId};
use kvorum_ring::topology::{MigrationStage, Topology};

use super::user_files::UserFile;
use super::{
    FILE, GROUP, GROUPS_DIR, HAD_LOG_DIR, TOGETHER, create_dir_durably, lock, peer_addresses,
    peer_incarnations, peer_keys, read_file, read_text, topology_file,
};

/// Reads the persisted state of the metadata Raft group; see
/// [`super::NodeState::persist_raft_state`].
///
/// # Errors
/// The file cannot be read.
pub fn read_raft_state(dir: &Path) -> io::Result<Option<Vec<u8>>> {
    read_file(&dir.join(GROUP))
}

/// The file with the epoch of the topology in which this node is no longer a member.
pub(super) const LEFT: &str = "left";

/// Follows that epoch if the node then had no hint or write left to send.
pub(super) const DRAINED: &str = " drained";

/// The epoch in the file [`LEFT`], and whether the node was drained.
fn read_removal(dir: &Path) -> io::Result<Option<(u64, bool)>> {
    let path = dir.join(LEFT);
    let Some(text) = read_text(&path)? else { return Ok(None) };
    let drained = text.trim().strip_suffix(DRAINED);
    let damaged = |_| io::Error::other(format!("{}: damaged", path.display()));
    Ok(Some((drained.unwrap_or(text.trim()).parse().map_err(damaged)?, drained.is_some())))
}

/// Whether peers have reported this node as removed, and it has not applied that topology or a
/// later one.
///
/// # Errors
/// The directory cannot be read, or a file is corrupt.
pub fn is_decommissioned(dir: &Path) -> io::Result<bool> {
    let Some((epoch, _)) = read_removal(dir)? else { return Ok(false) };
    // The node may have rejoined.
    Ok(topology_file::read(dir)?.is_none_or(|last| last.epoch().0 < epoch))
}

/// Where the data of the removed `node` must be kept; `None` if it has recorded that it has
/// handed that over. A node that was removed in its absence may have the only copy of some writes.
///
/// # Errors
/// The directory cannot be read, or a file is corrupt.
pub fn path_aside(dir: &Path, node: NodeId) -> io::Result<Option<PathBuf>> {
    let topology = topology_file::read(dir)?;
    let is_replica = |last: &Topology| {
        (0..last.vnodes()).map(|vnode| last.placement(VnodeId(vnode))).any(|it| {
            // Reads move to the new replicas once those have their copies.
            it.pending.contains(&node)
                || it.replicas.contains(&node) && it.stage != MigrationStage::BothReadNew
        })
    };
    let drained_at = read_removal(dir)?.filter(|(_, is_drained)| *is_drained).map(|it| it.0);
    let has_data = match &topology {
        Some(last) => is_replica(last) || drained_at.is_none_or(|epoch| epoch <= last.epoch().0),
        None => local_disk().exists(&dir.join(FILE))?,
    };
    let epoch = topology.map_or(0, |last| last.epoch().0);
    Ok(has_data.then(|| dir.join(format!("removed-{epoch}"))))
}

/// Deletes the node's data and state, except for snapshots, or moves them to the directory `aside`.
///
/// # Errors
/// The directory cannot be written or is in use by another process. It may be partly wiped.
pub fn wipe(dir: &Path, aside: Option<&Path>) -> io::Result<()> {
    let (_lock, disk) = (lock(dir)?, local_disk());
    if let Some(aside) = aside {
        create_dir_durably(aside)?;
        // The last two decide on `aside`, so that an interrupted move goes on.
        for name in
            ["log", HAD_LOG_DIR, GROUPS_DIR, peer_incarnations::FILE, FILE, topology_file::FILE]
        {
            if_exists(disk.rename(&dir.join(name), &aside.join(name)))?;
            disk.sync_dir(aside)?;
        }
    }
    for name in [
        FILE,
        topology_file::FILE,
        peer_incarnations::FILE,
        peer_addresses::FILE,
        peer_keys::FILE,
        super::resume_points::FILE,
        UserFile::Users.name(),
        UserFile::Source.name(),
        TOGETHER,
    ] {
        if_exists(disk.remove(&dir.join(name)))?;
        if_exists(disk.remove(&dir.join(format!("{name}.new"))))?;
    }
    if_exists(disk.remove_dir(&dir.join("log")))?;
    if_exists(disk.remove_dir(&dir.join(HAD_LOG_DIR)))?;
    if_exists(disk.remove_dir(&dir.join(GROUPS_DIR)))?;
    disk.sync_dir(dir)?;
    if_exists(disk.remove(&dir.join(GROUP)))?;
    if_exists(disk.remove(&dir.join(LEFT))).map(drop)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use kvorum_ring::contract::Contract;
    use kvorum_ring::keyspaces::Keyspaces;
    use kvorum_ring::member::Member;

    #[test]
    fn rejoined_node_is_not_decommissioned() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("left");
        assert!(!is_decommissioned(dir.path()).unwrap());
        fs::write(&path, "2\n").unwrap();
        assert!(is_decommissioned(dir.path()).unwrap());
        let members = vec![Member::new(NodeId(1), "h", 1)];
        let first = Topology::from_members("t", members, 2, Contract::default()).unwrap();
        topology_file::write(dir.path(), &first).unwrap();
        assert!(is_decommissioned(dir.path()).unwrap());
        let second = first.next_with_contracts(Contract::default(), Keyspaces::default());
        topology_file::write(dir.path(), &second).unwrap();
        assert!(!is_decommissioned(dir.path()).unwrap());
        fs::write(&path, "x").unwrap();
        assert!(is_decommissioned(dir.path()).is_err());
    }

    #[test]
    fn wipe_deletes_the_keys_derived_from_passwords() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("peer-keys");
        fs::write(&path, "kvorum-peer-keys 1\nown 6b6579\n2 00ff\n").unwrap();
        wipe(dir.path(), None).unwrap();
        assert!(!path.exists());
    }

    #[test]
    fn data_that_was_not_handed_over_is_set_aside() {
        let dir = tempfile::tempdir().unwrap();
        let members = vec![Member::new(NodeId(1), "h", 1)];
        let last = Topology::from_members("t", members, 2, Contract::default()).unwrap();
        topology_file::write(dir.path(), &last).unwrap();
        fs::create_dir(dir.path().join("log")).unwrap();
        fs::write(dir.path().join("log/segment"), "data").unwrap();
        for (removal, is_kept) in [("2\n", true), ("1 drained\n", true), ("2 drained\n", false)] {
            fs::write(dir.path().join("left"), removal).unwrap();
            assert_eq!(path_aside(dir.path(), NodeId(2)).unwrap().is_some(), is_kept, "{removal}");
        }
        let aside = path_aside(dir.path(), NodeId(1)).unwrap().unwrap();
        wipe(dir.path(), Some(&aside)).unwrap();
        assert_eq!(fs::read(aside.join("log/segment")).unwrap(), b"data");
        assert_eq!(path_aside(dir.path(), NodeId(1)).unwrap(), None);
        assert!(!dir.path().join("log").exists());
    }

    #[test]
    fn wipe_keeps_snapshots() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        wipe(dir.path(), None).unwrap();
        for name in ["log/lane-00", "linear/0/log/lane-00", "snapshot"] {
            fs::create_dir_all(path(name)).unwrap();
        }
        for name in
            ["life", "met", "topology", "group", "log/lane-00/0000000001.seg", "snapshot/life"]
        {
            fs::write(path(name), name).unwrap();
        }
        assert_eq!(read_raft_state(dir.path()).unwrap().unwrap(), b"group");
        fs::write(path("left"), "7\n").unwrap();
        let held = lock(dir.path()).unwrap();
        assert!(wipe(dir.path(), None).is_err() && path("life").exists());
        drop(held);
        wipe(dir.path(), None).unwrap();
        let left = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name());
        let mut left: Vec<_> = left.collect();
        left.sort();
        assert_eq!(left, ["lock", "snapshot"]);
        assert_eq!(read_raft_state(dir.path()).unwrap(), None);
        assert!(path("snapshot/life").exists());
    }
}
