//! Collections and checks that the tests of several crates share.

use bytes::BytesMut;

use kvorum_base::hash::HashSeed;
use kvorum_base::id::{Actor, Boot, NodeId};
use kvorum_base::time::{Dot, Hlc, UnixMs};

use super::apply::Delta;
use super::collection::Collection;
use super::editor::Editor;
use super::entry::Entry;
use super::fragment::Fragment;
use super::mutation::{Edit, Mutation};
use super::record::{Record, decode};
use super::view::ValueKind;

/// The seed of the entries that [`filled`] builds.
pub const SEED: HashSeed = HashSeed(42);

/// The types that [`filled`] builds.
pub const KINDS: [ValueKind; 4] =
    [ValueKind::List, ValueKind::Hash, ValueKind::Set, ValueKind::Zset];

pub(super) fn name(nth: usize) -> Vec<u8> {
    format!("element {nth:032}").into_bytes()
}

/// The edit that adds element `nth`.
pub fn addition(kind: ValueKind, nth: usize) -> Edit<'static> {
    match kind {
        ValueKind::List => Edit::PushRight(name(nth).into()),
        ValueKind::Hash => Edit::field(name(nth), name(nth * 7)),
        ValueKind::Zset => Edit::score(name(nth), (nth * 7_919 % 500) as f64),
        _ => Edit::member(name(nth)),
    }
}

/// A collection of `len` elements.
pub fn filled(kind: ValueKind, len: usize) -> Entry {
    let mut entry = Entry::new();
    entry.set_seed(SEED);
    let edits = Mutation::edit(kind, (0..len).map(|nth| addition(kind, nth)));
    entry
        .apply(&edits, Dot::new(Hlc(1), Actor::new(NodeId(1), Boot(0))), UnixMs(1_000))
        .expect("room");
    entry.cache_digest(SEED, 0);
    entry
}

/// The number of elements.
pub fn len_of(entry: &Entry) -> usize {
    entry.collections.iter().map(Collection::len).sum()
}

/// Repeats by the editor a write that `Entry::apply` has made to `before`, and compares entry and
/// delta. Returns the editor's record, if it accepts the write.
pub fn assert_same_by_editor(
    editor: &mut Editor,
    (before, after): (&Entry, &Entry),
    (mutation, dot, now): (&Mutation<'_>, Dot, UnixMs),
    delta: &Delta,
) -> Option<Vec<u8>> {
    if !Editor::accepts(before, mutation, now) {
        return None;
    }
    let (mut entry, mut unrecorded, mut bytes) = (before.clone(), before.clone(), BytesMut::new());
    entry.cache_digest(HashSeed(0), 1);
    editor.apply(&mut entry, mutation, dot, Some((b"k", &mut bytes))).unwrap();
    editor.apply(&mut unrecorded, mutation, dot, None).unwrap();
    assert_eq!((&entry, &unrecorded), (after, after), "{mutation:?}");
    assert_eq!(entry.state_digest(HashSeed(0), 1), after.state_digest(HashSeed(0), 1));
    let record = decode(&bytes).unwrap().1;
    assert!(record.verify(), "{mutation:?}");
    let Record::Delta(sent) = record.expanded() else { panic!("the editor writes fragments") };
    let sorted =
        Fragment::new(sent.dot(), sent.prev(), sent.entry().clone(), sent.removed().to_vec());
    assert_eq!(&Delta::Fragment(sorted), delta, "{mutation:?}");
    Some(bytes.to_vec())
}
