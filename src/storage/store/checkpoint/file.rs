//! The file of a checkpoint: a sequence of records.
//!
//! ```text
//! file     Format │ vnode 0 │ vnode 1 │ … │ Manifest
//! vnode    Begin │ Blocks, Large, Part, Filters … │ Changed │ the same again … │ State
//! record   length u32 │ its complement u32 │ kind u8 │ payload │ CRC-32 u32
//! ```
//!
//! Each checksum continues that of the record before, so no record can be missing or out of place.

use std::io;
use std::sync::Arc;

use kvorum_base::threshold::Threshold;
use kvorum_base::wire::{Cursor, WireWrite};

use crate::log::Log;
use crate::log::disk::DiskFile;

/// Its name in the directory of the log.
pub(crate) const NAME: &str = "checkpoint";

/// Raise it with any change of these records, of a block's image, of a row or of a digest. A start
/// that finds another number replays the whole log.
const FORMAT: u32 = 1;
const MAGIC: &[u8] = b"KVORUMCP";

const HEAD_SIZE: usize = 9;
const CHECKSUM_SIZE: usize = 4;

/// Bytes that are written at once.
const WRITE_SIZE: Threshold = Threshold { product: 256 << 10, tests: 8 << 10 };

/// Bytes between two fsyncs. One long fsync would delay those of the log.
const SYNC_SIZE: u64 = 16 << 20;

/// The kind of a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RecordKind {
    /// The magic bytes, and the format number in the machine's byte order, which images have too.
    Format,
    /// A vnode's clock and its number of resident keys.
    Begin,
    /// Images of blocks, each varint-prefixed.
    Blocks,
    /// The log position of a large entry, whether no delta follows it, and its record.
    Large,
    /// The same with one part of its state.
    Part,
    /// Filters of runs.
    Filters,
    /// The keys whose blocks so far are outdated.
    Changed,
    /// The vnode's counters, Merkle tree, markers and the index of its overflow.
    State,
    /// What a start must check.
    Manifest,
}

impl RecordKind {
    fn from_code(code: u8) -> Option<RecordKind> {
        use RecordKind::{Begin, Blocks, Changed, Filters, Format, Large, Manifest, Part, State};
        let all = [Format, Begin, Blocks, Large, Part, Filters, Changed, State, Manifest];
        all.get(usize::from(code)).copied()
    }
}

fn format_payload() -> Vec<u8> {
    [MAGIC, &FORMAT.to_ne_bytes()].concat()
}

fn continue_checksum(before: u32, head: &[u8], payload: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(before);
    hasher.update(head);
    hasher.update(payload);
    hasher.finalize()
}

/// Writes a checkpoint.
pub(crate) struct CheckpointWriter<'a> {
    /// The log whose space it must leave alone.
    log: &'a Log,
    file: Arc<dyn DiskFile>,
    buffer: Vec<u8>,
    written: u64,
    synced: u64,
    checksum: u32,
}

impl<'a> CheckpointWriter<'a> {
    pub(crate) fn new(file: Arc<dyn DiskFile>, log: &'a Log) -> io::Result<Self> {
        let buffer = Vec::new();
        let mut writer = CheckpointWriter { log, file, buffer, written: 0, synced: 0, checksum: 0 };
        writer.append(RecordKind::Format, &format_payload())?;
        Ok(writer)
    }

    /// Appends a record, unless it is empty.
    pub(crate) fn append(&mut self, kind: RecordKind, payload: &[u8]) -> io::Result<()> {
        if payload.is_empty() {
            return Ok(());
        }
        let len = u32::try_from(payload.len()).map_err(io::Error::other)?;
        let start = self.buffer.len();
        self.buffer.put_u32(len);
        self.buffer.put_u32(!len);
        self.buffer.put_u8(kind as u8);
        self.checksum = continue_checksum(self.checksum, &self.buffer[start..], payload);
        if payload.len() >= WRITE_SIZE.get() {
            self.flush()?;
            self.write(payload)?;
        } else {
            self.buffer.put(payload);
        }
        self.buffer.put_u32(self.checksum);
        if self.buffer.len() >= WRITE_SIZE.get() { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> io::Result<()> {
        let mut buffer = std::mem::take(&mut self.buffer);
        self.write(&buffer)?;
        buffer.clear();
        self.buffer = buffer;
        Ok(())
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.log.lacks_space() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.file.write_at(self.written, bytes)?;
        self.written += bytes.len() as u64;
        if self.written - self.synced >= SYNC_SIZE {
            self.file.sync()?;
            self.synced = self.written;
        }
        Ok(())
    }

    /// Makes the file durable, and returns its size.
    pub(crate) fn finish(mut self) -> io::Result<u64> {
        self.flush()?;
        self.file.sync()?;
        Ok(self.written)
    }
}

/// Reads the records of a checkpoint in order, and verifies each.
pub(crate) struct CheckpointReader {
    file: Arc<dyn DiskFile>,
    /// The bytes that have been read.
    pub(crate) offset: u64,
    buffer: Vec<u8>,
    checksum: u32,
}

impl CheckpointReader {
    pub(crate) fn new(file: Arc<dyn DiskFile>) -> io::Result<CheckpointReader> {
        let mut reader = CheckpointReader { file, offset: 0, buffer: Vec::new(), checksum: 0 };
        match reader.next_record()? == (RecordKind::Format, &format_payload()) {
            true => Ok(reader),
            false => Err(io::Error::other("another release or kind of machine has written it")),
        }
    }

    /// The kind and payload of the next record.
    pub(crate) fn next_record(&mut self) -> io::Result<(RecordKind, &[u8])> {
        let (offset, mut head) = (self.offset, [0; HEAD_SIZE]);
        let damage = || io::Error::other(format!("it is damaged or ends at offset {offset}"));
        self.file.read_at(offset, &mut head)?;
        let mut fields = Cursor::new(&head);
        let (Ok(len), Ok(complement), Ok(code)) = (fields.u32(), fields.u32(), fields.u8()) else {
            return Err(damage());
        };
        let kind = RecordKind::from_code(code).filter(|_| len == !complement).ok_or_else(damage)?;
        self.buffer.resize(len as usize + CHECKSUM_SIZE, 0);
        let read = self.file.read_at(offset + HEAD_SIZE as u64, &mut self.buffer)?;
        let (payload, stored) = self.buffer.split_at(len as usize);
        self.checksum = continue_checksum(self.checksum, &head, payload);
        if read < self.buffer.len() || Cursor::new(stored).u32() != Ok(self.checksum) {
            return Err(damage());
        }
        self.offset += (HEAD_SIZE + read) as u64;
        Ok((kind, payload))
    }
}
