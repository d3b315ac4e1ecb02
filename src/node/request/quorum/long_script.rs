//! Keeps long scripts away from the links at level `quorum`.
//!
//! An operation runs its command on the task that delivers its last response: the reader of a
//! peer's link. That task must neither run an endless script nor wait for one, or SCRIPT KILL
//! would never be read. So such a script gets its own thread, and while a script holds an
//! operation or its keys, responses to it are discarded and requested again. To the state machine
//! that is a slow peer. An operation that has changed nothing gets BUSY before it would time out.

use std::time::Duration;

use crate::common::batch::Batch;
use crate::common::slab::SlabKey;
use crate::common::{Request, VnodeRequest};
use crate::request::admission::refuse;
use kvorum_coordinator::operation::Effect;
use kvorum_resp::reply::Reply;
use kvorum_runtime::lock::{Mutex, MutexGuard};
use kvorum_runtime::task::spawn_blocking;
use kvorum_runtime::time::Instant;
use kvorum_storage::store::lock_wait::pause_for_locks;

use super::{QuorumCoordinator, QuorumTask};

/// Delay before a discarded response is requested again.
pub(super) const ASK_AGAIN_MS: u64 = 20;

/// An operation that stays locked for this long while a script runs is taken to be running it.
const LOCK_WAIT: Duration = Duration::from_millis(2);

/// Which thread runs an operation's command.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(in crate::request) enum RunThread {
    /// The one that delivers the last response.
    #[default]
    Current,
    /// Its own, which has not started yet. The operation takes no event meanwhile.
    Awaited,
    /// Its own.
    Own,
}

impl QuorumCoordinator {
    /// Pauses a request that a script has overtaken just before its round, too late to park it.
    /// Returns the BUSY error once it has waited long enough.
    #[cold]
    pub(super) fn pause_for_script(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        since: &mut Option<Instant>,
    ) -> Option<&'static str> {
        let since = since.get_or_insert_with(Instant::now);
        pause_for_locks();
        self.local.refresh_clocks(batch);
        let blocker = self.local.busy_script_for(request)?;
        self.local.scripting.must_refuse(blocker, true, since.elapsed()).then_some(blocker.error)
    }

    /// Runs an operation's command. `None` if it was refused, or passed to a blocking thread because
    /// it is a script that may take long or must wait for one.
    pub(super) fn run_around_scripts(
        &self,
        batch: &mut Batch,
        slab_key: SlabKey,
        operation: &mut QuorumTask,
    ) -> Option<Reply> {
        let may_take_long = operation.work.is_txn()
            && operation.work.request.with(|request| self.local.scripting.may_take_long(request));
        if may_take_long && self.offload_run(slab_key, operation) {
            return None;
        }
        loop {
            if let Some(reply) = self.try_run(batch, slab_key, operation) {
                return Some(reply);
            }
            if self.offload_run(slab_key, operation)
                || self.refuse_if_overdue(batch, slab_key, operation)
            {
                return None;
            }
            pause_for_locks();
            self.local.refresh_clocks(batch);
        }
    }

    /// Ends an operation with BUSY, if it has waited long enough for a script and is not a write
    /// that has run. Returns whether it did.
    #[cold]
    pub(super) fn refuse_if_overdue(
        &self,
        batch: &mut Batch,
        slab_key: SlabKey,
        operation: &mut QuorumTask,
    ) -> bool {
        let QuorumTask { machine, work, reply, reply_to, deadline, .. } = &mut *operation;
        let timeout_ms = u64::from(self.local.request_timeout_ms);
        let waited =
            Duration::from_millis(timeout_ms.saturating_sub(deadline.since(batch.monotonic)));
        let has_run = work.writes() && !reply.is_empty();
        let blocker = work.request.with(|request| self.local.busy_script_for(request));
        let overdue =
            blocker.filter(|&it| !has_run && self.local.scripting.must_refuse(it, true, waited));
        let Some((blocker, reply_to)) = overdue.and_then(|it| Some((it, reply_to.take()?))) else {
            return false;
        };
        refuse(batch, &work.request, reply_to, blocker.error);
        // This ends the state machine, whose own error is not needed.
        machine.on_deadline(&mut Vec::new());
        self.key_queues.finish_turn(batch, slab_key, operation);
        true
    }

    /// Passes the run to a blocking thread. Returns `false` if the caller must run the command.
    #[cold]
    fn offload_run(&self, slab_key: SlabKey, operation: &mut QuorumTask) -> bool {
        let is_wanted = operation.thread == RunThread::Current;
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
