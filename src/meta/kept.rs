//! What a member of the group keeps on its disk, as bytes: a file that is replaced as a whole.
//!
//! ```text
//!  "KVMETA" │ format u16 = 1 │ size u32 │ crc32 u32 │ size bytes:
//!    blank u8 │ term v │ voted u8, node u16 if 1 │ snapshot │ entries v × entry
//! ```

use crate::base::id::NodeId;
use crate::base::wire::{Cursor, Put, WireError};
use crate::raft::log::{Log, Term};
use crate::raft::machine::Vow;
use crate::raft::message::{entry, put_entry, put_snapshot, snapshot};

const HEAD: &[u8] = b"KVMETA";

/// The format written; reading knows this one only.
const FORMAT: u16 = 1;

/// See the head of this file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Kept {
    /// Whether it may have forgotten what it promised, and so must not vote yet.
    pub is_blank: bool,
    /// What it has promised.
    pub vow: Vow,
    /// The group's log.
    pub log: Log,
}

pub(super) fn put_log(out: &mut Vec<u8>, log: &Log) {
    put_snapshot(out, log.snapshot());
    let entries = log.behind(log.snapshot().last.index, usize::MAX);
    out.put_varint(entries.len() as u64);
    entries.iter().for_each(|entry| put_entry(out, entry));
}

pub(super) fn log(at: &mut Cursor<'_>) -> Result<Log, WireError> {
    let snapshot = snapshot(at)?;
    let count = at.varint()?;
    let entries = (0..count).map(|_| entry(at)).collect::<Result<Vec<_>, _>>()?;
    Ok(Log::new(snapshot, entries))
}

impl Kept {
    /// The same state, read from a copy of the disk: the member may have voted or acknowledged
    /// entries since the copy was made, so it must not count until it has caught up.
    #[must_use]
    pub fn forgotten(self) -> Kept {
        Kept { is_blank: true, ..self }
    }

    /// What the file holds.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut body = Vec::new();
        body.put_u8(u8::from(self.is_blank));
        body.put_varint(self.vow.term.0);
        match self.vow.voted {
            None => body.put_u8(0),
            Some(node) => {
                body.put_u8(1);
                body.put_u16(node.0);
            }
        }
        put_log(&mut body, &self.log);
        let mut out = HEAD.to_vec();
        out.put_u16(FORMAT);
        out.put_u32(body.len() as u32);
        out.put_u32(crc32fast::hash(&body));
        out.extend_from_slice(&body);
        out
    }

    /// Reads a file.
    ///
    /// # Errors
    /// It is damaged, or none of ours.
    pub fn decode(bytes: &[u8]) -> Result<Kept, WireError> {
        let mut head = Cursor::new(bytes);
        if head.take(HEAD.len())? != HEAD || head.u16()? != FORMAT {
            return Err(WireError::Malformed("head: it is of another program or version"));
        }
        let (size, crc) = (head.u32()? as usize, head.u32()?);
        let body = head.take(size)?;
        head.end()?;
        if crc32fast::hash(body) != crc {
            return Err(WireError::Malformed("checksum"));
        }
        let mut cursor = Cursor::new(body);
        let at = &mut cursor;
        let is_blank = at.u8()? != 0;
        let term = Term(at.varint()?);
        let voted = if at.u8()? == 0 { None } else { Some(NodeId(at.u16()?)) };
        let log = log(at)?;
        cursor.end()?;
        Ok(Kept { is_blank, vow: Vow { term, voted }, log })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::raft::config::Config;
    use crate::raft::log::{Entry, Snapshot, What};

    #[test]
    fn a_file_is_read_as_it_was_written_and_no_other() {
        let wish = What::Wish(Bytes::from_static(b"a document"));
        let entries = [What::Begun, wish].map(|what| Entry { term: Term(2), what });
        let founding = Snapshot::founding(Config::of([NodeId(1)]), Bytes::from_static(b"state"));
        let vow = Vow { term: Term(300), voted: Some(NodeId(2)) };
        let kept = Kept { is_blank: false, vow, log: Log::new(founding, entries) };
        let bytes = kept.to_bytes();
        assert_eq!(Kept::decode(&bytes), Ok(kept));
        for cut in 0..bytes.len() {
            assert!(Kept::decode(&bytes[..cut]).is_err());
        }
        for bit in 0..8 * bytes.len() {
            let mut bytes = bytes.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(Kept::decode(&bytes).is_err(), "bit {bit}");
        }
    }
}
