//! Gathers the answers to a query from the coordinator or leader of each vnode that it covers.
//!
//! Invariant: each of those vnodes is in exactly one part, or the query fails.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_resp::reply::Reply;
use kvorum_runtime::task::{block_in_place, spawn};
use kvorum_runtime::time::{Instant, sleep};
use kvorum_search::definition::IndexDefinition;
use kvorum_search::error::SearchError;
use kvorum_search::request::{IndexRequest, ReplyContext};
use kvorum_search::scope::RESULTS_SIZE_MAX;

use super::SearchService;
use super::catalog::{CatalogEntry, DefinitionId};
use super::cursors::new_cursor_id;
use super::message::{Answers, SearchMessage};
use super::peers::PeerFailure;
use crate::request::group::LinearGroup;

/// Redis's error.
pub(super) const TIMED_OUT: &str = "Timeout limit was reached";

const NO_SOURCE: &str =
    "CLUSTERDOWN some keys of the index have no reachable coordinator or leader";

/// The time of a query without TIMEOUT, and the most that one gets.
const TIMEOUT_DEFAULT_MS: u64 = 30_000;
pub(super) const TIMEOUT_MAX_MS: u64 = 50_000;

/// How long a query waits for an index to be built, and for a vnode to be served again.
const BUILD_WAIT_MAX: Duration = Duration::from_secs(30);
const OUTAGE_WAIT_MAX: Duration = Duration::from_secs(3);

const RETRY_DELAY_MIN: Duration = Duration::from_millis(2);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(100);

/// A query may take so much memory, however low `maxmemory` is.
const QUERY_MEMORY_MIN: usize = 16 << 20;

/// A node that has handed its vnodes over passes a query on, but no further.
const HOPS: u8 = 2;

/// Work on more rows or bytes than this leaves the request threads to others.
pub(super) const INLINE_ROWS_MAX: usize = 256;
const INLINE_SIZE_MAX: usize = 64 << 10;

/// Which replicas a client's query may use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QuerySource {
    /// Those that have every acknowledged write.
    Coordinators,
    /// This node's, where it has a settled one outside the groups, as after READONLY.
    OwnReplicas,
}

/// A command that reads an index.
pub(super) struct Query {
    pub(super) id: DefinitionId,
    pub(super) definition: Arc<IndexDefinition>,
    pub(super) request: IndexRequest,
    args: Vec<Vec<u8>>,
    pub(super) source: QuerySource,
    /// FT.INFO does not wait for an index to be built.
    pub(super) reports_progress: bool,
    /// For each source, and for the reply. Waiting for an index to be built does not count.
    pub(super) timeout: Duration,
}

impl Query {
    /// Errors are reply lines.
    pub(super) fn parse(entry: &CatalogEntry, args: Vec<Vec<u8>>) -> Result<Query, String> {
        let (definition, words) = (entry.definition.clone()?, words_of(&args));
        let parse = || IndexRequest::parse(&definition, &words).map_err(|why| why.0);
        let request =
            run_by_size(words.iter().map(|word| word.len()).sum(), INLINE_SIZE_MAX, parse)?;
        let timeout_ms = match request.timeout_ms() {
            None => TIMEOUT_DEFAULT_MS,
            Some(0) => TIMEOUT_MAX_MS,
            Some(timeout_ms) => timeout_ms.min(TIMEOUT_MAX_MS),
        };
        Ok(Query {
            id: entry.id,
            reports_progress: words[0].eq_ignore_ascii_case(b"ft.info"),
            timeout: Duration::from_millis(timeout_ms),
            definition,
            request,
            args,
            source: QuerySource::Coordinators,
        })
    }
}

fn words_of(args: &[Vec<u8>]) -> Vec<&[u8]> {
    args.iter().map(Vec::as_slice).collect()
}

/// Runs `work`, and hands this thread's other tasks over first if `size` exceeds `inline_max`.
pub(super) fn run_by_size<T>(size: usize, inline_max: usize, work: impl FnOnce() -> T) -> T {
    if size > inline_max { block_in_place(work) } else { work() }
}

/// Who runs a query for some vnodes.
enum Source {
    Peer(NodeId),
    OwnStore,
    OwnGroup(Arc<LinearGroup>),
}

impl SearchService {
    /// Answers FT.SEARCH, FT.AGGREGATE, FT.TAGVALS or FT.INFO. After an error, which is a reply line,
    /// `out` must be discarded.
    pub async fn query(
        self: &Arc<Self>,
        entry: &CatalogEntry,
        (args, source): (Vec<Vec<u8>>, QuerySource),
        out: &mut Reply,
    ) -> Result<(), String> {
        let query = Arc::new(Query { source, ..Query::parse(entry, args)? });
        let Answers { parts, built_share, .. } = self.gather_all(&query).await?;
        let (name, deadline) = (query.definition.name(), Instant::after(query.timeout));
        let context = ReplyContext {
            cursor_id: new_cursor_id(self.executor.cluster.id()),
            memory_max: self.query_memory_max(),
            indexed_share: built_share,
            open_cursors: if query.reports_progress { self.cursors.count(name) } else { 0 },
            check_deadline: &|| match Instant::now() < deadline {
                true => Ok(()),
                false => Err(SearchError::new(TIMED_OUT)),
            },
        };
        let rows = parts.iter().map(|part| part.row_count()).sum();
        let cursor =
            run_by_size(rows, INLINE_ROWS_MAX, || query.request.reply(parts, &context, out));
        match cursor.map_err(|why| why.0)? {
            Some(rows) => self.cursors.insert(context.cursor_id, name, rows, context.memory_max),
            None => Ok(()),
        }
    }

