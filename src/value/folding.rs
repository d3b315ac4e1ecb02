//! Folds the increments of [retired actors](RetiredActors), so that a counter's size does not grow
//! with the crashes of its writers.
//!
//! A *fold* is the increment of a node's [fold actor](kvorum_base::id::Actor::fold_actor). With the
//! timestamp T, it is the sum of that node's actors whose last increment is up to T:
//!
//! ```text
//!   n1.a +5 at 10    n1.b +2 at 20    n1.c +1 at 40    ──►    fold +7 at 39    n1.c +1 at 40
//! ```
//!
//! That sum follows from T alone, so concurrent folds merge like other increments: the later one
//! includes the earlier. A merge then drops the increments that the fold covers. The actor that
//! created the base is never folded, because fragments carry its increment with the base.
//!
//! T is just before an increment of the same node that stays. That shows since when the others are
//! retired, and keeps the node's later writes above T whatever its clock says.
//!
//! A coordinator folds as part of an increment, and replicates the full state. The fold actor's
//! component of the version vector is that write, or a later one that has removed a sibling. Once all
//! replicas know it, the components of the folded actors can go as well, even if the key never rests.

use kvorum_base::shared_sort::SharedSort;
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_causality::context::CausalContext;
use kvorum_causality::retirement::RetiredActors;
use kvorum_causality::watermark::Watermark;

use super::entry::Entry;
use super::mutation::{Amount, Mutation};
use super::number::{add_amounts, clamp_finite};
use super::register::{Increment, Register, Sibling};

/// A fold pays only if it replaces two increments.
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
        // The actors of a node are adjacent, apart from numbered ones of large node ids.
        let by_node = self.increments.chunk_by(|a, b| a.actor.fold_actor() == b.actor.fold_actor());
        by_node.filter(|of_node| of_node.len() > FOLDED_MIN).filter_map(|of_node| {
            let actor = of_node[0].actor.fold_actor()?;
            let dots = || {
                let is_foldable = |dot: &Dot| dot.actor != self.dot.actor;
                let all = self.increments.iter().map(Increment::dot);
                all.filter(|dot| dot.actor.fold_actor() == Some(actor)).filter(is_foldable)
            };
            let last_old = dots().filter(|dot| dot.hlc <= retired.up_to).max()?;
            let live = dots().filter(|&dot| dot.actor != actor && !retired.covers(dot));
            let kept = live.fold(last_old, Dot::min).hlc;
            (dots().filter(|dot| dot.hlc < kept).count() >= FOLDED_MIN)
                .then(|| Dot::new(Hlc(kept.0 - 1), actor))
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
    /// Applies an increment on a replica as [`Entry::apply`] does, if a fold is due with it. Returns
    /// whether it did; the full state must then be replicated.
    ///
    /// Only the incremented value is folded: a token that has seen another one must still remove it.
    pub fn increment_and_fold(
        &mut self,
        (amount, dot): (Amount, Dot),
        retired: &RetiredActors,
        now: UnixMs,
    ) -> bool {
        let Some(winner) = self.string.winner_mut() else { return false };
        let folds = Vec::from_iter(winner.due_folds(retired));
        if folds.is_empty() {
            return false;
        }
        folds.into_iter().for_each(|fold| winner.fold(fold));
        self.apply(&Mutation::Increment(amount), dot, now)
            .expect("a replica takes every increment");
        self.record_fold_write(dot.hlc);
        true
    }

    /// Records that the write at `hlc` has folded, or may have removed a sibling of a folded value.
    pub(super) fn record_fold_write(&mut self, hlc: Hlc) {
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
