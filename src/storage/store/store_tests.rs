//! The store against what it must be: sums equal a walk, replicas that merge records agree,
//! and both equal a map that knows only Redis's rules.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::BytesMut;
use proptest::prelude::*;

use crate::anti_entropy::tree::Tree;
use crate::base::hash::{Digest, HashSeed};
use crate::base::id::{Actor, Boot, NodeId, VnodeId};
use crate::base::time::{Hlc, UnixMs};
use crate::ring::database::Database;
use crate::value::change::{Amount, Change, Expire};
use crate::value::record;
use crate::value::view::Views;

use super::merging::Merged;
use super::{Keys, Store, VnodeCounts};

const VNODE: VnodeId = VnodeId(1);
const SEED: HashSeed = HashSeed(7);

#[derive(Clone, Debug)]
enum Step {
    Put { key: u8, size: usize, expire: Option<u64> },
    Delete(u8),
    Count(u8, i8),
    Expire(u8, Option<u64>),
    Wait(u64),
}

fn step() -> impl Strategy<Value = Step> {
    let key = 0u8..12;
    prop_oneof![
        4 => (key.clone(), 0usize..700, proptest::option::of(1u64..50))
            .prop_map(|(key, size, expire)| Step::Put { key, size, expire }),
        2 => key.clone().prop_map(Step::Delete),
        2 => (key.clone(), any::<i8>()).prop_map(|(key, by)| Step::Count(key, by)),
        1 => (key, proptest::option::of(1u64..50)).prop_map(|(key, at)| Step::Expire(key, at)),
        1 => (1u64..30).prop_map(Step::Wait),
    ]
}

/// What Redis would hold: the string and its end.
type Model = BTreeMap<Vec<u8>, (Vec<u8>, Option<u64>)>;

fn seen(model: &Model, key: &[u8], now: u64) -> Option<Vec<u8>> {
    model.get(key).filter(|(_, end)| end.is_none_or(|end| end > now)).map(|(v, _)| v.clone())
}

/// Keys lie in three databases.
fn name(key: &u8) -> Vec<u8> {
    Database(key % 3).stored(format!("key:{key}").as_bytes()).to_vec()
}

fn change_of(step: &Step, now: u64, model: &mut Model) -> Option<(Vec<u8>, Change<'static>)> {
    Some(match step {
        Step::Put { key, size, expire } => {
            let value: Vec<u8> = (0..*size).map(|i| (i / 7) as u8 ^ key).collect();
            let end = expire.map(|after| now + after);
            model.insert(name(key), (value.clone(), end));
            let expire = end.map_or(Expire::Clear, |end| Expire::At(UnixMs(end)));
            (name(key), Change::Put { value: Cow::Owned(value), expire })
        }
        Step::Delete(key) => {
            seen(model, &name(key), now)?;
            model.remove(&name(key));
            (name(key), Change::Delete)
        }
        Step::Count(key, by) => {
            let before = seen(model, &name(key), now);
            let number: i64 = match &before {
                None => 0,
                Some(text) => std::str::from_utf8(text).ok()?.parse().ok()?,
            };
            let end = before.and_then(|_| model.get(&name(key))).and_then(|(_, end)| *end);
            let text = (number + i64::from(*by)).to_string().into_bytes();
            model.insert(name(key), (text, end));
            (name(key), Change::Increment(Amount::Int(i128::from(*by))))
        }
        Step::Expire(key, after) => {
            seen(model, &name(key), now)?;
            let end = after.map(|after| now + after);
            model.get_mut(&name(key))?.1 = end;
            (name(key), Change::Expire(end.map(UnixMs)))
        }
        Step::Wait(_) => return None,
    })
}

fn write(store: &Store, key: &[u8], change: &Change<'_>, now: u64) {
    let actor = Actor::new(NodeId(9), Boot(1));
    store.write(VNODE, UnixMs(now), |keys| {
        keys.apply_blind(key, change, actor, &mut BytesMut::new()).unwrap();
    });
}

