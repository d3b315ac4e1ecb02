//! Randomized simulation of the value CRDT. Invariant 2: after every step, a replica's state equals
//! the ideal state for the writes it has received.
//!
//! Three replicas and a fallback replica write one key at random, as a string or as collections.
//! Messages are lost, duplicated and reordered, full states are exchanged, and once per run a
//! replica loses its unsaved writes and restarts as a new actor. Each replica has a shadow model
//! that only collects facts ("this was created", "this was removed") and never merges. Disabling
//! any one rule must make the check fail; otherwise the rule or the check would be useless.
//!
//! ```text
//! replica   entry  <─ merge ── records         facts  <─ union ── what the records carry
//!             │                                  │
//!           alive(entry), view, digest    ==    ideal(facts), and what it makes visible
//! ```

mod edits;
mod history;
mod laws;
mod oracle;
mod strings;

use std::collections::BTreeSet;

use crate::editor::Editor;
use crate::fixtures::assert_same_by_editor;
use kvorum_base::hash::HashSeed;
use kvorum_base::id::{Actor, Boot, NodeId};
use kvorum_base::rng::SplitMix64;
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_causality::context::CausalContext;

use crate::apply::{ApplyError, AuthorRole, Delta};
use crate::collection::cell::register_of;
use crate::collection::leaf::CellUpdate;
use crate::entry::Entry;
use crate::expiry::ExpiredData;
use crate::fragment::Fragment;
use crate::mutation::Mutation;
use crate::record::{Record, decode, encode_delta, encode_full_state};
use crate::register::{CounterBase, Increment, Register};
use crate::view::ValueKind;
use history::{ValueOracle, VisibleKey, find_mismatch};
use oracle::{Atom, Facts, live_atoms};

/// A deliberately broken rule, for mutation testing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Mutant {
    /// All rules hold.
    None,
    /// The version vector advances over writes that have not arrived.
    NoPrev,
    /// A replica that lost its unsaved writes keeps its old actor id.
    SameActor,
    /// A fallback replica writes like a replica although it has dropped the writes it handed off.
    FallbackAdvancesVector,
    /// A write with a token does not merge the token's context.
    TokenNotMerged,
    /// A write with a token merges its context even though a value in it survives.
    TokenAlwaysMerged,
    /// An EXPIRE references the write whose metadata it replaces, but does not carry its value.
    BareExpire,
    /// An increment references its base, but does not carry it.
    BareBase,
    /// An increment carries a zero base without its creator's increments.
    BareZero,
    /// A fragment does not list the removed elements.
    NoRemovedNames,
    /// The metadata of a new collection shares its first element's dot, and an EXPIRE carries no
    /// element.
    SharedDot,
    /// A write known only as a single dot counts as having arrived.
    DotsCover,
    /// A write leaves expired data in place.
    ExpiredStays,
}

/// Index of the fallback replica, the last of the four.
const FALLBACK: usize = 3;

#[derive(Clone, Default)]
struct Replica {
    boot: u16,
    entry: Entry,
    facts: Facts,
    /// Fallback replica only: all its writes, and the timestamp up to which it may have dropped
    /// them.
    own_writes: Facts,
    forgotten_up_to: Option<Hlc>,
    /// Changed since the last check.
    needs_check: bool,
}

#[derive(Clone)]
struct Message {
    to: usize,
    bytes: Vec<u8>,
    facts: Facts,
}

pub(crate) struct Simulation {
    rng: SplitMix64,
    mutant: Mutant,
    /// The key's usual type. If that is a string, the key never has another type.
    family: ValueKind,
    /// Whether collections are large enough for several leaves.
    is_large: bool,
    /// The last of the four is the fallback replica.
    replicas: [Replica; 4],
    saved: [Replica; 4],
    /// Clocks survive a crash, as an upper bound is reserved in advance.
    clocks: [Hlc; 4],
    /// Whether the fallback replica has overwritten the key after dropping its earlier writes.
    fallback_overwrote: bool,
    crashed: bool,
    /// What had expired on the replica that handles the current write.
    expired: BTreeSet<Atom>,
    in_flight: Vec<Message>,
    now: UnixMs,
    oracle: ValueOracle,
    /// Context tokens given to clients, each with the facts behind it.
    tokens: Vec<(CausalContext, Facts)>,
    /// Sampled states, for checking the merge laws.
    pub(crate) reached_states: Vec<Entry>,
}

