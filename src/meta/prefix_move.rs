//! Document versions that create and drop keyspaces, including the phases of a [prefix
//! move](kvorum_ring::prefix_move) where one is needed.
//!
//! Invariant: a prefix move advances only on checks that every member made after the current phase
//! fenced it. Meanwhile no vnode moves and no other keyspace changes.

use kvorum_base::eviction_policy::EvictionPolicy;
use kvorum_base::id::NodeId;
use kvorum_ring::contract::Contract;
use kvorum_ring::keyspace_ring::Ring;
use kvorum_ring::keyspaces::{KeyspaceError, Keyspaces};
use kvorum_ring::layout::Layout;
use kvorum_ring::prefix_move::{MoveFailure, MovePhase, PrefixMove};
use kvorum_ring::region::ScopeOptions;
use kvorum_ring::topology::Topology;

use super::contract_change::PrefixCheck;
use super::document::TopologyDocument;
use super::migration::MigrationReports;

impl TopologyDocument {
    /// The next version, which adds a keyspace or starts the prefix move for it. `layout` is that
    /// of its keyspace ring; with `None` its keys stay in their current ring.
    ///
    /// # Errors
    /// The reason why the keyspace cannot be created.
    pub(super) fn with_keyspace(
        &self,
        prefix: &[u8],
        contract: Contract,
        layout: Option<Layout>,
    ) -> Result<TopologyDocument, KeyspaceError> {
        self.with_keyspace_in(prefix, contract, layout, &ScopeOptions::default())
    }

    /// The same with a `HOME` or `REGIONS`.
    pub(super) fn with_keyspace_in(
        &self,
        prefix: &[u8],
        contract: Contract,
        layout: Option<Layout>,
        options: &ScopeOptions,
    ) -> Result<TopologyDocument, KeyspaceError> {
        let before = self.idle_keyspaces()?;
        let Some(layout) = layout else {
            let with = before.with(prefix, contract, self.contract, self.epoch().0 + 1)?;
            return Ok(self
                .with_topology(self.topology.next_with_contracts(self.topology.contract(), with)));
        };
        before.check_new(prefix)?;
        let scope =
            self.topology.scope_for(prefix, contract, options).map_err(KeyspaceError::Regions)?;
        let ring = self
            .topology
            .keyspace_ring_for(contract, layout, scope.as_ref())
            .ok_or(KeyspaceError::NoVnodesLeft)?;
        let regions = scope.into_iter().fold(self.topology.regions().clone(), |regions, scope| {
            regions.with_scope(ring.vnodes().start, scope)
        });
        self.with_topology(self.topology.clone().with_regions(regions)).start_move(
            prefix,
            Some(contract),
            Some(ring),
        )
    }

    /// The next version, which starts the prefix move that adds `prefix` to the keyspace `primary`.
    ///
    /// # Errors
    /// The reason why the prefix cannot be added.
    pub(super) fn with_further_prefix(
        &self,
        prefix: &[u8],
        primary: &[u8],
    ) -> Result<TopologyDocument, KeyspaceError> {
        let before = self.idle_keyspaces()?;
        before.check_new(prefix)?;
        let primary = before.get(primary).ok_or(KeyspaceError::NotFound)?;
        match primary.is_linear() {
            true => self.start_move(prefix, primary.contract, primary.ring),
            false => Err(KeyspaceError::NotLinear),
        }
    }

    /// The next version, which drops a keyspace or starts the prefix move for that.
    ///
    /// # Errors
    /// The reason why the keyspace cannot be dropped.
    pub(super) fn without_keyspace(
        &self,
        prefix: &[u8],
    ) -> Result<TopologyDocument, KeyspaceError> {
        let before = self.idle_keyspaces()?;
        let without = before.without(prefix, self.contract, self.epoch().0 + 1)?;
        let enclosing = before.ring_of(&prefix[..prefix.len() - 1]);
        match enclosing == before.ring_of(prefix) {
            true => Ok(self.with_topology(
                self.topology.next_with_contracts(self.topology.contract(), without),
            )),
            false => self.start_move(prefix, None, enclosing),
        }
    }

    /// The next version, in which a keyspace has this eviction policy.
    ///
    /// # Errors
    /// The keyspace does not exist, or a prefix move is running.
    pub(super) fn with_policy(
        &self,
        prefix: &[u8],
        policy: Option<EvictionPolicy>,
    ) -> Result<TopologyDocument, KeyspaceError> {
        let keyspaces = self.idle_keyspaces()?.with_policy(prefix, policy)?;
        Ok(self
            .with_topology(self.topology.next_with_contracts(self.topology.contract(), keyspaces)))
    }

