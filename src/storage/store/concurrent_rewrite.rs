//! Builds the State frame of a large collection off-lock, while clients keep changing it.
//!
//! ```text
//!  locked     snapshot ──── its changes are captured from now on ────┐
//!  unlocked            ─► encode                                     ▼
//!  locked                            in the log:  State │ Join │ Join │ …   one transaction
//! ```
//!
//! Invariant: the captured changes lead from that State to the key's current value. Whatever else
//! changes a large entry cancels the capture: a full state, a removal, a flush.

use std::io;

use bytes::BytesMut;

use crate::log::frame::{self, FrameKind};
use crate::log::position::LogPosition;
use kvorum_base::wire::WireWrite;
use kvorum_value::entry::Entry;
use kvorum_value::record::decode_key;

use super::vnode_read::fits_frame;
use super::vnode_write::VnodeWrite;
use super::{VnodeLog, VnodeState};

/// A capture for a state in parts is cancelled if this many bytes are not taken from it.
const UNTAKEN_SIZE_MAX: usize = 256 << 20;

/// The changes logged for one key while its State frame is built off-lock.
#[derive(Debug)]
pub(super) struct ConcurrentRewrite {
    hash: u64,
    key: Vec<u8>,
    /// Position of the key's previous State frame.
    base: LogPosition,
    /// The concatenated records; `ends` has the end offset of each.
    records: BytesMut,
    ends: Vec<usize>,
    /// Beyond this size, capturing costs more than it saves.
    size_max: usize,
}

impl ConcurrentRewrite {
    /// Captures a record that is merged into `key`, if that is this key. Returns `false` if too
    /// much has been captured.
    fn capture_change(&mut self, hash: u64, key: &[u8], write: impl FnOnce(&mut BytesMut)) -> bool {
        if hash == self.hash && key == self.key {
            write(&mut self.records);
            self.ends.push(self.records.len());
        }
        self.records.len() <= self.size_max
    }

    fn records(&self) -> impl Iterator<Item = &[u8]> {
        let mut start = 0;
        self.ends.iter().map(move |&end| &self.records[std::mem::replace(&mut start, end)..end])
    }
}

/// Captures a record if a rewrite is in progress.
#[inline]
pub(super) fn capture_change(
    rewrite: &mut Option<Box<ConcurrentRewrite>>,
    hash: u64,
    key: &[u8],
    write: impl FnOnce(&mut BytesMut),
) {
    if rewrite.as_mut().is_some_and(|captured| !captured.capture_change(hash, key, write)) {
        *rewrite = None;
    }
}

impl VnodeLog<'_> {
    /// Appends an earlier `state` of a key and its `changes` since. Returns the state's position.
    fn append_rewritten<'r>(
        self,
        state: &'r [u8],
        changes: impl Iterator<Item = &'r [u8]>,
    ) -> LogPosition {
        // In a group's log a transaction would open an entry, which only the leader's commands may.
        // One append is atomic there, since no seal can divide it.
        if let Some(log) = self.log().filter(|log| log.has_entries()) {
            return log.append_copy(self.vnode, |out| {
                let mut append = |kind, record: &[u8]| {
                    frame::append(out, kind, self.vnode, |out| out.extend_from_slice(record))
                };
                let size = append(FrameKind::State, state);
                changes.fold(size, |size, change| size + append(FrameKind::Join, change))
            });
        }
        let position = self.append_bytes(FrameKind::State, state);
        changes.for_each(|change| _ = self.append_bytes(FrameKind::Join, change));
        position
    }
}

impl VnodeState {
    /// Cancels the capture of a key's changes, because of one that cannot be captured.
    #[inline]
    pub(crate) fn cancel_capture(&mut self, hash: u64) {
        self.concurrent_rewrite.take_if(|captured| captured.hash == hash);
    }
}

impl VnodeWrite<'_> {
    /// Starts capturing the changes of `key`, and returns its entry, which is empty if it is
    /// missing.
    pub(super) fn begin_capture(&mut self, key: &[u8]) -> io::Result<Entry> {
        self.load_locked(key)?;
        self.capture(key, LogPosition::default(), UNTAKEN_SIZE_MAX);
        Ok(self.read().entry(key).unwrap_or_default())
    }

    fn capture(&mut self, key: &[u8], base: LogPosition, size_max: usize) {
        let (hash, key) = (self.seed().hash_key(key), key.to_vec());
        let (records, ends) = (BytesMut::new(), Vec::new());
        self.vnode.concurrent_rewrite =
            Some(Box::new(ConcurrentRewrite { hash, key, base, records, ends, size_max }));
    }

    /// Takes the records captured so far, each varint-prefixed. `None` if the capture is cancelled.
    pub(super) fn take_captured(&mut self) -> Option<Vec<u8>> {
        let (captured, mut taken) = (self.vnode.concurrent_rewrite.as_mut()?, Vec::new());
        captured.records().for_each(|record| taken.put_bytes(record));
        captured.records.clear();
        captured.ends.clear();
        Some(taken)
    }

    /// Captures the record of a Join frame that a group's leader has made.
    pub(crate) fn capture_join(&mut self, record: &[u8]) {
        if let (Some(_), Ok(key)) = (&self.vnode.concurrent_rewrite, decode_key(record)) {
            let write = |out: &mut BytesMut| out.extend_from_slice(record);
            capture_change(
                &mut self.vnode.concurrent_rewrite,
                self.store.seed().hash_key(key),
                key,
                write,
            );
        }
    }

    /// Snapshots a large collection so that its State frame can be built off-lock. `None` if the
    /// key is not a hot large collection, or exceeds the maximum frame size.
    pub(crate) fn begin_off_lock_state(&mut self, key: &[u8]) -> Option<Entry> {
        let hash = self.seed().hash_key(key);
        let block = self.find(hash, key).filter(|block| fits_frame(block))?;
        let (entry, base) = (block.large_ref()?.clone(), block.position()?);
        self.capture(key, base, entry.size());
        Some(entry)
    }

    /// Appends the State frame `record` and the changes captured since, and returns their size.
    /// `None`, having done nothing, if the key was replaced or removed meanwhile.
    pub(crate) fn finish_off_lock_state(&mut self, record: &[u8]) -> Option<usize> {
        let captured = self.vnode.concurrent_rewrite.take()?;
        let (hash, journal) = (captured.hash, self.journal);
        let block = self.table.find_to_move(hash, &captured.key)?;
        if block.is_cold() || block.position() != Some(captured.base) {
            return None;
        }
        let position = journal.append_rewritten(record, captured.records());
        match captured.ends.is_empty() {
            true => block.record_state_frame(position),
            false => block.record_delta_frame(position),
        }
        Some(record.len() + captured.records.len())
    }
}
