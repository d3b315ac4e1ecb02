//! The store's side of anti-entropy: Merkle bucket sums, key lists, and the records of selected
//! keys.
//!
//! Invariant: the log is not read for a comparison. A cold key's digests are in its stub; only
//! records that must be sent are fetched, and by the caller.
//!
//! A table is unordered, so each call scans its slots: about eight bytes per key, most of them
//! skipped by the slot's tag (the key's Merkle bucket) without touching the block. Each call
//! handles a bounded number of keys, since it holds the vnode's lock.

use bytes::BytesMut;

use kvorum_anti_entropy::key_list::{KeyDigest, KeyList, KeySpan};
use kvorum_anti_entropy::merkle::{BUCKETS, BucketSet, MerkleTree, fold};
use kvorum_anti_entropy::message::ExchangeScope;
use kvorum_base::hash::{Digest, HashSeed};
use kvorum_base::id::VnodeId;
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_value::entry::Entry;

use super::Store;
use super::accounting::decoded;
use super::block::{Block, Encoding};
use super::cold_read::ColdRecord;
use super::table::PREFETCH_BATCH;
use super::vnode_read::{VnodeRead, context_of, record_of, state_digest};

/// Keys whose digests are computed per lock acquisition.
pub(crate) const DIGESTS_PER_LOCK: usize = 8192;

/// Collections with fewer elements are sent whole when they differ.
const RANGE_SYNC_LEN_MIN: usize = 1_000;

