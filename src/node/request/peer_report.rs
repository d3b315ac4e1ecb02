//! Carries `KV.REPORT` between nodes. The server layer writes each node's report.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use crate::common::batch::ReplyTo;
use crate::common::reply_queue::{ReplyBytes, ReplyQueue};
use crate::common::script_cache::{PeerLookup, PeerReplies};
use kvorum_base::id::MemberIndex;
use kvorum_command::txn::specs;
use kvorum_peer::message::forward::{ForwardMode, ForwardOptions, FwdStatus};
use kvorum_runtime::task::spawn;
use kvorum_runtime::time;

use super::Executor;
use super::forward::request_of;

/// An encoded report that is being written.
pub(crate) type PendingReport = Pin<Box<dyn Future<Output = Vec<u8>> + Send>>;

/// Writes this node's report of a kind, about a stored key if the kind has one.
pub(super) type ReportSource = Box<dyn Fn(&[u8], &[u8]) -> PendingReport + Send + Sync>;

impl Executor {
    /// Sets what answers the peers' requests for reports.
    pub fn set_report_source(
        &self,
        source: impl Fn(&[u8], &[u8]) -> PendingReport + Send + Sync + 'static,
    ) {
        self.report_source.get_or_init(|| Box::new(source));
    }

    /// This node's report.
    pub fn own_report(&self, kind: &[u8], key: &[u8]) -> PendingReport {
        match self.report_source.get() {
            Some(source) => source(kind, key),
            None => Box::pin(async { b"-TRYAGAIN the node is just starting\r\n".to_vec() }),
        }
    }

    /// Asks every linked peer that knows the request. Returns the replies that arrive in time.
    pub async fn query_reports(
        &self,
        kind: &[u8],
        key: &[u8],
        timeout: Duration,
    ) -> Vec<ReplyBytes> {
        let peers = self.cluster.peers().filter(|&peer| self.replication.is_linked(peer));
        self.query_peers(peers.collect(), kind, key, timeout).await
    }

    /// The same for these peers.
    pub(crate) async fn query_peers(
        &self,
        peers: Vec<MemberIndex>,
        kind: &[u8],
        key: &[u8],
        timeout: Duration,
    ) -> Vec<ReplyBytes> {
        if peers.is_empty() {
            return Vec::new();
        }
        let (collected, done) = (Arc::<PeerReplies>::default(), Arc::<ReplyQueue>::default());
        let lookup =
            PeerLookup::collecting(collected.clone(), peers.len(), done.clone(), done.reserve());
        let (lookup, mut batch) = (Arc::new(lookup), self.batch());
        let args = [specs::REPORT.name.as_bytes(), kind, key];
        let request = request_of(&specs::REPORT, &args, ForwardOptions::default());
        self.begin(&mut batch);
        for peer in peers {
            let reply_to = ReplyTo::Lookup(lookup.clone());
            self.forwarder.forward(&mut batch, &request, None, peer, ForwardMode::WHOLE, reply_to);
        }
        // On failure the peers are not asked, and their reports are missing.
        let _ = self.commit_batch(&mut batch).await;
        let _ = time::timeout(timeout, done.ready()).await;
        collected.replies()
    }

    /// Answers a peer's request.
    pub(super) fn answer_report_query(&self, args: &[&[u8]], reply_to: ReplyTo) {
        let Some(node) = self.router.executor.upgrade() else { return };
        let arg = |at| args.get(at).copied().unwrap_or_default();
        let report = self.own_report(arg(1), arg(2));
        spawn(async move {
            let report = report.await;
            let mut batch = node.batch();
            node.begin(&mut batch);
            batch.complete(reply_to, FwdStatus::Ok, ReplyBytes::from(&report[..]));
            // On failure, the requester is answered at its deadline.
            let _ = node.commit_batch(&mut batch).await;
        });
    }
}