    /// The next version, in which a keyspace has this R and W.
    ///
    /// # Errors
    /// The keyspace cannot be altered, or a prefix move is running.
    pub(super) fn with_keyspace_contract(
        &self,
        prefix: &[u8],
        contract: Contract,
    ) -> Result<TopologyDocument, KeyspaceError> {
        let keyspaces =
            self.idle_keyspaces()?.with_contract(prefix, contract, self.epoch().0 + 1)?;
        self.topology.check_new_contract(prefix, contract).map_err(KeyspaceError::Regions)?;
        Ok(self
            .with_topology(self.topology.next_with_contracts(self.topology.contract(), keyspaces)))
    }

    fn active_move(&self) -> Option<&PrefixMove> {
        self.topology.prefix_move().filter(|prefix_move| prefix_move.is_running())
    }

    fn idle_keyspaces(&self) -> Result<&Keyspaces, KeyspaceError> {
        self.active_move().map_or(Ok(self.topology.keyspaces()), |_| Err(KeyspaceError::Unsettled))
    }

    fn with_topology(&self, topology: Topology) -> TopologyDocument {
        TopologyDocument { topology, contract: self.contract, change: self.change.clone() }
    }

    fn start_move(
        &self,
        prefix: &[u8],
        contract: Option<Contract>,
        to: Ring,
    ) -> Result<TopologyDocument, KeyspaceError> {
        // A keyspace being dropped follows the enclosing keyspace, which must stay in its ring.
        if self.topology.keyspaces().unsettled().is_some() {
            return Err(KeyspaceError::Unsettled);
        }
        let prefix_move = PrefixMove {
            prefix: prefix.to_vec(),
            contract,
            to,
            phase: MovePhase::Requested,
            since: 0,
        };
        Ok(self
            .with_topology(self.topology.next_with_move_phase(&prefix_move, MovePhase::Requested)))
    }

    fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.topology.members().iter().map(|member| member.node)
    }

    /// Returns this version unless it starts a prefix move that cannot succeed. An older release
    /// could not even decode it.
    ///
    /// # Errors
    /// The reason why the move cannot succeed.
    pub(super) fn check_feasible(
        self,
        reports: &MigrationReports,
    ) -> Result<TopologyDocument, MoveFailure> {
        let unreported =
            || self.nodes().find(|node| !reports.contains_key(node)).map(MoveFailure::Unavailable);
        let failure = self.active_move().and_then(|_| self.obstacle(reports).or_else(unreported));
        failure.map_or(Ok(self), Err)
    }

    fn obstacle(&self, reports: &MigrationReports) -> Option<MoveFailure> {
        let cannot_check = |node: &NodeId| {
            reports.get(node).is_some_and(|report| {
                report.is_unreachable || report.contracts.prefix_check.is_none()
            })
        };
        match self.change {
            Some(_) => Some(MoveFailure::Aborted),
            None => self.nodes().find(cannot_check).map(MoveFailure::Unavailable),
        }
    }

    /// The next version, in which the running prefix move has failed. `None` if none is running.
    pub(super) fn fail_move(&self, why: MoveFailure) -> Option<TopologyDocument> {
        Some(self.with_topology(
            self.topology.next_with_move_phase(self.active_move()?, MovePhase::Failed(why)),
        ))
    }

    /// The next version of the running prefix move. `None` if none is running, or a member has not
    /// checked yet.
    pub(super) fn advance_move(&self, reports: &MigrationReports) -> Option<TopologyDocument> {
        let prefix_move = self.active_move()?;
        let found = |node| {
            reports
                .get(&node)?
                .contracts
                .prefix_check
                .filter(|one| one.since.0 == prefix_move.since)
        };
        let all: Vec<Option<PrefixCheck>> = self.nodes().map(found).collect();
        let occupied =
            all.iter().flatten().any(|one| one.has_keys).then_some(MoveFailure::KeysExist);
        if let Some(why) = occupied.or_else(|| self.obstacle(reports)) {
            return self.fail_move(why);
        }
        all.iter().all(Option::is_some).then(|| {
            self.with_topology(match prefix_move.phase {
                MovePhase::Requested => {
                    self.topology.next_with_move_phase(prefix_move, MovePhase::Closed)
                }
                MovePhase::Closed => {
                    self.topology.next_with_move_phase(prefix_move, MovePhase::Drained)
                }
                MovePhase::Drained | MovePhase::Failed(_) => {
                    self.topology.next_with_move_done(prefix_move)
                }
            })
        })
    }
}

#[cfg(test)]
mod tests;