impl VnodeRead<'_> {
    /// Adds the `scope` digest of each key in `buckets` to `sums`.
    pub fn add_sums(&self, scope: ExchangeScope, buckets: BucketSet, sums: &mut [Digest; BUCKETS]) {
        self.for_each(buckets, |hash, block| {
            let sum = &mut sums[usize::from(block.tag())];
            *sum = sum.plus(self.digest_of(scope, hash, block));
        });
    }

    /// The first keys of a span, in hash order: about `limit`, never more.
    pub fn list(&self, scope: ExchangeScope, span: KeySpan, limit: usize) -> KeyList {
        // Aim slightly low: keys collected beyond the limit are wasted work.
        let front = span.front(limit - limit / 16, self.key_count().div_ceil(BUCKETS));
        let mut touched = BucketSet::NONE;
        front.covered_buckets().for_each(|bucket| touched.insert(bucket));
        let (mut found, mut large) = (Vec::new(), Vec::new());
        let wanted = |tag| touched.contains(tag);
        self.table.visit_blocks_near(front.from..=front.upto, wanted, |block| {
            let hash = self.seed.hash_key(block.key());
            if !front.contains(hash) {
                return;
            }
            let digest = fold(self.digest_of(scope, hash, block));
            let hlc = if scope == ExchangeScope::DryRun { hlc_of(block) } else { Hlc::ZERO };
            found.push(KeyDigest { hash, digest, hlc });
            if matches!(block.encoding(), Encoding::Large(entry) if uses_range_sync(entry)) {
                large.push(hash);
            }
        });
        KeyList::new(front, found, limit).with_large(large)
    }

    /// The hashes of the keys in `buckets` that may have a write after `since` that `is_wanted`.
    /// `None` if one of them is compared by range sync.
    pub fn written_after(
        &self,
        buckets: BucketSet,
        since: Hlc,
        is_wanted: &dyn Fn(Dot) -> bool,
    ) -> Option<Vec<u64>> {
        let (mut hashes, mut has_large) = (Vec::new(), false);
        self.for_each(buckets, |hash, block| {
            if hlc_of(block) > since
                && context_of(block).is_none_or(|context| {
                    context.vector().iter().chain(context.cloud()).any(|mark| is_wanted(mark.dot))
                })
            {
                has_large |= block.large_ref().is_some_and(uses_range_sync);
                hashes.push(hash);
            }
        });
        (!has_large).then_some(hashes)
    }

    /// The key with this hash and its entry, if the key is unique and is compared by range sync.
    pub fn range_synced_entry(&self, hash: u64) -> Option<(&[u8], &Entry)> {
        let matches_hash = |block: &Block| block.has_hash(self.seed, hash);
        self.table.get_resident(hash, |block| block.is_large() && matches_hash(block))?;
        let mut found = 0;
        self.table.get(hash, |block| {
            found += usize::from(matches_hash(block));
            false
        });
        let block = self.table.get(hash, |block| found == 1 && matches_hash(block))?;
        match block.encoding() {
            Encoding::Large(entry) if uses_range_sync(entry) => Some((block.key(), entry)),
            _ => None,
        }
    }

    /// The keys with these hashes.
    pub fn names_of(&self, hashes: &[u64]) -> Vec<Vec<u8>> {
        let mut names = Vec::new();
        self.visit_hashes(hashes, |block| names.push(block.key().to_vec()));
        names
    }

    /// Visits the records of all keys with these hashes, including tombstones. Cold records are
    /// returned instead of visited: see [`Store::fetch`]. A large entry is skipped if `takes`,
    /// given its key, returns `true`.
    pub fn records_of(
        &self,
        hashes: &[u64],
        mut takes: impl FnMut(&[u8], &Entry) -> bool,
        mut visit: impl FnMut(&[u8]),
    ) -> Vec<ColdRecord> {
        let mut out = BytesMut::new();
        let mut cold = Vec::new();
        self.visit_hashes(hashes, |block| {
            if block.large_ref().is_some_and(|entry| takes(block.key(), entry)) {
                return;
            }
            out.clear();
            match record_of(block, &mut out) {
                true => visit(&out),
                false => cold.extend(ColdRecord::of(block)),
            }
        });
        cold
    }

    fn visit_hashes(&self, hashes: &[u64], mut visit: impl FnMut(&Block)) {
        for hashes in hashes.chunks(PREFETCH_BATCH) {
            self.table.prefetch_blocks(hashes);
            for &hash in hashes {
                self.table.get_resident(hash, |block| {
                    if block.has_hash(self.seed, hash) {
                        visit(block);
                    }
                    // Keep searching: another key may have the same hash.
                    false
                });
            }
        }
        if let Some(overflow) = self.table.overflow() {
            overflow.visit_hashes(hashes, &mut visit);
        }
    }

    /// Whether a key with this hash has an entry, even a tombstone.
    pub fn has_entry(&self, hash: u64) -> bool {
        self.table.get(hash, |block| block.has_hash(self.seed, hash)).is_some()
    }

    fn for_each(&self, buckets: BucketSet, mut visit: impl FnMut(u64, &Block)) {
        let wanted = |tag| buckets.contains(tag);
        self.table.visit_blocks(wanted, |block| visit(self.seed.hash_key(block.key()), block));
    }

    fn digest_of(&self, scope: ExchangeScope, hash: u64, block: &Block) -> Digest {
        if scope.compares_states() {
            state_digest(self.seed, hash, block)
        } else {
            live_digest(self.seed, hash, block)
        }
    }
}

/// Whether an entry is so large that an exchange compares it by ranges.
fn uses_range_sync(entry: &Entry) -> bool {
    entry.only_large_collection().is_some_and(|(_, len)| len >= RANGE_SYNC_LEN_MIN)
}

/// The digest of a block's live content.
fn live_digest(seed: HashSeed, hash: u64, block: &Block) -> Digest {
    match block.encoding() {
        Encoding::Plain(plain) => plain.digest(seed, hash),
        Encoding::ColdPlain(stub) => stub.plain.digest(seed, hash),
        Encoding::Entry(bytes) => decoded(bytes).digest(seed, hash),
        Encoding::Large(entry) => entry.digest(seed, hash),
        Encoding::ColdEntry(stub) => stub.digest,
    }
}

