//! Background jobs that an operator can start: a snapshot and a full WAL compaction. Each runs on a
//! blocking thread.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use kvorum_runtime::task::spawn_blocking;
use kvorum_runtime::{error, info};
use kvorum_storage::node_state::require_together;

use super::Node;
use super::common::clock::now;
use super::engine::Engine;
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
        spawn_blocking(move || {
            let outcome = node.engine.take_snapshot(&dir, |part| {
                // From memory, because the node's own file is written in the background.
                if node.cluster.is_together_required() {
                    require_together(part)?;
                }
                node.linear.add_to_snapshot(part)
            });
            match &outcome {
                Ok(()) => info!(folder = %dir.display(), "snapshot written"),
                Err(error) => error!(%error, "snapshot failed"),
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

    /// Starts a full compaction of the node's WAL and those of its groups, on a blocking thread.
    /// Returns `false` if one is in progress.
    pub fn begin_rewrite(self: &Arc<Node>) -> bool {
        self.begin_rewrite_of(self.engines().collect())
    }

    /// Compacts the WALs that are idle and mostly dead. Call periodically.
    pub(super) fn shrink_idle_logs(self: &Arc<Node>) {
        if self.engine.rewrite.stats().running_since.is_none() {
            let idle: Vec<_> = self.engines().filter(|one| one.should_shrink_log()).collect();
            if !idle.is_empty() {
                self.begin_rewrite_of(idle);
            }
        }
    }

    /// The node's engine, then those of its loaded groups.
    fn engines(&self) -> impl Iterator<Item = Arc<Engine>> {
        let groups = self.engine.attached().into_iter().filter(|group| !group.is_loading());
        [self.engine.clone()].into_iter().chain(groups)
    }

    fn begin_rewrite_of(self: &Arc<Node>, engines: Vec<Arc<Engine>>) -> bool {
        let Some(guard) = self.engine.rewrite.begin(now()) else { return false };
        let node = self.clone();
        spawn_blocking(move || {
            let rewrite = |engine: Arc<Engine>| match engine.rewrite_log() {
                // The group was reloaded or dropped meanwhile, which is no failure of the disk.
                Err(_)
                    if !Arc::ptr_eq(&engine, &node.engine) && !node.engine.is_attached(&engine) =>
                {
                    Ok(())
                }
                outcome => outcome,
            };
            let outcome = engines.into_iter().map(rewrite).fold(Ok(()), Result::and);
            if let Err(error) = &outcome {
                error!(%error, "WAL compaction failed");
            }
            guard.end(outcome.is_ok());
        });
        true
    }
}
