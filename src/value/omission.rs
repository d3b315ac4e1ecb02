//! Omissions: live values of one replica that another lacks, although it claims to know their
//! writes, and has no write that could have removed them.
//!
//! ```text
//!   holder   value x, written at 5
//!   lacker   no x; its GC watermark or version vector is at 9    deleted and purged, or lost?
//! ```
//!
//! A merge takes such a value for deleted. That is wrong if the lacker's log is damaged, and the two
//! states cannot tell. So the replicas are polled about a few *witnesses*.
//!
//! Invariant: two states have no omission if neither has a watermark, or the value has expired.

use std::ops::RangeInclusive;

use smallvec::SmallVec;

use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_causality::context::CausalContext;
use kvorum_causality::watermark::Watermark;

use super::collection::Collection;
use super::collection::cell::{for_each_cell_dot, is_cell_visible};
use super::element::{kind_of, tag};
use super::entry::{Entry, merge_cell};
use super::plain_string::PlainString;
use super::register::{PackedBuf, decode_dot, encode_dot, merge_dots};
use super::state_part::PART_SIZE;
use super::view::ValueKind;

/// One live value of a key, by which other replicas can look it up.
///
/// Encoding: `dot │ 0` for the string or the metadata, `dot │ 1 │ type u8 │ name` for an element.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Witness {
    /// The write that created it.
    pub dot: Dot,
    element: Option<(ValueKind, Vec<u8>)>,
}

impl Witness {
    /// The name of its element; empty if it is none.
    pub fn name(&self) -> &[u8] {
        self.element.as_ref().map_or(&[], |(_, name)| name)
    }

    /// Whether `entry` has the value.
    fn is_live_in(&self, entry: &Entry) -> bool {
        match &self.element {
            Some((kind, name)) => has_element(entry.collection(*kind), name, self.dot),
            None => {
                entry.meta.iter().any(|meta| meta.dot == self.dot)
                    || entry.string.siblings().iter().any(|value| value.dot == self.dot)
            }
        }
    }

    /// The same, but not for metadata without a value: replicas drop that by themselves.
    pub fn is_held_in(&self, entry: &Entry) -> bool {
        !entry.has_no_value() && self.is_live_in(entry)
    }

    /// Appends its bytes.
    pub fn encode(&self, out: &mut impl WireWrite) {
        encode_dot(out, self.dot);
        out.put_u8(self.element.is_some().into());
        if let Some((kind, name)) = &self.element {
            out.put_u8(tag(*kind));
            out.put_bytes(name);
        }
    }

    /// Decodes one witness.
    pub fn decode(cursor: &mut Cursor<'_>) -> Result<Witness, WireError> {
        let dot = decode_dot(cursor)?;
        if cursor.u8()? == 0 {
            return Ok(Witness { dot, element: None });
        }
        let kind = kind_of(cursor.u8()?).ok_or(WireError::Malformed("type"))?;
        Ok(Witness { dot, element: Some((kind, cursor.bytes()?.to_vec())) })
    }
}

fn has_element(collection: Option<&Collection>, name: &[u8], dot: Dot) -> bool {
    let mut is_live = false;
    if let Some(cell) = collection.and_then(|collection| collection.cell(name)) {
        for_each_cell_dot(&cell, |live| is_live |= live == dot);
    }
    is_live
}

/// What one replica omits of another's state of a key.
#[derive(Clone, PartialEq, Debug)]
pub struct Omission {
    /// The first and the last omitted value that a poll can judge. A queue is consumed from one end,
    /// so the other one still shows a loss.
    pub witnesses: SmallVec<Witness, 2>,
    /// The writes that a replica must have before its copy of a witness proves anything: one of
    /// them may have removed it.
    pub required: CausalContext,
    /// Whether the lacker has writes that the holder has not.
    pub has_new_writes: bool,
    /// When the oldest and the newest omitted value were written.
    pub written_at: RangeInclusive<Hlc>,
}

/// One replica's state of a key.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaCopy<'a> {
    /// The entry; empty if the key is not stored.
    pub entry: &'a Entry,
    /// The GC watermark of its vnode.
    pub watermark: &'a Watermark,
}

/// Looks for what `lacker` omits of `holder`. Both entries are ordered by the same seed.
#[derive(Clone, Copy, Debug)]
pub struct OmissionSearch<'a> {
    /// The replica that has the values.
    pub holder: ReplicaCopy<'a>,
    /// The replica that may omit them.
    pub lacker: ReplicaCopy<'a>,
    /// The elements to compare, if the lacker's entry is a range delta.
    pub ranges: Option<(ValueKind, &'a [RangeInclusive<u64>])>,
    /// Whether to report elements that a new write of the lacker may have removed. A collection
    /// that is written constantly would otherwise hide its loss.
    pub doubts_new_writes: bool,
    /// The current time.
    pub now: UnixMs,
}

