//! Collection updates: inserts, replaces or removes one element, and keeps the digest, sizes and
//! indexes up to date.

use crate::element::{
    FIRST_STEP, NameTooLong, OwnedName, list_name, name_between, position_in_steps,
};
use crate::view::ValueKind;
use kvorum_base::branch_hint::cold_path;
use kvorum_base::hash::Digest;
use kvorum_base::time::Dot;
use kvorum_base::unlikely;

use super::cell::{
    decode_score, digest_of, digest_of_register, expiry_of, for_each_cell_dot, score_of,
};
use super::chunk_list::ChunkPosition;
use super::layout::{LEAF_SIZE_MAX, LEAF_SIZE_MIN, ONLY_LEAF_SIZE_MAX};
use super::leaf::{ACTORS_MAX, Cell, CellUpdate, Leaf, LeafContext, LeafItem, PlainItem};
use super::owner_index::OwnerIndex;
use super::{CachedDigest, Collection};

/// Where an element is, or would be inserted.
#[derive(Clone, Copy)]
struct ElementPlace {
    position: ChunkPosition,
    /// Its offset, and that of the next element. They are equal if it does not exist.
    start: usize,
    end: usize,
    /// Its share of the cached digest.
    digest: Digest,
}

impl ElementPlace {
    const fn vacant(position: ChunkPosition, at: usize) -> ElementPlace {
        ElementPlace { position, start: at, end: at, digest: Digest::NONE }
    }
}

impl Collection {
    /// Updates the named element: `act` receives its current cell and returns the update.
    pub(crate) fn update<'n>(
        &mut self,
        name: &[u8],
        act: impl FnOnce(Option<&Cell<'_>>) -> CellUpdate<'n>,
    ) {
        let (place, cell) = self.locate(name);
        let new = act(cell.as_ref());
        self.store(name, &place, &new);
    }

    /// Replaces or removes the named element, and appends the dots that it had to `replaced`.
    pub(crate) fn replace(&mut self, name: &[u8], new: &CellUpdate<'_>, replaced: &mut Vec<Dot>) {
        let (place, cell) = self.locate(name);
        if let Some(cell) = &cell {
            for_each_cell_dot(cell, |dot| replaced.push(dot));
        }
        self.store(name, &place, new);
    }

    fn locate(&mut self, name: &[u8]) -> (ElementPlace, Option<Cell<'_>>) {
        if unlikely!(self.chunks.has_pages()) {
            self.make_space_for(name);
        }
        match self.find(name) {
            (position, Err(at)) => (ElementPlace::vacant(position, at), None),
            (position, Ok(at)) => {
                let item = self.chunks.run(position).item(self.leaf_context(), at);
                (self.place_of(position, at, &item), Some(item.cell))
            }
        }
    }

    #[inline]
    fn place_of(&self, position: ChunkPosition, start: usize, item: &LeafItem<'_>) -> ElementPlace {
        let digest = self.cached_digest.as_ref().map_or(Digest::NONE, |cached| {
            digest_of(cached.hasher, self.kind, item.name.bytes(), &item.cell)
        });
        ElementPlace { position, start, end: item.end, digest }
    }

    /// Applies an update at the place of `name`.
    fn store(&mut self, name: &[u8], place: &ElementPlace, new: &CellUpdate<'_>) {
        let ElementPlace { position, start, end, .. } = *place;
        match new {
            CellUpdate::Keep => return,
            CellUpdate::Remove if start == end => return,
            CellUpdate::Register(register) if register.is_empty() => {
                return self.store(name, place, &CellUpdate::Remove);
            }
            // Use the shorter single-value encoding if possible.
            CellUpdate::Register(register) => {
                cold_path();
                if let Some((dot, value, expire_at)) = register.as_single() {
                    let value = value.as_packed();
                    return self.store(name, place, &CellUpdate::Single { dot, value, expire_at });
                }
            }
            CellUpdate::Remove | CellUpdate::Single { .. } => {}
        }
        // Pushes arrive at a replica by name.
        if self.kind.is_ordered_by_name() && start == end {
            let is_first = position == self.chunks.first() && start == 0;
            let is_last =
                || position == self.chunks.last() && start == self.chunks.run(position).bytes.len();
            if is_first || is_last() {
                return self.push(is_first, name, new);
            }
        }
        self.put(name, place, new);
    }

