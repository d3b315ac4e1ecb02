//! The last topology document that this node took over, where it survives the process.
//!
//! The file `topology` in the data folder, replaced as a whole. Without it the members and who holds what are
//! those of the node's flags, as they were when the cluster began.
//!
//! ```text
//!  "kvorum-topology 1\n" │ crc32 of the document u32 │ the document (`ring::topology`)
//! ```

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use crate::base::wire::Cursor;
use crate::meta::kept::Kept;
use crate::ring::topology::Topology;

use super::{GROUP, at, replace};

pub(super) const FILE: &str = "topology";
const HEAD: &[u8] = b"kvorum-topology 1\n";

/// Reads what a folder holds; `None`: no document was ever taken over.
///
/// # Errors
/// The file cannot be read, or is damaged or none of ours.
pub(super) fn read(folder: &Path) -> io::Result<Option<Topology>> {
    let path = folder.join(FILE);
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(at(&path, &error)),
    };
    let topology = parse(&bytes).ok_or_else(|| {
        let why = format!("{}: damaged, or no topology of this version", path.display());
        io::Error::other(why)
    })?;
    Ok(Some(topology))
}

/// Makes `topology` what `folder` holds; durable when it returns.
///
/// # Errors
/// The folder cannot be written. What stood there stands.
pub(super) fn write(folder: &Path, topology: &Topology) -> io::Result<()> {
    replace(folder, FILE, format(topology))
}

/// Copies into the folder `to` what `from` has of the topology and of those who decide about it. Whoever starts from
/// the copy may have promised something since, so it is to ask the others first.
///
/// # Errors
/// One of the folders cannot be read or written.
pub(in crate::storage) fn copy(from: &Path, to: &Path) -> io::Result<()> {
    if let Some(topology) = read(from)? {
        write(to, &topology)?;
    }
    let path = from.join(GROUP);
    let kept = match fs::read(&path) {
        Ok(bytes) => {
            Kept::decode(&bytes).map_err(|why| io::Error::other(format!("{path:?}: {why}")))?
        }
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(at(&path, &error)),
    };
    replace(to, GROUP, kept.forgotten().to_bytes())
}

/// Marks the Raft state in `folder` as that of an older copy; durable when it returns. Without a
/// readable state the node does not vote anyway.
///
/// # Errors
/// The directory cannot be read or written. The state is unchanged.
pub(super) fn mark_group_forgotten(folder: &Path) -> io::Result<()> {
    match super::left::group(folder)?.and_then(|bytes| Kept::decode(&bytes).ok()) {
        Some(kept) if !kept.is_blank => replace(folder, GROUP, kept.forgotten().to_bytes()),
        _ => Ok(()),
    }
}

fn format(topology: &Topology) -> Vec<u8> {
    let mut document = Vec::new();
    topology.encode(&mut document);
    let crc = crc32fast::hash(&document).to_le_bytes();
    [HEAD, &crc, &document].concat()
}

fn parse(bytes: &[u8]) -> Option<Topology> {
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
    use super::*;
    use crate::base::id::NodeId;
    use crate::ring::contract::Contract;
    use crate::ring::member::Member;

    fn topology(members: u16) -> Topology {
        let members = (1..=members).map(|id| Member::new(NodeId(id), "h", 6_379)).collect();
        Topology::from_members("c", members, 2, Contract::default()).unwrap()
    }

    #[test]
    fn what_was_written_last_is_read() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(read(folder.path()).unwrap(), None);
        for members in 1..4 {
            write(folder.path(), &topology(members)).unwrap();
            assert_eq!(read(folder.path()).unwrap(), Some(topology(members)));
        }
        fs::write(folder.path().join("topology.new"), "kvorum-topo").unwrap();
        assert_eq!(read(folder.path()).unwrap(), Some(topology(3)), "what was not finished");
    }

    #[test]
    fn a_damaged_file_is_an_error() {
        let folder = tempfile::tempdir().unwrap();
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
        fs::write(folder.path().join(FILE), &whole[1..]).unwrap();
        assert!(read(folder.path()).is_err());
    }
}
