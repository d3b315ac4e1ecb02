//! An off-lock write gives the same result as a locked one, locally and on another replica, and
//! installs nothing if its keys have changed concurrently.

use bytes::BytesMut;

use kvorum_base::hash::HashSeed;
use kvorum_base::id::{Actor, VnodeId};
use kvorum_base::time::UnixMs;
use kvorum_value::element::Element;
use kvorum_value::mutation::{Edit, Mutation};
use kvorum_value::record;
use kvorum_value::view::{KeyReader, ValueKind};

use crate::store::Store;
use crate::store::merge::MergeOutcome;

const VNODE: VnodeId = VnodeId(1);
const ACTOR: Actor = Actor(3);
const NOW: UnixMs = UnixMs(1_000_000);
const COUNT: u32 = 5_000;

fn store() -> Store {
    Store::new(2, HashSeed(7))
}

/// The last elements repeat earlier names.
fn elements(kind: ValueKind) -> Vec<Element<'static>> {
    let element = |nth: u32| {
        let name = format!("name:{}", nth % (COUNT - 10)).into_bytes();
        match kind {
            ValueKind::List => Element::item(name),
            ValueKind::Hash => Element::field(name, nth.to_le_bytes().to_vec()),
            ValueKind::Zset => Element::scored(name, f64::from(nth % 100)),
            _ => Element::member(name),
        }
    };
    (0..COUNT).map(element).collect()
}

fn apply(store: &Store, key: &[u8], change: &Mutation<'_>) -> BytesMut {
    let mut record = BytesMut::new();
    store.write(VNODE, NOW, |keys| keys.apply(key, change, ACTOR, &mut record)).expect("room");
    record
}

fn receive(store: &Store, bytes: &[u8]) {
    let (key, record) = record::decode_with_seed(bytes, store.seed()).expect("a record");
    assert!(record.verify());
    let merged = store.write(VNODE, NOW, |keys| keys.merge(key, &record, bytes));
    assert_eq!(merged, MergeOutcome::Done);
}

/// Writes `change` to `to` off-lock, or without one a copy of `from`. Runs `concurrently` before
/// installing the result.
fn build_off_lock(
    store: &Store,
    (from, to): (&[u8], &[u8]),
    change: Option<Mutation<'_>>,
    concurrently: impl FnOnce(),
) -> Option<BytesMut> {
    let keys = [(VNODE, from), (VNODE, to)];
    let snapshot = store.snapshot(keys.into_iter(), NOW).expect("in memory");
    let change = change.unwrap_or_else(|| {
        let view = snapshot.view(from).expect("it is there");
        Mutation::copy(view.expire_at, &view.collection(view.kind).expect("a collection"))
    });
    let built = snapshot.lay_out(change).expect("a collection");
    let dot = store.reserve_dots(VNODE, NOW, ACTOR, built.dot_count);
    let mut record = BytesMut::new();
    let built = snapshot.build_entry(to, built, dot, &mut record).expect("room");
    concurrently();
    store.txn(&[VNODE], NOW, |txn| {
        let is_unchanged = txn.is_unchanged(&snapshot);
        is_unchanged
            .then(|| txn.write_vnode(VNODE).expect("it is held").install_built(to, built, &record))
    })?;
    Some(record)
}

#[test]
fn off_lock_build_equals_locked_build() {
    for kind in [ValueKind::Set, ValueKind::Hash, ValueKind::Zset, ValueKind::List] {
        let (ours, other) = (store(), store());
        let make = || Mutation::create(kind, Some(UnixMs(NOW.0 + 500)), elements(kind));
        receive(&other, &apply(&ours, b"under", &make()));
        for (from, to, change) in [
            (b"under", b"copy1", None),
            (b"copy1", b"copy2", None),
            (b"copy1", b"made1", Some(make())),
        ] {
            // Once over a missing key, and once over a large value.
            for _ in 0..2 {
                let record = build_off_lock(&ours, (from, to), change.clone(), || {});
                receive(&other, &record.expect("nothing has changed"));
            }
            ours.read(VNODE, NOW, |keys| {
                let (under, off_lock) = (keys.view(b"under"), keys.view(to));
                let (under, off_lock) =
                    (under.expect("it is there"), off_lock.expect("it is there"));
                let is_same =
                    under.expire_at == off_lock.expire_at && under.value == off_lock.value;
                assert!(is_same, "{kind:?}");
            });
        }
        // Later edits work as usual, and both replicas agree.
        let one = Mutation::edit_one(ValueKind::Set, Edit::member(&b"new"[..]));
        if kind == ValueKind::Set {
            receive(&other, &apply(&ours, b"copy2", &one));
        }
        let sum = |store: &Store| store.tree(VNODE, |tree| tree.root());
        assert_eq!(sum(&ours), sum(&other), "{kind:?}");
        assert_eq!(ours.counts(VNODE).live, other.counts(VNODE).live, "{kind:?}");
    }
}

#[test]
fn off_lock_build_is_discarded_after_concurrent_change() {
    let store = store();
    apply(&store, b"from", &Mutation::create(ValueKind::Set, None, elements(ValueKind::Set)));
    let one = Mutation::edit_one(ValueKind::Set, Edit::member(&b"new"[..]));
    for key in [b"from", b"goal"] {
        let concurrently = || drop(apply(&store, key, &one));
        assert_eq!(build_off_lock(&store, (b"from", b"goal"), None, concurrently), None);
    }
    let held = store.read(VNODE, NOW, |keys| {
        let view = keys.view(b"goal").expect("what came meanwhile");
        view.collection(ValueKind::Set).expect("a set").len()
    });
    assert_eq!(held, 1);
}

#[test]
fn reading_outside_snapshot_marks_it_incomplete() {
    let store = store();
    let keys = [(VNODE, &b"here"[..])];
    let snapshot = store.snapshot(keys.into_iter(), NOW).expect("in memory");
    assert!(snapshot.view(b"here").is_none() && !snapshot.is_incomplete());
    assert!(snapshot.view(b"there").is_none() && snapshot.is_incomplete());
}
