//! An entry: a key's value with its causal context. It is the unit of replication.
//!
//! ```text
//! Entry ── context      the known writes (version vector and dot cloud)
//!       ├─ meta         { dot, kind, expire_at } …     one per concurrent version
//!       ├─ string       Register ── siblings
//!       └─ collections  name → Register                one per type written to the key
//! ```
//!
//! An entry is an observed-remove CRDT (Shapiro et al., 2011; optimised as in Bieniusa et al.,
//! 2012). Every live item is tagged with the dot of the write that created it, and a dot that is in
//! the context but not live has been removed. A tombstone is thus a context without live data.
//!
//! Invariants: every live dot is in the context. Metadata is sorted by dot and collections by type;
//! no collection is empty. The merge is pure and keeps concurrent values. [`Entry::prune_losers`]
//! drops the losers afterwards, never as part of the merge.
//!
//! Among metadata versions and among values, the greatest dot wins. A key whose winning metadata
//! has expired is invisible but still stored; a write that treats it as absent removes the
//! leftovers. A value whose metadata was removed by a concurrent write has no TTL. Metadata without
//! a value is invisible.
//!
//! Encoding:
//! ```text
//! context │ meta count varint
//!         │ { dot │ kind u8, +128 if it expires │ [ expire_at varint ] } …
//!         │ collection count u8, +128 with a string │ [ register ] │ collection …
//! ```

use smallvec::SmallVec;

use kvorum_base::hash::{Digest, HashSeed};
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_causality::context::CausalContext;

use super::collection::cell::{for_each_cell_dot, register_of};
use super::collection::leaf::{Cell, CellUpdate};
use super::collection::{Collection, Trust};
use super::collection_view::CollectionView;
use super::digest::TermHasher;
use super::element::tag;
use super::fragment::Fragment;
use super::plain_string::PlainString;
use super::register::{
    CounterBase, HasDot, Increment, PackedBuf, Register, Sibling, decode_dot, encode_dot,
    merge_dots,
};
use super::string_patch::PATCHED_SIZE_MIN;
use super::view::{KeyView, ValueKind, ViewValue};

/// Flag in the collection count: the entry also has a string.
pub(super) const HAS_STRING: u8 = 128;

/// A collection above either limit is kept decoded in memory instead of as bytes.
pub(super) const SMALL_SIZE_MAX: usize = 3_072;
pub(super) const SMALL_LEN_MAX: usize = 128;

/// One version of a key's metadata: its type and TTL.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeyMeta {
    /// The write that created it.
    pub dot: Dot,
    /// The type.
    pub kind: ValueKind,
    /// When the key expires; [`KeyMeta::TTL_UNSPECIFIED`] if the writer could not know.
    pub expire_at: Option<UnixMs>,
}

impl KeyMeta {
    /// Marks an unspecified TTL. A fallback replica that creates a key may not have seen the
    /// existing one, so a TTL set by other nodes stays in force. Encoded as a time that is never
    /// reached.
    pub(super) const TTL_UNSPECIFIED: Option<UnixMs> = Some(UnixMs(u64::MAX));

    pub(super) fn specifies_ttl(&self) -> bool {
        self.expire_at != KeyMeta::TTL_UNSPECIFIED
    }

    /// The key's expiry if this is its only metadata.
    #[inline]
    pub fn specified_expiry(&self) -> Option<UnixMs> {
        self.expire_at.filter(|_| self.specifies_ttl())
    }
}

impl HasDot for KeyMeta {
    fn dot(&self) -> Dot {
        self.dot
    }
}

/// A register with its type and element name.
#[derive(Clone, PartialEq, Debug)]
#[cfg(any(test, feature = "simulation"))]
pub struct NamedRegister {
    /// The type of the value it belongs to.
    pub kind: ValueKind,
    /// Empty for a string.
    pub name: Vec<u8>,
    /// Its concurrent values.
    pub register: Register,
}

/// A key's value with its causal context: an observed-remove CRDT.
#[derive(Clone, Debug)]
pub struct Entry {
    pub(super) context: CausalContext,
    pub(super) meta: SmallVec<KeyMeta, 1>,
    pub(super) string: Register,
    pub(super) collections: SmallVec<Collection, 1>,
    /// Hash seed by which new collections order their elements.
    pub(super) seed: HashSeed,
}

impl Default for Entry {
    fn default() -> Entry {
        Entry {
            context: CausalContext::new(),
            meta: SmallVec::new(),
            string: Register::default(),
            collections: SmallVec::new(),
            seed: HashSeed(0),
        }
    }
}

/// Compares contents only; the seed affects just the in-memory order.
impl PartialEq for Entry {
    fn eq(&self, other: &Entry) -> bool {
        self.context == other.context
            && self.meta == other.meta
            && self.string == other.string
            && self.collections == other.collections
    }
}

impl Entry {
    /// The entry of a key that was never written.
    pub fn new() -> Entry {
        Entry::default()
    }

