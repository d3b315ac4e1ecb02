//! Sends the requests of searches to other nodes, and answers theirs.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use kvorum_base::id::NodeId;
use kvorum_resp::decode::decode;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_resp::value::RespValue;

use super::cursors::{CursorAction, node_of_cursor};
use super::message::SearchMessage;
use super::query::{INLINE_ROWS_MAX, Query, TIMEOUT_MAX_MS, run_by_size};
use super::{REPORT_KIND, SearchService};
use crate::cluster::capabilities::Capability;

/// Longer than a query may run.
const REPLY_TIMEOUT: Duration = Duration::from_millis(TIMEOUT_MAX_MS + 9_000);

/// How long a change of the catalog waits for a linked node that does not confirm it.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a peer has given no result.
pub(super) enum PeerFailure {
    /// Its link is down, or it has not answered in time.
    Silent,
    /// The line of its error reply.
    Error(String),
}

impl SearchService {
    /// Fails if a linked member runs a release without search. Errors are reply lines.
    pub(super) fn check_releases(&self) -> Result<(), String> {
        let (cluster, replication) = (&self.executor.cluster, &self.executor.replication);
        let mut linked = cluster.peers().filter(|&peer| replication.is_linked(peer));
        let old = linked.find(|&peer| !replication.supports(peer, Capability::Search));
        old.map_or(Ok(()), |peer| Err(lacks_search(cluster.routes.node(peer))))
    }

    pub(super) async fn ask(&self, node: NodeId, request: &[u8]) -> Result<Bytes, PeerFailure> {
        let (routes, replication) = (&self.executor.cluster.routes, &self.executor.replication);
        let peer = routes.index(node).filter(|&peer| replication.is_linked(peer));
        let peer = peer.ok_or(PeerFailure::Silent)?;
        if !replication.supports(peer, Capability::Search) {
            return Err(PeerFailure::Error(lacks_search(node)));
        }
        let replies = self.executor.query_peers(vec![peer], REPORT_KIND, request, REPLY_TIMEOUT);
        let reply = replies.await.pop().ok_or(PeerFailure::Silent)?;
        // The peer's own errors come as simple strings, to tell them from those of the link.
        match decode(&reply, Protocol::Resp2) {
            Ok(Some((RespValue::Bulk(bytes), _))) => Ok(bytes),
            Ok(Some((RespValue::Simple(line), _))) => {
                Err(PeerFailure::Error(String::from_utf8_lossy(&line).into_owned()))
            }
            Ok(Some((RespValue::Error(line), _))) if line.starts_with(b"ERR ") => {
                Err(PeerFailure::Error(format!(
                    "ERR {node} cannot send its part: {}",
                    line[4..].escape_ascii()
                )))
            }
            _ => Err(PeerFailure::Silent),
        }
    }

    /// Has the linked nodes read the catalog again.
    pub(super) async fn announce(&self) {
        let replication = &self.executor.replication;
        let peers = self.executor.cluster.peers().filter(|&peer| {
            replication.is_linked(peer) && replication.supports(peer, Capability::Search)
        });
        let request = SearchMessage::Refresh.encode();
        self.executor.query_peers(peers.collect(), REPORT_KIND, &request, ANNOUNCE_TIMEOUT).await;
    }

    /// Reads or deletes a cursor of `index`, on the node that has it. Errors are reply lines.
    pub async fn use_cursor(
        &self,
        (index, id): (&[u8], u64),
        action: CursorAction,
        out: &mut Reply,
    ) -> Result<(), String> {
        let (node, cluster) = (node_of_cursor(id), &self.executor.cluster);
        if node == cluster.id() || cluster.routes.index(node).is_none() {
            return self.cursors.apply((index, id), action, out);
        }
        let request = SearchMessage::Cursor { index, id, action, protocol: out.protocol };
        match self.ask(node, &request.encode()).await {
            Ok(reply) => out.bytes.extend_from_slice(&reply),
            Err(PeerFailure::Error(line)) => return Err(line),
            // Rows may be lost with the reply, so a retry must not seem safe.
            Err(PeerFailure::Silent) => {
                return Err(format!("ERR the cursor's node {node} does not answer"));
            }
        }
        Ok(())
    }

    /// Answers an encoded request with an encoded reply.
    pub async fn answer_search_request(self: Arc<Self>, request: Vec<u8>) -> Vec<u8> {
        let mut reply = Reply::default();
        match self.serve(&request).await {
            Ok(bytes) => reply.bulk(&bytes),
            Err(line) => reply.status(line.as_bytes()),
        }
        reply.bytes.to_vec()
    }

    async fn serve(self: &Arc<Self>, request: &[u8]) -> Result<Vec<u8>, String> {
        match SearchMessage::decode(request).map_err(|why| format!("ERR invalid search: {why}"))? {
            SearchMessage::Refresh => self.refresh().await.map(|()| Vec::new()),
            SearchMessage::Cursor { index, id, action, protocol } => {
                let mut out = Reply::new(protocol);
                self.cursors.apply((index, id), action, &mut out).map(|()| out.bytes.to_vec())
            }
            SearchMessage::Query { id, hops, vnodes, args } => {
                let find = || self.catalog.get(args.get(1)?).filter(|entry| entry.id == id);
                if find().is_none() {
                    self.refresh().await?;
                }
                let entry = find().ok_or("TRYAGAIN the index is being dropped or created again")?;
                let query =
                    Arc::new(Query::parse(&entry, args.into_iter().map(Vec::from).collect())?);
                let answers = self.gather(&query, vnodes, hops).await?;
                let rows: usize = answers.parts.iter().map(|part| part.row_count()).sum();
                Ok(run_by_size(rows, INLINE_ROWS_MAX, || answers.encode()))
            }
        }
    }
}

fn lacks_search(node: NodeId) -> String {
    format!("ERR {node} runs a release without search; upgrade it")
}
