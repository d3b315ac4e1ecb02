//! Model tests of the store: its counters match a full scan, replicas that merge its records
//! converge, and both match a map that implements only Redis's rules.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::BytesMut;
use proptest::prelude::*;

use kvorum_anti_entropy::merkle::MerkleTree;
use kvorum_base::hash::{Digest, HashSeed};
use kvorum_base::id::{Actor, Boot, NodeId, VnodeId};
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_causality::watermark::Watermark;
use kvorum_ring::database::Database;
use kvorum_value::mutation::{Amount, Edit, Expire, Mutation};
use kvorum_value::record;
use kvorum_value::view::{KeyReader, ValueKind};

use crate::store::key_counts::KeyCounts;
use crate::store::merge::MergeOutcome;
use crate::store::vnode_write::VnodeWrite;
use crate::store::{Store, VnodeCounts};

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

/// What Redis would store: the string and its expiry.
type Model = BTreeMap<Vec<u8>, (Vec<u8>, Option<u64>)>;

fn visible_value(model: &Model, key: &[u8], now: u64) -> Option<Vec<u8>> {
    model.get(key).filter(|(_, end)| end.is_none_or(|end| end > now)).map(|(v, _)| v.clone())
}

/// Keys are spread over three databases.
fn name(key: &u8) -> Vec<u8> {
    Database(key % 3).stored(format!("key:{key}").as_bytes()).to_vec()
}

fn change_of(step: &Step, now: u64, model: &mut Model) -> Option<(Vec<u8>, Mutation<'static>)> {
    Some(match step {
        Step::Put { key, size, expire } => {
            let value: Vec<u8> = (0..*size).map(|i| (i / 7) as u8 ^ key).collect();
            let end = expire.map(|after| now + after);
            model.insert(name(key), (value.clone(), end));
            let expire = end.map_or(Expire::Clear, |end| Expire::At(UnixMs(end)));
            (name(key), Mutation::Put { value: Cow::Owned(value), expire })
        }
        Step::Delete(key) => {
            visible_value(model, &name(key), now)?;
            model.remove(&name(key));
            (name(key), Mutation::Delete)
        }
        Step::Count(key, by) => {
            let before = visible_value(model, &name(key), now);
            let number: i64 = match &before {
                None => 0,
                Some(text) => std::str::from_utf8(text).ok()?.parse().ok()?,
            };
            let end = before.and_then(|_| model.get(&name(key))).and_then(|(_, end)| *end);
            let text = (number + i64::from(*by)).to_string().into_bytes();
            model.insert(name(key), (text, end));
            (name(key), Mutation::Increment(Amount::Int(i128::from(*by))))
        }
        Step::Expire(key, after) => {
            visible_value(model, &name(key), now)?;
            let end = after.map(|after| now + after);
            model.get_mut(&name(key))?.1 = end;
            (name(key), Mutation::Expire(end.map(UnixMs)))
        }
        Step::Wait(_) => return None,
    })
}

fn write(store: &Store, key: &[u8], change: &Mutation<'_>, now: u64) {
    let actor = Actor::new(NodeId(9), Boot(1));
    store.write(VNODE, UnixMs(now), |keys| {
        keys.apply_blind(key, change, actor, &mut BytesMut::new()).unwrap();
    });
}

fn forget(store: &Store, key: &[u8], state: Digest) -> bool {
    let actor = Actor::new(NodeId(9), Boot(1));
    store.write(VNODE, UnixMs(5), |keys| keys.drop_handed_off(key, state, actor))
}

