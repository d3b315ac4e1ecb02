//! The operations that change the regions, and what must hold for the regions after any change.

use std::collections::BTreeSet;

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_ring::contract::Contract;
use kvorum_ring::keyspace_ring::{KeyspaceRing, Ring, first_vnode};
use kvorum_ring::member::DEFAULT_REGION;
use kvorum_ring::region::{Home, RegionError, RingScope};
use kvorum_ring::topology::{Topology, decode_text};

use super::document::{RingState, TopologyDocument};

/// One requested operation on the regions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RegionOp {
    /// Adds a region, so that members can join it.
    Add(String),
    /// Removes a region with all its members.
    Remove(String),
    /// Renames a region. The members of a cluster without regions are in `default`.
    Rename(String, String),
    /// Sets the home of the keyspace with this prefix; the empty one is the default keyspace.
    Home(Vec<u8>, Home),
}

impl RegionOp {
    pub(super) fn encode(&self, out: &mut impl WireWrite) {
        let (kind, first) = match self {
            RegionOp::Add(name) => (1, name.as_bytes()),
            RegionOp::Remove(name) => (2, name.as_bytes()),
            RegionOp::Rename(old, _) => (3, old.as_bytes()),
            RegionOp::Home(prefix, _) => (4, &prefix[..]),
        };
        out.put_u8(kind);
        out.put_bytes(first);
        match self {
            RegionOp::Rename(_, new) => out.put_bytes(new.as_bytes()),
            RegionOp::Home(_, home) => home.encode(out),
            RegionOp::Add(_) | RegionOp::Remove(_) => {}
        }
    }

    pub(super) fn decode(at: &mut Cursor<'_>) -> Result<RegionOp, WireError> {
        Ok(match at.u8()? {
            1 => RegionOp::Add(decode_text(at)?),
            2 => RegionOp::Remove(decode_text(at)?),
            3 => RegionOp::Rename(decode_text(at)?, decode_text(at)?),
            4 => RegionOp::Home(at.bytes()?.to_vec(), Home::decode(at)?),
            _ => return Err(WireError::Malformed("operation on regions")),
        })
    }

    /// Applies the operation to `state`, the target of a change of `document`.
    pub(super) fn apply_to(
        &self,
        document: &TopologyDocument,
        state: &mut RingState,
    ) -> Result<(), RegionError> {
        match self {
            RegionOp::Add(name) => {
                prepare_rings(document, state)?;
                state.regions.add(name)
            }
            RegionOp::Remove(name) => {
                state.members.retain(|member| member.region != *name);
                state.regions.remove(name, &state.members)
            }
            RegionOp::Rename(old, new) => {
                state.regions.require(old)?;
                prepare_rings(document, state)?;
                let renamed = state.members.iter_mut().filter(|member| member.region == *old);
                renamed.for_each(|member| member.region.clone_from(new));
                state.regions.rename(old, new)
            }
            RegionOp::Home(prefix, home) => set_home(document, state, prefix, home),
        }
    }
}

/// Gives every ring a scope, with the present members' region as its home. While there is only one
/// region, how a ring counts N can still follow its contracts.
fn prepare_rings(document: &TopologyDocument, state: &mut RingState) -> Result<(), RegionError> {
    if state.regions.names().is_empty() {
        state.regions.add(DEFAULT_REGION)?;
    }
    let [name] = &state.regions.names().to_vec()[..] else { return Ok(()) };
    for ring in document.topology.rings() {
        let is_per_region = match ring {
            None => document.contract.counts_per_region(),
            Some(_) => document.topology.contracts_in(ring).any(Contract::counts_per_region),
        };
        let scope = match state.regions.scope(first_vnode(ring)).cloned() {
            Some(scope) if scope.home == Home::Any => scope,
            Some(scope) => RingScope { is_per_region, ..scope },
            None => RingScope { home: Home::Region(name.clone()), only: Vec::new(), is_per_region },
        };
        state.regions = std::mem::take(&mut state.regions).with_scope(first_vnode(ring), scope);
    }
    Ok(())
}

fn set_home(
    document: &TopologyDocument,
    state: &mut RingState,
    prefix: &[u8],
    home: &Home,
) -> Result<(), RegionError> {
    let (topology, keyspaces) = (&document.topology, document.topology.keyspaces());
    let ring = keyspaces.ring_of(prefix);
    let mut sharing = keyspaces.all().iter().filter(|one| one.ring == ring);
    let is_own = ring.is_some()
        && sharing.clone().any(|one| one.prefix == prefix)
        && sharing.all(|one| one.prefix.starts_with(prefix) || one.is_linear());
    if !prefix.is_empty() && !is_own {
        return Err(RegionError::SharedRing(prefix.to_vec()));
    }
    let Some(before) = state.regions.scope(first_vnode(ring)).cloned() else {
        let unknown = |name: &str| RegionError::Unknown(name.to_owned(), Vec::new());
        return Err(home.region().map_or(RegionError::NoRegions, unknown));
    };
    if before.is_per_region && topology.has_quorum_keys(ring) && *home != before.home {
        let old = before.home.name();
        if *home == Home::Any {
            return Err(RegionError::AnyNeedsEventual);
        }
        if state.members.iter().any(|member| member.region == old && member.weight > 0) {
            return Err(RegionError::QuorumAtHome(old.to_owned()));
        }
    }
    let scope = RingScope { home: home.clone(), ..before };
    state.regions.check(&scope, replication_factor(document, ring), &state.members)?;
    state.regions = std::mem::take(&mut state.regions).with_scope(first_vnode(ring), scope);
    Ok(())
}

fn replication_factor(document: &TopologyDocument, ring: Ring) -> usize {
    ring.map_or(document.contract.n(), KeyspaceRing::n)
}

/// Checks the regions of `state`, the target of a change of `document`.
pub(super) fn check(document: &TopologyDocument, state: &RingState) -> Result<(), RegionError> {
    state.members.iter().try_for_each(|member| state.regions.require(&member.region))?;
    document.topology.rings().try_for_each(|ring| match state.regions.scope(first_vnode(ring)) {
        None => Ok(()),
        Some(scope) => {
            state.regions.check_copies(scope, replication_factor(document, ring), &state.members)
        }
    })
}

/// Checks that `state` leaves a member for every keyspace with `REGIONS`, unless all that hold it
/// are `unreachable`. Its keys are then lost, and its requests fail until it is dropped.
pub(super) fn check_residency(
    topology: &Topology,
    state: &RingState,
    unreachable: &BTreeSet<NodeId>,
) -> Result<(), RegionError> {
    for one in topology.keyspaces().all() {
        let vnodes = topology.vnodes_in(one.ring).map(VnodeId);
        let mut groups =
            vnodes.flat_map(|vnode| topology.quorum_groups(vnode, topology.replicas(vnode)));
        if state.regions.capacity(first_vnode(one.ring), &state.members) == 0
            && groups.any(|group| group.iter().any(|node| !unreachable.contains(node)))
        {
            return Err(RegionError::Stranded(one.prefix.clone()));
        }
    }
    Ok(())
}
