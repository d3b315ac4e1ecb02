//! In-memory layout of a collection's elements, for small and large collections.
//!
//! ```text
//! small   one leaf, scanned linearly; hash and set in insertion order
//! large   hash, set, sorted set   a chunk list of leaves, ordered by keyed hash of the name
//!         list, stream            leaves ordered by name, which starts with a position
//!         sorted set              in addition, an index of all members by score
//!         stream                  in addition, an index of the pending deliveries by owner
//! ```
//!
//! See `chunk_list` for the chunk list and `score_index` for the score index.
//!
//! A change costs two binary searches and touches one leaf of a few hundred bytes. The hash uses
//! the cluster's seed, so an HSCAN cursor means the same on every node and clients cannot craft
//! names that collide in one leaf (hash flooding).
//!
//! Invariants: names are unique; a name is in the leaf of its hash or position; the score index has
//! every member with its score; the cached digest equals a full recomputation.
//!
//! Encoding:
//! ```text
//! kind u8 │ actors count u8 { u32 } … │ hlc u64 │ lower u64, if ordered by name │ count varint
//!         │ elements, varint-prefixed (see `leaf`)
//! ```

pub(crate) mod append;
mod bulk_build;
mod capacity;
pub(super) mod cell;
mod chunk;
pub(super) mod chunk_index;
mod chunk_list;
mod expiry;
mod external_sort;
mod layout;
pub(super) mod leaf;
mod name_scan;
mod only_value;
mod owner_index;
mod paging;
pub(super) mod range_removal;
pub(super) mod range_scan;
mod relocation;
pub(super) mod score_index;
mod slice_deque;
mod split;
mod update;
pub(super) mod value_scan;

#[cfg(test)]
mod tests;

use std::cmp::Ordering;
use std::collections::HashMap;
use std::ops::Range;

use smallvec::SmallVec;

use kvorum_base::hash::{Digest, HashSeed};
use kvorum_base::id::Actor;
use kvorum_base::time::{Dot, UnixMs};
use kvorum_base::unlikely;
use kvorum_base::wire::{ByteCounter, Cursor, WireError, WireWrite};

use super::collection::leaf::LeafView;
use super::digest::TermHasher;
use super::element::{Element, OwnedName};
use super::packed_entry::PackedElements;
use super::view::ValueKind;

use cell::{digest_of, expiry_of, is_cell_visible, member_at, register_of, score_of, to_element};
use chunk_list::{BatchVec, ChunkList, ChunkPosition};
use layout::ONLY_LEAF_SIZE_MAX;
use leaf::{ACTORS_MAX, Cell, Leaf, LeafContext, LeafItem, LeafOrigin};
use owner_index::OwnerIndex;
use score_index::ScoreIndex;
use split::empty_leaf_for;

/// Number of low hash bits that a scan cursor omits.
pub(super) const SCAN_SHIFT: u32 = 12;

/// Above this many elements, a merge looks names up in a hash table.
const NAME_TABLE_LEN_MIN: usize = 32;

/// How many leaves ahead iteration prefetches.
const PREFETCH_DISTANCE: usize = 4;

/// The digest of all elements, updated incrementally.
#[derive(Clone, Copy, Debug)]
struct CachedDigest {
    hasher: TermHasher,
    sum: Digest,
    /// The sum leaves out the elements that the collection had when it began.
    is_relative: bool,
}

/// Whether encoded bytes must be validated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Trust {
    /// They come from outside the process.
    Untrusted,
    /// This process has encoded them, and kept them in memory.
    Trusted,
}

/// The elements of a hash, set, sorted set, list or stream, stored in leaves.
#[derive(Clone, Debug)]
pub(super) struct Collection {
    kind: ValueKind,
    seed: HashSeed,
    actors: SmallVec<Actor, 4>,
    chunks: ChunkList<Leaf>,
    score_index: Option<Box<ScoreIndex>>,
    owner_index: Option<Box<OwnerIndex>>,
    /// The number of elements with a TTL, the earliest expiry, and (with several leaves) an index
    /// of all expiries.
    expiring: u32,
    next_expiry: UnixMs,
    expiry_index: Option<Box<ScoreIndex>>,
    /// Bytes used by all leaves, and their total capacity.
    used_bytes: usize,
    capacity_bytes: usize,
    cached_digest: Option<Box<CachedDigest>>,
    /// Cached offsets of the last few elements in a list's last leaf; empty if unknown.
    tail_offsets: Vec<u32>,
}

