//! The contracts in effect on this node, from its configuration and from the topology.
//!
//! The configuration describes the default keyspace. The topology's contract for it also applies
//! until the metadata group has updated it ([`kvorum_meta::contract_change`]), because other nodes
//! may still use that one.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use smallvec::SmallVec;

use crate::common::{Request, keys_of};
use kvorum_anti_entropy::pending_sync::PendingSync;
use kvorum_base::id::VnodeId;
use kvorum_command::key::sort::has_key_patterns;
use kvorum_command::spec::ExecKind;
use kvorum_command::spec::parse::is_keyword;
use kvorum_command::txn::specs;
use kvorum_coordinator::admission::Admission;
use kvorum_coordinator::contract_table::ContractTable;
use kvorum_coordinator::quorum::{Quorum, QuorumError, QuorumOverride};
use kvorum_meta::contract_change::{ContractReport, PrefixCheck};
use kvorum_ring::contract::Contract;
use kvorum_ring::database::keyspace_vnode;
use kvorum_ring::key_placement::KeyPlacement;
use kvorum_ring::keyspace_ring::first_vnode;
use kvorum_ring::topology::{Epoch, Topology};

use super::Cluster;
use super::config_fingerprint::ShortList;

/// The configured contracts and the table of those in effect.
#[derive(Debug)]
pub(crate) struct ActiveContracts {
    /// The configured contracts of the default keyspace.
    configured: ShortList<Contract>,
    pub(super) contracts: ContractTable,
    /// The epoch for which the latest comparison of all replicas was started.
    comparison_epoch: AtomicU64,
}

impl ActiveContracts {
    pub(super) fn new(
        topology: &Topology,
        configured: Contract,
        transition: Option<Contract>,
    ) -> ActiveContracts {
        let configured: ShortList<Contract> = [configured].into_iter().chain(transition).collect();
        let contracts = ContractTable::new(topology, &configured);
        ActiveContracts { configured, contracts, comparison_epoch: AtomicU64::new(0) }
    }

    pub(super) fn apply_topology(&self, topology: &Topology) {
        self.contracts.apply_topology(topology, &self.configured);
    }
}

/// Whether one of a request's commands may touch keys that it does not name. Scripts are not read.
pub(crate) fn has_unnamed_keys(request: &Request<'_>) -> bool {
    let is_wide = |arg: &&[u8]| {
        ["sort", "sort_ro", "flushall", "flushdb"].iter().any(|name| is_keyword(arg, name))
    };
    match request.spec.run {
        ExecKind::Atomic(_) => request.args.iter().any(is_wide),
        _ => has_key_patterns(request.spec, request.args),
    }
}

impl Cluster {
    /// The quorum of the default keyspace, capped by the number of nodes. During a contract change
    /// it satisfies both contracts.
    pub fn quorum(&self) -> Quorum {
        self.active_contracts.contracts.default_contract()
    }

    /// The quorum that satisfies all keyspaces of the main ring. Used for requests that span many
    /// keys.
    pub fn strictest(&self) -> Quorum {
        self.active_contracts.contracts.strictest()
    }

    /// The quorum that satisfies all keyspaces on the ring of `vnode`.
    pub(crate) fn strictest_at(&self, vnode: VnodeId) -> Quorum {
        self.active_contracts.contracts.strictest_at(vnode)
    }

    /// Whether the default keyspace is of level `linear`.
    pub fn is_default_linear(&self) -> bool {
        self.active_contracts.configured[0].linear_fsync().is_some()
    }

    /// The mapping of keys to rings.
    #[inline]
    pub fn key_placement(&self) -> &KeyPlacement {
        self.active_contracts.contracts.placement()
    }

    /// Whether keys may differ in their ring or contract.
    #[inline]
    pub(crate) fn has_keyspaces(&self) -> bool {
        self.active_contracts.contracts.has_keyspaces() || !self.key_placement().is_main_ring_only()
    }

    /// Adds to `rings` the keyspace rings whose keys a request may touch, each as its first vnode.
    #[inline]
    pub fn add_keyspace_rings(&self, request: &Request<'_>, rings: &mut BTreeSet<u16>) {
        let placement = self.key_placement();
        if !placement.uses_keyspace_rings() {
            return;
        }
        let ring_of = |vnode| placement.ring_at(vnode).map(|ring| first_vnode(Some(ring)));
        match request.spec.run {
            ExecKind::FanOut(_) => rings.extend(self.used_vnodes().filter_map(ring_of)),
            _ => rings.extend(keys_of(request).filter_map(keyspace_vnode).filter_map(ring_of)),
        }
    }

    /// Whether a key of the request is moving to another ring, or has moved since its stored name
    /// was computed.
    #[inline]
    pub(crate) fn has_moving_key(&self, request: &Request<'_>) -> bool {
        let key_placement = self.key_placement();
        !key_placement.is_main_ring_only()
            && !keys_of(request).all(|key| key_placement.serves(key))
            // A prefix move waits for the locks that were taken before it began.
            && !std::ptr::eq(request.spec, &specs::PART_HELD)
    }

    /// The distinct quorums of the main ring's keyspaces.
    pub(crate) fn quorums(&self) -> Vec<Quorum> {
        self.active_contracts.contracts.distinct()
    }

