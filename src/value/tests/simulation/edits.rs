//! Simulated collection writes: the edits of one command, and the atoms they create and remove.

use std::borrow::Cow;
use std::collections::BTreeSet;

use kvorum_base::time::{Dot, Hlc, UnixMs};

use super::history::{
    ModelValue, ValueOracle, VisibleElement, WrittenValue, kind_of, slot_of, text,
};
use super::oracle::{Atom, Facts};
use super::{Mutant, Simulation, WriteSite};
use crate::element::Element;
use crate::entry::Entry;
use crate::mutation::{Amount, Edit, Mutation};
use crate::view::ValueKind;

/// The field and member names in use.
const NAMES: [&[u8]; 4] = [b"", b"f", b"g", b"long name"];

/// A command in progress, as the oracle models it.
struct ModelCommand {
    at: usize,
    kind: ValueKind,
    next: Dot,
    alive: BTreeSet<Atom>,
    own: Facts,
    /// The visible elements, sorted by slot.
    elements: Vec<VisibleElement>,
}

impl ModelCommand {
    fn next_dot(&mut self) -> Dot {
        let dot = self.next;
        self.next.hlc = Hlc(dot.hlc.0 + 1);
        dot
    }

    fn create(&mut self, atom: Atom) {
        if let Atom::Increment(base, dot) = atom {
            let is_before = |old: &Atom| matches!(old, Atom::Increment(b, d) if *b == base && d.actor == dot.actor);
            self.alive.retain(|old| !is_before(old));
        }
        self.own.created.insert(atom);
        self.alive.insert(atom);
    }

    fn remove(&mut self, is_removed: impl Fn(&Atom) -> bool) {
        let (is_removed, alive) = std::mem::take(&mut self.alive).into_iter().partition(is_removed);
        self.alive = alive;
        self.own.removed.extend::<BTreeSet<Atom>>(is_removed);
    }

    /// Removes the atoms whose slot matches the predicate.
    fn remove_slots(&mut self, oracle: &ValueOracle, is_removed: impl Fn(&[u8]) -> bool) {
        self.remove(|atom| match atom {
            Atom::Meta(_) => false,
            Atom::Value(base) | Atom::Increment(base, _) => is_removed(&oracle.values[base].slot),
        });
    }

    fn find_element(&self, slot: &[u8]) -> Result<usize, usize> {
        self.elements.binary_search_by(|part| part.slot[..].cmp(slot))
    }
}

impl Simulation {
    /// Runs a command that edits or creates a collection.
    pub(super) fn write_elements(&mut self, site: &WriteSite) -> Result<(), String> {
        let other = [ValueKind::Hash, ValueKind::List, ValueKind::Set, ValueKind::Zset]
            [self.rng.below(4) as usize];
        let kind = if self.rng.percent(85) { self.family } else { other };
        let is_new = self.is_large && site.visible.is_none();
        let creates = self.rng.percent(if is_new { 60 } else { 10 });
        let kind = match &site.visible {
            Some(shown) if !creates && shown.kind == ValueKind::String => return Ok(()),
            Some(shown) if !creates => shown.kind,
            _ => kind,
        };
        let mut command = ModelCommand {
            at: site.at,
            kind,
            next: site.dot,
            alive: site.alive.clone(),
            own: Facts::default(),
            elements: site.visible.as_ref().map_or_else(Vec::new, |shown| shown.elements.clone()),
        };
        // A command without new elements is a write, too.
        self.oracle.created.insert(site.dot, vec![]);
        let change = if creates {
            self.create_collection(&mut command)
        } else {
            self.edit(site, &mut command)
        };
        self.share_dot(site.dot, &mut command);
        let ModelCommand { own, elements, .. } = command;
        if !self.apply(site.at, &change, site.dot, &own) {
            return Ok(());
        }
        // Check that each edit had its intended effect on the previously visible state.
        let seen = self.oracle.visible(&self.replicas[site.at].facts, self.now);
        let bare = |part: &VisibleElement| (part.value.clone(), part.expire_at);
        let seen = seen.map_or_else(Vec::new, |shown| shown.elements);
        let same = seen.iter().map(bare).eq(elements.iter().map(bare));
        if same { Ok(()) } else { Err(format!("{change:?} made {seen:?}, not {elements:?}")) }
    }

