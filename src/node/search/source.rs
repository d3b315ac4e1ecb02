//! Runs a query on one store of this node, and answers only if that misses no acknowledged write.
//!
//! A coordinator's vnodes must be settled before and after. A leader confirms afterwards, in the
//! term in which it began, that it still leads and that all it has seen is committed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard};

use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_coordinator::admission::AdmissionError;
use kvorum_coordinator::replica_set::Coordination;
use kvorum_runtime::task::spawn_blocking;
use kvorum_runtime::thread::run_parallel;
use kvorum_runtime::time::{Instant, sleep, timeout};
use kvorum_search::document::StoredDocument;
use kvorum_search::error::SearchError;
use kvorum_search::scope::{HashFields, QueryScope};
use kvorum_storage::store::Store;

use super::SearchService;
use super::message::{Answers, Delay, SearchMessage};
use super::query::{Query, QuerySource, TIMED_OUT};
use super::store_index::{IndexState, StoreIndex};
use crate::request::group::LinearGroup;

/// A query does so many steps of its index's work itself, before it waits for the indexer.
const CATCH_UP_STEPS_MAX: usize = 32;

/// Then it looks so often, for so long. After that its client's node asks again.
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(10);
const CATCH_UP_WAIT_MAX: Duration = Duration::from_secs(5);

/// What a query sees of one index.
struct IndexScope<'a> {
    index: &'a StoreIndex,
    vnodes: &'a [VnodeId],
    deadline: Instant,
    memory_max: usize,
    threads: usize,
}

/// A query's hold on an index.
enum IndexLock {
    Current(OwnedRwLockReadGuard<IndexState>),
    /// The query does some of the index's work first.
    Behind(OwnedRwLockWriteGuard<IndexState>),
}

impl QueryScope for IndexScope<'_> {
    fn vnodes(&self) -> &[VnodeId] {
        self.vnodes
    }

    fn load(
        &self,
        vnode: VnodeId,
        key: &[u8],
        fields: HashFields<'_>,
    ) -> Result<Option<StoredDocument>, SearchError> {
        self.index.load(vnode, key, fields).map_err(|why| SearchError(unreadable(&why.to_string())))
    }

    fn check_deadline(&self) -> Result<(), SearchError> {
        if Instant::now() < self.deadline { Ok(()) } else { Err(SearchError::new(TIMED_OUT)) }
    }

    fn memory_max(&self) -> usize {
        self.memory_max
    }

    fn threads(&self) -> usize {
        self.threads
    }

    fn run_parallel(&self, count: usize, part: &(dyn Fn(usize) + Sync)) {
        run_parallel(count, part);
    }
}

fn unreadable(why: &str) -> String {
    format!("TRYAGAIN a key of the index cannot be read: {why}")
}

impl SearchService {
    /// Whether this node's replicas of `vnodes`, which are in no group, have missed no write.
    pub(super) fn is_whole(&self, vnodes: &[VnodeId]) -> bool {
        let (executor, routes) = (&self.executor, &self.executor.cluster.routes);
        !executor.engine.is_loading()
            && routes.reachability(routes.me()).is_quorum_eligible()
            && vnodes.iter().all(|&vnode| {
                routes.is_serving(vnode, routes.me())
                    && executor.cluster.is_settled(vnode)
                    && !executor.engine.damaged.contains(vnode)
            })
    }

    /// Whether no other replica can gather a write quorum for those of `vnodes` at level `quorum`.
    /// One that this node does not reach could, unless its peers do not reach it either. So could one
    /// whose link has failed unnoticed, so each linked one must answer.
    async fn is_only_coordinator(&self, vnodes: &[VnodeId]) -> bool {
        let (cluster, routes) = (&self.executor.cluster, &self.executor.cluster.routes);
        let strict = vnodes.iter().filter(|&&vnode| cluster.strictest_at(vnode).is_strict());
        let replicas =
            BTreeSet::from_iter(strict.flat_map(|&it| routes.replicas(it).iter().copied()));
        let (linked, unlinked): (Vec<_>, Vec<_>) = (replicas.into_iter())
            .filter(|&replica| replica != routes.me())
            .partition(|&replica| routes.reachability(replica).is_linked());
        let nodes = unlinked.into_iter().map(|replica| routes.node(replica)).collect();
        self.is_agreed(linked, &SearchMessage::Unlinked { nodes }).await
    }