    /// The quorum of a key, by its stored name.
    pub(crate) fn quorum_of(&self, stored: &[u8]) -> Quorum {
        self.active_contracts.contracts.for_key(stored)
    }

    /// The quorum that satisfies the contracts of all keys of a request.
    #[inline]
    pub fn quorum_for(&self, request: &Request<'_>) -> Quorum {
        match self.active_contracts.contracts.has_keyspaces() {
            false => self.quorum(),
            true => self.combined_quorum(request),
        }
    }

    /// The smallest W with which any part of this write is acknowledged.
    pub fn min_w_for(&self, request: &Request<'_>) -> u8 {
        let w = |quorum: Quorum| request.quorum_override.w.map_or(quorum.w, |w| w.min(quorum.n));
        if !self.active_contracts.contracts.has_keyspaces() {
            return w(self.quorum());
        }
        let all = keys_of(request).map(|key| w(self.quorum_of(key)));
        // A request without keys covers all rings.
        let over_all_rings = || self.used_vnodes().map(|vnode| w(self.strictest_at(vnode))).min();
        all.min().or_else(over_all_rings).unwrap_or(1)
    }

    /// Checks that at least one keyspace allows this quorum override.
    ///
    /// # Errors
    /// None does; the error is that of the default keyspace.
    pub fn check_quorum_override(
        &self,
        quorum_override: QuorumOverride,
    ) -> Result<(), QuorumError> {
        self.active_contracts.contracts.check(quorum_override)
    }

    fn combined_quorum(&self, request: &Request<'_>) -> Quorum {
        if has_unnamed_keys(request) {
            let home = keys_of(request).next().map_or(VnodeId(0), |key| self.vnode_of(key));
            return self.strictest_at(home);
        }
        // A request without keys covers all keyspaces.
        let named = self.active_contracts.contracts.for_keys(keys_of(request));
        named.unwrap_or_else(|| self.strictest())
    }

    /// The admission check for a request.
    #[inline]
    pub(crate) fn admission_for(&self, request: &Request<'_>) -> Admission<'_> {
        self.admission(self.quorum_for(request))
    }

    /// The admission check for requests with this quorum.
    pub(crate) fn admission(&self, quorum: Quorum) -> Admission<'_> {
        Admission { quorum, routes: &self.routes }
    }

    /// The configured contract of the default keyspace, whatever the number of members.
    pub(crate) fn uncapped_contract(&self) -> Contract {
        self.active_contracts.configured[0]
    }

    /// The configured contracts of the default keyspace, capped by the current number of replicas.
    pub(super) fn configured_contracts(&self) -> ShortList<Contract> {
        self.configured_contracts_for(self.topology().contract().n())
    }

    /// The same, capped by `copies` replicas.
    pub(crate) fn configured_contracts_for(&self, copies: usize) -> ShortList<Contract> {
        let mut configured = ShortList::new();
        for contract in
            self.active_contracts.configured.iter().map(|contract| contract.capped(copies))
        {
            if !configured.contains(&contract) {
                configured.push(contract);
            }
        }
        configured
    }

    /// During a contract change, the default keyspace's other contract.
    pub fn transition_contract(&self) -> Option<Contract> {
        self.configured_contracts().get(1).copied()
    }

    /// All contracts in effect for the default keyspace, this node's own first.
    pub fn contracts(&self) -> SmallVec<Contract, 3> {
        let mut all: SmallVec<Contract, 3> = self.configured_contracts().into_iter().collect();
        let agreed = self.topology().contract();
        if !all.contains(&agreed) {
            all.push(agreed);
        }
        all
    }

    /// This node's report to the metadata group. `has_hints` is whether it still stores hints for
    /// other nodes.
    pub(crate) fn contract_report(
        &self,
        has_hints: bool,
        search_result: PrefixCheck,
    ) -> ContractReport {
        let begun = Epoch(self.active_contracts.comparison_epoch.load(Ordering::Acquire));
        let is_compared = !has_hints && self.unsettled.read(PendingSync::is_fully_synced);
        let synced_since = if is_compared { begun } else { Epoch(0) };
        ContractReport {
            configured: self.active_contracts.configured.to_vec(),
            synced_since,
            prefix_check: Some(search_result),
        }
    }

    /// After a contract change, all replicas must be compared once no request under the old
    /// contract is in flight. Returns the epoch of the change if that comparison should start now.
    pub(crate) fn comparison_due(&self) -> Option<u64> {
        let unsettled = self.topology().keyspaces().unsettled();
        let is_changing = self.contracts().len() > 1 && self.is_contract_unanimous();
        let since = unsettled.unwrap_or(0).max(u64::from(is_changing));
        let has_begun = self.active_contracts.comparison_epoch.load(Ordering::Acquire) >= since;
        (!has_begun && self.fenced().0 >= since).then_some(since)
    }

    /// Whether all members are configured with the same single contract. Until then no contract can
    /// be retired.
    fn is_contract_unanimous(&self) -> bool {
        let own = self.configured_contracts();
        own.len() == 1 && self.peers_with_other_contracts(&own).is_empty()
    }

    /// Records that the comparison of all replicas for epoch `since` has started.
    pub(crate) fn record_comparison_start(&self, since: u64) {
        self.active_contracts.comparison_epoch.store(since, Ordering::Release);
    }
}
