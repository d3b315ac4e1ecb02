//! Reads of one vnode, under its lock.
//!
//! Invariant: a cold key behaves like a hot one wherever its value is not needed: its digests,
//! expiry, length and existence are in memory. Where the value is needed, the key is recorded as
//! missing and the result must be discarded.

use std::ops::Range;
use std::sync::Arc;

use bytes::BytesMut;
use smallvec::SmallVec;

use super::overflow::fetch::{fetch_locked, read_cached};
use super::overflow::hashes_of_prefixes;
use crate::log::frame::STATE_SIZE_MAX;
use kvorum_base::hash::{Digest, HashSeed};
use kvorum_base::id::{Actor, NodeId};
use kvorum_base::limits::{CHECK_RECORD_SIZE_MAX, RECORD_SIZE_MAX};
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_base::unlikely;
use kvorum_base::wire::Cursor;
use kvorum_causality::context::CausalContext;
use kvorum_causality::context::VersionVector;
use kvorum_causality::summary::{EntrySummary, ObservedEntry};
use kvorum_value::compressed::PackedBytes;
use kvorum_value::context_token::TokenSigner;
use kvorum_value::document::OpenDocument;
use kvorum_value::encoded_view::view_encoded;
use kvorum_value::entry::Entry;
use kvorum_value::packed_entry::PackedEntry;
use kvorum_value::record::{encode_entry, encode_entry_bytes, encode_plain};
use kvorum_value::view::{AccessInfo, ColdMisses, KeyReader, KeyView, ViewValue};

use super::Store;
use super::access_table::AccessTable;
use super::accounting::{BlockStats, decoded, earliest};
use super::block::{Block, Encoding};
use super::cold_read::{ColdRecord, Tier};
use super::table::TableRef;

/// The rows of the overflow among which a random key is chosen.
const SAMPLED_ROWS: usize = 16;

/// Read access to one vnode, under its lock.
pub struct VnodeRead<'a> {
    pub(crate) table: TableRef<'a>,
    pub(crate) seed: HashSeed,
    pub(super) store: &'a Store,
    pub(super) now: UnixMs,
    /// Whether accesses are recorded for the CLOCK sweep in `cooling`.
    pub(super) tracks_access: bool,
    pub(super) accesses: &'a AccessTable,
    pub(super) missing: &'a ColdMisses,
}

impl KeyReader for VnodeRead<'_> {
    fn view(&self, key: &[u8]) -> Option<KeyView<'_>> {
        self.lookup(key)
    }

    fn memory(&self, key: &[u8]) -> Option<usize> {
        self.view(key)?;
        let block = self.find(self.seed.hash_key(key), key)?;
        Some(block.large_ref().map_or(memory_of(block), Entry::memory_with_pages))
    }

    fn access_info(&self, key: &[u8]) -> Option<AccessInfo> {
        let hash = self.seed.hash_key(key);
        let block = self.find(hash, key)?;
        self.view_of(block)?;
        if !self.tracks_access {
            return Some(AccessInfo::Untracked);
        }
        let used = self.accesses.use_of(hash, self.now);
        Some(AccessInfo::Tracked {
            used_at: used.last.max(last_written(block).ms()),
            frequency: used.frequency,
        })
    }

    fn history(&self, key: &[u8]) -> Option<Entry> {
        let hash = self.seed.hash_key(key);
        if let Some(block) = self.find(hash, key) {
            self.record_access(block, hash);
        }
        self.entry(key)
    }

    fn open_document(&self, key: &[u8], dot: Dot, stored: PackedBytes<'_>) -> Arc<OpenDocument> {
        self.store.open_value((key, self.now), (dot, stored), OpenDocument::new)
    }

    fn open_string(&self, key: &[u8], stored: PackedBytes<'_>) -> Option<Arc<OpenDocument>> {
        let dot = match self.find(self.seed.hash_key(key), key)?.encoding() {
            Encoding::Plain(plain) => plain.dot,
            Encoding::Entry(bytes) => decoded(bytes).only_string_dot()?,
            Encoding::Large(entry) => entry.only_string_dot()?,
            Encoding::ColdPlain(_) | Encoding::ColdEntry(_) => return None,
        };
        Some(self.store.open_value((key, self.now), (dot, stored), OpenDocument::without_index))
    }

    fn version_vector(&self, key: &[u8]) -> VersionVector {
        let Some(block) = self.find(self.seed.hash_key(key), key) else {
            return VersionVector::new();
        };
        match block.encoding() {
            Encoding::Large(entry) => entry.context().vector_dots(),
            _ => context_of(block).map(|context| context.vector_dots()).unwrap_or_default(),
        }
    }

    fn token_signer(&self) -> TokenSigner {
        *self.store.token_signer()
    }

    fn node_of(&self, actor: Actor) -> NodeId {
        self.store.node_of(actor)
    }
}

