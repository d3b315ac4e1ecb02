//! Tests of range removals.

use fastrand::Rng;

use crate::fixtures::{SEED, addition, filled, len_of};
use crate::mutation::Mutation;
use crate::paging::tests::{next_dot, random_edit};
use crate::record::{decode, encode_write};
use crate::tests::entry::{NOW, apply};

use super::*;

/// Merges a record, and returns whether it could be merged.
fn receive(entry: &mut Entry, bytes: &[u8]) -> bool {
    let (_, record) = decode(bytes).expect("a record");
    record.merge_into(entry);
    !record.is_missing_from(entry)
}

/// Removes ranges, given from back to front. Returns the range removal, and the same as a fragment.
fn remove(
    entry: &mut Entry,
    kind: ValueKind,
    node: u16,
    ranges: &[(usize, usize)],
) -> [Vec<u8>; 2] {
    let edits = ranges.iter().map(|&(index, count)| Edit::RemoveRange { index, count });
    let (change, dot) = (Mutation::edit(kind, edits), next_dot(entry, node));
    let Mutation::Edit(edits) = &change else { unreachable!("edits") };
    let (mut twin, [mut record, mut by_name]) = (entry.clone(), [vec![], vec![]]);
    encode_write(&mut by_name, b"k", &apply(&mut twin, &change, dot), &twin);
    assert!(entry.remove_ranges(b"k", (edits, REMOVED_MIN.get()), (dot, NOW), &mut record));
    assert!(*entry == twin && entry.digest(SEED, 0) == twin.digest(SEED, 0));
    [record, by_name]
}

#[test]
fn range_removal_has_its_documented_bytes() {
    let [record, _] = remove(&mut filled(ValueKind::List, 200), ValueKind::List, 1, &[(0, 150)]);
    let hex: String = record.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(
        hex,
        "09016b0100000100c9000000000000000100ca0000000000000000000100020165999ea2fda8d78e27e0f6a0\
         57aeb97500000000000000001880000000000000000000000000000000000000020001000000000000000000\
         0018800000000000009500000000000000000000009700010000"
    );
}

#[test]
fn record_is_small_and_ignores_what_its_author_had_not_seen() {
    for kind in [ValueKind::List, ValueKind::Zset] {
        let (mut author, mut replica) = (filled(kind, 5_000), filled(kind, 5_000));
        let within = match kind {
            ValueKind::List => Edit::Insert { index: 10, value: b"new"[..].into() },
            _ => Edit::score(&b"new"[..], 3.0),
        };
        let dot = next_dot(&replica, 2);
        apply(&mut replica, &Mutation::edit_one(kind, within), dot);
        let [record, _] = remove(&mut author, kind, 1, &[(4_000, 1_000), (0, 2_000)]);
        assert!(record.len() < 300, "{}", record.len());
        assert!(receive(&mut replica, &record) && receive(&mut replica, &record));
        assert_eq!(len_of(&replica), 2_001);
    }
}

/// Three replicas write and exchange records in any order. Each has a twin that is sent fragments
/// instead of range removals, and so is a replica that cannot merge one.
#[test]
fn range_removal_merges_like_its_fragment_or_not_at_all() {
    let (mut merged, mut unmerged) = (0, 0);
    for (seed, kind) in (0..60).zip([ValueKind::List, ValueKind::Zset].into_iter().cycle()) {
        let mut rng = Rng::with_seed(seed);
        let mut replicas = vec![[filled(kind, 400), filled(kind, 400)]; 3];
        let mut sent: Vec<[Vec<u8>; 2]> = Vec::new();
        for step in 0..120 {
            let node = rng.u16(..3);
            let [replica, twin] = &mut replicas[usize::from(node)];
            let len = len_of(replica);
            if let Some([record, by_name]) = sent.iter().rev().take(4).nth(rng.usize(..6)) {
                let before = replica.clone();
                if receive(replica, record) {
                    merged += usize::from(record != by_name && *replica != before);
                } else {
                    assert!(*replica == before);
                    unmerged += 1;
                    receive(replica, by_name);
                }
                receive(twin, by_name);
            } else if len > 250 && rng.u8(..4) == 0 {
                sent.push(remove(replica, kind, node + 1, &[(rng.usize(..len / 2), len / 12)]));
                twin.clone_from(replica);
            } else {
                let change = match rng.bool() {
                    true => random_edit(&mut rng, kind, len),
                    false => Mutation::edit(kind, (0..9).map(|nth| addition(kind, 9 * step + nth))),
                };
                let (dot, mut record) = (next_dot(replica, node + 1), Vec::new());
                encode_write(&mut record, b"k", &apply(replica, &change, dot), replica);
                twin.clone_from(replica);
                sent.push([record.clone(), record]);
            }
            assert!(replica == twin, "seed {seed}");
        }
    }
    assert!(merged > 100 && unmerged > 20, "{merged} {unmerged}");
}

#[test]
fn damaged_record_removes_nothing_else() {
    for kind in [ValueKind::List, ValueKind::Zset] {
        let (replica, mut rng) = (filled(kind, 300), Rng::with_seed(1));
        let [record, _] = remove(&mut replica.clone(), kind, 1, &[(200, 30), (5, 40)]);
        for _ in 0..2_000 {
            let (mut damaged, mut entry) = (record.clone(), replica.clone());
            damaged[rng.usize(1..record.len())] = rng.u8(..);
            decode(&damaged).into_iter().for_each(|(_, record)| _ = record.merge_into(&mut entry));
            assert!([230, 300].contains(&len_of(&entry)));
        }
    }
}
