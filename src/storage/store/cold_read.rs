//! Cold reads: loads spilled values from the log back into memory.
//!
//! Reads block on the disk, so they are done without any lock. Meanwhile the key may change, or
//! compaction may move its frame. So a loaded record is only installed if, under the lock, the key
//! is still cold and the record matches its stub.

use std::io;
use std::sync::atomic::Ordering;

use super::disk_space::LoggedSize;
use super::overflow::fetch::{fetch_key, fetch_locked, read_blocking, read_cached};
use super::overflow::recall::recall;
use crate::log::frame::HEADER_SIZE;
use crate::log::position::LogPosition;
use kvorum_base::hash::HashSeed;
use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_value::entry::Entry;
use kvorum_value::record::{self, Record, encoded_size, plain_size};

use super::Store;
use super::accounting::BlockStats;
use super::block::{Block, Encoding};
use super::vnode_read::{VnodeRead, record_of};
use super::vnode_write::VnodeWrite;

/// Whether a read may block on the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadMode {
    /// Read only from the page cache.
    CachedOnly,
    /// Wait for the disk. Only for threads that may block.
    Blocking,
}

/// The result of loading a cold key.
#[derive(Debug)]
#[must_use]
pub enum LoadOutcome {
    /// The key is not cold, or no longer.
    Done,
    /// The read would block. Nothing was changed.
    WouldBlock,
    /// The value cannot be read. The key is still cold.
    Failed(io::Error),
}

/// Where a key's value is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tier {
    /// The key is not stored.
    None,
    /// In memory.
    Hot {
        /// Whether it was accessed since the CLOCK hand last passed.
        visited: bool,
    },
    /// Only in the log.
    Cold,
}

/// A reference to the record of a key that is only in the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ColdRecord {
    /// The key.
    pub key: Vec<u8>,
    /// Position of the record's State frame.
    pub(crate) position: LogPosition,
    /// Size of that frame in bytes.
    pub(crate) size: usize,
}

impl ColdRecord {
    /// The reference for a block, if it is cold.
    pub(crate) fn of(block: &Block) -> Option<ColdRecord> {
        let key = block.key();
        let size = match block.encoding() {
            Encoding::Plain(_) | Encoding::Entry(_) | Encoding::Large(_) => return None,
            Encoding::ColdPlain(stub) => plain_size(key.len(), &stub.plain, stub.len),
            Encoding::ColdEntry(stub) => encoded_size(key.len(), stub.len),
        };
        let position = block.position().expect("a cold key has a log position");
        Some(ColdRecord { key: key.to_vec(), position, size: HEADER_SIZE + size })
    }
}

/// Whether a loaded record matches the cold block.
pub(crate) enum LoadCheck {
    /// It matches, or the key is no longer cold.
    Done,
    /// The key has changed or moved: retry.
    Moved,
    /// The log has another record at that position.
    Mismatch,
}

fn mismatch_error() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the log has another record at that position")
}

impl Store {
    /// Reads the record of a cold key, and records damage. Blocks on disk I/O.
    pub(crate) fn read_record(&self, vnode: VnodeId, cold: &ColdRecord) -> io::Result<Vec<u8>> {
        let log = self.log().ok_or(io::ErrorKind::NotFound)?;
        let read = log.read(vnode, cold.position, cold.size).and_then(|payload| {
            let is_own = record::decode_key(&payload) == Ok(&cold.key);
            if is_own { Ok(payload) } else { Err(mismatch_error()) }
        });
        read.inspect_err(|why| {
            if why.kind() == io::ErrorKind::InvalidData {
                // In this order, so that the repair of the key knows of the segment.
                self.damage.record_segment(log.lane(vnode), cold.position.segment);
                self.damage.record_key(vnode, &cold.key);
            }
        })
    }

    /// Whether a read of `key` that has failed with `error` may be repeated, after a wait for its
    /// repair. The caller must hold no vnode's lock.
    pub(crate) fn wait_for_repair(&self, vnode: VnodeId, key: &[u8], error: &io::Error) -> bool {
        error.kind() == io::ErrorKind::InvalidData && self.damage.wait_for_copy(vnode, key)
    }

