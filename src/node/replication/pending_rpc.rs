//! RPCs that peers have not answered yet.

use crate::anti_entropy::pending_sync::SyncSeq;
use crate::base::hash::Digest;
use crate::base::id::{MemberIndex, VnodeId};
use crate::base::time::{MonotonicMs, UnixMs};
use crate::coordinator::operation::ReplicaRequest;
use crate::node::common::slab::SlabKey;
use crate::peer::message::PUT_FROM_EXCHANGE;
use crate::runtime::time::Instant;

use super::Replication;

/// An RPC that awaits a peer's reply.
#[derive(Clone, Copy, Debug)]
pub(in crate::node) enum PendingRpc {
    /// Part of a quorum operation.
    Quorum(QuorumRpc),
    /// The delivery of a hint.
    Hint(SentHint),
    /// The acknowledgement of an exchange's entries up to this one.
    Transfer(SentEntries),
}

impl PendingRpc {
    pub(in crate::node) fn peer(&self) -> MemberIndex {
        match self {
            PendingRpc::Quorum(rpc) => rpc.peer,
            PendingRpc::Hint(sent) => sent.peer,
            PendingRpc::Transfer(shipped) => shipped.peer,
        }
    }
}

/// An RPC of a running quorum operation.
#[derive(Clone, Copy, Debug)]
pub(in crate::node) struct QuorumRpc {
    pub(in crate::node) operation: SlabKey,
    pub(in crate::node) rpc: ReplicaRequest,
    pub(in crate::node) peer: MemberIndex,
    pub(in crate::node) since: MonotonicMs,
}

/// A hint that was sent to a replica.
#[derive(Clone, Copy, Debug)]
pub(in crate::node) struct SentHint {
    pub(in crate::node) peer: MemberIndex,
    pub(in crate::node) deadline: UnixMs,
    pub(in crate::node) vnode: VnodeId,
    pub(in crate::node) hash: u64,
    pub(in crate::node) state: Digest,
    /// The cost reported to the rate control.
    pub(in crate::node) cost: usize,
    pub(in crate::node) at: Instant,
}

/// A run of exchange entries in flight; only the last is acknowledged.
#[derive(Clone, Copy, Debug)]
pub(in crate::node) struct SentEntries {
    pub(in crate::node) peer: MemberIndex,
    pub(in crate::node) vnode: VnodeId,
    /// The result of
    /// [`PendingSync::on_sent`](crate::anti_entropy::pending_sync::PendingSync::on_sent).
    pub(in crate::node) sent: SyncSeq,
    pub(in crate::node) deadline: UnixMs,
    pub(in crate::node) cost: usize,
    pub(in crate::node) at: Instant,
}

impl Replication {
    /// Removes and returns the RPC `id` that `peer` has answered, unless it belongs to a quorum
    /// operation.
    pub(in crate::node) fn take_put_rpc(&self, peer: MemberIndex, id: u64) -> Option<PendingRpc> {
        let mut all = self.pending_rpcs.lock();
        let key = SlabKey::of(id & !PUT_FROM_EXCHANGE);
        match all.find(key)? {
            PendingRpc::Quorum(_) => None,
            other if other.peer() == peer => all.remove(key),
            _ => None,
        }
    }
}
