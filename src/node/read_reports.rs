//! Reports reads to the nodes that may evict their keys: a key is in use if any node uses it.
//!
//! A vnode's coordinator evicts its keys, and with `HOME any` each region has one. It does not see
//! the reads at other replicas, and its successor has not seen its own. Reports are hints: one that
//! is lost costs at most a cache miss.

use std::collections::BTreeMap;

use smallvec::SmallVec;

use crate::base::id::{MemberIndex, VnodeId};
use crate::base::wire::WireWrite;
use crate::coordinator::routing_table::RoutingTable;
use crate::peer::message::Message;

use super::cluster::capabilities::Capability;
use super::request::Executor;

type Evictors = SmallVec<[MemberIndex; 4]>;

/// Sends the reports of one node.
#[derive(Debug, Default)]
pub(super) struct ReadReporter {
    /// By vnode, the peers that evict its keys, or would after a failover.
    evictors: Vec<Evictors>,
    /// The version of the routes that those are from; `None` while no policy ranks keys by use.
    routes_version: Option<u64>,
}

impl ReadReporter {
    /// Reports the reads since the last call.
    pub(super) fn poll(&mut self, executor: &Executor) {
        let Executor { engine, cluster, replication, .. } = executor;
        let version = engine.store.is_evicting_by_use().then(|| cluster.routes.version());
        if std::mem::replace(&mut self.routes_version, version) != version {
            let of_vnode = |vnode| version.map(|_| evictors_of(&cluster.routes, vnode));
            self.evictors = cluster.vnodes().map(|it| of_vnode(it).unwrap_or_default()).collect();
            for (vnode, peers) in cluster.vnodes().zip(&self.evictors) {
                engine.store.set_reports_reads(vnode, !peers.is_empty());
            }
        }
        let mut reports: BTreeMap<MemberIndex, Vec<u8>> = BTreeMap::new();
        for (vnode, hash) in engine.store.take_unreported_reads() {
            for &peer in self.evictors.get(vnode.index()).into_iter().flatten() {
                reports.entry(peer).or_default().put_u64(hash);
            }
        }
        for (peer, hashes) in reports {
            if replication.supports(peer, Capability::ReadReports)
                && let Some(link) = replication.outbox(peer)
            {
                let _ = link.send(&Message::ReadReport { hashes: &hashes });
            }
        }
    }
}

fn evictors_of(routes: &RoutingTable, vnode: VnodeId) -> Evictors {
    let home = routes.route(vnode).coordinator.map(|peer| routes.region(peer));
    let may_coordinate = |peer| routes.is_home_any(vnode) || Some(routes.region(peer)) == home;
    let replicas = routes.all_replicas(vnode).iter().copied();
    replicas.filter(|&peer| peer != routes.me() && may_coordinate(peer)).collect()
}
