//! A table against a set, split and not, and how much one step rehashes.

use std::collections::BTreeSet;

use proptest::prelude::*;

use crate::log::position::LogPosition;
use crate::store::shard_pair::LARGE_BUCKETS_MIN;

use super::*;

const SEED: HashSeed = HashSeed(7);

fn insert(table: &mut TableMut<'_>, number: u32) {
    let key = number.to_le_bytes();
    let hash = SEED.hash_key(&key);
    table.insert(SEED, hash, Block::entry(hash, &key, b"", LogPosition::default(), true));
}

fn remove(table: &mut TableMut<'_>, number: u32) -> bool {
    table.remove(SEED.hash_key(&number.to_le_bytes()), &number.to_le_bytes()).is_some()
}

fn holds(table: TableRef<'_>, number: u32) -> bool {
    table.find(SEED.hash_key(&number.to_le_bytes()), &number.to_le_bytes()).is_some()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn filter_buckets_matches_naive_scan(
        keys in 0u32..12_000,
        from in 0usize..16_000,
        len in 0usize..2_000,
    ) {
        let tables = VnodeTables::new(2);
        let mut locked = tables.write(VnodeId(1));
        let table = &mut locked.table_mut();
        (0..keys).for_each(|number| insert(table, number));
        let (wanted, mut found) = (|block: &Block| block.tag() < 100, vec![0; len]);
        let count = table.filter_buckets(from..from + len, wanted, &mut found);
        let buckets = from..table.buckets().min(from + len);
        let seen = buckets.filter(|&at| table.block_at(at).is_some_and(|block| wanted(block)));
        prop_assert_eq!(&found[..count], seen.collect::<Vec<_>>());
    }

    #[test]
    fn table_behaves_like_a_set(
        vnode in 1..STAGGER_STEPS as u16,
        steps in proptest::collection::vec((0u8..7, 0u32..10_000, 0u32..6_000), 1..12),
    ) {
        let (tables, mut model) = (VnodeTables::new(64), BTreeSet::new());
        let mut locked = tables.write(VnodeId(vnode));
        let table = &mut locked.table_mut();
        for (what, from, count) in steps {
            let numbers = from..from + count;
            match what {
                0 => table.reserve(SEED, from as usize),
                1 => table.fit(SEED),
                3 => _ = table.shrink_if_sparse(SEED),
                2 => numbers.for_each(|n| assert_eq!(remove(table, n), model.remove(&n))),
                _ => numbers.filter(|&n| model.insert(n)).for_each(|n| insert(table, n)),
            }
            prop_assert!(model.iter().all(|&number| holds(table.read(), number)));
            let full = (0..table.buckets()).filter(|&at| table.block_at(at).is_some()).count();
            prop_assert_eq!([table.len(), table.blocks().count(), full], [model.len(); 3]);
            let (is_wanted, mut visited) = (|tag| (3..9).contains(&tag), 0);
            table.visit_blocks(is_wanted, |_| visited += 1);
            let ranged = table.buckets_of_tags(3..9).filter_map(|at| table.read().block_in(at));
            prop_assert_eq!(ranged.filter(|block| is_wanted(block.tag())).count(), visited);
            prop_assert_eq!(table.blocks().filter(|block| is_wanted(block.tag())).count(), visited);
        }
        prop_assert_eq!(tables.read(VnodeId(0)).table().buckets(), 0);
    }
}

#[test]
fn large_table_keeps_high_load_factor() {
    for vnode_index in [0, STAGGER_STEPS - 1] {
        let tables = VnodeTables::new(64);
        let mut locked = tables.write(VnodeId(vnode_index as u16));
        let table = &mut locked.table_mut();
        for number in 0..SPLIT_KEYS_MIN.get() as u32 {
            insert(table, number);
            assert!(
                table.buckets() <= LARGE_BUCKETS_MIN || 100 * table.len() > 57 * table.buckets()
            );
        }
    }
}

#[test]
fn key_churn_does_not_grow_table_unboundedly() {
    let tables = VnodeTables::new(2);
    let mut locked = tables.write(VnodeId(0));
    let table = &mut locked.table_mut();
    for number in 0..100_000u32 {
        insert(table, number);
        assert!(number < 1_700 || remove(table, number - 1_700));
    }
    assert!(table.buckets() <= 3_072, "{}", table.buckets());
}

#[test]
fn one_lock_guards_both_shards() {
    let tables = VnodeTables::new(2);
    let work = |from: u32| {
        for number in from..from + 3_000 {
            insert(&mut tables.write(VnodeId(0)).table_mut(), number);
            assert!(holds(tables.read(VnodeId(0)).table(), number));
        }
    };
    std::thread::scope(|scope| [0, 3_000, 6_000].map(|from| drop(scope.spawn(move || work(from)))));
    assert_eq!(tables.read(VnodeId(0)).table().blocks().count(), 9_000);
}

#[test]
fn growing_table_rehashes_one_partition_at_a_time_and_is_joined_when_sparse() {
    let tables = VnodeTables::new(2);
    let mut locked = tables.write(VnodeId(0));
    let table = &mut locked.table_mut();
    (0..20_000).for_each(|number| insert(table, number));
    let rebuilt_at = table.state.rebuilt_at;
    for number in 20_000..400_000 {
        let before = table.buckets();
        insert(table, number);
        assert!(table.buckets() - before < before / 100);
    }
    assert_eq!(table.state.rebuilt_at, rebuilt_at);
    assert!(100 * table.len() > 57 * table.buckets());

    (10_000..400_000).for_each(|number| assert!(remove(table, number)));
    let steps = (0..).take_while(|_| table.shrink_if_sparse(SEED)).count();
    assert!(steps > 5 && table.buckets() < 4 * table.len(), "{steps} steps");
    (100..10_000).for_each(|number| assert!(remove(table, number)));
    assert!(table.shrink_if_sparse(SEED) && !table.is_split());
    assert!((0..100).all(|number| holds(table.read(), number)));
}

#[test]
fn scan_in_steps_misses_no_block_while_the_table_grows_splits_and_shrinks() {
    for seed in 0..20 {
        let (tables, mut random) = (VnodeTables::new(2), fastrand::Rng::with_seed(seed));
        let mut locked = tables.write(VnodeId(0));
        let table = &mut locked.table_mut();
        let mut len = random.u32(500..9_000);
        (0..len).for_each(|number| insert(table, number));
        let (mut unseen, mut next) = (BTreeSet::from_iter(0..500), Some(TableCursor::default()));
        let mut shrinks_left = 2;
        while let Some(cursor) = next {
            let buckets;
            (buckets, next) = table.next_buckets(cursor, 64);
            for block in buckets.filter_map(|at| table.read().block_in(at)) {
                unseen.remove(&u32::from_le_bytes(block.key().try_into().unwrap()));
            }
            (len..len + 40).for_each(|number| insert(table, number));
            len += 40;
            if shrinks_left > 0 && random.u32(..300) == 0 {
                let kept = random.u32(500..1_000).min(len);
                (kept..len).for_each(|number| assert!(remove(table, number)));
                (len, shrinks_left) = (kept, shrinks_left - 1);
                table.shrink_if_sparse(SEED);
            }
        }
        assert_eq!(unseen, BTreeSet::new(), "seed {seed}");
    }
}