fn forget(store: &Store, key: &[u8], state: Digest) -> bool {
    let actor = Actor::new(NodeId(9), Boot(1));
    store.write(VNODE, UnixMs(5), |keys| keys.forget(key, state, actor))
}

#[test]
fn what_has_changed_since_is_not_forgotten() {
    let store = Store::new(2, SEED);
    let add = Change::Increment(Amount::Int(1));
    let state = |key: &[u8]| store.read(VNODE, UnixMs(9), |keys| keys.state_digest(key));
    for key in [&b"key"[..], b""] {
        write(&store, key, &add, 1);
        let first = state(key);
        write(&store, key, &add, 2);
        assert!(!forget(&store, key, first), "it has changed");
        assert!(forget(&store, key, state(key)));
        assert!(!forget(&store, key, Digest::NONE), "it is not there");
        assert_eq!(store.counts(VNODE), VnodeCounts::default());
        check_sums(&store);
    }
}

#[test]
fn a_stand_in_writes_as_a_replica_until_it_has_forgotten() {
    let store = Store::new(2, SEED);
    let context = |key: &[u8]| {
        let entry = store.read(VNODE, UnixMs(9), |keys| keys.entry(key));
        entry.map(|entry| entry.context().to_string())
    };
    let add = Change::Increment(Amount::Int(1));
    (1..3).for_each(|now| write(&store, b"a", &add, now));
    assert_eq!(context(b"a").as_deref(), Some("D([n9,2])"));
    let state = store.read(VNODE, UnixMs(9), |keys| keys.state_digest(b"a"));
    assert!(forget(&store, b"a", state));
    (3..5).for_each(|now| write(&store, b"a", &add, now));
    assert_eq!(context(b"a").as_deref(), Some("D()+[n9,1]+[n9,2]"));
    let put = Change::Put { value: Cow::Borrowed(b"7"), expire: Expire::Clear };
    write(&store, b"a", &put, 5);
    assert_eq!(context(b"a").as_deref(), Some("D([n9,3])"));
}

/// The sums that the store keeps, worked out by a walk.
fn check_sums(store: &Store) {
    let mut tree = Tree::new();
    let (mut live, mut held) = (0, 0);
    let mut databases = BTreeMap::from([(Database::FIRST, Keys::default())]);
    store.read(VNODE, UnixMs(0), |keys| {
        keys.records(
            |_| true,
            |key, _| {
                let hash = SEED.key(key);
                let entry = keys.entry(key).unwrap();
                tree.add(hash, entry.digest(SEED, hash));
                if let Some(view) = entry.view(UnixMs(0)) {
                    live += 1;
                    let keys = databases.entry(Database::of(key)).or_default();
                    keys.live += 1;
                    keys.expiring += usize::from(view.expire_at.is_some());
                }
                held += 1;
            },
        );
    });
    let counts = store.counts(VNODE);
    assert_eq!((counts.live, counts.held), (live, held));
    assert_eq!(store.databases(VNODE).into_iter().collect::<BTreeMap<_, _>>(), databases);
    store.tree(VNODE, |kept| assert_eq!(kept.buckets(), tree.buckets()));
}

fn check_views(store: &Store, model: &Model, now: u64) {
    store.read(VNODE, UnixMs(now), |keys| {
        for key in 0..12u8 {
            let name = name(&key);
            let view = keys.view(&name);
            let shown = view.map(|view| view.string().unwrap().into_owned());
            assert_eq!(shown, seen(model, &name, now), "key:{key}");
        }
    });
}

