//! This node's part in a [prefix move](kvorum_ring::prefix_move): it searches for keys with the
//! prefix and reports the outcome to the client.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::common::clock;
use crate::request::scheduler::Scheduler;
use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_meta::contract_change::PrefixCheck;
use kvorum_ring::contract::Contract;
use kvorum_ring::database::{Database, name_of};
use kvorum_ring::prefix_move::MovePhase;
use kvorum_ring::topology::{Epoch, Topology};
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::task::spawn_blocking;
use kvorum_runtime::thread;
use kvorum_runtime::time::{Instant, sleep};

use super::TopologyService;

/// Timeout for a prefix move, in which every member scans all of its keys twice.
pub const PREFIX_MOVE_TIMEOUT: Duration = Duration::from_secs(120);

/// Interval between checks for completion.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long the search waits for the locks of a shard.
const LOCKS_WAIT_MAX: Duration = Duration::from_secs(20);

/// State of the local search for keys with the moving prefix.
#[derive(Debug, Default)]
pub(crate) struct PrefixSearch {
    /// The epoch of the phase for which the last search was started.
    started_epoch: AtomicU64,
    result: Mutex<PrefixCheck>,
}

impl PrefixSearch {
    fn record(&self, result: PrefixCheck) {
        let mut last = self.result.lock();
        if result.since > last.since {
            *last = result;
        }
    }
}

impl TopologyService {
    /// Does the local work of the current phase, and returns the latest search result.
    pub(crate) fn poll_prefix_move(self: &Arc<TopologyService>) -> PrefixCheck {
        let topology = self.cluster.topology();
        if let Some(prefix_move) =
            topology.prefix_move().filter(|one| one.since <= self.cluster.fenced().0)
        {
            let since = Epoch(prefix_move.since);
            let is_new =
                || self.prefix_search.started_epoch.swap(since.0, Ordering::AcqRel) != since.0;
            match prefix_move.phase {
                MovePhase::Closed if !self.has_hints() => {
                    self.prefix_search.record(PrefixCheck { since, has_keys: false });
                }
                MovePhase::Requested | MovePhase::Drained if is_new() => {
                    let (node, topology, prefix) =
                        (self.clone(), topology.clone(), prefix_move.prefix.clone());
                    spawn_blocking(move || {
                        let has_keys = node.has_keys(&topology, &prefix);
                        node.prefix_search.record(PrefixCheck { since, has_keys });
                    });
                }
                _ => {}
            }
        }
        *self.prefix_search.result.lock()
    }

    fn has_hints(&self) -> bool {
        let routes = &self.cluster.routes;
        let mut others =
            self.cluster.vnodes().filter(|&vnode| !routes.receives_writes(vnode, routes.me()));
        others.any(|vnode| self.engine.store.counts(vnode).key_count > 0)
    }

    /// Whether this node stores a key with `prefix` in any database, ignoring keyspaces with longer
    /// prefixes.
    fn has_keys(&self, topology: &Topology, prefix: &[u8]) -> bool {
        let keyspaces = topology.keyspaces();
        let is_match = |stored: &[u8]| {
            let name = name_of(stored);
            name.starts_with(prefix)
                && Database::of(stored) != Database::INTERNAL
                && keyspaces.of(name).is_none_or(|one| one.prefix.len() <= prefix.len())
        };
        topology.vnodes_in(keyspaces.ring_of(prefix)).map(VnodeId).any(|vnode| {
            let group = self.executor.groups.of_vnode(vnode);
            let (scheduler, now) = match group.map(|group| (group.scheduler(), group.spec.id)) {
                None => (self.executor.router.scheduler.clone(), clock::now()),
                // Only the group's own clock says what has expired.
                Some((Some(scheduler), _)) => (scheduler, UnixMs(0)),
                // A replica that is loading cannot tell.
                Some((None, id)) => {
                    let views = self.linear.views();
                    return views.iter().any(|view| view.spec.id == id && view.is_loading);
                }
            };
            let mut is_any = !outlasts_locks(&scheduler);
            scheduler.engine.store.read(vnode, now, |keys| {
                keys.scan(0..1 << 16, |key, _| is_any |= is_match(key));
            });
            is_any
        })
    }

    /// Waits until all reachable nodes have applied the end of the prefix move that gives `prefix`
    /// this contract, or none.
    ///
    /// # Errors
    /// The move failed or its outcome is unknown; the text of the error reply.
    pub(crate) async fn wait_for_prefix_move(
        &self,
        prefix: &[u8],
        contract: Option<Contract>,
    ) -> Result<(), String> {
        let deadline = Instant::now() + PREFIX_MOVE_TIMEOUT;
        while Instant::now() < deadline {
            let topology = self.cluster.topology();
            let own = topology.keyspaces().of(prefix).filter(|one| one.prefix == prefix);
            let is_done = own.and_then(|one| one.contract) == contract;
            match topology.prefix_move().filter(|one| one.prefix == prefix).map(|one| one.phase) {
                _ if is_done && self.cluster.fenced() >= topology.epoch() => return Ok(()),
                Some(MovePhase::Failed(why)) if !is_done => return Err(why.to_string()),
                // The next move has already started.
                None if !is_done => break,
                _ => sleep(POLL_INTERVAL).await,
            }
        }
        Err("UNCERTAIN the change was started: check KV.KEYSPACE LIST for its result".to_owned())
    }
}

/// Waits until the locks that a replica has now are gone, since their requests may yet write any
/// key. Returns `false` if that takes too long.
fn outlasts_locks(replica: &Scheduler) -> bool {
    let (deadline, earlier) = (Instant::now() + LOCKS_WAIT_MAX, replica.local.stored_locks());
    while let (Ok(earlier), Ok(now)) = (&earlier, replica.local.stored_locks()) {
        let is_over = !now.iter().any(|lock| earlier.contains(lock));
        if is_over || Instant::now() >= deadline {
            return is_over;
        }
        thread::sleep(POLL_INTERVAL);
    }
    false
}
