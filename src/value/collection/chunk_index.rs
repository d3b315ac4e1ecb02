//! Lookups of many names in a large hash, set or sorted set, which come in the storage order of
//! another. That is the order of their hashes, so this is a hash join, one chunk at a time.

use hashbrown::HashTable;

use super::Collection;
use super::cell::member_at;
use super::leaf::Leaf;
use crate::element::Element;

/// The names of the last chunk that a lookup has reached. It only moves forward, so it is built at
/// most once for each chunk, in whatever order the names come.
pub(crate) struct ChunkIndex<'a> {
    collection: &'a Collection,
    /// The lowest hash of the chunk, and that of the next one.
    lower: u64,
    upper: Option<u64>,
    /// Each element's name, leaf and offset.
    table: HashTable<(&'a [u8], &'a Leaf, usize)>,
}

/// The hashes in a chunk share their upper bits, which the table would use.
const fn table_hash(hash: u64) -> u64 {
    hash.rotate_left(u64::BITS / 2) ^ hash
}

impl<'a> ChunkIndex<'a> {
    pub(crate) const fn new(collection: &'a Collection) -> ChunkIndex<'a> {
        ChunkIndex { collection, lower: 0, upper: Some(0), table: HashTable::new() }
    }

    /// The named member of a set or sorted set.
    #[inline]
    pub(crate) fn member(&mut self, name: &[u8]) -> Option<Element<'a>> {
        let (leaf, mut at) = self.find(name)?;
        Some(member_at(leaf.view(), self.collection.leaf_context(), &mut at))
    }

    /// Its leaf and offset.
    pub(crate) fn find(&mut self, name: &[u8]) -> Option<(&'a Leaf, usize)> {
        let (collection, hash) = (self.collection, self.collection.seed.hash_key(name));
        if hash < self.lower {
            let (position, found) = collection.find(name);
            return Some((collection.chunks.run(position), found.ok()?));
        }
        if self.upper.is_some_and(|upper| hash >= upper) {
            self.advance(hash);
        }
        self.table.find(table_hash(hash), |(held, ..)| *held == name).map(|one| (one.1, one.2))
    }

    fn advance(&mut self, hash: u64) {
        let Collection { chunks, seed, kind, .. } = self.collection;
        let (leaves, upper) = chunks.runs_around(hash);
        let hash_of = |(name, ..): &(&[u8], _, _)| table_hash(seed.hash_key(name));
        (self.lower, self.upper) = (leaves[0].lower, upper);
        self.table.clear();
        leaves.iter().for_each(Leaf::prefetch);
        for leaf in leaves {
            leaf.for_each_name(*kind, |name, bytes| {
                let entry = (name, leaf, bytes.start);
                self.table.insert_unique(hash_of(&entry), entry, hash_of);
            });
        }
    }
}
