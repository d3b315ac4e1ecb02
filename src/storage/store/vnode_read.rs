//! Reads of one vnode, whose lock is held.
//!
//! Invariant: a cold key answers as if it were hot wherever its value is not needed: its digests,
//! its end, its length and whether it is there are in memory. Where the value is needed the key is
//! noted as missing, and the answer is void.

use std::ops::Range;

use bytes::BytesMut;
use smallvec::SmallVec;

use crate::base::hash::{Digest, HashSeed};
use crate::base::limits::CHECK_RECORD_SIZE_MAX;
use crate::base::time::{Hlc, UnixMs};
use crate::storage::log::frame::STATE_SIZE_MAX;
use crate::value::entry::Entry;
use crate::value::record::{encode_encoded, encode_plain, encode_whole};
use crate::value::token::Seal;
use crate::value::view::{Body, Missing, Usage, View, Views};
use crate::version::context::Context;
use crate::version::known::{Known, Seen};

use super::block::{Block, Form};
use super::table::TableRef;
use super::uses::Uses;
use super::warming::{ColdRecord, Tier};
use super::weight::{Weight, decoded, first_of};

/// Reads of one vnode, whose lock is held.
pub struct VnodeRead<'a> {
    pub(in crate::storage) table: TableRef<'a>,
    pub(in crate::storage) seed: HashSeed,
    pub(super) seal: &'a Seal,
    pub(super) now: UnixMs,
    /// Whether looks are noted, for the hand of `cooling`.
    pub(super) visits: bool,
    pub(super) uses: &'a Uses,
    pub(super) missing: &'a Missing,
}

impl Views for VnodeRead<'_> {
    fn view(&self, key: &[u8]) -> Option<View<'_>> {
        self.look(key)
    }

    fn memory(&self, key: &[u8]) -> Option<usize> {
        let view = self.view(key)?;
        let block = self.find(self.seed.key(key), key)?;
        Some(block.large_ref().map_or(view.memory, Entry::memory))
    }

    fn usage(&self, key: &[u8]) -> Option<Usage> {
        let hash = self.seed.key(key);
        let block = self.find(hash, key)?;
        self.view_of(block)?;
        if !self.visits {
            return Some(Usage::Untracked);
        }
        Some(Usage::Tracked {
            lately: !block.is_cold() && block.is_visited(),
            written: last_written(block).ms(),
            frequency: self.uses.count(hash),
        })
    }

    fn history(&self, key: &[u8]) -> Option<Entry> {
        let hash = self.seed.key(key);
        if let Some(block) = self.find(hash, key).filter(|_| self.visits) {
            block.visit();
            self.uses.note(hash);
        }
        self.entry(key)
    }

    fn seal(&self) -> Seal {
        *self.seal
    }
}

