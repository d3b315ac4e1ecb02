//! Fast paths for a plain SET, and for INCR on a single node.
//!
//! Afterwards memory, log and records are exactly as if [`VnodeWrite::apply`] had made the change.

use bytes::BytesMut;

use kvorum_base::id::Actor;
use kvorum_base::time::Dot;
use kvorum_value::mutation::Expire;

use super::vnode_write::VnodeWrite;

impl VnodeWrite<'_> {
    /// Sets `key` to `value` without a TTL, as a write of the replica `actor`, if it is a plain
    /// string or missing. Appends a record for other replicas to `out`. Returns `false` if nothing
    /// was done.
    pub fn put_plain(
        &mut self,
        key: &[u8],
        value: &[u8],
        actor: Actor,
        out: &mut BytesMut,
    ) -> bool {
        let put = |keys: &mut Self, hash, dot| {
            keys.put(hash, key, value, Expire::Clear, dot, out).then_some(())
        };
        self.write_fast(key, actor, put).is_some()
    }

    /// Increments `key` in the same way on a single node, and returns the sum. `None` if nothing
    /// was done.
    pub fn increment_single_node(
        &mut self,
        key: &[u8],
        by: i64,
        actor: Actor,
        out: &mut BytesMut,
    ) -> Option<i64> {
        self.write_fast(key, actor, |keys, hash, dot| {
            keys.increment_plain(hash, key, by.into(), dot, out)
        })
    }

    /// Calls `write` with the key's hash and the next dot, which is consumed if `write` returns
    /// `Some`.
    #[inline]
    fn write_fast<T>(
        &mut self,
        key: &[u8],
        actor: Actor,
        write: impl FnOnce(&mut Self, u64, Dot) -> Option<T>,
    ) -> Option<T> {
        let (hash, dot) =
            (self.seed().hash_key(key), Dot::new(self.vnode.hlc.next(self.now), actor));
        let written = write(self, hash, dot)?;
        self.vnode.hlc = dot.hlc;
        self.record_access(hash);
        Some(written)
    }
}
