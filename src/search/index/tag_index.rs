//! The index of a TAG field.

use kvorum_base::hash::HashSeed;
use smallvec::SmallVec;

use super::column::Column;
use super::dictionary::Dictionary;
use super::field_values::TermList;

/// The ids of one document's tags.
type TagIds = SmallVec<u32, 2>;

/// Documents by tag, and tags by document.
#[derive(Debug)]
pub(crate) struct TagIndex {
    pub(crate) dictionary: Dictionary,
    tags: Column<TagIds>,
    spilled_size: usize,
}

fn spilled_size(tags: &TagIds) -> usize {
    if tags.spilled() { tags.capacity() * size_of::<u32>() } else { 0 }
}

impl TagIndex {
    pub(super) fn new(seed: HashSeed) -> TagIndex {
        TagIndex { dictionary: Dictionary::new(seed), tags: Column::default(), spilled_size: 0 }
    }

    pub(super) fn insert(&mut self, id: u32, tags: &TermList) {
        let tags = tags.iter().flatten().map(|tag| self.dictionary.insert(tag, id).0).collect();
        self.spilled_size += spilled_size(&tags);
        self.tags.insert(id, tags);
    }

    pub(super) fn remove(&mut self, id: u32) {
        let Some(tags) = self.tags.remove(id) else { return };
        self.spilled_size -= spilled_size(&tags);
        for tag in tags {
            self.dictionary.remove(tag, id);
        }
    }

    pub(super) fn memory(&self) -> usize {
        self.dictionary.memory() + self.tags.memory() + self.spilled_size
    }

    /// The ids of a document's tags, in its own order. One may occur twice.
    pub(crate) fn tags(&self, id: u32) -> &[u32] {
        self.tags.get(id).map_or(&[], |tags| tags)
    }
}
