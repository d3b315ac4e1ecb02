//! Differential tests: the editor, compact deltas and packed entries against the general code.

use std::borrow::Cow;

use bytes::BytesMut;
use fastrand::Rng;
use proptest::prelude::*;

use crate::entry::Entry;
use crate::fixtures::assert_same_by_editor;
use crate::mutation::{Amount, Edit, Expire, Mutation};
use crate::packed_editor::PackedBuffers;
use crate::packed_entry::PackedEntry;
use crate::packed_value::{PackedChange, PackedValue, PackedWrite, encode_tombstone};
use crate::record::{decode, encode_write};
use crate::view::{ValueKind, ViewValue};
use kvorum_base::hash::HashSeed;
use kvorum_base::id::Actor;
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_causality::context::CountedDot;

use super::Editor;

const SEED: HashSeed = HashSeed(0);

fn random_edit(
    kind: ValueKind,
    (names, len): (u16, usize),
    now: UnixMs,
    rng: &mut Rng,
) -> Edit<'static> {
    let name = Cow::Owned(format!("n{}", rng.u16(..names)).into_bytes());
    let value = Cow::Owned(match kind {
        ValueKind::Set => Vec::new(),
        ValueKind::Zset => f64::from(rng.i8(..)).to_le_bytes().to_vec(),
        _ => b"7".repeat(if rng.u8(..20) == 0 { 400 } else { rng.usize(..30) }),
    });
    let index = [0, len.saturating_sub(1), rng.usize(..=len)][rng.usize(..3)];
    let count = [1, 1, 3][rng.usize(..3)].min(len - index);
    match (kind, rng.u8(..10)) {
        (ValueKind::List, 0..3) => Edit::PushLeft(value),
        (ValueKind::List, 3..6) => Edit::PushRight(value),
        (ValueKind::List, 6) if rng.bool() => Edit::SetAt { index, value },
        (ValueKind::List, 6) => Edit::Insert { index, value },
        (ValueKind::List, _) | (ValueKind::Zset, 0) => Edit::RemoveRange { index, count },
        (ValueKind::Hash, 0) => {
            Edit::Set { name, value, expire_at: Some(UnixMs(now.0 + rng.u64(..9))) }
        }
        (ValueKind::Hash | ValueKind::Zset, 1..3) => Edit::Add { name, amount: Amount::Int(2) },
        (_, 3..6) => Edit::Remove { name },
        _ => Edit::Set { name, value, expire_at: None },
    }
}

fn random_mutation(
    entry: &Entry,
    (kind, names): (ValueKind, u16),
    now: UnixMs,
    rng: &mut Rng,
) -> Mutation<'static> {
    let view = entry.view(now).filter(|_| kind != ValueKind::String);
    let len = view.and_then(|view| Some(view.collection(kind).ok()?.len()));
    match rng.u8(..40) {
        0 => Mutation::Delete,
        1..5 => Mutation::Expire(rng.bool().then(|| UnixMs(now.0 + rng.u64(..90)))),
        5..9 if kind == ValueKind::String => {
            Mutation::Put { value: b"5".into(), expire: Expire::Keep }
        }
        _ if kind == ValueKind::String => Mutation::Increment(Amount::Int(3)),
        5..9 if kind == ValueKind::List => {
            let (push, count) = ([Edit::PushLeft, Edit::PushRight][rng.usize(..2)], rng.u8(2..12));
            let value = |_| b"7".repeat([0, 20, 90, 90, 90, 255, 256][rng.usize(..7)]).into();
            Mutation::edit(kind, (0..count).map(value).map(push))
        }
        _ => {
            let count = [1, 1, 1, 2, 4, names / 8 + 1][rng.usize(..6)];
            let edit = |_| random_edit(kind, (names, len.unwrap_or(0)), now, rng);
            Mutation::edit(kind, (0..count).map(edit))
        }
    }
}

fn assert_same_when_packed(entry: &Entry, reused: &mut Entry, now: UnixMs) {
    let mut bytes = Vec::new();
    entry.encode(&mut bytes);
    let packed = PackedEntry::new(&bytes);
    packed.unpack_into(reused, SEED);
    assert_eq!(reused, entry);
    let (ours, theirs) = (packed.view(now), entry.view(now));
    assert_eq!(ours, theirs);
    if let Some((ViewValue::Collection(ours), ViewValue::Collection(theirs))) =
        ours.zip(theirs).map(|(ours, theirs)| (ours.value, theirs.value))
    {
        assert!(ours.range_rev(1..5).eq(theirs.range_rev(1..5)));
        assert_eq!(ours.at(2), theirs.at(2));
        assert!(ours.kind() == ValueKind::List || ours.get(b"n1") == theirs.get(b"n1"));
    }
}

