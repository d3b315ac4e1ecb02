//! The model of a replica: the facts it has received, and the live data they imply. Facts are only
//! accumulated, never merged as a CRDT.

use std::collections::BTreeSet;

use kvorum_base::time::Dot;
use kvorum_causality::context::CausalContext;

use super::history::{ModelValue, ValueOracle};
use crate::entry::Entry;
use crate::register::CounterBase;

/// An item that a write created.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Atom {
    Meta(Dot),
    Value(Dot),
    /// The base, and the write that incremented it.
    Increment(Dot, Dot),
}

/// The facts that a replica has received.
#[derive(Clone, Default)]
pub(super) struct Facts {
    pub(super) created: BTreeSet<Atom>,
    /// Metadata and values only; increments are removed with their base.
    pub(super) removed: BTreeSet<Atom>,
}

impl Facts {
    pub(super) fn merge(&mut self, other: &Facts) {
        self.created.extend(&other.created);
        self.removed.extend(&other.removed);
    }

    /// The expected live data: everything created and not removed, and each actor's latest
    /// increment.
    pub(super) fn ideal(&self) -> BTreeSet<Atom> {
        // Iterate from newest to oldest.
        let mut counted = BTreeSet::new();
        let alive = |atom: &&Atom| match **atom {
            Atom::Increment(base, dot) => {
                counted.insert((base, dot.actor)) && self.is_alive(Atom::Value(base))
            }
            atom => self.is_alive(atom),
        };
        self.created.iter().rev().filter(alive).copied().collect()
    }

    fn is_alive(&self, atom: Atom) -> bool {
        self.created.contains(&atom) && !self.removed.contains(&atom)
    }

    /// Whether a claim to know `atom` is true.
    pub(super) fn knows(&self, atom: Atom) -> bool {
        self.created.contains(&atom)
            || match atom {
                Atom::Increment(base, dot) => {
                    let later = |atom: &Atom| {
                        matches!(atom, Atom::Increment(b, d)
                            if *b == base && d.actor == dot.actor && d.hlc >= dot.hlc)
                    };
                    self.removed.contains(&Atom::Value(base)) || self.created.iter().any(later)
                }
                _ => false,
            }
    }

    /// Drops element values that lost against later ones, as a replica does after a merge.
    pub(super) fn prune(&mut self, oracle: &ValueOracle) {
        let mut won = BTreeSet::new();
        for atom in self.ideal().iter().rev() {
            let Atom::Value(dot) = atom else { continue };
            let value = &oracle.values[dot];
            let is_element = !value.slot.is_empty() && value.value != ModelValue::Zero;
            if is_element && !won.insert(&value.slot) {
                self.removed.insert(*atom);
            }
        }
    }
}

/// The facts that a write with a token conveys about existing data, on a replica with `facts`. Also
/// returns whether a value that the token has seen survives because of a later increment.
pub(super) fn context_write_facts(
    facts: &Facts,
    context: &CausalContext,
    seen: &Facts,
) -> (Facts, bool) {
    let here = facts.ideal();
    let mut own = Facts::default();
    let mut survives = false;
    for atom in &here {
        match *atom {
            Atom::Meta(dot) if context.contains(dot) => {
                own.removed.insert(*atom);
            }
            Atom::Value(base) if context.contains(base) => {
                let mut added = here.iter().filter_map(|atom| match atom {
                    Atom::Increment(to, dot) if *to == base => Some(*dot),
                    _ => None,
                });
                if added.all(|dot| context.contains(dot)) {
                    own.removed.insert(*atom);
                } else {
                    survives = true;
                }
            }
            _ => {}
        }
    }
    if !survives {
        own.merge(seen);
        own.removed.extend(seen.ideal());
    }
    (own, survives)
}

/// The dots of `context` that are live in `entry`.
pub(super) fn live_dots_in_context(entry: &Entry, context: &CausalContext) -> CausalContext {
    let mut known = CausalContext::new();
    for atom in live_atoms(entry) {
        let (Atom::Meta(dot) | Atom::Value(dot) | Atom::Increment(_, dot)) = atom;
        if context.contains(dot) {
            known.insert(dot, 0);
        }
    }
    known
}

/// The live atoms of `entry`.
pub(super) fn live_atoms(entry: &Entry) -> BTreeSet<Atom> {
    let mut atoms: BTreeSet<_> = entry.meta().iter().map(|meta| Atom::Meta(meta.dot)).collect();
    for sibling in entry.named_registers().iter().flat_map(|field| field.register.siblings()) {
        assert!(sibling.base != CounterBase::Zero || !sibling.increments.is_empty());
        atoms.insert(Atom::Value(sibling.dot));
        atoms.extend(sibling.increments.iter().map(|inc| Atom::Increment(sibling.dot, inc.dot())));
    }
    atoms
}
