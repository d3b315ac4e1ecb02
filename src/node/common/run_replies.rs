//! The replies of consecutive requests that wait for one confirmation, and so share one position in
//! their connection's reply queue.

use std::ops::Range;
use std::sync::Arc;

use smallvec::SmallVec;

use super::reply_queue::ReplyQueue;

/// Enough for a few short replies.
const SIZE_INITIAL: usize = 128;

/// The concatenated replies of a [run](crate::node::request::run).
#[derive(Debug)]
pub(in crate::node) struct RunReplies {
    pub(super) queue: Arc<ReplyQueue>,
    pub(in crate::node) position: u64,
    pub(super) bytes: Vec<u8>,
    /// The replies that need the confirmation. Others, such as `+QUEUED`, only keep their order.
    unconfirmed: SmallVec<[Range<usize>; 16]>,
}

impl RunReplies {
    /// Reserves the next position in `queue`.
    pub(in crate::node) fn new(queue: &Arc<ReplyQueue>) -> Box<RunReplies> {
        let (bytes, unconfirmed) = (Vec::with_capacity(SIZE_INITIAL), SmallVec::new());
        Box::new(RunReplies { queue: queue.clone(), position: queue.reserve(), bytes, unconfirmed })
    }

    pub(in crate::node) fn push(&mut self, reply: &[u8], needs_confirmation: bool) {
        if needs_confirmation {
            self.unconfirmed.push(self.bytes.len()..self.bytes.len() + reply.len());
        }
        self.bytes.extend_from_slice(reply);
    }

    /// How many replies need the confirmation.
    pub(in crate::node) fn unconfirmed_count(&self) -> usize {
        self.unconfirmed.len()
    }

    /// Replaces each of those by `error`.
    pub(super) fn fail(&mut self, error: &[u8]) {
        let (bytes, mut end) = (std::mem::take(&mut self.bytes), 0);
        for reply in std::mem::take(&mut self.unconfirmed) {
            self.push(&bytes[end..reply.start], false);
            self.push(error, true);
            end = reply.end;
        }
        self.push(&bytes[end..], false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_replaces_only_the_unconfirmed_replies() {
        let mut replies = RunReplies::new(&Arc::default());
        for (reply, is_write) in [(":1", true), ("+OK", false), ("*0", true), ("+PONG", false)] {
            replies.push(reply.as_bytes(), is_write);
        }
        replies.fail(b"-first");
        replies.fail(b"-E");
        assert_eq!(replies.bytes, b"-E+OK-E+PONG");
    }
}
