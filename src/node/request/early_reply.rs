//! Early replies: a forwarded write is answered in one round trip if the client's node is the one
//! replica that its quorum still needs.
//!
//! ```text
//!  client's node                         coordinator
//!       │ ── Fwd ───────────────────────────► │ runs and logs it: the first copy
//!       │ ◄─ Rep, EarlyReply ──────────────── │
//!  logs it: the second copy, and replies      │
//!       │ ·· RepAck ························► │ these two wait for other frames,
//!       │ ◄· FwdReply ······················· │ at most for some milliseconds
//! ```
//!
//! Invariant: a node uses an early reply only when it could acknowledge all changes that were
//! appended before it. Otherwise it ignores it. The coordinator counts acknowledgements as for any
//! write, so its ordinary reply covers every other case.

use crate::common::batch::{AckWait, AckWaiter, Batch, PendingWrite, ReplyTo};
use kvorum_base::id::MemberIndex;
use kvorum_coordinator::tally::TallyOutcome;
use kvorum_peer::message::Message;

/// A longer reply is not worth sending twice.
const REPLY_SIZE_MAX: usize = 4 << 10;

impl PendingWrite {
    /// The id of its request, if `peer` has forwarded it and completes its quorum.
    fn early_reply_id(&self, peer: MemberIndex, replica_index: u8) -> Option<u64> {
        let ReplyTo::Peer { peer: requester, id } = self.reply_to else { return None };
        let mut tally = self.tally;
        let is_enough = tally.ack(usize::from(replica_index)) == TallyOutcome::Reached;
        (requester == peer && is_enough && self.reply.len() <= REPLY_SIZE_MAX).then_some(id)
    }
}

/// Appends the early replies of a batch that is about to be sent. For its other writes, requests a
/// prompt acknowledgement from the first replicas.
pub(super) fn plan_confirmations(batch: &mut Batch) {
    let Batch { outgoing, pending_writes, .. } = batch;
    for peer in 0..outgoing.len() as MemberIndex {
        let to = outgoing.to(peer);
        for at in 0..to.waits.len() {
            if let AckWait { waiter: AckWaiter::BatchWrite(nth), replica_index, .. } = to.waits[at]
                && let write = &mut pending_writes[nth]
                && let Some(id) = write.early_reply_id(peer, replica_index)
            {
                to.send(&Message::EarlyReply { id, reply: &write.reply });
                write.has_early_reply = true;
            }
        }
    }
    let is_urgent = |wait: &AckWait| match wait.waiter {
        AckWaiter::BatchWrite(nth) if pending_writes[nth].has_early_reply => false,
        _ => wait.is_first,
    };
    for peer in 0..outgoing.len() as MemberIndex {
        let to = outgoing.to(peer);
        if to.waits.iter().any(is_urgent) {
            to.is_awaited = true;
            to.send(&Message::AckRequest);
        }
    }
}
