//! Properties that hold for every value type, and mutation tests of the rules behind them.
//!
//! `PROPTEST_CASES` scales the number of seeds; `scripts/laws.sh` runs many.

use kvorum_causality::tests::laws::{scaled_case_count, violated_law};

use super::*;
use crate::collection_view::CollectionView;

const FAMILIES: [ValueKind; 5] =
    [ValueKind::String, ValueKind::Hash, ValueKind::Set, ValueKind::Zset, ValueKind::List];

/// The first seed below `seeds` whose run violates an invariant, and the violation.
fn first_violation(family: ValueKind, mutant: Mutant, seeds: u64) -> Option<(u64, String)> {
    (0..seeds).find_map(|seed| {
        let violation = Simulation::of(family, seed, mutant).run(150).err()?;
        Some((seed, violation))
    })
}

fn assert_matches_model(family: ValueKind) {
    if let Some((seed, violation)) = first_violation(family, Mutant::None, scaled_case_count(60)) {
        panic!("{family:?}, seed {seed}: {violation}");
    }
    for seed in 0..scaled_case_count(60).div_ceil(20) {
        if let Err(violation) = Simulation::large(family, seed, Mutant::None).run(100) {
            panic!("large {family:?}, seed {seed}: {violation}");
        }
    }
}

#[test]
fn string_matches_ideal_model() {
    assert_matches_model(ValueKind::String);
}

#[test]
fn hash_matches_ideal_model() {
    assert_matches_model(ValueKind::Hash);
}

#[test]
fn set_matches_ideal_model() {
    assert_matches_model(ValueKind::Set);
}

#[test]
fn sorted_set_matches_ideal_model() {
    assert_matches_model(ValueKind::Zset);
}

#[test]
fn list_matches_ideal_model() {
    assert_matches_model(ValueKind::List);
}

/// Asserts that the check fails without each of these rules.
fn assert_mutants_detected(family: ValueKind, mutants: &[Mutant]) {
    for &mutant in mutants {
        let found = first_violation(family, mutant, 4_000);
        assert!(found.is_some(), "{family:?}: {mutant:?} went unnoticed");
    }
}

#[test]
fn string_mutants_are_detected() {
    use Mutant::{
        BareBase, BareExpire, BareZero, DotsCover, ExpiredStays, FallbackAdvancesVector, NoPrev,
        SameActor, TokenAlwaysMerged, TokenNotMerged,
    };
    assert_mutants_detected(
        ValueKind::String,
        &[NoPrev, SameActor, FallbackAdvancesVector, TokenNotMerged, TokenAlwaysMerged],
    );
    assert_mutants_detected(
        ValueKind::String,
        &[BareExpire, BareBase, BareZero, DotsCover, ExpiredStays],
    );
}

#[test]
fn hash_and_zset_mutants_are_detected() {
    use Mutant::{
        BareBase, BareZero, DotsCover, ExpiredStays, FallbackAdvancesVector, NoPrev,
        NoRemovedNames, SameActor, SharedDot,
    };
    for family in [ValueKind::Hash, ValueKind::Zset] {
        assert_mutants_detected(
            family,
            &[NoPrev, SameActor, FallbackAdvancesVector, SharedDot, NoRemovedNames],
        );
        assert_mutants_detected(family, &[BareBase, BareZero, DotsCover, ExpiredStays]);
    }
}

#[test]
fn set_and_list_mutants_are_detected() {
    use Mutant::{DotsCover, FallbackAdvancesVector, NoPrev, NoRemovedNames, SameActor, SharedDot};
    for family in [ValueKind::Set, ValueKind::List] {
        assert_mutants_detected(
            family,
            &[NoPrev, SameActor, FallbackAdvancesVector, SharedDot, NoRemovedNames, DotsCover],
        );
    }
}

// ---- properties of reachable states -----------------------------------------------------------------

/// States that replicas of one key reach.
fn reachable_states(family: ValueKind, seed: u64) -> Vec<Entry> {
    // Some of them large.
    let (mut simulation, steps) = match seed % 5 {
        4 => (Simulation::large(family, seed, Mutant::None), 60),
        _ => (Simulation::of(family, seed, Mutant::None), 150),
    };
    simulation.run(steps).expect("the unmutated simulation passes");
    simulation.reached_states.push(Entry::new());
    simulation.reached_states
}

#[test]
fn simulation_reaches_all_state_classes() {
    let mut sorts = BTreeSet::new();
    for family in FAMILIES {
        for entry in (0..10).flat_map(|seed| reachable_states(family, seed)) {
            let fields = entry.named_registers();
            let mut registers = fields.iter().map(|field| &field.register);
            let found = [
                ("a tombstone", entry.is_tombstone()),
                ("a clash of types", entry.kinds(UnixMs(1)).len() > 1),
                ("a single dot", !entry.context().cloud().is_empty()),
                ("a field that ends", registers.clone().any(|r| !r.is_visible(UnixMs(9_999)))),
                ("a count beside a value", registers.any(|r| r.siblings().len() > 1)),
                (
                    "a list of five",
                    fields.iter().filter(|f| f.kind == ValueKind::List).count() >= 5,
                ),
                ("many elements", fields.len() > 60),
            ];
            sorts.extend(found.into_iter().filter(|(_, is_so)| *is_so).map(|(sort, _)| sort));
        }
    }
    assert_eq!(sorts.len(), 7, "only {sorts:?}");
}

