//! Asks a member of an earlier release, which sends no settings, for its eviction policy.

use std::sync::Arc;
use std::time::Duration;

use kvorum_base::eviction_policy::EvictionPolicy;
use kvorum_base::id::MemberIndex;
use kvorum_peer::outbox::Outbox;
use kvorum_resp::decode::decode;
use kvorum_resp::reply::Protocol;
use kvorum_resp::value::RespValue;
use kvorum_runtime::time::sleep;

use super::DataLimiter;

/// The question is repeated, since CONFIG SET may change the answer. This is also its timeout.
const QUERY_INTERVAL: Duration = Duration::from_secs(3);

impl DataLimiter {
    /// Tracks the policy of `peer` until `link` closes.
    pub(crate) async fn poll_reported_policy(&self, peer: MemberIndex, link: Arc<Outbox>) {
        let node = self.cluster.routes.node(peer);
        while !link.is_closed() {
            let reports = self.executor.query_peers(vec![peer], b"stats", b"", QUERY_INTERVAL);
            match reports.await.first().and_then(|report| policy_in(report)) {
                Some(policy) if !link.is_closed() => {
                    self.settings.on_reported_policy(node, policy);
                    sleep(QUERY_INTERVAL).await;
                }
                // A link that has just come up carries no requests yet.
                _ => sleep(QUERY_INTERVAL / 10).await,
            }
        }
    }
}

/// The policy in a member's part of KV.REPORT STATS.
fn policy_in(report: &[u8]) -> Option<EvictionPolicy> {
    let (report, _) = decode(report, Protocol::Resp3).ok()??;
    let [_, RespValue::Map(fields)] = report.as_items()? else { return None };
    let (_, policy) = fields.iter().find(|it| it.0.as_bytes() == Some(b"maxmemory-policy"))?;
    EvictionPolicy::from_name(policy.as_bytes()?)
}
