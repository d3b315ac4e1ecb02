//! Expiry of collection elements (hash field TTLs).
//!
//! A large collection keeps a [score index](super::score_index) of all expiry times, whose names are
//! the hashes of the elements' names, and which is paged like the elements. Finding the expired elements
//! is linear in their number, and checking whether there are any takes constant time. A small
//! collection is scanned.

use kvorum_base::time::UnixMs;

use super::Collection;
use super::cell::{expiry_of, is_cell_visible};
use super::score_index::ScoreIndex;

/// If more than one element in this many has expired, their indexes are found by a full scan.
const FULL_SCAN_RATIO: usize = 16;

/// So many bits of a hash are the fraction of its score. A field's expiry time has 46 of the 53.
const FRACTION_BITS: u32 = 7;

/// The index entry of an element whose name has this hash. Many elements expire at the same time,
/// and equal scores would leave the search to their names.
pub(super) fn index_entry(at: UnixMs, hash: u64) -> (f64, [u8; 8]) {
    let fraction = (hash >> (u64::BITS - FRACTION_BITS)) as f64 / f64::from(1 << FRACTION_BITS);
    (at.0 as f64 + fraction, hash.to_be_bytes())
}

/// The expiry time in a score.
const fn time_of(score: f64) -> UnixMs {
    UnixMs(score as u64)
}

/// The hashes of the names that have expired by `now`, the earliest first.
fn expired_hashes(index: &ScoreIndex, now: UnixMs) -> impl Iterator<Item = u64> {
    let expired = index.iter_from(0).take_while(move |(at, _)| time_of(*at) <= now);
    expired.filter_map(|(_, hash)| Some(u64::from_be_bytes(*hash.first_chunk()?)))
}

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
            Some(_) => self.len() > self.expiring as usize || self.len() > self.expired_len(now),
            None => self.items().any(|item| is_cell_visible(&item.cell, now)),
        }
    }

    /// How many elements have expired by `now`.
    pub(crate) fn expired_len(&self, now: UnixMs) -> usize {
        match &self.expiry_index {
            _ if !self.has_expired(now) => 0,
            Some(expiries) => expiries.count_below(|at, _| time_of(at) <= now),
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
                for hash in expired_hashes(expiries, now) {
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
                let due = expired_hashes(expiries, now);
                let mut indexes: Vec<usize> =
                    due.filter_map(|hash| self.index_of_hash(hash)).collect();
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
        if self.expiring == 1 && self.needs_expiry_index() {
            self.expiry_index = Some(Box::new(ScoreIndex::from_sorted(std::iter::empty())));
        }
        if let Some(expiries) = &mut self.expiry_index {
            let (score, hash) = index_entry(at, self.seed.hash_key(name));
            expiries.insert(score, &hash);
        }
    }

    /// Unregisters the TTL of a removed element.
    pub(super) fn remove_expiry(&mut self, name: &[u8], at: UnixMs) {
        self.expiring -= 1;
        if let Some(expiries) = &mut self.expiry_index {
            let (score, hash) = index_entry(at, self.seed.hash_key(name));
            expiries.remove(score, &hash);
        }
    }

    /// Recomputes the next expiry, after the element that had it was removed.
    pub(super) fn refresh_next_expiry(&mut self) {
        let next = match &self.expiry_index {
            _ if self.expiring == 0 => None,
            Some(expiries) => expiries.iter_from(0).next().map(|(at, _)| time_of(at)),
            None => self.items().filter_map(|item| expiry_of(&item.cell)).min(),
        };
        self.next_expiry = next.unwrap_or(UnixMs(u64::MAX));
    }

    /// A small collection needs none.
    pub(super) fn needs_expiry_index(&self) -> bool {
        self.is_large() && self.expiring > 0 && !self.kind.is_ordered_by_name()
    }

    /// Rebuilds the expiry index.
    pub(super) fn rebuild_expiry_index(&mut self) {
        self.expiry_index = self.needs_expiry_index().then(|| {
            let mut expiries = Vec::from_iter(self.items().filter_map(|item| {
                Some(index_entry(expiry_of(&item.cell)?, self.seed.hash_key(item.name.bytes())))
            }));
            expiries.sort_unstable_by_key(|&(score, hash)| (score.to_bits(), hash));
            let members = expiries.iter().map(|(score, hash)| (*score, &hash[..]));
            Box::new(ScoreIndex::from_sorted(members))
        });
    }
}
