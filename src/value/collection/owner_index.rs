//! The index of a stream's pending deliveries by their owners, the consumers.
//!
//! It is derived from the elements, and neither stored nor replicated, so it agrees with them after
//! any merge. Its [keys](crate::stream::pending) are kept in a score index with equal scores,
//! which counts ranges and is paged like the elements.
//!
//! A stream whose consumers keep up has few pending deliveries. It has no keys, and is scanned.

use std::ops::Range;

use crate::element::OwnedName;
use crate::stream::name::PENDING;
use crate::stream::pending::owner_key;
use crate::view::ValueKind;
use kvorum_base::threshold::Threshold;

use super::Collection;
use super::cell::text_of;
use super::leaf::Cell;
use super::score_index::ScoreIndex;

/// The keys are built above this many pending deliveries, and dropped when none is left.
const UNINDEXED_MAX: Threshold = Threshold { product: 256, tests: 8 };

/// The index of a stream that has outgrown one leaf.
#[derive(Clone, Debug)]
pub(super) struct OwnerIndex {
    pending_count: usize,
    pub(super) keys: Option<ScoreIndex>,
}

impl OwnerIndex {
    /// The index that has these keys of all pending deliveries.
    pub(super) fn of_keys(keys: ScoreIndex) -> OwnerIndex {
        let pending_count = keys.count_below(|_, _| true);
        OwnerIndex { pending_count, keys: (pending_count > UNINDEXED_MAX.get()).then_some(keys) }
    }

    /// Whether an element belongs in the index.
    pub(super) fn covers(name: &[u8]) -> bool {
        name.first() == Some(&PENDING)
    }

    /// Removes such an element.
    pub(super) fn remove(&mut self, name: &[u8], cell: &Cell<'_>) {
        self.pending_count -= 1;
        if self.pending_count == 0 {
            self.keys = None;
        } else if let Some(keys) = &mut self.keys {
            keys.remove(0.0, &owner_key(name, &text_of(cell)));
        }
    }
}

/// A read-only handle to the keys.
#[derive(Clone, Copy)]
pub(crate) struct OwnerKeys<'a>(&'a ScoreIndex);

impl<'a> OwnerKeys<'a> {
    /// The number of smaller keys.
    pub(crate) fn rank(self, key: &[u8]) -> usize {
        self.0.count_below(|_, other| other < key)
    }

    /// The key of this rank.
    pub(crate) fn at(self, rank: usize) -> Option<&'a [u8]> {
        self.0.iter_from(rank).next().map(|(_, key)| key)
    }

    /// Like [`Collection::scan_pruned`].
    pub(crate) fn scan_pruned(
        self,
        keys: Range<&[u8]>,
        limit: (u64, impl Fn(&[u8]) -> u64),
        visit: impl FnMut(&[u8]) -> bool,
    ) {
        self.0.scan_pruned(keys, limit, visit);
    }
}

impl Collection {
    /// The keys of a stream with many pending deliveries.
    pub(crate) fn owner_keys(&self) -> Option<OwnerKeys<'_>> {
        self.owner_index.as_ref()?.keys.as_ref().map(OwnerKeys)
    }

    /// Adds a pending delivery that has just been written.
    pub(super) fn add_to_owner_index(&mut self, name: &[u8]) {
        let cell = self.owner_keys().and_then(|_| self.cell(name));
        let key = cell.map(|cell| owner_key(name, &text_of(&cell)));
        let Some(index) = &mut self.owner_index else { return };
        index.pending_count += 1;
        if let (Some(keys), Some(key)) = (&mut index.keys, key) {
            keys.insert(0.0, &key);
        } else if index.pending_count > UNINDEXED_MAX.get() {
            self.rebuild_owner_index();
        }
    }

    /// Rebuilds the index, if this is a stream.
    pub(super) fn rebuild_owner_index(&mut self) {
        if self.kind != ValueKind::Stream {
            return;
        }
        let mut keys = Vec::new();
        self.for_each_owner_key(|key| keys.push(key));
        keys.sort_unstable();
        let keys = ScoreIndex::from_sorted(keys.iter().map(|key| (0.0, &key[..])));
        self.owner_index = Some(Box::new(OwnerIndex::of_keys(keys)));
    }

    /// Visits the keys of a stream's pending deliveries, in the order of the elements.
    pub(super) fn for_each_owner_key(&self, mut visit: impl FnMut(OwnedName)) {
        self.scan_from(&[PENDING], |name, cell| {
            OwnerIndex::covers(name).then(|| visit(owner_key(name, &text_of(cell)))).is_some()
        });
    }
}
