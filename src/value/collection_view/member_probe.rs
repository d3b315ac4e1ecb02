//! Membership tests for set algebra, where one input is scanned and the others are probed.

use crate::collection::chunk_index::ChunkIndex;
use crate::element::Element;
use crate::view::ValueKind;

use super::{CollectionView, ElementIter, Elements};

/// A search takes about as long as indexing so many members.
const MEMBERS_PER_SEARCH: usize = 4;

/// Looks up members of a set or sorted set, fastest in the order of [`CollectionView::members`].
pub struct MemberProbe<'v, 'a> {
    view: &'v CollectionView<'a>,
    index: Option<ChunkIndex<'v>>,
}

impl<'a> CollectionView<'a> {
    /// All elements in storage order, which spares a sorted set the sorting.
    pub fn members(&self) -> ElementIter<'_> {
        match self.elements() {
            _ if !matches!(self.kind, ValueKind::Set | ValueKind::Zset) => self.iter(),
            Elements::Listed(_) => self.iter(),
            Elements::Packed(packed) => ElementIter(Box::new(packed.member_elements())),
            Elements::Stored(all) => match all.members() {
                Some(members) => ElementIter(Box::new(members)),
                None => ElementIter(Box::new(all.iter_from(0))),
            },
        }
    }

    /// A probe for about `lookups` members.
    pub fn probe(&self, lookups: usize) -> MemberProbe<'_, 'a> {
        let dense = self.collection().filter(|all| all.len() / MEMBERS_PER_SEARCH < lookups);
        MemberProbe { view: self, index: dense.map(ChunkIndex::new) }
    }
}

impl<'v> MemberProbe<'v, '_> {
    /// Whether `name` is a member.
    #[inline]
    pub fn contains(&mut self, name: &[u8]) -> bool {
        match &mut self.index {
            Some(index) => index.find(name).is_some(),
            None => self.view.contains(name),
        }
    }

    /// The member of that name.
    pub fn get(&mut self, name: &[u8]) -> Option<Element<'v>> {
        match &mut self.index {
            Some(index) => index.member(name),
            None => self.view.get(name),
        }
    }
}
