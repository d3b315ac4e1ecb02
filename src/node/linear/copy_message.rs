//! The messages by which a follower fetches a copy of its leader's files.
//!
//! ```text
//!  request:  0 │ last entry │ file v │ offset v                                  (v = varint)
//!  chunk:    1 │ last entry │ file v │ offset v │ files v │ piece │ piece …
//!  piece:    segment v │ length of its file v │ bytes
//! ```
//!
//! The first piece starts at the offset. The others are the next files, whole, so that a copy of
//! small segments takes no more round trips than one of large ones.

use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_raft::log::LogId;
use kvorum_raft::message::{decode_log_id, put_log_id};

/// A place in the copy that ends with `last`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct CopyOffset {
    pub(super) last: LogId,
    pub(super) file: u64,
    pub(super) offset: u64,
}

/// Consecutive parts of a copy's files.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct CopyChunk {
    pub(super) at: CopyOffset,
    pub(super) files: u64,
    pub(super) pieces: Vec<FilePiece>,
}

/// Part of one file. Only a chunk's last piece may end before its file does.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct FilePiece {
    pub(super) segment: u32,
    pub(super) file_len: u64,
    pub(super) bytes: Vec<u8>,
}

/// A message about a copy.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum CopyMessage {
    Request(CopyOffset),
    Chunk(CopyChunk),
}

impl CopyMessage {
    pub(super) fn encode(&self, out: &mut impl WireWrite) {
        let (CopyMessage::Request(at) | CopyMessage::Chunk(CopyChunk { at, .. })) = self;
        out.put_u8(u8::from(matches!(self, CopyMessage::Chunk(_))));
        put_log_id(out, at.last);
        [at.file, at.offset].into_iter().for_each(|number| out.put_varint(number));
        if let CopyMessage::Chunk(chunk) = self {
            out.put_varint(chunk.files);
            for piece in &chunk.pieces {
                out.put_varint(piece.segment.into());
                out.put_varint(piece.file_len);
                out.put(&piece.bytes);
            }
        }
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<CopyMessage, WireError> {
        let mut cursor = Cursor::new(bytes);
        let (is_chunk, last) = (cursor.u8()? != 0, decode_log_id(&mut cursor)?);
        let at = CopyOffset { last, file: cursor.varint()?, offset: cursor.varint()? };
        if !is_chunk {
            return cursor.end().map(|()| CopyMessage::Request(at));
        }
        let (files, mut pieces, mut offset) = (cursor.varint()?, Vec::new(), at.offset);
        while pieces.is_empty() || !cursor.is_empty() {
            let segment =
                u32::try_from(cursor.varint()?).map_err(|_| WireError::Malformed("segment"))?;
            let file_len = cursor.varint()?;
            let len = file_len.saturating_sub(offset).min(cursor.rest().len() as u64);
            pieces.push(FilePiece { segment, file_len, bytes: cursor.take(len as usize)?.into() });
            offset = 0;
        }
        Ok(CopyMessage::Chunk(CopyChunk { at, files, pieces }))
    }
}

#[cfg(test)]
mod tests {
    use kvorum_raft::log::{LogIndex, Term};

    use super::*;

    /// With one piece, these are the bytes of release `7fadfef4`.
    #[test]
    fn chunk_has_its_layout_with_one_piece_or_several() {
        let last = LogId { term: Term(1), index: LogIndex(2) };
        let piece =
            |segment, file_len, bytes: &[u8]| FilePiece { segment, file_len, bytes: bytes.into() };
        let cases: [(_, &[u8]); 2] = [
            (vec![piece(7, 99, b"ab")], b"\x03\x04\x09\x07\x63ab"),
            (
                vec![piece(7, 6, b"ab"), piece(8, 0, b""), piece(9, 1, b"c")],
                b"\x03\x04\x09\x07\x06ab\x08\x00\x09\x01c",
            ),
        ];
        for (pieces, tail) in cases {
            let at = CopyOffset { last, file: 3, offset: 4 };
            let chunk = CopyMessage::Chunk(CopyChunk { at, files: 9, pieces });
            let (mut bytes, mut head) = (Vec::new(), vec![1]);
            chunk.encode(&mut bytes);
            put_log_id(&mut head, last);
            assert_eq!(bytes, [&head, tail].concat());
            assert_eq!(CopyMessage::decode(&bytes), Ok(chunk));
        }
    }
}
