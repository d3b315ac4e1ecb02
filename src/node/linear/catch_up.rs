//! Brings a follower up to date whose entries have left the leader's memory: by entries from the
//! WAL, or else by a copy of its files, which the follower fetches chunk by chunk.
//!
//! ```text
//!  request:  0 │ last entry │ file v │ offset v                                  (v = varint)
//!  chunk:    1 │ last entry │ file v │ offset v │ files v │ segment v │ length v │ bytes
//! ```

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::mpsc;
use tracing::{info, warn};

use crate::base::id::NodeId;
use crate::base::wire::{Cursor, WireError, WireWrite};
use crate::linear::lane::{LanePosition, StoredEntries};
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

/// Part of a file.
#[derive(Debug)]
pub(super) struct CopyChunk {
    at: CopyOffset,
    files: u64,
    segment: u32,
    file_len: u64,
    bytes: Vec<u8>,
}

/// A message about a copy.
#[derive(Debug)]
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
            [chunk.files, chunk.segment.into(), chunk.file_len]
                .into_iter()
                .for_each(|number| out.put_varint(number));
            out.put(&chunk.bytes);
        }
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<CopyMessage, WireError> {
        let mut cursor = Cursor::new(bytes);
        let (is_chunk, last) = (cursor.u8()? != 0, decode_log_id(&mut cursor)?);
        let at = CopyOffset { last, file: cursor.varint()?, offset: cursor.varint()? };
        if !is_chunk {
            return cursor.end().map(|()| CopyMessage::Request(at));
        }
        let files = cursor.varint()?;
        let segment =
            u32::try_from(cursor.varint()?).map_err(|_| WireError::Malformed("segment"))?;
        let file_len = cursor.varint()?;
        Ok(CopyMessage::Chunk(CopyChunk {
            at,
            files,
            segment,
            file_len,
            bytes: cursor.rest().to_vec(),
        }))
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

    /// Sends a chunk of that copy, and returns where its segment starts. `None` if that is gone.
    pub(super) fn send_chunk(&self, to: NodeId, at: CopyOffset) -> Option<LanePosition> {
        let parts = &self.sources.get(&to)?.parts;
        let &(segment, ref file, file_len) = parts.get(at.file as usize)?;
        let (file, files) = (file.upgrade()?, parts.len() as u64);
        let (links, group) = (self.links.clone(), self.group);
        spawn_blocking(move || {
            let mut bytes =
                vec![0; file_len.saturating_sub(at.offset).min(CHUNK_SIZE as u64) as usize];
            match file.read_at(at.offset, &mut bytes) {
                Ok(len) if len == bytes.len() => {
                    let chunk =
                        CopyMessage::Chunk(CopyChunk { at, files, segment, file_len, bytes });
                    links.send(to, group, GroupChannel::Copy, Urgency::Immediate, |out| {
                        chunk.encode(out)
                    });
                }
                read => warn!(%to, segment, ?read, "cannot read a segment for a follower's copy"),
            }
        });
        Some(pack_position(segment, 0))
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

async fn fetch_files(
    links: &GroupLinks,
    group: GroupId,
    (from, _, last): CopyOffer,
    files: GroupFiles,
    mut size_max: u64,
    mut received: mpsc::Receiver<CopyChunk>,
) -> io::Result<()> {
    let log_dir = spawn_blocking(move || files.begin_copy()).await??;
    let (dir, mut at) = (log_dir.join(lane_dir(0)), CopyOffset { last, file: 0, offset: 0 });
    loop {
        let mut chunk = None;
        for _ in 0..CHUNK_ATTEMPTS {
            links.send(from, group, GroupChannel::Copy, Urgency::Immediate, |out| {
                CopyMessage::Request(at).encode(out)
            });
            let next = async {
                loop {
                    match received.recv().await {
                        Some(chunk) if chunk.at != at => {}
                        chunk => return chunk,
                    }
                }
            };
            chunk = timeout(CHUNK_TIMEOUT, next).await.ok().flatten();
            if chunk.is_some() {
                break;
            }
        }
        let chunk = chunk.ok_or(io::ErrorKind::TimedOut)?;
        size_max = size_max.checked_sub(chunk.bytes.len() as u64).ok_or_else(|| {
            io::Error::new(io::ErrorKind::QuotaExceeded, "it exceeds maxdisk beside the old log")
        })?;
        let end = at.offset + chunk.bytes.len() as u64;
        let is_file_done = end >= chunk.file_len;
        let is_done = is_file_done && at.file + 1 >= chunk.files;
        let dir = dir.clone();
        spawn_blocking(move || {
            let (path, disk) = (dir.join(segment_name(chunk.segment)), local_disk());
            disk.create_dir(&dir)?;
            let file = disk.open_or_create(&path, FileMode::Normal)?;
            file.write_at(chunk.at.offset, &chunk.bytes)?;
            if is_file_done {
                file.sync()?;
            }
            dir.ancestors().take(if is_done { 2 } else { 0 }).try_for_each(sync_dir)
        })
        .await??;
        at = match is_file_done {
            _ if is_done => return Ok(()),
            true => CopyOffset { file: at.file + 1, offset: 0, last },
            false => CopyOffset { offset: end, ..at },
        };
    }
}
