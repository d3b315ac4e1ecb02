//! Chains: a connection's pipeline, forwarded in one piece although its requests depend on each
//! other. Sans-I/O.
//!
//! A chain is the requests that one batch forwards to one node. Wherever the client's node would
//! otherwise wait for replies, a new *step* begins. Its requests are *followers*: the receiver runs
//! them only if all requests of the earlier steps have run, and else returns them.
//!
//! ```text
//!  sent:     EVAL │ step: 1 │ GET k │ step: 2 │ SET k │ INCR n
//!  receiver: runs │ open    │ waits │ closed  │ returned, returned
//! ```
//!
//! Invariant: a follower runs after all requests of earlier steps. One that is returned, or must be
//! sent again, goes back to its [connection](super::reply_queue::ReplyQueue::put_back), which routes
//! it once the earlier requests are answered.

use smallvec::SmallVec;

use kvorum_base::id::{MemberIndex, VnodeId};
use kvorum_base::time::MonotonicMs;

use super::slab::SlabKey;

/// At level `linear`, logging more reads costs more than the round trip that it saves.
const STEP_READS_MAX: usize = 8;

/// Where the requests of a chain run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ChainRoute {
    pub(crate) peer: MemberIndex,
    /// The first vnode of their `linear` group. Only one log orders them across a failover.
    pub(crate) group: Option<VnodeId>,
}

/// A read at level `linear`. Before a write may follow, it needs a receipt: sent again after a
/// failover, it would see that write.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnloggedRead {
    pub(crate) id: SlabKey,
    /// Where its frame begins among those for the peer.
    pub(crate) offset: usize,
}

/// The sender's state of a batch's chain.
#[derive(Debug, Default)]
pub struct Chain {
    /// Whether it has all of the connection's requests that have not run yet.
    is_open: bool,
    route: Option<ChainRoute>,
    sent_count: u32,
    /// Whether a step has begun, and whether it has no request yet.
    is_following: bool,
    is_step_empty: bool,
    /// The latest of its requests' deadlines. A follower may wait on the link for that long.
    deadline: MonotonicMs,
    reads: SmallVec<UnloggedRead, STEP_READS_MAX>,
}

impl Chain {
    /// Begins a chain. The connection must have no request that later ones wait for.
    #[inline]
    pub fn open(&mut self) {
        (self.is_open, self.route) = (true, None);
    }

    /// Allows no more steps or followers.
    #[inline]
    pub fn close(&mut self) {
        self.is_open = false;
    }

    /// Ends it. Returns whether it has had a step, so that requests may come back.
    #[inline]
    pub fn end(&mut self) -> bool {
        self.close();
        std::mem::take(&mut self.is_following)
    }

    /// Whether the next request must be a follower, or wait.
    #[inline]
    pub fn is_following(&self) -> bool {
        self.is_following
    }

    /// Where the next follower may go.
    pub(crate) fn route(&self) -> Option<ChainRoute> {
        self.route.filter(|_| self.is_open)
    }

    /// Records a request that the batch has forwarded.
    #[inline]
    pub(crate) fn on_sent(&mut self, route: ChainRoute, deadline: MonotonicMs) {
        if self.route.is_none() {
            (self.route, self.sent_count, self.deadline) = (Some(route), 0, deadline);
            self.reads.clear();
        }
        self.is_open &= self.route == Some(route);
        self.sent_count = self.sent_count.wrapping_add(1);
        self.deadline = self.deadline.max(deadline);
    }

    /// Records that the last request is a read without a receipt.
    pub(crate) fn on_unlogged_read(&mut self, read: UnloggedRead) {
        self.is_open &= self.reads.len() < STEP_READS_MAX;
        if self.is_open {
            self.reads.push(read);
        }
    }

    /// Begins a step. Returns the reads that need receipts now.
    pub(crate) fn begin_step(&mut self) -> impl Iterator<Item = UnloggedRead> {
        (self.is_following, self.is_step_empty) = (true, true);
        self.reads.drain(..)
    }

    /// For the first follower of a step, the number of requests before it.
    pub(crate) fn take_step(&mut self) -> Option<u32> {
        std::mem::take(&mut self.is_step_empty).then_some(self.sent_count)
    }

    /// The earliest deadline that a follower may have.
    pub(crate) fn deadline(&self) -> MonotonicMs {
        self.deadline
    }
}

/// The receiver's state of the chains on one link. A batch's frames are contiguous there.
#[derive(Debug, Default)]
pub(crate) struct ChainGate {
    /// How many of the latest forwarded requests have all run.
    run_count: u32,
    is_open: bool,
}

impl ChainGate {
    /// Begins a step that depends on the last `count` requests.
    pub(crate) fn on_step(&mut self, count: u32) {
        self.is_open = self.run_count >= count;
    }

    /// Whether the followers of the current step may run.
    pub(crate) fn is_open(&self) -> bool {
        self.is_open
    }

    /// Records whether a forwarded request has run at once.
    #[inline]
    pub(crate) fn record(&mut self, has_run: bool) {
        self.run_count = if has_run { self.run_count.saturating_add(1) } else { 0 };
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ROUTE: ChainRoute = ChainRoute { peer: 1, group: None };

    #[test]
    fn chain_closes_at_another_route_or_too_many_reads() {
        let mut chain = Chain::default();
        for other in
            [ChainRoute { peer: 2, ..ROUTE }, ChainRoute { group: Some(VnodeId(0)), ..ROUTE }]
        {
            chain.open();
            chain.on_sent(ROUTE, MonotonicMs(9));
            chain.on_sent(ROUTE, MonotonicMs(5));
            assert_eq!((chain.route(), chain.deadline()), (Some(ROUTE), MonotonicMs(9)));
            chain.on_sent(other, MonotonicMs(5));
            assert_eq!(chain.route(), None);
        }
        chain.open();
        for offset in 0..=STEP_READS_MAX {
            chain.on_sent(ROUTE, MonotonicMs(5));
            assert_eq!(chain.route(), Some(ROUTE));
            chain.on_unlogged_read(UnloggedRead { id: SlabKey::of_forward(0), offset });
        }
        assert_eq!(chain.route(), None);
    }

    proptest! {
        /// A request is whether it begins a step, and whether it can run at once.
        #[test]
        fn follower_is_admitted_exactly_if_all_earlier_steps_have_run(chains: Vec<Vec<(bool, bool)>>) {
            let (mut chain, mut gate) = (Chain::default(), ChainGate::default());
            for requests in chains {
                chain.open();
                let (mut have_all_run, mut have_steps_run) = (true, true);
                for (begins_step, can_run) in requests {
                    if begins_step && chain.route().is_some() {
                        drop(chain.begin_step());
                        have_steps_run = have_all_run;
                    }
                    chain.take_step().into_iter().for_each(|count| gate.on_step(count));
                    chain.on_sent(ROUTE, MonotonicMs(0));
                    let is_admitted = !chain.is_following() || gate.is_open();
                    prop_assert_eq!(is_admitted, have_steps_run);
                    gate.record(is_admitted && can_run);
                    have_all_run &= is_admitted && can_run;
                }
                chain.end();
            }
        }
    }
}
