//! The peers that get a write. They are worked out once for consecutive writes of a batch.

use smallvec::SmallVec;

use kvorum_base::id::{MemberIndex, VnodeId};

use super::replica_set::ReplicaSet;
use super::routing_table::{RoutingTable, WriteRecipient};
use super::sloppy_quorum::Fallback;

/// A peer that gets a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WriteTarget {
    /// The peer.
    pub peer: MemberIndex,
    /// Its index in the replica set, or that of the replica for which it is a fallback.
    pub replica_index: u8,
    /// Whether its acknowledgement counts.
    pub is_quorum_eligible: bool,
    /// Whether it is among those that get the write at once, because W needs them.
    pub is_first: bool,
}

/// The targets of writes to one replica set.
#[derive(Clone, Debug, Default)]
pub struct WriteTargets {
    /// The version of the routes, the address of the replica set and W, for which they hold.
    holds_for: Option<(u64, usize, u8)>,
    /// Every other replica, and the fallback replicas.
    pub all: SmallVec<WriteTarget, 4>,
    /// The quorum-eligible ones, as a bitmap of replica indexes.
    pub candidates: u16,
}

/// A ring of three nodes has six replica sets, which differ in their order.
const SETS_MAX: usize = 6;

/// The targets of a batch's recent writes.
#[derive(Debug, Default)]
pub struct WriteTargetCache(SmallVec<WriteTargets, 1>);

impl WriteTargetCache {
    /// Forgets them. A batch begins so, because a peer turns slow without a new version of the routes.
    #[inline]
    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// The replica set of `vnode`, and the targets of a write that needs `w` copies.
    #[inline]
    pub fn find<'r>(
        &mut self,
        routes: &'r RoutingTable,
        vnode: VnodeId,
        fallbacks: &[Fallback],
        w: u8,
    ) -> (&'r ReplicaSet, &WriteTargets) {
        // Read first: a change in between then leaves an entry that is never found again.
        let (version, replicas) = (routes.version(), routes.replica_set(vnode));
        let is_reusable = fallbacks.is_empty() && vnode.0 < routes.main_vnodes();
        let key = is_reusable.then_some((version, std::ptr::from_ref(replicas).addr(), w));
        let found = self.0.iter().position(|it| key.is_some() && it.holds_for == key);
        let at = found.unwrap_or_else(|| {
            self.0.truncate(SETS_MAX - 1);
            self.0.push(WriteTargets::new(routes, (vnode, replicas), fallbacks, w, key));
            self.0.len() - 1
        });
        (replicas, &self.0[at])
    }
}

impl WriteTargets {
    fn new(
        routes: &RoutingTable,
        (vnode, replicas): (VnodeId, &ReplicaSet),
        fallbacks: &[Fallback],
        w: u8,
        holds_for: Option<(u64, usize, u8)>,
    ) -> WriteTargets {
        let first = routes.first_write_targets(vnode, usize::from(w.max(2) - 1));
        let mut targets = WriteTargets { holds_for, ..WriteTargets::default() };
        routes.recipients(replicas, fallbacks).for_each(|recipient| {
            let WriteRecipient { position: replica_index, peer, is_quorum_eligible } = recipient;
            let is_first = first.contains(&peer) || !fallbacks.is_empty();
            targets.candidates |= u16::from(is_quorum_eligible) << replica_index;
            targets.all.push(WriteTarget { peer, replica_index, is_quorum_eligible, is_first });
        });
        targets
    }
}