/// What a coordinator sees when a write arrives.
struct WriteSite {
    at: usize,
    /// The new write; more may follow it.
    dot: Dot,
    visible: Option<VisibleKey>,
    alive: BTreeSet<Atom>,
}

impl Simulation {
    /// Simulates a string key.
    pub(crate) fn new(seed: u64, mutant: Mutant) -> Simulation {
        Simulation::of(ValueKind::String, seed, mutant)
    }

    /// Simulates a key that usually has the given type.
    pub(crate) fn of(family: ValueKind, seed: u64, mutant: Mutant) -> Simulation {
        Simulation {
            rng: SplitMix64::new(seed),
            mutant,
            family,
            is_large: false,
            replicas: Default::default(),
            saved: Default::default(),
            clocks: Default::default(),
            fallback_overwrote: false,
            crashed: false,
            expired: BTreeSet::new(),
            in_flight: Vec::new(),
            now: UnixMs(1),
            oracle: ValueOracle::default(),
            tokens: Vec::new(),
            reached_states: Vec::new(),
        }
    }

    /// Like `Simulation::of`, with large collections.
    pub(crate) fn large(family: ValueKind, seed: u64, mutant: Mutant) -> Simulation {
        Simulation { is_large: true, ..Simulation::of(family, seed, mutant) }
    }

    /// Runs `steps` steps, then delivers all messages. Returns the first violation.
    pub(crate) fn run(&mut self, steps: usize) -> Result<(), String> {
        for _ in 0..steps {
            self.now.0 += self.rng.below(2);
            let at = self.rng.below(3) as usize;
            match self.rng.below(100) {
                0..36 => self.write(at)?,
                36..70 => self.deliver(),
                70..80 => {
                    let to = (at + 1 + self.rng.below(2) as usize) % 3;
                    self.exchange(at, to);
                }
                80 => self.exchange(3, at),
                81..86 => self.write(3)?,
                86..92 => self.saved[at] = self.replicas[at].clone(),
                92..94 => self.crash(at),
                94..96 => {
                    let Replica { entry, facts, .. } = &self.replicas[at];
                    self.tokens.push((entry.context().clone(), facts.clone()));
                }
                _ => {
                    let at = self.rng.below(4) as usize;
                    self.write_with_token(at);
                }
            }
            if self.rng.percent(12) {
                self.reached_states.push(self.replicas[at].entry.clone());
            }
            self.check()?;
        }
        self.converge()?;
        for message in std::mem::take(&mut self.in_flight) {
            self.receive(&message);
        }
        self.converge()
    }

    /// Exchanges states among all replicas and checks that they converge.
    fn converge(&mut self) -> Result<(), String> {
        for _ in 0..2 {
            for (from, to) in [(0, 1), (1, 2), (2, 0), (0, 1), (1, 2)] {
                self.exchange(from, to);
            }
        }
        self.check()?;
        let digests = (0..3).map(|at| self.replicas[at].entry.state_digest(HashSeed(1), 7));
        let different = digests.collect::<BTreeSet<_>>().len() > 1;
        let [a, b, c, _] = &self.replicas;
        if different || a.entry != b.entry || b.entry != c.entry {
            return Err(format!("not converged: {:#?}", [&a.entry, &b.entry, &c.entry]));
        }
        Ok(())
    }

    // ---- replica events -------------------------------------------------------------------------

    fn crash(&mut self, at: usize) {
        if std::mem::replace(&mut self.crashed, true) {
            return;
        }
        let boot = self.replicas[at].boot + u16::from(self.mutant != Mutant::SameActor);
        self.replicas[at] = Replica { boot, needs_check: true, ..self.saved[at].clone() };
    }

    fn exchange(&mut self, from: usize, to: usize) {
        let Replica { entry, facts, .. } = self.replicas[from].clone();
        self.merge_record(to, &Record::FullState(entry), &facts);
    }

