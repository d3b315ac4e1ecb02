//! Keeps an index for each definition and each of this node's stores, and does their work in the
//! background.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kvorum_base::id::VnodeId;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::task::{spawn, spawn_blocking};
use kvorum_runtime::time::Instant;
use kvorum_runtime::warn;
use kvorum_search::definition::IndexDefinition;
use kvorum_storage::store::Store;

use super::catalog::{Catalog, DefinitionId};
use super::coverage::Coverage;
use super::store_index::StoreIndex;
use crate::request::Executor;

/// Each index gets so many steps in its turn.
const TURN_STEPS: usize = 16;

/// How long a cache may take to evict keys for indexes that are too large.
const EVICTION_WAIT: Duration = Duration::from_secs(10);

const TOO_LARGE: &str = "OOM the index does not fit in 'maxmemory'; raise that, or delete keys";

/// The state of the node when an index had to be freed.
#[derive(Clone, Copy, Debug)]
struct Overflow {
    size_max: usize,
    definitions: usize,
    keys: usize,
}

/// This node's indexes of one definition.
#[derive(Debug)]
struct DefinitionIndexes {
    coverage: Arc<Coverage>,
    by_store: Vec<Arc<StoreIndex>>,
    /// While this is set, it has none.
    overflow: Option<Overflow>,
}

/// Owns the indexes of a node.
pub(super) struct Indexer {
    executor: Arc<Executor>,
    indexes: Mutex<BTreeMap<DefinitionId, DefinitionIndexes>>,
    /// Since when they have been too large.
    exceeded_since: Mutex<Option<Instant>>,
    is_working: AtomicBool,
    /// Whether the last turn had an error, which has been logged.
    has_failed: AtomicBool,
}

impl Indexer {
    pub(super) fn new(executor: &Arc<Executor>) -> Indexer {
        let (indexes, exceeded_since, is_working, has_failed) = Default::default();
        Indexer { executor: executor.clone(), indexes, exceeded_since, is_working, has_failed }
    }

    /// Runs `act` on the indexes of a definition, under the current topology.
    fn with_indexes<T>(
        &self,
        (id, definition): (DefinitionId, &Arc<IndexDefinition>),
        act: impl FnOnce(&mut DefinitionIndexes) -> T,
    ) -> T {
        let (cluster, mut all) = (&self.executor.cluster, self.indexes.lock());
        if all.get(&id).is_none_or(|known| !known.coverage.is_current(cluster)) {
            let coverage = Arc::new(Coverage::new(definition, cluster));
            let new = DefinitionIndexes { coverage, by_store: Vec::new(), overflow: None };
            free(all.insert(id, new).map(|old| old.by_store).unwrap_or_default());
        }
        act(all.get_mut(&id).expect("it has been inserted"))
    }

    pub(super) fn coverage(&self, id: DefinitionId, of: &Arc<IndexDefinition>) -> Arc<Coverage> {
        self.with_indexes((id, of), |indexes| indexes.coverage.clone())
    }

