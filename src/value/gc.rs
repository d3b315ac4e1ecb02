//! Garbage collection of causal history. A replica knows every write below a vnode's GC watermark,
//! so a write below it that is not stored has been removed (see `storage::store::gc_watermark`).
//!
//! ```text
//!           ─────────── watermark ───────────►  time
//!   vector  n1 ●  n2 ●      │     n1 ●     n2 is dropped unless it has live data
//!   merge   a value from below: dead unless stored     from above: merged as usual
//! ```
//!
//! A node that sends a state also sends its watermark, so that the receiver knows what is dead on
//! the sender.

use kvorum_base::id::Actor;
use kvorum_base::time::{Dot, Hlc};

use kvorum_causality::context::CausalContext;
use kvorum_causality::watermark::Watermark;

use super::collection::cell::for_each_cell_dot;
use super::collection::leaf::Cell;
use super::entry::Entry;
use super::record::Record;

impl Entry {
    /// Drops causal history below the GC watermark `watermark`. Returns whether anything changed.
    ///
    /// If some history lies above the watermark, it may be what removed the rest, so only single
    /// dots are folded into the version vector. The same applies to collections, where a few vector
    /// entries are negligible next to the elements. For `forked_at`, see
    /// [`CausalContext::compact_cloud_below`].
    pub fn collect_below(&mut self, watermark: &Watermark, forked_at: Hlc) -> bool {
        if !self.context.has_dots_below(watermark) {
            return false;
        }
        if !self.collections.is_empty() || self.context.first_above(watermark).is_some() {
            return self.context.compact_cloud_below(watermark, forked_at);
        }
        let before = self.context.clone();
        if self.has_no_value() {
            // Metadata without a value is invisible.
            self.meta.clear();
        }
        let mut alive: Vec<Dot> = self.meta.iter().map(|meta| meta.dot).collect();
        for value in self.string.siblings() {
            alive.push(value.dot);
            alive.extend(value.increments.iter().map(|added| added.dot()));
        }
        let last = |upto: Dot| {
            let own = alive.iter().filter(|dot| dot.actor == upto.actor && **dot <= upto);
            own.max().copied()
        };
        self.context.collect_below(watermark, last);
        self.context != before
    }

    /// Whether the entry has history that garbage collection will remove.
    pub fn has_collectable_history(&self) -> bool {
        let marks = self.context.vector().len() + self.context.cloud().len();
        self.has_no_value()
            || self.meta.len() > 1
            || marks > 1 && self.collections.is_empty()
            || self.context.has_out_of_order_writes() && !self.has_large_collection()
    }

    /// The timestamp of the oldest live metadata or string value; zero for elements without
    /// metadata, and the maximum for a tombstone.
    pub fn oldest_version(&self) -> Hlc {
        let values = self.string.siblings().iter().map(|value| value.dot.hlc);
        let oldest = self.meta.iter().map(|meta| meta.dot.hlc).chain(values).min();
        oldest.unwrap_or(if self.collections.is_empty() { Hlc(u64::MAX) } else { Hlc::ZERO })
    }

    /// Whether the entry has neither live data nor a causal context.
    pub fn is_absent(&self) -> bool {
        !self.is_live() && self.context.is_empty()
    }
}

/// How completely a record describes the entry it was merged into.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RecordCoverage {
    /// The record is the entry's full new state.
    FullState,
    /// The record is the change: merging it into the old state again gives the same result.
    Delta,
    /// The record is not enough: something is dead here, and only the GC watermark or an expiry
    /// says so.
    Insufficient,
}

impl Entry {
    /// Whether any live dot is below `watermark` and not in `known`.
    fn has_unknown_below(&self, watermark: &Watermark, known: &CausalContext) -> bool {
        self.has_live_dot(|dot| watermark.covers(dot) && !known.contains(dot))
    }

    /// Whether the predicate holds for any live dot.
    fn has_live_dot(&self, matches: impl Fn(Dot) -> bool) -> bool {
        let is_any = |cell: &Cell<'_>| {
            let mut any = false;
            for_each_cell_dot(cell, |dot| any = any || matches(dot));
            any
        };
        self.meta.iter().any(|meta| matches(meta.dot))
            || self.string.siblings().iter().any(|value| matches(value.dot))
            || self.collections.iter().any(|body| !body.all_cells(|cell| !is_any(cell)))
    }
}

