//! Tests of string patches.

use fastrand::Rng;
use proptest::prelude::*;

use kvorum_base::time::Hlc;
use kvorum_causality::watermark::Watermark;

use crate::mutation::{Expire, Mutation};
use crate::paging::tests::next_dot;
use crate::record::{decode, encode_write};
use crate::tests::entry::{NOW, dot, entry, set};

use super::*;

/// Merges a record, and returns whether it could be merged.
fn receive(entry: &mut Entry, bytes: &[u8]) -> bool {
    let (_, record) = decode(bytes).expect("a record");
    record.merge_into(entry);
    !record.is_missing_from(entry)
}

#[test]
fn patch_has_its_documented_bytes() {
    let (mut author, mut record) = (entry(&[(set("abc"), dot(5, 1))]), Vec::new());
    let edit = StringEdit::at(3, 4, b"z"[..].into());
    assert!(author.patch_string(b"k", &edit, (dot(6, 1), NOW), &mut record));
    let hex: String = record.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(
        hex,
        "08016b0100000100060000000000000002000600000000000000000001000500000000000000000001000005\
         04017a"
    );
    assert_eq!(author.view(NOW).unwrap().string().unwrap(), &b"abc\0z"[..]);
    for len in 0..record.len() - 3 {
        assert!(decode(&record[..len]).is_err(), "{len}");
    }
    // The piece would end after the string.
    let offset = record.len() - 3;
    record[offset] += 1;
    assert!(decode(&record).is_err());
}

/// Three replicas write and exchange records in any order. Each has a twin that is sent the whole
/// string instead of a patch, and so is a replica that cannot merge the patch.
#[test]
fn patch_merges_like_the_whole_string() {
    let (mut patches, mut unmerged) = (0, 0);
    for seed in 0..300 {
        let mut rng = Rng::with_seed(seed);
        let mut replicas = vec![[Entry::new(), Entry::new()]; 3];
        let mut sent: Vec<[Vec<u8>; 2]> = Vec::new();
        for _ in 0..60 {
            let node = rng.u16(..3);
            let [replica, twin] = &mut replicas[usize::from(node)];
            if let Some([record, whole]) = sent.iter().rev().take(4).nth(rng.usize(..7)) {
                let before = replica.clone();
                if !receive(replica, record) {
                    assert_eq!(*replica, before);
                    unmerged += 1;
                    receive(replica, whole);
                }
                receive(twin, whole);
            } else {
                let edit =
                    StringEdit::at(40, rng.usize(..60), vec![rng.u8(..); rng.usize(..9)].into());
                let change = match rng.u8(..12) {
                    0 => Mutation::Delete,
                    1 => Mutation::Expire(Some(UnixMs(5_000))),
                    2 => Mutation::Put { value: vec![1; 40].into(), expire: Expire::Clear },
                    _ => Mutation::Patch(Box::new(edit.clone())),
                };
                let (dot, [mut record, mut whole]) = (next_dot(twin, node + 1), [vec![], vec![]]);
                encode_write(&mut whole, b"k", &twin.apply(&change, dot, NOW).unwrap(), twin);
                let is_patch = matches!(change, Mutation::Patch(_));
                if is_patch && replica.patch_string(b"k", &edit, (dot, NOW), &mut record) {
                    patches += 1;
                } else {
                    replica.apply(&change, dot, NOW).unwrap();
                    record.clone_from(&whole);
                }
                sent.push([record, whole]);
            }
            assert_eq!(replica, twin, "seed {seed}");
        }
    }
    assert!(patches > 2_000 && unmerged > 200, "{patches} {unmerged}");
}

/// A large entry is merged in place, and is later read back from a log that lacks such a patch.
#[test]
fn patch_without_its_base_leaves_the_history_below_the_watermark_alone() {
    let (mut author, mut bytes) = (entry(&[(set("other"), dot(20, 3))]), Vec::new());
    let edit = StringEdit::at(5, 0, b"z"[..].into());
    assert!(author.patch_string(b"k", &edit, (dot(21, 3), NOW), &mut bytes));
    let (_, record) = decode(&bytes).unwrap();
    let before = entry(&[(set("old"), dot(5, 1)), (set("new"), dot(6, 2))]);
    let (mut replica, watermark) = (before.clone(), Watermark::new(dot(10, 1).hlc, []));
    record.merge_with_watermarks(&mut replica, &watermark, &Watermark::NONE, Hlc::ZERO);
    assert!(record.is_missing_from(&replica));
    assert_eq!(replica, before);
    assert!(replica.collect_below(&watermark, Hlc::ZERO), "there was history to drop");
}

#[test]
fn compressed_string_is_patched_and_packed_again() {
    let text = "a".repeat(4_000);
    let mut author = entry(&[(set(&text), dot(5, 1))]);
    assert!(author.uncompressed_value().is_none() && !author.is_large());
    let edit = StringEdit::at(4_000, 4_000, b"b"[..].into());
    assert!(author.patch_string(b"k", &edit, (dot(6, 1), NOW), &mut Vec::new()));
    let (written, raw) = author.uncompressed_value().expect("it stays uncompressed");
    let packed = PackedBuf::pack(raw.as_packed().bytes);
    assert!(author.is_large() && author.only_value_dot() == Some(written));
    author.repack_value(written, packed);
    assert!(!author.is_large());
    assert_eq!(author.view(NOW).unwrap().string().unwrap(), (text + "b").as_bytes());
}

proptest! {
    #[test]
    fn edit_between_two_strings_turns_one_into_the_other(
        old in proptest::collection::vec(any::<u8>(), 1..400),
        changes in proptest::collection::vec(any::<(usize, u8)>(), 0..9),
    ) {
        let mut new = old.clone();
        changes.iter().for_each(|&(at, byte)| new[at % old.len()] = byte);
        let edit = StringEdit::between(&old, &new);
        prop_assert!(edit.pieces.len() <= changes.len());
        prop_assert_eq!(edit.applied_to(&old), new);
    }
}
