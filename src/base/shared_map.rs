//! A copy-on-write map with byte strings as keys. Clones share the shards that neither has changed,
//! so cloning, changing one key and finding the differences take about the same time at any size up
//! to some ten thousand keys.

use std::collections::BTreeMap;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

const SHARDS: usize = 128;

type MapShard<V> = BTreeMap<Arc<[u8]>, Arc<V>>;

/// A map whose clones share their entries.
#[derive(Clone, Debug)]
pub struct SharedMap<V>(Vec<Arc<MapShard<V>>>);

fn shard_of(key: &[u8]) -> usize {
    xxh3_64(key) as usize % SHARDS
}

impl<V> Default for SharedMap<V> {
    fn default() -> Self {
        SharedMap(std::iter::repeat_n(Arc::default(), SHARDS).collect())
    }
}

impl<V> SharedMap<V> {
    /// Number of entries.
    #[allow(clippy::len_without_is_empty, reason = "no caller needs it")]
    pub fn len(&self) -> usize {
        self.0.iter().map(|shard| shard.len()).sum()
    }

    /// The value of `key`, if it has one.
    pub fn get(&self, key: &[u8]) -> Option<&Arc<V>> {
        self.0[shard_of(key)].get(key)
    }

    /// Sets or removes a key, and returns its old value.
    pub fn set(&mut self, key: &[u8], value: Option<Arc<V>>) -> Option<Arc<V>> {
        let shard = Arc::make_mut(&mut self.0[shard_of(key)]);
        match value {
            Some(value) => shard.insert(key.into(), value),
            None => shard.remove(key),
        }
    }

    /// All entries, by key.
    pub fn sorted(&self) -> impl ExactSizeIterator<Item = (&[u8], &Arc<V>)> {
        let all = self.0.iter().flat_map(|shard| shard.iter());
        let mut all: Vec<_> = all.map(|(key, value)| (&key[..], value)).collect();
        all.sort_unstable_by_key(|(key, _)| *key);
        all.into_iter()
    }
}

impl<V: Eq> SharedMap<V> {
    /// The keys that differ from `base`, with their values here.
    pub fn changes_since(&self, base: &Self) -> BTreeMap<Vec<u8>, Option<Arc<V>>> {
        let mut changes = BTreeMap::new();
        for (new, old) in self.0.iter().zip(&base.0).filter(|(new, old)| !Arc::ptr_eq(new, old)) {
            let mut old = old.iter().peekable();
            for (key, value) in new.iter() {
                while let Some((removed, _)) = old.next_if(|(other, _)| *other < key) {
                    changes.insert(removed.to_vec(), None);
                }
                if old.next_if(|(other, _)| *other == key).is_none_or(|(_, was)| was != value) {
                    changes.insert(key.to_vec(), Some(value.clone()));
                }
            }
            changes.extend(old.map(|(removed, _)| (removed.to_vec(), None)));
        }
        changes
    }
}
