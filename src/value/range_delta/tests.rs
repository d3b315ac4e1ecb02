//! Checks range deltas between two replicas of a large collection against a merge of their full
//! states.

use std::borrow::Cow;

use proptest::prelude::*;

use crate::mutation::{Amount, Edit, Mutation};
use crate::record::{Record, decode, encode_range_delta};
use kvorum_base::hash::Digest;
use kvorum_base::id::Actor;
use kvorum_base::rng::SplitMix64;
use kvorum_base::time::UnixMs;

use super::*;

const SEED: HashSeed = HashSeed(3);
const KEY: u64 = 9;
const NOW: UnixMs = UnixMs(1_000);

/// A deliberately broken rule, for mutation testing.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Mutant {
    None,
    /// The delta uses the sender's context at the time it is built.
    LaterContext,
    /// The delta's context has only the dots it carries.
    NoContext,
    /// The receiver does not check whether it has lost state.
    NoBase,
    /// Elements missing from the ranges are not removed.
    NoRanges,
}

/// Two replicas and their undelivered messages.
struct ReplicaPair {
    rng: SplitMix64,
    kind: ValueKind,
    clock: u64,
    replicas: [Entry; 2],
    /// Recipient and record.
    delayed: Vec<(usize, Vec<u8>)>,
}

impl ReplicaPair {
    /// Both begin with the same elements, enough for many leaves.
    fn new(seed: u64, kind: ValueKind) -> ReplicaPair {
        let (rng, replicas) = (SplitMix64::new(seed), [Entry::new(), Entry::new()]);
        let mut pair = ReplicaPair { rng, kind, clock: 0, replicas, delayed: Vec::new() };
        let edits: Vec<_> = (0..400).map(|n| pair.set(n)).collect();
        let mut first = Entry::new();
        first.set_seed(SEED);
        first.apply(&Mutation::edit(kind, edits), pair.dot(0), NOW).expect("applies");
        pair.replicas = [first.clone(), first];
        pair
    }

    fn dot(&mut self, at: usize) -> Dot {
        self.clock += 1_000;
        Dot::new(Hlc(self.clock), Actor(at as u32 + 1))
    }

