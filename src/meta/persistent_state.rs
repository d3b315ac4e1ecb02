//! The persistent state of a metadata group member: one file that is replaced as a whole. Only
//! entries with user deltas are appended to it.
//!
//! ```text
//!  "KVMETA" │ format u16 = 1 │ size u32 │ crc32 u32 │ size bytes:
//!    amnesia u8 │ term v │ voted u8, node u16 if 1 │ snapshot │ entries v × entry
//!  { a frame of `base::journal`: further entries } …
//! ```

use kvorum_base::id::NodeId;
use kvorum_base::journal::{decode_frames, encode_frame};
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_raft::log::{RaftLog, Term};
use kvorum_raft::message::{decode_entry, decode_snapshot, put_entry, put_snapshot};
use kvorum_raft::state_machine::HardState;

use super::log_payload::LogPayload;

const MAGIC: &[u8] = b"KVMETA";

/// The only format that is written and read.
const FORMAT: u16 = 1;

/// What a member of the metadata group persists.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PersistentState {
    /// Whether the member may have lost votes or entries, and so must not vote yet.
    pub has_amnesia: bool,
    /// Its term and vote.
    pub hard_state: HardState,
    /// The Raft log.
    pub log: RaftLog,
}

pub(super) fn put_log(out: &mut Vec<u8>, log: &RaftLog) {
    put_snapshot(out, log.snapshot());
    let entries = log.entries_after(log.snapshot().last.index, usize::MAX);
    out.put_varint(entries.len() as u64);
    entries.iter().for_each(|entry| put_entry(out, entry));
}

pub(super) fn log(at: &mut Cursor<'_>) -> Result<RaftLog, WireError> {
    let snapshot = decode_snapshot(at)?;
    let count = at.varint()?;
    let entries = (0..count).map(|_| decode_entry(at)).collect::<Result<Vec<_>, _>>()?;
    Ok(RaftLog::new(snapshot, entries))
}

impl PersistentState {
    /// The same state, read from a copy of the disk: the member may have voted or acknowledged
    /// entries since the copy was made, so it must not count until it has caught up.
    #[must_use]
    pub fn with_amnesia(self) -> PersistentState {
        PersistentState { has_amnesia: true, ..self }
    }

    /// Encodes the file.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut body = Vec::new();
        body.put_u8(u8::from(self.has_amnesia));
        body.put_varint(self.hard_state.term.0);
        match self.hard_state.voted_for {
            None => body.put_u8(0),
            Some(node) => {
                body.put_u8(1);
                body.put_u16(node.0);
            }
        }
        put_log(&mut body, &self.log);
        let mut out = MAGIC.to_vec();
        out.put_u16(FORMAT);
        out.put_u32(body.len() as u32);
        out.put_u32(crc32fast::hash(&body));
        out.extend_from_slice(&body);
        out
    }

    /// The frame that turns the file of `stored` into this state, if only user deltas were added.
    pub fn frame_since(&self, stored: &PersistentState) -> Option<Vec<u8>> {
        let head = |state: &PersistentState| {
            (state.has_amnesia, state.hard_state, state.log.snapshot().last)
        };
        let last = stored.log.last();
        if head(self) != head(stored) || self.log.term_at(last.index) != Some(last.term) {
            return None;
        }
        let (entries, mut body) = (self.log.entries_after(last.index, usize::MAX), Vec::new());
        for entry in &entries {
            if !LogPayload::is_delta(entry.payload.command()) {
                return None;
            }
            put_entry(&mut body, entry);
        }
        (!body.is_empty()).then(|| encode_frame(&body))
    }

    /// Decodes the file.
    ///
    /// # Errors
    /// The file is corrupt or has another format.
    pub fn decode(bytes: &[u8]) -> Result<PersistentState, WireError> {
        let mut head = Cursor::new(bytes);
        if head.take(MAGIC.len())? != MAGIC || head.u16()? != FORMAT {
            return Err(WireError::Malformed("header (written by another program or version)"));
        }
        let (size, crc) = (head.u32()? as usize, head.u32()?);
        let body = head.take(size)?;
        if crc32fast::hash(body) != crc {
            return Err(WireError::Malformed("checksum"));
        }
        let mut cursor = Cursor::new(body);
        let at = &mut cursor;
        let has_amnesia = at.u8()? != 0;
        let term = Term(at.varint()?);
        let voted_for = if at.u8()? == 0 { None } else { Some(NodeId(at.u16()?)) };
        let mut log = log(at)?;
        cursor.end()?;
        for body in decode_frames(head.rest())? {
            let mut at = Cursor::new(body);
            while !at.is_empty() {
                log.append([decode_entry(&mut at)?]);
            }
        }
        Ok(PersistentState { has_amnesia, hard_state: HardState { term, voted_for }, log })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use kvorum_raft::config::RaftConfig;
    use kvorum_raft::log::{EntryPayload, LogEntry, RaftSnapshot};

    #[test]
    fn state_file_round_trips_and_rejects_corruption() {
        let command = EntryPayload::Command(Bytes::from_static(b"a document"));
        let entries =
            [EntryPayload::Noop, command].map(|payload| LogEntry { term: Term(2), payload });
        let founding =
            RaftSnapshot::initial(RaftConfig::of([NodeId(1)]), Bytes::from_static(b"state"));
        let hard_state = HardState { term: Term(300), voted_for: Some(NodeId(2)) };
        let state = PersistentState {
            has_amnesia: false,
            hard_state,
            log: RaftLog::new(founding, entries),
        };
        let bytes = state.to_bytes();
        assert_eq!(PersistentState::decode(&bytes), Ok(state));
        for cut in 0..bytes.len() {
            assert!(PersistentState::decode(&bytes[..cut]).is_err());
        }
        for bit in 0..8 * bytes.len() {
            let mut bytes = bytes.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(PersistentState::decode(&bytes).is_err(), "bit {bit}");
        }
    }
}