    /// Loads a cold key into memory. If it may block, it also waits for the repair of damage.
    pub fn load(&self, vnode: VnodeId, key: &[u8], now: UnixMs, mode: ReadMode) -> LoadOutcome {
        let mut missed = None;
        loop {
            match fetch_key(self, vnode, key, mode) {
                Ok(()) => {}
                Err(why) if why.kind() == io::ErrorKind::WouldBlock => {
                    return LoadOutcome::WouldBlock;
                }
                Err(why) => return LoadOutcome::Failed(why),
            }
            let cold = self.read(vnode, now, |keys| keys.cold_record(key));
            let (Some(cold), Some(log)) = (cold, self.log()) else { return LoadOutcome::Done };
            let read = match mode {
                ReadMode::CachedOnly => log.read_if_cached(vnode, cold.position, cold.size),
                ReadMode::Blocking => self.read_record(vnode, &cold).map(Some),
            };
            match read {
                Ok(None) => return LoadOutcome::WouldBlock,
                Ok(Some(payload)) => {
                    match self.write(vnode, now, |keys| keys.install_loaded(&cold, &payload)) {
                        LoadCheck::Done => return LoadOutcome::Done,
                        LoadCheck::Moved => {}
                        LoadCheck::Mismatch => return LoadOutcome::Failed(mismatch_error()),
                    }
                }
                Err(error) if missed == Some(cold.position) => return LoadOutcome::Failed(error),
                // The key has moved meanwhile, or else the retry fails too.
                Err(error)
                    if error.kind() == io::ErrorKind::NotFound
                        || mode == ReadMode::Blocking
                            && self.wait_for_repair(vnode, key, &error) =>
                {
                    missed = Some(cold.position);
                }
                Err(error) => return LoadOutcome::Failed(error),
            }
        }
    }

    /// The full state of a key, which is loaded if it is cold. Blocks on disk I/O.
    ///
    /// # Errors
    /// The value cannot be read.
    pub fn load_entry(&self, vnode: VnodeId, key: &[u8], now: UnixMs) -> io::Result<Option<Entry>> {
        loop {
            if let LoadOutcome::Failed(why) = self.load(vnode, key, now, ReadMode::Blocking) {
                return Err(why);
            }
            let hot = self
                .read(vnode, now, |keys| keys.cold_record(key).is_none().then(|| keys.entry(key)));
            if let Some(entry) = hot {
                return Ok(entry);
            }
        }
    }

    /// Reads the record of a key that was cold when it was listed, without making it hot. Blocks on
    /// disk I/O.
    ///
    /// # Errors
    /// A disk error; `NotFound` if the key is no longer stored; `InvalidData` for corruption.
    pub fn fetch(&self, vnode: VnodeId, cold: &ColdRecord) -> io::Result<Vec<u8>> {
        let mut cold = cold.clone();
        loop {
            let error = match self.read_record(vnode, &cold) {
                Ok(payload) => return Ok(payload),
                Err(error) => error,
            };
            if error.kind() != io::ErrorKind::NotFound
                && !self.wait_for_repair(vnode, &cold.key, &error)
            {
                return Err(error);
            }
            let mut hot = bytes::BytesMut::new();
            let again = self.read(vnode, UnixMs(0), |keys| {
                let block = keys.find(self.seed().hash_key(&cold.key), &cold.key)?;
                record_of(block, &mut hot);
                ColdRecord::of(block)
            });
            match again {
                None if !hot.is_empty() => return Ok(hot.to_vec()),
                Some(moved) if moved.position != cold.position => cold = moved,
                Some(_) => return Err(error),
                None => return Err(io::ErrorKind::NotFound.into()),
            }
        }
    }
}