#[test]
fn changed_hint_is_not_dropped() {
    let store = Store::new(2, SEED);
    let add = Mutation::Increment(Amount::Int(1));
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
fn fallback_writes_like_replica_until_it_drops_a_hint() {
    let store = Store::new(2, SEED);
    let context = |key: &[u8]| {
        let entry = store.read(VNODE, UnixMs(9), |keys| keys.entry(key));
        entry.map(|entry| entry.context().to_string())
    };
    let add = Mutation::Increment(Amount::Int(1));
    (1..3).for_each(|now| write(&store, b"a", &add, now));
    assert_eq!(context(b"a").as_deref(), Some("D([n9,2])"));
    let state = store.read(VNODE, UnixMs(9), |keys| keys.state_digest(b"a"));
    assert!(forget(&store, b"a", state));
    (3..5).for_each(|now| write(&store, b"a", &add, now));
    assert_eq!(context(b"a").as_deref(), Some("D()+[n9,1]+[n9,2]"));
    let put = Mutation::Put { value: Cow::Borrowed(b"7"), expire: Expire::Clear };
    write(&store, b"a", &put, 5);
    assert_eq!(context(b"a").as_deref(), Some("D([n9,3])"));
}

/// Batches of several connections reach a replica in any order. If a small entry forgot that order,
/// each further write of a busy key would add a single dot, and cost more than the last.
#[test]
fn reordered_writes_of_a_small_entry_leave_no_single_dots() {
    let edit = Edit::Add { name: Cow::Borrowed(b"f"), amount: Amount::Int(1) };
    for change in [Mutation::Increment(Amount::Int(1)), Mutation::edit_one(ValueKind::Hash, edit)] {
        let (author, replica) = (Store::new(2, SEED), Store::new(2, SEED));
        let mut records = vec![BytesMut::new(); 1_000];
        for record in &mut records {
            let apply = |keys: &mut VnodeWrite<'_>| keys.apply(b"k", &change, Actor(1), record);
            author.write(VNODE, UnixMs(1), apply).unwrap();
        }
        records[1..600].reverse();
        for bytes in &records {
            let (key, record) = record::decode_with_seed(bytes, SEED).unwrap();
            let _ = replica.write(VNODE, UnixMs(1), |keys| keys.merge(key, &record, bytes));
            check_sums(&replica);
        }
        let entry = |store: &Store| store.read(VNODE, UnixMs(1), |keys| keys.entry(b"k")).unwrap();
        assert_eq!(entry(&replica).context(), entry(&author).context());
        assert!(!entry(&replica).is_large());
    }
}

#[test]
fn hashes_with_expiring_fields_are_counted_through_every_change() {
    let (store, mut rng, mut count_max) = (Store::new(2, SEED), fastrand::Rng::with_seed(1), 0);
    let set = |field: u8, expire_at| Edit::Set {
        name: vec![field].into(),
        value: b"v".into(),
        expire_at,
    };
    for now in 1..1_000 {
        let (key, field) = (name(&rng.u8(..6)), rng.u8(..3));
        let exists = store.read(VNODE, UnixMs(now), |keys| keys.view(&key).is_some());
        let edit = |edit| Mutation::edit_one(ValueKind::Hash, edit);
        let change = match rng.u8(..8) {
            0 if exists => Mutation::Delete,
            1 if exists => Mutation::Expire(Some(UnixMs(now + 20))),
            2 if exists => edit(Edit::Remove { name: vec![field].into() }),
            3 => Mutation::edit(ValueKind::Hash, (3..=255).map(|field| set(field, None))),
            4 | 5 => edit(set(field, Some(UnixMs(now + rng.u64(1..40))))),
            _ => edit(set(field, None)),
        };
        write(&store, &key, &change, now);
        check_sums(&store);
        let counts = store.databases(VNODE).into_iter().map(|(_, keys)| keys.with_expiring_fields);
        count_max = count_max.max(counts.sum());
    }
    assert!(count_max > 3, "{count_max}");
}

/// Checks the store's counters and Merkle tree against a full scan.
fn check_sums(store: &Store) {
    let mut tree = MerkleTree::new();
    let (mut live, mut held) = (0, 0);
    let mut databases = BTreeMap::from([(Database::FIRST, KeyCounts::default())]);
    store.read(VNODE, UnixMs(0), |keys| {
        keys.records(
            |_| true,
            |key, _| {
                let hash = SEED.hash_key(key);
                let entry = keys.entry(key).unwrap();
                tree.add(hash, entry.digest(SEED, hash));
                if let Some(view) = entry.view(UnixMs(0)) {
                    live += 1;
                    let keys = databases.entry(Database::of(key)).or_default();
                    keys.live += 1;
                    keys.expiring += usize::from(view.expire_at.is_some());
                    keys.with_expiring_fields += usize::from(entry.first_field_expiry().is_some());
                }
                held += 1;
            },
        );
    });
    let counts = store.counts(VNODE);
    assert_eq!((counts.live, counts.key_count), (live, held));
    assert_eq!(store.databases(VNODE).into_iter().collect::<BTreeMap<_, _>>(), databases);
    store.tree(VNODE, |kept| assert_eq!(kept.buckets(), tree.buckets()));
}

fn check_views(store: &Store, model: &Model, now: u64) {
    store.read(VNODE, UnixMs(now), |keys| {
        for key in 0..12u8 {
            let name = name(&key);
            let view = keys.view(&name);
            let shown = view.map(|view| view.string().unwrap().into_owned());
            assert_eq!(shown, visible_value(model, &name, now), "key:{key}");
        }
    });
}

fn play(steps: &[Step], is_only_replica: bool) {
    let store = Store::new(2, SEED);
    store.set_only_replica(VNODE, is_only_replica);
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
    if is_only_replica {
        let alive = model.len();
        let held = store.counts(VNODE).key_count;
        assert_eq!(held, alive, "an only replica keeps no tombstones");
        return;
    }
    // The records determine the state: merging them elsewhere, reordered and twice, reproduces it.
    for bytes in records.iter().rev().chain(&records) {
        let (key, record) = record::decode(bytes).unwrap();
        replica.write(VNODE, UnixMs(now), |keys| {
            assert_eq!(keys.merge(key, &record, bytes), MergeOutcome::Done);
        });
    }
    check_views(&replica, &model, now);
    check_sums(&replica);
    let root = |store: &Store| store.tree(VNODE, MerkleTree::root);
    assert_eq!(root(&replica), root(&store));
    // No record has the timestamp that a PERSIST leaves unused.
    let unused = u64::from(steps.iter().any(|step| matches!(step, Step::Expire(_, None))));
    assert!((0..=unused).contains(&(store.hlc(VNODE).0 - replica.hlc(VNODE).0)));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]
    #[test]
    fn store_matches_redis_model_and_records_rebuild_it(
        steps in proptest::collection::vec(step(), 0..60),
    ) {
        play(&steps, false);
        play(&steps, true);
    }

    /// Scanning any partition of the cursor space returns every key once.
    #[test]
    fn partitioned_scan_returns_every_key_once(
        count in 0usize..300,
        mut cuts in proptest::collection::vec(0u32..1 << 16, 0..8),
    ) {
        let store = Store::new(2, SEED);
        let mut out = BytesMut::new();
        let put = Mutation::Put { value: Cow::Borrowed(b"v"), expire: Expire::Clear };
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

/// The clock may go back after a promise, but keys that had expired by then stay expired for all
/// readers.
#[test]
fn key_expired_by_promise_stays_expired_when_clock_goes_back() {
    let (store, key, back) = (Store::new(4, SEED), b"key", UnixMs(1_500));
    let (vnode, actor) = (store.vnode_of(key), Actor::new(NodeId(1), Boot(1)));
    let expiring = Mutation::Put { value: Cow::Borrowed(b"v"), expire: Expire::At(UnixMs(2_000)) };
    store.write(vnode, UnixMs(1_000), |keys| {
        keys.apply(key, &expiring, actor, &mut BytesMut::new()).expect("it is small");
    });
    assert!(store.txn(&[vnode], back, |txn| txn.view(key).is_some()));
    store.promise_writes_above(Hlc::at(UnixMs(3_000)));
    assert!(store.read(vnode, back, |keys| keys.view(key).is_none()));
    assert!(store.write(vnode, back, |keys| keys.view(key).is_none()));
    assert!(store.txn(&[vnode], back, |txn| txn.view(key).is_none()));
}

/// A node whose disk was replaced is restored from a replica, and adopts that replica's GC
/// watermark.
#[test]
fn restored_vnode_rejects_writes_below_watermark() {
    let (old, now) = (UnixMs(1_000), UnixMs(9_000));
    let actor = Actor::new(NodeId(2), Boot(1));
    let (there, here) = (Store::new(4, HashSeed(7)), Store::new(4, HashSeed(7)));
    let mut bytes = BytesMut::new();
    let put = Mutation::Put { value: b"old".into(), expire: Expire::Clear };
    there.write(VNODE, old, |keys| keys.apply(b"key", &put, actor, &mut bytes)).expect("room");
    let (key, record) = record::decode(&bytes).expect("a record");
    let merge = |sender_watermark: Hlc| {
        here.write(VNODE, now, |keys| {
            keys.merge_with_watermark(key, &record, &bytes, &sender_watermark.into())
        })
    };
    let watermark = Hlc::at(UnixMs(5_000));
    here.write(VNODE, now, |keys| keys.restore_watermark(watermark));
    assert_eq!(
        (merge(Hlc::ZERO), here.counts(VNODE).key_count),
        (MergeOutcome::Done, 0),
        "it was removed since"
    );
    assert_eq!(here.watermark(VNODE).common(), watermark, "it reports the same watermark");
    assert_eq!(
        (merge(watermark), here.counts(VNODE).key_count),
        (MergeOutcome::Changed, 1),
        "a sender with the same watermark is trusted"
    );
}

/// An earlier write came from a clock that was ahead, so a short TTL has already expired when it is
/// set.
#[test]
fn key_expired_before_its_write_is_dropped_by_watermark() {
    let store = Store::new(4, HashSeed(7));
    let (actor, mut out) = (Actor::new(NodeId(1), Boot(1)), BytesMut::new());
    let (now, ahead) = (UnixMs(1_000), UnixMs(2_000));
    store.write(VNODE, now, |keys| {
        keys.raise_watermark(Hlc::at(ahead));
        let expire = Expire::At(UnixMs(now.0 + 100));
        let put = Mutation::Put { value: b"short".into(), expire };
        keys.apply(b"key", &put, actor, &mut out).expect("room");
    });
    let due = UnixMs(now.0 + 200);
    let dropped = store.write(VNODE, due, |keys| {
        assert!(keys.take_expired(due, 10).is_empty(), "the watermark drops it");
        keys.raise_watermark(Hlc::at(UnixMs(4_000)));
        keys.drop_expired().0
    });
    assert_eq!((dropped, store.counts(VNODE).key_count), (1, 0));
}

/// The writer's clock was behind: it still saw the value as live, although its expiry precedes the
/// next write.
#[test]
fn expired_value_with_later_increment_is_dropped_by_watermark() {
    let store = Store::new(4, HashSeed(7));
    let (actor, mut out) = (Actor::new(NodeId(1), Boot(1)), BytesMut::new());
    let (now, ahead) = (UnixMs(1_000), UnixMs(2_000));
    store.write(VNODE, now, |keys| {
        keys.raise_watermark(Hlc::at(ahead));
        let expire = Expire::At(UnixMs(now.0 + 100));
        let changes =
            [Mutation::Put { value: b"5".into(), expire }, Mutation::Increment(Amount::Int(1))];
        changes.iter().for_each(|change| {
            keys.apply(b"key", change, actor, &mut out).expect("room");
        });
    });
    let due = UnixMs(now.0 + 200);
    let look = |watermark| {
        store.write(VNODE, due, |keys| {
            keys.raise_watermark(Hlc::at(watermark));
            let expired = keys.take_expired(due, 10);
            expired.iter().for_each(|key| keys.defer_expiry(key, due));
            expired.len()
        })
    };
    assert_eq!(look(ahead), 1, "its coordinator may delete it");
    assert_eq!(look(UnixMs(4_000)), 0, "a replica that receives it now drops the value");
    assert_eq!(store.counts(VNODE).live, 0);
}

/// Keys spread evenly, so without staggering every node would rehash all of them at once.
#[test]
fn vnodes_stagger_table_growth() {
    let (store, actor) = (Store::new(64, SEED), Actor::new(NodeId(1), Boot(1)));
    let mut out = BytesMut::new();
    for vnode in (0..64).map(VnodeId) {
        store.write(vnode, UnixMs(1), |keys| {
            for key in 0..3_360u32 {
                let put = Mutation::Put { value: Cow::Borrowed(b"v"), expire: Expire::Clear };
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

#[test]
fn author_watermark_purges_only_the_tombstones_that_it_covers() {
    let [here, away] = [1, 2].map(|node| Actor::new(NodeId(node), Boot(1)));
    let (store, now) = (Store::new(4, HashSeed(7)), UnixMs(1_000));
    let apply = |key: &[u8], mutation: &Mutation<'_>, actor| {
        let mut bytes = BytesMut::new();
        store.write(VNODE, now, |keys| keys.apply(key, mutation, actor, &mut bytes)).expect("room");
        bytes
    };
    let purge = |actor| {
        let watermark = Watermark::new(Hlc::ZERO, [Dot::new(store.hlc(VNODE), actor)]);
        store.write(VNODE, now, |keys| {
            keys.raise_watermark(watermark);
            keys.purge_tombstones().0
        })
    };
    let put = Mutation::Put { value: b"v".into(), expire: Expire::Clear };
    apply(b"theirs", &put, away);
    let stale = apply(b"ours", &put, here);
    for _ in 0..3 {
        for key in [&b"ours"[..], b"theirs"] {
            apply(key, &put, here);
            apply(key, &Mutation::Delete, here);
        }
        assert_eq!((purge(here), store.gc_backlog(VNODE)), (1, 1));
    }
    let (key, record) = record::decode(&stale).expect("a record");
    let sender = store.watermark(VNODE);
    let merged =
        store.write(VNODE, now, |keys| keys.merge_with_watermark(key, &record, &stale, &sender));
    assert_eq!(merged, MergeOutcome::Done);
    assert_eq!((purge(away), store.counts(VNODE).key_count), (1, 0));
}

#[test]
fn purge_under_author_watermarks_ends_although_a_large_key_keeps_its_history() {
    let (store, other) = (Store::new(4, HashSeed(7)), Store::new(4, HashSeed(7)));
    let (actors, now) = ([1, 2].map(|node| Actor::new(NodeId(node), Boot(1))), UnixMs(1_000));
    let members: Vec<_> = (0..5_000u32).map(u32::to_le_bytes).collect();
    let add = Mutation::edit(ValueKind::Set, members.iter().map(Edit::member));
    let mut bytes = BytesMut::new();
    for (replica, actor) in [&store, &other].into_iter().zip(actors) {
        bytes.clear();
        replica
            .write(VNODE, now, |keys| keys.apply(b"set", &add, actor, &mut bytes))
            .expect("room");
    }
    let (key, record) = record::decode(&bytes).expect("a record");
    assert_eq!(
        store.write(VNODE, now, |keys| keys.merge(key, &record, &bytes)),
        MergeOutcome::Done
    );
    let watermark =
        Watermark::new(Hlc::ZERO, actors.map(|actor| Dot::new(store.hlc(VNODE), actor)));
    store.write(VNODE, now, |keys| {
        keys.raise_watermark(watermark);
        assert_eq!(keys.purge_tombstones(), (0, false));
    });
    assert!(store.has_purge_due(VNODE), "the key is listed again");
}