impl Record<'_> {
    /// Whether the record has live data whose dot is in `seen`.
    pub fn has_data_seen_by(&self, seen: &CausalContext) -> bool {
        match self {
            Record::Plain(plain) => seen.contains(plain.dot),
            Record::FullState(whole) => whole.has_live_dot(|dot| seen.contains(dot)),
            Record::Delta(fragment) => fragment.entry().has_live_dot(|dot| seen.contains(dot)),
            Record::RangeDelta(part) => part.entry().has_live_dot(|dot| seen.contains(dot)),
            Record::Compact(delta) => delta.value.is_some() && seen.contains(delta.dot),
            Record::Patch(patch) => seen.contains(patch.dot),
            Record::DocumentPatch(patch) => seen.contains(patch.dot),
            Record::RangeRemoval(_) => false,
        }
    }

    /// Whether the record's context has a write above `watermark` by an actor that matches the
    /// predicate.
    pub fn has_write_by(&self, watermark: &Watermark, matches: impl Fn(Actor) -> bool) -> bool {
        let is_match = |dot: Dot| !watermark.covers(dot) && matches(dot.actor);
        let context = match self {
            Record::Plain(plain) => return is_match(plain.dot),
            Record::FullState(whole) => whole.context(),
            Record::Delta(fragment) => fragment.entry().context(),
            Record::RangeDelta(part) => part.entry().context(),
            Record::Compact(delta) => {
                return is_match(delta.dot) || delta.replaced.iter().any(|mark| is_match(mark.dot));
            }
            Record::Patch(patch) => &patch.context,
            Record::RangeRemoval(removal) => return is_match(removal.dot),
            Record::DocumentPatch(patch) => return is_match(patch.dot) || is_match(patch.base.dot),
        };
        context.vector().iter().chain(context.cloud()).any(|mark| is_match(mark.dot))
    }

    /// The first dot of a write whose author had nothing of the key, and has created it.
    fn creation_dot(&self) -> Option<Dot> {
        let created = match self {
            Record::Plain(plain) => return (plain.n == 1).then_some(plain.dot),
            Record::FullState(whole) => whole,
            Record::Delta(fragment) => fragment.entry(),
            _ => return None,
        };
        let [meta] = &created.meta[..] else { return None };
        let mut marks = created.context.vector().iter().chain(created.context.cloud());
        let is_first_write = marks.all(|mark| mark.dot.actor == meta.dot.actor && mark.n == 1);
        let is_all_new = !created.has_no_value() && created.oldest_version() == meta.dot.hlc;
        (is_first_write && is_all_new && meta.specifies_ttl()).then_some(meta.dot)
    }

    /// [Merges](Record::merge_into) the record into `entry`, given the local GC watermark
    /// `watermark` and the sender's watermark `sender_watermark`.
    ///
    /// Replicas drop an expired key at different moments. So a write that creates the key removes
    /// what had expired here, as if its author had still seen that. Otherwise the next EXPIRE would
    /// look like an extension of the old value.
    pub fn merge_with_watermarks(
        &self,
        entry: &mut Entry,
        watermark: &Watermark,
        sender_watermark: &Watermark,
        forked_at: Hlc,
    ) -> RecordCoverage {
        let has_ttl = entry.meta.iter().any(|meta| meta.expire_at.is_some());
        let created = has_ttl.then(|| self.creation_dot()).flatten();
        let has_dropped = created.is_some_and(|dot| {
            !entry.context.contains(dot) && entry.drop_expired(Hlc(dot.hlc.0.saturating_sub(1)))
        });
        let coverage = self.merge_below_watermarks(entry, watermark, sender_watermark, forked_at);
        if has_dropped { RecordCoverage::Insufficient } else { coverage }
    }

    fn merge_below_watermarks(
        &self,
        entry: &mut Entry,
        watermark: &Watermark,
        sender_watermark: &Watermark,
        forked_at: Hlc,
    ) -> RecordCoverage {
        let coverage = |is_full_state| {
            if is_full_state { RecordCoverage::FullState } else { RecordCoverage::Delta }
        };
        if watermark.is_none() && sender_watermark.is_none() {
            return coverage(self.merge_into(entry));
        }
        let has_unknown = |record: &Entry| record.has_unknown_below(watermark, entry.context());
        let is_insufficient = match self {
            Record::Plain(plain) => {
                watermark.covers(plain.dot) && !entry.context().contains(plain.dot)
            }
            Record::Compact(delta) => {
                delta.value.is_some()
                    && watermark.covers(delta.dot)
                    && !entry.context().contains(delta.dot)
            }
            Record::FullState(whole) => has_unknown(whole),
            Record::Delta(fragment) => has_unknown(fragment.entry()),
            Record::RangeDelta(part) => has_unknown(part.entry()),
            // Their only live data is that of their own write.
            Record::Patch(patch) => watermark.covers(patch.dot),
            Record::DocumentPatch(patch) => watermark.covers(patch.dot),
            Record::RangeRemoval(_) => false,
        };
        entry.context.set_gc_watermark(watermark);
        let mut is_full_state = false;
        match self {
            Record::Plain(plain) if !sender_watermark.is_none() => {
                Entry::from_plain(plain).merge_from_watermark(entry, sender_watermark);
            }
            Record::FullState(whole) if !sender_watermark.is_none() => {
                whole.clone().merge_from_watermark(entry, sender_watermark)
            }
            _ => is_full_state = self.merge_into(entry),
        }
        entry.context.set_gc_watermark(&Watermark::NONE);
        // It is not logged, so it must leave the entry as it is.
        if self.is_missing_from(entry) {
            return RecordCoverage::Insufficient;
        }
        is_full_state &= !entry.collect_below(watermark, forked_at);
        if is_insufficient || !sender_watermark.is_none() && !is_full_state {
            RecordCoverage::Insufficient
        } else {
            coverage(is_full_state)
        }
    }
}

impl Entry {
    /// Merges this state, sent with the GC watermark `sender_watermark`, into `entry`.
    fn merge_from_watermark(mut self, entry: &mut Entry, sender_watermark: &Watermark) {
        self.context.set_gc_watermark(sender_watermark);
        entry.merge(&self);
        entry.prune_losers();
    }
}
