//! The local state of forwarded requests, kept until the peer replies.

use std::sync::Arc;

use crate::common::leader_session::LeaderForward;
use kvorum_base::id::{MemberIndex, VnodeId};
use kvorum_base::time::MonotonicMs;
use kvorum_coordinator::blocked_queue::UnblockReason;
use kvorum_coordinator::member_set::MemberSet;
use kvorum_coordinator::quorum::Quorum;
use kvorum_coordinator::read_race::ReadRace;
use kvorum_peer::message::forward::ForwardOptions;

use super::batch::ReplyTo;
use super::{OwnedRequest, Request};

/// A request forwarded to another node.
#[derive(Debug)]
pub(crate) struct ForwardedRequest {
    pub(crate) reply_to: ReplyTo,
    pub(crate) peer: MemberIndex,
    pub(crate) writes: bool,
    /// When it fails if its peer is silent.
    pub(crate) deadline: MonotonicMs,
    pub(crate) routing_deadline: MonotonicMs,
    /// Set if it may block on a key there.
    pub(crate) remote_block: Option<Box<RemoteBlock>>,
    /// Set if another replica could run it too.
    pub(crate) retry: Option<ReadRetry>,
    /// Set if it was sent to the leader of a `linear` group.
    pub(crate) leader: Option<LeaderForward>,
    /// Its options, if it is a [follower](super::chain).
    pub(crate) follower: Option<ForwardOptions>,
}

impl ForwardedRequest {
    /// Whether it is at `peer`, as far as this node knows.
    pub(crate) fn is_at(&self, peer: MemberIndex) -> bool {
        self.awaited_peer() == peer
            && self.remote_block.as_ref().is_none_or(|remote| remote.is_at_peer())
    }

    /// The node whose reply it waits for.
    pub(crate) fn awaited_peer(&self) -> MemberIndex {
        self.race().map_or(self.peer, ReadRace::awaited_peer)
    }

    /// Its race, if it is a hedged read.
    pub(crate) fn race(&self) -> Option<&ReadRace> {
        self.retry.as_ref()?.race.as_deref()
    }

    /// Whether it is a read that must be retried.
    pub(crate) fn is_lost(&self) -> bool {
        self.retry.as_ref().is_some_and(|retry| retry.is_lost)
    }
}

/// What is needed to rerun a forwarded read on another node.
#[derive(Debug)]
pub(crate) struct ReadRetry {
    pub(crate) vnode: VnodeId,
    /// The quorum of its keys.
    pub(crate) quorum: Quorum,
    pub(crate) options: ForwardOptions,
    pub(crate) request: Box<[u8]>,
    pub(crate) since: MonotonicMs,
    pub(crate) is_multi_key: bool,
    /// Its coordinator is lost, and the successor must run it again.
    pub(crate) is_lost: bool,
    /// Set once a second replica has been asked.
    pub(crate) race: Option<Arc<ReadRace>>,
}

impl ReadRetry {
    /// Whether another replica than the coordinator may run the read.
    pub(crate) fn can_hedge(&self) -> bool {
        self.quorum.is_strict() && !self.is_multi_key
    }
}

/// A forwarded request that may block on the node that runs it.
#[derive(Debug)]
pub(crate) struct RemoteBlock {
    pub(crate) request: OwnedRequest,
    pub(crate) sent_at: MonotonicMs,
    /// Why it must end, if that was requested. The peer is notified until it replies.
    pub(crate) ending: Option<UnblockReason>,
    pub(crate) unserved: Option<RerouteTime>,
    /// Set while it must not be rerouted, because it may have run before its link broke.
    pub(crate) query: Option<PopQuery>,
}

/// The peers' answers to the question whether a blocking write has run.
#[derive(Debug, Default)]
pub(crate) struct PopQuery {
    pub(crate) answered: MemberSet,
    pub(crate) may_be_served: bool,
}

/// When to reroute a request whose peer is no longer the coordinator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RerouteTime {
    /// At the tick after the next, so that a stopping node's goodbye arrives first.
    Soon,
    Now,
}

impl RemoteBlock {
    /// Creates the state if `request` is a blocking command.
    pub(crate) fn of(request: &Request<'_>, sent_at: MonotonicMs) -> Option<Box<RemoteBlock>> {
        let owned = || OwnedRequest::of(request);
        let remote = || {
            Box::new(RemoteBlock {
                request: owned(),
                sent_at,
                ending: None,
                unserved: None,
                query: None,
            })
        };
        request.can_block().then(remote)
    }

    /// Whether it is at the peer, as far as this node knows.
    pub(crate) const fn is_at_peer(&self) -> bool {
        self.unserved.is_none()
    }
}

impl ForwardedRequest {
    pub(crate) fn pop_query(&self) -> Option<&PopQuery> {
        self.remote_block.as_ref()?.query.as_ref()
    }

    pub(crate) fn pop_query_mut(&mut self) -> Option<&mut PopQuery> {
        self.remote_block.as_mut()?.query.as_mut()
    }

    /// Requests the end of its wait; the peer is notified until it replies. A disconnected client
    /// needs no reply, but the peer must be notified by `deadline`.
    pub(crate) fn end(&mut self, ending: UnblockReason, deadline: MonotonicMs) {
        if let Some(remote) = &mut self.remote_block
            && remote.ending.is_none()
        {
            remote.ending = Some(ending);
            self.deadline = deadline;
        }
    }
}