    /// An entry with this causal context and no value.
    pub fn from_context(context: CausalContext) -> Entry {
        Entry { context, ..Entry::default() }
    }

    /// Expands a plain string into a full entry.
    pub fn from_plain(plain: &PlainString<'_>) -> Entry {
        Entry::with_plain_value(plain, PackedBuf::copy(&plain.value))
    }

    /// The same with `value` in place of the string's own.
    pub fn with_plain_value(plain: &PlainString<'_>, value: PackedBuf) -> Entry {
        let meta = KeyMeta { dot: plain.dot, kind: ValueKind::String, expire_at: plain.expire_at };
        let base = CounterBase::Value(value);
        Entry {
            context: CausalContext::up_to(plain.dot, plain.n),
            meta: SmallVec::inline([meta]),
            string: Register::from_sibling(Sibling::new(plain.dot, base)),
            ..Entry::default()
        }
    }

    /// Prefetches the memory that writing these elements will touch. Only a sorted set has scores.
    pub fn prefetch(&self, elements: &[(f64, &[u8])]) {
        if let [collection] = &self.collections[..] {
            collection.prefetch_scored(elements);
        }
    }

    /// The entry as a plain string, if it is a single set string whose context is just its own dot.
    pub fn as_plain(&self) -> Option<PlainString<'_>> {
        let ([mark], [], [meta]) = (self.context.vector(), self.context.cloud(), &self.meta[..])
        else {
            return None;
        };
        let (dot, stored, None) = self.string.as_single()? else { return None };
        let own = mark.dot == dot && meta.dot == dot && meta.kind == ValueKind::String;
        (own && self.collections.is_empty()).then(|| PlainString {
            dot,
            n: mark.n,
            expire_at: meta.expire_at,
            value: stored.as_packed(),
        })
    }

    /// The key's causal context. Its `Display` output is human-readable.
    pub const fn context(&self) -> &CausalContext {
        &self.context
    }

    /// The concurrent metadata versions, sorted by dot.
    pub fn meta(&self) -> &[KeyMeta] {
        &self.meta
    }

    /// All registers, the string's first. Copies everything: for tests and tools only.
    #[cfg(any(test, feature = "simulation"))]
    pub fn named_registers(&self) -> Vec<NamedRegister> {
        let mut all = Vec::new();
        if !self.string.is_empty() {
            let register = self.string.clone();
            all.push(NamedRegister { kind: ValueKind::String, name: Vec::new(), register });
        }
        for collection in &self.collections {
            let kind = collection.kind();
            collection.for_each_cell(|name, cell| {
                all.push(NamedRegister { kind, name: name.to_vec(), register: register_of(cell) });
            });
        }
        all.sort_by(|a, b| (tag(a.kind), &a.name).cmp(&(tag(b.kind), &b.name)));
        all
    }

    /// Whether the entry has neither a string nor an element.
    pub fn has_no_value(&self) -> bool {
        self.string.is_empty() && self.collections.is_empty()
    }

    /// Whether the entry has live data. Live data may still be invisible (expired, or metadata
    /// without a value); a delete clears such leftovers.
    pub fn is_live(&self) -> bool {
        !self.meta.is_empty() || !self.has_no_value()
    }

    /// Whether only the context of removed writes is left.
    pub fn is_tombstone(&self) -> bool {
        !self.is_live() && !self.context.is_empty()
    }

    /// The greatest timestamp of any known write. A coordinator must advance its clock past it.
    pub fn hlc_max(&self) -> Hlc {
        self.context.hlc_max()
    }

    /// All live dots, sorted.
    pub fn live_dots(&self) -> Vec<Dot> {
        let mut dots: Vec<Dot> = self.meta.iter().map(|meta| meta.dot).collect();
        dots.extend(self.string.siblings().iter().map(|value| value.dot));
        for collection in &self.collections {
            collection.for_each_cell(|_, cell| for_each_cell_dot(cell, |dot| dots.push(dot)));
        }
        dots.sort_unstable();
        dots.dedup();
        dots
    }

    // ---- visibility ---------------------------------------------------------------------------

    /// What commands see at `now`; `None` for an absent, deleted or expired key.
    pub fn view(&self, now: UnixMs) -> Option<KeyView<'_>> {
        if let Some((meta, collection)) = self.only_visible_collection(now) {
            let (kind, expire_at) = (meta.kind, meta.specified_expiry());
            let collection = ViewValue::Collection(CollectionView::borrowed(collection, now));
            return Some(KeyView { kind, expire_at, memory: 0, value: collection });
        }
        self.view_of_winner(now)
    }

    #[inline(never)] // Keeps its hot caller short.
    fn view_of_winner(&self, now: UnixMs) -> Option<KeyView<'_>> {
        if self.is_partly_expired(now) {
            return self.clone().into_view(now);
        }
        let (kind, expire_at) = self.visible(now)?;
        let collection = match kind {
            ValueKind::String if self.string.siblings().len() > 1 => {
                ViewValue::Computed(self.string.view_value()?.string().into_owned())
            }
            ValueKind::String => self.string.view_value()?,
            kind => ViewValue::Collection(CollectionView::borrowed(self.collection(kind)?, now)),
        };
        Some(KeyView { kind, expire_at, memory: 0, value: collection })
    }

    /// Like `Entry::view`, but consumes the entry.
    pub(crate) fn into_view(mut self, now: UnixMs) -> Option<KeyView<'static>> {
        self.take_expired(now);
        let (kind, expire_at) = self.visible(now)?;
        let collection = match kind {
            ValueKind::String => match self.string.view_value()? {
                ViewValue::Stored(packed) => ViewValue::Computed(
                    packed.unpack().expect("stored LZ4 blocks are valid").into_owned(),
                ),
                ViewValue::Computed(text) => ViewValue::Computed(text),
                _ => unreachable!("a string register yields a string"),
            },
            kind => {
                let at =
                    self.collections.iter().position(|collection| collection.kind() == kind)?;
                ViewValue::Collection(CollectionView::owned(self.collections.remove(at), now))
            }
        };
        Some(KeyView { kind, expire_at, memory: 0, value: collection })
    }

    /// The collection of a type.
    pub(super) fn collection(&self, kind: ValueKind) -> Option<&Collection> {
        self.collections.iter().find(|collection| collection.kind() == kind)
    }

    /// The collection of a type, created empty if it does not exist.
    pub(super) fn collection_mut(&mut self, kind: ValueKind) -> &mut Collection {
        let at = self.collections.iter().position(|collection| tag(collection.kind()) >= tag(kind));
        let at = at.unwrap_or(self.collections.len());
        if self.collections.get(at).is_none_or(|collection| collection.kind() != kind) {
            self.collections.insert(at, Collection::new(kind, self.seed));
        }
        &mut self.collections[at]
    }

    /// Drops empty collections.
    pub(super) fn drop_empty(&mut self) {
        self.collections.retain(|collection| !collection.is_empty());
    }

    /// All concurrent strings with their dots, oldest first, ignoring TTLs.
    pub fn siblings(&self) -> impl Iterator<Item = (Dot, ViewValue<'_>)> {
        self.string.siblings().iter().map(|sibling| (sibling.dot, sibling.view_value()))
    }

    /// The sibling strings that a client can choose from at `now`, oldest first; GET returns the
    /// last. Empty for an absent, deleted or expired key. See [`Register::values`]. For this method
    /// and the next two, the caller first [removes expired data](Entry::without_expired).
    pub fn values(&self, now: UnixMs) -> Vec<ViewValue<'_>> {
        if self.visible(now).is_some() { self.string.values() } else { Vec::new() }
    }

    /// The types that concurrent writers gave the key, as of `now`; the visible one is last.
    pub fn kinds(&self, now: UnixMs) -> Vec<ValueKind> {
        let Some((visible, _)) = self.visible(now) else { return Vec::new() };
        let others = ValueKind::ALL.into_iter().filter(|kind| *kind != visible);
        others.filter(|kind| self.has_kind(*kind)).chain([visible]).collect()
    }

    /// A view at `now` of each collection that concurrent writers gave the key, in the order of
    /// [`Entry::kinds`]. For strings, see [`Entry::values`].
    pub fn collection_views(&self, now: UnixMs) -> Vec<CollectionView<'_>> {
        let collections = self.kinds(now).into_iter().filter_map(|kind| self.collection(kind));
        collections.map(|collection| CollectionView::borrowed(collection, now)).collect()
    }

    /// Whether a write with the causal context `context` would remove a value.
    pub fn has_value_seen_by(&self, context: &CausalContext) -> bool {
        let seen = |register: &Register| register.siblings().iter().any(|v| v.is_seen_by(context));
        let mut found = seen(&self.string);
        for collection in &self.collections {
            collection.for_each_cell(|_, cell| found = found || seen(&register_of(cell)));
        }
        found
    }

    /// Bytes in memory.
    pub fn memory(&self) -> usize {
        self.sizes().1
    }

    /// Whether the entry is kept decoded in memory: encoding it on every change would cost too
    /// much, or forget the order of the writes that wait for an earlier one.
    #[inline(never)] // One copy for several hot callers.
    pub fn is_large(&self) -> bool {
        self.has_large_collection()
            || self.context.has_out_of_order_writes()
            || self.string.size() > PATCHED_SIZE_MIN.get()
    }

    /// Whether a collection exceeds the limits of a small one.
    #[inline]
    pub fn has_large_collection(&self) -> bool {
        self.collections.iter().any(exceeds_small)
    }

    /// Whether it has no string, and at most `size` bytes of elements in a small collection.
    #[inline]
    pub fn is_within(&self, size: usize) -> bool {
        let size = size.min(SMALL_SIZE_MAX);
        self.string.is_empty() && self.collections.iter().all(|all| all.size() <= size)
    }

    /// Estimates the size that [`Entry::encode`] gives a large entry, without encoding it.
    pub fn size(&self) -> usize {
        self.sizes().0
    }

    /// [`Entry::size`] and [`Entry::memory`] in one pass.
    pub fn sizes(&self) -> (usize, usize) {
        let (vector, cloud) = (self.context.vector(), self.context.cloud());
        let (string_size, string) =
            if self.string.is_empty() { (0, 0) } else { self.string.sizes() };
        let size = 18 * (vector.len() + cloud.len()) + 22 * self.meta.len() + string_size;
        let context = size_of_val(vector) + size_of_val(cloud);
        let memory = size_of::<Entry>() + context + size_of_val(&self.meta[..]) + string;
        self.collections.iter().fold((size, memory), |(size, memory), collection| {
            (size + collection.size() + 32, memory + collection.memory())
        })
    }

    /// Orders hash-ordered collections by the cluster's seed from now on.
    pub fn set_seed(&mut self, seed: HashSeed) {
        self.seed = seed;
        self.collections.iter_mut().for_each(|collection| collection.set_seed(seed));
    }

    /// Makes this the entry of a key that was never written.
    pub fn reset(&mut self, seed: HashSeed) {
        self.clear();
        self.context.clear();
        self.seed = seed;
    }

    /// Takes the entry out of a reused one, without its spare capacity or relative digest.
    pub fn take_fitted(&mut self) -> Entry {
        self.end_relative_digest();
        self.collections.iter_mut().for_each(Collection::shrink_to_fit);
        std::mem::take(self)
    }

    /// Maintains the digest incrementally from now on, so that [`Entry::digest`] with these
    /// arguments is cheap.
    pub fn cache_digest(&mut self, seed: HashSeed, key_hash: u64) {
        self.collections
            .iter_mut()
            .for_each(|collection| collection.cache_digest(TermHasher { seed, key_hash }));
    }

    /// Makes [`Entry::digest`] leave out the elements that a single collection has now, and count
    /// only their changes. The difference between two digests is then known without hashing every
    /// element, provided that the digest [is still relative](Self::has_relative_digest).
    pub fn start_relative_digest(&mut self, seed: HashSeed, key_hash: u64) {
        // The last element is often removed, which would end it.
        if let [collection] = &mut self.collections[..]
            && collection.len() > 1
        {
            collection.start_relative_digest(TermHasher { seed, key_hash });
        }
    }

    /// Whether the digest is relative. That ends if the collection is removed or rebuilt.
    pub fn has_relative_digest(&self) -> bool {
        self.collections.iter().any(Collection::has_relative_digest)
    }

    /// Makes [`Entry::digest`] cover all elements again.
    pub(crate) fn end_relative_digest(&mut self) {
        self.collections.iter_mut().for_each(Collection::end_relative_digest);
    }

    /// Whether all collections have a cached digest.
    pub fn has_cached_digest(&self) -> bool {
        self.collections.iter().all(Collection::has_cached_digest)
    }

    /// Whether the entry has a value of this type.
    pub(super) fn has_kind(&self, kind: ValueKind) -> bool {
        match kind {
            ValueKind::String => !self.string.is_empty(),
            kind => self.collection(kind).is_some(),
        }
    }

    /// The common case: the entry is one collection with one metadata version and nothing
    /// concurrent.
    #[inline]
    pub(super) fn only_collection(&self) -> Option<(&KeyMeta, &Collection)> {
        match (&self.meta[..], &self.collections[..], self.string.is_empty()) {
            ([meta], [all], true) if meta.kind == all.kind() => Some((meta, all)),
            _ => None,
        }
    }

    /// The expiry time and the last write, if one actor has written one value without conflicts or
    /// expiring fields.
    #[inline]
    pub fn single_version(&self) -> Option<(Option<UnixMs>, Dot)> {
        let ([meta], [last], []) = (&self.meta[..], self.context.vector(), self.context.cloud())
        else {
            return None;
        };
        let is_single = match (self.string.siblings(), &self.collections[..]) {
            ([], [all]) => meta.kind == all.kind() && all.first_expiry().is_none(),
            ([_], []) => meta.kind == ValueKind::String,
            _ => false,
        };
        let is_plain = is_single
            && meta.expire_at != Some(UnixMs(0))
            && !self.context.has_out_of_order_writes();
        is_plain.then(|| (meta.specified_expiry(), last.dot))
    }

    /// The same, if it is visible at `now`.
    #[inline(never)] // One copy for several hot callers.
    pub(super) fn only_visible_collection(&self, now: UnixMs) -> Option<(&KeyMeta, &Collection)> {
        let (meta, collection) = self.only_collection()?;
        let is_visible = meta.expire_at.is_none_or(|at| at > now) && collection.is_visible(now);
        is_visible.then_some((meta, collection))
    }

    /// The key's type and expiry, if it is visible at `now`. They come from the greatest metadata
    /// version whose type has a value. If there is none (a concurrent write removed the metadata
    /// without seeing the value), the key has no TTL and the type of the greatest write.
    #[inline]
    pub fn visible(&self, now: UnixMs) -> Option<(ValueKind, Option<UnixMs>)> {
        match self.only_visible_collection(now) {
            Some((meta, _)) => Some((meta.kind, meta.specified_expiry())),
            None => match (&self.meta[..], self.string.siblings(), &self.collections[..]) {
                ([KeyMeta { kind: ValueKind::String, expire_at: None, .. }], [_], []) => {
                    Some((ValueKind::String, None))
                }
                _ => self.visible_winner(now),
            },
        }
    }

    #[inline(never)] // Common requests skip it.
    fn visible_winner(&self, now: UnixMs) -> Option<(ValueKind, Option<UnixMs>)> {
        if self.is_partly_expired(now) {
            return self.clone().without_expired(now).visible(now);
        }
        let metas = self.meta.iter().filter(|meta| self.has_kind(meta.kind));
        let winning_meta = metas.max_by_key(|meta| self.meta_rank(meta));
        let (kind, expire_at) = match winning_meta {
            Some(meta) => (meta.kind, self.effective_expiry(meta)),
            None => (self.last_written_kind()?, None),
        };
        let is_visible = match kind {
            ValueKind::String => true,
            kind => self.collection(kind).is_some_and(|collection| collection.is_visible(now)),
        };
        let expired = expire_at.is_some_and(|at| at <= now);
        (is_visible && !expired).then_some((kind, expire_at))
    }

    /// The key's expiry when `meta` is the winning metadata. If its TTL is unspecified, the latest
    /// specified one applies, provided that it is for the same type and had not elapsed when `meta`
    /// was written; otherwise the key counts as new.
    fn effective_expiry(&self, meta: &KeyMeta) -> Option<UnixMs> {
        if meta.specifies_ttl() {
            return meta.expire_at;
        }
        let mut others = self.meta.iter().rev().filter(|other| self.has_kind(other.kind));
        let last = others.find(|other| other.specifies_ttl())?;
        last.expire_at.filter(|at| last.kind == meta.kind && meta.dot.hlc.ms() < *at)
    }

    /// When the first field expires, if the visible value is a hash.
    pub fn first_field_expiry(&self) -> Option<UnixMs> {
        let collection = self.collection(ValueKind::Hash)?;
        // Nothing has expired at time zero.
        collection
            .first_expiry()
            .filter(|_| self.visible(UnixMs(0)).is_some_and(|(kind, _)| kind == ValueKind::Hash))
    }

    /// The number of stored hash fields, if the key has no TTL of its own; otherwise 0.
    pub fn fields_without_key_ttl(&self) -> usize {
        let has_ttl = self.meta().iter().any(|meta| meta.expire_at.is_some());
        self.collection(ValueKind::Hash).filter(|_| !has_ttl).map_or(0, Collection::len)
    }

    /// The names of fields that have expired by `now`, up to about `size` bytes in total.
    pub fn expired_fields(&self, now: UnixMs, size: usize) -> Vec<Vec<u8>> {
        self.collection(ValueKind::Hash)
            .map_or_else(Vec::new, |collection| collection.expired_names(now, size))
    }

    /// The type of the greatest live write.
    fn last_written_kind(&self) -> Option<ValueKind> {
        let only = match &self.collections[..] {
            [] => return (!self.string.is_empty()).then_some(ValueKind::String),
            [only] if self.string.is_empty() => Some(only.kind()),
            _ => None,
        };
        let last = || {
            let string = self.string.siblings().last().map(|value| (value.dot, ValueKind::String));
            let collections = self.collections.iter().filter_map(|collection| {
                let mut last = None;
                collection.for_each_cell(|_, cell| {
                    for_each_cell_dot(cell, |dot| last = last.max(Some(dot)))
                });
                last.map(|dot| (dot, collection.kind()))
            });
            collections.chain(string).max_by_key(|(dot, _)| *dot).map(|(_, kind)| kind)
        };
        only.or_else(last)
    }

    // ---- merging ------------------------------------------------------------------------------

    /// Whether merging `other` would yield exactly `other`'s data: its context includes ours, and
    /// ours contains none of its live dots.
    fn is_superseded_by(&self, other: &Entry) -> bool {
        let our = &self.context;
        if our.is_blank() {
            return true;
        }
        let is_unknown = |register: &Register| {
            let mut siblings = register.siblings().iter();
            siblings.all(|value| {
                let mut added = value.increments.iter().map(Increment::dot);
                !our.contains(value.dot) && !added.any(|dot| our.contains(dot))
            })
        };
        other.context.descends(our)
            && other.meta.iter().all(|meta| !our.contains(meta.dot))
            && is_unknown(&other.string)
            && other.collections.iter().all(|collection| {
                collection.all_cells(|cell| match cell {
                    Cell::Single { dot, .. } => !our.contains(*dot),
                    cell => is_unknown(&register_of(cell)),
                })
            })
    }

    /// Merges another replica's state of the key. Pure: associative, commutative and idempotent.
    pub fn merge(&mut self, other: &Entry) {
        if !self.try_replace_with(other) {
            self.merge_elementwise(other);
        }
    }

    /// Merges by copying `other`, if it [supersedes](Self::is_superseded_by) this entry. Returns
    /// whether it did.
    pub(super) fn try_replace_with(&mut self, other: &Entry) -> bool {
        let is_superseded = self.is_superseded_by(other);
        if is_superseded {
            let (seed, mut context) = (self.seed, std::mem::take(&mut self.context));
            // For the same dots, either side may have the better write count.
            context.merge(&other.context);
            *self = Entry { context, ..other.clone() };
            self.set_seed(seed);
        }
        is_superseded
    }

    /// Merges another replica's state element by element.
    pub(super) fn merge_elementwise(&mut self, other: &Entry) {
        let (our, their) = (self.context.clone(), &other.context);
        merge_dots(&mut self.meta, &our, &other.meta, their, |_, _| {});
        self.string.merge(&our, &other.string, their);
        if their.descends(&our) {
            // The other side has seen all our writes, so a type that it lacks was removed. This
            // drops a large collection without visiting its elements.
            self.collections.retain(|ours| other.has_kind(ours.kind()));
        }
        for ours in &mut self.collections {
            let theirs = other.collection(ours.kind());
            let table = theirs.and_then(Collection::names_table);
            ours.update_all(|name, cell| {
                let theirs = match &table {
                    Some(table) => table.contains_key(name),
                    None => theirs.is_some_and(|collection| collection.cell(name).is_some()),
                };
                if theirs { CellUpdate::Keep } else { merge_cell(Some(cell), &our, None, their) }
            });
        }
        for theirs in &other.collections {
            let ours = self.collection_mut(theirs.kind());
            theirs.for_each_cell(|name, cell| {
                ours.update(name, |current| merge_cell(current, &our, Some(cell), their));
            });
        }
        self.drop_empty();
        self.context.merge(&other.context);
    }

    /// Merges a fragment. Fragments may arrive in any order and more than once. Returns whether
    /// one of its elements may now have concurrent values.
    pub(crate) fn merge_delta(&mut self, fragment: &Fragment) -> bool {
        let mut has_registers = false;
        let (our, part) = (std::mem::take(&mut self.context), fragment.entry());
        let their = &part.context;
        merge_dots(&mut self.meta, &our, &part.meta, their, |_, _| {});
        if !self.string.is_empty() || !part.string.is_empty() {
            self.string.merge(&our, &part.string, their);
        }
        // A fragment names all its elements, including removed ones, so no others need a visit.
        for theirs in &part.collections {
            let ours = self.collection_mut(theirs.kind());
            theirs.for_each_cell(|name, cell| {
                ours.update(name, |current| {
                    let merged = merge_cell(current, &our, Some(cell), their);
                    has_registers |= match &merged {
                        CellUpdate::Register(register) => register.siblings().len() > 1,
                        CellUpdate::Keep => matches!(current, Some(Cell::Register(_))),
                        CellUpdate::Single { .. } | CellUpdate::Remove => false,
                    };
                    merged
                });
            });
        }
        for (kind, name) in fragment.removed() {
            if self.has_kind(*kind) {
                self.collection_mut(*kind)
                    .update(name, |current| merge_cell(current, &our, None, their));
            }
        }
        self.drop_empty();
        self.context = our;
        // The fragment has its own dot as a single dot; the version vector absorbs it if it covers
        // `prev`.
        self.context.advance(fragment.dot(), fragment.n(), fragment.prev());
        self.context.merge(their);
        has_registers
    }

    /// Drops the losing set values of collection elements. This is a local mutation, run after a
    /// merge. Strings and documents keep their siblings until a write has seen them. Returns
    /// whether there may have been losers.
    pub fn prune_losers(&mut self) -> bool {
        let mut found = false;
        let is_single = |cell: &Cell<'_>| matches!(cell, Cell::Single { .. });
        for collection in self
            .collections
            .iter_mut()
            .filter(|all| !all.kind().keeps_siblings() && !all.all_cells(is_single))
        {
            found = true;
            collection.update_all(|_, cell| prune_cell(cell));
        }
        found
    }

    /// Like `Entry::prune_losers`, but only for the elements of `delta`, which has just been
    /// merged.
    pub(super) fn prune_losers_among(&mut self, delta: &Entry) {
        for theirs in &delta.collections {
            if self.has_kind(theirs.kind()) && !theirs.kind().keeps_siblings() {
                let ours = self.collection_mut(theirs.kind());
                theirs.for_each_cell(|name, _| {
                    ours.update(name, |current| current.map_or(CellUpdate::Keep, prune_cell));
                });
            }
        }
    }

    // ---- digests ------------------------------------------------------------------------------

    /// The digest of all live data; [`Digest::NONE`] for a tombstone.
    #[inline(never)] // Common requests skip it.
    pub fn digest(&self, seed: HashSeed, key_hash: u64) -> Digest {
        let terms = TermHasher { seed, key_hash };
        let mut sum = Digest::NONE;
        for meta in &self.meta {
            sum = sum.plus(terms.meta(meta.dot));
        }
        for sibling in self.string.siblings() {
            sum = sum.plus(terms.sibling(sibling));
        }
        sum.plus(elements_digest(self, seed, key_hash))
    }

    /// The digest of all live data and of the causal context, which records removals.
    pub fn state_digest(&self, seed: HashSeed, key_hash: u64) -> Digest {
        let terms = TermHasher { seed, key_hash };
        let context = terms.context(self.context.vector(), self.context.cloud());
        self.digest(seed, key_hash).plus(context)
    }

    /// A digest that a merge changes exactly if it changes the [state digest](Self::state_digest).
    /// It only counts the single dots: one leaves the cloud only when the vector covers it.
    pub fn merge_digest(&self, seed: HashSeed, key_hash: u64) -> (Digest, usize, bool) {
        let vector = TermHasher { seed, key_hash }.context(self.context.vector(), &[]);
        let digest = self.digest(seed, key_hash).plus(vector);
        (digest, self.context.cloud().len(), self.has_relative_digest())
    }

    // ---- encoding -----------------------------------------------------------------------------

    /// Appends the entry's bytes.
    pub fn encode(&self, out: &mut impl WireWrite) {
        self.context.encode(out);
        self.encode_store(out);
    }

    /// Appends the live data, without the context.
    pub(super) fn encode_store(&self, out: &mut impl WireWrite) {
        out.put_varint(self.meta.len() as u64);
        self.meta.iter().for_each(|meta| encode_meta(out, meta));
        let string = if self.string.is_empty() { 0 } else { HAS_STRING };
        out.put_u8(self.collections.len() as u8 | string);
        if string > 0 {
            self.string.encode(out);
        }
        self.collections.iter().for_each(|collection| collection.encode(out));
    }

    /// Decodes an entry.
    #[cfg(any(test, feature = "simulation"))]
    pub fn decode(bytes: &[u8]) -> Result<Entry, WireError> {
        Entry::decode_with_seed(bytes, HashSeed(0))
    }

    /// Decodes an entry from all of `bytes`, rejecting malformed input. Consistency is not checked:
    /// see [`Entry::verify`]. Elements are ordered by `seed`; data encoded in that order is not
    /// sorted again.
    pub fn decode_with_seed(bytes: &[u8], seed: HashSeed) -> Result<Entry, WireError> {
        let mut entry = Entry { seed, ..Entry::default() };
        entry.read(bytes).map(|()| entry)
    }

    /// The same into an entry that is empty.
    pub(super) fn read(&mut self, bytes: &[u8]) -> Result<(), WireError> {
        let mut cursor = Cursor::new(bytes);
        self.context = CausalContext::decode(&mut cursor)?;
        self.read_store(&mut cursor, Trust::Untrusted)?;
        cursor.end()
    }

    /// Decodes bytes that this process has encoded and kept in memory, without validating the
    /// elements.
    ///
    /// # Panics
    /// If they are malformed: only a bug or faulty hardware corrupts memory, and continuing would
    /// spread the corruption.
    pub fn decode_trusted(bytes: &[u8]) -> Entry {
        let (mut cursor, mut entry) = (Cursor::new(bytes), Entry::new());
        entry.context = CausalContext::decode(&mut cursor).expect("a stored context decodes");
        entry.read_store(&mut cursor, Trust::Trusted).expect("a stored entry decodes");
        entry
    }

    /// Decodes the live data.
    pub(super) fn decode_store(
        cursor: &mut Cursor<'_>,
        context: CausalContext,
        seed: HashSeed,
    ) -> Result<Entry, WireError> {
        let mut entry = Entry { context, seed, ..Entry::default() };
        entry.read_store(cursor, Trust::Untrusted)?;
        Ok(entry)
    }

    /// Decodes the live data into an entry that has none.
    pub(super) fn read_store(
        &mut self,
        cursor: &mut Cursor<'_>,
        trust: Trust,
    ) -> Result<(), WireError> {
        for _ in 0..cursor.varint()? {
            let meta = decode_meta(cursor)?;
            if self.meta.last().is_some_and(|last| last.dot >= meta.dot) {
                return Err(WireError::Malformed("order of metas"));
            }
            self.meta.push(meta);
        }
        let parts = cursor.u8()?;
        if parts & HAS_STRING > 0 {
            self.string = Register::decode(cursor)?;
        }
        for _ in 0..parts & !HAS_STRING {
            let collection = Collection::decode(cursor, self.seed, trust)?;
            if self
                .collections
                .last()
                .is_some_and(|last| tag(last.kind()) >= tag(collection.kind()))
            {
                return Err(WireError::Malformed("order of types"));
            }
            self.collections.push(collection);
        }
        Ok(())
    }

    /// Validates untrusted input: every live dot is in the context, and every LZ4 block
    /// decompresses to its declared length.
    pub fn verify(&self) -> bool {
        let known = |dot: Dot| self.context.contains(dot);
        self.meta.iter().all(|meta| known(meta.dot))
            && self.string.verify(known)
            && self.collections.iter().all(|collection| collection.verify(known))
    }
}