    /// Runs `query` on such vnodes. Errors are reply lines.
    pub(super) async fn run_as_coordinator(
        &self,
        query: &Arc<Query>,
        vnodes: Vec<VnodeId>,
    ) -> Result<Answers, String> {
        let (executor, cluster) = (&self.executor, &self.executor.cluster);
        let is_left_to_home = |&vnode: &VnodeId| {
            cluster.strictest_at(vnode).is_strict()
                && cluster.routes.coordination(vnode) == Coordination::Standby
        };
        if query.source == QuerySource::Coordinators && vnodes.iter().any(is_left_to_home) {
            return Ok(Answers::unavailable(vnodes, AdmissionError::HomeUnreachable.to_string()));
        }
        // Without R replicas, another node may be acknowledging writes that this one misses.
        let lacks_quorum = |&vnode: &VnodeId| {
            let r = cluster.strictest_at(vnode).r.min(cluster.routes.replicas(vnode).len() as u8);
            cluster.routes.route(vnode).eligible < r
        };
        if query.source == QuerySource::Coordinators && vnodes.iter().any(lacks_quorum) {
            let line = "NOQUORUM some keys of the index have fewer than R reachable replicas";
            return Ok(Answers::unavailable(vnodes, line.into()));
        }
        // The last writes of the previous coordinator may be on their way.
        if !executor.router.handover.is_paused() && self.is_whole(&vnodes) {
            let answers = self.run_on_store(query, &executor.engine.store, &vnodes).await?;
            let is_only_writer =
                query.source == QuerySource::OwnReplicas || self.is_only_coordinator(&vnodes).await;
            if is_only_writer && self.is_whole(&vnodes) {
                // Like any read, it shows no write that a crash could undo.
                let mut batch = executor.batch();
                executor.begin(&mut batch);
                executor.engine.require_scan_commit(&mut batch, vnodes.iter().copied());
                let committed = executor.commit_batch(&mut batch).await;
                return committed.map(|()| answers).map_err(|why| format!("MISCONF {why}"));
            }
        }
        let line = format!("TRYAGAIN {} is catching up with its peers", executor.cluster.id());
        Ok(Answers::unavailable(vnodes, line))
    }

    /// The same for vnodes of `group`.
    pub(super) async fn run_as_leader(
        &self,
        query: &Arc<Query>,
        (group, vnodes): (&LinearGroup, Vec<VnodeId>),
    ) -> Result<Answers, String> {
        if let Some(leader) = group.serving_scheduler()
            && let Some(term) = self.executor.begin_long_read(&leader).await
        {
            let answers = self.run_on_store(query, &leader.engine.store, &vnodes).await?;
            if answers.parts.is_empty() || self.executor.confirm_long_read(leader, term).await {
                return Ok(answers);
            }
        }
        Ok(Answers::unavailable(vnodes, "TRYAGAIN a keyspace's leader is changing".into()))
    }