/// The highest timestamp in a block's causal context.
fn hlc_of(block: &Block) -> Hlc {
    match block.encoding() {
        Encoding::Plain(plain) => plain.hlc_max(),
        Encoding::ColdPlain(stub) => stub.plain.hlc_max(),
        Encoding::Entry(bytes) => decoded(bytes).hlc_max(),
        Encoding::Large(entry) => entry.hlc_max(),
        Encoding::ColdEntry(stub) => stub.hlc_max,
    }
}

impl Store {
    /// All buckets, in groups of about [`DIGESTS_PER_LOCK`] keys of this vnode.
    pub fn bucket_groups(&self, vnode: VnodeId) -> Vec<BucketSet> {
        let per_bucket = self.counts(vnode).key_count / BUCKETS;
        let group_size = (DIGESTS_PER_LOCK / per_bucket.max(1)).clamp(1, BUCKETS);
        let all: Vec<u8> = BucketSet::ALL.iter().collect();
        let group = |some: &[u8]| {
            let mut group = BucketSet::NONE;
            some.iter().for_each(|&bucket| group.insert(bucket));
            group
        };
        all.chunks(group_size).map(group).collect()
    }

    /// Calls `look` with the vnode's Merkle tree, after refreshing any stale buckets.
    pub fn tree<T>(&self, vnode: VnodeId, look: impl FnOnce(&MerkleTree) -> T) -> T {
        if !self.state(vnode).stale.is_empty() {
            self.bucket_groups(vnode)
                .into_iter()
                .for_each(|group| _ = self.recompute_tree(vnode, group));
        }
        look(&self.state(vnode).tree)
    }

    /// Recomputes the sums of `buckets` and stores them in the vnode's Merkle tree. Returns how
    /// many were wrong without being marked stale, which should always be zero.
    pub fn recompute_tree(&self, vnode: VnodeId, buckets: BucketSet) -> usize {
        let mut sums = Box::new([Digest::NONE; BUCKETS]);
        self.read(vnode, UnixMs(0), |keys| {
            keys.add_sums(ExchangeScope::Live, buckets, &mut sums);
            // Writers need the table's lock, which is held here, so the sums and the tree are
            // consistent.
            let mut state = self.state(vnode);
            let kept = buckets.without(state.stale);
            let wrong = state.tree.repair_buckets(kept, &sums);
            state.tree.repair_buckets(buckets, &sums);
            state.stale = state.stale.without(buckets);
            wrong
        })
    }
}

#[cfg(test)]
mod tests {
    use std::borrow::Cow;
    use std::collections::BTreeMap;

    use kvorum_anti_entropy::merkle::bucket_of;
    use kvorum_base::id::{Actor, Boot, NodeId};
    use kvorum_value::mutation::{Expire, Mutation};
    use kvorum_value::record;

    use super::*;

    const VNODE: VnodeId = VnodeId(1);
    const NOW: UnixMs = UnixMs(1_000);

