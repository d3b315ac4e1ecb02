//! Tests of the search for omissions.

use kvorum_base::id::Actor;
use kvorum_base::time::Hlc;

use super::*;
use crate::fixtures::{KINDS, SEED, addition, len_of};
use crate::mutation::Mutation;

const NOW: UnixMs = UnixMs(0);

/// Adds element `nth` by the write of `actor` at `hlc`.
fn add(entry: &mut Entry, kind: ValueKind, nth: usize, (hlc, actor): (u64, u32)) {
    let edit = Mutation::edit(kind, [addition(kind, nth)]);
    entry.set_seed(SEED);
    entry.apply(&edit, Dot::new(Hlc(hlc), Actor(actor)), NOW).expect("room");
}

/// A collection whose element `nth` is written at `10 * (nth + 1)`.
fn collection(kind: ValueKind, elements: impl IntoIterator<Item = usize>) -> Entry {
    let mut entry = Entry::new();
    elements.into_iter().for_each(|nth| add(&mut entry, kind, nth, (10 * (nth as u64 + 1), 1)));
    entry
}

fn search(holder: &Entry, lacker: &Entry, watermark: &Watermark, doubts: bool) -> Option<Omission> {
    let holder = ReplicaCopy { entry: holder, watermark: &Watermark::NONE };
    let lacker = ReplicaCopy { entry: lacker, watermark };
    OmissionSearch { holder, lacker, ranges: None, doubts_new_writes: doubts, now: NOW }.run()
}

fn below(hlc: u64) -> Watermark {
    Hlc(hlc).into()
}

#[test]
fn missing_key_is_omitted_only_below_the_watermark() {
    for kind in KINDS {
        let holder = collection(kind, 0..3);
        assert_eq!(search(&holder, &Entry::new(), &below(5), false), None);
        assert_eq!(search(&holder, &holder, &below(99), false), None);
        let omission = search(&holder, &Entry::new(), &below(99), false).expect("an omission");
        assert!(omission.required.is_empty() && !omission.has_new_writes);
        assert_eq!(omission.witnesses.len(), 2);
        assert!(omission.witnesses.iter().all(|it| it.is_live_in(&holder)));
    }
}

#[test]
fn elements_that_a_version_vector_covers_are_omitted_and_can_be_taken_back() {
    for (kind, len) in [(ValueKind::Set, 5), (ValueKind::Hash, 2_000), (ValueKind::Zset, 2_000)] {
        let holder = collection(kind, 0..len);
        let mut lacker = collection(kind, (0..len).filter(|nth| *nth != 2));
        let omission = search(&holder, &lacker, &below(99), false).expect("an omission");
        let [witness] = &omission.witnesses[..] else { panic!("{omission:?}") };
        assert!(witness.is_live_in(&holder) && !witness.is_live_in(&lacker));
        assert_eq!(&omission.required, lacker.context());

        let mut bytes = Vec::new();
        witness.encode(&mut bytes);
        assert_eq!(Witness::decode(&mut Cursor::new(&bytes)).as_ref(), Ok(witness));

        lacker.take_back(&holder);
        assert_eq!((len_of(&lacker), lacker.live_dots()), (len, holder.live_dots()));
    }
}

#[test]
fn new_write_explains_a_removal_unless_it_is_doubted() {
    let (holder, lacker) =
        (collection(ValueKind::Set, 0..3), collection(ValueKind::Set, [0, 2, 3]));
    assert_eq!(search(&holder, &lacker, &below(35), false), None);
    assert!(search(&holder, &lacker, &below(35), true).is_some_and(|it| it.has_new_writes));
}

#[test]
fn element_that_may_have_lost_to_a_concurrent_one_is_no_witness_above_the_common_watermark() {
    let mut holder = collection(ValueKind::Hash, 0..1);
    add(&mut holder, ValueKind::Hash, 1, (20, 2));
    let authors = Watermark::new(Hlc(1), [1, 2].map(|actor| Dot::new(Hlc(99), Actor(actor))));
    let witnesses = |watermark| search(&holder, &Entry::new(), watermark, false).unwrap().witnesses;
    assert!(witnesses(&authors).is_empty());
    assert!(!witnesses(&below(99)).is_empty());
}
