//! Folds the increments of [retired actors](RetiredActors), so that a counter's size does not grow
//! with the crashes of its writers.
//!
//! A *fold* is the increment of a node's [fold actor](kvorum_base::id::Actor::fold_actor). With the
//! timestamp T, it is the sum of that node's actors whose last increment is up to T:
//!
//! ```text
//!   n1.a +5 at 10    n1.b +2 at 20    n1.c +1 at 40, live    ──►    fold +7 at 39    n1.c +1 at 40
//! ```
//!
//! That sum follows from T alone, so concurrent folds merge like other increments: the later one
//! includes the earlier. A merge then drops the increments that the fold covers. The actor that
//! created the base is never folded, because fragments carry its increment with the base.
//!
//! A coordinator folds as part of an increment, and replicates the full state. The fold actor's
//! component of the version vector is the last write that may have removed a value of the folded
//! actors. Once all replicas know that write, the components of those actors can go as well, even if
//! the key never rests.

use kvorum_base::shared_sort::SharedSort;
use kvorum_base::time::{Dot, Hlc};
use kvorum_causality::context::CausalContext;
use kvorum_causality::retirement::RetiredActors;
use kvorum_causality::watermark::Watermark;

use super::entry::Entry;
use super::number::{add_amounts, clamp_finite};
use super::register::{Increment, Register, Sibling};

/// A fold pays only if it replaces two increments, which the base's creator does not have.
pub(super) const FOLDED_MIN: usize = 2;

impl Sibling {
    /// The dots of its folds.
    fn folds(&self) -> impl Iterator<Item = Dot> {
        self.increments.iter().filter(|it| it.actor.is_fold()).map(Increment::dot)
    }

    /// Whether the fold `fold` includes the increment `dot`.
    fn is_included(&self, dot: Dot, fold: Dot) -> bool {
        dot.actor.fold_actor() == Some(fold.actor)
            && dot.hlc <= fold.hlc
            && dot.actor != self.dot.actor
            && dot != fold
    }

    /// Whether one of its folds includes the increment `dot`.
    pub(super) fn has_folded(&self, dot: Dot) -> bool {
        self.folds().any(|fold| self.is_included(dot, fold))
    }

    /// Drops the increments that a merged fold includes.
    pub(super) fn drop_folded(&mut self) {
        if self.folds().next().is_some() {
            let is_kept = |it: &&Increment| !self.has_folded(it.dot());
            self.increments = self.increments.iter().filter(is_kept).copied().collect();
        }
    }

    /// The dots of the folds that are due.
    fn due_folds(&self, retired: &RetiredActors) -> impl Iterator<Item = Dot> {
        let increments = if self.dot.hlc > retired.lost_at { &self.increments[..] } else { &[] };
        // The actors of a node are adjacent, apart from numbered ones of large node ids.
        let by_node = increments.chunk_by(|a, b| a.actor.fold_actor() == b.actor.fold_actor());
        by_node.filter(|of_node| of_node.len() >= FOLDED_MIN).filter_map(|of_node| {
            let actor = of_node[0].actor.fold_actor()?;
            let dots = || {
                let is_foldable = |dot: &Dot| dot.actor != self.dot.actor;
                let all = self.increments.iter().map(Increment::dot);
                all.filter(|dot| dot.actor.fold_actor() == Some(actor)).filter(is_foldable)
            };
            // As late as possible, so that it also covers what a retired actor's lost disk has.
            let kept = dots().filter(|&dot| dot.actor != actor && !retired.covers(dot));
            let hlc = kept.map(|dot| Hlc(dot.hlc.0.saturating_sub(1)));
            let hlc = hlc.fold(retired.watermark, Hlc::min);
            (dots().filter(|dot| dot.hlc <= hlc).count() >= FOLDED_MIN)
                .then_some(Dot::new(hlc, actor))
        })
    }

