//! The slots that a request locks or waits for.
//!
//! A lock covers whole slots, and so also the keys that a script or SORT derives from a hash tag.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use smallvec::SmallVec;

use kvorum_base::id::Slot;

/// Some slots of a group, or all of them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SlotSet {
    /// Those of a request's keys; one may be listed twice.
    Some(SmallVec<Slot, 8>),
    /// What a flush or a backup needs.
    All,
}

/// A multiset of slot sets.
#[derive(Debug, Default)]
pub struct SlotCounts {
    by_slot: BTreeMap<u16, usize>,
    all: usize,
}

impl SlotCounts {
    /// Adds a set.
    pub fn add(&mut self, set: &SlotSet) {
        match set {
            SlotSet::All => self.all += 1,
            SlotSet::Some(slots) => {
                slots.iter().for_each(|slot| *self.by_slot.entry(slot.0).or_default() += 1);
            }
        }
    }

    /// Removes a set that was added.
    pub fn remove(&mut self, set: &SlotSet) {
        let SlotSet::Some(slots) = set else { return self.all -= 1 };
        for slot in slots {
            match self.by_slot.entry(slot.0) {
                Entry::Occupied(mut count) if *count.get() > 1 => *count.get_mut() -= 1,
                Entry::Occupied(last) => _ = last.remove(),
                Entry::Vacant(_) => {}
            }
        }
    }

    /// Whether one of them is [`SlotSet::All`].
    pub const fn has_all(&self) -> bool {
        self.all > 0
    }

    /// Whether `set` has a slot in common with any of them.
    pub fn overlaps(&self, set: &SlotSet) -> bool {
        match set {
            SlotSet::All => self.all > 0 || !self.by_slot.is_empty(),
            SlotSet::Some(slots) => {
                slots.iter().any(|slot| self.all > 0 || self.by_slot.contains_key(&slot.0))
            }
        }
    }
}
