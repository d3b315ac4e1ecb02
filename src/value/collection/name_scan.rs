//! Scans by name, of a collection that is [ordered by name](crate::view::ValueKind).
//!
//! The chunk in which a scan starts is loaded. Later ones that are paged out stay so.

use std::ops::Range;

use smallvec::SmallVec;

use kvorum_base::id::Actor;

use super::Collection;
use super::leaf::{Cell, ElementName, Leaf, LeafItem};

impl Collection {
    /// Visits the elements from the name `from` on, while `visit` returns `true`.
    pub(crate) fn scan_from(&self, from: &[u8], mut visit: impl FnMut(&[u8], &Cell<'_>) -> bool) {
        let context = self.leaf_context();
        let (position, found) =
            if from.is_empty() { (self.chunks.first(), Err(0)) } else { self.find(from) };
        let (mut first, mut at) = (position.run(), found.unwrap_or_else(|at| at));
        for leaves in self.chunks.peek_from(position.chunk()) {
            for leaf in &leaves[std::mem::take(&mut first)..] {
                while at < leaf.bytes.len() {
                    let item = leaf.item(context, at);
                    if !visit(item.name.bytes(), &item.cell) {
                        return;
                    }
                    at = item.end;
                }
                at = 0;
            }
        }
    }

    /// Visits the elements in a range of names, while `visit` returns `true`. It may skip those whose
    /// `measure` is above `limit`. Measures are cached, so all calls must pass the same function.
    pub(crate) fn scan_pruned(
        &self,
        names: Range<&[u8]>,
        (limit, measure): (u64, impl Fn(&Cell<'_>) -> u64),
        mut visit: impl FnMut(&[u8], &Cell<'_>) -> bool,
    ) {
        let (context, first) = (self.leaf_context(), self.find_leaf(names.start));
        let last = self.chunks.chunk_where(|leaf| leaf.compare_name(context, 0, names.end).is_lt());
        let minimum_of = |leaf: &Leaf| leaf.items(context).map(|(_, one)| measure(&one.cell)).min();
        self.chunks.scan_pruned((first, last), (limit, minimum_of), |leaf| {
            leaf.items(context).all(|(_, item)| {
                let name = item.name.bytes();
                name < names.start || name < names.end && visit(name, &item.cell)
            })
        });
    }

    /// Visits the elements before the name `end`, or all, in reverse order while `visit` returns
    /// `true`.
    pub(crate) fn scan_before(
        &self,
        end: Option<&[u8]>,
        mut visit: impl FnMut(&[u8], &Cell<'_>) -> bool,
    ) {
        let position = end.map_or_else(|| self.chunks.last(), |end| self.find_leaf(end));
        let is_before = |item: &LeafItem<'_>| end.is_none_or(|end| item.name.bytes() < end);
        for chunk in (0..=position.chunk()).rev() {
            let leaves = self.chunks.peek(chunk);
            let count = if chunk == position.chunk() { position.run() + 1 } else { leaves.len() };
            for leaf in leaves[..count].iter().rev() {
                let items = leaf.items(self.leaf_context()).map(|(_, item)| item);
                let items: SmallVec<_, 16> = items.take_while(is_before).collect();
                if !items.iter().rev().all(|item| visit(item.name.bytes(), &item.cell)) {
                    return;
                }
            }
        }
    }

    /// The name of the last element.
    pub(crate) fn last_name(&self) -> Option<ElementName<'_>> {
        let leaf = (!self.is_empty()).then(|| self.chunks.run(self.chunks.last()))?;
        Some(leaf.item(self.leaf_context(), self.last_offset()).name)
    }

    /// The author of the last element, if that is known without decoding it.
    pub(crate) fn last_author(&self) -> Option<Actor> {
        let leaf = (!self.is_empty()).then(|| self.chunks.run(self.chunks.last()))?;
        leaf.author(&self.actors, self.last_offset())
    }
}
