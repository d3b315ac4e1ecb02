//! Persists the last topology that this node applied.
//!
//! The file `topology` in the data directory is replaced atomically. Without it, the members and
//! the placement are the initial ones from the node's flags.
//!
//! ```text
//!  "kvorum-topology 1\n" │ crc32 of the document u32 │ the document (`ring::topology`)
//! ```

use std::io;
use std::path::Path;

use kvorum_base::wire::Cursor;
use kvorum_meta::persistent_state::PersistentState;
use kvorum_ring::topology::Topology;

use super::{GROUP, read_file, replace, replace_private};

pub(super) const FILE: &str = "topology";
const HEAD: &[u8] = b"kvorum-topology 1\n";

/// Reads the stored topology; `None` if none was ever applied.
///
/// # Errors
/// The file cannot be read, is corrupt, or has an unknown format.
pub(super) fn read(dir: &Path) -> io::Result<Option<Topology>> {
    let path = dir.join(FILE);
    let Some(bytes) = read_file(&path)? else { return Ok(None) };
    let topology = parse(&bytes).ok_or_else(|| {
        let why =
            format!("{}: topology file is damaged, or written by another version", path.display());
        io::Error::other(why)
    })?;
    Ok(Some(topology))
}

/// Durably stores `topology` in `dir`.
///
/// # Errors
/// The directory cannot be written. The previous file stays.
pub(super) fn write(dir: &Path, topology: &Topology) -> io::Result<()> {
    replace(dir, FILE, format(topology))
}

/// Copies the topology and the metadata Raft state from the directory `from` to `to`. The copied
/// Raft state is marked amnesiac: the node may have voted since, so one that starts from the copy
/// must resync with the others first.
///
/// # Errors
/// One of the directories cannot be read or written.
pub(crate) fn copy(from: &Path, to: &Path) -> io::Result<()> {
    if let Some(topology) = read(from)? {
        write(to, &topology)?;
    }
    let path = from.join(GROUP);
    let Some(bytes) = read_file(&path)? else { return Ok(()) };
    let raft_state = PersistentState::decode(&bytes)
        .map_err(|why| io::Error::other(format!("{path:?}: {why}")))?;
    replace_private(to, GROUP, raft_state.with_amnesia().to_bytes())
}

/// Marks the Raft state in `dir` as that of an older copy; durable when it returns. Without a
/// readable state the node does not vote anyway.
///
/// # Errors
/// The directory cannot be read or written. The state is unchanged.
pub(super) fn mark_raft_state_amnesiac(dir: &Path) -> io::Result<()> {
    match super::decommission::read_raft_state(dir)?
        .and_then(|bytes| PersistentState::decode(&bytes).ok())
    {
        Some(raft_state) if !raft_state.has_amnesia => {
            replace_private(dir, GROUP, raft_state.with_amnesia().to_bytes())
        }
        _ => Ok(()),
    }
}

fn format(topology: &Topology) -> Vec<u8> {
    let mut document = Vec::new();
    topology.encode(&mut document);
    let crc = crc32fast::hash(&document).to_le_bytes();
    [HEAD, &crc, &document].concat()
}

pub(super) fn parse(bytes: &[u8]) -> Option<Topology> {
    let (crc, document) = bytes.strip_prefix(HEAD)?.split_first_chunk::<4>()?;
    if crc32fast::hash(document) != u32::from_le_bytes(*crc) {
        return None;
    }
    let mut cursor = Cursor::new(document);
    let topology = Topology::decode(&mut cursor).ok()?;
    cursor.end().ok()?;
    Some(topology)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use kvorum_base::id::NodeId;
    use kvorum_ring::contract::Contract;
    use kvorum_ring::member::Member;

    fn topology(members: u16) -> Topology {
        let members = (1..=members).map(|id| Member::new(NodeId(id), "h", 6_379)).collect();
        Topology::from_members("c", members, 2, Contract::default()).unwrap()
    }

    #[test]
    fn last_written_topology_is_read() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(dir.path()).unwrap(), None);
        for members in 1..4 {
            write(dir.path(), &topology(members)).unwrap();
            assert_eq!(read(dir.path()).unwrap(), Some(topology(members)));
        }
        fs::write(dir.path().join("topology.new"), "kvorum-topo").unwrap();
        assert_eq!(read(dir.path()).unwrap(), Some(topology(3)), "an unfinished file is ignored");
    }

    #[test]
    fn corrupt_file_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let whole = format(&topology(2));
        let cuts = (0..whole.len()).map(|length| whole[..length].to_vec());
        let flips = (0..whole.len() * 8).map(|bit| {
            let mut flipped = whole.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            flipped
        });
        for bytes in cuts.chain(flips) {
            assert_eq!(parse(&bytes), None);
        }
        fs::write(dir.path().join(FILE), &whole[1..]).unwrap();
        assert!(read(dir.path()).is_err());
    }
}
