//! Builds the [fragment](Fragment) of a command's collection edits.
//!
//! Each element is appended as it is written, so it is not looked up again. That gives the
//! fragment unless the command touched an element twice; then the final state of every touched
//! element is read from the entry.

use crate::base::hash::HashSeed;
use crate::base::time::{Dot, Hlc};
use crate::causality::context::{CausalContext, CountedDot};

use super::collection::Collection;
use super::collection::cell::register_of;
use super::collection::leaf::{Cell, CellUpdate};
use super::element::OwnedName;
use super::entry::Entry;
use super::fragment::{Fragment, RemovedElements};
use super::view::ValueKind;

/// The writes that a fragment references.
pub(super) struct FragmentDots {
    /// The range of the command's own writes.
    pub(super) first: Dot,
    pub(super) last: Dot,
    /// The author's write count; the whole command counts as one write.
    pub(super) n: u32,
    /// Writes that it removed or built on, sorted, once for each time.
    pub(super) referenced: Vec<Dot>,
}

impl FragmentDots {
    fn is_own(&self, dot: Dot) -> bool {
        dot.actor == self.last.actor && self.first <= dot && dot <= self.last
    }

    fn contains(&self, dot: Dot) -> bool {
        self.is_own(dot) || self.referenced.binary_search(&dot).is_ok()
    }

    /// Whether the command may have changed an element that it had already written.
    fn has_repeats(&self) -> bool {
        self.referenced.last().is_some_and(|&last| self.is_own(last))
            || self.referenced.windows(2).any(|pair| pair[0] == pair[1])
    }

    /// All of them as single dots, with the write counts that `known` has.
    fn to_context(&self, known: &CausalContext) -> CausalContext {
        let own = self.first.hlc.0..self.last.hlc.0 + 1;
        let mut cloud = Vec::with_capacity(self.referenced.len() + own.size_hint().0);
        let earlier = self.referenced.iter().filter(|dot| !self.is_own(**dot));
        cloud.extend(earlier.map(|&dot| CountedDot { dot, n: known.n_at(dot) }));
        cloud.dedup();
        let (actor, n) = (self.last.actor, self.n);
        cloud.extend(own.map(|hlc| CountedDot { dot: Dot::new(Hlc(hlc), actor), n }));
        CausalContext::from_cloud(cloud)
    }
}

/// The elements that a command has written or removed so far.
pub(super) struct FragmentBuilder {
    written: Collection,
    /// The dots of the increments in `written`.
    pub(super) increments: CausalContext,
    removed: RemovedElements,
}

impl FragmentBuilder {
    /// Starts a fragment whose written elements take about `size` bytes.
    pub(super) fn new(kind: ValueKind, seed: HashSeed, size: usize) -> FragmentBuilder {
        FragmentBuilder {
            written: Collection::for_appending(kind, seed, size),
            increments: CausalContext::new(),
            removed: Vec::new(),
        }
    }

    /// Records what the fragment carries of an element.
    pub(super) fn write(&mut self, name: &[u8], new: &CellUpdate<'_>) {
        self.written.append(name, new);
    }

    pub(super) fn remove(&mut self, name: &[u8]) {
        self.removed.push((self.written.kind(), OwnedName::from_slice(name)));
    }

    /// Completes the fragment, given the changed entry and the elements that were removed apart
    /// from the edits.
    pub(super) fn finish(
        mut self,
        entry: &Entry,
        dots: &FragmentDots,
        prev: Option<Hlc>,
        other_removed: RemovedElements,
    ) -> Fragment {
        let kind = self.written.kind();
        // A list element's name contains its dot, and a stream's edits never set what they remove.
        let may_recreate =
            !other_removed.is_empty() || !kind.is_ordered_by_name() && !self.removed.is_empty();
        let look_up = |other_removed| {
            let mut names: Vec<_> = self.removed.iter().map(|(_, name)| name.clone()).collect();
            self.written.for_each_cell(|name, _| names.push(OwnedName::from_slice(name)));
            entry.look_up_fragment(kind, dots, prev, names, other_removed)
        };
        if dots.has_repeats() || may_recreate && !self.written.is_empty() {
            return look_up(other_removed);
        }
        let expected = cfg!(test).then(|| look_up(other_removed.clone()));
        let mut part = entry.fragment_without_elements(dots);
        part.context.merge(&self.increments);
        if !self.written.is_empty() {
            self.written.finish_appending();
            part.collections.push(self.written);
        }
        self.removed.extend(other_removed);
        let fragment = Fragment::new(dots.last, prev, part, self.removed);
        assert!(expected.is_none_or(|expected| expected == fragment));
        fragment
    }
}

impl Entry {
    fn fragment_without_elements(&self, dots: &FragmentDots) -> Entry {
        let meta = self.meta.iter().filter(|meta| dots.contains(meta.dot)).copied().collect();
        Entry { context: dots.to_context(&self.context), meta, seed: self.seed, ..Entry::new() }
    }

    /// Builds the fragment of a command from its result for the elements in `touched`, plus all
    /// live data of the writes it built on or removed.
    pub(super) fn look_up_fragment(
        &self,
        kind: ValueKind,
        dots: &FragmentDots,
        prev: Option<Hlc>,
        touched: Vec<OwnedName>,
        mut removed: RemovedElements,
    ) -> Fragment {
        let mut part = self.fragment_without_elements(dots);
        for name in touched {
            let new = match self.collection(kind).and_then(|body| body.cell(&name)) {
                Some(Cell::Single { dot, value, expire_at }) if dots.contains(dot) => {
                    CellUpdate::Single { dot, value, expire_at }
                }
                Some(cell @ Cell::Register(_)) => CellUpdate::Register(register_of(&cell).filter(
                    |dot| dots.contains(dot),
                    |dot| dots.is_own(dot),
                    &self.context,
                    &mut part.context,
                )),
                _ => CellUpdate::Remove,
            };
            match new {
                CellUpdate::Single { .. } => part.collection_mut(kind).update(&name, |_| new),
                CellUpdate::Register(register) if !register.is_empty() => {
                    part.collection_mut(kind).update(&name, |_| CellUpdate::Register(register));
                }
                _ => removed.push((kind, name)),
            }
        }
        // An element that was removed and then recreated is not listed as removed.
        removed.retain(|(kind, name)| {
            part.collection(*kind).is_none_or(|body| body.cell(name).is_none())
        });
        Fragment::new(dots.last, prev, part, removed)
    }
}
