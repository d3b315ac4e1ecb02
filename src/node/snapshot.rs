//! Background jobs that an operator can start: a snapshot and a full WAL compaction. Each runs on a
//! blocking thread.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use super::Node;
use super::common::clock::now;
use super::engine::jobs::JobGuard;

/// A snapshot that has been reserved but not written yet.
#[derive(Debug)]
pub struct PendingSnapshot {
    node: Arc<Node>,
    guard: JobGuard,
}

impl PendingSnapshot {
    /// Writes the snapshot to `dir` on a blocking thread and calls `done` with the result.
    pub fn run(self, dir: PathBuf, done: impl FnOnce(io::Result<()>) + Send + 'static) {
        let PendingSnapshot { node, guard } = self;
        tokio::task::spawn_blocking(move || {
            let outcome = node.engine.take_snapshot(&dir);
            match &outcome {
                Ok(()) => tracing::info!(folder = %dir.display(), "snapshot written"),
                Err(error) => tracing::error!(%error, "snapshot failed"),
            }
            guard.end(outcome.is_ok());
            done(outcome);
        });
    }
}

impl Node {
    /// Reserves a snapshot. Returns `None` if one is in progress.
    pub fn begin_save(self: &Arc<Node>) -> Option<PendingSnapshot> {
        let guard = self.engine.snapshot.begin(now())?;
        Some(PendingSnapshot { node: self.clone(), guard })
    }

    /// Starts a full WAL compaction on a blocking thread. Returns `false` if one is in progress.
    pub fn begin_rewrite(self: &Arc<Node>) -> bool {
        let Some(guard) = self.engine.rewrite.begin(now()) else { return false };
        let node = self.clone();
        tokio::task::spawn_blocking(move || {
            let outcome = node.engine.rewrite_log();
            if let Err(error) = &outcome {
                tracing::error!(%error, "WAL compaction failed");
            }
            guard.end(outcome.is_ok());
        });
        true
    }
}
