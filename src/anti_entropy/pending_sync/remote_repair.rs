//! What a node knows of a repair from another region that brings transactions key by key.
//!
//! A region's replicas resend their last transactions whole before any entry, and say so if they
//! may have omitted older ones. The vnodes with a home are then *incomplete* until they are compared
//! with a complete replica of that region, or of a third one that had a link to it until it failed.
//!
//! ```text
//!           omitted            a key changes         no link to that region, or a restart
//!   Idle ───────────► Announced ───────────► Running ───────────────────────► Interrupted
//!    ▲                    │ no link             │ all compared                     │ all compared,
//!    └────────────────────┴─────────────────────┴──────────────────────────────────┘ or given up
//! ```
//!
//! Invariant: no request is refused up to `Running`, so a region that has kept up takes over at once.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_base::id::{NodeId, VnodeId};

use super::{CompletedExchange, Effect, PeerSync, PendingSync};

/// How far a repair from another region has come.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) enum RemoteRepair {
    #[default]
    Idle,
    Announced,
    Running,
    Interrupted,
    /// The process has ended during it, so the region is not known.
    Restarted,
    /// A neighbour may have passed keys on from an unknown region, to which this node had no link.
    Inherited,
}

impl PeerSync {
    fn is_complete_source(&self) -> bool {
        self.can_coordinate() && self.repair_status.is_complete()
    }

    /// Whether it has kept up with `region` until that failed.
    fn stands_in_for(&self, region: Option<&u8>) -> bool {
        !self.repair_status.has_remote_parts
            && region.is_some_and(|region| self.outlived_regions.contains(region))
    }
}

impl PendingSync {
    /// The remote `peer` may have transactions that this node lacks, and cannot resend them.
    pub fn on_txns_omitted(&mut self, peer: NodeId, out: &mut Vec<Effect>) {
        let Some(&region) = self.quorums.remote.peers.get(&peer) else { return };
        // After a partition, links come up one by one.
        if self.remote_repair == RemoteRepair::Inherited {
            self.peers.values_mut().for_each(|state| state.incomplete.clear());
            self.remote_repair = RemoteRepair::Running;
        }
        self.peers.values_mut().for_each(|state| _ = state.outlived_regions.remove(&region));
        self.await_regions(|other| other == region, RemoteRepair::Announced);
        self.poll_remote_repair(out);
    }

    /// `third` has just seen `lost` fail.
    pub fn on_failure_seen_by(&mut self, lost: NodeId, third: NodeId) {
        let regions = &self.quorums.remote.peers;
        if let Some((&failed, &other)) = regions.get(&lost).zip(regions.get(&third))
            && failed != other
            && self.remote_repair != RemoteRepair::Idle
        {
            self.peers.entry(third).and_modify(|state| _ = state.outlived_regions.insert(failed));
        }
    }

    /// The previous process ended during such a repair.
    pub(super) fn resume_remote_repair(&mut self) {
        self.await_regions(|_| true, RemoteRepair::Restarted);
    }

    /// A replica in this region has begun such a repair, and its exchanges pass the keys on. With a
    /// link of its own, this node learns from the other region whether it lacks anything.
    pub(super) fn on_neighbour_repair(&mut self) {
        if !self.has_remote_parts() && !self.remote_peers().any(|(_, state)| state.is_linked()) {
            self.await_regions(|_| true, RemoteRepair::Inherited);
        }
    }

    fn await_regions(&mut self, is_awaited: impl Fn(u8) -> bool, stage: RemoteRepair) {
        let (since, remote) = (self.seq.next(), &self.quorums.remote);
        for (&vnode, others) in &self.other_replicas {
            for &peer in others.iter().filter(|&&peer| remote.contains(vnode, peer)) {
                if is_awaited(remote.peers[&peer])
                    && !remote.is_home_any(vnode)
                    && !self.recovery.is_abandoned(peer)
                    && let Some(state) = self.peers.get_mut(&peer)
                {
                    state.incomplete.insert(vnode, since);
                    self.remote_repair = self.remote_repair.max(stage);
                }
            }
        }
    }

