//! Queries of a group's pending deliveries, which pass over those that they do not return.
//!
//! The elements are in the order of their ids. A stream with many also has an index by owner:
//!
//! ```text
//! owner key   4 │ group │ consumer │ id │ delivered at u64 │ deliveries u64
//! ```
//!
//! A query for idle deliveries skips the chunks, of elements or keys, whose oldest is too recent.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::collection::Collection;
use crate::collection::cell::text_of;
use crate::collection::leaf::Cell;
use crate::element::OwnedName;
use kvorum_base::time::UnixMs;

use super::id::StreamId;
use super::record::{PendingDelivery, StreamRecord};
use super::{StreamView, name};

/// A selection of pending deliveries.
#[derive(Clone, Debug)]
pub struct PendingQuery<'a> {
    /// Their ids.
    pub ids: RangeInclusive<StreamId>,
    /// Their consumer, if it matters.
    pub owner: Option<&'a [u8]>,
    /// The latest time of delivery.
    pub delivered_by: UnixMs,
}

impl<'a> PendingQuery<'a> {
    /// Those from the id `start` on, of one consumer or of all.
    pub const fn starting_at(start: StreamId, owner: Option<&'a [u8]>) -> PendingQuery<'a> {
        PendingQuery { ids: start..=StreamId::MAX, owner, delivered_by: UnixMs(u64::MAX) }
    }
}

/// The owner key of the pending delivery with this name and value.
pub(crate) fn owner_key(name: &[u8], value: &[u8]) -> OwnedName {
    let delivery = PendingDelivery::decode_or_default(value);
    let (group, id) = name.split_at(name.len().saturating_sub(size_of::<u128>()));
    let mut key = OwnedName::with_capacity(name.len() + value.len() + 2 * size_of::<u64>());
    key.extend_from_slice_copy(group);
    name::push_text(&mut key, &delivery.consumer);
    key.extend_from_slice_copy(id);
    key.extend_from_slice_copy(&delivery.delivered_at.0.to_be_bytes());
    key.extend_from_slice_copy(&delivery.count.to_be_bytes());
    key
}

/// The id, time of delivery and number of deliveries in an owner key.
fn decode_owner_key(key: &[u8]) -> Option<(StreamId, UnixMs, u64)> {
    let (key, count) = key.split_last_chunk()?;
    let (key, at) = key.split_last_chunk()?;
    Some((id_at_end(key)?, UnixMs(u64::from_be_bytes(*at)), u64::from_be_bytes(*count)))
}

fn id_at_end(name: &[u8]) -> Option<StreamId> {
    name.last_chunk().copied().map(StreamId::from_sortable)
}

/// The bounds of the names or keys in which `prefix` is followed by one of `ids`.
fn bounds_of(prefix: &[u8], ids: &RangeInclusive<StreamId>) -> (OwnedName, OwnedName) {
    let with_id = |id: StreamId| prefix.iter().copied().chain(id.to_sortable()).collect();
    (with_id(*ids.start()), ids.end().successor().map_or_else(|| name::end_of(prefix), with_id))
}

impl StreamView<'_> {
    /// The pending delivery of an id.
    pub fn pending(self, group: &[u8], id: StreamId) -> Option<PendingDelivery> {
        self.record(&name::pending(group, id))
    }

    /// The number of a group's pending deliveries.
    pub fn pending_count(self, group: &[u8]) -> usize {
        self.indexes_of(name::PENDING, group).len()
    }

    /// The least and the greatest id that is pending in a group.
    pub fn pending_ends(self, group: &[u8]) -> Option<(StreamId, StreamId)> {
        let mut indexes = self.indexes_of(name::PENDING, group);
        let id_at = |index| id_at_end(&self.collection?.sort_key_at(index).1);
        let last = id_at(indexes.next_back()?)?;
        Some((id_at(indexes.start)?, last))
    }