impl<'a> VnodeRead<'a> {
    pub(crate) fn find(&self, hash: u64, key: &[u8]) -> Option<&'a Block> {
        self.table.find(hash, key)
    }

    /// Fast path for GET: the string of `key`, or `Some(None)` if there is none. `None` unless
    /// the key is missing or an uncompressed plain string. An answer counts as an access.
    #[inline]
    pub fn plain_string(&self, key: &[u8]) -> Option<Option<&'a [u8]>> {
        let hash = self.seed.hash_key(key);
        let Some(block) = self.find(hash, key) else { return Some(None) };
        match block.encoding() {
            Encoding::Plain(plain) if !plain.value.lz4 => {
                self.record_access(block, hash);
                Some(plain.is_visible(self.now).then_some(plain.value.bytes))
            }
            _ => None,
        }
    }

    /// A command's view of a key. This counts as an access.
    pub(super) fn lookup(&self, key: &[u8]) -> Option<KeyView<'a>> {
        let hash = self.seed.hash_key(key);
        let block = self.find(hash, key)?;
        self.record_access(block, hash);
        self.checked_view_of(block)
    }

    #[inline]
    fn record_access(&self, block: &Block, hash: u64) {
        if self.tracks_access {
            block.visit();
            if self.accesses.record(hash, self.now) {
                self.store.unreported_reads.record(self.table.vnode(), hash);
            }
        }
    }

    /// A command's view of a block. For a cold hash with expired fields, only the value can tell
    /// whether anything is left.
    pub(super) fn checked_view_of(&self, block: &'a Block) -> Option<KeyView<'a>> {
        if unlikely!(block.is_cold()) && field_expiry_of(block).is_some_and(|at| at <= self.now) {
            self.missing.record(block.key());
            return None;
        }
        self.view_of(block)
    }

    pub(super) fn view_of(&self, block: &'a Block) -> Option<KeyView<'a>> {
        if let Some(entry) = block.large_ref() {
            return entry.view(self.now);
        }
        match block.packed() {
            Some((bytes, _)) => PackedEntry::new(bytes).view(self.now),
            None => self.view_of_unpacked(block),
        }
    }

    #[inline(never)] // Common requests skip it.
    fn view_of_unpacked(&self, block: &'a Block) -> Option<KeyView<'a>> {
        let memory = memory_of(block);
        let cold = |raw_len: u32| ViewValue::Cold {
            raw_len: raw_len as usize,
            key: block.key(),
            missing: self.missing,
        };
        match block.encoding() {
            Encoding::Plain(plain) => plain.view(self.now).map(|view| KeyView { memory, ..view }),
            Encoding::ColdPlain(stub) => stub.plain.view(self.now).map(|view| KeyView {
                memory,
                value: cold(stub.plain.value.raw_len),
                ..view
            }),
            Encoding::Entry(bytes) => {
                view_encoded(bytes, self.now).map(|view| KeyView { memory, ..view })
            }
            Encoding::Large(entry) => entry.view(self.now),
            Encoding::ColdEntry(stub) => {
                let visible = stub.visible && stub.expire_at.is_none_or(|at| at > self.now);
                visible.then(|| KeyView {
                    kind: stub.kind,
                    expire_at: stub.expire_at,
                    memory,
                    value: cold(stub.raw_len),
                })
            }
        }
    }

    /// Takes the list of keys whose values were requested but are not in memory.
    pub fn missing(&self) -> SmallVec<Vec<u8>, 1> {
        self.missing.take()
    }

    /// The full local state of `key`, including tombstones and expired values. For a cold key,
    /// records it as missing and returns `None`.
    pub fn entry(&self, key: &[u8]) -> Option<Entry> {
        match self.find(self.seed.hash_key(key), key)?.encoding() {
            Encoding::Plain(plain) => Some(Entry::from_plain(&plain)),
            Encoding::Entry(bytes) => Some(decoded(bytes)),
            Encoding::Large(entry) => Some(entry.clone()),
            Encoding::ColdPlain(_) | Encoding::ColdEntry(_) => {
                self.missing.record(key);
                None
            }
        }
    }

    /// The same for a comparison of dots: a plain string has no value, so it need not be loaded,
    /// and a key that is not stored has an empty entry.
    pub fn outline(&self, key: &[u8]) -> Entry {
        let mut entry = match self.find(self.seed.hash_key(key), key).map(Block::encoding) {
            Some(Encoding::Plain(plain)) => Entry::outline_of(&plain),
            Some(Encoding::ColdPlain(stub)) => Entry::outline_of(&stub.plain),
            Some(_) => self.entry(key).unwrap_or_default(),
            None => Entry::new(),
        };
        entry.set_seed(self.seed);
        entry
    }

    /// The digest of the full local state of `key`, including its causal history.
    pub fn state_digest(&self, key: &[u8]) -> Digest {
        let hash = self.seed.hash_key(key);
        self.find(hash, key).map_or(Digest::NONE, |block| state_digest(self.seed, hash, block))
    }

    /// The state digest of `key`, and also its causal context if its record is in memory and has
    /// more than [`CHECK_RECORD_SIZE_MAX`] bytes.
    pub fn read_summary(&self, key: &[u8]) -> ObservedEntry {
        let hash = self.seed.hash_key(key);
        let Some(block) = self.find(hash, key) else { return ObservedEntry::default() };
        let digest = state_digest(self.seed, hash, block);
        let is_long = match block.encoding() {
            Encoding::Plain(plain) => plain.value.bytes.len() > CHECK_RECORD_SIZE_MAX,
            Encoding::Entry(bytes) => bytes.len() > CHECK_RECORD_SIZE_MAX,
            Encoding::Large(entry) => entry.size() > CHECK_RECORD_SIZE_MAX,
            Encoding::ColdPlain(_) | Encoding::ColdEntry(_) => false,
        };
        let summary = if is_long { summary_of(block, digest) } else { None };
        ObservedEntry { digest, summary: summary.map(Box::new) }
    }

    /// The causal context of `key`; `None` if it is missing, or only on disk.
    pub fn context(&self, key: &[u8]) -> Option<CausalContext> {
        context_of(self.find(self.seed.hash_key(key), key)?)
    }

    /// The state digest and causal context of `key`; `None` if the context is only on disk.
    pub fn causal_summary(&self, key: &[u8]) -> Option<EntrySummary> {
        let hash = self.seed.hash_key(key);
        let Some(block) = self.find(hash, key) else { return Some(EntrySummary::absent()) };
        summary_of(block, state_digest(self.seed, hash, block))
    }

    /// Whether the full state of `key` fits in one record.
    pub fn fits_record(&self, key: &[u8]) -> bool {
        let large = self.find(self.seed.hash_key(key), key).and_then(Block::large_ref);
        large.is_none_or(|entry| entry.size() <= RECORD_SIZE_MAX)
    }

    /// Appends the record of the full local state of `key`. Returns `false` if the key is unknown,
    /// or if it is cold, in which case it is recorded as missing.
    pub fn record(&self, key: &[u8], out: &mut BytesMut) -> bool {
        let Some(block) = self.find(self.seed.hash_key(key), key) else { return false };
        let hot = record_of(block, out);
        if !hot {
            self.missing.record(key);
        }
        hot
    }

    /// Visits the visible keys whose hash has its upper 16 bits in `prefixes`, in no particular
    /// order.
    pub fn scan(&self, prefixes: Range<u32>, mut visit: impl FnMut(&[u8], &KeyView<'_>)) {
        let tags = prefixes.start >> 8..=prefixes.end.saturating_sub(1) >> 8;
        let whole = prefixes.start & 0xFF == 0 && prefixes.end & 0xFF == 0;
        let wanted = |tag| tags.contains(&u32::from(tag));
        self.table.visit_blocks_near(hashes_of_prefixes(prefixes.clone()), wanted, |block| {
            if (whole || prefixes.contains(&((self.seed.hash_key(block.key()) >> 48) as u32)))
                && let Some(view) = self.view_of(block)
            {
                visit(block.key(), &view);
            }
        });
    }

    /// The key at a random place of the table or the overflow, if there is a visible one.
    pub fn key_at_random(&self, random: &mut fastrand::Rng) -> Option<Vec<u8>> {
        let (buckets, overflow) = (self.table.buckets(), self.table.overflow());
        let at = random.usize(..=(buckets + overflow.map_or(0, |it| it.len())).checked_sub(1)?);
        let name = |block: &Block| self.view_of(block).map(|_| block.key().to_vec());
        if at < buckets {
            return name(self.table.block_in(at)?);
        }
        let near = overflow?.sample(SAMPLED_ROWS, random);
        name(random.choice(&near)?)
    }

    /// Visits the records of all keys, including tombstones, in the `wanted` Merkle buckets. Cold
    /// records are returned instead of visited: see [`Store::fetch`].
    ///
    /// [`Store::fetch`]: super::Store::fetch
    pub fn records(
        &self,
        wanted: impl Fn(u8) -> bool,
        mut visit: impl FnMut(&[u8], &[u8]),
    ) -> Vec<ColdRecord> {
        let mut out = BytesMut::new();
        let mut cold = Vec::new();
        self.table.visit_blocks(wanted, |block| {
            out.clear();
            if record_of(block, &mut out) {
                visit(block.key(), &out);
            } else {
                cold.extend(ColdRecord::of(block));
            }
        });
        cold
    }

    /// Visits the key, hash, state digest and approximate frame size of every block whose hash
    /// starts with one of `tags`.
    pub fn states(&self, tags: Range<u16>, mut visit: impl FnMut(&[u8], u64, Digest, usize)) {
        let wanted = |tag| tags.contains(&u16::from(tag));
        self.table.visit_blocks(wanted, |block| {
            let hash = self.seed.hash_key(block.key());
            let stored = BlockStats::of(self.seed, hash, block).stored;
            visit(block.key(), hash, state_digest(self.seed, hash, block), stored);
        });
    }

    /// Where the value of `key` is. If only the disk can tell, it counts as cold.
    pub fn tier(&self, key: &[u8]) -> Tier {
        let hash = self.seed.hash_key(key);
        if fetch_locked(self.table, (hash, key), &read_cached).is_err() {
            return Tier::Cold;
        }
        match self.find(hash, key) {
            None => Tier::None,
            Some(block) if block.is_cold() => Tier::Cold,
            Some(block) => Tier::Hot { visited: self.tracks_access && block.is_visited() },
        }
    }

    /// Every `wanted` key with a value, including expired ones.
    pub fn live_keys(&self, wanted: &dyn Fn(&[u8]) -> bool) -> Vec<Vec<u8>> {
        let mut keys = Vec::new();
        let live_key = |block: &Block| {
            (wanted(block.key()) && is_alive(&block.encoding())).then(|| block.key().to_vec())
        };
        self.table.visit_blocks(|_| true, |block| keys.extend(live_key(block)));
        keys
    }

    /// Number of stored keys, including tombstones.
    pub fn key_count(&self) -> usize {
        self.table.key_count()
    }
}

/// The memory of a block that is not large, with its table slot.
fn memory_of(block: &Block) -> usize {
    block.size() + size_of::<Block>()
}

/// The digest of a block's full state, including its causal history. `hash` is the key's hash.
pub(super) fn state_digest(seed: HashSeed, hash: u64, block: &Block) -> Digest {
    match block.encoding() {
        Encoding::Plain(plain) => plain.state_digest(seed, hash),
        Encoding::ColdPlain(stub) => stub.plain.state_digest(seed, hash),
        Encoding::Entry(bytes) => decoded(bytes).state_digest(seed, hash),
        Encoding::Large(entry) => entry.state_digest(seed, hash),
        Encoding::ColdEntry(stub) => stub.state_digest,
    }
}

/// A block's causal context; `None` if it is only on disk.
pub(super) fn context_of(block: &Block) -> Option<CausalContext> {
    match block.encoding() {
        Encoding::Plain(plain) => Some(CausalContext::up_to(plain.dot, plain.n)),
        Encoding::ColdPlain(stub) => Some(CausalContext::up_to(stub.plain.dot, stub.plain.n)),
        Encoding::Entry(bytes) => CausalContext::decode(&mut Cursor::new(bytes)).ok(),
        Encoding::Large(entry) => Some(entry.context().clone()),
        Encoding::ColdEntry(_) => None,
    }
}

/// The summary of a block whose state digest is `digest`; `None` if its context is only on disk.
fn summary_of(block: &Block, digest: Digest) -> Option<EntrySummary> {
    let oldest = match block.encoding() {
        Encoding::Entry(bytes) => decoded(bytes).oldest_version(),
        Encoding::Large(entry) => entry.oldest_version(),
        _ => last_written(block),
    };
    Some(EntrySummary { digest, context: context_of(block)?, oldest_version: Some(oldest) })
}

/// The highest timestamp of any write that a block knows of.
pub(super) fn last_written(block: &Block) -> Hlc {
    match block.encoding() {
        Encoding::Plain(plain) => plain.dot.hlc,
        Encoding::ColdPlain(stub) => stub.plain.dot.hlc,
        Encoding::Entry(bytes) => decoded(bytes).hlc_max(),
        Encoding::Large(entry) => entry.hlc_max(),
        Encoding::ColdEntry(stub) => stub.hlc_max,
    }
}

/// Whether it has any live value, visible or not.
pub(super) fn is_alive(encoding: &Encoding<'_>) -> bool {
    match encoding {
        Encoding::Plain(_) | Encoding::ColdPlain(_) => true,
        Encoding::Entry(bytes) => decoded(bytes).is_live(),
        Encoding::Large(entry) => entry.is_live(),
        Encoding::ColdEntry(stub) => stub.alive,
    }
}

/// The earliest expiry in a block: of its key, or of a field of its hash.
pub(super) fn first_expiry_of(block: &Block) -> Option<UnixMs> {
    earliest(expiry_of(&block.encoding()), field_expiry_of(block))
}

/// When the key expires.
fn expiry_of(encoding: &Encoding<'_>) -> Option<UnixMs> {
    match encoding {
        Encoding::Plain(plain) => plain.expire_at,
        Encoding::ColdPlain(stub) => stub.plain.expire_at,
        Encoding::Entry(bytes) => decoded(bytes).visible(UnixMs(0)).and_then(|(_, at)| at),
        Encoding::Large(entry) => entry.visible(UnixMs(0)).and_then(|(_, at)| at),
        Encoding::ColdEntry(stub) => stub.expire_at,
    }
}

/// When the first field of a block's hash expires; for a cold block, up to a second earlier.
fn field_expiry_of(block: &Block) -> Option<UnixMs> {
    match block.encoding() {
        Encoding::Entry(bytes) => decoded(bytes).first_field_expiry(),
        Encoding::Large(entry) => entry.first_field_expiry(),
        Encoding::ColdEntry(stub) => stub.field_expiry(),
        Encoding::Plain(_) | Encoding::ColdPlain(_) => None,
    }
}

/// Whether a block's full state can be logged. No command makes the siblings of a string too large
/// for a frame, but concurrent writes on several replicas can.
pub(crate) fn fits_frame(block: &Block) -> bool {
    block.large_ref().is_none_or(|entry| entry.largest_record_size() <= STATE_SIZE_MAX.get())
}

/// Appends the record of a block's full state. Returns `false` if the block is cold.
pub(crate) fn record_of(block: &Block, out: &mut BytesMut) -> bool {
    match block.encoding() {
        Encoding::Plain(plain) => encode_plain(out, block.key(), &plain),
        Encoding::Entry(bytes) => encode_entry_bytes(out, block.key(), bytes),
        Encoding::Large(entry) => encode_entry(out, block.key(), entry),
        Encoding::ColdPlain(_) | Encoding::ColdEntry(_) => return false,
    }
    true
}