#[inline]
fn exceeds_small(collection: &Collection) -> bool {
    collection.size() > SMALL_SIZE_MAX || collection.len() > SMALL_LEN_MAX
}

/// Merges one element: `ours` from the replica with context `our`, `theirs` from the one with
/// context `their`.
pub(super) fn merge_cell<'n>(
    ours: Option<&Cell<'_>>,
    our: &CausalContext,
    theirs: Option<&Cell<'n>>,
    their: &CausalContext,
) -> CellUpdate<'n> {
    match (ours, theirs) {
        (None, None) => CellUpdate::Keep,
        (Some(Cell::Single { dot, .. }), None) => {
            if their.contains(*dot) {
                CellUpdate::Remove
            } else {
                CellUpdate::Keep
            }
        }
        (None, Some(&Cell::Single { dot, value, expire_at })) => {
            if our.contains(dot) {
                CellUpdate::Keep
            } else {
                CellUpdate::Single { dot, value, expire_at }
            }
        }
        (Some(Cell::Single { dot: current, .. }), Some(Cell::Single { dot, .. }))
            if current == dot =>
        {
            CellUpdate::Keep
        }
        // Their write replaced ours.
        (
            Some(Cell::Single { dot: current, .. }),
            Some(&Cell::Single { dot, value, expire_at }),
        ) if their.contains(*current) && !our.contains(dot) => {
            CellUpdate::Single { dot, value, expire_at }
        }
        (ours, theirs) => {
            let mut register = ours.map_or_else(Register::default, register_of);
            let before = register.clone();
            let theirs = theirs.map_or_else(Register::default, register_of);
            register.merge(our, &theirs, their);
            if register == before { CellUpdate::Keep } else { CellUpdate::Register(register) }
        }
    }
}

