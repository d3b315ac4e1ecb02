//! Asks a member of an earlier release, which sends no settings, for its eviction policy and limits.

use std::sync::Arc;
use std::time::Duration;

use kvorum_base::eviction_policy::EvictionPolicy;
use kvorum_base::id::MemberIndex;
use kvorum_membership::member_settings::{MemberSettings, SizeLimit};
use kvorum_peer::outbox::Outbox;
use kvorum_resp::decode::decode;
use kvorum_resp::reply::Protocol;
use kvorum_resp::value::RespValue;
use kvorum_runtime::time::sleep;

use super::DataLimiter;
use crate::common::health_reply::{REPORT_KIND, read_report};

/// The question is repeated, since CONFIG SET may change the answer. This is also its timeout.
const QUERY_INTERVAL: Duration = Duration::from_secs(3);

impl DataLimiter {
    /// Tracks the settings of `peer` until `link` closes.
    pub(crate) async fn poll_reported_settings(&self, peer: MemberIndex, link: Arc<Outbox>) {
        let node = self.cluster.routes.node(peer);
        while !link.is_closed() {
            match self.query_settings(peer).await {
                Some(settings) if !link.is_closed() => {
                    self.settings.on_reported_settings(node, settings);
                    sleep(QUERY_INTERVAL).await;
                }
                // A link that has just come up carries no requests yet.
                _ => sleep(QUERY_INTERVAL / 10).await,
            }
        }
    }

    async fn query_settings(&self, peer: MemberIndex) -> Option<MemberSettings> {
        let query = |kind| self.executor.query_peers(vec![peer], kind, b"", QUERY_INTERVAL);
        let policy = policy_in(query(&b"stats"[..]).await.first()?)?;
        let (_, health) = read_report(query(REPORT_KIND).await.first()?)?;
        let [maxmemory, maxdisk] = [health.maxmemory, health.maxdisk]
            .map(|bytes| SizeLimit { bytes, is_set_at_runtime: false });
        Some(MemberSettings { policy, maxmemory, maxdisk, ..MemberSettings::default() })
    }
}

/// The policy in a member's part of KV.REPORT STATS.
fn policy_in(report: &[u8]) -> Option<EvictionPolicy> {
    let (report, _) = decode(report, Protocol::Resp3).ok()??;
    let [_, RespValue::Map(fields)] = report.as_items()? else { return None };
    let (_, policy) = fields.iter().find(|it| it.0.as_bytes() == Some(b"maxmemory-policy"))?;
    EvictionPolicy::from_name(policy.as_bytes()?)
}
