//! Model-based tests of a collection against a plain map and a plain list.

use std::collections::{BTreeMap, VecDeque};

use proptest::collection::vec;
use proptest::prelude::*;

use super::cell::score_of;
use super::leaf::CellUpdate;
use super::score_index::compare_members;
use super::*;
use crate::compressed::PackedBytes;
use crate::element::{FIRST_STEP, list_name, name_between};
use crate::mutation::Amount;
use crate::register::{Register, Sibling};
use kvorum_base::time::{Dot, Hlc};

const HASHER: TermHasher = TermHasher { seed: HashSeed(3), key_hash: 9 };

fn dot(hlc: u64) -> Dot {
    Dot::new(Hlc(hlc), Actor(hlc as u32 % 20))
}

/// An operation on one element.
#[derive(Clone, Debug)]
enum TestOp {
    Set(Vec<u8>),
    Expire(u64),
    Increment,
    Remove,
}

fn steps(names: u16, len: usize) -> impl Strategy<Value = Vec<(u16, TestOp)>> {
    let step = prop_oneof![
        6 => vec(any::<u8>(), 0..20).prop_map(TestOp::Set),
        1 => (0u64..100).prop_map(TestOp::Expire),
        1 => Just(TestOp::Increment),
        3 => Just(TestOp::Remove),
    ];
    vec((0..names, step), 0..len)
}

fn register(kind: ValueKind, nth: u64, step: &TestOp) -> Register {
    let dot = dot(1_000_000 - nth * 7 % 1_000_000);
    let score = (nth as f64).to_le_bytes();
    match step {
        TestOp::Set(value) => {
            let value = if kind == ValueKind::Zset { &score[..] } else { value };
            Register::single(dot, &PackedBytes::raw(value), None)
        }
        TestOp::Expire(at) => {
            Register::single(dot, &PackedBytes::raw(b"12345678"), Some(UnixMs(*at)))
        }
        TestOp::Increment => {
            Register::from_sibling(Sibling::zero_base(dot, Amount::Int(nth.into())))
        }
        TestOp::Remove => Register::default(),
    }
}

/// Checks that the cached totals, the indexes and the encoding agree with the elements.
fn assert_consistent(collection: &Collection) -> Result<(), TestCaseError> {
    let recomputed = collection.items().fold(Digest::NONE, |sum, item| {
        sum.plus(digest_of(HASHER, collection.kind, item.name.bytes(), &item.cell))
    });
    prop_assert_eq!(collection.digest(HASHER), recomputed);
    prop_assert_eq!(
        collection.used_bytes,
        collection.chunks.iter().map(|leaf| leaf.bytes.len()).sum::<usize>()
    );
    prop_assert_eq!(
        collection.capacity_bytes,
        collection.chunks.iter().map(|leaf| leaf.bytes.capacity()).sum::<usize>()
    );
    prop_assert_eq!(collection.len(), collection.items().count());
    let last = collection.chunks.run(collection.chunks.last());
    let begins: Vec<u32> = last.items(collection.leaf_context()).map(|(at, _)| at as u32).collect();
    prop_assert!(
        begins.ends_with(&collection.tail_offsets),
        "{:?} ends {begins:?}",
        collection.tail_offsets
    );
    if collection.is_large() {
        if collection.kind != ValueKind::List {
            prop_assert!(collection.items().all(|i| collection.find(i.name.bytes()).1.is_ok()));
        }
        prop_assert!(collection.chunks.iter().all(|leaf| leaf.count > 0));
        prop_assert_eq!(collection.score_index.is_some(), collection.kind == ValueKind::Zset);
    }
    if let Some(ranks) = collection.score_index() {
        let mut members: Vec<(f64, Vec<u8>)> =
            collection.items().map(|i| (score_of(&i.cell), i.name.bytes().to_vec())).collect();
        members.sort_by(|a, b| compare_members((a.0, &a.1), (b.0, &b.1)));
        let ranked: Vec<_> = ranks.iter_from(0).map(|(s, n)| (s, n.to_vec())).collect();
        prop_assert_eq!(ranked, members);
    }
    let ends: Vec<UnixMs> = collection.items().filter_map(|item| expiry_of(&item.cell)).collect();
    prop_assert_eq!(collection.first_expiry(), ends.iter().min().copied());
    prop_assert_eq!(
        collection.expiry_index.as_ref().map_or(0, |ends| ends.iter_from(0).count()),
        match collection.is_large() {
            true => ends.len(),
            false => 0,
        }
    );
    prop_assert_eq!(ends.len(), collection.expiring as usize);
    let mut bytes = Vec::new();
    collection.encode(&mut bytes);
    // Encoding leaf by leaf gives the same bytes as encoding element by element.
    if collection.is_large() {
        let mut leaf =
            empty_leaf_for(&collection.items().next().expect("a large collection has elements"));
        collection.items().for_each(|item| {
            leaf.push(
                collection.leaf_context(),
                item.name.bytes(),
                &cell::cell_to_update(&item.cell),
            );
        });
        let (one, mut again) =
            (Collection { chunks: ChunkList::from_run(leaf), ..collection.clone() }, Vec::new());
        one.encode(&mut again);
        prop_assert_eq!(&again, &bytes);
    }
    if !collection.is_empty() {
        let mut cursor = Cursor::new(&bytes);
        let back = Collection::decode(&mut cursor, HashSeed(77), Trust::Untrusted);
        prop_assert!(cursor.is_empty());
        prop_assert!(back.as_ref() == Ok(collection) && back.expect("above").verify(|_| true));
    }
    Ok(())
}