    /// The index that has `vnodes`, which are all in `store`. Errors are reply lines.
    pub(super) fn index_of(
        &self,
        definition: (DefinitionId, &Arc<IndexDefinition>),
        store: &Arc<Store>,
        vnodes: &[VnodeId],
    ) -> Result<Option<Arc<StoreIndex>>, &'static str> {
        self.with_indexes(definition, |indexes| {
            let has_all = |index: &&Arc<StoreIndex>| {
                index.vnodes == vnodes
                    || vnodes.iter().all(|vnode| index.vnodes.binary_search(vnode).is_ok())
            };
            let found = indexes.by_store.iter().find(|it| it.is_of(store)).filter(has_all);
            indexes.overflow.map_or(Ok(found.cloned()), |_| Err(TOO_LARGE))
        })
    }

    /// Creates and frees indexes, so that they match `catalog` and the loaded stores.
    pub(super) fn reconcile(&self, catalog: &Catalog) {
        let entries = catalog.all();
        let is_dropped = |id: &DefinitionId, _: &mut _| entries.values().all(|it| it.id != *id);
        let dropped = Vec::from_iter(self.indexes.lock().extract_if(.., is_dropped));
        free(dropped.into_iter().flat_map(|(_, indexes)| indexes.by_store).collect());
        for entry in entries.values() {
            let Ok(definition) = &entry.definition else { continue };
            self.with_indexes((entry.id, definition), |indexes| {
                indexes.overflow.take_if(|then| self.may_fit(*then, entries.len()));
                if indexes.overflow.is_none() {
                    self.match_stores(indexes);
                }
            });
        }
        let has_overflow = &self.executor.engine.indexes.has_overflow;
        has_overflow.store(self.count_overflows() > 0, Ordering::Relaxed);
    }

    fn match_stores(&self, indexes: &mut DefinitionIndexes) {
        let Executor { engine, groups, .. } = &*self.executor;
        let covered = |is_inside: &dyn Fn(VnodeId) -> bool| {
            Vec::from_iter(indexes.coverage.vnodes.iter().copied().filter(|&it| is_inside(it)))
        };
        let mut stores = vec![(engine.store.clone(), false, covered(&|it| !groups.contains(it)))];
        stores.extend(groups.all().into_iter().filter_map(|group| {
            let vnodes = covered(&|vnode| group.spec.vnodes.contains(&vnode.0));
            Some((group.scheduler()?.engine.store.clone(), true, vnodes))
        }));
        let mut old = std::mem::take(&mut indexes.by_store);
        for (store, is_of_group, vnodes) in stores.into_iter().filter(|it| !it.2.is_empty()) {
            let kept = old.extract_if(.., |it| it.is_of(&store) && it.vnodes == vnodes).next();
            indexes.by_store.push(kept.unwrap_or_else(|| {
                let (scope, memory) = ((indexes.coverage.clone(), vnodes), engine.indexes.clone());
                Arc::new(StoreIndex::new(scope, (&store, is_of_group), memory))
            }));
        }
        free(old);
    }

    fn count_keys(&self) -> usize {
        let (engine, groups) = (&self.executor.engine, self.executor.engine.attached());
        let stores = groups.iter().chain([engine]).map(|engine| &engine.store);
        let live = |store: &Arc<Store>| -> usize {
            (0..store.vnode_count()).map(|vnode| store.counts(VnodeId(vnode)).live).sum()
        };
        stores.map(live).sum()
    }

    /// Whether enough has changed to build an index again that did not fit.
    fn may_fit(&self, then: Overflow, definitions: usize) -> bool {
        self.executor.engine.indexes.size_max().is_none_or(|size_max| size_max > then.size_max)
            || definitions < then.definitions
            || self.count_keys() < then.keys - then.keys / 4
    }

    /// Frees the largest index if all together are too large. Its keys are not affected.
    pub(super) fn keep_memory_limit(&self) {
        let (memory, mut since) = (&self.executor.engine.indexes, self.exceeded_since.lock());
        *since = memory.is_exceeded().then(|| since.unwrap_or_else(Instant::now));
        let is_due = since.is_some_and(|it| !memory.is_of_cache() || it.elapsed() > EVICTION_WAIT);
        let Some(size_max) = memory.size_max().filter(|_| is_due) else { return };
        let mut all = self.indexes.lock();
        let size_of =
            |it: &DefinitionIndexes| it.by_store.iter().map(|it| it.memory()).sum::<usize>();
        let (size, definitions) = (all.values().map(size_of).sum::<usize>(), all.len());
        if let Some(largest) =
            all.values_mut().filter(|_| size > size_max).max_by_key(|it| size_of(it))
        {
            let index = largest.coverage.definition.name().escape_ascii().to_string();
            warn!(
                index,
                size,
                "the indexes do not fit in maxmemory; the largest is freed, and its searches fail"
            );
            largest.overflow = Some(Overflow { size_max, definitions, keys: self.count_keys() });
            free(std::mem::take(&mut largest.by_store));
        }
    }

    pub(super) fn all(&self) -> Vec<Arc<StoreIndex>> {
        self.indexes.lock().values().flat_map(|it| it.by_store.iter().cloned()).collect()
    }

    pub(super) fn has_key(&self, stored: &[u8]) -> bool {
        self.indexes.lock().values().any(|it| it.coverage.has_key(stored))
    }

    /// About how long it needs for the changes so far. An index that a query holds does not count,
    /// since slower writers would not help it.
    pub(super) fn pending_work(&self) -> Duration {
        let is_free = |index: &&Arc<StoreIndex>| !index.is_held.load(Ordering::Relaxed);
        self.all().iter().filter(is_free).map(|index| index.pending_work()).sum()
    }

    /// How many indexes have been freed for lack of memory.
    pub(super) fn count_overflows(&self) -> usize {
        self.indexes.lock().values().filter(|it| it.overflow.is_some()).count()
    }

    /// Starts the background work, if there is any and it is not running.
    pub(super) fn wake(self: &Arc<Indexer>) {
        if self.all().iter().any(|it| it.has_work())
            && !self.is_working.swap(true, Ordering::AcqRel)
        {
            let indexer = self.clone();
            spawn(async move {
                while let working = indexer.clone()
                    && spawn_blocking(move || working.take_turns()).await.unwrap_or(false)
                {
                }
                indexer.is_working.store(false, Ordering::Release);
            });
        }
    }

    /// Returns whether to go on at once.
    fn take_turns(&self) -> bool {
        let (mut has_more, mut error) = (false, None);
        for index in self.all() {
            // An index that queries hold is passed over. They do its work if they need it.
            let locks = (0..TURN_STEPS).take_while(|_| index.has_work()).map_while(|_| {
                let state = index.state.try_write().ok();
                index.is_held.store(state.is_none(), Ordering::Relaxed);
                state
            });
            let stepped = locks.map(|mut state| index.step(&mut state));
            match stepped.collect::<Result<Vec<()>, _>>() {
                Ok(steps) => has_more |= steps.len() == TURN_STEPS,
                Err(why) => error = Some(why),
            }
            self.keep_memory_limit();
        }
        if !self.has_failed.swap(error.is_some(), Ordering::Relaxed)
            && let Some(why) = error
        {
            warn!(%why, "cannot scan the keys for an index; its searches fail until a retry succeeds");
        }
        has_more
    }
}

/// Dropping a large index takes long.
fn free(indexes: Vec<Arc<StoreIndex>>) {
    if !indexes.is_empty() {
        spawn_blocking(move || drop(indexes));
    }
}