    /// The bytes that the results of a query may take here. They come on top of `maxmemory`.
    pub(super) fn query_memory_max(&self) -> usize {
        match self.executor.engine.data_limits().memory as usize {
            0 => RESULTS_SIZE_MAX,
            limit => (limit / 8).clamp(QUERY_MEMORY_MIN, RESULTS_SIZE_MAX),
        }
    }

    /// Asks until every covered vnode has answered.
    async fn gather_all(self: &Arc<Self>, query: &Arc<Query>) -> Result<Answers, String> {
        let coverage = self.indexer.coverage(query.id, &query.definition);
        let mut answers = Answers { left: coverage.vnodes.clone(), ..Answers::default() };
        let (began, mut outage_since, mut delay) = (Instant::now(), None, RETRY_DELAY_MIN);
        loop {
            let vnodes = std::mem::take(&mut answers.left);
            answers.merge(self.gather(query, vnodes, HOPS).await?);
            if coverage.is_moving() || !coverage.is_current(&self.executor.cluster) {
                return Err("TRYAGAIN the keyspaces of the index are changing".into());
            } else if answers.left.is_empty() {
                return Ok(answers);
            }
            outage_since =
                (!answers.delay.is_building).then(|| outage_since.unwrap_or_else(Instant::now));
            if began.elapsed() >= BUILD_WAIT_MAX
                || outage_since.is_some_and(|since| since.elapsed() >= OUTAGE_WAIT_MAX)
            {
                return Err(answers.delay.line);
            }
            sleep(delay).await;
            delay = RETRY_DELAY_MAX.min(2 * delay);
        }
    }

    /// Asks the source of each of `vnodes` once, all at the same time.
    pub(super) async fn gather(
        self: &Arc<Self>,
        query: &Arc<Query>,
        vnodes: Vec<VnodeId>,
        hops: u8,
    ) -> Result<Answers, String> {
        let (mut sources, mut answers) = self.plan(query, vnodes, hops);
        let last = sources.pop();
        let tasks = Vec::from_iter(sources.into_iter().map(|source| {
            let (service, query) = (self.clone(), query.clone());
            spawn(async move { service.run_at(&query, source, hops).await })
        }));
        if let Some(source) = last {
            answers.merge(self.run_at(query, source, hops).await?);
        }
        for task in tasks {
            answers.merge(task.await.map_err(|why| format!("ERR the query has failed: {why}"))??);
        }
        Ok(answers)
    }

    /// The sources with their vnodes, and the vnodes that have none.
    fn plan(
        &self,
        query: &Query,
        vnodes: Vec<VnodeId>,
        hops: u8,
    ) -> (Vec<(Source, Vec<VnodeId>)>, Answers) {
        let (cluster, locator) = (&self.executor.cluster, &self.executor.router.locator);
        let (mut by_node, mut unserved) = (BTreeMap::<NodeId, Vec<VnodeId>>::new(), Vec::new());
        for vnode in vnodes {
            let node = (vnode.0 < cluster.routes.vnodes()).then(|| {
                let is_own = query.source == QuerySource::OwnReplicas
                    && !self.executor.groups.contains(vnode)
                    && self.is_whole(&[vnode]);
                if is_own { Some(cluster.id()) } else { locator.leader_or_coordinator(vnode) }
            });
            match node.flatten().filter(|&node| hops > 0 || node == cluster.id()) {
                Some(node) => by_node.entry(node).or_default().push(vnode),
                None => unserved.push(vnode),
            }
        }
        let mut own = by_node.remove(&cluster.id()).unwrap_or_default();
        let mut sources =
            Vec::from_iter(by_node.into_iter().map(|(node, it)| (Source::Peer(node), it)));
        for group in self.executor.groups.all() {
            let vnodes = own.extract_if(.., |vnode| group.spec.vnodes.contains(&vnode.0)).collect();
            sources.push((Source::OwnGroup(group), vnodes));
        }
        sources.push((Source::OwnStore, own));
        sources.retain(|(_, vnodes)| !vnodes.is_empty());
        let answers = match unserved.is_empty() {
            true => Answers::default(),
            false => Answers::unavailable(unserved, NO_SOURCE.into()),
        };
        (sources, answers)
    }

    async fn run_at(
        &self,
        query: &Arc<Query>,
        (source, vnodes): (Source, Vec<VnodeId>),
        hops: u8,
    ) -> Result<Answers, String> {
        let node = match source {
            Source::OwnStore => return self.run_as_coordinator(query, vnodes).await,
            Source::OwnGroup(group) => return self.run_as_leader(query, (&group, vnodes)).await,
            Source::Peer(node) => node,
        };
        let (id, hops, args) = (query.id, hops - 1, words_of(&query.args));
        let request = SearchMessage::Query { id, hops, vnodes: vnodes.clone(), args }.encode();
        match self.ask(node, &request).await {
            Ok(reply) => run_by_size(reply.len(), INLINE_SIZE_MAX, || Answers::decode(&reply))
                .map_err(|why| format!("ERR {node}: {why}")),
            Err(PeerFailure::Silent) => Ok(Answers::unavailable(vnodes, NO_SOURCE.into())),
            Err(PeerFailure::Error(line)) => Err(line),
        }
    }
}
