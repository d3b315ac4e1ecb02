//! Locks every slot of every shard, so that a backup finds no request half done.
//!
//! The first shard's lock orders the backups among themselves. The other shards are locked at once:
//! a request that meets such a lock [gives up its own](crate::request::group::slot_locks).
//! All clients of the shards wait meanwhile, so a backup has no more time than their requests.

use std::sync::Arc;

use crate::request::Executor;
use kvorum_linear::txn::message::PartHeader;
use kvorum_runtime::task::{Task, spawn};
use kvorum_runtime::time::{Instant, timeout_at};

use super::client::{PartContent, ShardClient};
use super::plan::Shard;

const TOO_SLOW: &str = "TRYAGAIN the shards could not be locked in time";
const LOCK_LOST: &str = "TRYAGAIN a shard has changed while the backup began";

impl Executor {
    /// Runs `work` while all shards are locked, for a request that arrived at `asked_at`.
    ///
    /// # Errors
    /// The line of the error reply. `work` may have run in part, or without the locks.
    pub(crate) async fn with_shards_locked<T>(
        self: &Arc<Self>,
        asked_at: Instant,
        work: impl Future<Output = T>,
    ) -> Result<T, String> {
        let groups = self.groups.all().into_iter().filter(|group| group.spec.shard.is_some());
        let mut shards: Vec<Shard> = groups.map(|group| group.spec.vnodes.start).collect();
        shards.sort_unstable();
        let Some(&home) = shards.last() else { return Ok(work.await) };
        let deadline = asked_at + self.time_for_locks(shards.len());
        let header = ShardClient::new(self.clone(), None).new_header(home);
        let locks = ShardLocks { node: self.clone(), header, shards: Vec::new() };
        let locked = async {
            // In a task, so that no lock is granted after its release.
            let locking = spawn(locks.acquire(shards, deadline));
            let mut locks = locking.await.map_err(|why| format!("ERR {why}"))??;
            let done = work.await;
            let were_held = locks.release().await.unwrap_or(false);
            were_held.then_some(done).ok_or_else(|| LOCK_LOST.to_owned())
        };
        timeout_at(deadline, locked).await.unwrap_or_else(|_| Err(TOO_SLOW.to_owned()))
    }
}

/// The locks on whole shards, which end when this is dropped.
struct ShardLocks {
    node: Arc<Executor>,
    header: PartHeader,
    shards: Vec<Shard>,
}

impl ShardLocks {
    async fn acquire(mut self, shards: Vec<Shard>, deadline: Instant) -> Result<Self, String> {
        let mut client = ShardClient::new(self.node.clone(), None);
        for round in [&shards[..1], &shards[1..]] {
            if Instant::now() >= deadline {
                return Err(TOO_SLOW.to_owned());
            }
            self.shards.extend(round);
            let lock =
                |&shard| client.part(Some(shard), self.header.clone(), &PartContent::default());
            let answers = client.send_all(&Vec::from_iter(round.iter().map(lock))).await;
            if let Some(line) = answers.into_iter().find_map(Result::err) {
                let why = String::from_utf8_lossy(&line[1..]);
                return Err(format!("TRYAGAIN a shard cannot be locked ({})", why.trim_end()));
            }
        }
        Ok(self)
    }

    /// The task returns whether all were still there.
    fn release(&mut self) -> Task<bool> {
        let (shards, header) = (std::mem::take(&mut self.shards), self.header.clone());
        let mut client = ShardClient::new(self.node.clone(), None);
        spawn(async move { client.release(&header, &shards).await == shards.len() })
    }
}

impl Drop for ShardLocks {
    fn drop(&mut self) {
        if !self.shards.is_empty() {
            drop(self.release());
        }
    }
}
