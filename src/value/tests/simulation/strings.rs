//! Simulated whole-key writes: strings, counters, TTLs and deletes.

use std::borrow::Cow;

use kvorum_base::id::{Actor, Boot, NodeId};
use kvorum_base::time::{Dot, UnixMs};

use super::history::{ModelValue, WrittenValue, text};
use super::oracle::{Atom, Facts, context_write_facts, live_dots_in_context};
use super::{FALLBACK, Mutant, Replica, Simulation, WriteSite};
use crate::mutation::{Amount, ContextWrite, Expire, Mutation};
use crate::view::ValueKind;

impl Simulation {
    pub(super) fn write(&mut self, at: usize) -> Result<(), String> {
        if at == 3 && self.rng.percent(40) {
            self.hand_off_and_drop();
        }
        let site = self.begin_write(at);
        if self.family != ValueKind::String && self.rng.percent(72) {
            return self.write_elements(&site);
        }
        let string = site.visible.as_ref().map(|shown| shown.string());
        match (self.rng.below(100), string) {
            (0..20, _) => self.put(&site),
            (20..30, _) if !site.alive.is_empty() => {
                let own = Facts { removed: site.alive, ..Facts::default() };
                self.oracle.created.insert(site.dot, vec![]);
                self.apply(at, &Mutation::Delete, site.dot, &own);
            }
            (30..50, Some(_)) => self.expire(&site),
            (50.., None | Some(Some(ModelValue::Number(_)))) => self.increment(&site),
            _ => {}
        }
        Ok(())
    }

    fn put(&mut self, site: &WriteSite) {
        let dot = site.dot;
        let (value, expire) = (Cow::Owned(self.random_string(dot)), self.random_expiry());
        self.record_created(dot, Atom::Value(dot));
        self.record_meta(dot, ValueKind::String, expire);
        // A SET has seen its author's earlier writes, even dropped ones.
        let Replica { own_writes, facts, .. } = &mut self.replicas[site.at];
        let own = |atom: &&Atom| match atom {
            Atom::Meta(made) | Atom::Value(made) => made.actor == dot.actor,
            Atom::Increment(..) => false,
        };
        facts.created.extend(own_writes.created.iter().filter(own));
        facts.removed.extend(own_writes.created.iter().filter(own));
        let own = self.facts_of(dot, site);
        let expire = expire.map_or(Expire::Clear, Expire::At);
        self.apply(site.at, &Mutation::Put { value, expire }, dot, &own);
    }

    fn expire(&mut self, site: &WriteSite) {
        let (dot, expire) = (site.dot, self.random_expiry());
        let kind = site.visible.as_ref().expect("visible").kind;
        self.record_meta(dot, kind, expire);
        let metas = site.alive.iter().filter(|atom| matches!(atom, Atom::Meta(_)));
        let own = Facts { created: [Atom::Meta(dot)].into(), removed: metas.copied().collect() };
        self.apply(site.at, &Mutation::Expire(expire), dot, &own);
    }

    fn increment(&mut self, site: &WriteSite) {
        let (at, dot) = (site.at, site.dot);
        let amount = self.rng.below(5) as i64 - 1;
        let change = Mutation::Increment(Amount::Int(i128::from(amount)));
        let bases = site.alive.iter().filter_map(|atom| match atom {
            Atom::Value(dot) if self.oracle.values[dot].slot.is_empty() => Some(*dot),
            _ => None,
        });
        let base = bases.max().filter(|_| site.visible.is_some());
        let mut own = Facts::default();
        if let Some(base) = base.filter(|base| self.knows_sum(at, *base, dot)) {
            own.created.insert(self.record_increment(base, dot, amount));
        } else {
            own.created.extend(self.record_zero_base(Vec::new(), dot, amount));
            if site.visible.is_none() {
                self.record_key_created(at, dot, ValueKind::String);
                own.created.insert(Atom::Meta(dot));
                own.removed.extend(&site.alive);
            }
        }
        self.apply(at, &change, dot, &own);
    }

