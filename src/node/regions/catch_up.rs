//! A catch-up: waits until this node has the writes that some peers had made when it began.
//!
//! ```text
//!  request ─► the peer's position ─► its stream has arrived up to there ─► gaps are repaired
//! ```
//!
//! Later writes and later gaps do not count, so it also ends on a link that never catches up. It
//! begins again when a link comes or goes, because a lost peer's writes are with its neighbours.

use std::collections::BTreeMap;

use crate::anti_entropy::pending_sync::SyncSeq;
use crate::base::id::{NodeId, VnodeId};
use crate::coordinator::region_report::RegionMessage;

use super::RegionService;
use super::links::RegionLinks;

/// What is awaited of one peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CatchUpStage {
    Reply,
    Stream(u64),
    Exchanges(SyncSeq),
    Done,
}

/// What a catch-up must achieve.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CatchUpKind {
    /// This node has what the peers have written.
    Writes,
    /// It also has what they were about to write, and what they hold of unreachable neighbours. Of
    /// a peer in its own region, it has everything.
    Handover,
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
    pub(super) fn on_reply(&mut self, peer: NodeId, id: u64, position: u64) {
        if id == self.request_id {
            self.stages.entry(peer).and_modify(|stage| *stage = CatchUpStage::Stream(position));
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
            self.begin(links, kind, current);
        }
        let RegionService { cluster, replication, repair, .. } = service;
        let region_of = |node| cluster.routes.index(node).map(|peer| cluster.routes.region(peer));
        for (&node, stage) in &mut self.stages {
            let Some(peer) = cluster.routes.index(node) else { return false };
            if let CatchUpStage::Stream(position) = *stage
                && replication.received_from(peer) >= position
            {
                let is_lost_neighbour = |&other: &NodeId| {
                    region_of(other) == region_of(node)
                        && (!links.is_awaited(other) || links.is_recovering(other))
                };
                let must_compare = kind == CatchUpKind::Handover
                    && (!cluster.routes.is_remote(peer) || sources.iter().any(is_lost_neighbour));
                let mut since = cluster.unsettled.read(|pending| pending.missed_at(node));
                if must_compare {
                    repair.update_pending_sync_for(0..0, |pending, out| {
                        since = pending.request_exchanges(node, vnodes, out);
                    });
                }
                *stage = CatchUpStage::Exchanges(since);
            }
            // A peer that has lost data counts as lost: an exchange would last until it is refilled.
            let is_lost = cluster.routes.is_remote(peer) && links.is_recovering(node);
            if let CatchUpStage::Exchanges(since) = *stage
                && (is_lost
                    || cluster.unsettled.read(|pending| pending.has_compared(node, vnodes, since)))
            {
                *stage = CatchUpStage::Done;
            }
        }
        self.stages.values().all(|stage| *stage == CatchUpStage::Done)
    }

    fn begin(&mut self, links: &mut RegionLinks, kind: CatchUpKind, peers: Vec<(NodeId, u64)>) {
        let id = links.next_id();
        let request = match kind {
            CatchUpKind::Writes => RegionMessage::PositionRequest { id, waits_for_requests: false },
            CatchUpKind::Handover => {
                RegionMessage::PositionRequest { id, waits_for_requests: true }
            }
            CatchUpKind::Delegated(origin) => RegionMessage::CatchUpRequest { id, origin },
        };
        peers.iter().for_each(|&(peer, _)| links.send(peer, &request));
        let stages = peers.iter().map(|&(peer, _)| (peer, CatchUpStage::Reply)).collect();
        *self = CatchUp { request_id: id, links: peers, stages };
    }
}