    /// The fallback replica hands off its writes and drops them.
    fn hand_off_and_drop(&mut self) {
        let Replica { own_writes, .. } = std::mem::take(&mut self.replicas[3]);
        self.replicas[3] =
            Replica { own_writes, forgotten_up_to: Some(self.clocks[3]), ..Replica::default() };
    }

    fn deliver(&mut self) {
        if self.in_flight.is_empty() {
            return;
        }
        let at = self.rng.below(self.in_flight.len() as u64) as usize;
        let message = self.in_flight[at].clone();
        if self.rng.percent(85) {
            self.in_flight.swap_remove(at);
        }
        if self.rng.percent(85) {
            self.receive(&message);
        }
    }

    fn receive(&mut self, message: &Message) {
        let (key, record) = decode(&message.bytes).expect("what was encoded decodes");
        assert!(key == b"k" && record.verify());
        let record = match record {
            Record::Delta(fragment) => Record::Delta(self.mutate_fragment(&fragment)),
            record => record,
        };
        self.merge_record(message.to, &record, &message.facts);
    }

    fn merge_record(&mut self, to: usize, record: &Record<'_>, sent_facts: &Facts) {
        let Replica { entry, facts, needs_check, .. } = &mut self.replicas[to];
        *needs_check = true;
        record.merge_into(entry);
        apply_replica_layout(to, entry);
        facts.merge(sent_facts);
        facts.prune(&self.oracle);
    }

    /// Applies the current mutant to a received fragment.
    fn mutate_fragment(&self, fragment: &Fragment) -> Fragment {
        let (dot, mut part) = (fragment.dot(), fragment.entry().clone());
        let mut gone = fragment.removed().to_vec();
        let expires = matches!(self.oracle.created[&dot][..], [Atom::Meta(_)]);
        match self.mutant {
            Mutant::NoPrev => return fragment.clone().without_prev(),
            Mutant::BareExpire | Mutant::SharedDot if expires => part = part.without_values(),
            Mutant::BareBase => with_registers(&mut part, |register| {
                register.retain(|value| value.increments.iter().all(|inc| inc.dot() == value.dot));
            }),
            Mutant::BareZero => with_registers(&mut part, |register| {
                let mut bare = Register::default();
                for mut value in register.siblings().to_vec() {
                    let is_others = |inc: &Increment| inc.dot() != value.dot;
                    if value.base == CounterBase::Zero && value.increments.iter().any(is_others) {
                        value.increments.retain(|inc| inc.actor == dot.actor);
                    }
                    bare.push(value);
                }
                *register = bare;
            }),
            Mutant::NoRemovedNames => gone.clear(),
            _ => {}
        }
        Fragment::new(dot, fragment.prev(), part, gone)
    }

    // ---- writing --------------------------------------------------------------------------------

    /// Starts a write on replica `at`.
    fn begin_write(&mut self, at: usize) -> WriteSite {
        let Replica { entry, facts, boot, .. } = &self.replicas[at];
        let clock = self.clocks[at].max(entry.hlc_max()).next(self.now);
        self.clocks[at] = clock;
        let ideal = facts.ideal();
        self.expired = self.oracle.expired(&ideal, self.now);
        WriteSite {
            at,
            dot: Dot::new(clock, Actor::new(NodeId(at as u16), Boot(*boot))),
            visible: self.oracle.visible(facts, self.now),
            alive: &ideal - &self.expired,
        }
    }

    /// Whether replica `at` knows the sum of all its actor's increments on `base`.
    fn knows_sum(&self, at: usize, base: Dot, dot: Dot) -> bool {
        match (self.replicas[at].forgotten_up_to, self.mutant) {
            (None, _) | (_, Mutant::FallbackAdvancesVector) => true,
            (Some(since), _) => base.actor == dot.actor && base.hlc > since,
        }
    }

