//! Lookups of many names in a hash, set or sorted set. The leaves of a large one are scattered in
//! memory, so those of several names are found together, and their cache misses overlap.

use crate::collection::leaf::Leaf;
use crate::element::Element;

use super::CollectionView;

/// Fewer names gain nothing from a batch.
const BATCH_LEN_MIN: usize = 4;

const BATCH_LEN: usize = 32;

/// One name, and the leaf in which it would be, if that is known.
pub struct NameLookup<'v, 'n> {
    /// The name.
    pub name: &'n [u8],
    view: &'v CollectionView<'v>,
    leaf: Option<&'v Leaf>,
}

impl CollectionView<'_> {
    /// A lookup for each name, in order.
    #[inline]
    pub fn look_up<'n>(
        &self,
        names: impl ExactSizeIterator<Item = &'n [u8]> + Clone,
    ) -> impl Iterator<Item = NameLookup<'_, 'n>> {
        let batched = self.collection().filter(|all| {
            names.len() >= BATCH_LEN_MIN && all.is_hashed_in_memory() && !all.has_expired(self.now)
        });
        let (mut ahead, mut leaves) = (names.clone(), Vec::new().into_iter());
        names.map(move |name| {
            if let Some(all) = batched.filter(|_| leaves.len() == 0) {
                leaves = all.prefetched_leaves(&mut ahead.by_ref().take(BATCH_LEN)).into_iter();
            }
            NameLookup { name, view: self, leaf: leaves.next() }
        })
    }
}

impl<'v> NameLookup<'v, '_> {
    /// As [`CollectionView::contains`].
    #[inline]
    pub fn exists(&self) -> bool {
        match self.leaf {
            Some(leaf) => leaf.view().find(self.view.kind, self.name).is_some(),
            None => self.view.contains(self.name),
        }
    }

    /// As [`CollectionView::get`].
    #[inline]
    pub fn element(&self) -> Option<Element<'v>> {
        match (self.leaf, self.view.collection()) {
            (Some(leaf), Some(all)) => all.element_in(leaf, self.name),
            _ => self.view.get(self.name),
        }
    }
}
