//! Tests of states in parts, and of merging them stepwise.

use fastrand::Rng;

use crate::fixtures::{KINDS, SEED, filled, len_of};
use crate::mutation::{Edit, Mutation};
use crate::paging::tests::{memory_pages, next_dot, observed, random_edit};
use crate::record::Record;
use crate::tests::entry::{apply, dot, entry, reachable_states};
use crate::view::ValueKind;
use kvorum_base::time::Hlc;
use kvorum_causality::watermark::Watermark;

use super::*;

fn parts_of(entry: &Entry) -> Vec<Vec<u8>> {
    let (mut encoder, mut parts) = (PartEncoder::new(b"k"), vec![Vec::new()]);
    while encoder.encode_elements(entry, parts.last_mut().unwrap()) {
        parts.push(Vec::new());
    }
    encoder.encode_end(parts.last_mut().unwrap());
    parts
}

fn assemble(parts: &[Vec<u8>], seed: HashSeed, cap: MemoryCap) -> Result<Entry, WireError> {
    let mut assembly = PartAssembly::new(b"k", seed, cap);
    for bytes in parts {
        let part = StatePart::decode(bytes, seed)?;
        if !assembly.expects(&part) {
            return Err(WireError::Malformed("order"));
        }
        assembly.add(part)?;
    }
    Ok(assembly.finish().1)
}

fn edited(mut entry: Entry, kind: ValueKind, node: u16, rng: &mut Rng) -> Entry {
    for _ in 0..300 {
        let (edit, dot) = (random_edit(rng, kind, len_of(&entry)), next_dot(&entry, node));
        apply(&mut entry, &edit, dot);
    }
    entry
}

#[test]
fn parts_have_their_documented_bytes() {
    let add = Mutation::edit_one(ValueKind::Set, Edit::member(&b"m"[..]));
    let parts = parts_of(&entry(&[(add, dot(5, 1))]));
    let hex = |part: &Vec<u8>| part.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    assert_eq!(
        parts.iter().map(hex).collect::<Vec<_>>(),
        [
            "07016b0000010000010006000000000000000100010500000000000000000001000300",
            "07016b0100000000010301000001000600000000000000010400016d00",
            "07016b0202"
        ]
    );
}

#[test]
fn assembly_restores_the_state_under_any_seed_within_its_memory_cap() {
    for kind in KINDS {
        let state = edited(filled(kind, 12_000), kind, 2, &mut Rng::with_seed(1));
        let parts = parts_of(&state);
        assert!(parts.len() > 100 && parts.iter().all(|part| part.len() < 2 * PART_SIZE.get()));
        for seed in [SEED, HashSeed(1)] {
            let capped = assemble(&parts, seed, MemoryCap::new(memory_pages(), 32 << 10)).unwrap();
            assert!(capped.memory() < state.memory() / 3, "{kind:?}: {}", capped.memory());
            for copy in [capped, assemble(&parts, seed, MemoryCap::default()).unwrap()] {
                assert!(copy == state, "{kind:?}");
                if matches!(kind, ValueKind::List | ValueKind::Zset) {
                    assert_eq!(observed(&copy, kind, 5_000), observed(&state, kind, 5_000));
                }
            }
        }
    }
    for state in (0..20).flat_map(reachable_states) {
        assert_eq!(assemble(&parts_of(&state), SEED, MemoryCap::default()), Ok(state));
    }
}

#[test]
fn damaged_parts_are_rejected_or_give_a_consistent_state() {
    let (parts, mut rng) = (parts_of(&filled(ValueKind::Zset, 150)), Rng::with_seed(3));
    for _ in 0..3_000 {
        let mut damaged = parts.clone();
        let part = &mut damaged[rng.usize(..parts.len())];
        let at = rng.usize(1..part.len());
        part[at] = rng.u8(..);
        if let Ok(state) = assemble(&damaged, SEED, MemoryCap::default()) {
            assert!(state.verify());
        }
    }
}

fn assert_merges_alike(ours: &Entry, theirs: &Entry, watermarks: (&Watermark, &Watermark)) {
    let [mut expected, mut theirs] = [ours, theirs].map(Entry::clone);
    expected.set_seed(SEED);
    theirs.set_seed(SEED);
    let mut cap = MemoryCap::new(memory_pages(), 32 << 10);
    let merged = expected
        .clone()
        .merged_stepwise(theirs.clone(), watermarks, Hlc::ZERO, |all| cap.enforce(all));
    Record::FullState(theirs).merge_with_watermarks(
        &mut expected,
        watermarks.0,
        watermarks.1,
        Hlc::ZERO,
    );
    assert!(merged == expected, "{watermarks:?}: {} and {}", len_of(&merged), len_of(&expected));
}

#[test]
fn stepwise_merge_equals_the_merge_of_a_record() {
    let mut rng = Rng::with_seed(2);
    for kind in KINDS {
        let common = filled(kind, 2_500);
        let [one, other] = [2, 3].map(|node| edited(common.clone(), kind, node, &mut rng));
        let mut deleted = common.clone();
        apply(&mut deleted, &Mutation::Delete, next_dot(&common, 4));
        let states = [&one, &other, &deleted, &Entry::new()];
        for (ours, theirs) in states.iter().flat_map(|ours| states.map(|theirs| (ours, theirs))) {
            for watermarks in [(0, 0), (2_600, 0), (2_000, 2_700)] {
                assert_merges_alike(
                    ours,
                    theirs,
                    (&Hlc(watermarks.0).into(), &Hlc(watermarks.1).into()),
                );
            }
        }
    }
    for states in (0..20).map(reachable_states) {
        states.windows(2).for_each(|pair| {
            assert_merges_alike(&pair[0], &pair[1], (&Watermark::NONE, &Watermark::NONE))
        });
    }
}

#[test]
fn siblings_that_exceed_a_record_take_a_part_each() {
    let (mut merged, mut rng) = (Entry::new(), Rng::with_seed(1));
    for node in 1..=3 {
        let value = Vec::from_iter((0..3 << 20).map(|_| rng.u8(..))).into();
        let put = Mutation::Put { value, expire: crate::mutation::Expire::Clear };
        assert!(!merged.needs_parts());
        merged.merge(&entry(&[(put, dot(5, node))]));
    }
    let mut parts = parts_of(&merged);
    assert!(merged.needs_parts() && parts.iter().all(|part| part.len() < 4 << 20));
    assert_eq!(Vec::from_iter(parts.iter().map(|part| part[4])), [0, 3, 3, 2]);
    assert!(assemble(&parts, SEED, MemoryCap::default()) == Ok(merged));
    parts.swap(1, 2);
    (parts[1][3], parts[2][3]) = (1, 2);
    assert!(assemble(&parts, SEED, MemoryCap::default()).is_err());
}
