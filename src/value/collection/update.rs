//! Collection updates: inserts, replaces or removes one element, and keeps the digest, sizes and
//! indexes up to date.

use crate::base::hash::Digest;
use crate::base::id::Actor;
use crate::base::time::{Dot, UnixMs};
use crate::value::element::{NameTooLong, OwnedName, list_name, name_between, position_in_steps};

use super::cell::{
    decode_score, digest_of, digest_of_register, expiry_of, for_each_cell_dot, score_of,
};
use super::chunk_list::ChunkPosition;
use super::layout::LEAF_SIZE_MAX;
use super::leaf::{ACTORS_MAX, Cell, CellUpdate, Leaf, LeafContext, LeafItem};
use super::owner_index::OwnerIndex;
use super::{CachedDigest, Collection};

/// What an element that is about to be replaced contributes to the digest and indexes.
pub(super) struct OldElement {
    /// Offset of the next element.
    end: usize,
    digest: Digest,
    score: f64,
    expire_at: Option<UnixMs>,
}

impl Collection {
    /// Updates the named element: `act` receives its current cell and returns the update.
    pub(in crate::value) fn update<'n>(
        &mut self,
        name: &[u8],
        act: impl FnOnce(Option<&Cell<'_>>) -> CellUpdate<'n>,
    ) {
        let (position, found) = self.find(name);
        let item = found.ok().map(|at| self.chunks.run(position).item(self.leaf_context(), at));
        let old = item.as_ref().map(|item| self.old_element(name, item));
        let start = found.unwrap_or_else(|at| at);
        let new = match act(item.as_ref().map(|item| &item.cell)) {
            CellUpdate::Keep => return,
            CellUpdate::Remove if item.is_none() => return,
            CellUpdate::Register(register) if register.is_empty() && item.is_none() => return,
            CellUpdate::Register(register) if register.is_empty() => CellUpdate::Remove,
            // Use the shorter single-value encoding if possible.
            CellUpdate::Register(register) => match register.as_single() {
                Some((dot, value, expire_at)) if self.can_index_actor(dot.actor) => {
                    let value = value.clone();
                    let new = CellUpdate::Single { dot, value: value.as_packed(), expire_at };
                    return self.put(name, position, start, old.as_ref(), &new);
                }
                _ => CellUpdate::Register(register),
            },
            new => new,
        };
        // Pushes arrive at a replica by name.
        if self.kind.is_ordered_by_name() && old.is_none() {
            let is_first = position == self.chunks.first() && start == 0;
            let is_last =
                position == self.chunks.last() && start == self.chunks.run(position).bytes.len();
            if is_first || is_last {
                return self.push(is_first, name, &new);
            }
        }
        self.put(name, position, start, old.as_ref(), &new);
    }

