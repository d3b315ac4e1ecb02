//! The disputes that wait for their poll: keys of which this node and a peer
//! [omit](kvorum_value::omission) each other's values.
//!
//! Invariants: disputes are resolved in order. An exchange counts only when the blocking disputes
//! that it has opened are resolved.

use std::collections::{BTreeMap, VecDeque};

use tokio::sync::Notify;

use kvorum_anti_entropy::pending_sync::SyncSeq;
use kvorum_base::id::{NodeId, VnodeId};
use kvorum_causality::watermark::Watermark;
use kvorum_runtime::lock::Mutex;
use kvorum_value::entry::Entry;
use kvorum_value::omission::Omission;

/// Exchanges pause while the disputes hold more bytes.
const QUEUE_SIZE_MAX: usize = 4 << 20;

/// The bytes of the disputes that share a poll and a sync.
const ROUND_SIZE_MAX: usize = 1 << 20;

/// A peer's state of a key, kept until its dispute is resolved.
#[derive(Debug)]
pub(crate) enum DisputedState {
    /// An encoded record.
    Record(Vec<u8>),
    /// An entry that has arrived in parts.
    Assembled(Box<Entry>),
}

/// Local values that the peer's state would remove.
#[derive(Debug)]
pub(crate) struct DisputedRemoval {
    pub(crate) omission: Omission,
    /// Whether eviction may delete the key at any time, so that no copy is kept.
    pub(crate) is_evictable: bool,
}

/// One key in dispute.
#[derive(Debug)]
pub(crate) struct Dispute {
    pub(crate) peer: NodeId,
    pub(crate) vnode: VnodeId,
    pub(crate) key: Vec<u8>,
    pub(crate) state: DisputedState,
    /// The GC watermark that came with the state.
    pub(crate) peer_watermark: Watermark,
    /// The pending-sync mark when it came.
    pub(crate) opened_at: SyncSeq,
    pub(crate) removal: Option<DisputedRemoval>,
    /// The peer's values that this node takes for deleted.
    pub(crate) rejection: Option<Omission>,
}

impl Dispute {
    fn size(&self) -> usize {
        let state = match &self.state {
            DisputedState::Record(bytes) => bytes.len(),
            DisputedState::Assembled(entry) => entry.size(),
        };
        let omissions = self.removal.iter().map(|it| &it.omission).chain(&self.rejection);
        let names: usize = omissions.flat_map(|it| &it.witnesses).map(|it| it.name().len()).sum();
        size_of::<Dispute>() + 3 * self.key.len() + state + names
    }
}

type Continuation = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct QueueState {
    waiting: VecDeque<Dispute>,
    /// Their bytes.
    size: usize,
    /// How many disputes have been opened. That is the number of the last one.
    opened: u64,
    /// The number of the last blocking dispute of each vnode that has one.
    blocked_vnodes: BTreeMap<VnodeId, u64>,
    /// The same for each key whose removal is disputed.
    removed_keys: BTreeMap<Vec<u8>, u64>,
    /// What waits for the dispute of a number.
    continuations: Vec<(u64, Continuation)>,
}

/// The open disputes of a node.
#[derive(Default)]
pub(crate) struct DisputeQueue {
    state: Mutex<QueueState>,
    /// Signals a new dispute.
    pub(crate) wake: Notify,
}

impl DisputeQueue {
    /// Opens a dispute. If it `is_blocking`, no exchange of its vnode counts until it is resolved.
    pub(super) fn open(&self, dispute: Dispute, is_blocking: bool) {
        let state = &mut *self.state.lock();
        (state.opened, state.size) = (state.opened + 1, state.size + dispute.size());
        if is_blocking {
            state.blocked_vnodes.insert(dispute.vnode, state.opened);
        }
        if dispute.removal.is_some() {
            state.removed_keys.insert(dispute.key.clone(), state.opened);
        }
        state.waiting.push_back(dispute);
        self.wake.notify_one();
    }

    /// Whether `vnode` has a blocking dispute.
    pub(crate) fn blocks(&self, vnode: VnodeId) -> bool {
        self.state.lock().blocked_vnodes.contains_key(&vnode)
    }

    /// Whether this node has a value of `key` that may turn out to be deleted.
    pub(crate) fn may_remove(&self, key: &[u8]) -> bool {
        self.state.lock().removed_keys.contains_key(key)
    }

    /// Whether exchanges must pause.
    pub(crate) fn is_full(&self) -> bool {
        self.state.lock().size > QUEUE_SIZE_MAX
    }

    /// Calls `then` once the blocking disputes that `vnode` has now are resolved.
    pub(crate) fn after(&self, vnode: VnodeId, then: impl FnOnce() + Send + 'static) {
        let mut state = self.state.lock();
        match state.blocked_vnodes.get(&vnode) {
            Some(&last) => state.continuations.push((last, Box::new(then))),
            None => {
                drop(state);
                then();
            }
        }
    }

    /// Takes the oldest disputes, and returns them with the number of the last.
    pub(crate) fn take_round(&self) -> (Vec<Dispute>, u64) {
        let (mut state, mut round, mut size) = (self.state.lock(), Vec::new(), 0);
        while size < ROUND_SIZE_MAX
            && let Some(dispute) = state.waiting.pop_front()
        {
            size += dispute.size();
            round.push(dispute);
        }
        state.size -= size;
        (round, state.opened - state.waiting.len() as u64)
    }

    /// The disputes up to this number are closed. If one of them `has_failed`, all continuations
    /// are dropped, so that their exchanges stay pending.
    pub(crate) fn close_round(&self, last: u64, has_failed: bool) {
        let mut state = self.state.lock();
        state.blocked_vnodes.retain(|_, number| *number > last);
        state.removed_keys.retain(|_, number| *number > last);
        let is_due = |(number, _): &mut (u64, Continuation)| *number <= last || has_failed;
        let due = Vec::from_iter(state.continuations.extract_if(.., is_due));
        drop(state);
        due.into_iter().filter(|_| !has_failed).for_each(|(_, then)| then());
    }
}