impl<'a> VnodeRead<'a> {
    pub(in crate::storage) fn find(&self, hash: u64, key: &[u8]) -> Option<&'a Block> {
        self.table.find(hash, key)
    }

    /// The string of `key`, or that there is none, where that takes no more than a look: it is plain and not packed, and
    /// nobody notes that it is used.
    #[inline]
    pub fn plain_string(&self, key: &[u8]) -> Option<Option<&'a [u8]>> {
        if self.visits {
            return None;
        }
        match self.find(self.seed.key(key), key).map(Block::form) {
            None => Some(None),
            Some(Form::Plain(plain)) if !plain.value.lz4 => {
                Some(plain.is_visible(self.now).then_some(plain.value.bytes))
            }
            Some(_) => None,
        }
    }

    /// What a command sees of a key, which is used by that.
    pub(super) fn look(&self, key: &[u8]) -> Option<View<'a>> {
        let hash = self.seed.key(key);
        let block = self.find(hash, key)?;
        if self.visits {
            block.visit();
            self.uses.note(hash);
        }
        self.seen_of(block)
    }

    /// What a command sees of a block. Whether anything is left of a cold hash whose fields expire,
    /// only its value tells.
    pub(super) fn seen_of(&self, block: &'a Block) -> Option<View<'a>> {
        if block.is_cold() && field_end_of(block).is_some_and(|at| at <= self.now) {
            self.missing.note(block.key());
            return None;
        }
        self.view_of(block)
    }

    pub(super) fn view_of(&self, block: &'a Block) -> Option<View<'a>> {
        if let Some(entry) = block.large_ref() {
            return entry.view(self.now);
        }
        let memory = block.size() + size_of::<Block>();
        let cold = |raw_len: u32| Body::Cold {
            raw_len: raw_len as usize,
            key: block.key(),
            missing: self.missing,
        };
        match block.form() {
            Form::Plain(plain) => plain.view(self.now).map(|view| View { memory, ..view }),
            Form::ColdPlain(stub) => stub.plain.view(self.now).map(|view| View {
                memory,
                body: cold(stub.plain.value.raw_len),
                ..view
            }),
            Form::Entry(bytes) => {
                decoded(bytes).into_view(self.now).map(|view| View { memory, ..view })
            }
            Form::Large(entry) => entry.view(self.now),
            Form::ColdEntry(stub) => {
                let visible = stub.shown && stub.expire_at.is_none_or(|at| at > self.now);
                visible.then(|| View {
                    kind: stub.kind,
                    expire_at: stub.expire_at,
                    memory,
                    body: cold(stub.raw_len),
                })
            }
        }
    }

    /// The keys whose values were asked for and are not in memory; begins anew.
    pub fn missing(&self) -> SmallVec<[Vec<u8>; 1]> {
        self.missing.take()
    }

    /// All that the node holds of `key`, tombstones and expired values included. A cold key is
    /// noted as missing, and nothing is answered.
    pub fn entry(&self, key: &[u8]) -> Option<Entry> {
        match self.find(self.seed.key(key), key)?.form() {
            Form::Plain(plain) => Some(Entry::from_plain(&plain)),
            Form::Entry(bytes) => Some(decoded(bytes)),
            Form::Large(entry) => Some(entry.clone()),
            Form::ColdPlain(_) | Form::ColdEntry(_) => {
                self.missing.note(key);
                None
            }
        }
    }

    /// The digest of all that the node holds of `key`, its history included.
    pub fn state_digest(&self, key: &[u8]) -> Digest {
        let hash = self.seed.key(key);
        self.find(hash, key).map_or(Digest::NONE, |block| state_digest(self.seed, hash, block))
    }

    /// The same, and what the node knows of `key` if its record has more than
    /// [`CHECK_RECORD_SIZE_MAX`] bytes and is in memory.
    pub fn seen(&self, key: &[u8]) -> Seen {
        let hash = self.seed.key(key);
        let Some(block) = self.find(hash, key) else { return Seen::default() };
        let digest = state_digest(self.seed, hash, block);
        let is_long = match block.form() {
            Form::Plain(plain) => plain.value.bytes.len() > CHECK_RECORD_SIZE_MAX,
            Form::Entry(bytes) => bytes.len() > CHECK_RECORD_SIZE_MAX,
            Form::Large(entry) => entry.size() > CHECK_RECORD_SIZE_MAX,
            Form::ColdPlain(_) | Form::ColdEntry(_) => false,
        };
        let known = if is_long { context_of(block) } else { None };
        Seen { digest, known: known.map(|context| Box::new(Known { digest, context })) }
    }

    /// What the node knows of `key`; `None` if that is only on disk.
    pub fn known(&self, key: &[u8]) -> Option<Known> {
        let hash = self.seed.key(key);
        let Some(block) = self.find(hash, key) else { return Some(Known::nothing()) };
        let context = context_of(block)?;
        Some(Known { digest: state_digest(self.seed, hash, block), context })
    }

    /// Appends the record of all that the node holds of `key`; `false` if it never heard of it, or
    /// if the key is cold: then it is noted as missing.
    pub fn record(&self, key: &[u8], out: &mut BytesMut) -> bool {
        let Some(block) = self.find(self.seed.key(key), key) else { return false };
        let hot = record_of(block, out);
        if !hot {
            self.missing.note(key);
        }
        hot
    }

    /// Visible keys whose hash has its upper 16 bits in `prefixes`, in no order.
    pub fn scan(&self, prefixes: Range<u32>, mut visit: impl FnMut(&[u8], &View<'_>)) {
        let tags = prefixes.start >> 8..=prefixes.end.saturating_sub(1) >> 8;
        let whole = prefixes.start & 0xFF == 0 && prefixes.end & 0xFF == 0;
        for block in self.table.blocks() {
            if tags.contains(&u32::from(block.tag()))
                && (whole || prefixes.contains(&((self.seed.key(block.key()) >> 48) as u32)))
                && let Some(view) = self.view_of(block)
            {
                visit(block.key(), &view);
            }
        }
    }

    /// Records of everything held (tombstones too) in the buckets of the tree that `wanted` names.
    /// Those that are cold are not visited but returned: see [`Store::fetch`].
    ///
    /// [`Store::fetch`]: super::Store::fetch
    pub fn records(
        &self,
        wanted: impl Fn(u8) -> bool,
        mut visit: impl FnMut(&[u8], &[u8]),
    ) -> Vec<ColdRecord> {
        let mut out = BytesMut::new();
        let mut cold = Vec::new();
        for block in self.table.blocks().filter(|block| wanted(block.tag())) {
            out.clear();
            if record_of(block, &mut out) {
                visit(block.key(), &out);
            } else {
                cold.extend(ColdRecord::of(block));
            }
        }
        cold
    }

    /// Keys, state digests and bytes of a frame (about) of everything held whose hash begins with
    /// one of `tags`.
    pub fn states(&self, tags: Range<u16>, mut visit: impl FnMut(&[u8], u64, Digest, usize)) {
        let wanted = |tag| tags.contains(&u16::from(tag));
        self.table.visit_blocks(wanted, |block| {
            let hash = self.seed.key(block.key());
            let stored = Weight::of(self.seed, hash, block).stored;
            visit(block.key(), hash, state_digest(self.seed, hash, block), stored);
        });
    }

    /// Where the value of `key` is.
    pub fn tier(&self, key: &[u8]) -> Tier {
        match self.find(self.seed.key(key), key) {
            None => Tier::None,
            Some(block) if block.is_cold() => Tier::Cold,
            Some(block) => Tier::Hot { visited: self.visits && block.is_visited() },
        }
    }

    /// Every key with a value, expired ones too.
    pub fn live_keys(&self) -> Vec<Vec<u8>> {
        let live = |block: &&Block| is_alive(&block.form());
        self.table.blocks().filter(live).map(|block| block.key().to_vec()).collect()
    }

    /// How many blocks the vnode holds.
    pub fn held(&self) -> usize {
        self.table.len()
    }
}

/// The digest of all that a block holds, its history included; `hash` is the key's.
pub(super) fn state_digest(seed: HashSeed, hash: u64, block: &Block) -> Digest {
    match block.form() {
        Form::Plain(plain) => plain.state_digest(seed, hash),
        Form::ColdPlain(stub) => stub.plain.state_digest(seed, hash),
        Form::Entry(bytes) => decoded(bytes).state_digest(seed, hash),
        Form::Large(entry) => entry.state_digest(seed, hash),
        Form::ColdEntry(stub) => stub.state_digest,
    }
}

/// Which writes are known of what a block holds; `None` if that is only on disk.
pub(super) fn context_of(block: &Block) -> Option<Context> {
    match block.form() {
        Form::Plain(plain) => Some(Context::up_to(plain.dot, plain.n)),
        Form::ColdPlain(stub) => Some(Context::up_to(stub.plain.dot, stub.plain.n)),
        Form::Entry(bytes) => Some(decoded(bytes).context().clone()),
        Form::Large(entry) => Some(entry.context().clone()),
        Form::ColdEntry(_) => None,
    }
}

/// The greatest timestamp of any write that a block knows of.
pub(super) fn last_written(block: &Block) -> Hlc {
    match block.form() {
        Form::Plain(plain) => plain.dot.hlc,
        Form::ColdPlain(stub) => stub.plain.dot.hlc,
        Form::Entry(bytes) => decoded(bytes).hlc_max(),
        Form::Large(entry) => entry.hlc_max(),
        Form::ColdEntry(stub) => stub.hlc_max,
    }
}

/// Whether anything in it is alive, seen or not.
pub(super) fn is_alive(form: &Form<'_>) -> bool {
    match form {
        Form::Plain(_) | Form::ColdPlain(_) => true,
        Form::Entry(bytes) => decoded(bytes).is_live(),
        Form::Large(entry) => entry.is_live(),
        Form::ColdEntry(stub) => stub.alive,
    }
}

/// When the first of what a block holds ends: its key, or a field of its hash.
pub(super) fn first_end_of(block: &Block) -> Option<UnixMs> {
    first_of(end_of(&block.form()), field_end_of(block))
}

/// When what it holds expires.
fn end_of(form: &Form<'_>) -> Option<UnixMs> {
    match form {
        Form::Plain(plain) => plain.expire_at,
        Form::ColdPlain(stub) => stub.plain.expire_at,
        Form::Entry(bytes) => decoded(bytes).visible(UnixMs(0)).and_then(|(_, at)| at),
        Form::Large(entry) => entry.visible(UnixMs(0)).and_then(|(_, at)| at),
        Form::ColdEntry(stub) => stub.expire_at,
    }
}

/// When the first field of a block's hash expires; of a cold one up to a second earlier.
fn field_end_of(block: &Block) -> Option<UnixMs> {
    match block.form() {
        Form::Entry(bytes) => decoded(bytes).first_field_end(),
        Form::Large(entry) => entry.first_field_end(),
        Form::ColdEntry(stub) => stub.field_end(),
        Form::Plain(_) | Form::ColdPlain(_) => None,
    }
}

/// Whether one frame has room for all that a block holds. A command makes no collection so long that
/// it has not; replicas that add to one at the same time may.
pub(in crate::storage) fn fits_frame(block: &Block) -> bool {
    block.large_ref().is_none_or(|entry| entry.size() <= STATE_SIZE_MAX)
}

/// Appends the record of all that a block holds; `false` if it is cold.
pub(in crate::storage) fn record_of(block: &Block, out: &mut BytesMut) -> bool {
    match block.form() {
        Form::Plain(plain) => encode_plain(out, block.key(), &plain),
        Form::Entry(bytes) => encode_encoded(out, block.key(), bytes),
        Form::Large(entry) => encode_whole(out, block.key(), entry),
        Form::ColdPlain(_) | Form::ColdEntry(_) => return false,
    }
    true
}
