//! The queue between a peer's link and its [exchange task](super::exchange).

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tokio::sync::Notify;

use kvorum_anti_entropy::message::Message;
use kvorum_base::id::{MemberIndex, VnodeId};
use kvorum_ring::topology::MEMBERS_MAX;
use kvorum_runtime::lock::Mutex;

use super::commands::DivergenceCheck;

/// The mailboxes of all peers.
#[derive(Clone, Debug)]
pub(crate) struct ExchangeMailboxes(Arc<[ExchangeMailbox]>);

impl ExchangeMailboxes {
    pub(super) fn new() -> ExchangeMailboxes {
        ExchangeMailboxes((0..MEMBERS_MAX).map(|_| ExchangeMailbox::default()).collect())
    }

    pub(crate) fn of(&self, peer: MemberIndex) -> &ExchangeMailbox {
        &self.0[usize::from(peer)]
    }

    /// Wakes all exchange tasks to check for due work.
    pub(super) fn wake_all(&self) {
        let used = self.0.iter().filter(|it| it.has_task.load(Ordering::Acquire));
        used.for_each(ExchangeMailbox::wake);
    }
}

/// The input queue of one peer's exchange task, and the times of its last activity.
#[derive(Debug, Default)]
pub(crate) struct ExchangeMailbox {
    pub(super) messages: Mutex<VecDeque<(VnodeId, Message)>>,
    pub(super) dry_runs: Mutex<VecDeque<(VnodeId, Arc<DivergenceCheck>)>>,
    /// The ids and keys of the peer's requests for whole entries.
    pub(super) entry_requests: Mutex<VecDeque<(u64, Vec<u8>)>>,
    pub(super) link_lost: AtomicBool,
    /// Whether the task has been spawned.
    pub(super) has_task: AtomicBool,
    /// Monotonic time of the last message or entry.
    pub(super) last_received: AtomicU64,
    /// When an exchange last completed; 0: never.
    pub(super) last_completed: AtomicU64,
    pub(super) wake: Notify,
}

impl ExchangeMailbox {
    pub(super) fn post(&self, vnode: VnodeId, message: Message) {
        self.messages.lock().push_back((vnode, message));
        self.wake.notify_one();
    }

    /// Queues the peer's request for the entry of `key`.
    pub(crate) fn post_entry_request(&self, id: u64, key: &[u8]) {
        self.entry_requests.lock().push_back((id, key.to_vec()));
        self.wake.notify_one();
    }

    pub(super) fn has_entry_requests(&self) -> bool {
        !self.entry_requests.lock().is_empty()
    }

    /// Queues a dry-run comparison of `vnode`. The link may close before it finishes.
    pub(crate) fn queue_dry_run(&self, vnode: VnodeId, dry_run: Arc<DivergenceCheck>) {
        self.dry_runs.lock().push_back((vnode, dry_run));
        self.wake.notify_one();
    }

    /// Signals that the link has closed, and drops the messages that came over it.
    pub(super) fn link_lost(&self) {
        self.messages.lock().clear();
        self.entry_requests.lock().clear();
        self.link_lost.store(true, Ordering::Release);
        self.wake.notify_one();
    }

    pub(crate) fn wake(&self) {
        self.wake.notify_one();
    }
}
