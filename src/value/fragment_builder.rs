//! Builds the [fragment](Fragment) of a command's collection edits from the changed entry.

use kvorum_base::time::{Dot, Hlc};
use kvorum_causality::context::{CausalContext, CountedDot};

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
    /// Writes that it removed or built on, sorted.
    pub(super) referenced: Vec<Dot>,
}

impl FragmentDots {
    fn is_own(&self, dot: Dot) -> bool {
        dot.actor == self.last.actor && self.first <= dot && dot <= self.last
    }

    fn contains(&self, dot: Dot) -> bool {
        self.is_own(dot) || self.referenced.binary_search(&dot).is_ok()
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
            let body = self.collection(kind);
            let leaf = body.and_then(|body| body.uncached_leaf(&name));
            let new = match body.and_then(|body| body.cell_in(leaf.as_ref(), &name)) {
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