    fn set(&self, n: u64) -> Edit<'static> {
        let name = format!("field number {n}").into_bytes();
        match self.kind {
            ValueKind::List => Edit::PushRight(Cow::Owned(name)),
            ValueKind::Zset => Edit::score(name, n as f64),
            ValueKind::Set => Edit::member(name),
            _ => Edit::field(name, n.to_string().into_bytes()),
        }
    }

    fn edit(&mut self, len: usize) -> Edit<'static> {
        let n = self.rng.below(600);
        let name = Cow::Owned(format!("field number {n}").into_bytes());
        let index = n as usize % len.max(1);
        match (self.kind, self.rng.below(4)) {
            (ValueKind::List, 0) if len > 0 => Edit::RemoveRange { index, count: 1 },
            (ValueKind::List, 1) => Edit::Insert { index, value: name },
            (ValueKind::List, 2) if len > 0 => Edit::SetAt { index, value: name },
            (ValueKind::Zset | ValueKind::Hash, 0) => Edit::Add { name, amount: Amount::Int(7) },
            (ValueKind::Hash | ValueKind::Set | ValueKind::Zset, 1 | 2) => Edit::Remove { name },
            _ => self.set(n),
        }
    }

    /// One replica writes; the other receives the write at once, later or never.
    fn write(&mut self) {
        let at = self.rng.below(2) as usize;
        let len = self.replicas[at].collection(self.kind).map_or(0, Collection::len);
        let change = match self.rng.below(40) {
            0 => Mutation::Expire(Some(UnixMs(5_000 + self.clock))),
            1 if self.rng.below(8) == 0 => Mutation::Delete,
            _ => Mutation::edit(self.kind, [self.edit(len)]),
        };
        let dot = self.dot(at);
        let Ok(delta) = self.replicas[at].apply(&change, dot, NOW) else { return };
        let mut bytes = Vec::new();
        match delta {
            crate::apply::Delta::Fragment(fragment) => {
                crate::record::encode_delta(&mut bytes, b"k", &fragment);
            }
            _ => crate::record::encode_full_state(&mut bytes, b"k", &self.replicas[at]),
        }
        match self.rng.below(3) {
            0 => self.deliver(1 - at, &bytes),
            1 => self.delayed.push((1 - at, bytes)),
            _ => {}
        }
        if self.rng.below(4) == 0 && !self.delayed.is_empty() {
            let nth = self.rng.below(self.delayed.len() as u64) as usize;
            let (to, bytes) = self.delayed.swap_remove(nth);
            self.deliver(to, &bytes);
        }
    }

    fn deliver(&mut self, to: usize, bytes: &[u8]) {
        let (_, record) = decode(bytes).expect("a record");
        self.replicas[to].set_seed(SEED);
        record.merge_into(&mut self.replicas[to]);
        self.replicas[to].set_seed(SEED);
    }

    fn summarize_range(
        &self,
        at: usize,
        range: &RangeInclusive<u64>,
        limit: usize,
    ) -> RangeSummary {
        self.replicas[at].summarize_range((SEED, KEY), self.kind, range, limit)
    }

    fn sum(&self, at: usize, range: &RangeInclusive<u64>) -> Digest {
        self.summarize_range(at, range, usize::MAX).sum
    }

    /// The ranges in which the replicas differ, found by a coarse and then a fine split. Both may
    /// write meanwhile.
    fn differing_ranges(&mut self, writes: u64) -> Vec<RangeInclusive<u64>> {
        let mut ranges = vec![0..=u64::MAX];
        for limit in [100, 1] {
            let mut finer = Vec::new();
            for range in ranges {
                let mut from = Some(*range.start());
                while let Some(start) = from {
                    let rest = start..=*range.end();
                    let summary = self.summarize_range(0, &rest, limit);
                    from = summary.next;
                    let piece = start..=from.map_or(*rest.end(), |next| next - 1);
                    (0..self.rng.below(writes + 1)).for_each(|_| self.write());
                    if self.sum(1, &piece) != summary.sum {
                        finer.push(piece);
                    }
                }
            }
            ranges = finer;
        }
        ranges
    }

    fn merged(&self) -> Entry {
        let mut joined = self.replicas[0].clone();
        joined.merge(&self.replicas[1]);
        joined
    }

    /// Runs one exchange and reports any violation.
    fn exchange(&mut self, writes: u64, forgets: bool, mutant: Mutant) -> Result<(), String> {
        let known = self.replicas.each_ref().map(|entry| entry.context().clone());
        let ranges = self.differing_ranges(writes);
        let parts: Vec<RangeDelta> = (0..2)
            .map(|at| {
                let other = known[1 - at].clone();
                let part =
                    self.replicas[at].range_delta(self.kind, ranges.clone(), &known[at], other);
                match mutant {
                    Mutant::None => part,
                    Mutant::LaterContext => {
                        part.with_contexts(Some(self.replicas[at].context()), None)
                    }
                    Mutant::NoBase => part.with_contexts(None, Some(CausalContext::new())),
                    Mutant::NoRanges => RangeDelta { ranges: Vec::new(), ..part },
                    Mutant::NoContext => {
                        let nothing = CausalContext::new();
                        self.replicas[at].range_delta(
                            self.kind,
                            ranges.clone(),
                            &nothing,
                            known[1 - at].clone(),
                        )
                    }
                }
            })
            .collect();
        (0..self.rng.below(4 * writes + 1)).for_each(|_| self.write());
        let all = self.merged();
        if forgets {
            self.replicas[1] = Entry::new();
        }
        for (at, part) in parts.iter().rev().enumerate() {
            let mut bytes = Vec::new();
            encode_range_delta(&mut bytes, b"k", part);
            let (_, record) = decode(&bytes).map_err(|error| format!("{error:?}"))?;
            if record != Record::RangeDelta(Box::new(part.clone())) || !record.verify() {
                return Err("a range delta does not round-trip".to_owned());
            }
            let Record::RangeDelta(read) = record else { unreachable!("compared") };
            let named = read.resolve_ranges(&self.replicas[at]);
            let before = self.replicas[at].clone();
            if self.replicas[at].merge_range_delta(&named) == forgets && at == 1 {
                return Err("a range delta was wrongly accepted or ignored".to_owned());
            }
            let mut again = before;
            again.merge_range_delta(&read);
            again.merge_range_delta(&read);
            if again != self.replicas[at] {
                return Err("ranges and names, once and twice, are not the same".to_owned());
            }
        }
        let after = self.merged();
        if after.live_dots() != all.live_dots() || after.context() != all.context() {
            return Err("the exchange added or lost data".to_owned());
        }
        if writes > 0 || forgets {
            return Ok(());
        }
        let digests = self.replicas.each_ref().map(|entry| entry.state_digest(SEED, KEY));
        if self.replicas[0] != all || self.replicas[1] != all || digests[0] != digests[1] {
            return Err("the two are not the same".to_owned());
        }
        Ok(())
    }
}

