//! What one block adds to its vnode's sums.

use crate::base::hash::{Digest, HashSeed};
use crate::base::time::{Dot, UnixMs};
use crate::ring::database::{Database, cleared_by};
use crate::storage::log::frame::HEADER_SIZE;
use crate::value::entry::Entry;
use crate::value::plain::Plain;
use crate::value::record::{encoded_size, plain_size};

use super::block::{Block, ColdEntry, Form};
use super::footprint::Footprint;

/// What a block adds to its vnode's sums.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(in crate::storage) struct Weight {
    /// What stands in the tree for it.
    pub(in crate::storage) digest: Digest,
    /// Whether it holds a value, expired or not.
    pub(super) live: bool,
    /// The key's database.
    pub(super) database: Database,
    /// When its value expires.
    pub(super) expire_at: Option<UnixMs>,
    /// When the first field of its hash expires, or a little earlier.
    pub(super) field_end: Option<UnixMs>,
    /// What it takes of memory.
    pub(in crate::storage) size: Footprint,
    /// Bytes of a frame that holds its whole state.
    pub(in crate::storage) stored: usize,
    /// Whether its value is in the log only.
    pub(super) cold: bool,
    /// Whether a floor will leave less of it.
    pub(super) has_history: bool,
    /// Who wrote it.
    pub(super) written: Written,
}

/// The last writes that are known of a key, by each of its authors.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::storage) enum Written {
    Never,
    By(Dot),
    ByTwo(Dot, Dot),
    /// By more, or by whom only the disk knows.
    BySome,
}

impl Written {
    fn of(entry: &Entry) -> Written {
        let marks = entry.context().vector().iter().chain(entry.context().cloud());
        marks.map(|mark| mark.dot).fold(Written::Never, |written, dot| match written {
            Written::Never => Written::By(dot),
            Written::By(one) if one.actor == dot.actor => Written::By(one.max(dot)),
            Written::By(one) => Written::ByTwo(one, dot),
            Written::ByTwo(one, other) if one.actor == dot.actor => {
                Written::ByTwo(one.max(dot), other)
            }
            Written::ByTwo(one, other) if other.actor == dot.actor => {
                Written::ByTwo(one, other.max(dot))
            }
            Written::ByTwo(..) | Written::BySome => Written::BySome,
        })
    }
}

impl Weight {
    /// When the first of what it holds ends.
    pub(super) fn first_end(&self) -> Option<UnixMs> {
        first_of(self.expire_at, self.field_end)
    }

    /// Of no block.
    pub(super) const NONE: Weight = Weight {
        digest: Digest::NONE,
        live: false,
        database: Database::FIRST,
        expire_at: None,
        field_end: None,
        size: Footprint { taken: 0, least: 0 },
        stored: 0,
        cold: false,
        has_history: false,
        written: Written::Never,
    };

    /// Of a plain string in `block`, whose value is stored in `len` bytes.
    pub(in crate::storage) fn of_plain(
        seed: HashSeed,
        hash: u64,
        key: &[u8],
        plain: &Plain<'_>,
        len: usize,
        block: &Block,
    ) -> Weight {
        let value = Weight::of_value(seed, hash, key, plain, len);
        Weight { size: block.footprint(), cold: block.is_cold(), ..value }
    }

    /// The same without what the block takes: for a value that is put over another in its place.
    #[inline]
    pub(super) fn of_value(
        seed: HashSeed,
        hash: u64,
        key: &[u8],
        plain: &Plain<'_>,
        len: usize,
    ) -> Weight {
        Weight {
            digest: plain.digest(seed, hash),
            live: true,
            database: Database::of(key),
            expire_at: plain.expire_at,
            field_end: None,
            size: Footprint::default(),
            stored: HEADER_SIZE + plain_size(key.len(), plain, len),
            cold: false,
            has_history: cleared_by(key).is_some(),
            written: Written::By(plain.dot),
        }
    }

    /// Of an entry in `block`, which is encoded in `len` bytes.
    pub(super) fn of_entry(
        seed: HashSeed,
        hash: u64,
        key: &[u8],
        entry: &Entry,
        len: usize,
        block: &Block,
    ) -> Weight {
        // At the epoch nothing has expired yet: whether there is a value at all.
        let visible = entry.visible(UnixMs(0));
        Weight {
            digest: entry.digest(seed, hash),
            live: visible.is_some(),
            database: Database::of(key),
            expire_at: visible.and_then(|(_, expire_at)| expire_at),
            field_end: entry.first_field_end(),
            size: block.footprint(),
            stored: HEADER_SIZE + encoded_size(key.len(), len),
            cold: false,
            has_history: entry.has_history() || cleared_by(key).is_some(),
            written: Written::of(entry),
        }
    }

    /// Of an entry in a large `block`.
    pub(super) fn of_large(
        seed: HashSeed,
        hash: u64,
        key: &[u8],
        entry: &Entry,
        block: &Block,
    ) -> Weight {
        Weight::of_entry(seed, hash, key, entry, entry.size(), block)
    }

    fn of_cold_entry(key: &[u8], entry: &ColdEntry, block: &Block) -> Weight {
        Weight {
            digest: entry.digest,
            live: entry.shown,
            database: Database::of(key),
            expire_at: entry.expire_at,
            field_end: entry.field_end(),
            size: block.footprint(),
            stored: HEADER_SIZE + encoded_size(key.len(), entry.len),
            cold: true,
            has_history: !entry.alive || cleared_by(key).is_some(),
            written: Written::BySome,
        }
    }

    /// Of `block`, whose key has this hash.
    pub(in crate::storage) fn of(seed: HashSeed, hash: u64, block: &Block) -> Weight {
        let key = block.key();
        match block.form() {
            Form::Plain(plain) => {
                Weight::of_plain(seed, hash, key, &plain, plain.value.bytes.len(), block)
            }
            Form::ColdPlain(cold) => {
                Weight::of_plain(seed, hash, key, &cold.plain, cold.len, block)
            }
            Form::Entry(bytes) => {
                Weight::of_entry(seed, hash, key, &decoded(bytes), bytes.len(), block)
            }
            Form::Large(entry) => Weight::of_large(seed, hash, key, entry, block),
            Form::ColdEntry(entry) => Weight::of_cold_entry(key, &entry, block),
        }
    }
}

/// The earlier of two ends, where there are any.
pub(super) fn first_of(one: Option<UnixMs>, other: Option<UnixMs>) -> Option<UnixMs> {
    one.into_iter().chain(other).min()
}

/// Memory is only damaged by a bug or a bad chip; going on would spread it.
pub(super) fn decoded(bytes: &[u8]) -> Entry {
    Entry::decode(bytes).expect("a stored entry decodes")
}
