//! Collection support for [element operations](crate::value::element_op), each of which looks up
//! its element only once.

use crate::value::element::OwnedName;
use crate::value::element_op::{CollectionEnd, ElementOp};

use super::cell::score_of;
use super::chunk_list::{BatchVec, ChunkPosition};
use super::leaf::{Cell, CellUpdate, Leaf};
use super::{Collection, LeafHint};

impl Collection {
    /// Whether any element has a TTL.
    pub(in crate::value) const fn has_expiring(&self) -> bool {
        self.expiring > 0
    }

    /// Prefetches what these operations will touch, assuming that all are like the first. Returns
    /// leaf hints for the elements that they name or pop by score.
    pub(in crate::value) fn prefetch_ops(&self, ops: &[ElementOp<'_>]) -> BatchVec<LeafHint> {
        let count = ops.len();
        match (ops, &self.score_index) {
            ([] | [_] | [ElementOp::Push(..), ..], _) => {}
            ([ElementOp::Pop(CollectionEnd::First), ..], _) => {
                prefetch_leaves(self.chunks.iter(), count)
            }
            ([ElementOp::Pop(CollectionEnd::Last), ..], _) => {
                prefetch_leaves(self.chunks.iter().rev(), count)
            }
            ([ElementOp::PopScored(CollectionEnd::First), ..], Some(score_index)) => {
                return self.prefetch(score_index.iter_from(0).take(count).map(|(_, name)| name));
            }
            ([ElementOp::PopScored(CollectionEnd::Last), ..], Some(score_index)) => {
                return self.prefetch(
                    score_index.iter_back_from(self.len()).take(count).map(|(_, name)| name),
                );
            }
            (_, None) => return self.prefetch(ops.iter().map(ElementOp::name)),
            (_, Some(score_index)) => {
                let hints = self.prefetch(ops.iter().map(ElementOp::name));
                score_index.prefetch(ops.iter().filter_map(|op| match op {
                    ElementOp::SetScore(_, score) => Some(*score),
                    _ => None,
                }));
                // An existing member is also removed from its old position.
                score_index.prefetch(ops.iter().zip(&hints).filter_map(|(op, hint)| {
                    let leaf = self.chunks.run(hint.0);
                    let at = leaf.find(self.kind, op.name())?;
                    Some(score_of(&leaf.item(self.leaf_context(), at).cell))
                }));
                return hints;
            }
        }
        BatchVec::new()
    }

    /// The name of a large sorted set's first member, or of its last.
    pub(in crate::value) fn end_member(&self, first: bool) -> Option<OwnedName> {
        self.score_index.as_ref()?.end_member(first).map(OwnedName::from_slice)
    }

    /// Replaces the named element with `new` if `accept`, called with the current cell, returns
    /// `Some`. Not for lists.
    #[inline]
    pub(in crate::value) fn put_if<T>(
        &mut self,
        name: &[u8],
        hint: Option<&LeafHint>,
        new: &CellUpdate<'_>,
        accept: impl FnOnce(Option<&Cell<'_>>) -> Option<T>,
    ) -> Option<T> {
        let position = self.find_leaf_near(name, hint);
        let leaf = self.chunks.run(position);
        let Some(at) = leaf.find(self.kind, name) else {
            let accepted = accept(None)?;
            self.put(name, position, leaf.bytes.len(), None, new);
            return Some(accepted);
        };
        let item = leaf.item(self.leaf_context(), at);
        let accepted = accept(Some(&item.cell))?;
        self.put(name, position, at, Some(&self.old_element(name, &item)), new);
        Some(accepted)
    }

    /// The leaf of a name. The hint `hint` affects only speed.
    #[inline]
    fn find_leaf_near(&self, name: &[u8], hint: Option<&LeafHint>) -> ChunkPosition {
        match hint {
            Some(&LeafHint(position)) => {
                self.chunks.find_hash_near(position, self.seed.hash_key(name))
            }
            None => self.find_leaf(name),
        }
    }

    /// Pops a list's first or last element if `accept` returns `Some`. Also returns the
    /// element's name.
    #[inline]
    pub(in crate::value) fn pop_if<T>(
        &mut self,
        first: bool,
        accept: impl FnOnce(&Cell<'_>) -> Option<T>,
    ) -> Option<(OwnedName, T)> {
        let (position, at) = self.locate_pop(first);
        let item = self.chunks.run(position).item(self.leaf_context(), at);
        let accepted = accept(&item.cell)?;
        let name = OwnedName::from_slice(item.name.bytes());
        self.put(&name, position, at, Some(&self.old_element(&name, &item)), &CellUpdate::Remove);
        Some((name, accepted))
    }
}

/// Prefetches the leaves that contain the next `count` elements.
fn prefetch_leaves<'l>(leaves: impl Iterator<Item = &'l Leaf>, mut count: usize) {
    for leaf in leaves {
        leaf.prefetch();
        let Some(left) = count.checked_sub(leaf.count as usize) else { return };
        count = left;
    }
}
