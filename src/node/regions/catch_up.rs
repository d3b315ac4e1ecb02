//! A catch-up: waits until this node has the writes that some peers had made when it began.
//!
//! ```text
//!  request ─► the peer's position ─► its stream has arrived up to there ─► gaps are repaired
//! ```
//!
//! Later writes and later gaps do not count, so it also ends on a link that never catches up. It
//! begins again when a link comes or goes, because a lost peer's writes are with its neighbours.
//! That peer may go on writing for them, so they report whether they have got more of it.

use std::collections::BTreeMap;

use kvorum_anti_entropy::pending_sync::SyncSeq;
use kvorum_base::id::{NodeId, VnodeId};
use kvorum_coordinator::region_report::RegionMessage;

use super::RegionService;
use super::links::RegionLinks;

/// What is awaited of one peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CatchUpStage {
    Reply,
    Stream { position: u64, lost_writes: u64 },
    Exchanges { since: SyncSeq, lost_writes: u64 },
    Done,
}

/// What a catch-up must achieve.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CatchUpKind {
    /// This node has what the peers have written.
    Writes,
    /// It also has what they were about to write, and what they hold of unreachable neighbours. Of
    /// a peer in its own region, it has everything.
    Handover { predecessor: Option<u8> },
    /// It has all that the peers hold, which may be from a region that has died since.
    Merge,
    /// The peers have caught up with the region of this member.
    Delegated(NodeId),
}

/// The progress of one catch-up.
#[derive(Debug, Default)]
pub(super) struct CatchUp {
    request_id: u64,
    /// The peers that were asked, each with the id of its link.
    links: Vec<(NodeId, u64)>,
    stages: BTreeMap<NodeId, CatchUpStage>,
}

impl CatchUp {
    pub(super) fn on_reply(&mut self, peer: NodeId, id: u64, position: u64, lost_writes: u64) {
        if id == self.request_id {
            self.stages
                .entry(peer)
                .and_modify(|stage| *stage = CatchUpStage::Stream { position, lost_writes });
        }
    }

    /// Advances the catch-up with those of `sources` that are not down. Returns whether it is done.
    pub(super) fn poll(
        &mut self,
        service: &RegionService,
        links: &mut RegionLinks,
        kind: CatchUpKind,
        (sources, vnodes): (&[NodeId], &[VnodeId]),
    ) -> bool {
        let awaited = sources.iter().filter(|&&peer| links.is_awaited(peer));
        let current = awaited.map(|&peer| Some((peer, links.id_of(peer)?))).collect();
        let Some(current): Option<Vec<_>> = current else { return false };
        if current != self.links {
            let lost = sources.iter().copied().filter(|&peer| !links.is_awaited(peer)).collect();
            self.begin(links, kind, current, lost);
        }
        let RegionService { cluster, replication, repair, .. } = service;
        let region_of = |node| cluster.routes.index(node).map(|peer| cluster.routes.region(peer));
        // An exchange with such a peer would last until its own repair is over.
        let counts_as_lost = |links: &RegionLinks, node| {
            let is_in_third_region = matches!(kind, CatchUpKind::Handover { predecessor: Some(last) }
                if region_of(node) != Some(last));
            links.is_recovering(node) || links.is_behind(node) && is_in_third_region
        };
        for (&node, stage) in &mut self.stages {
            let Some(peer) = cluster.routes.index(node) else { return false };
            // The reply was all that a delegated catch-up waits for.
            if matches!((kind, *stage), (CatchUpKind::Delegated(_), CatchUpStage::Stream { .. })) {
                *stage = CatchUpStage::Done;
            }
            if let CatchUpStage::Stream { position, lost_writes } = *stage
                && replication.received_from(peer) >= position
            {
                let is_lost_neighbour = |&other: &NodeId| {
                    region_of(other) == region_of(node)
                        && (!links.is_awaited(other) || counts_as_lost(links, other))
                };
                let must_compare = kind == CatchUpKind::Merge
                    || matches!(kind, CatchUpKind::Handover { .. })
                        && (!cluster.routes.is_remote(peer)
                            || sources.iter().any(is_lost_neighbour));
                let has_lost_writes =
                    lost_writes != 0 && links.compared_lost_writes.get(&node) != Some(&lost_writes);
                let mut since = cluster.unsettled.read(|pending| pending.missed_at(node));
                if must_compare || has_lost_writes {
                    repair.pending_sync.update_for(0..0, |pending, out| {
                        since = pending.request_exchanges(node, vnodes, out);
                    });
                }
                *stage = CatchUpStage::Exchanges { since, lost_writes };
            }
            let is_lost = cluster.routes.is_remote(peer) && counts_as_lost(links, node);
            if let CatchUpStage::Exchanges { since, lost_writes } = *stage
                && (is_lost
                    || cluster.unsettled.read(|pending| pending.has_compared(node, vnodes, since)))
            {
                if lost_writes != 0 && !is_lost {
                    links.compared_lost_writes.insert(node, lost_writes);
                }
                *stage = CatchUpStage::Done;
            }
        }
        self.stages.values().all(|stage| *stage == CatchUpStage::Done)
    }

    fn begin(
        &mut self,
        links: &mut RegionLinks,
        kind: CatchUpKind,
        peers: Vec<(NodeId, u64)>,
        lost: Vec<NodeId>,
    ) {
        let id = links.next_id();
        let request = match kind {
            CatchUpKind::Writes => {
                RegionMessage::PositionRequest { id, waits_for_requests: false, lost }
            }
            CatchUpKind::Handover { .. } | CatchUpKind::Merge => {
                RegionMessage::PositionRequest { id, waits_for_requests: true, lost: Vec::new() }
            }
            CatchUpKind::Delegated(origin) => RegionMessage::CatchUpRequest { id, origin },
        };
        peers.iter().for_each(|&(peer, _)| links.send(peer, &request));
        let stages = peers.iter().map(|&(peer, _)| (peer, CatchUpStage::Reply)).collect();
        *self = CatchUp { request_id: id, links: peers, stages };
    }
}
