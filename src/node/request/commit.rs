//! Group commit: a batch's replies and frames are sent only after everything that it wrote or read
//! is in the WAL.
//!
//! ```text
//!  run … run ──► evict ──► spill ──► wait for WAL ─┬─ ok ─────► flush: frames to peers, replies
//!                                                  └─ failed ─► abandon: no result is sent
//! ```
//!
//! Reads wait too: what they saw may not be in a file yet, and a value returned to a client must
//! survive a crash.

use std::sync::Arc;

use crate::common::batch::Batch;
use kvorum_runtime::error;
use kvorum_runtime::task::{spawn, yield_now};
use kvorum_storage::log::LogError;

use super::Executor;

/// So many evictions take a millisecond or two. A task whose input keeps arriving would otherwise
/// repeat them a hundred times before the runtime looks for other clients.
const EVICTIONS_PER_TURN: u64 = 128;

impl Executor {
    /// Ends a batch: waits for the WAL, then sends its replies and frames.
    ///
    /// # Errors
    /// The writes are not in the WAL. They MAY still survive; no result was sent, and the waiting
    /// connections should be closed.
    pub async fn commit_batch(&self, batch: &mut Batch) -> Result<(), LogError> {
        self.finish_commands(batch);
        if let Some(log) = &self.engine.log {
            self.engine.store.spill_if_needed(batch.now);
            if !log.is_committed(&batch.commit)
                && let Err(why) = log.wait_committed(&batch.commit).await
            {
                return Err(self.on_commit_failed(batch, why));
            }
            batch.commit.clear();
        }
        self.coordinator.flush(batch);
        if batch.evicted_count >= EVICTIONS_PER_TURN {
            batch.evicted_count = 0;
            yield_now().await;
        }
        Ok(())
    }

    /// The same on a blocking thread.
    pub(crate) fn commit_batch_blocking(&self, batch: &mut Batch) -> Result<(), LogError> {
        self.finish_commands(batch);
        if let Some(log) = &self.engine.log {
            self.engine.store.spill_if_needed(batch.now);
            if let Err(why) = log.wait_committed_blocking(&batch.commit) {
                return Err(self.on_commit_failed(batch, why));
            }
            batch.commit.clear();
        }
        self.coordinator.flush(batch);
        Ok(())
    }

    /// Does what the batch's commands have made necessary.
    #[inline]
    fn finish_commands(&self, batch: &mut Batch) {
        self.router.scheduler.evict_if_needed(batch);
        self.router.scheduler.serve_blocked_clients(batch);
        batch.submit_held();
    }

    fn on_commit_failed(&self, batch: &mut Batch, why: LogError) -> LogError {
        error!(%why, "cannot commit a batch to the WAL; its clients get no reply");
        batch.commit.clear();
        self.abandon(batch);
        why
    }

    /// Commits a batch in a new task, for callers that cannot wait.
    pub(crate) fn spawn_commit(self: &Arc<Executor>, mut batch: Batch) {
        let node = self.clone();
        spawn(async move {
            // On failure, link events and deadlines complete the waiting requests.
            let _ = node.commit_batch(&mut batch).await;
        });
    }
}
