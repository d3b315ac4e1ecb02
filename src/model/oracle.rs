//! The oracle: what a replica has received for one key, as plain facts that only accumulate.
//!
//! Invariant: facts are never merged, resolved or dropped by themselves; set union is the only
//! operation. The writes on a key are numbered in the order in which they happened, so a set of
//! them is a bit set. A write creates up to three things: a meta, a value, and an increment of a
//! base value. It also removes metas and values that its author saw.

use crate::base::time::{Dot, Hlc, UnixMs};

/// Maximum number of writes on one key in a run.
pub(super) const WRITES_MAX: usize = 128;

/// A set of writes on one key.
pub(super) type WriteSet = u128;

/// The writes in `set`, first to last.
pub(super) fn iter_writes(mut set: WriteSet) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let first = set.trailing_zeros() as usize;
        set &= set.wrapping_sub(1);
        (first < WRITES_MAX).then_some(first)
    })
}

/// What one replica has received for one key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Facts {
    /// The writes that it has received.
    pub(super) seen: WriteSet,
    /// The writes whose metas, values and increments it has received.
    pub(super) metas: WriteSet,
    pub(super) values: WriteSet,
    pub(super) increments: WriteSet,
    /// The writes whose metas and values it knows to be removed.
    pub(super) metas_removed: WriteSet,
    pub(super) values_removed: WriteSet,
}

impl Facts {
    pub(super) fn union(&mut self, other: &Facts) {
        self.seen |= other.seen;
        self.metas |= other.metas;
        self.values |= other.values;
        self.increments |= other.increments;
        self.metas_removed |= other.metas_removed;
        self.values_removed |= other.values_removed;
    }

    /// Whether all of `other` is known here.
    pub(super) fn covers(&self, other: &Facts) -> bool {
        let mut both = *self;
        both.union(other);
        both == *self
    }

    pub(super) fn metas_alive(&self) -> WriteSet {
        self.metas & !self.metas_removed
    }

    pub(super) fn values_alive(&self) -> WriteSet {
        self.values & !self.values_removed
    }
}

/// One write on a key.
#[derive(Clone, Copy, Debug)]
pub(super) struct OracleWrite {
    pub(super) dot: Dot,
    /// The request that caused it.
    pub(super) request: usize,
    /// What it created and removed.
    pub(super) effects: Facts,
    /// The write whose value it incremented.
    pub(super) base: usize,
    /// Whether its author was not a replica of the key.
    pub(super) blind: bool,
    pub(super) amount: i64,
    /// The expiry time that it set, if any.
    pub(super) expiry_ms: Option<u64>,
    /// Whether its coordinator reported success, and whether a client received that.
    pub(super) promised: bool,
    pub(super) acknowledged: bool,
    /// Whether W of the key's own replicas stored it at that report.
    pub(super) on_replicas: bool,
    /// Disks that stored it and were lost since it was last on every replica.
    pub(super) losses: u8,
}

/// All writes on one key, in the order in which they happened.
#[derive(Clone, Debug, Default)]
pub(super) struct KeyHistory {
    pub(super) writes: Vec<OracleWrite>,
}

impl KeyHistory {
    pub(super) fn find(&self, dot: Dot) -> Option<usize> {
        self.writes.iter().position(|write| write.dot == dot)
    }

    /// The visible value among `values`: the one with the greatest dot.
    pub(super) fn winner(&self, values: WriteSet) -> Option<usize> {
        iter_writes(values).max_by_key(|&write| self.writes[write].dot)
    }

    /// Whether any value that a write created or incremented was neither removed nor expired by the
    /// watermark `watermark`.
    pub(super) fn is_still_needed(&self, write: usize, watermark: Hlc) -> bool {
        let OracleWrite { effects, base, .. } = self.writes[write];
        let made =
            effects.values & 1 << write | if effects.increments != 0 { 1 << base } else { 0 };
        let gone = self.writes.iter().fold(0, |gone, other| gone | other.effects.values_removed);
        iter_writes(made & !gone).any(|value| !self.has_expired(value, watermark))
    }

    /// Whether a value had expired by the watermark `watermark`. A TTL covers everything written up
    /// to its expiry, including concurrent writes.
    pub(super) fn has_expired(&self, value: usize, watermark: Hlc) -> bool {
        let dot = self.writes[value].dot;
        self.writes.iter().any(|other| {
            let end = other.expiry_ms.map(|ms| Hlc(Hlc::at(UnixMs(ms)).0 - 1).max(other.dot.hlc));
            end.is_some_and(|end| end <= watermark && dot.hlc <= end)
        })
    }

    /// The increments of a value whose dots are `wanted`.
    pub(super) fn increments_of(&self, base: usize, wanted: impl Fn(Dot) -> bool) -> WriteSet {
        let writes = self.writes.iter().enumerate();
        let its = writes.filter(|(_, write)| {
            write.effects.increments != 0 && write.base == base && wanted(write.dot)
        });
        its.fold(0, |all, (number, _)| all | 1 << number)
    }

    /// The increments that must be live: each actor's last one to each live base.
    pub(super) fn increments_alive(&self, facts: &Facts) -> WriteSet {
        let values = facts.values_alive();
        let mut alive: WriteSet = 0;
        for write in iter_writes(facts.increments) {
            let OracleWrite { dot, base, .. } = self.writes[write];
            let later = |&other: &usize| {
                let other = &self.writes[other];
                other.base == base && other.dot.actor == dot.actor && other.dot.hlc > dot.hlc
            };
            if values >> base & 1 == 1 && !iter_writes(facts.increments).any(|other| later(&other))
            {
                alive |= 1 << write;
            }
        }
        alive
    }

    /// Whether a replica that received `facts` may claim to know `write`.
    pub(super) fn knows(&self, facts: &Facts, write: usize) -> bool {
        let OracleWrite { effects, dot, base, .. } = &self.writes[write];
        let missing = effects.metas & !facts.metas | effects.values & !facts.values;
        let made = missing >> write & 1 == 0;
        let covered = || {
            facts.values_removed >> base & 1 == 1
                || iter_writes(facts.increments).any(|other| {
                    let other = &self.writes[other];
                    other.base == *base && other.dot.actor == dot.actor && other.dot.hlc >= dot.hlc
                })
        };
        made && (effects.increments == 0 || covered() || self.is_covered_by_blind_set(facts, write))
    }

    /// Whether a fallback replica has overwritten the key since it incremented a value there. That
    /// SET claims all its author's writes. Its increments of other actors' values may be missing
    /// where the claim is known, because increments merge regardless of causal contexts.
    fn is_covered_by_blind_set(&self, facts: &Facts, write: usize) -> bool {
        let OracleWrite { dot, blind, .. } = self.writes[write];
        let overwrites = |&other: &usize| {
            let OracleWrite { dot: later, effects, .. } = self.writes[other];
            let sets = effects.values >> other & 1 == 1 && effects.increments == 0;
            sets && later.actor == dot.actor && later.hlc > dot.hlc
        };
        blind && iter_writes(facts.seen).any(|other| overwrites(&other))
    }

    /// The sum of one actor's increments of `base`, up to its write `last`.
    pub(super) fn sum(&self, base: usize, last: usize) -> i64 {
        let Dot { hlc, actor } = self.writes[last].dot;
        let added = self.writes.iter().filter(|write| {
            write.effects.increments != 0
                && write.base == base
                && write.dot.actor == actor
                && write.dot.hlc <= hlc
        });
        added.map(|write| write.amount).sum()
    }
}