    /// Whether a fold is due.
    pub(super) fn can_fold(&self, retired: &RetiredActors) -> bool {
        self.due_folds(retired).next().is_some()
    }

    /// Replaces the increments that `fold` includes by it.
    fn fold(&mut self, fold: Dot) {
        let is_included = |it: &&Increment| self.is_included(it.dot(), fold);
        let mut folded = Vec::from_iter(self.increments.iter().filter(is_included).copied());
        // Floats then round in the same way, whichever earlier folds there were.
        folded.shared_sort_by_key(Increment::dot);
        let sums = folded.iter().map(|it| it.sum);
        let Some(sum) = sums.reduce(|a, b| clamp_finite(add_amounts(a, b))) else { return };
        let increments = [Increment { actor: fold.actor, hlc: fold.hlc, sum }].into();
        self.merge(&Sibling { increments, ..self.clone() });
    }
}

/// Whether merging `new` replaces an increment of `old` from up to `before` by a fold.
pub(super) fn is_any_folded(old: &Register, new: &Register, before: Hlc) -> bool {
    old.siblings().iter().any(|ours| {
        let Some(theirs) = new.siblings().iter().find(|it| it.dot == ours.dot) else {
            return false;
        };
        ours.increments.iter().any(|it| it.hlc <= before && theirs.has_folded(it.dot()))
    })
}

impl Entry {
    /// Folds what is due, and returns whether there was any. The caller must then apply a write of
    /// its own, and replicate the full state.
    pub fn fold_increments(&mut self, retired: &RetiredActors) -> bool {
        let mut is_any = false;
        for sibling in self.string.siblings_mut() {
            for fold in Vec::from_iter(sibling.due_folds(retired)) {
                sibling.fold(fold);
                let last = Dot::new(self.context.hlc_max().max(fold.hlc), fold.actor);
                self.context.merge(&CausalContext::up_to(last, 0));
                is_any = true;
            }
        }
        is_any
    }

    /// Records that the write at `hlc` may have removed a sibling, while a folded one stays.
    pub(super) fn record_partial_removal(&mut self, hlc: Hlc) {
        for fold in self.string.siblings().iter().flat_map(Sibling::folds) {
            self.context.merge(&CausalContext::up_to(Dot::new(hlc, fold.actor), 0));
        }
    }

    /// The components of the version vector that folds have made obsolete, in order.
    fn folded_history(&self, watermark: &Watermark) -> Vec<Dot> {
        let siblings = self.string.siblings();
        let is_known = |fold: &Dot| self.context.known_up_to(fold.actor) <= watermark.common();
        let folds = Vec::from_iter(siblings.iter().flat_map(Sibling::folds).filter(is_known));
        if folds.is_empty() || !self.collections.is_empty() {
            return Vec::new();
        }
        let is_obsolete = |last: &Dot| {
            let covers =
                |fold: &Dot| last.actor.fold_actor() == Some(fold.actor) && last.hlc <= fold.hlc;
            let is_author = |it: &Sibling| {
                it.dot.actor == last.actor || it.increments.iter().any(|it| it.actor == last.actor)
            };
            folds.iter().any(covers)
                && !siblings.iter().any(is_author)
                && self.meta.iter().all(|meta| meta.dot.actor != last.actor)
        };
        self.context.vector().iter().map(|mark| mark.dot).filter(is_obsolete).collect()
    }

    /// Whether [`Entry::collect_below`] would drop history of folded actors.
    pub fn has_folded_history(&self, watermark: &Watermark) -> bool {
        !self.folded_history(watermark).is_empty()
    }

    /// Drops that history. Returns whether there was any.
    pub(super) fn drop_folded_history(&mut self, watermark: &Watermark) -> bool {
        let obsolete = self.folded_history(watermark);
        self.context.drop_components(|last| {
            obsolete.binary_search_by_key(&last.actor, |it| it.actor).is_ok()
        });
        !obsolete.is_empty()
    }
}