    /// A key has changed out of the order of the streams. Returns whether an announced repair has
    /// begun with that.
    pub(super) fn begin_remote_repair(&mut self) -> bool {
        let begins = self.remote_repair == RemoteRepair::Announced;
        if begins {
            self.remote_repair = RemoteRepair::Running;
        }
        begins
    }

    pub(super) fn on_remote_exchange(&mut self, exchange: &CompletedExchange) {
        let CompletedExchange { vnode, peer, started_at, peer_was_eligible, .. } = *exchange;
        let source =
            self.peers.get(&peer).filter(|it| peer_was_eligible && it.is_complete_source());
        let Some(source) = source else { return };
        let stands_for_all = !source.repair_status.has_remote_parts
            && matches!(self.remote_repair, RemoteRepair::Restarted | RemoteRepair::Inherited);
        let regions = &self.quorums.remote.peers;
        let is_replaced = |other: &NodeId| {
            source.stands_in_for(regions.get(other))
                || source.incomplete.contains_key(&vnode)
                    && (stands_for_all || regions.get(other) == regions.get(&peer))
        };
        for other in Vec::from_iter(regions.keys().copied().filter(is_replaced)) {
            if let Some(state) = self.peers.get_mut(&other)
                && state.incomplete.get(&vnode).is_some_and(|since| *since <= started_at)
            {
                state.incomplete.remove(&vnode);
            }
        }
    }

    /// The replicas that can complete each incomplete vnode, by region.
    fn remote_sources(&self) -> BTreeMap<(VnodeId, Option<u8>), Vec<NodeId>> {
        let mut sources = BTreeMap::<_, Vec<NodeId>>::new();
        for (&peer, state) in &self.peers {
            let region = self.quorums.remote.peers.get(&peer).copied();
            for &vnode in state.incomplete.keys() {
                sources.entry((vnode, region)).or_default().push(peer);
            }
        }
        sources
    }

    /// The replicas that incomplete vnodes wait for, where none of a region has a link.
    pub(super) fn unlinked_remote_sources(&self) -> BTreeSet<NodeId> {
        let is_cut_off = |peers: &Vec<NodeId>| !peers.iter().any(|it| self.peers[it].is_linked());
        self.remote_sources().into_values().filter(is_cut_off).flatten().collect()
    }

    /// Moves to the stage that the links and the incomplete vnodes imply.
    pub(super) fn update_remote_repair(&mut self) {
        for peer in self.unlinked_remote_sources() {
            match self.remote_repair {
                RemoteRepair::Announced => {
                    self.peers.entry(peer).and_modify(|state| state.incomplete.clear());
                }
                RemoteRepair::Running => self.remote_repair = RemoteRepair::Interrupted,
                _ => {}
            }
        }
        if self.peers.values().all(|state| state.incomplete.is_empty()) {
            self.remote_repair = RemoteRepair::Idle;
        }
    }

    /// Keeps an exchange of each incomplete vnode pending with a replica that can complete it.
    pub(super) fn poll_remote_repair(&mut self, out: &mut Vec<Effect>) {
        self.update_remote_repair();
        let mut asked = BTreeSet::new();
        for ((vnode, region), mut peers) in self.remote_sources() {
            peers.extend(self.remote_replicas(vnode).filter(|third| {
                self.peers.get(third).is_some_and(|state| state.stands_in_for(region.as_ref()))
            }));
            peers.retain(|peer| self.peers[peer].is_complete_source());
            if !peers.iter().any(|peer| self.peers[peer].pending.contains_key(&vnode))
                && let Some(state) = peers.first().and_then(|peer| self.peers.get_mut(peer))
            {
                state.pending.insert(vnode, self.seq.next());
                asked.insert(peers[0]);
            }
        }
        out.extend(asked.into_iter().map(Effect::StartExchange));
    }

    /// Whether the store may have a part of another region's transaction.
    pub fn has_remote_parts(&self) -> bool {
        self.remote_repair >= RemoteRepair::Running
    }

    pub(super) fn is_remote_repair_interrupted(&self) -> bool {
        self.remote_repair > RemoteRepair::Running
    }
}