/// Compares elements only, not how they are divided into leaves.
impl PartialEq for Collection {
    fn eq(&self, other: &Collection) -> bool {
        if self.kind != other.kind || self.len() != other.len() {
            return false;
        }
        let theirs = other.cells_by_name();
        self.items().all(|item| {
            let found = theirs.get(item.name.bytes());
            found.is_some_and(|cell| register_of(cell) == register_of(&item.cell))
        })
    }
}

impl Collection {
    /// An empty collection of the given type.
    pub(super) fn new(kind: ValueKind, seed: HashSeed) -> Collection {
        Collection {
            kind,
            seed,
            actors: SmallVec::new(),
            chunks: ChunkList::from_run(Leaf::default()),
            score_index: None,
            owner_index: None,
            expiring: 0,
            next_expiry: UnixMs(u64::MAX),
            expiry_index: None,
            used_bytes: 0,
            capacity_bytes: 0,
            cached_digest: None,
            tail_offsets: Vec::new(),
        }
    }

    /// Makes this a collection of `count` elements that do not expire, and keeps its allocation.
    pub(super) fn refill(
        &mut self,
        (kind, seed): (ValueKind, HashSeed),
        actors: impl Iterator<Item = Actor>,
        (elements, count): (LeafView<'_>, u32),
    ) {
        if self.is_large() {
            self.reset();
        }
        (self.kind, self.seed, self.cached_digest) = (kind, seed, None);
        (self.expiring, self.next_expiry) = (0, UnixMs(u64::MAX));
        self.actors.clear();
        actors.for_each(|actor| self.actors.push(actor));
        self.tail_offsets.clear();
        self.chunks.update(self.chunks.first(), |leaf| {
            leaf.refill(elements, count);
            (self.used_bytes, self.capacity_bytes) = (leaf.bytes.len(), leaf.bytes.capacity());
        });
    }

    #[cold]
    fn reset(&mut self) {
        *self = Collection::new(self.kind, self.seed);
    }

    /// Frees the capacity that [`Collection::refill`] has kept.
    pub(super) fn shrink_to_fit(&mut self) {
        self.tail_offsets = Vec::new();
        if let Some(leaf) = self.only_leaf() {
            self.set_leaves(ChunkList::from_run(leaf.shrunk_copy()));
        }
    }

    /// The type.
    pub(super) const fn kind(&self) -> ValueKind {
        self.kind
    }

    /// Number of elements, including expired ones.
    pub(super) fn len(&self) -> usize {
        self.chunks.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn leaf_context(&self) -> LeafContext<'_> {
        LeafContext { kind: self.kind, actors: &self.actors }
    }

    /// The only leaf of a small collection.
    fn only_leaf(&self) -> Option<&Leaf> {
        self.chunks.only()
    }

    // ---- lookup -------------------------------------------------------------------------------

    /// The leaf in which an element is, or would be.
    fn find_leaf(&self, name: &[u8]) -> ChunkPosition {
        if self.only_leaf().is_some() {
            return self.chunks.first();
        }
        if !self.kind.is_ordered_by_name() {
            let hash = self.seed.hash_key(name);
            return self.chunks.find_hash(hash);
        }
        let context = self.leaf_context();
        self.chunks.find(|leaf| leaf.count > 0 && leaf.compare_name(context, 0, name).is_le())
    }

    /// An element's leaf and offset, or the offset at which to insert it.
    fn find(&self, name: &[u8]) -> (ChunkPosition, Result<usize, usize>) {
        if self.kind.is_ordered_by_name()
            && let Some(found) = self.find_at_list_end(name)
        {
            return found;
        }
        let position = self.find_leaf(name);
        let leaf = self.chunks.run(position);
        let found = match self.kind {
            ValueKind::List | ValueKind::Stream => leaf.find_in_order(self.leaf_context(), name),
            kind => leaf.view().find(kind, name).ok_or(leaf.bytes.len()),
        };
        (position, found)
    }

    /// The same for a name at or beyond an end of a list, where most writes are.
    #[inline(never)] // Keeps its hot caller short.
    fn find_at_list_end(&self, name: &[u8]) -> Option<(ChunkPosition, Result<usize, usize>)> {
        let (context, first, last) = (self.leaf_context(), self.chunks.first(), self.chunks.last());
        if self.is_empty() {
            return None;
        }
        match self.chunks.run(first).compare_name(context, 0, name).reverse() {
            Ordering::Less => return Some((first, Err(0))),
            Ordering::Equal => return Some((first, Ok(0))),
            Ordering::Greater => {}
        }
        let (leaf, at) = (self.chunks.run(last), self.last_offset());
        match leaf.compare_name(context, at, name).reverse() {
            Ordering::Less => None,
            Ordering::Equal => Some((last, Ok(at))),
            Ordering::Greater => Some((last, Err(leaf.bytes.len()))),
        }
    }

    /// Prefetches the leaves of these elements, which are scattered in memory: first the leaf
    /// headers, then their bytes.
    pub(super) fn prefetch<'n>(&self, names: impl Iterator<Item = &'n [u8]>) {
        if !self.kind.is_ordered_by_name() && self.is_large() {
            let hashes: BatchVec<u64> = names.map(|name| self.seed.hash_key(name)).collect();
            let positions = self.chunks.find_hashes(&hashes);
            positions.iter().for_each(|&position| self.chunks.run(position).prefetch());
        }
    }