    async fn run_on_store(
        &self,
        query: &Arc<Query>,
        store: &Arc<Store>,
        vnodes: &[VnodeId],
    ) -> Result<Answers, String> {
        let find = || self.indexer.index_of((query.id, &query.definition), store, vnodes);
        let mut found = find()?;
        if found.is_none() {
            self.indexer.reconcile(&self.catalog);
            found = find()?;
        }
        let Some(index) = found else {
            let line = "TRYAGAIN the index or its keyspaces are changing".into();
            return Ok(Answers::unavailable(vnodes.to_vec(), line));
        };
        let (mark, began) = (index.mark(), Instant::now());
        let mut may_catch_up = true;
        // With the same mark, so that steady writers do not keep it waiting.
        loop {
            let answers =
                self.run_if_current(query, (&index, vnodes), (mark, may_catch_up)).await?;
            // It must not keep an index alive that has been freed.
            let is_kept = || matches!(find(), Ok(Some(kept)) if Arc::ptr_eq(&kept, &index));
            if answers.left.is_empty() || !is_kept() || began.elapsed() >= CATCH_UP_WAIT_MAX {
                return Ok(answers);
            }
            may_catch_up = false;
            self.indexer.wake();
            sleep(CATCH_UP_POLL_INTERVAL).await;
        }
    }

    async fn run_if_current(
        &self,
        query: &Arc<Query>,
        (index, vnodes): (&Arc<StoreIndex>, &[VnodeId]),
        (mark, may_catch_up): (u64, bool),
    ) -> Result<Answers, String> {
        let (index, vnodes, now) = (index.clone(), vnodes.to_vec(), index.now());
        // Keys may expire all the time, so the indexer alone may never have reached the present.
        let may_catch_up = may_catch_up || index.is_current(mark, UnixMs(0));
        let is_behind = !index.is_current(mark, now);
        let must_step = is_behind && may_catch_up || index.has_time_gone_back();
        if !must_step && let Some(delay) = delay_of(query, &index, (mark, now)) {
            return Ok(Answers { left: vnodes, delay, ..Answers::default() });
        }
        let (query, threads, memory_max) =
            (query.clone(), self.scan_threads, self.query_memory_max());
        let (deadline, state) = (Instant::after(query.timeout), index.state.clone());
        // The turn comes last, so that queries which wait for one index keep none from the others.
        let admitted = timeout(query.timeout, async {
            let lock = match must_step {
                true => IndexLock::Behind(state.write_owned().await),
                false => IndexLock::Current(state.read_owned().await),
            };
            (lock, self.turns.clone().acquire_owned().await)
        });
        let (lock, turn) = admitted.await.map_err(|_| TIMED_OUT)?;
        let ran = spawn_blocking(move || {
            let (_turn, state) = match lock {
                IndexLock::Current(state) => (turn, state),
                IndexLock::Behind(mut state) => {
                    index.check_clock(&mut state);
                    for _ in (0..CATCH_UP_STEPS_MAX).take_while(|_| !index.is_current(mark, now)) {
                        index.step(&mut state).map_err(|why| unreadable(&why.to_string()))?;
                    }
                    (turn, state.downgrade())
                }
            };
            if let Some(delay) = delay_of(&query, &index, (mark, now)) {
                return Ok(Answers { left: vnodes, delay, ..Answers::default() });
            }
            index.read_error(&vnodes).map_or(Ok(()), |why| Err(unreadable(&why)))?;
            let scope =
                IndexScope { index: &index, vnodes: &vnodes, deadline, memory_max, threads };
            let part = query.request.run(&state.index, &scope).map_err(|why| why.0)?;
            Ok(Answers {
                parts: vec![part],
                built_share: index.built_share(),
                ..Answers::default()
            })
        });
        ran.await.map_err(|why| format!("ERR the query has failed: {why}"))?
    }
}

/// Why `query` cannot run yet, if the index lacks a write up to `mark` or an expiry up to `now`.
fn delay_of(query: &Query, index: &StoreIndex, (mark, now): (u64, UnixMs)) -> Option<Delay> {
    let line = match index.built_share() {
        _ if index.is_current(mark, now) => return None,
        1.0 => "TRYAGAIN the index is behind the writes".into(),
        _ if query.reports_progress => return None,
        share => format!("TRYAGAIN the index is being built: {:.0} % done", 100.0 * share),
    };
    Some(Delay { is_building: true, line })
}
