//! Tests of document patches.

use fastrand::Rng;

use kvorum_base::hash::HashSeed;

use crate::document::DocumentText;
use crate::mutation::Mutation;
use crate::paging::tests::next_dot;
use crate::record::{decode, encode_write};
use crate::register::PackedBuf;
use crate::tests::entry::{NOW, dot, entry, set};

use super::*;

/// Merges a record, and returns whether it could be merged.
fn receive(entry: &mut Entry, bytes: &[u8]) -> bool {
    let (_, record) = decode(bytes).expect("a record");
    let lacks_base = record.lacks_base_in(entry);
    record.merge_into(entry);
    assert_eq!(record.is_missing_from(entry), lacks_base);
    !lacks_base
}

fn document(text: &str) -> Entry {
    entry(&[(Mutation::set_document(text.into()), dot(5, 1))])
}

fn visible_text(entry: &Entry) -> Option<Vec<u8>> {
    let view = entry.view(NOW)?;
    Some(DocumentText::whole(&*view.collection(ValueKind::Json).ok()?).bytes().to_vec())
}

/// The texts with their dots, however they are compressed.
fn siblings(entry: &Entry) -> Vec<(Dot, Vec<u8>)> {
    let documents = documents_of(entry);
    documents.siblings().iter().map(|it| (it.dot, it.view_value().string().to_vec())).collect()
}

#[test]
fn patch_has_its_documented_bytes() {
    let (mut author, mut record) = (document("[1,2]"), Vec::new());
    let mut replica = author.clone();
    let splices = [Splice { removed: 3..4, added: b"37".into() }];
    assert!(author.patch_document(b"k", &splices, (dot(9, 1), NOW), &mut record));
    let hex: String = record.iter().map(|byte| format!("{byte:02x}")).collect();
    let parts = [
        "0a016b",
        "090000000000000000000100",
        "02",
        "0600000000000000",
        "060000000000000000000100",
        "01",
        "0301023337",
    ];
    assert_eq!((hex, visible_text(&author).unwrap()), (parts.concat(), b"[1,37]".into()));
    for len in (0..record.len()).filter(|len| *len != record.len() - 5) {
        assert!(decode(&record[..len]).is_err(), "{len}");
    }
    // The splice would end after the text.
    let (offset, before) = (record.len() - 5, replica.clone());
    record[offset] += 2;
    assert!(!receive(&mut replica, &record) && replica == before);
}

/// Three replicas write and exchange records in any order. Each has a twin that is sent the whole
/// document instead of a patch, and so is a replica that cannot merge the patch.
#[test]
fn patch_merges_like_the_whole_document() {
    let (mut patches, mut unmerged, mut beside_siblings) = (0, 0, 0);
    for seed in 0..500 {
        let mut rng = Rng::with_seed(seed);
        let mut replicas = vec![[document("[0]"), document("[0]")]; 3];
        let mut sent: Vec<[Vec<u8>; 2]> = Vec::new();
        for _ in 0..60 {
            let node = rng.u16(..3);
            let [replica, twin] = &mut replicas[usize::from(node)];
            replica.cache_digest(HashSeed(0), 7);
            if let Some([record, whole]) = sent.iter().rev().take(4).nth(rng.usize(..7)) {
                let before = replica.clone();
                if !receive(replica, record) {
                    assert_eq!(*replica, before);
                    unmerged += 1;
                    receive(replica, whole);
                } else if record != whole && siblings(replica).len() > 1 {
                    beside_siblings += 1;
                }
                receive(twin, whole);
            } else {
                let text = visible_text(twin);
                let len = text.as_ref().map_or(1, Vec::len);
                let start = rng.usize(1..=len);
                let added = vec![rng.u8(..); [0, 3, 200, 20_000][rng.usize(..4)]];
                let splices = [Splice { removed: start..rng.usize(start..=len), added }];
                let change = match rng.u8(..14) {
                    0 => Mutation::Delete,
                    1 => Mutation::Expire(Some(UnixMs(5_000))),
                    2 => set("string"),
                    _ if text.is_none() && twin.view(NOW).is_some() => Mutation::Delete,
                    4.. if text.is_some() => Mutation::Splice(splices.clone().into()),
                    _ => Mutation::set_document(vec![1; rng.usize(1..500)]),
                };
                let (dot, [mut record, mut whole]) = (next_dot(twin, node + 1), [vec![], vec![]]);
                encode_write(&mut whole, b"k", &twin.apply(&change, dot, NOW).unwrap(), twin);
                let is_splice = matches!(change, Mutation::Splice(_));
                if is_splice && replica.patch_document(b"k", &splices, (dot, NOW), &mut record) {
                    patches += 1;
                } else {
                    replica.apply(&change, dot, NOW).unwrap();
                    record.clone_from(&whole);
                }
                sent.push([record, whole]);
            }
            let state = |it: &Entry| (siblings(it), it.state_digest(HashSeed(0), 7));
            assert!(state(replica) == state(twin), "seed {seed}");
            let mut bytes = Vec::new();
            replica.encode(&mut bytes);
            assert!(Entry::decode(&bytes).is_ok_and(|it| it == *replica), "seed {seed}");
        }
    }
    let counts = [patches, unmerged, beside_siblings];
    assert!(patches > 2_000 && unmerged > 200 && beside_siblings > 50, "{counts:?}");
}

#[test]
fn compressed_document_is_patched_and_packed_again() {
    let mut author = document(&format!("[{}0]", "0,".repeat(20_000)));
    assert!(author.uncompressed_value().is_none() && author.memory() < 2_000);
    let splices = [Splice { removed: 1..2, added: b"11".into() }];
    assert!(author.patch_document(b"k", &splices, (dot(9, 1), NOW), &mut Vec::new()));
    let (written, raw) = author.uncompressed_value().expect("it stays uncompressed");
    assert!(author.memory() > 40_000 && visible_text(&author).unwrap().starts_with(b"[11,0,"));
    author.repack_value(written, PackedBuf::pack(raw.as_packed().bytes));
    assert!(author.memory() < 2_000 && visible_text(&author).unwrap() == raw.as_packed().bytes);
}