    /// Whether its leaves are found by hashes, and none is paged out.
    pub(super) fn is_hashed_in_memory(&self) -> bool {
        !self.kind.is_ordered_by_name() && self.is_large() && !self.chunks.has_pages()
    }

    /// The leaves of these names in such a collection, prefetched in the same way.
    pub(super) fn prefetched_leaves(&self, names: &mut dyn Iterator<Item = &[u8]>) -> Vec<&Leaf> {
        let hashes: BatchVec<u64> = names.map(|name| self.seed.hash_key(name)).collect();
        let positions = self.chunks.find_hashes(&hashes);
        let leaves = positions.iter().map(|&position| self.chunks.run(position));
        leaves.inspect(|leaf| leaf.prefetch()).collect()
    }

    /// The element of that name in its leaf.
    pub(super) fn element_in<'l>(&'l self, leaf: &'l Leaf, name: &[u8]) -> Option<Element<'l>> {
        let at = leaf.view().find(self.kind, name)?;
        Some(to_element(self.kind, &leaf.item(self.leaf_context(), at)))
    }

    /// Prefetches these members of a sorted set, and the places of their new and old scores.
    pub(super) fn prefetch_scored(&self, members: &[(f64, &[u8])]) {
        if self.chunks.has_pages() {
            return;
        }
        self.prefetch(members.iter().map(|(_, name)| *name));
        if let Some(index) = &self.score_index {
            index.prefetch(members.iter().map(|(score, _)| *score));
            index
                .prefetch(members.iter().filter_map(|(_, name)| Some(score_of(&self.cell(name)?))));
        }
    }

    /// The byte offset of the element at an index within a leaf.
    fn offset(&self, position: ChunkPosition, index: usize) -> usize {
        let leaf = self.chunks.run(position);
        let known = (index + self.tail_offsets.len()).checked_sub(leaf.count as usize);
        match known.and_then(|nth| self.tail_offsets.get(nth)) {
            Some(&at) if position == self.chunks.last() => at as usize,
            _ => leaf.offset(self.kind, index),
        }
    }