    /// The number of pending deliveries of each consumer that has any.
    pub fn pending_by_owner(self, group: &[u8]) -> BTreeMap<Vec<u8>, usize> {
        let mut counts = BTreeMap::new();
        let Some(keys) = self.collection.and_then(Collection::owner_keys) else {
            self.scan_pending(group, &PendingQuery::starting_at(StreamId::MIN, None), |_, one| {
                *counts.entry(one.consumer.to_vec()).or_default() += 1;
                true
            });
            return counts;
        };
        let prefix = name::of_group(name::PENDING, group);
        let mut rank = keys.rank(&prefix);
        while let Some(key) = keys.at(rank)
            && let Some((owner, rest)) = key.strip_prefix(&prefix[..]).and_then(name::split_text)
        {
            let end = keys.rank(&name::end_of(&key[..key.len() - rest.len()]));
            counts.insert(owner, end - rank);
            rank = end;
        }
        counts
    }

    /// The `count` oldest deliveries of a group, of those up to `delivered_by` whose entries exist.
    /// They are in the order of their times, and then of their ids.
    pub fn oldest_pending(
        self,
        group: &[u8],
        delivered_by: UnixMs,
        count: usize,
    ) -> Vec<(StreamId, PendingDelivery)> {
        let mut query =
            PendingQuery { delivered_by, ..PendingQuery::starting_at(StreamId::MIN, None) };
        let mut oldest = Vec::new();
        loop {
            let mut next = None;
            self.scan_pending(group, &query, |id, delivery| {
                oldest.extend((self.for_each_with_id(id, |_| {}) > 0).then_some((id, delivery)));
                let has_room = oldest.len() < count.saturating_mul(2);
                next = id.successor().filter(|_| !has_room);
                has_room
            });
            oldest.sort_unstable_by_key(|(id, delivery)| (delivery.delivered_at, *id));
            oldest.truncate(count);
            // Only an older delivery can still displace one, so the scan skips most of the rest.
            let limit = oldest.last().and_then(|(_, newest)| newest.delivered_at.0.checked_sub(1));
            let Some((start, limit)) = next.zip(limit) else { return oldest };
            (query.ids, query.delivered_by) = (start..=StreamId::MAX, UnixMs(limit));
        }
    }

    /// Visits the selected deliveries of a group by id, while `visit` returns `true`.
    pub fn scan_pending(
        self,
        group: &[u8],
        query: &PendingQuery<'_>,
        mut visit: impl FnMut(StreamId, PendingDelivery) -> bool,
    ) {
        let Some(collection) = self.collection else { return };
        let mut visit = |id, delivery: PendingDelivery| {
            delivery.delivered_at > query.delivered_by
                || query.owner.is_some_and(|owner| *owner != *delivery.consumer)
                || visit(id, delivery)
        };
        let (mut prefix, limit) = (name::of_group(name::PENDING, group), query.delivered_by.0);
        if let (Some(owner), Some(keys)) = (query.owner, collection.owner_keys()) {
            name::push_text(&mut prefix, owner);
            let (start, end) = bounds_of(&prefix, &query.ids);
            let time_of = |key: &[u8]| decode_owner_key(key).map_or(0, |(_, at, _)| at.0);
            return keys.scan_pruned(&start[..]..&end[..], (limit, time_of), |key| {
                decode_owner_key(key).is_none_or(|(id, delivered_at, count)| {
                    visit(id, PendingDelivery { delivered_at, count, consumer: owner.into() })
                })
            });
        }
        let (start, end) = bounds_of(&prefix, &query.ids);
        let decode = |cell: &Cell<'_>| PendingDelivery::decode_or_default(&text_of(cell));
        let time_of = |cell: &Cell<'_>| decode(cell).delivered_at.0;
        collection.scan_pruned(&start[..]..&end[..], (limit, time_of), |name, cell| {
            id_at_end(name).is_none_or(|id| visit(id, decode(cell)))
        });
    }
}
