//! Requests and finds the [last writes](kvorum_anti_entropy::pending_sync::last_writes) for a
//! failover whose exchanges take long.

use crate::common::clock;
use kvorum_anti_entropy::message::{ExchangeBody, Message};
use kvorum_anti_entropy::pending_sync::last_writes::LastWritesRequest;
use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::time::Dot;
use kvorum_causality::watermark::Watermark;
use kvorum_runtime::task::yield_now;
use kvorum_storage::store::Store;

use super::RepairService;

/// Sends the requests that are due. Call on every tick.
pub(crate) fn request_last_writes(repair: &RepairService) {
    let RepairService { cluster, replication, .. } = repair;
    if !cluster.has_slow_failover() {
        return;
    }
    for peer in cluster.peers() {
        let can_ask = replication.can_exchange(peer);
        let Some(link) = replication.outbox(peer).filter(|_| can_ask) else { continue };
        let (node, mut requests) = (cluster.routes.node(peer), Vec::new());
        repair.pending_sync.update_for(0..0, |pending, _| {
            requests = pending.request_last_writes(node);
        });
        for LastWritesRequest { vnode, number, mut ignored_authors } in requests {
            ignored_authors.push(cluster.id());
            let known = repair.known_writes_of(vnode);
            let body = ExchangeBody::LastWritesRequest { known, ignored_authors };
            repair.exchanges.send_on_link(peer, &link, vnode, &Message { exchange: number, body });
        }
    }
}

/// The hashes of the keys that may have writes beyond `known`. `None` if that needs an exchange: for
/// a large collection, or for removals whose tombstones are purged here.
pub(super) async fn find_last_writes(
    store: &Store,
    vnode: VnodeId,
    known: &Watermark,
    ignored_authors: &[NodeId],
) -> Option<Vec<u64>> {
    let is_wanted =
        |dot| !known.covers(dot) && !ignored_authors.iter().any(|&node| dot.actor.belongs_to(node));
    let mut hashes = Vec::new();
    for group in store.bucket_groups(vnode) {
        let found = store.read(vnode, clock::now(), |keys| {
            keys.written_after(group, known.common(), &is_wanted)
        });
        hashes.extend(found?);
        yield_now().await;
    }
    // This node's own removals are in its stream, which has caught up.
    let may_be_purged = |&dot: &Dot| is_wanted(dot) && dot.actor != store.actor();
    (!store.watermark(vnode).authors().iter().any(may_be_purged)).then_some(hashes)
}