const KINDS: [ValueKind; 4] = [ValueKind::Hash, ValueKind::List, ValueKind::Set, ValueKind::Zset];

fn run(seed: u64, writes: u64, forgets: bool, mutant: Mutant) -> Result<(), String> {
    let mut pair = ReplicaPair::new(seed, KINDS[seed as usize % 4]);
    let divergent_writes = pair.rng.below(60);
    (0..divergent_writes).for_each(|_| pair.write());
    pair.exchange(writes, forgets, mutant)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn deltas_of_differing_ranges_equal_full_merge(seed: u64) {
        prop_assert_eq!(run(seed, 0, false, Mutant::None), Ok(()));
    }

    #[test]
    fn concurrent_writes_during_exchange_are_not_lost(seed: u64, writes in 1u64..4) {
        prop_assert_eq!(run(seed, writes, false, Mutant::None), Ok(()));
    }

    #[test]
    fn receiver_that_lost_state_ignores_delta(seed: u64) {
        prop_assert_eq!(run(seed, 0, true, Mutant::None), Ok(()));
    }

    #[test]
    fn garbage_is_rejected_or_round_trips(bytes: Vec<u8>) {
        if let Ok(part) = RangeDelta::decode(&bytes, HashSeed(0)) {
            let mut again = Vec::new();
            part.encode(&mut again);
            prop_assert_eq!(RangeDelta::decode(&again, HashSeed(0)), Ok(part));
        }
    }
}

#[test]
fn every_mutant_is_detected() {
    let found =
        |writes, forgets, mutant| (0..60).any(|seed| run(seed, writes, forgets, mutant).is_err());
    assert!(!found(2, false, Mutant::None));
    assert!(found(2, false, Mutant::LaterContext), "unsent writes are treated as removed");
    assert!(found(0, false, Mutant::NoContext), "removed elements survive");
    assert!(found(0, true, Mutant::NoBase), "lost state is treated as removed");
    assert!(found(0, false, Mutant::NoRanges), "removals go unnoticed");
}

#[test]
fn one_changed_field_gives_small_delta() {
    let mut pair = ReplicaPair::new(1, ValueKind::Hash);
    let dot = pair.dot(0);
    let change =
        Mutation::edit(ValueKind::Hash, [Edit::field(&b"field number 7"[..], &b"new"[..])]);
    pair.replicas[0].apply(&change, dot, NOW).expect("applies");
    let known = pair.replicas.each_ref().map(|entry| entry.context().clone());
    let ranges = pair.differing_ranges(0);
    let part = pair.replicas[0].range_delta(ValueKind::Hash, ranges, &known[0], known[1].clone());
    let (mut bytes, mut whole) = (Vec::new(), Vec::new());
    part.encode(&mut bytes);
    pair.replicas[0].encode(&mut whole);
    assert!(bytes.len() < 1_000 && whole.len() > 9_000, "{} of {}", bytes.len(), whole.len());
}