    fn create_collection(&mut self, command: &mut ModelCommand) -> Mutation<'static> {
        let expire_at = self.random_expiry();
        command.remove(|_| true);
        command.elements.clear();
        let meta = command.next_dot();
        self.record_meta(meta, command.kind, expire_at);
        command.create(Atom::Meta(meta));
        let mut elements = Vec::new();
        let count = if self.is_large { 70 } else { 1 + self.rng.below(3) };
        for _ in 0..count {
            let (name, value, expire_at) = self.random_element(command.kind);
            let new = Element { expire_at, ..Element::member(name.clone()) };
            elements.push(match (&value, command.kind) {
                (ModelValue::Number(score), ValueKind::Zset) => {
                    Element { score: *score as f64, ..new }
                }
                (value, _) => Element { value: text(value).into(), ..new },
            });
            if command.kind == ValueKind::List {
                self.insert(command, usize::MAX, value);
            } else {
                self.set(command, slot_of(command.kind, &name), value, expire_at);
            }
        }
        Mutation::create(command.kind, expire_at, elements)
    }

    fn edit(&mut self, site: &WriteSite, command: &mut ModelCommand) -> Mutation<'static> {
        let kind = command.kind;
        if site.visible.is_none() {
            command.remove(|_| true);
            let meta = command.next_dot();
            self.record_key_created(command.at, meta, kind);
            command.create(Atom::Meta(meta));
        } else {
            self.remove_hidden(command);
        }
        let count = 1 + self.rng.below(3);
        let edits: Vec<Edit<'_>> = (0..count).map(|_| self.random_edit(command)).collect();
        if command.elements.is_empty() {
            command.remove(|_| true);
        }
        Mutation::edit(kind, edits)
    }

    /// An edit removes hidden values of other types. Expired elements stay.
    fn remove_hidden(&self, command: &mut ModelCommand) {
        let kind = command.kind;
        let is_other = |slot: &[u8]| kind_of(slot).is_some_and(|other| other != kind);
        let mut values = command.alive.iter().filter_map(|atom| match atom {
            Atom::Value(dot) => Some(&self.oracle.values[dot].slot),
            _ => None,
        });
        let any_other = values.any(|slot| is_other(slot));
        command.remove_slots(&self.oracle, is_other);
        if any_other {
            command
                .remove(|atom| matches!(atom, Atom::Meta(dot) if self.oracle.metas[dot].0 != kind));
        }
    }

    /// Generates one edit.
    fn random_edit(&mut self, command: &mut ModelCommand) -> Edit<'static> {
        let kind = command.kind;
        if kind == ValueKind::List {
            return self.random_list_edit(command);
        }
        let (name, held, expire_at) = self.random_element(kind);
        let slot = slot_of(kind, &name);
        let name = Cow::Owned(name);
        let roll = self.rng.below(100);
        let number = command.find_element(&slot).ok().map(|at| command.elements[at].value.clone());
        match (roll, kind, number) {
            (0..30, ..) => {
                command.remove_slots(&self.oracle, |other| other == slot);
                command.elements.retain(|part| part.slot != slot);
                Edit::Remove { name }
            }
            (60.., ValueKind::Hash | ValueKind::Zset, None | Some(ModelValue::Number(_))) => {
                let amount = self.rng.below(5) as i64 - 1;
                self.add(command, slot, amount);
                let amount = match kind {
                    ValueKind::Zset => Amount::Float(amount as f64, 0.0),
                    _ => Amount::Int(i128::from(amount)),
                };
                Edit::Add { name, amount }
            }
            _ => {
                let value = match &held {
                    ModelValue::Number(score) if kind == ValueKind::Zset => {
                        (*score as f64).to_le_bytes().to_vec()
                    }
                    held => text(held),
                };
                self.set(command, slot, held, expire_at);
                Edit::Set { name, value: Cow::Owned(value), expire_at }
            }
        }
    }

    fn random_list_edit(&mut self, command: &mut ModelCommand) -> Edit<'static> {
        let len = command.elements.len();
        let index = self.rng.below(len as u64 + 1) as usize;
        let (_, held, _) = self.random_element(ValueKind::List);
        let value = Cow::Owned(text(&held));
        match self.rng.below(100) {
            0..15 => {
                self.insert(command, 0, held);
                Edit::PushLeft(value)
            }
            15..25 if index < len => {
                let slot = command.elements[index].slot.clone();
                command.remove_slots(&self.oracle, |other| other == slot);
                self.set(command, slot, held, None);
                Edit::SetAt { index, value }
            }
            25..65 if index < len => {
                let count = (1 + self.rng.below(3) as usize).min(len - index);
                for part in command.elements.drain(index..index + count).collect::<Vec<_>>() {
                    command.remove_slots(&self.oracle, |other| other == part.slot);
                }
                Edit::RemoveRange { index, count }
            }
            65..80 => {
                self.insert(command, index, held);
                Edit::Insert { index, value }
            }
            _ => {
                self.insert(command, usize::MAX, held);
                Edit::PushRight(value)
            }
        }
    }

    /// Name, value and expiry of a random element.
    fn random_element(&mut self, kind: ValueKind) -> (Vec<u8>, ModelValue, Option<UnixMs>) {
        let name = if self.is_large {
            format!("{:060}", self.rng.below(100)).into_bytes()
        } else {
            NAMES[self.rng.below(NAMES.len() as u64) as usize].to_vec()
        };
        let value = match kind {
            ValueKind::Set => ModelValue::Text(Vec::new()),
            ValueKind::Zset => ModelValue::Number(self.rng.below(4) as i64 * 1_000),
            ValueKind::List if self.is_large => ModelValue::Text(name.clone()),
            _ => self.random_value(),
        };
        let expires = kind == ValueKind::Hash && self.rng.percent(40);
        (name, value, self.random_expiry().filter(|_| expires))
    }

    /// Replaces the element in `slot`.
    fn set(
        &mut self,
        command: &mut ModelCommand,
        slot: Vec<u8>,
        value: ModelValue,
        expire_at: Option<UnixMs>,
    ) {
        command.remove_slots(&self.oracle, |other| other == slot);
        let dot = command.next_dot();
        let part = VisibleElement { slot: slot.clone(), value: value.clone(), expire_at };
        // No binary search: list slots are unordered until they have their names.
        match command.elements.iter_mut().find(|part| part.slot == slot) {
            Some(old) => *old = part,
            None => {
                let at = command.elements.partition_point(|part| part.slot < slot);
                command.elements.insert(at, part);
            }
        }
        self.oracle.values.insert(dot, WrittenValue { slot, value, expire_at });
        self.record_created(dot, Atom::Value(dot));
        command.create(Atom::Value(dot));
    }

    /// Increments the element in `slot`.
    fn add(&mut self, command: &mut ModelCommand, slot: Vec<u8>, amount: i64) {
        let dot = command.next_dot();
        if let Ok(at) = command.find_element(&slot) {
            let ModelValue::Number(number) = &mut command.elements[at].value else {
                panic!("no number")
            };
            *number += amount;
            let values = command.alive.iter().filter_map(|atom| match atom {
                Atom::Value(dot) if self.oracle.values[dot].slot == slot => Some(*dot),
                _ => None,
            });
            let winner = values.max().expect("a visible element has a value");
            if self.knows_sum(command.at, winner, dot) {
                let added = self.record_increment(winner, dot, amount);
                return command.create(added);
            }
        } else {
            command.remove_slots(&self.oracle, |other| other == slot);
            let at = command.find_element(&slot).expect_err("the element is not visible");
            let value = ModelValue::Number(amount);
            command
                .elements
                .insert(at, VisibleElement { slot: slot.clone(), value, expire_at: None });
        }
        self.record_zero_base(slot, dot, amount).into_iter().for_each(|atom| command.create(atom));
    }

    /// Inserts a list element. It gets its name after the edits are applied: see
    /// [`ValueOracle::name_elements`].
    fn insert(&mut self, command: &mut ModelCommand, index: usize, value: ModelValue) {
        let dot = command.next_dot();
        let slot = placeholder_slot(dot);
        let part = VisibleElement { slot: slot.clone(), value: value.clone(), expire_at: None };
        command.elements.insert(index.min(command.elements.len()), part);
        self.oracle.values.insert(dot, WrittenValue { slot, value, expire_at: None });
        self.record_created(dot, Atom::Value(dot));
        command.create(Atom::Value(dot));
    }

    /// Models the mutant in which the metadata has no dot of its own.
    fn share_dot(&mut self, meta: Dot, command: &mut ModelCommand) {
        let first = Dot { hlc: Hlc(meta.hlc.0 + 1), ..meta };
        let is_both = command.alive.contains(&Atom::Meta(meta))
            && command.alive.contains(&Atom::Value(first));
        if self.mutant != Mutant::SharedDot || !is_both {
            return;
        }
        self.oracle.created.insert(meta, vec![]);
        let (kind, expire_at) = self.oracle.metas.remove(&meta).expect("just made");
        self.record_meta(first, kind, expire_at);
        command.own.created.remove(&Atom::Meta(meta));
        command.own.created.insert(Atom::Meta(first));
    }
}

/// A placeholder slot for a new list element; it differs from every real name.
fn placeholder_slot(dot: Dot) -> Vec<u8> {
    let mut slot = vec![1];
    slot.extend(dot.hlc.0.to_be_bytes());
    slot.extend(dot.actor.0.to_be_bytes());
    slot
}

impl ValueOracle {
    /// Looks up the names that new elements of a list got in `entry`.
    pub(super) fn name_elements(&mut self, entry: &Entry, own: &Facts) {
        for field in entry.named_registers().iter().filter(|field| field.kind == ValueKind::List) {
            for sibling in field.register.siblings() {
                if own.created.contains(&Atom::Value(sibling.dot)) {
                    let value = self.values.get_mut(&sibling.dot).expect("made");
                    if kind_of(&value.slot).is_none() {
                        value.slot = slot_of(ValueKind::List, &field.name);
                    }
                }
            }
        }
    }
}
