//! A copy that only a listener feeds equals the store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::BytesMut;
use fastrand::Rng;
use kvorum_runtime::lock::Mutex;

use kvorum_base::hash::Digest;
use kvorum_base::id::{Actor, VnodeId};
use kvorum_base::time::UnixMs;
use kvorum_ring::database::Database;
use kvorum_value::mutation::{Expire, Mutation};
use kvorum_value::record;
use kvorum_value::view::KeyReader;

use super::undo_log::{VNODES, change, open};
use crate::compaction::tests::compaction::{ACTOR, NOW, SEED};
use crate::log::tests::sim_disk::SimDisk;
use crate::store::Store;
use crate::store::change_listener::{ChangeListener, ChangedKeys};

#[derive(Debug, Default)]
struct Feed(Mutex<Vec<(VnodeId, ChangedKeys)>>);

impl ChangeListener for Feed {
    fn wants(&self, _: &[u8]) -> bool {
        true
    }

    fn on_changes(&self, vnode: VnodeId, changes: ChangedKeys) {
        self.0.lock().push((vnode, changes));
    }

    fn is_active(&self) -> bool {
        true
    }
}

/// The states of the visible keys.
type Copy = BTreeMap<(VnodeId, Vec<u8>), Digest>;

fn read_again(copy: &mut Copy, store: &Store, vnode: VnodeId, key: Vec<u8>, now: UnixMs) {
    let digest = store.read(vnode, now, |keys| keys.view(&key).map(|_| keys.state_digest(&key)));
    match digest {
        Some(digest) => copy.insert((vnode, key), digest),
        None => copy.remove(&(vnode, key)),
    };
}

fn read_all(store: &Store, now: UnixMs) -> Copy {
    let mut copy = Copy::new();
    for vnode in VNODES {
        let keys = store.read(vnode, now, |keys| keys.live_keys(&|_| true));
        keys.into_iter().for_each(|key| read_again(&mut copy, store, vnode, key, now));
    }
    copy
}

/// Changes some keys in one of the ways that a node does, and names it.
pub(super) fn step(
    store: &Store,
    peer: &Store,
    count: usize,
    now: UnixMs,
    rng: &mut Rng,
) -> &'static str {
    let (vnode, out) = (VNODES[rng.usize(..2)], &mut BytesMut::new());
    let key = &format!("plain:{}", rng.usize(..count)).into_bytes();
    let expire = [Expire::Clear, Expire::At(UnixMs(now.0 + rng.u64(1..9_000)))][rng.usize(..2)];
    let put = Mutation::Put { value: vec![rng.u8(..); 300].into(), expire };
    match rng.u8(..40) {
        0 => {
            let scope = [None, Some(Database(1))][rng.usize(..2)];
            store.write(VNODES[0], now, |keys| keys.clear_database(scope, ACTOR, out));
            "flush with a marker"
        }
        1..8 => {
            peer.write(VNODES[0], now, |keys| keys.apply(key, &put, Actor(2 << 16), out)).unwrap();
            let (_, sent) = record::decode_with_seed(out, SEED).unwrap();
            let _ = store.write(VNODES[0], now, |keys| {
                keys.load_locked(key).unwrap();
                keys.merge(key, &sent, out)
            });
            "merge"
        }
        8..16 => store.write(vnode, now, |keys| {
            keys.load_locked(key).unwrap();
            if rng.bool() && keys.put_plain(key, &[rng.u8(..); 300], ACTOR, out) {
                return "fast path";
            }
            keys.apply(key, &put, ACTOR, out).unwrap();
            "TTL"
        }),
        16..18 => {
            store.write(vnode, now, |keys| keys.raise_watermark(keys.vnode.hlc));
            store.write(vnode, now, |keys| (keys.drop_expired(), keys.purge_tombstones()));
            "watermark"
        }
        nth => store.txn(&VNODES, now, |txn| {
            txn.enable_undo();
            (0..8).for_each(|_| _ = change(txn, count, rng));
            if nth % 4 > 0 {
                return "transaction";
            }
            txn.undo();
            "undo"
        }),
    }
}

#[test]
fn copy_fed_only_by_the_observer_equals_the_store() {
    let (mut kinds, mut expired, mut spilled) = (BTreeSet::new(), 0, 0);
    for seed in 0..18 {
        let (count, budget) = [(12, 0), (40, 4 << 10), (600, 16 << 10)][seed as usize % 3];
        let (rng, mut fixture) = (&mut Rng::with_seed(seed), open(&SimDisk::default(), budget));
        let (store, peer) = (&fixture.store.clone(), open(&SimDisk::default(), 0).store);
        let (feed, mut copy) = (Arc::new(Feed::default()), Copy::new());
        store.set_single_node(seed % 2 == 0);
        VNODES.into_iter().for_each(|vnode| store.subscribe(vnode, feed.clone()));
        for round in 0..150 {
            let now = UnixMs(NOW.0 + round * 2_048);
            let kind = step(store, &peer, count, now, rng);
            kinds.insert(kind);
            for vnode in VNODES {
                let before = feed.0.lock().len();
                while store.has_expiry_due(vnode, now) {
                    store.write(vnode, now, |keys| {
                        let later = UnixMs(now.0 + 2_000);
                        keys.take_expired(now, 64)
                            .iter()
                            .for_each(|it| keys.defer_expiry(it, later));
                    });
                }
                expired += feed.0.lock().len() - before;
            }
            for (vnode, changes) in std::mem::take(&mut *feed.0.lock()) {
                copy.retain(|(of, _), _| *of != vnode || !changes.is_cleared);
                changes.into_names().for_each(|key| read_again(&mut copy, store, vnode, key, now));
            }
            assert!(copy == read_all(store, now), "seed {seed}, round {round}: {kind}");
            fixture.log.sync_lane(0).unwrap();
            // The first pass only clears what the reads have marked.
            for _ in 0..2 {
                store.update_growth_reserve(now);
                store.spill_if_needed(now);
            }
            if round % 50 == 49 {
                fixture.shared.request();
                fixture.run();
            }
            assert!(feed.0.lock().is_empty(), "spilling and compaction are no changes");
        }
        spilled += store.spilled_count();
    }
    assert!(kinds.len() == 7 && expired > 0 && spilled > 0, "{kinds:?} {expired} {spilled}");
}
