//! Brings a follower up to date whose entries have left the leader's memory: by entries from the
//! WAL, or else by a copy of its files, which the follower fetches chunk by chunk.
//!
//! ```text
//!  request:  0 │ last entry │ file v │ offset v                                  (v = varint)
//!  chunk:    1 │ last entry │ file v │ offset v │ files v │ piece │ piece …
//!  piece:    segment v │ length of its file v │ bytes
//! ```
//!
//! The first piece starts at the offset. The others are the next files, whole, so that a copy of
//! small segments takes no more round trips than one of large ones.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::mpsc;
use tracing::{info, warn};

use crate::base::id::NodeId;
use crate::base::wire::{Cursor, WireError, WireWrite};
use crate::linear::lane::{LanePosition, StoredEntries};
use crate::node::cluster::capabilities::Capability;
use crate::raft::log::{LogId, LogIndex, Term};
use crate::raft::message::{decode_log_id, put_log_id};
use crate::ring::topology::groups::GroupId;
use crate::runtime::task::{Task, spawn, spawn_blocking};
use crate::runtime::time::timeout;
use crate::storage::log::Log;
use crate::storage::log::disk::{DiskFile, FileMode, local_disk};
use crate::storage::log::entries::SegmentPart;
use crate::storage::log::position::pack_position;
use crate::storage::log::segment::{lane_dir, segment_name};

use super::files::{GroupFiles, sync_dir};
use super::link::{GroupChannel, GroupLinks, Urgency};
use super::stored::{PlacedSeal, find_seal, read_entries};

/// Bytes of entries, or of a file, in one message.
const CHUNK_SIZE: usize = 2 << 20;

/// A chunk is requested again after this time, this many times.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(2);
const CHUNK_ATTEMPTS: usize = 3;

/// The sender of an offer, its term, and the last entry of the copy.
pub(super) type CopyOffer = (NodeId, Term, LogId);

/// A place in the copy that ends with `last`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct CopyOffset {
    last: LogId,
    file: u64,
    offset: u64,
}

/// Consecutive parts of a copy's files.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct CopyChunk {
    at: CopyOffset,
    files: u64,
    pieces: Vec<FilePiece>,
}

/// Part of one file. Only a chunk's last piece may end before its file does.
#[derive(PartialEq, Eq, Debug)]
struct FilePiece {
    segment: u32,
    file_len: u64,
    bytes: Vec<u8>,
}

/// A message about a copy.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum CopyMessage {
    Request(CopyOffset),
    Chunk(CopyChunk),
}

