//! By which contracts this node goes: what it was told, and what the topology says.
//!
//! The flags describe the default keyspace. What the topology says of it counts beside them until the group has
//! brought it after ([`crate::meta::bound`]): others may still go by that.

use std::sync::atomic::{AtomicU64, Ordering};

use smallvec::SmallVec;

use crate::anti_entropy::debts::Debts;
use crate::base::id::VnodeId;
use crate::command::key::sort::looks_elsewhere;
use crate::command::row::number::is;
use crate::command::row::spec::Run;
use crate::coordinator::admission::Admission;
use crate::coordinator::contract::{Override, Quorum, Refusal};
use crate::coordinator::contracts::Contracts;
use crate::meta::bound::{Bound, Found};
use crate::node::task::{Request, keys_of};
use crate::ring::contract::Contract;
use crate::ring::database::side_vnode;
use crate::ring::homes::Homes;
use crate::ring::topology::{Epoch, Topology};

use super::Cluster;
use super::terms::Few;

/// What the node keeps for this file.
#[derive(Debug)]
pub(in crate::node) struct Bonds {
    /// What the flags say of the default keyspace.
    told: Few<Contract>,
    pub(super) contracts: Contracts,
    /// Since which epoch all copies are being compared, or were.
    begun: AtomicU64,
}

impl Bonds {
    pub(super) fn new(topology: &Topology, told: Contract, also: Option<Contract>) -> Bonds {
        let told: Few<Contract> = [told].into_iter().chain(also).collect();
        let contracts = Contracts::new(topology, &told);
        Bonds { told, contracts, begun: AtomicU64::new(0) }
    }

    pub(super) fn adopt(&self, topology: &Topology) {
        self.contracts.adopt(topology, &self.told);
    }
}

impl Cluster {
    /// The contract of the default keyspace, capped by the number of nodes; while it is changed, what
    /// satisfies both.
    pub fn quorum(&self) -> Quorum {
        self.bonds.contracts.usual()
    }

    /// What satisfies the contracts of all keyspaces of the main ring: by this goes whatever is about many keys.
    pub fn strictest(&self) -> Quorum {
        self.bonds.contracts.strictest()
    }

    /// The same of a vnode's ring.
    pub(in crate::node) fn strictest_at(&self, vnode: VnodeId) -> Quorum {
        self.bonds.contracts.strictest_at(vnode)
    }

    /// Where keys lie.
    #[inline]
    pub fn homes(&self) -> &Homes {
        self.bonds.contracts.homes()
    }

    /// Whether a request may be about keys of a side ring.
    #[inline]
    pub fn is_aside(&self, request: &Request<'_>) -> bool {
        self.homes().uses_sides()
            && (matches!(request.spec.run, Run::Everywhere(_))
                || keys_of(request).any(|key| side_vnode(key).is_some()))
    }

    /// Whether a key of a request is on its way to another ring, or has gone there since it was named.
    #[inline]
    pub(in crate::node) fn is_shifting(&self, request: &Request<'_>) -> bool {
        let homes = self.homes();
        !homes.is_plain() && !keys_of(request).all(|key| homes.serves(key))
    }

    /// The contracts of all keyspaces of the main ring, each once.
    pub(in crate::node) fn quorums(&self) -> Vec<Quorum> {
        self.bonds.contracts.each()
    }

    /// The contract of a key, by the name that it is stored under.
    pub fn quorum_of(&self, stored: &[u8]) -> Quorum {
        self.bonds.contracts.of(stored)
    }

    /// What satisfies the contracts of all keys of a request.
    #[inline]
    pub fn quorum_for(&self, request: &Request<'_>) -> Quorum {
        match self.bonds.contracts.are_several() {
            false => self.quorum(),
            true => self.quorum_among(request),
        }
    }

    /// What a write is acknowledged with at least.
    pub fn least_w_for(&self, request: &Request<'_>) -> u8 {
        let w = |quorum: Quorum| request.asked.w.map_or(quorum.w, |w| w.min(quorum.n));
        if !self.bonds.contracts.are_several() {
            return w(self.quorum());
        }
        let all = keys_of(request).map(|key| w(self.quorum_of(key)));
        // Without keys it is about all rings.
        let everywhere = || self.used_vnodes().map(|vnode| w(self.strictest_at(vnode))).min();
        all.min().or_else(everywhere).unwrap_or(1)
    }