impl OmissionSearch<'_> {
    /// The omission, if there is one.
    pub fn run(self) -> Option<Omission> {
        let OmissionSearch { holder, lacker, .. } = self;
        let (ours, theirs) = (holder.entry.context(), lacker.entry.context());
        let now = self.now.max(lacker.watermark.common().ms());
        holder.entry.visible(now)?;
        let has_new_writes = has_new_writes(lacker, holder);
        let doubts_context =
            !has_new_writes || self.doubts_new_writes && !holder.entry.collections.is_empty();
        if !doubts_context && (lacker.watermark.is_none() || theirs.descends(ours)) {
            return None;
        }
        // Replicas drop the losers among concurrent values of an element by themselves, and may
        // differ in that until the exchanges before a common watermark.
        let common = holder.watermark.common().max(lacker.watermark.common());
        let may_have_losers = !holder.entry.collections.is_empty() && has_several_actors(ours);
        let can_judge = |dot: Dot| !may_have_losers || dot.hlc <= common;
        // A version vector claims lost writes only after a watermark has folded later ones into it.
        let is_below = |dot| holder.watermark.covers(dot) || lacker.watermark.covers(dot);
        let is_claimed = |dot: Dot| match theirs.contains(dot) {
            true => doubts_context && is_below(dot) && can_judge(dot),
            false => lacker.watermark.covers(dot),
        };
        let (mut times, mut witnesses) = (None::<(Hlc, Hlc)>, SmallVec::<Witness, 2>::new());
        self.for_each_missing(now, &is_claimed, &mut |witness| {
            let at = witness.dot.hlc;
            times =
                Some(times.map_or((at, at), |(oldest, newest)| (oldest.min(at), newest.max(at))));
            if can_judge(witness.dot) && witnesses.first() != Some(&witness) {
                witnesses.truncate(1);
                witnesses.push(witness);
            }
        });
        let is_in_context = witnesses.iter().any(|witness| theirs.contains(witness.dot));
        let (oldest, newest) = times?;
        let required = if is_in_context { theirs.clone() } else { CausalContext::new() };
        Some(Omission { witnesses, required, has_new_writes, written_at: oldest..=newest })
    }

    /// Visits the holder's values at `now` that the lacker lacks, of those that `is_claimed`.
    fn for_each_missing(
        &self,
        now: UnixMs,
        is_claimed: &dyn Fn(Dot) -> bool,
        visit: &mut dyn FnMut(Witness),
    ) {
        let (holder, lacker) = (self.holder.entry, self.lacker.entry);
        let unexpired = holder.is_partly_expired(now).then(|| holder.clone().without_expired(now));
        let holder = unexpired.as_ref().unwrap_or(holder);
        let missing = |dot: Dot| {
            let witness = Witness { dot, element: None };
            (is_claimed(dot) && !witness.is_live_in(lacker)).then_some(witness)
        };
        let mut lacks_value = false;
        let mut visit_value = |witness| {
            lacks_value = true;
            visit(witness);
        };
        let values = holder.string.siblings().iter();
        values.filter_map(|value| missing(value.dot)).for_each(&mut visit_value);
        for ours in &holder.collections {
            let (kind, theirs) = (ours.kind(), lacker.collection(ours.kind()));
            // Copies of a range, so that a paged collection is not loaded whole.
            let mut compare = |ranges: &[RangeInclusive<u64>]| {
                let theirs = theirs.map(|all| all.copy_ranges(ranges));
                ours.copy_ranges(ranges).for_each_cell(|name, cell| {
                    for_each_cell_dot(cell, |dot| {
                        if is_claimed(dot)
                            && !has_element(theirs.as_ref(), name, dot)
                            && is_cell_visible(cell, now)
                        {
                            visit_value(Witness { dot, element: Some((kind, name.to_vec())) });
                        }
                    });
                });
            };
            match self.ranges {
                Some((sent, ranges)) if sent == kind => compare(ranges),
                Some(_) => {}
                None => for_each_part(ours, theirs, &mut compare),
            }
        }
        // Metadata is dropped without a write if it has lost, or has outlived the values.
        let winning_meta =
            holder.meta.iter().max_by_key(|meta| holder.meta_rank(meta)).filter(|_| !lacks_value);
        winning_meta.and_then(|meta| missing(meta.dot)).into_iter().for_each(visit);
    }
}

/// Visits ranges that cover both collections, and hold about one part of each.
fn for_each_part(
    ours: &Collection,
    theirs: Option<&Collection>,
    visit: &mut dyn FnMut(&[RangeInclusive<u64>]),
) {
    let mut start = Some(0);
    while let Some(from) = start {
        let sides = [Some(ours), theirs].into_iter().flatten();
        start = sides.filter_map(|side| side.next_range_start(from, PART_SIZE.get())).min();
        visit(&[from..=start.map_or(u64::MAX, |next| next - 1)]);
    }
}

fn has_several_actors(context: &CausalContext) -> bool {
    let mut actors = context.vector().iter().chain(context.cloud()).map(|mark| mark.dot.actor);
    actors.next().is_some_and(|first| actors.any(|actor| actor != first))
}

/// Whether `one` has writes that have not arrived at `other`.
pub fn has_new_writes(one: ReplicaCopy<'_>, other: ReplicaCopy<'_>) -> bool {
    !with_watermark(other.entry.context(), other.watermark).covers(one.entry.context())
}

/// The writes that a replica knows of a key.
pub fn with_watermark(context: &CausalContext, watermark: &Watermark) -> CausalContext {
    let mut known = context.clone();
    known.set_gc_watermark(watermark);
    known
}

impl Entry {
    /// A plain string without its value, which no comparison of dots needs.
    pub fn outline_of(plain: &PlainString<'_>) -> Entry {
        Entry::with_plain_value(plain, PackedBuf::new(0, false, Default::default()))
    }

    /// Adds the live data of `theirs`, although this entry claims to have removed it.
    pub fn take_back(&mut self, theirs: &Entry) {
        let none = CausalContext::new();
        merge_dots(&mut self.meta, &none, &theirs.meta, &none, |_, _| {});
        self.string.merge(&none, &theirs.string, &none);
        for theirs in &theirs.collections {
            let ours = self.collection_mut(theirs.kind());
            theirs.for_each_cell(|name, cell| {
                ours.update(name, |current| merge_cell(current, &none, Some(cell), &none));
            });
        }
        self.context.merge(&theirs.context);
        self.prune_losers();
    }
}

#[cfg(test)]
mod tests;
