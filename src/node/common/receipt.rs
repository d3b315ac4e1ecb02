//! What a leader logs as the [receipt](kvorum_linear::receipts) of a forwarded write.
//!
//! ```text
//!  result:  size v │ reply │ (kind u8 │ size v │ channel │ size v │ payload) …
//! ```

use kvorum_base::wire::{Cursor, WireWrite};
use kvorum_linear::receipts::{SessionId, put_receipt_head};
use kvorum_storage::store::txn::{ReceiptBytes, TxnGuard};

use super::publish_batch::{ChannelKind, PendingMessage};
use super::reply_queue::ReplyBytes;
use kvorum_command::args::blocking::is_null_reply;

/// Set in the id with which a request of a session is sent.
pub(crate) const SESSION_REQUEST: u64 = 1 << 63;

/// A longer reply, with its messages, is left out.
const RESULT_SIZE_MAX: usize = 64 << 10;

/// Names a request that a peer has forwarded in a session.
#[derive(Clone, Copy, Debug)]
pub struct SessionTag {
    pub(crate) session: SessionId,
    pub(crate) id: u64,
    pub(crate) wants_receipt: bool,
    /// Whether a null reply only means that it goes on waiting.
    pub(crate) can_block: bool,
}

impl SessionTag {
    /// Whether a reply of this size is logged, if the request wants that.
    pub(crate) fn can_log(&self, size: usize) -> bool {
        !self.wants_receipt || size <= RESULT_SIZE_MAX
    }

    /// Commits `txn`, together with the request's receipt if that needs one.
    #[inline(never)] // Common requests skip it.
    pub(crate) fn commit(&self, txn: &mut TxnGuard<'_>, reply: &[u8], messages: &[PendingMessage]) {
        let mut receipt = ReceiptBytes::new();
        self.put_receipt(&mut receipt, txn.size() > 0, reply, messages);
        if !receipt.is_empty() {
            txn.commit_with_receipt(&receipt);
        }
    }

    /// Appends the request's receipt, if it needs one.
    pub(crate) fn put_receipt(
        &self,
        out: &mut ReceiptBytes,
        has_changes: bool,
        reply: &[u8],
        messages: &[PendingMessage],
    ) {
        let size_of = |message: &PendingMessage| 1 + message.channel.len() + message.payload.len();
        let size = reply.len() + messages.iter().map(size_of).sum::<usize>();
        let can_repeat =
            self.can_block && is_null_reply(reply) || !has_changes && size > RESULT_SIZE_MAX;
        if can_repeat || !self.wants_receipt {
            return;
        }
        let mut result = ReceiptBytes::new();
        if size <= RESULT_SIZE_MAX {
            put_result(&mut result, reply, messages);
        }
        put_receipt_head(out, self.session, self.id, result.len());
        out.put(&result);
    }
}

fn put_result(out: &mut impl WireWrite, reply: &[u8], messages: &[PendingMessage]) {
    out.put_bytes(reply);
    for PendingMessage { kind, channel, payload } in messages {
        out.put_u8(kind.code());
        out.put_bytes(channel);
        out.put_bytes(payload);
    }
}

/// The reply and the messages of a receipt.
pub(crate) fn decode_result(result: &[u8]) -> Option<(ReplyBytes, Vec<PendingMessage>)> {
    let mut at = Cursor::new(result);
    let (reply, mut messages) = (ReplyBytes::from(at.bytes().ok()?), Vec::new());
    while let Ok(kind) = at.u8() {
        let (channel, payload) = (at.bytes().ok()?.into(), at.bytes().ok()?.into());
        messages.push(PendingMessage { kind: ChannelKind::of(kind)?, channel, payload });
    }
    Some((reply, messages))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_has_its_layout() {
        let bytes = b"\x04:1\r\n\x02\x01c\x02hi";
        let ((reply, messages), mut encoded) = (decode_result(bytes).unwrap(), Vec::new());
        assert_eq!((&reply[..], &messages[0].payload[..]), (&b":1\r\n"[..], &b"hi"[..]));
        put_result(&mut encoded, &reply, &messages);
        assert_eq!(encoded, bytes);
    }
}