/// Calls `check` repeatedly with three states of one key.
fn with_three(family: ValueKind, mut check: impl FnMut(&Entry, &Entry, &Entry)) {
    for seed in 0..scaled_case_count(10) {
        let states = reachable_states(family, seed);
        let mut rng = SplitMix64::new(seed);
        for _ in 0..60 {
            let mut one = || &states[rng.below(states.len() as u64) as usize];
            check(one(), one(), one());
        }
    }
}

#[test]
fn merge_of_every_type_obeys_semilattice_laws() {
    let pruned = |a: &mut Entry, b: &Entry| {
        a.merge(b);
        a.prune_losers();
    };
    let mut broken = BTreeSet::new();
    for family in FAMILIES {
        with_three(family, |a, b, c| {
            assert_eq!(
                violated_law((a, b, c), Entry::merge),
                None,
                "{family:?}: {a:?}\n{b:?}\n{c:?}"
            );
            broken.extend(violated_law((a, b, c), pruned));
            let (mut at_once, mut by_elements) = (a.clone(), a.clone());
            at_once.merge(b);
            by_elements.merge_elementwise(b);
            assert_eq!(at_once, by_elements, "{family:?}: {a:?}\n{b:?}");
        });
    }
    assert_eq!(broken.into_iter().collect::<Vec<_>>(), ["associative"], "pruning inside the merge");
}

#[test]
fn digests_are_equal_iff_live_dots_are() {
    let (seed, key) = (HashSeed(3), 9);
    for family in FAMILIES {
        with_three(family, |a, b, c| {
            let mut merged = a.clone();
            merged.merge(c);
            for (one, other) in [(a, b), (b, &merged), (c, &merged)] {
                let same_live = live_atoms(one) == live_atoms(other);
                assert_eq!(one.digest(seed, key) == other.digest(seed, key), same_live);
                let known = |entry: &Entry| {
                    let (vector, cloud) = (entry.context().vector(), entry.context().cloud());
                    vector.iter().chain(cloud).map(|mark| mark.dot).collect::<Vec<_>>()
                };
                let same_state = one.state_digest(seed, key) == other.state_digest(seed, key);
                assert_eq!(same_state, same_live && known(one) == known(other));
            }
        });
    }
}

/// A collection view gives the same results as a plain list of its elements.
#[test]
fn collection_view_matches_plain_list() {
    let now = UnixMs(40);
    for family in FAMILIES {
        with_three(family, |a, b, _| {
            let mut entry = a.clone();
            entry.merge(b);
            entry.prune_losers();
            let Some(view) = entry.view(now).filter(|view| view.kind != ValueKind::String) else {
                return;
            };
            let fields = view.collection(view.kind).expect("of that type");
            let plain = CollectionView::from_elements(view.kind, fields.iter().collect());
            let len = plain.len();
            assert!(fields.iter().eq(plain.iter()) && fields.len() == len);
            for index in 0..=len {
                assert_eq!(fields.at(index), plain.at(index));
                let places = || index..index + 2;
                assert!(fields.range(places()).eq(plain.range(places())));
                assert!(fields.range_rev(places()).eq(plain.range_rev(places())));
            }
            if view.kind == ValueKind::List {
                return;
            }
            for (index, element) in plain.iter().enumerate() {
                assert_eq!(fields.get(&element.name), Some(element.clone()));
                assert!(view.kind != ValueKind::Zset || fields.rank(&element.name) == Some(index));
            }
            for score in (-2..6).map(|at| f64::from(at) * 500.0) {
                for inclusive in [false, true] {
                    let below = plain.count_below(score, inclusive);
                    assert!(
                        view.kind != ValueKind::Zset
                            || fields.count_below(score, inclusive) == below
                    );
                }
            }
            assert_eq!(scan_all(&fields).len(), len);
            assert_eq!(scan_all(&fields), scan_all(&plain));
        });
    }
}

/// The names that a full cursor scan returns, two per call.
fn scan_all(fields: &CollectionView<'_>) -> BTreeSet<Vec<u8>> {
    let (mut names, mut cursor) = (BTreeSet::new(), 0);
    loop {
        let (met, next) = fields.scan(cursor, 2);
        names.extend(met.into_iter().map(|element| element.name.into_owned()));
        if next == 0 {
            return names;
        }
        assert!(next > cursor, "cursors increase");
        cursor = next;
    }
}