    /// Removes up to `count` list elements from `index` on, and visits each.
    pub(in crate::value) fn remove_range(
        &mut self,
        index: usize,
        mut count: usize,
        mut visit: impl FnMut(&[u8], &Cell<'_>),
    ) {
        while let Some((position, within)) = self.chunks.locate(index).filter(|_| count > 0) {
            let (leaf, start) = (self.chunks.run(position), self.offset(position, within));
            let context = LeafContext { kind: self.kind, actors: &self.actors };
            let (taken, mut end) = (count.min(leaf.count as usize - within), start);
            for _ in 0..taken {
                let LeafItem { name, cell, end: next } = leaf.item(context, end);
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

    /// The name for an element that `dot` pushes at the front or back of a list. The list must not
    /// be empty.
    pub(in crate::value) fn name_for_push(
        &self,
        first: bool,
        dot: Dot,
    ) -> Result<OwnedName, NameTooLong> {
        let position = if first { self.chunks.first() } else { self.chunks.last() };
        let (leaf, at) = (self.chunks.run(position), if first { 0 } else { self.last_offset() });
        if let Some(step) = leaf.list_position(at) {
            let step = if first { step.checked_sub(1) } else { step.checked_add(1) };
            if let Some(step) = step {
                return Ok(OwnedName::from_slice(&list_name(step, dot)));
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

    /// Pushes an element at the front or back of a list.
    pub(in crate::value) fn push(&mut self, first: bool, name: &[u8], new: &CellUpdate<'_>) {
        let mut position = if first { self.chunks.first() } else { self.chunks.last() };
        let leaf_size = self.chunks.run(position).bytes.len();
        // Start a new leaf instead of splitting the full one: more pushes are likely.
        if self.is_large() && leaf_size + new.size() > LEAF_SIZE_MAX {
            let hlc = new.hlc().unwrap_or_default();
            let leaf = Leaf::with_capacity(hlc, position_in_steps(name), LEAF_SIZE_MAX);
            self.capacity_bytes += leaf.bytes.capacity();
            position = self.chunks.push_run(first, leaf);
        }
        let at = if first { 0 } else { self.chunks.run(position).bytes.len() };
        self.put(name, position, at, None, new);
    }

    /// Removes a list's first or last element and returns its name. It must not be the only
    /// element.
    pub(in crate::value) fn pop(&mut self, first: bool, visit: impl FnMut(Dot)) -> OwnedName {
        let (position, at) = self.locate_pop(first);
        let item = self.chunks.run(position).item(self.leaf_context(), at);
        let name = OwnedName::from_slice(item.name.bytes());
        let old = self.old_element(&name, &item);
        for_each_cell_dot(&item.cell, visit);
        self.put(&name, position, at, Some(&old), &CellUpdate::Remove);
        name
    }

    /// The leaf and offset of a list's first or last element.
    #[inline]
    pub(super) fn locate_pop(&mut self, first: bool) -> (ChunkPosition, usize) {
        if first {
            return (self.chunks.first(), 0);
        }
        if self.tail_offsets.is_empty() {
            // Cache the offsets: one pop from the back is usually followed by more.
            self.chunks.run(self.chunks.last()).collect_offsets(self.kind, &mut self.tail_offsets);
        }
        (self.chunks.last(), self.last_offset())
    }

    /// Whether an actor is in the actor table or can be added to it.
    fn can_index_actor(&self, actor: Actor) -> bool {
        self.actors.contains(&actor) || self.actors.len() < ACTORS_MAX
    }

    /// Adds the author of a single value to the actor table, if there is space.
    #[inline]
    pub(super) fn index_actor(&mut self, new: &CellUpdate<'_>) {
        if let CellUpdate::Single { dot, .. } = new
            && !self.actors.contains(&dot.actor)
            && self.actors.len() < ACTORS_MAX
        {
            self.actors.push(dot.actor);
        }
    }

    /// Captures what an element contributes to the digest and indexes.
    #[inline]
    pub(super) fn old_element(&self, name: &[u8], item: &LeafItem<'_>) -> OldElement {
        OldElement {
            end: item.end,
            digest: self.cached_digest.as_ref().map_or(Digest::NONE, |cached| {
                digest_of(cached.hasher, self.kind, name, &item.cell)
            }),
            score: self.score_index.as_ref().map_or(0.0, |_| score_of(&item.cell)),
            expire_at: expiry_of(&item.cell),
        }
    }

    /// Writes an element into a leaf at offset `start`, replacing `old` if there is one.
    pub(super) fn put(
        &mut self,
        name: &[u8],
        position: ChunkPosition,
        start: usize,
        old: Option<&OldElement>,
        new: &CellUpdate<'_>,
    ) {
        self.index_actor(new);
        self.update_tail_offsets(position, start, new);
        let has_same_score = self.has_same_score(old, new);
        if let Some(old) = old {
            self.remove_from_indexes(name, old, has_same_score);
        }
        self.add_to_indexes(name, new, has_same_score);
        let context = LeafContext { kind: self.kind, actors: &self.actors };
        let is_owned = self.owner_index.is_some() && OwnerIndex::covers(name);
        if is_owned
            && old.is_some()
            && let Some(index) = &mut self.owner_index
        {
            index.remove(name, &self.chunks.run(position).item(context, start).cell);
        }
        let end = old.map_or(start, |old| old.end);
        let (bytes, capacity) = (&mut self.used_bytes, &mut self.capacity_bytes);
        let was_empty = self.chunks.len() == 0;
        let is_ordered_by_name = self.kind.is_ordered_by_name();
        self.chunks.update(position, |leaf| {
            if was_empty {
                // Use the first dot and position as the origin, so that later ones encode as small
                // deltas.
                leaf.hlc = new.hlc().map_or(leaf.hlc, |hlc| hlc.0);
                if is_ordered_by_name {
                    leaf.lower = position_in_steps(name);
                }
            }
            let (before, had) = (leaf.bytes.len(), leaf.bytes.capacity());
            leaf.write(context, start, end, name, new);
            *bytes = *bytes + leaf.bytes.len() - before;
            *capacity = *capacity + leaf.bytes.capacity() - had;
        });
        if is_owned && !matches!(new, CellUpdate::Remove) {
            self.add_to_owner_index(name);
        }
        self.rebalance(position, start);
        let old_expiry = old.and_then(|old| old.expire_at);
        if old_expiry.is_some_and(|at| at <= self.next_expiry) {
            self.refresh_next_expiry();
        }
    }

    /// The cached offsets of the last leaf stay valid only if its last element is removed.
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

    /// Whether a sorted set member is rewritten with its current score.
    fn has_same_score(&self, old: Option<&OldElement>, new: &CellUpdate<'_>) -> bool {
        let (true, Some(old)) = (self.score_index.is_some(), old) else { return false };
        let score = match new {
            CellUpdate::Keep | CellUpdate::Remove => return false,
            CellUpdate::Single { value, .. } => decode_score(value),
            CellUpdate::Register(register) => register.score(),
        };
        old.score.to_bits() == score.to_bits()
    }

    /// Removes an element that is being replaced from the digest and indexes.
    fn remove_from_indexes(&mut self, name: &[u8], old: &OldElement, has_same_score: bool) {
        if let Some(cached) = &mut self.cached_digest {
            cached.sum = cached.sum.minus(old.digest);
        }
        if let Some(score_index) = self.score_index.as_mut().filter(|_| !has_same_score) {
            score_index.remove(old.score, name);
        }
        if let Some(at) = old.expire_at {
            self.remove_expiry(name, at);
        }
    }

    /// Adds an element that is being written to the digest and indexes.
    fn add_to_indexes(&mut self, name: &[u8], new: &CellUpdate<'_>, has_same_score: bool) {
        let (digest, score, expire_at) = match new {
            CellUpdate::Keep | CellUpdate::Remove => return,
            CellUpdate::Single { dot, value, expire_at } => {
                let digest =
                    self.cached_digest.as_ref().map(|t| t.hasher.element(self.kind, name, *dot));
                (digest, self.score_index.as_ref().map(|_| decode_score(value)), *expire_at)
            }
            CellUpdate::Register(register) => {
                let siblings = register.siblings();
                let digest =
                    |t: &CachedDigest| digest_of_register(t.hasher, self.kind, name, siblings);
                let score = self.score_index.as_ref().map(|_| register.score());
                (self.cached_digest.as_deref().map(digest), score, register.expire_at())
            }
        };
        if let (Some(cached), Some(digest)) = (&mut self.cached_digest, digest) {
            cached.sum = cached.sum.plus(digest);
        }
        if let (Some(score_index), Some(score), false) =
            (&mut self.score_index, score, has_same_score)
        {
            score_index.insert(score, name);
        }
        if let Some(at) = expire_at {
            self.add_expiry(name, at);
        }
    }

    /// Calls `change` with each element's name and cell, and applies the updates it returns.
    pub(in crate::value) fn update_all(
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