impl VnodeRead<'_> {
    /// The bytes that loading `key` reads; `None` unless it is cold.
    pub fn cold_size(&self, key: &[u8]) -> Option<usize> {
        self.cold_record(key).map(|cold| cold.size)
    }

    /// The same, but `None` instead of waiting for the disk.
    pub fn known_cold_size(&self, key: &[u8]) -> Option<usize> {
        fetch_locked(self.table, (self.seed.hash_key(key), key), &read_cached).ok()?;
        self.cold_size(key)
    }

    /// [`Self::logged_size`], but `None` instead of waiting for the disk.
    pub fn known_logged_size(&self, key: &[u8]) -> Option<LoggedSize> {
        fetch_locked(self.table, (self.seed.hash_key(key), key), &read_cached).ok()?;
        self.logged_size(key)
    }

    fn cold_record(&self, key: &[u8]) -> Option<ColdRecord> {
        ColdRecord::of(self.find(self.seed.hash_key(key), key)?)
    }
}

/// Builds the block for an entry, in the encoding that suits its size. For `base` and `no_deltas`,
/// see [`Block::entry`].
pub(super) fn block_of(
    seed: HashSeed,
    hash: u64,
    key: &[u8],
    mut entry: Entry,
    base: LogPosition,
    no_deltas: bool,
) -> Block {
    if entry.is_large() {
        entry.set_seed(seed);
        entry.cache_digest(seed, hash);
        return Block::large(hash, key, Box::new(entry), base, no_deltas);
    }
    let mut encoded = Vec::new();
    entry.encode(&mut encoded);
    Block::entry(hash, key, &encoded, base, no_deltas).with_packed(entry.is_packable())
}

impl VnodeWrite<'_> {
    /// Whether the record of a cold key is readable. Blocks on disk I/O, and leaves the key cold.
    pub(super) fn can_load(&self, key: &[u8]) -> bool {
        let cold = self.read().cold_record(key);
        cold.is_none_or(|cold| self.store.read_record(self.journal.vnode, &cold).is_ok())
    }

    /// Loads a cold key, blocking on disk I/O while holding the vnode's lock.
    ///
    /// # Errors
    /// The value cannot be read. The key is still cold.
    pub fn load_locked(&mut self, key: &[u8]) -> io::Result<()> {
        fetch_locked(self.table.read(), (self.seed().hash_key(key), key), &read_blocking)?;
        let Some(cold) = self.read().cold_record(key) else { return Ok(()) };
        let payload = self.store.read_record(self.journal.vnode, &cold)?;
        match self.install_loaded(&cold, &payload) {
            LoadCheck::Done => Ok(()),
            _ => Err(mismatch_error()),
        }
    }

    pub(crate) fn install_loaded(&mut self, cold: &ColdRecord, payload: &[u8]) -> LoadCheck {
        let (key, seed) = (&cold.key[..], self.seed());
        let hash = seed.hash_key(key);
        recall(&mut self.table, (self.vnode, self.store), hash, key);
        let found = self.table.find_to_move(hash, key);
        let Some(block) = found.filter(|block| block.is_cold()) else {
            return LoadCheck::Done;
        };
        let position = block.position().expect("a cold key has a log position");
        let loaded = match (block.encoding(), record::decode_with_seed(payload, seed)) {
            (Encoding::ColdPlain(stub), Ok((named, Record::Plain(plain))))
                if named == key
                    && plain.dot == stub.plain.dot
                    && plain.value.bytes.len() == stub.len =>
            {
                Block::plain(hash, key, &plain, Some(position))
            }
            (Encoding::ColdEntry(stub), Ok((named, Record::FullState(entry))))
                if named == key && entry.state_digest(seed, hash) == stub.state_digest =>
            {
                block_of(seed, hash, key, entry, position, true)
            }
            _ if position != cold.position => return LoadCheck::Moved,
            _ => return LoadCheck::Mismatch,
        };
        let (cold, hot) = (block.footprint(), loaded.footprint());
        if let Encoding::Large(_) = loaded.encoding() {
            let old = BlockStats::of(seed, hash, block).stored;
            self.vnode.resize_stored(old, BlockStats::of(seed, hash, &loaded).stored);
        }
        *block = loaded.mark_just_loaded();
        self.resize_blocks(cold, hot);
        self.vnode.record_tier_change(false);
        self.store.sweep.loaded.fetch_add(1, Ordering::Relaxed);
        LoadCheck::Done
    }
}