fn scan_all(collection: &Collection, count: usize) -> Vec<Vec<u8>> {
    let (mut names, mut from) = (Vec::new(), 0);
    loop {
        let (part, next) = collection.scan(from, count);
        names.extend(part.into_iter().map(|element| element.name.into_owned()));
        match next {
            Some(next) => from = next,
            None => break,
        }
    }
    names.sort();
    names
}

fn check_against_map(
    kind: ValueKind,
    steps: Vec<(u16, TestOp)>,
    reseed: bool,
) -> Result<(), TestCaseError> {
    let mut collection = Collection::new(kind, HashSeed(5));
    collection.cache_digest(HASHER);
    let mut map = BTreeMap::new();
    for (nth, (name, step)) in steps.iter().enumerate() {
        let name = format!("name {name}").into_bytes();
        let new = register(kind, nth as u64, step);
        let held = collection.cell(&name).map(|cell| register_of(&cell));
        prop_assert_eq!(held.as_ref(), map.get(&name));
        if new.is_empty() {
            map.remove(&name);
        } else {
            map.insert(name.clone(), new.clone());
        }
        collection.update(&name, |_| CellUpdate::Register(new));
        if nth % 256 == 0 {
            assert_consistent(&collection)?;
        }
        if reseed && nth == steps.len() / 2 {
            collection.set_seed(HashSeed(6));
        }
    }
    assert_consistent(&collection)?;
    prop_assert_eq!(collection.len(), map.len());
    let names: Vec<Vec<u8>> = map.keys().cloned().collect();
    prop_assert_eq!(scan_all(&collection, 7), names);
    let places: Vec<_> = collection.iter_from(0).map(|element| element.name.into_owned()).collect();
    let third = places.len() / 3;
    let from: Vec<_> =
        collection.iter_from(third).map(|element| element.name.into_owned()).collect();
    prop_assert_eq!(&from[..], &places[third..]);
    let back: Vec<_> =
        collection.iter_back_from(third).map(|element| element.name.into_owned()).collect();
    prop_assert!(back.iter().eq(places[..third].iter().rev()));
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn hash_matches_map_model(steps in steps(900, 2_500), reseed in any::<bool>()) {
        check_against_map(ValueKind::Hash, steps, reseed)?;
    }

    #[test]
    fn small_hash_matches_map_model(steps in steps(20, 300), reseed in any::<bool>()) {
        check_against_map(ValueKind::Hash, steps, reseed)?;
    }

    #[test]
    fn sorted_set_matches_map_model(steps in steps(700, 2_000), reseed in any::<bool>()) {
        check_against_map(ValueKind::Zset, steps, reseed)?;
    }

    #[test]
    fn list_matches_vec_model(steps in vec((any::<u32>(), 0u8..10), 0..2_500)) {
        let mut collection = Collection::new(ValueKind::List, HashSeed(5));
        collection.cache_digest(HASHER);
        let mut list: Vec<Vec<u8>> = Vec::new();
        for (nth, (number, what)) in steps.into_iter().enumerate() {
            let dot = dot(5_000_000 - nth as u64 % 3 + nth as u64);
            let value = number.to_string().into_bytes();
            let index = match what {
                0..3 => 0,
                3..6 => list.len(),
                _ => number as usize % (list.len() + 1),
            };
            if what < 8 {
                let names = collection.names(index.saturating_sub(1), 2);
                let (left, right) = match index {
                    0 => (None, names.first()),
                    _ => (names.first(), names.get(1)),
                };
                let (left, right) = (left.map(Vec::as_slice), right.map(Vec::as_slice));
                let name = name_between(left, right, dot).expect("room").to_vec();
                let new = CellUpdate::Single { dot, value: PackedBytes::raw(&value), expire_at: None };
                collection.update(&name, |held| {
                    assert!(held.is_none(), "element names are unique");
                    new
                });
                list.insert(index, value);
            } else if index < list.len() {
                let name = collection.names(index, 1).pop().expect("there");
                collection.update(&name, |_| CellUpdate::Remove);
                list.remove(index);
            }
            if nth % 256 == 0 {
                assert_consistent(&collection)?;
            }
        }
        assert_consistent(&collection)?;
        let values: Vec<_> = collection.iter_from(0).map(|element| element.value.into_owned()).collect();
        prop_assert_eq!(&values, &list);
        let half = list.len() / 2;
        let back: Vec<_> = collection.iter_back_from(half).map(|element| element.value.into_owned()).collect();
        prop_assert!(back.iter().eq(list[..half].iter().rev()));
    }

    #[test]
    fn list_push_and_pop_match_deque_model(
        steps in vec((0u8..12, 1usize..80, any::<u32>()), 0..60),
    ) {
        let mut collection = Collection::new(ValueKind::List, HashSeed(5));
        collection.cache_digest(HASHER);
        let mut queue: VecDeque<Vec<u8>> = VecDeque::new();
        let mut hlc = 5_000_000;
        for (what, run, number) in steps {
            for nth in 0..run {
                hlc += 1;
                let value = vec![b'x'; (number as usize + nth) % 40];
                let dot = Dot::new(Hlc(hlc), Actor(1));
                let first = what % 2 == 0;
                match what {
                    0..5 => {
                        let index = if first { 0 } else { queue.len().saturating_sub(1) };
                        let end = collection.names(index, 1).pop();
                        let (left, right) = if first { (None, end) } else { (end, None) };
                        let name = name_between(left.as_deref(), right.as_deref(), dot).expect("room");
                        if !queue.is_empty() {
                            let beyond = collection.name_for_push(first, dot);
                            prop_assert_eq!(beyond.as_ref(), Ok(&name));
                        }
                        let new = CellUpdate::Single { dot, value: PackedBytes::raw(&value), expire_at: None };
                        collection.push(first, &name, &new);
                        if first { queue.push_front(value) } else { queue.push_back(value) }
                    }
                    5..10 if queue.len() > 1 => {
                        collection.pop(first, &mut Vec::new());
                        let _ = if first { queue.pop_front() } else { queue.pop_back() };
                    }
                    10 if queue.len() > 1 => {
                        let index = number as usize % queue.len();
                        let name = collection.names(index, 1).pop().expect("there");
                        collection.update(&name, |_| CellUpdate::Remove);
                        queue.remove(index);
                    }
                    _ => {}
                }
                let mut last = None;
                collection.scan_values(queue.len().saturating_sub(1), &mut |value| last.replace(value.to_vec()).is_none());
                prop_assert_eq!(last.as_ref(), queue.back());
            }
            for index in (0..queue.len()).step_by(37) {
                let (mut front, mut back) = (queue.range(..=index), queue.range(index..));
                let is_equal = [
                    collection.scan_values_back(index, &mut |value| front.next_back().is_some_and(|one| one == value)),
                    collection.scan_values(index, &mut |value| back.next().is_some_and(|one| one == value)),
                ];
                prop_assert_eq!((is_equal, front.len(), back.len()), ([Some(()); 2], 0, 0));
            }
            assert_consistent(&collection)?;
        }
        let values: Vec<_> = collection.iter_from(0).map(|element| element.value.into_owned()).collect();
        prop_assert_eq!(VecDeque::from(values), queue);
    }

    /// A bulk-built collection equals one built by single inserts, and so do its copies.
    #[test]
    fn bulk_build_equals_incremental_build(
        given in vec((0u16..700, 0u64..100, 0usize..60), 0..900),
        kind in prop_oneof![Just(ValueKind::Hash), Just(ValueKind::Set), Just(ValueKind::Zset), Just(ValueKind::List)],
    ) {
        let first = Dot::new(Hlc(1_000), Actor(1));
        let mut one_by_one = Collection::new(kind, HashSeed(5));
        let mut elements = Vec::new();
        for (nth, (name, number, size)) in (0..).zip(given) {
            let dot = Dot::new(Hlc(first.hlc.0 + nth), first.actor);
            let (name, value) = (name.to_string().into_bytes(), vec![b'x'; size]);
            let (score, expire_at) = (number as f64, (number == 7).then_some(UnixMs(number)));
            let (element, index) = match kind {
                ValueKind::List => (Element::item(value), list_name(FIRST_STEP + nth, dot).to_vec()),
                ValueKind::Zset => (Element::scored(name.clone(), score), name),
                ValueKind::Set => (Element::member(name.clone()), name),
                _ => (Element { expire_at, ..Element::field(name.clone(), value) }, name),
            };
            let score = score.to_le_bytes();
            let bytes = if kind == ValueKind::Zset { &score[..] } else { &element.value };
            let new = CellUpdate::Single { dot, value: PackedBytes::raw(bytes), expire_at: element.expire_at };
            one_by_one.update(&index, |_| new);
            elements.push(element);
        }
        let collection = Collection::bulk_build(kind, HashSeed(5), &elements, first);
        prop_assert_eq!(&collection, &one_by_one);
        assert_consistent(&collection)?;
        let mut thinned = collection.clone();
        thinned.cache_digest(HASHER);
        thinned.remove_many(&(0..collection.len()).filter(|index| index % 9 != 4).collect::<Vec<_>>());
        assert_consistent(&thinned)?;
        prop_assert!(thinned.iter_from(0).eq(collection.iter_from(0).skip(4).step_by(9)));
        if collection.is_large() {
            let mut copied = collection.copy_without_dots();
            copied.assign_dots(Dot::new(Hlc(9_000), Actor(2)));
            assert_consistent(&copied)?;
            prop_assert!(copied.iter_from(0).eq(collection.iter_from(0)));
            let mut hlc = 9_000;
            copied.for_each_cell(|_, cell| cell::for_each_cell_dot(cell, |dot| {
                assert_eq!(dot, Dot::new(Hlc(hlc), Actor(2)));
                hlc += 1;
            }));
        }
    }

    /// Decoding untrusted bytes never panics.
    #[test]
    fn corrupt_bytes_do_not_panic(
        steps in steps(30, 60),
        flips in vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
        kind in prop_oneof![Just(ValueKind::Hash), Just(ValueKind::Zset), Just(ValueKind::Set)],
    ) {
        let mut collection = Collection::new(kind, HashSeed(5));
        for (nth, (name, step)) in steps.iter().enumerate() {
            let new = register(kind, nth as u64, step);
            collection.update(&name.to_le_bytes(), |_| CellUpdate::Register(new));
        }
        let mut bytes = Vec::new();
        collection.encode(&mut bytes);
        for (at, value) in flips {
            let at = at.index(bytes.len());
            bytes[at] = value;
        }
        for end in (0..bytes.len()).step_by(3).chain([bytes.len()]) {
            if let Ok(collection) = Collection::decode(&mut Cursor::new(&bytes[..end]), HashSeed(1), Trust::Untrusted)
                && collection.verify(|_| true)
            {
                prop_assert_eq!(collection.iter_from(0).count(), collection.len());
            }
        }
    }
}

#[test]
fn element_overhead_is_small() {
    let mut collection = Collection::new(ValueKind::Hash, HashSeed(5));
    for nth in 0..100_000u64 {
        let name = format!("f:{nth:08}").into_bytes();
        let dot = Dot::new(Hlc((1_790_000_000_000 + nth / 100) << 16), Actor(1));
        let value = PackedBytes::raw(b"0123456789");
        collection.update(&name, |_| CellUpdate::Single { dot, value, expire_at: None });
    }
    let each = collection.memory() / collection.len();
    assert!(each < 50, "{each} bytes for 20 of name and value");
}