    /// The stored cell of the named element.
    pub(super) fn cell(&self, name: &[u8]) -> Option<Cell<'_>> {
        let (position, found) = self.find(name);
        found.ok().map(|at| self.chunks.run(position).item(self.leaf_context(), at).cell)
    }

    /// Whether the named element exists, and is visible at `now`.
    pub(super) fn contains(&self, name: &[u8], now: UnixMs) -> bool {
        let leaf = self.uncached_leaf(name);
        self.cell_in(leaf.as_ref(), name).is_some_and(|cell| is_cell_visible(&cell, now))
    }

    /// The element of that name, as commands see it.
    pub(super) fn element(&self, name: &[u8]) -> Option<Element<'_>> {
        if let Some(leaf) = self.uncached_leaf(name) {
            return self.item_in(&leaf, name).map(|item| to_element(self.kind, &item).into_owned());
        }
        let (position, found) = self.find(name);
        let at = found.ok()?;
        Some(to_element(self.kind, &self.chunks.run(position).item(self.leaf_context(), at)))
    }

    /// Visits all leaves, prefetching a few ahead. Those that are paged out stay so.
    fn for_each_leaf(&self, mut visit: impl FnMut(&Leaf)) {
        for leaves in self.chunks.peek_from(0) {
            for (nth, leaf) in leaves.iter().enumerate() {
                leaves.get(nth + PREFETCH_DISTANCE).into_iter().for_each(Leaf::prefetch);
                visit(leaf);
            }
        }
    }

    /// The elements of a chunk, copied so that it need not stay in memory.
    fn copy_elements(&self, position: ChunkPosition) -> Vec<Element<'static>> {
        let leaves = self.chunks.peek(position.chunk());
        let items = leaves.iter().flat_map(|leaf| leaf.items(self.leaf_context()));
        items.map(|(_, item)| to_element(self.kind, &item).into_owned()).collect()
    }

    /// All elements. Loads the chunks that it reaches.
    fn items(&self) -> impl Iterator<Item = LeafItem<'_>> {
        let context = self.leaf_context();
        self.chunks.iter().flat_map(move |leaf| leaf.items(context).map(|(_, item)| item))
    }

    /// Visits each element's name and cell, in storage order.
    pub(super) fn for_each_cell(&self, mut visit: impl FnMut(&[u8], &Cell<'_>)) {
        self.all_items(|item| {
            visit(item.name.bytes(), &item.cell);
            true
        });
    }

    /// Whether the predicate holds for all cells.
    pub(super) fn all_cells(&self, mut predicate: impl FnMut(&Cell<'_>) -> bool) -> bool {
        self.all_items(|item| predicate(&item.cell))
    }

    /// Like `items().all`, in plain loops: nested iterators cost more than decoding an element.
    #[inline]
    fn all_items(&self, mut predicate: impl FnMut(&LeafItem<'_>) -> bool) -> bool {
        let context = self.leaf_context();
        for leaves in self.chunks.peek_from(0) {
            for leaf in leaves.iter() {
                let mut at = 0;
                while at < leaf.bytes.len() {
                    let item = leaf.item(context, at);
                    if !predicate(&item) {
                        return false;
                    }
                    at = item.end;
                }
            }
        }
        true
    }

    /// The scores of a small sorted set's members, in order, and where each member's name is in
    /// [`Collection::small_bytes`].
    pub(super) fn sorted_members(&self) -> Vec<(f64, Range<usize>)> {
        self.small_elements().sorted_members()
    }

    /// The elements of a small collection.
    fn small_elements(&self) -> PackedElements<'_> {
        PackedElements::new(self.kind, self.small_bytes(), self.len() as u32)
    }

    /// The encoded elements of a small collection.
    pub(super) fn small_bytes(&self) -> &[u8] {
        &self.only_leaf().expect("a small collection has one leaf").bytes
    }

    /// The elements from an index on, in storage order, which for a list is list order.
    pub(super) fn iter_from(&self, index: usize) -> impl Iterator<Item = Element<'_>> {
        let context = self.leaf_context();
        let mut next = self.chunks.locate(index);
        let mut leaf: Option<(&Leaf, usize)> = None;
        let mut copied = Vec::new().into_iter();
        std::iter::from_fn(move || {
            loop {
                if let Some((run, at)) = leaf
                    && at < run.bytes.len()
                {
                    let item = run.item(context, at);
                    leaf = Some((run, item.end));
                    return Some(to_element(context.kind, &item));
                }
                if let Some(element) = copied.next() {
                    return Some(element);
                }
                let (position, skip) = next?;
                if unlikely!(!self.chunks.is_loaded(position)) {
                    copied = self.copy_elements(position).into_iter();
                    next = self.chunks.next_chunk(position).map(|position| (position, 0));
                    continue;
                }
                let run = self.chunks.run(position);
                leaf = Some((run, self.offset(position, skip)));
                next = self.chunks.next(position).map(|position| (position, 0));
            }
        })
    }

    /// The members of a set or sorted set in storage order, unless some are paged out.
    pub(super) fn members(&self) -> Option<impl Iterator<Item = Element<'_>>> {
        let (context, mut leaves) = (self.leaf_context(), self.chunks.iter().peekable());
        let (mut leaf, mut at) = (LeafView { bytes: &[], hlc: 0, lower: 0 }, 0);
        (!self.chunks.has_pages()).then_some(std::iter::from_fn(move || {
            while at == leaf.bytes.len() {
                (leaf, at) = (leaves.next()?.view(), 0);
                leaves.peek().inspect(|next| next.prefetch());
            }
            Some(member_at(leaf, context, &mut at))
        }))
    }

    /// The elements before an index, in reverse storage order.
    pub(super) fn iter_back_from(&self, index: usize) -> impl Iterator<Item = Element<'_>> {
        let context = self.leaf_context();
        let mut next = index.checked_sub(1).and_then(|last| self.chunks.locate(last));
        let (mut items, mut copied) = (Vec::<LeafItem<'_>>::new(), Vec::new());
        std::iter::from_fn(move || {
            loop {
                if let Some(item) = items.pop() {
                    return Some(to_element(context.kind, &item));
                }
                if let Some(element) = copied.pop() {
                    return Some(element);
                }
                let (position, last) = next?;
                if unlikely!(!self.chunks.is_loaded(position)) {
                    copied = self.copy_elements(position);
                    next = self.chunks.previous_chunk(position).map(|at| (at, usize::MAX - 1));
                    continue;
                }
                let leaf = self.chunks.run(position);
                items
                    .extend(leaf.items(context).map(|(_, item)| item).take(last.saturating_add(1)));
                next = self.chunks.previous(position).map(|position| (position, usize::MAX - 1));
            }
        })
    }

    /// The names of up to `count` list elements, starting at index `index`.
    pub(super) fn names(&self, index: usize, count: usize) -> Vec<Vec<u8>> {
        let Some((position, within)) = self.chunks.locate(index) else { return Vec::new() };
        let context = self.leaf_context();
        let mut positions =
            std::iter::successors(Some(position), |&position| self.chunks.next(position));
        let first = positions.next().into_iter();
        let items =
            first.chain(positions).flat_map(|position| self.chunks.run(position).items(context));
        items.skip(within).take(count).map(|(_, item)| item.name.bytes().to_vec()).collect()
    }

    /// The score index of a large sorted set.
    pub(super) fn score_index(&self) -> Option<ScoreOrder<'_>> {
        self.score_index.as_deref().map(ScoreOrder)
    }

    /// Scans a large hash or set from the hash `from`, in whole leaves, until it has `count`
    /// elements. Also returns the hash at which the next leaf starts, which is greater than
    /// `iter_from` even without the low [`SCAN_SHIFT`] bits.
    pub(super) fn scan(&self, from: u64, count: usize) -> (Vec<Element<'_>>, Option<u64>) {
        let mut position = Some(self.chunks.find_hash(from));
        let mut found = Vec::new();
        let is_beyond = |leaf: &Leaf| leaf.lower >> SCAN_SHIFT > from >> SCAN_SHIFT;
        while let Some(at) = position {
            let leaf = self.chunks.run(at);
            if found.len() >= count && is_beyond(leaf) {
                return (found, Some(leaf.lower));
            }
            let items = leaf.items(self.leaf_context()).map(|(_, item)| item);
            let wanted = items.filter(|item| self.seed.hash_key(item.name.bytes()) >= from);
            found.extend(wanted.map(|item| to_element(self.kind, &item)));
            position = self.chunks.next(at);
        }
        (found, None)
    }

    /// Whether the collection has several leaves.
    pub(super) fn is_large(&self) -> bool {
        self.only_leaf().is_none()
    }

    /// Every cell by its name.
    fn cells_by_name(&self) -> HashMap<Vec<u8>, Cell<'_>> {
        self.items().map(|item| (item.name.bytes().to_vec(), item.cell)).collect()
    }

    /// All elements that have not expired at `now`, as commands see them.
    pub(super) fn visible_elements(&self, now: UnixMs) -> Vec<Element<'_>> {
        let alive = self.items().filter(|item| is_cell_visible(&item.cell, now));
        alive.map(|item| to_element(self.kind, &item)).collect()
    }

    // ---- digest and size ----------------------------------------------------------------------

    /// The digest of all elements.
    #[inline]
    pub(super) fn digest(&self, hasher: TermHasher) -> Digest {
        match &self.cached_digest {
            Some(cached) if cached.hasher == hasher => cached.sum,
            _ => self.compute_digest(hasher),
        }
    }

    fn compute_digest(&self, hasher: TermHasher) -> Digest {
        let mut sum = Digest::NONE;
        self.for_each_cell(|name, cell| sum = sum.plus(digest_of(hasher, self.kind, name, cell)));
        sum
    }

    /// Whether the digest of all elements is cached.
    pub(super) fn has_cached_digest(&self) -> bool {
        self.cached_digest.as_ref().is_some_and(|cached| !cached.is_relative)
    }

    /// Maintains the digest incrementally from now on.
    pub(super) fn cache_digest(&mut self, hasher: TermHasher) {
        self.end_relative_digest();
        let sum = self.digest(hasher);
        self.cached_digest = Some(Box::new(CachedDigest { hasher, sum, is_relative: false }));
    }

    /// See [`Entry::start_relative_digest`](super::entry::Entry::start_relative_digest).
    pub(super) fn start_relative_digest(&mut self, hasher: TermHasher) {
        let cached = CachedDigest { hasher, sum: Digest::NONE, is_relative: true };
        self.cached_digest = Some(Box::new(cached));
    }

    pub(super) fn has_relative_digest(&self) -> bool {
        self.cached_digest.as_ref().is_some_and(|cached| cached.is_relative)
    }

    pub(super) fn end_relative_digest(&mut self) {
        self.cached_digest.take_if(|cached| cached.is_relative);
    }

    /// Approximate memory use in bytes.
    pub(super) fn memory(&self) -> usize {
        let index = self.paged_index().map_or(0, ScoreIndex::memory);
        let tail = self.tail_offsets.capacity() * size_of::<u32>();
        self.chunks.memory(self.capacity_bytes) + index + tail
    }

    /// Bytes of all elements.
    pub(super) const fn size(&self) -> usize {
        self.used_bytes
    }

    // ---- encoding -----------------------------------------------------------------------------

    /// Appends the collection's bytes.
    pub(super) fn encode(&self, out: &mut impl WireWrite) {
        out.put_u8(super::element::tag(self.kind));
        out.put_u8(self.actors.len() as u8);
        self.actors.iter().for_each(|actor| out.put_u32(actor.0));
        let only_leaf = self.only_leaf();
        let origin = only_leaf.map_or_else(|| self.common_origin(), Leaf::origin);
        out.put_u64(origin.hlc);
        if self.kind.is_ordered_by_name() {
            out.put_u64(origin.lower);
        }
        out.put_varint(self.len() as u64);
        match only_leaf {
            Some(leaf) => out.put_bytes(&leaf.bytes),
            None => self.encode_leaves(origin, out),
        }
    }

    /// The origin for all leaves together: that of the first element, so that decoding and
    /// re-encoding gives the same bytes.
    fn common_origin(&self) -> LeafOrigin {
        match self.items().next() {
            Some(first) => empty_leaf_for(&first).origin(),
            None => self.chunks.run(self.chunks.first()).origin(),
        }
    }

    /// Encodes all leaves as one. The result may be large, so instead of buffering it this makes
    /// two passes: the first computes the length prefix.
    #[inline(never)] // Common requests skip it.
    fn encode_leaves(&self, origin: LeafOrigin, out: &mut impl WireWrite) {
        let mut size = ByteCounter::default();
        self.for_each_leaf(|leaf| leaf.encode_all_rebased(self.kind, origin, &mut size));
        out.put_varint(size.0 as u64);
        out.reserve_hint(size.0);
        let mut buffer = Vec::new();
        self.for_each_leaf(|leaf| {
            buffer.clear();
            leaf.encode_all_rebased(self.kind, origin, &mut buffer);
            out.put(&buffer);
        });
    }

    /// Decodes a collection. LZ4 blocks are not checked: see [`Collection::verify`].
    pub(super) fn decode(
        cursor: &mut Cursor<'_>,
        seed: HashSeed,
        trust: Trust,
    ) -> Result<Collection, WireError> {
        let kind = super::element::kind_of(cursor.u8()?).ok_or(WireError::Malformed("type"))?;
        let mut collection = Collection::new(kind, seed);
        let actors = usize::from(cursor.u8()?);
        if actors > ACTORS_MAX {
            return Err(WireError::Malformed("authors"));
        }
        for _ in 0..actors {
            collection.actors.push(Actor(cursor.u32()?));
        }
        let hlc = cursor.u64()?;
        let lower = if kind.is_ordered_by_name() { cursor.u64()? } else { 0 };
        let count = u32::try_from(cursor.varint()?).map_err(|_| WireError::Malformed("count"))?;
        let bytes = cursor.bytes()?.to_vec();
        if count == 0 {
            return Err(WireError::Malformed("empty collection"));
        }
        let leaf = Leaf { bytes, hlc, lower, count, ..Leaf::default() };
        if trust == Trust::Untrusted {
            leaf.check(collection.leaf_context())?;
        }
        // Only hash fields expire.
        let may_expire =
            kind == ValueKind::Hash && leaf.may_have_expiring(collection.leaf_context());
        (collection.used_bytes, collection.capacity_bytes) =
            (leaf.bytes.len(), leaf.bytes.capacity());
        collection.chunks = ChunkList::from_run(leaf);
        let (mut expiring, mut next) = (0, UnixMs(u64::MAX));
        if may_expire {
            collection.for_each_cell(|_, cell| {
                if let Some(at) = expiry_of(cell) {
                    expiring += 1;
                    next = next.min(at);
                }
            });
        }
        (collection.expiring, collection.next_expiry) = (expiring, next);
        if collection.used_bytes > ONLY_LEAF_SIZE_MAX && count > 1 {
            collection.split(collection.chunks.first(), false);
        }
        Ok(collection)
    }

    /// Validates untrusted input: names are unique and, in a list, ascending; every LZ4 block
    /// decompresses to its declared length; and all dots are `known`.
    pub(super) fn verify(&self, known: impl Fn(Dot) -> bool) -> bool {
        let mut last: Option<OwnedName> = None;
        let is_valid = self.all_items(|item| {
            let rises = last.as_ref().is_none_or(|last| &last[..] < item.name.bytes());
            if self.kind.is_ordered_by_name() && self.len() > 1 {
                last = Some(OwnedName::from(item.name.bytes()));
            }
            rises
                && match &item.cell {
                    Cell::Single { dot, value, .. } => known(*dot) && value.is_valid(),
                    cell => register_of(cell).verify(&known),
                }
        });
        is_valid && self.has_unique_names()
    }

    /// Whether names are unique. In a large collection, names with the same hash share a leaf.
    fn has_unique_names(&self) -> bool {
        let mut names: Vec<(u64, &[u8])> = Vec::new();
        // A list's names were already checked to be ascending.
        self.kind.is_ordered_by_name()
            || self.len() == 1
            || self.chunks.iter().all(|leaf| {
                names.clear();
                leaf.for_each_name(self.kind, |name, _| {
                    names.push((self.seed.hash_key(name), name))
                });
                names.sort_unstable();
                names.windows(2).all(|pair| pair[0] != pair[1])
            })
    }

    /// A table of cells by name, if the collection is a single leaf with enough elements to make
    /// one worthwhile.
    pub(super) fn names_table(&self) -> Option<HashMap<Vec<u8>, Cell<'_>>> {
        (self.len() > NAME_TABLE_LEN_MIN && !self.is_large()).then(|| self.cells_by_name())
    }
}

/// A read-only handle to a sorted set's score index.
#[derive(Clone, Copy)]
pub(super) struct ScoreOrder<'a>(&'a ScoreIndex);

impl<'a> ScoreOrder<'a> {
    pub(super) fn rank(self, score: f64, name: &[u8]) -> usize {
        self.0.rank(score, name)
    }

    pub(super) fn count_below(self, is_below: impl Fn(f64, &[u8]) -> bool) -> usize {
        self.0.count_below(is_below)
    }

    pub(super) fn iter_from(self, index: usize) -> impl Iterator<Item = (f64, &'a [u8])> {
        self.0.iter_from(index)
    }

    pub(super) fn iter_back_from(self, index: usize) -> impl Iterator<Item = (f64, &'a [u8])> {
        self.0.iter_back_from(index)
    }
}