    /// Whether the keys of any keyspace may be asked for with these wishes.
    ///
    /// # Errors
    /// None may, and why those of the default one may not.
    pub fn check_wish(&self, asked: Override) -> Result<(), Refusal> {
        self.bonds.contracts.check(asked)
    }

    fn quorum_among(&self, request: &Request<'_>) -> Quorum {
        // It may be about keys that it does not name.
        let is_wide = |arg: &&[u8]| {
            ["sort", "sort_ro", "flushall", "flushdb"].iter().any(|name| is(arg, name))
        };
        let is_about_any = match request.spec.run {
            Run::Together(_) => request.args.iter().any(is_wide),
            _ => looks_elsewhere(request.spec, request.args),
        };
        if is_about_any {
            let home = keys_of(request).next().map_or(VnodeId(0), |key| self.vnode_of(key));
            return self.strictest_at(home);
        }
        // Without keys it is about all.
        let named = self.bonds.contracts.of_all(keys_of(request));
        named.unwrap_or_else(|| self.strictest())
    }

    /// By what this node admits a request.
    #[inline]
    pub(in crate::node) fn admission_for(&self, request: &Request<'_>) -> Admission<'_> {
        self.admission(self.quorum_for(request))
    }

    /// By what it admits requests under this contract.
    pub(in crate::node) fn admission(&self, quorum: Quorum) -> Admission<'_> {
        Admission { quorum, routes: &self.routes }
    }

    /// What this node was told of the default keyspace, as it can be kept by the members there are.
    pub(super) fn contracts_told(&self) -> Few<Contract> {
        let copies = self.topology().contract().n();
        let mut told = Few::new();
        for contract in self.bonds.told.iter().map(|contract| contract.capped(copies)) {
            if !told.contains(&contract) {
                told.push(contract);
            }
        }
        told
    }

    /// The contract that the default keyspace's is changed to or from.
    pub fn contract_also(&self) -> Option<Contract> {
        self.contracts_told().get(1).copied()
    }

    /// Every contract that counts in the default keyspace: this node's own first.
    pub fn contracts(&self) -> SmallVec<[Contract; 3]> {
        let mut all: SmallVec<[Contract; 3]> = self.contracts_told().into_iter().collect();
        let agreed = self.topology().contract();
        if !all.contains(&agreed) {
            all.push(agreed);
        }
        all
    }

    /// What this node tells those who decide about the topology. `owes`: whether others lack anything that it holds for
    /// them.
    pub(in crate::node) fn bound(&self, owes: bool, found: Found) -> Bound {
        let begun = Epoch(self.bonds.begun.load(Ordering::Acquire));
        let is_compared = !owes && self.unsettled.look(Debts::has_compared_all);
        let compared = if is_compared { begun } else { Epoch(0) };
        Bound { told: self.bonds.told.to_vec(), compared, found: Some(found) }
    }

    /// Since another contract counts, copies must be compared once nothing is under way any more by the one before.
    /// Since when, if that is to begin now.
    pub(in crate::node) fn must_compare(&self) -> Option<u64> {
        let unsettled = self.topology().keyspaces().unsettled();
        let is_led = self.contracts().len() > 1 && self.is_told_as_all();
        let since = unsettled.unwrap_or(0).max(u64::from(is_led));
        let has_begun = self.bonds.begun.load(Ordering::Acquire) >= since;
        (!has_begun && self.fenced().0 >= since).then_some(since)
    }

    /// Whether the flags of all members name one contract, and the same. Before that none is over.
    fn is_told_as_all(&self) -> bool {
        let own = self.contracts_told();
        own.len() == 1 && self.peers_told_otherwise(&own).is_empty()
    }

    /// All copies are to be compared from now on.
    pub(in crate::node) fn note_comparing(&self, since: u64) {
        self.bonds.begun.store(since, Ordering::Release);
    }
}