    /// Applies a write; `own` is what it creates and removes. Returns false if it was rejected.
    fn apply(&mut self, at: usize, change: &Mutation<'_>, dot: Dot, own: &Facts) -> bool {
        let Replica { entry, facts, own_writes, forgotten_up_to, needs_check, .. } =
            &mut self.replicas[at];
        *needs_check = true;
        // Every write removes expired data.
        let mut own = own.clone();
        own.removed.append(&mut self.expired);
        let own = &own;
        self.fallback_overwrote |=
            forgotten_up_to.is_some() && matches!(change, Mutation::Put { .. });
        let before = entry.clone();
        let applied =
            match forgotten_up_to.filter(|_| self.mutant != Mutant::FallbackAdvancesVector) {
                None if at != FALLBACK && self.mutant == Mutant::ExpiredStays => entry
                    .write_after_expiry(
                        change,
                        dot,
                        self.now,
                        AuthorRole::Replica,
                        ExpiredData::default(),
                    ),
                None if at != FALLBACK => entry.apply(change, dot, self.now),
                since => entry.apply_as_fallback(change, dot, self.now, since),
            };
        let mut delta = match applied {
            Ok(delta) => delta,
            // A fallback replica that has dropped writes rejects too many further updates.
            Err(ApplyError::TooManySingleDots) if forgotten_up_to.is_some() => {
                assert_eq!(before, *entry, "nothing was done");
                return false;
            }
            Err(error) => panic!("write rejected: {error}"),
        };
        if at != FALLBACK {
            assert_same_by_editor(
                &mut Editor::default(),
                (&before, entry),
                (change, dot, self.now),
                &delta,
            );
        }
        if self.mutant == Mutant::SharedDot {
            let oracle = &self.oracle;
            let share = |entry: &mut Entry| {
                let unshared =
                    entry.meta.iter_mut().filter(|meta| !oracle.metas.contains_key(&meta.dot));
                unshared.for_each(|meta| meta.dot.hlc.0 += 1);
            };
            share(entry);
            if let Delta::Fragment(fragment) = &mut delta {
                let mut part = fragment.entry().clone();
                share(&mut part);
                let gone = fragment.removed().to_vec();
                *fragment = Fragment::new(fragment.dot(), fragment.prev(), part, gone);
            }
        }
        apply_replica_layout(at, entry);
        self.clocks[at] = self.clocks[at].max(entry.hlc_max());
        own_writes.merge(own);
        facts.merge(own);
        self.oracle.name_elements(entry, own);
        let facts = facts.clone();
        self.send(at, delta, own, facts);
        true
    }

    /// Sends a write to the other replicas, with random loss.
    fn send(&mut self, at: usize, delta: Delta, own: &Facts, facts: Facts) {
        let mut bytes = Vec::new();
        let sent_facts = match delta {
            Delta::FullState => {
                encode_full_state(&mut bytes, b"k", &self.replicas[at].entry);
                facts
            }
            Delta::Fragment(fragment) => {
                encode_delta(&mut bytes, b"k", &fragment);
                // For each dot it references, a fragment conveys what that write created and what
                // of it was removed.
                let mut sent_facts = own.clone();
                for mark in fragment.entry().context().cloud() {
                    let atoms = self.oracle.created[&mark.dot].iter();
                    sent_facts
                        .removed
                        .extend(atoms.clone().filter(|atom| facts.removed.contains(atom)));
                    sent_facts.created.extend(atoms);
                }
                sent_facts
            }
        };
        let lost = if at == 3 { 30 } else { 15 };
        // Replicas also send to the fallback replica, as when another replica is unreachable.
        for to in (0..4).filter(|to| *to != at) {
            if !self.rng.percent(lost) {
                self.in_flight.push(Message {
                    to,
                    bytes: bytes.clone(),
                    facts: sent_facts.clone(),
                });
            }
        }
    }

    // ---- invariants -----------------------------------------------------------------------------

