//! How a membership change treats the layout of the main ring.
//!
//! | before the change | up to N nodes afterwards | more than N |
//! |---|---|---|
//! | `spread` | as the flags say | `spread` |
//! | `together` | `together` throughout | `spread`, with a warning |
//! | `together` and required | `together`, recorded | `together` on N nodes, recorded |
//!
//! `together` is *required* once a member was started with `--layout together`, or has served a
//! request that `spread` would reject. A recorded layout changes only by [`Wish::Layout`].
//!
//! Invariant: a ring that stays `together` is aligned by the version that begins the change, and
//! moves in lockstep from then on ([`super::steps`]).

use std::collections::BTreeSet;

use crate::base::id::NodeId;
use crate::ring::layout::Layout;

use super::document::{Change, Document};
use super::wish::{Refused, Wish, plan};

/// What a node knows about the layout that the document does not say.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LayoutFacts {
    /// Whether one node coordinates the main ring now.
    pub is_together: bool,
    /// Whether an operator or a client program depends on that.
    pub is_required: bool,
    /// Members known to run a release that cannot read a recorded layout.
    pub outdated: BTreeSet<NodeId>,
}

impl LayoutFacts {
    /// The change that `wishes` come to. It records `together` if that is required.
    ///
    /// # Errors
    /// See [`Refused`].
    pub fn plan(&self, document: &Document, wishes: &[Wish]) -> Result<Change, Refused> {
        let change = plan(document, wishes)?;
        let main = document.topology.main_vnodes();
        let is_asked = change.to.layout != document.topology.layout();
        let must_record = self.is_together && self.is_required && change.to.layout.is_none();
        if let Some(&node) = self.outdated.first() {
            // Up to N nodes stay together without a record; a later change makes it.
            let needs_record = is_asked || must_record && !change.to.is_on_one_set(main);
            return if needs_record { Err(Refused::Outdated(node)) } else { Ok(change) };
        }
        if !must_record {
            return Ok(change);
        }
        let mut change = plan(document, &[wishes, &[Wish::Layout(Layout::Together)]].concat())?;
        if change.from.is_on_one_set(main) {
            // An abort must not lose the layout either.
            change.from.layout = Some(Layout::Together);
        }
        Ok(change)
    }

    /// Whether the main ring is `together` once `change` has ended.
    pub fn ends_together(&self, change: &Change, main_vnodes: u16) -> bool {
        match change.to.layout {
            Some(layout) => layout == Layout::Together,
            None => self.is_together && change.to.is_on_one_set(main_vnodes),
        }
    }

    /// Aligns the main ring in `next`, a version that begins or redirects a change, if the ring
    /// is to be `together`.
    pub fn align(&self, next: Document) -> Document {
        let main = next.topology.main_vnodes();
        match next.change.as_ref().is_some_and(|change| self.ends_together(change, main)) {
            true => Document { topology: next.topology.aligned(), ..next },
            false => next,
        }
    }
}
