//! The deadlines of a request, all on the monotonic clock.
//!
//! A request gets its *routing deadline* when it is first queued or forwarded. It keeps it through
//! every queue, rerun and hop, and is not sent anywhere after it. So no route can be a loop,
//! whatever the nodes believe about each other.
//!
//! A write that has been sent, and a request that has begun to run, wait one timeout for their
//! peers. A shorter wait would only turn more writes uncertain.

use super::local::LocalExecutor;
use crate::common::Request;
use crate::common::batch::Batch;
use kvorum_base::time::MonotonicMs;
use kvorum_command::spec::ExecKind;
use kvorum_command::spec::handler::{AdminCommand, PeerQuery};

/// Timeout for one node's part of KV.DIVERGENCE or KV.REPORT, which may walk all of its vnodes.
const DIVERGENCE_TIMEOUT_MS: u32 = 60_000;

/// What each hop is charged, because no node can measure the time that a request spent on a link.
const HOP_MS: u32 = 20;

/// The time that `size` bytes get beyond the request timeout: half a second per MiB, because a
/// collection is merged element by element.
pub(super) const fn extra_time_ms(size: usize) -> u32 {
    (size >> 11) as u32
}

impl LocalExecutor {
    /// The deadline for a round trip of `size` bytes to other nodes.
    pub(crate) fn deadline(&self, batch: &Batch, size: usize) -> MonotonicMs {
        MonotonicMs(batch.monotonic.0 + u64::from(self.timeout_ms(size)))
    }

    /// The routing deadline of the current request, which has `size` bytes.
    pub(super) fn routing_deadline(&self, batch: &Batch, size: usize) -> MonotonicMs {
        let own = self.deadline(batch, size);
        batch.routing_deadline.map_or(own, |inherited| inherited.min(own))
    }

    /// The routing deadline of a request for which its sender had `left_ms` left; 0 means none.
    pub(super) fn deadline_after_hop(&self, batch: &Batch, left_ms: u32) -> MonotonicMs {
        match left_ms {
            0 => self.deadline(batch, 0),
            _ => MonotonicMs(batch.monotonic.0 + u64::from(left_ms.saturating_sub(HOP_MS))),
        }
    }

    /// How long to wait for other nodes.
    fn timeout_ms(&self, size: usize) -> u32 {
        self.request_timeout_ms.saturating_add(extra_time_ms(size))
    }

    /// The deadline for a peer's part of this request, which has `size` bytes.
    pub(super) fn part_deadline(
        &self,
        batch: &Batch,
        request: &Request<'_>,
        size: usize,
    ) -> MonotonicMs {
        match request.spec.run {
            ExecKind::Admin(AdminCommand::Divergence) | ExecKind::Peer(PeerQuery::Report) => {
                let timeout_ms = self.request_timeout_ms.max(DIVERGENCE_TIMEOUT_MS);
                MonotonicMs(batch.monotonic.0 + u64::from(timeout_ms))
            }
            _ if request.writes() => self.deadline(batch, size),
            _ => self.routing_deadline(batch, size),
        }
    }
}
