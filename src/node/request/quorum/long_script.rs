//! Keeps long scripts away from the links at level `quorum`.
//!
//! An operation runs its command on the task that delivers its last response: the reader of a
//! peer's link. That task must neither run an endless script nor wait for one, or SCRIPT KILL
//! would never be read. So such a script gets its own thread, and while a script holds an
//! operation or its keys, responses to it are discarded and requested again. To the state machine
//! that is a slow peer.

use std::time::Duration;

use crate::coordinator::operation::Effect;
use crate::node::common::VnodeRequest;
use crate::node::common::slab::SlabKey;
use crate::runtime::lock::{Mutex, MutexGuard};
use crate::runtime::task::spawn_blocking;

use super::{QuorumCoordinator, QuorumTask};

/// Delay before a discarded response is requested again.
pub(super) const ASK_AGAIN_MS: u64 = 20;

/// An operation that stays locked for this long while a script runs is taken to be running it.
const LOCK_WAIT: Duration = Duration::from_millis(2);

/// Which thread runs an operation's command.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(in crate::node::request) enum RunThread {
    /// The one that delivers the last response.
    #[default]
    Current,
    /// Its own, which has not started yet. The operation takes no event meanwhile.
    Awaited,
    /// Its own.
    Own,
}

impl QuorumCoordinator {
    /// Passes the run of a script that may take long to a blocking thread. Returns `false` if the
    /// caller must run the command.
    pub(super) fn offload_run(&self, slab_key: SlabKey, operation: &mut QuorumTask) -> bool {
        let is_wanted = operation.thread == RunThread::Current
            && operation.work.is_txn()
            && operation.work.request.with(|request| self.local.scripting.may_take_long(request));
        let Some(node) = is_wanted.then(|| self.executor.upgrade()).flatten() else {
            return false;
        };
        operation.thread = RunThread::Awaited;
        spawn_blocking(move || {
            let Some(operation) = node.coordinator.operation(slab_key) else { return };
            let mut batch = node.batch();
            node.begin(&mut batch);
            let mut operation = operation.lock();
            operation.thread = RunThread::Own;
            node.coordinator.apply_effects(&mut batch, slab_key, &mut operation, vec![Effect::Run]);
            drop(operation);
            node.coordinator.run_ready_operations(&mut batch);
            // On failure, the operation is answered at its deadline.
            let _ = node.commit_batch_blocking(&mut batch);
        });
        true
    }

    /// Locks an operation, which may be running a script.
    pub(super) fn lock_operation<'o>(
        &self,
        operation: &'o Mutex<QuorumTask>,
    ) -> MutexGuard<'o, QuorumTask> {
        self.engine.store.lock(operation)
    }

    /// Locks an operation for an event that can be left out or repeated. `None` if it runs a script
    /// or is about to.
    pub(super) fn lock_unless_running<'o>(
        &self,
        operation: &'o Mutex<QuorumTask>,
    ) -> Option<MutexGuard<'o, QuorumTask>> {
        let locked = loop {
            match operation.try_lock_for(LOCK_WAIT) {
                Some(locked) => break locked,
                None if self.engine.store.is_script_running() => return None,
                None => {}
            }
        };
        (locked.thread != RunThread::Awaited).then_some(locked)
    }

    /// Whether a long-running script holds the locks that an operation needs.
    pub(super) fn is_behind_script(&self, operation: &QuorumTask) -> bool {
        self.engine.store.is_script_running()
            && operation.work.request.with(|request| {
                self.local.is_behind_script(VnodeRequest { request, vnode: operation.work.vnode })
            })
    }
}
