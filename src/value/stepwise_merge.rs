//! Merges two states that may be larger than memory, one range of elements at a time.

use kvorum_base::time::Hlc;
use kvorum_causality::context::CausalContext;
use kvorum_causality::watermark::Watermark;

use super::collection::Collection;
use super::collection::leaf::CellUpdate;
use super::entry::{Entry, merge_cell};
use super::register::merge_dots;
use super::state_part::PART_SIZE;
use super::view::ValueKind;

impl Entry {
    /// The result of [merging](super::record::Record::merge_with_watermarks) the full state
    /// `theirs` into this one. Both have the same seed. `after_step` may page the unfinished result
    /// out.
    #[must_use]
    pub fn merged_stepwise(
        mut self,
        mut theirs: Entry,
        (watermark, sender_watermark): (&Watermark, &Watermark),
        forked_at: Hlc,
        mut after_step: impl FnMut(&mut Entry),
    ) -> Entry {
        self.context.set_gc_watermark(watermark);
        if self.context.is_blank() {
            theirs.prune_losers();
            theirs.collect_below(watermark, forked_at);
            return theirs;
        }
        theirs.context.set_gc_watermark(sender_watermark);
        let mut context = self.context.clone();
        context.merge(&theirs.context);
        context.set_gc_watermark(&Watermark::NONE);
        // The merge is commutative, and changes less in the larger one.
        let (mut target, source) =
            if self.size() >= theirs.size() { (self, theirs) } else { (theirs, self) };
        let known = std::mem::take(&mut target.context);
        merge_dots(&mut target.meta, &known, &source.meta, &source.context, |_, _| {});
        target.string.merge(&known, &source.string, &source.context);
        for kind in ValueKind::ALL.into_iter().filter(|kind| *kind != ValueKind::String) {
            let mut from = (target.has_kind(kind) || source.has_kind(kind)).then_some(0);
            while let Some(start) = from {
                from = merge_range(target.collection_mut(kind), &known, &source, start);
                after_step(&mut target);
            }
        }
        target.drop_empty();
        target.context = context;
        target.prune_losers();
        target.collect_below(watermark, forked_at);
        target
    }
}

/// Merges the elements of `source` from the order key `from` on, as far as either side has a part's
/// worth of them. Returns where the next range starts.
fn merge_range(
    ours: &mut Collection,
    our: &CausalContext,
    source: &Entry,
    from: u64,
) -> Option<u64> {
    let (theirs, their) = (source.collection(ours.kind()), &source.context);
    let sides = [Some(&*ours), theirs].into_iter().flatten();
    let next = sides.filter_map(|side| side.next_range_start(from, PART_SIZE.get())).min();
    let range = from..=next.map_or(u64::MAX, |next| next - 1);
    let theirs = theirs.map(|all| all.copy_ranges(std::slice::from_ref(&range)));
    let updates = ours.collect_updates(&range, |name, cell| {
        match theirs.as_ref().is_some_and(|theirs| theirs.cell(name).is_some()) {
            true => CellUpdate::Keep,
            false => merge_cell(Some(cell), our, None, their),
        }
    });
    updates.into_iter().for_each(|(name, update)| ours.update(&name, |_| update));
    if let Some(theirs) = theirs {
        theirs.for_each_cell(|name, cell| {
            ours.update(name, |current| merge_cell(current, our, Some(cell), their));
        });
    }
    next
}