fn play(steps: &[Step], sole: bool) {
    let store = Store::new(2, SEED);
    store.set_sole(VNODE, sole);
    let replica = Store::new(2, SEED);
    let actor = Actor::new(NodeId(1), Boot(1));
    let (mut model, mut now, mut records) = (Model::new(), 1_000, Vec::new());
    for step in steps {
        if let Step::Wait(ms) = step {
            now += ms;
        }
        if let Some((key, change)) = change_of(step, now, &mut model) {
            let mut out = BytesMut::new();
            store.write(VNODE, UnixMs(now), |keys| {
                keys.apply(&key, &change, actor, &mut out).unwrap();
            });
            records.push(out);
        }
        check_views(&store, &model, now);
    }
    check_sums(&store);
    if sole {
        let alive = model.len();
        let held = store.counts(VNODE).held;
        assert_eq!(held, alive, "a sole replica keeps no tombstones");
        return;
    }
    // The records are the state: replayed elsewhere in another order, and twice, they give it.
    for bytes in records.iter().rev().chain(&records) {
        let (key, record) = record::decode(bytes).unwrap();
        replica.write(VNODE, UnixMs(now), |keys| {
            assert_eq!(keys.merge(key, &record, bytes), Merged::Done);
        });
    }
    check_views(&replica, &model, now);
    check_sums(&replica);
    let root = |store: &Store| store.tree(VNODE, Tree::root);
    assert_eq!(root(&replica), root(&store));
    assert_eq!(replica.hlc(VNODE), store.hlc(VNODE));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]
    #[test]
    fn a_store_is_redis_and_its_records_are_its_state(
        steps in proptest::collection::vec(step(), 0..60),
    ) {
        play(&steps, false);
        play(&steps, true);
    }

    /// Scans of any cut of the positions give every key once.
    #[test]
    fn scans_of_any_cut_give_every_key_once(
        count in 0usize..300,
        mut cuts in proptest::collection::vec(0u32..1 << 16, 0..8),
    ) {
        let store = Store::new(2, SEED);
        let mut out = BytesMut::new();
        let put = Change::Put { value: Cow::Borrowed(b"v"), expire: Expire::Clear };
        store.write(VNODE, UnixMs(1), |keys| {
            for key in 0..count {
                let key = format!("k{key}");
                keys.apply(key.as_bytes(), &put, Actor(1), &mut out).unwrap();
            }
        });
        cuts.extend([0, 1 << 16]);
        cuts.sort_unstable();
        let mut found = Vec::new();
        for range in cuts.windows(2) {
            store.read(VNODE, UnixMs(2), |keys| {
                keys.scan(range[0]..range[1], |key, _| found.push(key.to_vec()));
            });
        }
        found.sort();
        let distinct = found.len();
        found.dedup();
        prop_assert_eq!((found.len(), distinct), (count, count));
    }
}

/// After a promise a clock may go back: what had ended by then is gone for whoever looks.
#[test]
fn what_has_ended_by_a_promise_stays_so() {
    let (store, key, back) = (Store::new(4, SEED), b"key", UnixMs(1_500));
    let (vnode, actor) = (store.vnode_of(key), Actor::new(NodeId(1), Boot(1)));
    let ending = Change::Put { value: Cow::Borrowed(b"v"), expire: Expire::At(UnixMs(2_000)) };
    store.write(vnode, UnixMs(1_000), |keys| {
        keys.apply(key, &ending, actor, &mut BytesMut::new()).expect("it is small");
    });
    assert!(store.unit(&[vnode], back, |unit| unit.view(key).is_some()));
    store.write_above(Hlc::at(UnixMs(3_000)));
    assert!(store.read(vnode, back, |keys| keys.view(key).is_none()));
    assert!(store.write(vnode, back, |keys| keys.view(key).is_none()));
    assert!(store.unit(&[vnode], back, |unit| unit.view(key).is_none()));
}

/// A node whose disk was replaced has again what somebody holds who stands on a floor, and stands there, too.
#[test]
fn a_restored_vnode_refuses_what_was_removed_before_it_was_lost() {
    let (old, now) = (UnixMs(1_000), UnixMs(9_000));
    let actor = Actor::new(NodeId(2), Boot(1));
    let (there, here) = (Store::new(4, HashSeed(7)), Store::new(4, HashSeed(7)));
    let mut bytes = BytesMut::new();
    let put = Change::Put { value: b"old".into(), expire: Expire::Clear };
    there.write(VNODE, old, |keys| keys.apply(b"key", &put, actor, &mut bytes)).expect("room");
    let (key, record) = record::decode(&bytes).expect("a record");
    let merge = |told| here.write(VNODE, now, |keys| keys.merge_told(key, &record, &bytes, told));
    let floor = Hlc::at(UnixMs(5_000));
    here.write(VNODE, now, |keys| keys.regain_floor(floor));
    assert_eq!(
        (merge(Hlc::ZERO), here.counts(VNODE).held),
        (Merged::Done, 0),
        "it was removed since"
    );
    assert_eq!(here.floor_of(VNODE), floor, "it tells others the same");
    assert_eq!(
        (merge(floor), here.counts(VNODE).held),
        (Merged::News, 1),
        "who stands there knows"
    );
}

