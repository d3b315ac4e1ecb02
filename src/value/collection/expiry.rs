//! Expiry of collection elements (hash field TTLs).
//!
//! A large collection keeps an ordered index of all expiry times. Finding the expired elements is
//! linear in their number, and checking whether there are any takes constant time. A small
//! collection is scanned.

use std::collections::BTreeSet;

use kvorum_base::time::UnixMs;

use super::Collection;
use super::cell::{expiry_of, is_cell_visible};

/// Expiry times of elements, with the hashes of their names.
pub(super) type FieldExpiryIndex = BTreeSet<(UnixMs, u64)>;

/// Approximate memory per index entry, in bytes.
const INDEX_ENTRY_SIZE: usize = 26;

/// If more than one element in this many has expired, their indexes are found by a full scan.
const FULL_SCAN_RATIO: usize = 16;

impl Collection {
    /// When the first element expires.
    pub(crate) fn first_expiry(&self) -> Option<UnixMs> {
        (self.expiring > 0).then_some(self.next_expiry)
    }

    /// Whether some element has expired by `now`.
    pub(crate) const fn has_expired(&self, now: UnixMs) -> bool {
        self.expiring > 0 && self.next_expiry.0 <= now.0
    }

    /// Whether any element is visible at `now`.
    #[inline]
    pub(crate) fn is_visible(&self, now: UnixMs) -> bool {
        if self.has_expired(now) { self.has_unexpired(now) } else { !self.is_empty() }
    }

    #[cold]
    fn has_unexpired(&self, now: UnixMs) -> bool {
        match &self.expiry_index {
            Some(expiries) => {
                self.len() > self.expiring as usize
                    || expiries.last().is_some_and(|last| last.0 > now)
            }
            None => self.items().any(|item| is_cell_visible(&item.cell, now)),
        }
    }

    /// How many elements have expired by `now`.
    pub(crate) fn expired_len(&self, now: UnixMs) -> usize {
        match &self.expiry_index {
            _ if !self.has_expired(now) => 0,
            Some(expiries) => expiries.range(..=(now, u64::MAX)).count(),
            None => self.items().filter(|item| !is_cell_visible(&item.cell, now)).count(),
        }
    }

    /// The names of elements that have expired by `now`, up to about `size` bytes in total. With an
    /// index, the earliest come first.
    pub(crate) fn expired_names(&self, now: UnixMs, size: usize) -> Vec<Vec<u8>> {
        let mut names: Vec<Vec<u8>> = Vec::new();
        let mut total_size = 0;
        let mut take = |name: &[u8]| {
            names.push(name.to_vec());
            total_size += name.len() + size_of::<Vec<u8>>();
            total_size < size
        };
        match &self.expiry_index {
            _ if !self.has_expired(now) => {}
            Some(expiries) => {
                for &(_, hash) in expiries.range(..=(now, u64::MAX)) {
                    let leaf = self.chunks.run(self.chunks.find_hash(hash));
                    let mut items = leaf.items(self.leaf_context()).map(|(_, item)| item);
                    let is_it = |name: &[u8]| self.seed.hash_key(name) == hash;
                    let found = items.find(|item| is_it(item.name.bytes()));
                    if found.is_some_and(|item| !take(item.name.bytes())) {
                        break;
                    }
                }
            }
            None => {
                for item in self.items().filter(|item| !is_cell_visible(&item.cell, now)) {
                    if !take(item.name.bytes()) {
                        break;
                    }
                }
            }
        }
        names
    }

    /// The ascending indexes of all elements that have expired by `now`.
    pub(crate) fn expired_indexes(&self, now: UnixMs) -> Vec<usize> {
        let count = self.expired_len(now);
        match &self.expiry_index {
            _ if count == 0 => Vec::new(),
            Some(expiries) if count < self.len() / FULL_SCAN_RATIO => {
                let due = expiries.range(..=(now, u64::MAX));
                let mut indexes: Vec<usize> =
                    due.filter_map(|expiry| self.index_of_hash(expiry.1)).collect();
                indexes.sort_unstable();
                indexes
            }
            _ => {
                let all = self.items().enumerate();
                let due = all.filter(|(_, item)| !is_cell_visible(&item.cell, now));
                due.map(|(index, _)| index).collect()
            }
        }
    }

    /// The index of the element whose name has this hash.
    fn index_of_hash(&self, hash: u64) -> Option<usize> {
        let position = self.chunks.find_hash(hash);
        let mut items = self.chunks.run(position).items(self.leaf_context());
        let within = items.position(|(_, item)| self.seed.hash_key(item.name.bytes()) == hash)?;
        Some(self.chunks.count_before(position) + within)
    }

    /// Registers the TTL of an added element.
    pub(super) fn add_expiry(&mut self, name: &[u8], at: UnixMs) {
        self.expiring += 1;
        self.next_expiry = self.next_expiry.min(at);
        if self.is_large() && !self.kind.is_ordered_by_name() {
            let hash = self.seed.hash_key(name);
            self.expiry_index.get_or_insert_default().insert((at, hash));
        }
    }

    /// Unregisters the TTL of a removed element.
    pub(super) fn remove_expiry(&mut self, name: &[u8], at: UnixMs) {
        self.expiring -= 1;
        if let Some(expiries) = &mut self.expiry_index {
            expiries.remove(&(at, self.seed.hash_key(name)));
        }
    }

    /// Recomputes the next expiry, after the element that had it was removed.
    pub(super) fn refresh_next_expiry(&mut self) {
        let next = match &self.expiry_index {
            _ if self.expiring == 0 => None,
            Some(expiries) => expiries.first().map(|first| first.0),
            None => self.items().filter_map(|item| expiry_of(&item.cell)).min(),
        };
        self.next_expiry = next.unwrap_or(UnixMs(u64::MAX));
    }

    /// Rebuilds the expiry index of a large collection; a small one needs none.
    pub(super) fn rebuild_expiry_index(&mut self) {
        let needs_index = self.is_large() && self.expiring > 0 && !self.kind.is_ordered_by_name();
        self.expiry_index = needs_index.then(|| {
            let expiries = self.items().filter_map(|item| {
                expiry_of(&item.cell).map(|at| (at, self.seed.hash_key(item.name.bytes())))
            });
            Box::new(expiries.collect())
        });
    }

    /// Memory used by the expiry index.
    pub(super) fn expiry_index_memory(&self) -> usize {
        self.expiry_index.as_ref().map_or(0, |expiries| expiries.len() * INDEX_ENTRY_SIZE)
    }
}
