//! RPCs that peers have not answered yet.

use crate::common::slab::SlabKey;
use kvorum_anti_entropy::pending_sync::SyncSeq;
use kvorum_base::hash::Digest;
use kvorum_base::id::{MemberIndex, VnodeId};
use kvorum_base::time::{MonotonicMs, UnixMs};
use kvorum_coordinator::operation::ReplicaRequest;
use kvorum_peer::message::PUT_FROM_EXCHANGE;
use kvorum_runtime::time::Instant;

use super::Replication;

/// An RPC that awaits a peer's reply.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PendingRpc {
    /// Part of a quorum operation.
    Quorum(QuorumRpc),
    /// The delivery of a hint.
    Hint(SentHint),
    /// The acknowledgement of an exchange's entries up to this one.
    Transfer(SentEntries),
}

impl PendingRpc {
    pub(crate) fn peer(&self) -> MemberIndex {
        match self {
            PendingRpc::Quorum(rpc) => rpc.peer,
            PendingRpc::Hint(sent) => sent.peer,
            PendingRpc::Transfer(shipped) => shipped.peer,
        }
    }
}

/// An RPC of a running quorum operation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QuorumRpc {
    pub(crate) operation: SlabKey,
    pub(crate) rpc: ReplicaRequest,
    pub(crate) peer: MemberIndex,
    pub(crate) since: MonotonicMs,
}

/// A hint that was sent to a replica.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SentHint {
    pub(crate) peer: MemberIndex,
    pub(crate) deadline: UnixMs,
    pub(crate) vnode: VnodeId,
    pub(crate) hash: u64,
    pub(crate) state: Digest,
    /// The cost reported to the rate control.
    pub(crate) cost: usize,
    pub(crate) at: Instant,
}

/// A run of exchange entries in flight; only the last is acknowledged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SentEntries {
    pub(crate) peer: MemberIndex,
    pub(crate) vnode: VnodeId,
    /// The result of
    /// [`PendingSync::on_sent`](kvorum_anti_entropy::pending_sync::PendingSync::on_sent).
    pub(crate) sent: SyncSeq,
    pub(crate) deadline: UnixMs,
    pub(crate) cost: usize,
    pub(crate) at: Instant,
}

impl Replication {
    /// Removes and returns the RPC `id` that `peer` has answered, unless it belongs to a quorum
    /// operation.
    pub(crate) fn take_put_rpc(&self, peer: MemberIndex, id: u64) -> Option<PendingRpc> {
        let mut all = self.pending_rpcs.lock();
        let key = SlabKey::of(id & !PUT_FROM_EXCHANGE);
        match all.find(key)? {
            PendingRpc::Quorum(_) => None,
            other if other.peer() == peer => all.remove(key),
            _ => None,
        }
    }
}
