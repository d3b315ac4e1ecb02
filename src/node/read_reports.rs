//! Reports reads to the nodes that may evict their keys: a key is in use if any node uses it.
//!
//! A vnode's coordinator evicts its keys, and with `HOME any` each region has one. It does not see
//! the reads at other replicas, and its successor has not seen its own. Reports are hints: one that
//! is lost costs at most a cache miss.

use std::collections::BTreeMap;

use smallvec::SmallVec;

use kvorum_base::id::{MemberIndex, VnodeId};
use kvorum_base::time::UnixMs;
use kvorum_base::wire::WireWrite;
use kvorum_coordinator::routing_table::RoutingTable;
use kvorum_peer::message::Message;

use super::request::Executor;

/// The rest of a longer report is ignored.
const REPORTED_MAX: usize = 16 << 10;

type Evictors = SmallVec<MemberIndex, 4>;

/// Sends the reports of one node.
#[derive(Debug, Default)]
pub(super) struct ReadReporter {
    /// By vnode, the peers that evict its keys, or would after a failover.
    evictors: Vec<Evictors>,
    /// The version of the routes that those are from.
    routes_version: Option<u64>,
}

impl ReadReporter {
    /// Reports the reads since the last call.
    pub(super) fn poll(&mut self, executor: &Executor) {
        let Executor { engine, cluster, replication, .. } = executor;
        let mut reads = Vec::new();
        for store in engine.attached().iter().chain([engine]).map(|it| it.store()) {
            store.set_reports_reads(store.is_evicting_by_use() && cluster.routes.members() > 1);
            reads.append(&mut store.take_unreported_reads());
        }
        let version = cluster.routes.version();
        if !reads.is_empty() && self.routes_version.replace(version) != Some(version) {
            self.evictors = cluster.vnodes().map(|it| evictors_of(&cluster.routes, it)).collect();
        }
        let mut reports: BTreeMap<MemberIndex, Vec<u8>> = BTreeMap::new();
        for (vnode, hash) in reads {
            for &peer in self.evictors.get(vnode.index()).into_iter().flatten() {
                let report = reports.entry(peer).or_default();
                report.put_u16(vnode.0);
                report.put_u64(hash);
            }
        }
        for (peer, reads) in reports {
            if let Some(link) = replication.outbox(peer) {
                let _ = link.send(&Message::ReadReport { reads: &reads });
            }
        }
    }
}

/// Records the reads of a peer's report in the stores of their vnodes.
pub(super) fn record_report(executor: &Executor, reads: &[u8], now: UnixMs) {
    let mut groups = BTreeMap::new();
    for &[low, high, ref hash @ ..] in reads.as_chunks::<10>().0.iter().take(REPORTED_MAX) {
        let vnode = VnodeId(u16::from_le_bytes([low, high]));
        if vnode.0 < executor.cluster.routes.vnodes() {
            let group =
                groups.entry(vnode).or_insert_with(|| executor.groups.of_vnode(vnode)?.scheduler());
            let store = &group.as_deref().unwrap_or(&executor.router.scheduler).engine.store;
            store.record_reported_read(u64::from_le_bytes(*hash), now);
        }
    }
}

fn evictors_of(routes: &RoutingTable, vnode: VnodeId) -> Evictors {
    let home = routes.route(vnode).coordinator.map(|peer| routes.region(peer));
    let may_coordinate = |peer| routes.is_home_any(vnode) || Some(routes.region(peer)) == home;
    let replicas = routes.all_replicas(vnode).iter().copied();
    replicas.filter(|&peer| peer != routes.me() && may_coordinate(peer)).collect()
}