    /// Removes up to `count` list elements from `index` on, and visits each.
    pub(crate) fn remove_range(
        &mut self,
        index: usize,
        mut count: usize,
        mut visit: impl FnMut(&[u8], &Cell<'_>),
    ) {
        while let Some((position, within)) = self.chunks.locate(index).filter(|_| count > 0) {
            let (leaf, start) = (self.chunks.run(position), self.offset(position, within));
            let context = LeafContext { kind: self.kind, actors: &self.actors };
            let (taken, mut end) = (count.min(leaf.count as usize - within), start);
            if let Some(next) = self.chunks.next(position).filter(|_| taken < count) {
                self.chunks.run(next).prefetch();
            }
            for _ in 0..taken {
                let LeafItem { name, cell, end: next } = leaf.view().item_inlined(context, end);
                if let Some(cached) = &mut self.cached_digest {
                    let term = digest_of(cached.hasher, self.kind, name.bytes(), &cell);
                    cached.sum = cached.sum.minus(term);
                }
                if let Some(index) = &mut self.owner_index
                    && OwnerIndex::covers(name.bytes())
                {
                    index.remove(name.bytes(), &cell);
                }
                self.expiring -= u32::from(expiry_of(&cell).is_some());
                visit(name.bytes(), &cell);
                end = next;
            }
            self.tail_offsets.clear();
            self.used_bytes -= end - start;
            self.chunks.update(position, |leaf| {
                self.capacity_bytes -= leaf.bytes.capacity();
                leaf.remove_run(start..end, taken);
                self.capacity_bytes += leaf.bytes.capacity();
            });
            self.rebalance(position, start);
            count -= taken;
        }
        self.refresh_next_expiry();
    }

    /// The name for an element that `dot` pushes at the front or back of a list.
    pub(crate) fn name_for_push(&self, first: bool, dot: Dot) -> Result<OwnedName, NameTooLong> {
        if self.is_empty() {
            return Ok(OwnedName::from(&list_name(FIRST_STEP, dot)));
        }
        let position = if first { self.chunks.first() } else { self.chunks.last() };
        let (leaf, at) = (self.chunks.run(position), if first { 0 } else { self.last_offset() });
        if let Some(step) = leaf.list_position(at) {
            let step = if first { step.checked_sub(1) } else { step.checked_add(1) };
            if let Some(step) = step {
                return Ok(OwnedName::from(&list_name(step, dot)));
            }
        }
        let end = leaf.item(self.leaf_context(), at).name;
        let end = Some(end.bytes());
        if first { name_between(None, end, dot) } else { name_between(end, None, dot) }
    }

    /// The offset of the last element in the last leaf. The collection must not be empty.
    pub(super) fn last_offset(&self) -> usize {
        let leaf = self.chunks.run(self.chunks.last());
        self.offset(self.chunks.last(), leaf.count as usize - 1)
    }

    /// Pushes an element at the front or back of a list or a stream.
    pub(crate) fn push(&mut self, first: bool, name: &[u8], new: &CellUpdate<'_>) {
        let is_indexed = self.kind == ValueKind::Stream && OwnerIndex::covers(name);
        match PlainItem::of(name, new).filter(|_| !is_indexed) {
            Some(item) => self.push_plain(first, &[item]),
            None => self.push_cell(first, name, new),
        }
    }

    /// Pushes elements one after the other, and accounts once for each leaf.
    pub(crate) fn push_plain(&mut self, first: bool, mut items: &[PlainItem<'_>]) {
        while let Some(next) = items.first() {
            let mut count = self.fill_end_leaf(first, items);
            if unlikely!(count == 0) {
                self.push_cell(first, &next.name(), &next.update());
                count = 1;
            }
            items = &items[count..];
        }
    }

    /// Pushes as many elements as the leaf at that end has space for, and returns their number.
    #[inline]
    fn fill_end_leaf(&mut self, first: bool, items: &[PlainItem<'_>]) -> usize {
        // The first element sets the leaf's origin.
        if self.is_empty() {
            return 0;
        }
        let position = if first { self.chunks.first() } else { self.chunks.last() };
        let size_max = if self.is_large() { LEAF_SIZE_MAX } else { ONLY_LEAF_SIZE_MAX };
        let count = self.chunks.update(position, |leaf| {
            self.used_bytes -= leaf.bytes.len();
            let push =
                |item: &&PlainItem<'_>| leaf.push_in_place(&self.actors, (first, size_max), item);
            let count = items.iter().take_while(push).count();
            self.used_bytes += leaf.bytes.len();
            count
        });
        if let Some(CachedDigest { hasher, sum, .. }) = self.cached_digest.as_deref_mut() {
            for item in &items[..count] {
                *sum = sum.plus(hasher.element(self.kind, &item.name(), item.dot));
            }
        }
        if !self.tail_offsets.is_empty() && position == self.chunks.last() {
            self.tail_offsets.clear();
        }
        count
    }

    fn push_cell(&mut self, first: bool, name: &[u8], new: &CellUpdate<'_>) {
        let mut position = if first { self.chunks.first() } else { self.chunks.last() };
        let mut size = self.chunks.run(position).bytes.len();
        // Start a new leaf instead of splitting the full one: more pushes are likely.
        if self.is_large() && size + new.size() > LEAF_SIZE_MAX {
            let hlc = new.hlc().unwrap_or_default();
            let leaf = Leaf::with_capacity(hlc, position_in_steps(name), LEAF_SIZE_MAX);
            self.capacity_bytes += leaf.bytes.capacity();
            (position, size) = (self.chunks.push_run(first, leaf), 0);
        }
        self.put(name, &ElementPlace::vacant(position, if first { 0 } else { size }), new);
    }

    /// Removes a list's first or last element, and returns its name. Its dots join `replaced`.
    pub(crate) fn pop(&mut self, first: bool, replaced: &mut Vec<Dot>) -> OwnedName {
        let (position, at) = self.locate_pop(first);
        let item = self.chunks.run(position).item(self.leaf_context(), at);
        let name = OwnedName::from(item.name.bytes());
        for_each_cell_dot(&item.cell, |dot| replaced.push(dot));
        self.put(&name, &self.place_of(position, at, &item), &CellUpdate::Remove);
        name
    }

    /// The leaf and offset of a list's first or last element.
    #[inline]
    fn locate_pop(&mut self, first: bool) -> (ChunkPosition, usize) {
        if first {
            return (self.chunks.first(), 0);
        }
        if self.tail_offsets.is_empty() && self.is_large() {
            // Cache the offsets: one pop from the back is usually followed by more.
            self.chunks.run(self.chunks.last()).collect_offsets(self.kind, &mut self.tail_offsets);
        }
        (self.chunks.last(), self.last_offset())
    }

    /// Adds the author of a single value to the actor table, if there is space.
    #[inline]
    pub(super) fn index_actor(&mut self, new: &CellUpdate<'_>) {
        if let CellUpdate::Single { dot, .. } = new
            && self.actors.iter().all(|actor| *actor != dot.actor)
            && self.actors.len() < ACTORS_MAX
        {
            self.actors.push(dot.actor);
        }
    }

    /// Writes an element at its place, or removes it.
    fn put(&mut self, name: &[u8], place: &ElementPlace, new: &CellUpdate<'_>) {
        let has_indexes =
            self.score_index.is_some() || self.owner_index.is_some() && OwnerIndex::covers(name);
        let may_expire =
            !matches!(new, CellUpdate::Remove | CellUpdate::Single { expire_at: None, .. });
        let is_balanced = match has_indexes || may_expire || self.expiring > 0 {
            true => self.write_indexed(name, place, new),
            false => self.write(name, place, new),
        };
        if !is_balanced {
            self.rebalance(place.position, place.start);
        }
    }

    /// Changes the leaf and the digest. Returns whether the leaf's size is still right.
    fn write(&mut self, name: &[u8], place: &ElementPlace, new: &CellUpdate<'_>) -> bool {
        let (ElementPlace { position, start, end, digest }, kind) = (*place, self.kind);
        self.index_actor(new);
        if !self.tail_offsets.is_empty() {
            self.update_tail_offsets(position, start, new);
        }
        if let Some(CachedDigest { hasher, sum, .. }) = self.cached_digest.as_deref_mut() {
            *sum = sum.minus(digest).plus(match new {
                CellUpdate::Keep | CellUpdate::Remove => Digest::NONE,
                CellUpdate::Single { dot, .. } => hasher.element(kind, name, *dot),
                CellUpdate::Register(all) => {
                    cold_path();
                    digest_of_register(*hasher, kind, name, all.siblings())
                }
            });
        }
        let (was_empty, is_large) = (self.is_empty(), self.is_large());
        self.chunks.update(position, |leaf| {
            if unlikely!(was_empty) {
                // Use the first dot and position as the origin, so that later ones encode as small
                // deltas.
                leaf.hlc = new.hlc().map_or(leaf.hlc, |hlc| hlc.0);
                if kind.is_ordered_by_name() {
                    leaf.lower = position_in_steps(name);
                }
            }
            let (before, capacity) = (leaf.bytes.len(), leaf.bytes.capacity());
            leaf.write(LeafContext { kind, actors: &self.actors }, start, end, name, new);
            let (size, has_shrunk) = (leaf.bytes.len(), leaf.bytes.len() < before);
            if has_shrunk && (is_large || capacity > 2 * ONLY_LEAF_SIZE_MAX) {
                leaf.shrink(kind.is_ordered_by_name() && (start == 0 || end == before));
            }
            self.used_bytes = self.used_bytes + size - before;
            self.capacity_bytes = self.capacity_bytes + leaf.bytes.capacity() - capacity;
            match is_large {
                true => size <= LEAF_SIZE_MAX && !(has_shrunk && size < LEAF_SIZE_MIN),
                false => size <= ONLY_LEAF_SIZE_MAX,
            }
        })
    }

    /// The same, with the indexes of scores, owners and expiry times.
    #[inline(never)] // Common requests skip it.
    fn write_indexed(&mut self, name: &[u8], place: &ElementPlace, new: &CellUpdate<'_>) -> bool {
        let context = LeafContext { kind: self.kind, actors: &self.actors };
        let old = (place.start < place.end)
            .then(|| self.chunks.run(place.position).item(context, place.start).cell);
        if let Some(index) = &mut self.score_index {
            let new = match new {
                CellUpdate::Keep | CellUpdate::Remove => None,
                CellUpdate::Single { value, .. } => Some(decode_score(value)),
                CellUpdate::Register(register) => Some(register.score()),
            };
            let old = old.as_ref().map(score_of);
            if old.map(f64::to_bits) != new.map(f64::to_bits) {
                old.into_iter().for_each(|score| index.remove(score, name));
                new.into_iter().for_each(|score| index.insert(score, name));
            }
        }
        let is_owned = self.owner_index.is_some() && OwnerIndex::covers(name);
        if let (true, Some(index), Some(old)) = (is_owned, &mut self.owner_index, &old) {
            index.remove(name, old);
        }
        let old_expiry = old.as_ref().and_then(expiry_of);
        let new_expiry = match new {
            CellUpdate::Keep | CellUpdate::Remove => None,
            CellUpdate::Single { expire_at, .. } => *expire_at,
            CellUpdate::Register(register) => register.expire_at(),
        };
        let (old_expiry, new_expiry) =
            if old_expiry == new_expiry { (None, None) } else { (old_expiry, new_expiry) };
        old_expiry.into_iter().for_each(|at| self.remove_expiry(name, at));
        new_expiry.into_iter().for_each(|at| self.add_expiry(name, at));

        let is_balanced = self.write(name, place, new);
        if is_owned && !matches!(new, CellUpdate::Remove) {
            self.add_to_owner_index(name);
        }
        if old_expiry.is_some_and(|at| at <= self.next_expiry) {
            self.refresh_next_expiry();
        }
        is_balanced
    }

    /// The cached offsets of the last leaf stay valid only if its last element is removed.
    #[inline(never)] // Common requests skip it.
    fn update_tail_offsets(&mut self, position: ChunkPosition, start: usize, new: &CellUpdate<'_>) {
        let takes_last = matches!(new, CellUpdate::Remove)
            && position == self.chunks.last()
            && self.tail_offsets.last().is_some_and(|&at| at as usize == start);
        if takes_last {
            self.tail_offsets.pop();
        } else {
            self.tail_offsets.clear();
        }
    }

    /// Calls `change` with each element's name and cell, and applies the updates it returns.
    pub(crate) fn update_all(
        &mut self,
        mut change: impl FnMut(&[u8], &Cell<'_>) -> CellUpdate<'static>,
    ) {
        // Removing many at once rebuilds the collection in memory.
        let can_rebuild = !self.has_pages();
        let (mut changes, mut removed, mut index) = (Vec::new(), Vec::new(), 0);
        self.for_each_cell(|name, cell| {
            match change(name, cell) {
                CellUpdate::Keep => {}
                CellUpdate::Remove if can_rebuild => removed.push(index),
                new => changes.push((name.to_vec(), new)),
            }
            index += 1;
        });
        if changes.is_empty() && self.is_large() && removed.len() > self.len() / 8 {
            return self.remove_many(&removed);
        }
        if !removed.is_empty() {
            let mut indexes = removed.into_iter().peekable();
            let all = self.items().enumerate();
            let removed = all.filter(|(index, _)| indexes.next_if_eq(index).is_some());
            changes
                .extend(removed.map(|(_, item)| (item.name.bytes().to_vec(), CellUpdate::Remove)));
        }
        for (name, new) in changes {
            self.update(&name, |_| new);
        }
    }
}

/// Removes the members of a sorted set that have the ranks from `rank` on, and visits each. The
/// score index drops them in one step.
pub(super) fn remove_adjacent_members(
    all: &mut Collection,
    rank: usize,
    names: &[OwnedName],
    visit: &mut dyn FnMut(&[u8], &Cell<'_>),
) {
    if let Some(index) = &mut all.score_index {
        index.remove_range(rank, names.len());
    }
    for name in names {
        let (place, cell) = all.locate(name);
        let cell = cell.expect("the score index has only members");
        visit(name, &cell);
        if let Some(at) = expiry_of(&cell) {
            all.remove_expiry(name, at);
        }
        if !all.write(name, &place, &CellUpdate::Remove) {
            all.rebalance(place.position, place.start);
        }
    }
    all.refresh_next_expiry();
}
