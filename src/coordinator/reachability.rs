//! Reachability of nodes, and the choice of a key's coordinator.
//!
//! Invariant: a recovering node never coordinates.
//!
//! ```text
//!   replicas in order:   a (down)   b (recovering)   c (up)   d (up)
//!   request at x or d  ────────────────────────────► c
//! ```
//!
//! Two nodes may disagree about a third, so two replicas may coordinate one key at the same time.
//! That creates siblings in an `eventual` keyspace and is harmless in a `quorum` keyspace, whose
//! state machines do not rely on a single coordinator (Dynamo §4.5, §4.6).

use std::fmt;

use kvorum_membership::peer_state::PeerStatus;

/// This node's view of a replica. Failure detection and its hysteresis happen elsewhere.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reachability {
    /// Reachable and quorum-eligible.
    Up,
    /// Not reachable.
    Down,
    /// Reachable, but it may have lost acknowledged writes. It receives writes but is not
    /// quorum-eligible.
    Recovering,
    /// Its link is down, but it has not been declared dead. It keeps its role as coordinator and
    /// cannot be sent requests.
    Reconnecting,
    /// Reachable and quorum-eligible, but coordinates only if no other replica can: it yields, as
    /// releases up to 0.3.0 also do while their clock is skewed.
    LastResort,
}

impl Reachability {
    /// The name shown in INFO and `KV.STATUS`.
    pub const fn name(self) -> &'static str {
        match self {
            Reachability::Up => "up",
            Reachability::Down => "down",
            Reachability::Recovering => "recovering",
            Reachability::Reconnecting => "awaited",
            Reachability::LastResort => "skewed",
        }
    }

    /// The reachability of a peer. `may_be_replaced`: if it has failed, a successor may take over
    /// ([`super::handover`]).
    pub const fn of_peer(
        status: PeerStatus,
        is_linked: bool,
        is_clock_off: bool,
        may_be_replaced: bool,
    ) -> Reachability {
        match (status, is_linked) {
            (PeerStatus::Down | PeerStatus::Returning, _) if !may_be_replaced => {
                Reachability::Reconnecting
            }
            (PeerStatus::Down, _) => Reachability::Down,
            (PeerStatus::Returning, _) => Reachability::Recovering,
            (PeerStatus::Up, false) => Reachability::Reconnecting,
            (PeerStatus::Up, true) if is_clock_off => Reachability::LastResort,
            (PeerStatus::Up, true) => Reachability::Up,
        }
    }

    /// The reachability of this node. `is_current`: it has all the data that it should. `yields`:
    /// other nodes should coordinate if possible, because its data is going
    /// stale while its WAL is not writable, or they have not stepped down since it returned.
    pub const fn of_self(is_current: bool, yields: bool) -> Reachability {
        match (is_current, yields) {
            (false, _) => Reachability::Recovering,
            (true, true) => Reachability::LastResort,
            (true, false) => Reachability::Up,
        }
    }

    /// Whether the node currently counts toward R and W.
    pub const fn is_quorum_eligible(self) -> bool {
        matches!(self, Reachability::Up | Reachability::LastResort)
    }

    /// Whether the node is connected.
    pub const fn is_linked(self) -> bool {
        !matches!(self, Reachability::Down | Reachability::Reconnecting)
    }
}

/// The index of the replica that coordinates, if any can. `reachabilities` is in preference order.
pub(crate) fn pick_coordinator(reachabilities: &[Reachability]) -> Option<usize> {
    let preferred = reachabilities
        .iter()
        .position(|reach| matches!(reach, Reachability::Up | Reachability::Reconnecting));
    preferred.or_else(|| reachabilities.iter().position(|reach| reach.is_quorum_eligible()))
}

/// Fewer replicas are quorum-eligible than the request needs. Nothing was done.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NoQuorum {
    /// Quorum-eligible replicas, including the coordinator.
    pub available: u8,
    /// Replicas that the request needs.
    pub required: u8,
}

impl fmt::Display for NoQuorum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let NoQuorum { available, required } = self;
        write!(
            f,
            "NOQUORUM {available} of the {required} replicas needed are available, nothing was \
             done"
        )
    }
}

impl std::error::Error for NoQuorum {}

/// Checks that `available` quorum-eligible replicas (including the coordinator) suffice for a
/// request that requires `required` (see
/// [`EffectiveQuorum::read_required`](crate::quorum::EffectiveQuorum::read_required)).
pub const fn check_quorum(available: u8, required: u8) -> Result<(), NoQuorum> {
    if available < required { Err(NoQuorum { available, required }) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_eligible_replica_coordinates_and_skewed_one_comes_last() {
        use Reachability::{Down, LastResort, Reconnecting, Recovering, Up};
        for (reachabilities, coordinates) in [
            ([Up, Up, Up], Some(0)),
            ([Down, Recovering, Up], Some(2)),
            ([Down, Recovering, Down], None),
            // A reconnecting replica keeps its role.
            ([Reconnecting, Up, Up], Some(0)),
            ([LastResort, Up, Up], Some(1)),
            ([LastResort, Reconnecting, Down], Some(1)),
            ([Down, LastResort, LastResort], Some(1)),
        ] {
            assert_eq!(pick_coordinator(&reachabilities), coordinates, "{reachabilities:?}");
        }
    }

    #[test]
    fn too_few_replicas_are_rejected_up_front() {
        assert_eq!(check_quorum(2, 2), Ok(()));
        let error = check_quorum(1, 2).unwrap_err();
        assert_eq!(
            error.to_string(),
            "NOQUORUM 1 of the 2 replicas needed are available, nothing was done"
        );
    }
}