    fn check(&mut self) -> Result<(), String> {
        self.check_covers()?;
        for (at, replica) in self.replicas[..3].iter_mut().enumerate() {
            if !std::mem::take(&mut replica.needs_check) {
                continue;
            }
            let Replica { entry, facts, .. } = replica;
            let entry = &*entry;
            let (alive, ideal) = (live_atoms(entry), facts.ideal());
            if alive != ideal {
                return Err(format!("replica {at} holds {alive:?}, ideal is {ideal:?}"));
            }
            for (dot, atoms) in &self.oracle.created {
                let claimed = entry.context().contains(*dot);
                // A fallback replica that overwrites claims all its earlier writes. Its increments
                // on other actors' bases may then be missing: increments merge regardless of the
                // contexts.
                let knows = |atom: &Atom| {
                    let added =
                        matches!(atom, Atom::Increment(base, dot) if base.actor != dot.actor);
                    added && dot.actor.belongs_to(NodeId(3)) || facts.knows(*atom)
                };
                if claimed && !atoms.iter().all(knows) {
                    return Err(format!("replica {at} claims to know {dot:?}"));
                }
            }
            // Also check at slightly later times: all replicas must agree on expiry.
            let now = UnixMs(self.now.0 + self.rng.below(4));
            let shown = self.oracle.visible(facts, now);
            if let Some(wrong) = find_mismatch(entry, shown.as_ref(), now) {
                return Err(format!("replica {at} {wrong}"));
            }
            if entry.digest(DIGEST_KEY.0, DIGEST_KEY.1)
                != self.oracle.digest(&ideal, DIGEST_KEY.0, DIGEST_KEY.1)
            {
                return Err(format!("the digest of replica {at} is not that of what it holds"));
            }
            let mut bytes = Vec::new();
            entry.encode(&mut bytes);
            if Entry::decode(&bytes).as_ref() != Ok(entry) {
                return Err(format!("replica {at} does not round-trip through its encoding"));
            }
        }
        Ok(())
    }

    /// Checks that a replica whose context covers another's has all of that one's data and
    /// removals. The exception is element values that lost there against values that have since
    /// been removed.
    ///
    /// This does not hold once a fallback replica has overwritten writes that it had handed off and
    /// dropped: its SET claims its earlier writes, whose removals may not have arrived.
    fn check_covers(&self) -> Result<(), String> {
        if self.fallback_overwrote {
            return Ok(());
        }
        for (at, other) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1), (0, 3), (1, 3), (2, 3)]
        {
            let (ours, theirs) = (&self.replicas[at], &self.replicas[other]);
            if !ours.needs_check && !theirs.needs_check {
                continue;
            }
            let (knows, their_context) = (ours.entry.context(), theirs.entry.context());
            let covers = match self.mutant {
                Mutant::DotsCover => knows.descends(their_context),
                _ => knows.covers(their_context),
            };
            if !covers {
                continue;
            }
            let mut merged = ours.entry.clone();
            merged.merge(&theirs.entry);
            let (with, without) = (live_atoms(&merged), live_atoms(&ours.entry));
            let change = with.symmetric_difference(&without);
            let change: Vec<_> =
                change.filter(|atom| !self.is_pruned_loser(**atom, &theirs.facts)).collect();
            if !change.is_empty() {
                return Err(format!(
                    "replica {at}, which knows {knows}, does not hold {change:?} as {other}, which \
                     knows {their_context}"
                ));
            }
        }
        Ok(())
    }

    /// Whether an element's value, or an increment on it, lost against a later value in `facts`.
    fn is_pruned_loser(&self, atom: Atom, facts: &Facts) -> bool {
        let (Atom::Value(lost) | Atom::Increment(lost, _)) = atom else { return false };
        let slot = &self.oracle.values[&lost].slot;
        let won = |atom: &Atom| matches!(atom, Atom::Value(dot) if *dot > lost && self.oracle.values[dot].slot == *slot);
        !slot.is_empty() && facts.created.iter().any(won)
    }
}

/// Seed and key hash for digests.
const DIGEST_KEY: (HashSeed, u64) = (HashSeed(3), 9);

/// Varies the in-memory form: one replica caches its digest, another uses a different seed.
fn apply_replica_layout(at: usize, entry: &mut Entry) {
    match at {
        0 => entry.cache_digest(DIGEST_KEY.0, DIGEST_KEY.1),
        1 => entry.set_seed(HashSeed(5)),
        _ => {}
    }
}

/// Changes every register of an entry, and drops those that become empty.
fn with_registers(entry: &mut Entry, change: impl Fn(&mut Register)) {
    change(&mut entry.string);
    for body in &mut entry.collections {
        body.update_all(|_, cell| {
            let mut register = register_of(cell);
            change(&mut register);
            if register.is_empty() { CellUpdate::Remove } else { CellUpdate::Register(register) }
        });
    }
    entry.drop_empty();
}