    /// A client writes with a token, possibly a stale one, and possibly on the fallback replica.
    pub(super) fn write_with_token(&mut self, at: usize) {
        if self.tokens.is_empty() {
            return;
        }
        if at == 3 {
            self.hand_off_and_drop();
        }
        let token = self.rng.below(self.tokens.len() as u64) as usize;
        let (context, seen) = self.tokens[token].clone();
        let Replica { entry, facts, boot, .. } = &self.replicas[at];
        let known = self.clocks[at].max(entry.hlc_max()).max(context.hlc_max());
        let clock = known.next(self.now);
        let dot = Dot::new(clock, Actor::new(NodeId(at as u16), Boot(*boot)));
        let mut here = facts.clone();
        self.expired = self.oracle.expired(&facts.ideal(), self.now);
        here.removed.extend(&self.expired);
        let (mut own, survives) = context_write_facts(&here, &context, &seen);
        let usable = match self.mutant {
            Mutant::TokenNotMerged => live_dots_in_context(entry, &context),
            _ => context.clone(),
        };
        self.clocks[at] = clock;
        self.oracle.created.insert(dot, vec![]);
        let put = self.rng.percent(70).then(|| {
            let (value, expire) = (Cow::Owned(self.random_string(dot)), self.random_expiry());
            self.record_created(dot, Atom::Value(dot));
            self.record_meta(dot, ValueKind::String, expire);
            (value, expire.map_or(Expire::Clear, Expire::At))
        });
        own.created.extend(&self.oracle.created[&dot]);
        if put.is_none() {
            let mut after = here;
            after.merge(&own);
            let left = after.ideal();
            if !left.iter().any(|atom| matches!(atom, Atom::Value(_))) {
                own.removed.extend(left);
            }
        }
        let change = Mutation::WithContext(Box::new(ContextWrite {
            context: usable,
            put,
            is_document: false,
        }));
        if self.mutant == Mutant::TokenAlwaysMerged && survives {
            self.replicas[at].entry.context.merge(&context);
        }
        self.apply(at, &change, dot, &own);
    }

    // ---- recording writes in the oracle -----------------------------------------------------------

    /// The facts of a write that replaces everything its coordinator saw.
    fn facts_of(&self, dot: Dot, site: &WriteSite) -> Facts {
        let created = self.oracle.created[&dot].iter().copied().collect();
        Facts { created, removed: site.alive.clone() }
    }

    pub(super) fn record_created(&mut self, dot: Dot, atom: Atom) {
        self.oracle.created.entry(dot).or_default().push(atom);
    }

    pub(super) fn record_meta(&mut self, dot: Dot, kind: ValueKind, expire_at: Option<UnixMs>) {
        self.oracle.metas.insert(dot, (kind, expire_at));
        self.record_created(dot, Atom::Meta(dot));
    }

    /// Records that `dot` created the key when none was visible.
    pub(super) fn record_key_created(&mut self, at: usize, dot: Dot, kind: ValueKind) {
        self.record_meta(dot, kind, None);
        if at == FALLBACK {
            self.oracle.created_by_fallback.insert(dot);
        }
    }

    /// Records that `dot` incremented `base`.
    pub(super) fn record_increment(&mut self, base: Dot, dot: Dot, amount: i64) -> Atom {
        self.oracle.increments.insert(dot, (base, amount));
        let atom = Atom::Increment(base, dot);
        self.record_created(dot, atom);
        atom
    }

    /// Records that `dot` created a zero base.
    pub(super) fn record_zero_base(&mut self, slot: Vec<u8>, dot: Dot, amount: i64) -> [Atom; 2] {
        self.oracle
            .values
            .insert(dot, WrittenValue { slot, value: ModelValue::Zero, expire_at: None });
        self.record_created(dot, Atom::Value(dot));
        [Atom::Value(dot), self.record_increment(dot, dot, amount)]
    }

    /// A random value for a write to set: a number or text.
    fn random_string(&mut self, dot: Dot) -> Vec<u8> {
        let value = self.random_value();
        let text = text(&value);
        self.oracle.values.insert(dot, WrittenValue { slot: Vec::new(), value, expire_at: None });
        text
    }

    pub(super) fn random_value(&mut self) -> ModelValue {
        if self.rng.percent(80) {
            ModelValue::Number(self.rng.below(50) as i64 * 1_000)
        } else {
            ModelValue::Text(b"word".to_vec())
        }
    }

    pub(super) fn random_expiry(&mut self) -> Option<UnixMs> {
        (!self.rng.percent(60)).then(|| UnixMs(self.now.0 + 1 + self.rng.below(30)))
    }
}
