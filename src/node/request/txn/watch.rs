//! The digests of watched keys, which EXEC compares.

use crate::common::{ColdKeys, Request, keys_of};
use kvorum_base::hash::Digest;
use kvorum_resp::reply::Reply;
use kvorum_storage::store::txn::TxnGuard;
use kvorum_storage::store::vnode_write::VnodeWrite;
use kvorum_value::view::KeyReader;

/// The digest by which WATCH detects a change: that of the key's state, or the ticket that `absence`
/// finds for a missing key. A tombstone would not do, because it may be purged at any time.
pub(super) fn watch_digest(
    txn: &mut TxnGuard<'_>,
    key: &[u8],
    absence: impl FnOnce(&mut VnodeWrite<'_>) -> Option<u64>,
) -> Option<Digest> {
    match txn.view(key) {
        Some(_) => Some(txn.read(key)?.state_digest(key)),
        None => Some(Digest(absence(&mut txn.write_key(key)?)?.into())),
    }
}

#[inline(never)] // Common requests skip it.
pub(super) fn write_watch_digests(
    txn: &mut TxnGuard<'_>,
    request: &Request<'_>,
    random: &mut fastrand::Rng,
    out: &mut Reply,
) -> Result<(), ColdKeys> {
    let digests = keys_of(request).flat_map(|key| {
        let digest = watch_digest(txn, key, |keys| Some(keys.watch_absence(key, random.u64(..))));
        digest.unwrap_or(Digest::NONE).0.to_le_bytes()
    });
    let (digests, cold) = (digests.collect::<Vec<u8>>(), txn.missing());
    if !cold.is_empty() {
        return Err(cold);
    }
    out.bulk(&digests);
    Ok(())
}