/// Repeats a change of `before` as a packed value. Returns whether that has accepted it.
fn is_same_in_place(
    (before, after): (&Entry, &Entry),
    (dot, hashes): (Dot, bool),
    change: impl for<'b> FnOnce(
        PackedValue<'_>,
        &PackedWrite<'_>,
        &'b mut PackedBuffers,
    ) -> Option<PackedChange<'b>>,
) -> bool {
    let (mut bytes, mut buffers) = (Vec::new(), PackedBuffers::default());
    let unwritten = CountedDot { dot: Dot::new(Hlc::ZERO, dot.actor), n: 0 };
    match before.is_absent() {
        true => bytes.extend(encode_tombstone(unwritten).bytes()),
        false => before.encode(&mut bytes),
    }
    let value = match before.is_packable() {
        _ if before.is_large() => None,
        true => Some(PackedValue::collection(&bytes)),
        false => PackedValue::without_elements(&bytes),
    };
    let write = PackedWrite::new(b"k", dot, hashes.then_some((SEED, 1)));
    let Some(changed) = value.and_then(|value| change(value, &write, &mut buffers)) else {
        return false;
    };
    let entry = Entry::decode(changed.entry).unwrap();
    assert_eq!(&entry, after);
    assert!((entry.is_packable() || entry.collections.is_empty()) && entry.verify());
    assert_eq!(changed.meta.as_slice(), entry.meta());
    assert_eq!(changed.has_history, entry.has_collectable_history());
    assert!(!entry.is_large());
    assert!(!hashes || before.digest(SEED, 1).plus(changed.digest) == after.digest(SEED, 1));
    true
}

/// Two replicas write, and merge records late, twice or never. Counts what was accepted by the
/// editor, and by the packed editor without a record, with one, and as a merge.
fn compare(shape: (ValueKind, u16), mut rng: Rng, accepted: &mut [usize; 4]) {
    let (mut editor, mut reused) = (Editor::default(), Entry::new());
    let (mut replicas, mut records) = ([Entry::new(), Entry::new()], Vec::new());

    for now in (1_000..1_100).map(UnixMs) {
        let at = usize::from(rng.u8(..5) == 0);
        let (dot, before) = (Dot::new(Hlc::at(now), Actor(at as u32 + 1)), replicas[at].clone());
        let mutation = random_mutation(&before, shape, now, &mut rng);
        let delta = replicas[at].apply(&mutation, dot, now).unwrap();
        let mut general = Vec::new();
        encode_write(&mut general, b"k", &delta, &replicas[at]);
        let record = assert_same_by_editor(
            &mut editor,
            (&before, &replicas[at]),
            (&mutation, dot, now),
            &delta,
        );
        accepted[0] += usize::from(record.is_some());
        let (entries, mut bytes) = ((&before, &replicas[at]), BytesMut::new());
        accepted[1] +=
            usize::from(is_same_in_place(entries, (dot, false), |it, write, buffers| {
                it.apply(write, (&mutation, now), None, buffers)
            }));
        let record = record.unwrap_or(general);
        if is_same_in_place(entries, (dot, true), |it, write, buffers| {
            it.apply(write, (&mutation, now), Some(&mut bytes), buffers)
        }) {
            assert_eq!(decode(&bytes), decode(&record), "{mutation:?}");
            accepted[2] += 1;
        }
        records.push(record);

        for _ in 0..2 {
            let late = if rng.u8(..4) == 0 { rng.usize(..records.len().min(6)) } else { 0 };
            let record = decode(&records[records.len() - 1 - late]).unwrap().1;
            let mut expected = replicas[1 - at].clone();
            record.merge_into(&mut replicas[1 - at]);
            let (entries, write) =
                ((&expected, &replicas[1 - at]), (record.delta_dot().unwrap_or(dot), true));
            accepted[3] += usize::from(is_same_in_place(entries, write, |it, write, buffers| {
                it.merge(write, &record, buffers)
            }));
            record.expanded().merge_into(&mut expected);
            assert_eq!(replicas[1 - at], expected);
        }
        for entry in replicas.iter().filter(|entry| entry.is_packable() && !entry.is_large()) {
            assert_same_when_packed(entry, &mut reused, now);
        }
    }
}

#[test]
fn counter_of_one_author_is_incremented_and_merged_in_place() {
    for kind in [ValueKind::Hash, ValueKind::Zset] {
        let add =
            Mutation::edit_one(kind, Edit::Add { name: b"n".into(), amount: Amount::Int(50) });
        let mut entry = Entry::new();
        for now in (1..9).map(UnixMs) {
            let (dot, before) = (Dot::new(Hlc::at(now), Actor(1)), entry.clone());
            entry.apply(&add, dot, now).unwrap();
            let (entries, write, mut bytes) = ((&before, &entry), (dot, true), BytesMut::new());
            if !before.is_absent() {
                assert!(is_same_in_place(entries, write, |it, write, buffers| {
                    it.apply(write, (&add, now), Some(&mut bytes), buffers)
                }));
                assert!(is_same_in_place(entries, write, |it, write, buffers| {
                    it.merge(write, &decode(&bytes).unwrap().1, buffers)
                }));
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn editor_and_general_merge_agree(seed: u64) {
        let shapes =
            ValueKind::ALL[..5].iter().flat_map(|&kind| [2, 12, 900].map(|names| (kind, names)));
        let (mut rng, mut accepted) = (Rng::with_seed(seed), [0; 4]);
        shapes.for_each(|shape| compare(shape, rng.fork(), &mut accepted));
        prop_assert!(accepted[0] > 300 && !accepted.contains(&0), "of 1,500 writes: {accepted:?}");
    }
}
