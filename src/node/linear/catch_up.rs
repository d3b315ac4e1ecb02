//! Brings a follower up to date whose entries have left the leader's memory: by entries from the
//! WAL, or else by a copy of its files, which the follower fetches chunk by chunk.
//!
//! Each request acknowledges what is before it, and the leader keeps some chunks in flight beyond
//! it. A repeated request makes it start again there.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::mpsc;

use kvorum_base::id::NodeId;
use kvorum_linear::lane::{LanePosition, StoredEntries};
use kvorum_raft::log::{LogId, LogIndex, Term};
use kvorum_ring::topology::groups::GroupId;
use kvorum_runtime::task::{Task, spawn, spawn_blocking};
use kvorum_runtime::time::timeout;
use kvorum_runtime::{info, warn};
use kvorum_storage::log::disk::{DiskFile, FileMode, local_disk};
use kvorum_storage::log::entries::SegmentPart;
use kvorum_storage::log::position::pack_position;
use kvorum_storage::log::segment::{lane_dir, segment_name};
use kvorum_storage::log::{Log, SegmentInfo};

use super::copy_message::{CopyChunk, CopyMessage, CopyOffset, FilePiece};
use super::files::{GroupFiles, sync_dir};
use super::link::{GroupChannel, GroupLinks, PartWriter, Urgency};
use super::stored::{PlacedSeal, find_seal, read_entries};

/// Bytes of entries, or of a file, in one message.
const CHUNK_SIZE: usize = 2 << 20;

/// As many bytes as replication has in flight. A follower of release `7fadfef4` queues no more.
const CHUNKS_IN_FLIGHT: usize = 4;

/// A chunk is requested again after this time, this many times.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(2);
const CHUNK_ATTEMPTS: usize = 3;

/// The sender of an offer, its term, and the last entry of the copy.
pub(super) type CopyOffer = (NodeId, Term, LogId);

/// Tells whether a segment is intact up to that length. Blocks on the disk.
pub(super) type SegmentVerifier = Arc<dyn Fn(SegmentInfo) -> io::Result<bool> + Send + Sync>;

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
    /// Where each unacknowledged chunk ends.
    in_flight: VecDeque<CopyOffset>,
    /// The last task that sends a chunk. Each waits for the one before.
    task: Option<Task<()>>,
}

/// A segment, its file with its length, and the offset to read it from.
type PieceRead = (u32, Arc<dyn DiskFile>, u64, u64);

impl CopySource {
    /// The pieces of the chunk that starts `at`, and its end. `None` if its first file is gone, or
    /// past the last.
    fn plan_chunk(&self, at: CopyOffset) -> Option<(Vec<PieceRead>, CopyOffset)> {
        let ((segment, file, file_len), later) =
            self.parts.get(at.file as usize..)?.split_first()?;
        let mut size = file_len.saturating_sub(at.offset);
        let mut reads = vec![(*segment, file.upgrade()?, *file_len, at.offset)];
        if size > CHUNK_SIZE as u64 {
            return Some((reads, CopyOffset { offset: at.offset + CHUNK_SIZE as u64, ..at }));
        }
        reads.extend(later.iter().map_while(|(segment, file, file_len)| {
            size += file_len;
            (size <= CHUNK_SIZE as u64).then_some((*segment, file.upgrade()?, *file_len, 0))
        }));
        let end = CopyOffset { file: at.file + reads.len() as u64, offset: 0, ..at };
        Some((reads, end))
    }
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
        let fresh = || {
            let parts = parts().into_iter().map(weaken).collect();
            CopySource { last, parts, in_flight: VecDeque::new(), task: None }
        };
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

    /// Answers a request for that copy from `at` on, and returns where its segment starts. `None`
    /// if that is gone.
    pub(super) fn send_chunks(
        &mut self,
        to: NodeId,
        at: CopyOffset,
        verify: SegmentVerifier,
    ) -> Option<LanePosition> {
        let source = self.sources.get_mut(&to)?;
        let (segment, ..) = *source.parts.get(at.file as usize)?;
        while source.in_flight.pop_front().is_some_and(|end| end != at) {}
        while source.in_flight.len() < CHUNKS_IN_FLIGHT {
            let at = source.in_flight.back().copied().unwrap_or(at);
            let Some((reads, end)) = source.plan_chunk(at) else { break };
            let (links, group, files) = (self.links.clone(), self.group, source.parts.len() as u64);
            let verify = verify.clone();
            let send = move || match reads.into_iter().map(|it| read_piece(it, &verify)).collect() {
                Ok(pieces) => {
                    let chunk = CopyMessage::Chunk(CopyChunk { at, files, pieces });
                    let frames =
                        PartWriter::encode(group, GroupChannel::Copy, |out| chunk.encode(out));
                    links.send(to, &frames, Urgency::Immediate);
                }
                Err(why) => warn!(%to, %why, "cannot read a segment for a follower's copy"),
            };
            source.in_flight.push_back(end);
            enqueue(&mut source.task, async move { _ = spawn_blocking(send).await });
        }
        (!source.in_flight.is_empty()).then(|| pack_position(segment, 0))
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
        let (chunks, received) = mpsc::channel(CHUNKS_IN_FLIGHT);
        let (links, group, files) = (self.links.clone(), self.group, files.clone());
        // This closes the channel of an earlier fetch, which ends it.
        self.fetch = Some(CopyFetch { offer, chunks });
        enqueue(&mut self.task, async move {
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
        enqueue(
            &mut self.task,
            async move { _ = spawn_blocking(move || files.abandon_copy()).await },
        );
    }
}

/// Makes `work` the `last` task, which starts when the one before has ended.
fn enqueue(last: &mut Option<Task<()>>, work: impl Future<Output = ()> + Send + 'static) {
    let previous = last.take();
    *last = Some(spawn(async move {
        if let Some(previous) = previous {
            let _ = previous.await;
        }
        work.await;
    }));
}

/// Reads a chunk's worth of a segment's file from `offset` on. Its first chunk is sent only if all of
/// it is intact. Blocks on the disk.
fn read_piece(
    (segment, file, file_len, offset): PieceRead,
    verify: &SegmentVerifier,
) -> io::Result<FilePiece> {
    if offset == 0 && !verify(SegmentInfo { number: segment, len: file_len })? {
        return Err(io::Error::other("the log is damaged"));
    }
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
            let frames = PartWriter::encode(group, GroupChannel::Copy, |out| {
                CopyMessage::Request(at).encode(out)
            });
            links.send(from, &frames, Urgency::Immediate);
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

    #[test]
    fn small_segments_share_a_chunk_and_large_ones_are_split() {
        let dir = tempfile::tempdir().unwrap();
        let file = local_disk().create(&dir.path().join("segment")).unwrap();
        let sizes = [1, 1, 1, 1, 1, 9].map(|quarters| quarters * CHUNK_SIZE as u64 / 4);
        let parts = (0..).zip(sizes).map(|(segment, size)| (segment, Arc::downgrade(&file), size));
        let (last, in_flight) = Default::default();
        let source = CopySource { last, parts: parts.collect(), in_flight, task: None };
        let first = source.plan_chunk(CopyOffset { last, file: 0, offset: 0 });
        let chunks = std::iter::successors(first, |(_, end)| source.plan_chunk(*end));
        assert_eq!(Vec::from_iter(chunks.map(|(reads, _)| reads.len())), [4, 1, 1, 1, 1]);
    }
}
