//! Plain strings: the compact form of an entry that is one set string whose context is its own dot.
//!
//! Most keys are like this: one value, written by one node, with no siblings and no increments.
//! Dot, write count, expiry and bytes then determine the full `Entry`:
//!
//! ```text
//! PlainString { dot (h, a), n, expire_at, value }
//!   = Entry { context {a: (h, n)} · meta {dot, String, expire_at} · "" → {dot, value} }
//! ```
//!
//! Invariant: every result computed here without building an entry equals the full entry's result.
//! Property tests check this.

use kvorum_base::hash::{Digest, HashSeed};
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_causality::context::CountedDot;

use super::compressed::PackedBytes;
use super::digest::TermHasher;
use super::mutation::Expire;
use super::view::{KeyView, ValueKind, ViewValue};

/// Bytes that a plain string takes in memory in addition to key and value.
pub(crate) const PLAIN_OVERHEAD: usize = 32;

/// The compact form of an entry that is one string, without siblings, increments or other history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PlainString<'a> {
    /// The write that set it.
    pub dot: Dot,
    /// The author's count of writes on the key, including this one.
    pub n: u32,
    /// When it expires.
    pub expire_at: Option<UnixMs>,
    /// The string.
    pub value: PackedBytes<'a>,
}

/// The outcome of merging one plain string into another.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PlainMerge {
    /// Keep the existing one.
    Keep,
    /// Replace it with the incoming one.
    Replace,
    /// They are concurrent: a full entry must store both.
    NeedsEntry,
}

impl<'a> PlainString<'a> {
    /// What commands see at `now`.
    pub fn view(&self, now: UnixMs) -> Option<KeyView<'a>> {
        self.is_visible(now).then(|| KeyView {
            kind: ValueKind::String,
            expire_at: self.expire_at,
            memory: PLAIN_OVERHEAD + self.value.bytes.len(),
            value: ViewValue::Stored(self.value),
        })
    }

    /// Whether it has not expired at `now`.
    pub fn is_visible(&self, now: UnixMs) -> bool {
        self.expire_at.is_none_or(|at| at > now)
    }

    /// The greatest timestamp of any known write.
    pub const fn hlc_max(&self) -> Hlc {
        self.dot.hlc
    }

    /// As [`Entry::digest`](super::entry::Entry::digest).
    #[inline]
    pub fn digest(&self, seed: HashSeed, key_hash: u64) -> Digest {
        let terms = TermHasher { seed, key_hash };
        terms.meta(self.dot).plus(terms.value(self.dot))
    }

    /// As [`Entry::state_digest`](super::entry::Entry::state_digest).
    pub fn state_digest(&self, seed: HashSeed, key_hash: u64) -> Digest {
        let context = [CountedDot { dot: self.dot, n: self.n }];
        self.digest(seed, key_hash).plus(TermHasher { seed, key_hash }.context(&context, &[]))
    }
}

/// The write count `n` after a replica's SET as `dot` over `existing` (`None`: the key was never
/// written and has no tombstone), if the result is a plain string. Otherwise the context needs more
/// than the dot, and the caller must use [`Entry::apply`](super::entry::Entry::apply).
pub fn write_count_after_set(existing: Option<&PlainString<'_>>, dot: Dot) -> Option<u32> {
    match existing {
        None => Some(1),
        Some(plain) => (plain.dot.actor == dot.actor).then(|| plain.n.saturating_add(1)),
    }
}

/// The expiry of a string that is set over `existing` at `now`.
pub fn expire_after(
    existing: Option<&PlainString<'_>>,
    expire: Expire,
    now: UnixMs,
) -> Option<UnixMs> {
    match expire {
        Expire::Clear => None,
        Expire::At(at) => Some(at),
        Expire::Keep => existing.filter(|plain| plain.is_visible(now))?.expire_at,
    }
}

/// Decides how `incoming` merges into `existing`.
pub fn merge_plain(existing: &PlainString<'_>, incoming: &PlainString<'_>) -> PlainMerge {
    if existing.dot.actor != incoming.dot.actor {
        PlainMerge::NeedsEntry
    } else if existing.dot.hlc < incoming.dot.hlc {
        PlainMerge::Replace
    } else {
        PlainMerge::Keep
    }
}