/// A clock that was ahead has written before, so a short time to live is over when it begins.
#[test]
fn what_had_ended_before_it_was_written_goes_by_the_floor() {
    let store = Store::new(4, HashSeed(7));
    let (actor, mut out) = (Actor::new(NodeId(1), Boot(1)), BytesMut::new());
    let (now, ahead) = (UnixMs(1_000), UnixMs(2_000));
    store.write(VNODE, now, |keys| {
        keys.raise_floor(Hlc::at(ahead));
        let expire = Expire::At(UnixMs(now.0 + 100));
        let put = Change::Put { value: b"short".into(), expire };
        keys.apply(b"key", &put, actor, &mut out).expect("room");
    });
    let due = UnixMs(now.0 + 200);
    let dropped = store.write(VNODE, due, |keys| {
        assert!(keys.take_ended(due, 10).is_empty(), "the floor takes it");
        keys.raise_floor(Hlc::at(UnixMs(4_000)));
        keys.drop_ended().0
    });
    assert_eq!((dropped, store.counts(VNODE).held), (1, 0));
}

/// The clock of who wrote was behind: a value still lived by it, although its end lies before the next write.
#[test]
fn a_value_that_ended_beside_an_increment_goes_with_the_floor() {
    let store = Store::new(4, HashSeed(7));
    let (actor, mut out) = (Actor::new(NodeId(1), Boot(1)), BytesMut::new());
    let (now, ahead) = (UnixMs(1_000), UnixMs(2_000));
    store.write(VNODE, now, |keys| {
        keys.raise_floor(Hlc::at(ahead));
        let expire = Expire::At(UnixMs(now.0 + 100));
        let changes =
            [Change::Put { value: b"5".into(), expire }, Change::Increment(Amount::Int(1))];
        changes.iter().for_each(|change| {
            keys.apply(b"key", change, actor, &mut out).expect("room");
        });
    });
    let due = UnixMs(now.0 + 200);
    let look = |floor| {
        store.write(VNODE, due, |keys| {
            keys.raise_floor(Hlc::at(floor));
            let ended = keys.take_ended(due, 10);
            ended.iter().for_each(|key| keys.put_off(key, due));
            ended.len()
        })
    };
    assert_eq!(look(ahead), 1, "its coordinator may delete it");
    assert_eq!(look(UnixMs(4_000)), 0, "who hears of it now drops the value");
    assert_eq!(store.counts(VNODE).live, 0);
}

/// Keys spread evenly: else every node would move all of them at once.
#[test]
fn vnodes_grow_their_tables_one_after_the_other() {
    let (store, actor) = (Store::new(64, SEED), Actor::new(NodeId(1), Boot(1)));
    let mut out = BytesMut::new();
    for vnode in (0..64).map(VnodeId) {
        store.write(vnode, UnixMs(1), |keys| {
            for key in 0..3_360u32 {
                let put = Change::Put { value: Cow::Borrowed(b"v"), expire: Expire::Clear };
                keys.apply(&key.to_le_bytes(), &put, actor, &mut out).unwrap();
                out.clear();
            }
        });
        let all = (0..3_360u32).all(|key| {
            store.read(vnode, UnixMs(1), |keys| keys.view(&key.to_le_bytes()).is_some())
        });
        assert!(all, "no key is lost");
    }
    let buckets = (0..64).map(|vnode| store.table_to_read(VnodeId(vnode)).table().buckets());
    let grown = buckets.filter(|&buckets| buckets > 4_096).count();
    assert!((16..48).contains(&grown), "{grown} of 64 have grown");
}
