//! Per-key ordering of quorum operations: operations on one key keep their clients' order, while
//! their RPCs overlap.
//!
//! ```text
//!  SET k 1 ─► asks ───► runs ─► acknowledged       a write runs after the previous one;
//!  SET k 2 ─► asks ───·─► runs ─► acknowledged     a read replies after the previous one,
//!  SET k 3 ─► asks ───··─► runs ─► acknowledged    and never from an older state
//! ```
//!
//! A session submits writes of one key concurrently, and likewise reads; between the two kinds it
//! waits (`server/session/key_order.rs`). Here each queue holds the operations of one kind, on one
//! key, from one origin (this node's clients, or those of one peer), in arrival order.
//!
//! Invariant: no task that holds an operation's lock waits for the lock of an earlier one.

use std::collections::VecDeque;

use crate::common::batch::{Batch, ReadyOperation, ReplyTo};
use crate::common::slab::SlabKey;
use kvorum_base::hash::{Digest, PrehashedMap};
use kvorum_base::id::MemberIndex;
use kvorum_runtime::lock::Mutex;

use super::{QuorumCoordinator, QuorumTask};

/// Identifies a queue by a hash. A collision only serializes two queues.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::request) struct KeyQueueId(pub(in crate::request) u64);

/// The last operation of each queue.
#[derive(Debug, Default)]
pub(crate) struct KeyQueues(pub(in crate::request) Mutex<PrehashedMap<SlabKey>>);

impl KeyQueueId {
    /// `origin` is the peer that forwarded the request, or `None` for a local client. `key` is the
    /// key's hash.
    pub(in crate::request) fn new(
        origin: Option<MemberIndex>,
        writes: bool,
        key: u64,
    ) -> KeyQueueId {
        let which = origin.map_or(0, |peer| u64::from(peer) + 1) << 1 | u64::from(writes);
        KeyQueueId(key.wrapping_add(which.wrapping_mul(0x9E37_79B9_7F4A_7C15)))
    }
}

/// An operation's position in its queue.
#[derive(Debug, Default)]
pub(crate) struct QueuePosition {
    pub(in crate::request) queue: Option<KeyQueueId>,
    pub(crate) is_waiting: bool,
    /// It has run, replied or failed, so the next one may proceed unless this one is still waiting.
    is_finished: bool,
    has_released_next: bool,
    /// Whether it has read its keys again since it started.
    pub(in crate::request) has_reread: bool,
    pub(crate) next: Option<SlabKey>,
}

impl QueuePosition {
    /// The tail of a queue. It waits until it is known whether there is a predecessor.
    pub(in crate::request) fn at_end(reply_to: &ReplyTo, writes: bool, key: u64) -> QueuePosition {
        QueuePosition {
            queue: Some(KeyQueueId::new(reply_to.peer(), writes, key)),
            is_waiting: true,
            ..QueuePosition::default()
        }
    }

    /// The only position in a queue.
    pub(in crate::request) fn alone(line: KeyQueueId) -> QueuePosition {
        QueuePosition { queue: Some(line), ..QueuePosition::default() }
    }
}

impl KeyQueues {
    /// Marks an operation as far enough along for its successor to proceed.
    pub(in crate::request) fn finish_turn(
        &self,
        batch: &mut Batch,
        slab_key: SlabKey,
        operation: &mut QuorumTask,
    ) {
        operation.position.is_finished = true;
        if !operation.position.is_waiting {
            // A later operation has also read later, unless this one read again.
            let read_digest =
                operation.machine.read_digest().filter(|_| operation.position.has_reread);
            self.release_next(
                &mut batch.ready_operations,
                slab_key,
                &mut operation.position,
                read_digest,
            );
        }
    }

    fn release_next(
        &self,
        turns: &mut VecDeque<ReadyOperation>,
        slab_key: SlabKey,
        position: &mut QueuePosition,
        read_digest: Option<Digest>,
    ) {
        let Some(line) = position.queue else { return };
        if std::mem::replace(&mut position.has_released_next, true) {
            return;
        }
        match position.next.take() {
            Some(next) => turns.push_back(ReadyOperation { next, read_digest }),
            None => self.leave_queue(slab_key, line),
        }
    }

    /// Removes the queue if `slab_key` is its last operation.
    pub(in crate::request) fn leave_queue(&self, slab_key: SlabKey, line: KeyQueueId) {
        let mut queues = self.0.lock();
        if queues.get(&line.0) == Some(&slab_key) {
            queues.remove(&line.0);
        }
    }
}

impl QuorumCoordinator {
    /// Appends a new operation, not yet visible to other tasks, to its queue. Returns `false` if it
    /// has no predecessor.
    pub(in crate::request) fn enqueue_operation(
        &self,
        slab_key: SlabKey,
        line: Option<KeyQueueId>,
    ) -> bool {
        let Some(line) = line else { return false };
        let last = self.key_queues.0.lock().insert(line.0, slab_key);
        let Some(last) = last.and_then(|last| self.operation(last)) else { return false };
        let mut last = self.lock_operation(&last);
        if last.position.has_released_next {
            return false;
        }
        last.position.next = Some(slab_key);
        true
    }

    /// Resumes the operations whose turn has come. Call after anything that may finish an
    /// operation's turn.
    pub(in crate::request) fn run_ready_operations(&self, batch: &mut Batch) {
        while let Some(ReadyOperation { next, read_digest }) = batch.ready_operations.pop_front() {
            let Some(operation) = self.operation(next) else { continue };
            let mut operation = operation.lock();
            operation.position.is_waiting = false;
            if operation.position.is_finished {
                // It has failed in the meantime.
                self.key_queues.release_next(
                    &mut batch.ready_operations,
                    next,
                    &mut operation.position,
                    read_digest,
                );
                self.operations.remove(next);
                continue;
            }
            let may_be_older =
                read_digest.is_some() && read_digest != operation.machine.read_digest();
            self.on_turn(batch, next, &mut operation, may_be_older);
        }
    }
}
