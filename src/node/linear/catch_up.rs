//! Brings a follower up to date whose entries have left the leader's memory: by entries from the
//! WAL, or else by a copy of its files, which the follower fetches chunk by chunk.
//!
//! ```text
//!  request:  0 │ last entry │ file v │ offset v                                  (v = varint)
//!  chunk:    1 │ last entry │ file v │ offset v │ files v │ segment v │ length v │ bytes
//! ```

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;
use tracing::{info, warn};

use crate::base::id::NodeId;
use crate::base::wire::{Cursor, WireError, WireWrite};
use crate::linear::lane::StoredEntries;
use crate::raft::log::{LogId, LogIndex, Term};
use crate::raft::message::{decode_log_id, put_log_id};
use crate::ring::topology::groups::GroupId;
use crate::storage::log::Log;
use crate::storage::log::entries::SegmentPart;
use crate::storage::log::segment::{lane_dir, segment_name};

use super::files::{GroupFiles, sync_dir};
use super::link::{GroupChannel, GroupLinks, Urgency};
use super::stored::{PlacedSeal, find_seal, read_entries};

/// Bytes of entries, or of a file, in one message.
const CHUNK_SIZE: usize = 2 << 20;

/// A chunk is requested again after this time, this many times.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(2);
const CHUNK_ATTEMPTS: usize = 3;

/// A copy stays available, and compaction removes nothing, for this long after its last use.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(10);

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
    parts: Arc<[SegmentPart]>,
    used_at: Instant,
}

/// A copy that this member is fetching.
struct CopyFetch {
    offer: (NodeId, Term, LogId),
    chunks: mpsc::Sender<CopyChunk>,
    task: JoinHandle<()>,
}

/// The copies that one member of a group offers and fetches.
pub(super) struct LaneCopies {
    group: GroupId,
    links: Arc<GroupLinks>,
    sources: BTreeMap<NodeId, CopySource>,
    fetch: Option<CopyFetch>,
}

impl LaneCopies {
    pub(super) fn new(group: GroupId, links: &Arc<GroupLinks>) -> LaneCopies {
        LaneCopies { group, links: links.clone(), sources: BTreeMap::new(), fetch: None }
    }

    /// The last entry of the copy for `to`: one that it is fetching, or else the WAL up to `last`.
    pub(super) fn prepare(
        &mut self,
        to: NodeId,
        last: LogId,
        parts: impl FnOnce() -> Vec<SegmentPart>,
    ) -> LogId {
        let fresh = || CopySource { last, parts: parts().into(), used_at: Instant::now() };
        self.sources.entry(to).or_insert_with(fresh).last
    }

    /// Drops the copy for a follower that has lost what it had fetched, or has no more use for it.
    pub(super) fn withdraw(&mut self, to: NodeId) {
        self.sources.remove(&to);
    }

    /// Keeps the entries after a copy while its follower is loading it.
    pub(super) fn extend(&mut self, to: NodeId) {
        self.sources.entry(to).and_modify(|source| source.used_at = Instant::now());
    }

    /// Whether a follower will need the entries after a copy.
    pub(super) fn is_offering(&mut self, is_leader: bool) -> bool {
        self.sources.retain(|_, source| is_leader && source.used_at.elapsed() < SOURCE_TIMEOUT);
        !self.sources.is_empty()
    }

    pub(super) fn on_message(&mut self, from: NodeId, message: CopyMessage) {
        match message {
            CopyMessage::Request(at) => self.send_chunk(from, at),
            CopyMessage::Chunk(chunk) => {
                // A duplicate may be dropped.
                let fetch = self.fetch.iter().filter(|fetch| fetch.offer.0 == from);
                fetch.zip([chunk]).for_each(|(fetch, chunk)| _ = fetch.chunks.try_send(chunk));
            }
        }
    }

    fn send_chunk(&mut self, to: NodeId, at: CopyOffset) {
        let Some(source) = self.sources.get_mut(&to).filter(|source| source.last == at.last) else {
            return;
        };
        source.used_at = Instant::now();
        let (parts, links, group) = (source.parts.clone(), self.links.clone(), self.group);
        spawn_blocking(move || {
            let Some(&(segment, ref file, file_len)) = parts.get(at.file as usize) else { return };
            let mut bytes =
                vec![0; file_len.saturating_sub(at.offset).min(CHUNK_SIZE as u64) as usize];
            match file.read_at(at.offset, &mut bytes) {
                Ok(len) if len == bytes.len() => {
                    let chunk = CopyMessage::Chunk(CopyChunk {
                        at,
                        files: parts.len() as u64,
                        segment,
                        file_len,
                        bytes,
                    });
                    links.send(to, group, GroupChannel::Copy, Urgency::Immediate, |out| {
                        chunk.encode(out)
                    });
                }
                read => warn!(%to, segment, ?read, "cannot read a segment for a follower's copy"),
            }
        });
    }

    /// Fetches an offered copy, unless a fetch is running, and calls `done` once it is durable.
    pub(super) fn fetch(
        &mut self,
        offer: (NodeId, Term, LogId),
        files: &GroupFiles,
        done: impl FnOnce() + Send + 'static,
    ) {
        if self.fetch.as_ref().is_some_and(|fetch| !fetch.task.is_finished()) {
            return;
        }
        let (chunks, received) = mpsc::channel(4);
        let (links, group, files) = (self.links.clone(), self.group, files.clone());
        let task = tokio::spawn(async move {
            info!(group = group.0, from = %offer.0, "fetching a copy of a linear group");
            match fetch_files(&links, group, offer, files, received).await {
                Ok(()) => done(),
                Err(why) => {
                    warn!(group = group.0, %why, "cannot fetch a copy of a linear group; retrying")
                }
            }
        });
        self.fetch = Some(CopyFetch { offer, chunks, task });
    }

    /// Whether `offer` is what the last fetch has put on the disk.
    pub(super) fn has_fetched(&self, offer: (NodeId, Term, LogId)) -> bool {
        self.fetch.as_ref().is_some_and(|fetch| fetch.offer == offer)
    }
}

async fn fetch_files(
    links: &GroupLinks,
    group: GroupId,
    (from, _, last): (NodeId, Term, LogId),
    files: GroupFiles,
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
        let end = at.offset + chunk.bytes.len() as u64;
        let is_file_done = end >= chunk.file_len;
        let is_done = is_file_done && at.file + 1 >= chunk.files;
        let dir = dir.clone();
        spawn_blocking(move || {
            fs::create_dir_all(&dir)?;
            let path = dir.join(segment_name(chunk.segment));
            let file = OpenOptions::new().create(true).write(true).truncate(false).open(path)?;
            file.write_all_at(&chunk.bytes, chunk.at.offset)?;
            if is_file_done {
                file.sync_all()?;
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
