//! Counters and TTLs on a single node, stored as plain strings.
//!
//! Normally an increment is bound to the value it was added to, so that concurrent increments on
//! several nodes add up (a CRDT counter). That needs an entry, which is larger than a string and is
//! decoded and encoded on every change. A single node has no concurrent increments: it stores the
//! sum as SET would, and nodes that join later continue from it. Likewise, a new TTL is stored by
//! setting a short string again.

use std::sync::atomic::Ordering;

use bytes::BytesMut;
use smallvec::SmallVec;

use kvorum_base::time::{Dot, UnixMs};
use kvorum_value::compressed::PackedBytes;
use kvorum_value::mutation::Expire;
use kvorum_value::number::parse_strict_integer;
use kvorum_value::view::KeyReader;

use super::Store;
use super::block::{Block, Encoding};
use super::vnode_write::VnodeWrite;

impl Store {
    /// Sets whether this node is the only one in the cluster, so that no concurrent write is
    /// possible.
    pub fn set_single_node(&self, is_single_node: bool) {
        self.is_single_node.store(is_single_node, Ordering::Relaxed);
    }

    /// Whether it is.
    pub fn is_single_node(&self) -> bool {
        self.is_single_node.load(Ordering::Relaxed)
    }
}

/// A longer string is not logged again for a new TTL.
const REWRITE_SIZE_MAX: usize = 1 << 10;

impl VnodeWrite<'_> {
    /// Changes the TTL of a short plain string. `false` if nothing was done and the change needs an
    /// entry.
    #[inline(never)] // Common requests skip it.
    pub(super) fn expire_plain(
        &mut self,
        hash: u64,
        key: &[u8],
        at: Option<UnixMs>,
        dot: Dot,
        out: &mut BytesMut,
    ) -> bool {
        if !self.is_single_node() {
            return false;
        }
        let Some(Encoding::Plain(plain)) = self.find(hash, key).map(Block::encoding) else {
            return false;
        };
        if !plain.is_visible(self.now) || plain.value.bytes.len() > REWRITE_SIZE_MAX {
            return false;
        }
        let PackedBytes { raw_len, lz4, bytes } = plain.value;
        let bytes = &SmallVec::<u8, 128>::from(bytes);
        let expire = at.map_or(Expire::Clear, Expire::At);
        self.put_packed(hash, key, PackedBytes { raw_len, lz4, bytes }, expire, dot, out)
    }

    /// Adds `by` to a plain string or a missing key, and returns the sum. `None` if nothing was
    /// done and the increment needs an entry.
    pub(super) fn increment_plain(
        &mut self,
        hash: u64,
        key: &[u8],
        by: i128,
        dot: Dot,
        out: &mut BytesMut,
    ) -> Option<i64> {
        if !self.is_single_node() {
            return None;
        }
        let (number, expire) = match self.find(hash, key).map(Block::encoding) {
            None => (Some(0), Expire::Clear),
            Some(Encoding::Plain(plain)) if !plain.is_visible(self.now) => (Some(0), Expire::Clear),
            Some(Encoding::Plain(plain)) => {
                (plain.value.unpack().and_then(|text| parse_strict_integer(&text)), Expire::Keep)
            }
            Some(_) => return None,
        };
        let sum = i64::try_from(i128::from(number?) + by).ok()?;
        self.put(hash, key, itoa::Buffer::new().format(sum).as_bytes(), expire, dot, out)
            .then_some(sum)
    }
}

#[cfg(test)]
mod tests {
    use kvorum_base::hash::HashSeed;
    use kvorum_base::id::{Actor, VnodeId};
    use kvorum_base::time::UnixMs;
    use kvorum_value::mutation::{Amount, Mutation};
    use kvorum_value::view::KeyReader;

    use super::*;

    const VNODE: VnodeId = VnodeId(1);
    const NOW: UnixMs = UnixMs(1_000_000);

    fn apply(store: &Store, change: &Mutation<'_>, now: UnixMs) {
        let records = &mut BytesMut::new();
        store.write(VNODE, now, |keys| keys.apply(b"c", change, Actor(1), records)).unwrap();
    }

    fn add(store: &Store, by: i128) {
        apply(store, &Mutation::Increment(Amount::Int(by)), NOW);
    }

    /// The visible value, its expiry, and whether it is a plain string.
    fn counter_state(store: &Store) -> (Vec<u8>, Option<UnixMs>, bool) {
        store.write(VNODE, NOW, |keys| {
            let hash = keys.seed().hash_key(b"c");
            let is_plain =
                matches!(keys.find(hash, b"c").map(Block::encoding), Some(Encoding::Plain(_)));
            let view = keys.view(b"c").expect("it was counted");
            let text = view.string().expect("a string").to_vec();
            (text, view.expire_at, is_plain)
        })
    }

    fn store(is_only_replica: bool, is_single_node: bool) -> Store {
        let store = Store::new(4, HashSeed(1));
        store.set_only_replica(VNODE, is_only_replica);
        store.set_single_node(is_single_node);
        store
    }

    #[test]
    fn only_single_node_increments_plain_string() {
        for (is_only_replica, is_single_node) in [(true, true), (true, false), (false, true)] {
            let store = store(is_only_replica, is_single_node);
            [7, -10, 1].into_iter().for_each(|by| add(&store, by));
            assert_eq!(
                counter_state(&store),
                (b"-2".to_vec(), None, is_only_replica && is_single_node)
            );
            // After another node joins, counting continues from the same number.
            store.set_single_node(false);
            store.set_only_replica(VNODE, false);
            add(&store, 5);
            assert_eq!(counter_state(&store), (b"3".to_vec(), None, false));
        }
    }

    #[test]
    fn only_single_node_keeps_string_plain_when_its_ttl_changes() {
        for (is_only_replica, is_single_node) in [(true, true), (true, false), (false, true)] {
            let store = store(is_only_replica, is_single_node);
            apply(&store, &Mutation::Put { value: b"text".into(), expire: Expire::Clear }, NOW);
            for at in [Some(UnixMs(NOW.0 + 10)), None] {
                apply(&store, &Mutation::Expire(at), NOW);
                let is_plain = is_only_replica && is_single_node;
                assert_eq!(counter_state(&store), (b"text".to_vec(), at, is_plain));
            }
        }
    }

    #[test]
    fn increment_keeps_ttl_and_restarts_after_expiry() {
        let store = store(true, true);
        let value = b"41".as_slice().into();
        apply(&store, &Mutation::Put { value, expire: Expire::At(UnixMs(NOW.0 + 10)) }, NOW);
        add(&store, 1);
        assert_eq!(counter_state(&store), (b"42".to_vec(), Some(UnixMs(NOW.0 + 10)), true));
        apply(&store, &Mutation::Increment(Amount::Int(1)), UnixMs(NOW.0 + 10));
        assert_eq!(counter_state(&store), (b"1".to_vec(), None, true));
    }
}