    fn store(keys: u32) -> Store {
        let store = Store::new(2, HashSeed(5));
        let mut out = BytesMut::new();
        let mut apply = |key: &str, change: &Mutation<'_>, node: u16| {
            let actor = Actor::new(NodeId(node), Boot(1));
            store.write(VNODE, NOW, |vnode| {
                vnode.apply(key.as_bytes(), change, actor, &mut out).expect("applies");
            });
        };
        for key in 0..keys {
            let name = format!("key:{key}");
            let value = Cow::Owned(name.clone().into_bytes());
            apply(&name, &Mutation::Put { value, expire: Expire::Clear }, 1);
            if key % 5 == 0 {
                apply(&name, &Mutation::Delete, 2);
            }
        }
        store
    }

    fn whole_list(store: &Store, scope: ExchangeScope, limit: usize) -> Vec<KeyDigest> {
        let whole = KeySpan::whole(BucketSet::ALL);
        let (mut all, mut rest) = (Vec::new(), Some(whole));
        while let Some(span) = rest {
            let list = store.read(VNODE, NOW, |keys| keys.list(scope, span, limit));
            assert!(list.keys().len() <= limit && list.span().from == span.from);
            all.extend_from_slice(list.keys());
            rest = whole.after(list.span().upto);
        }
        all
    }

    #[test]
    fn paged_key_lists_are_complete_and_match_merkle_tree() {
        let store = store(3_000);
        for limit in [7, 100, 4_096] {
            let live = whole_list(&store, ExchangeScope::Live, limit);
            assert_eq!(live.len(), 3_000);
            assert_eq!(live.iter().filter(|key| key.digest == 0).count(), 600);
            let mut sums = [0u64; BUCKETS];
            for key in &live {
                let sum = &mut sums[usize::from(bucket_of(key.hash))];
                *sum = sum.wrapping_add(key.digest);
            }
            assert_eq!(store.tree(VNODE, |tree| *tree.sums()), sums);
            assert_eq!(whole_list(&store, ExchangeScope::Full, limit).len(), 3_000);
            let look = whole_list(&store, ExchangeScope::DryRun, limit);
            assert_eq!(look.len(), 3_000);
            assert!(look.iter().all(|key| key.hlc != Hlc::ZERO));
            assert_eq!(look.iter().filter(|key| key.digest == 0).count(), 600);
        }
    }

    #[test]
    fn records_are_found_by_hash() {
        let store = store(100);
        let mut hashes: Vec<u64> =
            whole_list(&store, ExchangeScope::Full, 50).iter().map(|key| key.hash).collect();
        hashes.truncate(40);
        let mut found = BTreeMap::new();
        store.read(VNODE, NOW, |keys| {
            let cold = keys.records_of(
                &hashes,
                |_, _| false,
                |bytes| {
                    let key = record::decode_key(bytes).expect("a record");
                    found.insert(store.seed().hash_key(key), ());
                },
            );
            assert!(cold.is_empty());
            assert!(
                keys.records_of(&[1, 2, 3], |_, _| false, |_| panic!("no key has these hashes"))
                    .is_empty()
            );
        });
        assert_eq!(found.into_keys().collect::<Vec<_>>(), hashes);
    }

    #[test]
    fn recompute_fixes_only_wrong_buckets() {
        let store = store(500);
        let right = store.tree(VNODE, Clone::clone);
        for group in store.bucket_groups(VNODE) {
            assert_eq!(store.recompute_tree(VNODE, group), 0);
        }
        store.vnodes[VNODE.index()].lock().tree.add(9 << 56, Digest(77));
        let wrong: usize =
            store.bucket_groups(VNODE).iter().map(|&set| store.recompute_tree(VNODE, set)).sum();
        assert_eq!(wrong, 1);
        assert_eq!(store.tree(VNODE, Clone::clone), right);
    }

    #[test]
    fn single_node_refreshes_stale_buckets_on_read() {
        let (only, other) = (store(500), store(500));
        only.set_single_node(true);
        let overwrite = |keys: std::ops::Range<u32>| {
            for (store, key) in keys.flat_map(|key| [(&only, key), (&other, key)]) {
                let (key, actor) =
                    (format!("key:{key}").into_bytes(), Actor::new(NodeId(1), Boot(1)));
                store.write(VNODE, NOW, |keys| {
                    keys.put_plain(&key, &key, actor, &mut BytesMut::new())
                });
            }
            assert!(
                only.state(VNODE).tree != other.state(VNODE).tree,
                "tree updates were deferred"
            );
        };
        overwrite(0..100);
        assert_eq!(only.tree(VNODE, Clone::clone), other.tree(VNODE, Clone::clone));
        overwrite(50..400);
        assert_eq!(only.recompute_tree(VNODE, BucketSet::ALL), 0, "stale is not wrong");
        assert_eq!(only.state(VNODE).tree, other.state(VNODE).tree);
    }

    #[test]
    fn small_vnode_is_one_bucket_group() {
        let store = store(3);
        assert_eq!(store.bucket_groups(VNODE), [BucketSet::ALL]);
    }
}