impl CopyMessage {
    fn encode(&self, out: &mut Vec<u8>) {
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

/// Reads entries after `after`; `None` if the WAL no longer has them. `resume` is where the last
/// read for this follower has ended. Blocks on the disk.
pub(super) fn read_stored(
    log: &Log,
    after: LogIndex,
    resume: Option<PlacedSeal>,
) -> Option<(StoredEntries, PlacedSeal)> {
    let read = || {
        let base = match resume.filter(|(seal, _)| seal.id.index == after) {
            Some(base) => base,
            None => find_seal(log, after)?.ok_or(io::ErrorKind::NotFound)?,
        };
        read_entries(log, base, CHUNK_SIZE)
    };
    let is_unexpected = |why: &io::Error| why.kind() != io::ErrorKind::NotFound;
    let (stored, end) = read()
        .inspect_err(|why| {
            if is_unexpected(why) {
                warn!(%why, "cannot read entries for a follower; offering a copy")
            }
        })
        .ok()?;
    let next = (stored.last().clone(), end);
    Some((stored, next))
}

/// The files of a copy that a follower may fetch.
struct CopySource {
    last: LogId,
    /// Weak, since an open file would keep its disk space after compaction has removed it.
    parts: Vec<(u32, Weak<dyn DiskFile>, u64)>,
}

/// A copy that this member is fetching.
struct CopyFetch {
    offer: CopyOffer,
    chunks: mpsc::Sender<CopyChunk>,
}

/// The copies that one member of a group offers and fetches.
pub(super) struct LaneCopies {
    group: GroupId,
    links: Arc<GroupLinks>,
    sources: BTreeMap<NodeId, CopySource>,
    fetch: Option<CopyFetch>,
    /// The last task that writes to the directory of a fetch. Each waits for the one before.
    task: Option<Task<()>>,
}

impl LaneCopies {
    pub(super) fn new(group: GroupId, links: &Arc<GroupLinks>) -> LaneCopies {
        LaneCopies {
            group,
            links: links.clone(),
            sources: BTreeMap::new(),
            fetch: None,
            task: None,
        }
    }

    /// The last entry of the copy for `to`: one that it is fetching, or else the WAL up to `last`.
    pub(super) fn prepare(
        &mut self,
        to: NodeId,
        last: LogId,
        parts: impl FnOnce() -> Vec<SegmentPart>,
    ) -> LogId {
        let weaken = |(number, file, len): SegmentPart| (number, Arc::downgrade(&file), len);
        let fresh = || CopySource { last, parts: parts().into_iter().map(weaken).collect() };
        self.sources.entry(to).or_insert_with(fresh).last
    }

    /// Drops the copy for a follower that has lost what it had fetched, or has no more use for it.
    pub(super) fn withdraw(&mut self, to: NodeId) {
        self.sources.remove(&to);
    }

    /// Drops the copies of all other followers.
    pub(super) fn retain(&mut self, is_kept: impl Fn(NodeId) -> bool) {
        self.sources.retain(|to, _| is_kept(*to));
    }

    pub(super) fn on_chunk(&self, from: NodeId, chunk: CopyChunk) {
        if let Some(fetch) = self.fetch.as_ref().filter(|fetch| fetch.offer.0 == from) {
            // A duplicate may be dropped.
            let _ = fetch.chunks.try_send(chunk);
        }
    }

    /// Whether `at` is in the copy that `to` was last offered.
    pub(super) fn is_offered(&self, to: NodeId, at: CopyOffset) -> bool {
        self.sources.get(&to).is_some_and(|source| source.last == at.last)
    }

    /// Sends a chunk of that copy, and returns where its first segment starts. `None` if that is gone.
    pub(super) fn send_chunk(&self, to: NodeId, at: CopyOffset) -> Option<LanePosition> {
        let parts = &self.sources.get(&to)?.parts;
        let ((segment, file, file_len), later) = parts.get(at.file as usize..)?.split_first()?;
        let mut size = file_len.saturating_sub(at.offset);
        let mut reads = vec![(*segment, file.upgrade()?, *file_len, at.offset)];
        if self.links.supports(to, Capability::LinearFileBatches) {
            reads.extend(later.iter().map_while(|(segment, file, file_len)| {
                size += file_len;
                (size <= CHUNK_SIZE as u64).then_some((*segment, file.upgrade()?, *file_len, 0))
            }));
        }
        let (links, group, files) = (self.links.clone(), self.group, parts.len() as u64);
        spawn_blocking(move || match reads.into_iter().map(read_piece).collect() {
            Ok(pieces) => {
                let chunk = CopyMessage::Chunk(CopyChunk { at, files, pieces });
                let encode = |out: &mut Vec<u8>| chunk.encode(out);
                links.send(to, group, GroupChannel::Copy, Urgency::Immediate, encode);
            }
            Err(why) => warn!(%to, %why, "cannot read a segment for a follower's copy"),
        });
        Some(pack_position(*segment, 0))
    }

    fn enqueue(&mut self, work: impl Future<Output = ()> + Send + 'static) {
        let previous = self.task.take();
        self.task = Some(spawn(async move {
            if let Some(previous) = previous {
                let _ = previous.await;
            }
            work.await;
        }));
    }

    /// Fetches an offered copy of up to `size_max` bytes in place of any other, and calls `done`
    /// once it is durable or has failed.
    pub(super) fn fetch(
        &mut self,
        offer: CopyOffer,
        files: &GroupFiles,
        size_max: u64,
        done: impl FnOnce(io::Result<()>) + Send + 'static,
    ) {
        if self.fetch.as_ref().is_some_and(|fetch| fetch.offer == offer) {
            return;
        }
        let (chunks, received) = mpsc::channel(4);
        let (links, group, files) = (self.links.clone(), self.group, files.clone());
        // This closes the channel of an earlier fetch, which ends it.
        self.fetch = Some(CopyFetch { offer, chunks });
        self.enqueue(async move {
            info!(group = group.0, from = %offer.0, "fetching a copy of a linear group");
            let fetched = fetch_files(&links, group, offer, files, size_max, received).await;
            done(fetched.inspect_err(|why| {
                warn!(group = group.0, %why, "cannot fetch a copy of a linear group; retrying")
            }));
        });
    }

    /// Ends the fetch of `offer`. Returns `false` if another has taken its place.
    pub(super) fn end_fetch(&mut self, offer: CopyOffer) -> bool {
        self.fetch.take_if(|fetch| fetch.offer == offer).is_some()
    }

    /// Frees the disk space of a fetch that has ended and is not installed.
    pub(super) fn discard_fetched(&mut self, files: &GroupFiles) {
        let files = files.clone();
        // After a failure, the next fetch or start removes it.
        self.enqueue(async move { _ = spawn_blocking(move || files.abandon_copy()).await });
    }
}

/// Reads a chunk's worth of a segment's file from `offset` on. Blocks on the disk.
fn read_piece(
    (segment, file, file_len, offset): (u32, Arc<dyn DiskFile>, u64, u64),
) -> io::Result<FilePiece> {
    let mut bytes = vec![0; file_len.saturating_sub(offset).min(CHUNK_SIZE as u64) as usize];
    match file.read_at(offset, &mut bytes)? == bytes.len() {
        true => Ok(FilePiece { segment, file_len, bytes }),
        false => Err(io::Error::other(format!("segment {segment} is truncated"))),
    }
}

async fn fetch_files(
    links: &GroupLinks,
    group: GroupId,
    (from, _, last): CopyOffer,
    files: GroupFiles,
    mut size_max: u64,
    mut received: mpsc::Receiver<CopyChunk>,
) -> io::Result<()> {
    let log_dir = spawn_blocking(move || files.begin_copy()).await??;
    let (dir, mut next) =
        (log_dir.join(lane_dir(0)), Some(CopyOffset { last, file: 0, offset: 0 }));
    while let Some(at) = next {
        let request = || {
            let encode = |out: &mut Vec<u8>| CopyMessage::Request(at).encode(out);
            links.send(from, group, GroupChannel::Copy, Urgency::Immediate, encode);
        };
        let chunk = receive_chunk(at, request, &mut received).await?;
        let size = chunk.pieces.iter().map(|piece| piece.bytes.len() as u64).sum();
        size_max = size_max.checked_sub(size).ok_or_else(|| {
            io::Error::new(io::ErrorKind::QuotaExceeded, "it exceeds maxdisk beside the old log")
        })?;
        let dir = dir.clone();
        next = spawn_blocking(move || write_chunk(&dir, chunk)).await??;
    }
    Ok(())
}

/// Sends `request` until the chunk that starts `at` arrives.
async fn receive_chunk(
    at: CopyOffset,
    request: impl Fn(),
    received: &mut mpsc::Receiver<CopyChunk>,
) -> io::Result<CopyChunk> {
    for _ in 0..CHUNK_ATTEMPTS {
        request();
        let next = async {
            while let Some(chunk) = received.recv().await {
                if chunk.at == at {
                    return Ok(chunk);
                }
            }
            Err(io::Error::other("the leader has given it up, and offers a newer one"))
        };
        if let Ok(chunk) = timeout(CHUNK_TIMEOUT, next).await {
            return chunk;
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}

/// Writes a chunk below `dir`. Returns where the next one starts, or `None` once the copy is
/// complete and durable. Blocks on the disk.
fn write_chunk(dir: &Path, chunk: CopyChunk) -> io::Result<Option<CopyOffset>> {
    let (disk, mut at) = (local_disk(), chunk.at);
    disk.create_dir(dir)?;
    for piece in chunk.pieces {
        let file = disk.open_or_create(&dir.join(segment_name(piece.segment)), FileMode::Normal)?;
        file.write_at(at.offset, &piece.bytes)?;
        at.offset += piece.bytes.len() as u64;
        if at.offset >= piece.file_len {
            file.sync()?;
            (at.file, at.offset) = (at.file + 1, 0);
        }
    }
    if at.file < chunk.files {
        return Ok(Some(at));
    }
    dir.ancestors().take(2).try_for_each(sync_dir).map(|()| None)
}

#[cfg(test)]
mod tests {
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
