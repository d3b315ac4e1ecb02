//! The replies of consecutive requests that wait for one confirmation, and so share one position in
//! their connection's reply queue.

use std::ops::Range;
use std::sync::Arc;

use smallvec::SmallVec;

use kvorum_runtime::lock::Mutex;

use super::publish_batch::PendingMessage;
use super::reply_queue::ReplyQueue;

/// Enough for a few short replies.
const SIZE_INITIAL: usize = 128;

/// The concatenated replies of a [run](crate::request::run).
#[derive(Debug)]
pub(crate) struct RunReplies {
    pub(super) queue: Arc<ReplyQueue>,
    pub(crate) position: u64,
    pub(super) bytes: Vec<u8>,
    /// The replies that need the confirmation. Others, such as `+QUEUED`, only keep their order.
    unconfirmed: SmallVec<Range<usize>, 16>,
    /// What its transactions publish once they are confirmed.
    pub(crate) messages: Vec<PendingMessage>,
}

impl RunReplies {
    /// Reserves the next position in `queue`.
    pub(crate) fn new(queue: &Arc<ReplyQueue>) -> Box<RunReplies> {
        let (bytes, unconfirmed) = (Vec::with_capacity(SIZE_INITIAL), SmallVec::new());
        Box::new(RunReplies {
            queue: queue.clone(),
            position: queue.reserve(),
            bytes,
            unconfirmed,
            messages: Vec::new(),
        })
    }

    pub(crate) fn push(&mut self, reply: &[u8], needs_confirmation: bool) {
        if needs_confirmation {
            self.unconfirmed.push(self.bytes.len()..self.bytes.len() + reply.len());
        }
        self.bytes.extend_from_slice(reply);
    }

    /// How many replies need the confirmation.
    pub(crate) fn unconfirmed_count(&self) -> usize {
        self.unconfirmed.len()
    }

    /// Replaces each of those by `error`.
    pub(super) fn fail(&mut self, error: &[u8]) {
        self.fail_where(error, |_| true);
    }

    fn fail_where(&mut self, error: &[u8], has_failed: impl Fn(usize) -> bool) {
        let (bytes, mut end) = (std::mem::take(&mut self.bytes), 0);
        for (index, reply) in std::mem::take(&mut self.unconfirmed).into_iter().enumerate() {
            self.push(&bytes[end..reply.start], false);
            end = reply.end;
            self.push(if has_failed(index) { error } else { &bytes[reply] }, true);
        }
        self.push(&bytes[end..], false);
    }
}

/// Those of a run's replies that one shard confirms. The last part to end delivers all replies.
#[derive(Debug)]
pub(crate) struct RunPart {
    replies: Arc<Mutex<Box<RunReplies>>>,
    pub(crate) position: u64,
    /// The indexes of its own among the unconfirmed replies, in ascending order.
    indexes: SmallVec<usize, 16>,
}

impl RunPart {
    /// The first part of a run. Reserves the next position in `queue`.
    pub(crate) fn new(queue: &Arc<ReplyQueue>) -> Box<RunPart> {
        let replies = RunReplies::new(queue);
        let (position, replies) = (replies.position, Arc::new(Mutex::new(replies)));
        Box::new(RunPart { replies, position, indexes: SmallVec::new() })
    }

    /// Another part of the same run.
    pub(crate) fn fork(&self) -> Box<RunPart> {
        let (replies, position) = (self.replies.clone(), self.position);
        Box::new(RunPart { replies, position, indexes: SmallVec::new() })
    }

    pub(crate) fn push(&mut self, reply: &[u8], needs_confirmation: bool) {
        let mut replies = self.replies.lock();
        if needs_confirmation {
            self.indexes.push(replies.unconfirmed_count());
        }
        replies.push(reply, needs_confirmation);
    }

    /// How many replies it confirms.
    pub(super) fn unconfirmed_count(&self) -> usize {
        self.indexes.len()
    }

    /// Replaces each of those by `error`.
    pub(super) fn fail(&self, error: &[u8]) {
        self.replies.lock().fail_where(error, |index| self.indexes.binary_search(&index).is_ok());
    }

    /// Returns the run's replies if no other part is left.
    pub(super) fn end(self) -> Option<Box<RunReplies>> {
        Arc::into_inner(self.replies).map(Mutex::into_inner)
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

    #[test]
    fn failure_of_a_part_replaces_only_its_replies_and_the_last_part_has_all() {
        let mut first = RunPart::new(&Arc::default());
        let mut second = first.fork();
        first.push(b":1", true);
        second.push(b":2", true);
        second.push(b"+QUEUED", false);
        first.push(b":3", true);
        second.push(b":4", true);
        second.fail(b"-ERR");
        assert!(second.end().is_none());
        assert_eq!(first.end().unwrap().bytes, b":1-ERR+QUEUED:3-ERR");
    }
}