/// Drops an element's losing values.
fn prune_cell(cell: &Cell<'_>) -> CellUpdate<'static> {
    let Cell::Register(_) = cell else { return CellUpdate::Keep };
    let register = register_of(cell);
    let mut winners = register.clone();
    winners.prune_losers();
    if winners == register { CellUpdate::Keep } else { CellUpdate::Register(winners) }
}

pub(super) fn encode_meta(out: &mut impl WireWrite, meta: &KeyMeta) {
    encode_dot(out, meta.dot);
    out.put_u8(tag(meta.kind) | u8::from(meta.expire_at.is_some()) << 7);
    if let Some(at) = meta.expire_at {
        out.put_varint(at.0);
    }
}

pub(super) fn decode_meta(cursor: &mut Cursor<'_>) -> Result<KeyMeta, WireError> {
    let dot = decode_dot(cursor)?;
    let tag = cursor.u8()?;
    let kind = *ValueKind::ALL.get(usize::from(tag & 0x7F)).ok_or(WireError::Malformed("type"))?;
    let expire_at = if tag & 0x80 == 0 { None } else { Some(UnixMs(cursor.varint()?)) };
    Ok(KeyMeta { dot, kind, expire_at })
}

/// The only collection, if a change of one element concerns nothing else: it is large, has
/// further elements and a cached digest, no write waits, and nothing expires by `until`.
#[inline]
pub(super) fn stable_collection(
    entry: &Entry,
    kind: ValueKind,
    until: UnixMs,
) -> Option<&Collection> {
    let (meta, all) = entry.only_collection()?;
    let is_stable = meta.kind == kind
        && meta.expire_at.is_none_or(|at| at > until)
        && all.first_expiry().is_none()
        && all.len() > 1
        && exceeds_small(all)
        && !entry.context.has_out_of_order_writes()
        && all.has_cached_digest();
    is_stable.then_some(all)
}

/// The share of the collections' elements in the digest.
#[inline]
pub fn elements_digest(entry: &Entry, seed: HashSeed, key_hash: u64) -> Digest {
    let terms = TermHasher { seed, key_hash };
    entry.collections.iter().fold(Digest::NONE, |sum, all| sum.plus(all.digest(terms)))
}
