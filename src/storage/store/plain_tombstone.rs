//! Replaces a plain string by its tombstone, and the reverse, without building an entry. While a key
//! has one author, the causal context of both is that author's last write.

use bytes::BytesMut;

use kvorum_base::time::Dot;
use kvorum_causality::context::CountedDot;
use kvorum_value::compressed::pack;
use kvorum_value::mutation::Expire;
use kvorum_value::packed_value::{decode_tombstone, encode_tombstone};
use kvorum_value::plain_string::{PlainString, expire_after};
use kvorum_value::record::{Record, encode_entry_bytes};

use super::accounting::{BlockStats, LastWrites};
use super::block::{Block, Encoding};
use super::packed_change::log_state;
use super::shared_string::long_plain;
use super::vnode_write::{VnodeWrite, log_plain};

/// Applies a replica's SET and appends its record. Returns `false` if nothing was done.
pub(super) fn put_over_tombstone(
    keys: &mut VnodeWrite<'_>,
    (hash, key): (u64, &[u8]),
    (value, expire): (&[u8], Expire),
    dot: Dot,
    out: &mut BytesMut,
) -> bool {
    let Some(Encoding::Entry(entry)) = keys.find(hash, key).map(Block::encoding) else {
        return false;
    };
    let Some(last) = tombstone_before(keys, entry, dot) else { return false };
    let (expire_at, compressed) = (expire_after(None, expire, keys.now), &mut Vec::new());
    let (n, value) = (last.n.saturating_add(1), pack(value, compressed));
    let plain = PlainString { dot, n, expire_at, value };
    let position = log_plain(keys.journal, keys.vnode.is_only_replica, key, &plain, out);
    keys.vnode.hlc = dot.hlc;
    keys.store_plain(hash, key, &plain, position);
    true
}

/// Applies a replica's DEL and appends its record. Returns `false` if nothing was done.
pub(super) fn delete_plain(
    keys: &mut VnodeWrite<'_>,
    (hash, key): (u64, &[u8]),
    dot: Dot,
    out: &mut BytesMut,
) -> bool {
    let Some(last) = plain_before(keys, (hash, key), dot) else { return false };
    let entry = encode_tombstone(CountedDot { dot, n: last.n.saturating_add(1) });
    encode_entry_bytes(out, key, entry.bytes());
    store_tombstone(keys, (hash, key), entry.bytes(), dot);
    true
}

/// Merges a peer's tombstone. Returns `false` if nothing was done.
#[inline(never)] // Keeps its hot caller short.
pub(super) fn merge_plain_deletion(
    keys: &mut VnodeWrite<'_>,
    key: (u64, &[u8]),
    record: &Record<'_>,
) -> bool {
    match record.tombstone_vector() {
        Some(&[last]) if plain_before(keys, key, last.dot).is_some() => {
            store_tombstone(keys, key, encode_tombstone(last).bytes(), last.dot);
            true
        }
        _ => false,
    }
}

/// The last write of a stored `entry`, if that is a tombstone which the write `dot` replaces.
pub(super) fn tombstone_before(
    keys: &VnodeWrite<'_>,
    entry: &[u8],
    dot: Dot,
) -> Option<CountedDot> {
    decode_tombstone(entry).filter(|last| can_replace(keys, last.dot, dot))
}

/// The same for a short plain string in memory.
fn plain_before(keys: &VnodeWrite<'_>, (hash, key): (u64, &[u8]), dot: Dot) -> Option<CountedDot> {
    let block =
        keys.find(hash, key).filter(|it| !it.is_wide_plain() || long_plain(it).is_none())?;
    let Encoding::Plain(plain) = block.encoding() else { return None };
    can_replace(keys, plain.dot, dot).then_some(CountedDot { dot: plain.dot, n: plain.n })
}

/// An only replica keeps no tombstones, and a rewrite has to learn of each change.
fn can_replace(keys: &VnodeWrite<'_>, last: Dot, dot: Dot) -> bool {
    last.actor == dot.actor
        && last < dot
        && !keys.vnode.is_only_replica
        && keys.vnode.concurrent_rewrite.is_none()
}

fn store_tombstone(keys: &mut VnodeWrite<'_>, (hash, key): (u64, &[u8]), entry: &[u8], dot: Dot) {
    let fresh = Block::entry(hash, key, entry, log_state(keys.journal, key, entry), true);
    let mut new = BlockStats::of_tombstone(key, entry.len());
    (new.size, new.last_writes) = (fresh.footprint(), LastWrites::One(dot));
    keys.vnode.hlc = keys.vnode.hlc.max(dot.hlc);
    keys.store(hash, key, fresh, &new);
}
