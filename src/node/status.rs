//! Per-member status for KV.STATUS and INFO.

use std::sync::atomic::Ordering;

use kvorum_base::id::NodeId;
use kvorum_base::time::UnixMs;
use kvorum_coordinator::reachability::Reachability;
use kvorum_membership::disk_stall::UNREADABLE_WAIT_MS;
use kvorum_membership::gossip::{GossipView, MemberState};
use kvorum_membership::heartbeat::GossipReport;
use kvorum_membership::usage::{MemberUsage, ResourceUsage, fullest};
use kvorum_peer::stream::ReplicationLag;
use kvorum_ring::contract::ConsistencyLevel;

use super::Node;

/// One member as this node sees it, for reports.
#[derive(Clone, PartialEq, Debug)]
pub struct MemberStatus {
    /// The member's id.
    pub node: NodeId,
    /// Whether it is this node.
    pub is_me: bool,
    /// Its reachability in the routing table. A node that has stepped down has closed its data
    /// links itself, so it goes by the heartbeats.
    pub reachability: Reachability,
    /// Its gossip state; always alive for this node.
    pub state: MemberState,
    /// The phi accrual suspicion level; 0 for this node.
    pub phi: f64,
    /// Milliseconds since its last heartbeat.
    pub silence_ms: u64,
    /// Its latest report about itself; `None` if none has arrived.
    pub report: Option<GossipReport>,
    /// How far its clock is ahead of this node's; for this node, how far the median of all clocks
    /// is.
    pub clock_offset_ms: Option<i64>,
    /// Whether it reports that its clock is skewed.
    pub is_clock_skewed: bool,
    /// Whether it runs on a data directory of another history, while this node's side prevails.
    pub is_foreign: bool,
    /// Milliseconds since other members received a heartbeat from it that this node did not.
    pub seen_by_others_ms: Option<u64>,
    /// Other members that suspect it.
    pub suspected_by: Vec<NodeId>,
    /// Replicated writes that it has not acknowledged.
    pub lag_changes: u64,
    /// Age of the oldest unacknowledged write, in milliseconds.
    pub lag_ms: u64,
    /// Keys for which this node stores hints for it.
    pub hints: u64,
    /// When the last exchange with it completed.
    pub last_exchange: Option<UnixMs>,
}

impl MemberStatus {
    /// Whether its last heartbeat said that it cannot read its disk.
    pub(crate) fn is_disk_unreadable(&self) -> bool {
        self.report.is_some_and(|report| report.disk_wait_ms == UNREADABLE_WAIT_MS)
    }

    /// Whether its last heartbeat said that its disk has stalled, or has made it step down.
    pub fn is_disk_stalled(&self) -> bool {
        self.report.is_some_and(|report| report.is_disk_stalled)
    }
}

impl Node {
    /// This node's report about itself.
    pub(super) fn own_report(&self) -> GossipReport {
        let own = self.cluster.own_report(self.cluster.is_quorum_eligible(&self.engine));
        let disk = self.cluster.disk.status().verdict;
        GossipReport {
            disk_wait_ms: match disk.is_unreadable {
                true => UNREADABLE_WAIT_MS,
                false => disk.wait_ms.min(u64::from(UNREADABLE_WAIT_MS - 1)) as u32,
            },
            is_disk_stalled: disk.is_stalled || disk.must_step_down,
            fullness: Some(self.engine.usage()),
            disk_free: self
                .engine
                .log
                .as_ref()
                .filter(|_| self.engine.data_limits().disk > 0)
                .and_then(|log| log.recorded_free_space()),
            region_lag_ms: self.own_region_lag_ms(),
            needs_eviction: self.limiter.needs_peer_eviction.load(Ordering::Relaxed),
            ..own
        }
    }

    /// The consistency level in effect for the default keyspace.
    pub fn default_level(&self) -> ConsistencyLevel {
        match self.cluster.is_default_linear() {
            true => ConsistencyLevel::Linear,
            false => self.cluster.quorum().level(),
        }
    }

    /// The same by its settings alone. A cluster of fewer than N members may have a stronger one.
    pub fn configured_level(&self) -> ConsistencyLevel {
        match self.default_level() {
            ConsistencyLevel::Quorum => self.cluster.uncapped_contract().level(),
            level => level,
        }
    }

    /// All members as this node sees them, in the order of their ids.
    pub fn member_statuses(&self) -> Vec<MemberStatus> {
        let topology = self.cluster.topology();
        topology.members().iter().map(|member| self.member_status(member.node)).collect()
    }

    /// The members with the highest relative memory use and disk use. An unreachable member counts
    /// with its last report; otherwise the cluster would seem to have space whenever its fullest
    /// node restarts.
    pub fn highest_usage(&self) -> [Option<(NodeId, ResourceUsage)>; 2] {
        let all = self.member_statuses();
        let of = |part: fn(MemberUsage) -> ResourceUsage| {
            fullest(all.iter().filter_map(|one| Some((one.node, part(one.report?.fullness?)))))
        };
        [of(|usage| usage.memory), of(|usage| usage.disk)]
    }

    fn member_status(&self, node: NodeId) -> MemberStatus {
        let now = self.cluster.monotonic_now();
        let view = self.cluster.gossip_view(node, now);
        let is_me = node == self.cluster.id();
        let lag = if is_me { ReplicationLag::default() } else { self.replication.lag_of(node) };
        let own_view = || self.cluster.own_gossip_view(self.own_report());
        let GossipView {
            state,
            phi,
            silence_ms,
            indirect_ms: seen_by_others_ms,
            report,
            clock_skewed: is_clock_skewed,
            clock_offset_ms,
            suspected_by,
            ..
        } = view.unwrap_or_else(own_view);
        let is_only_heard =
            !is_me && state == MemberState::Alive && self.cluster.disk.status().has_stepped_down();
        let reachability = match report.filter(|_| is_only_heard) {
            Some(report) if report.counting => Reachability::Up,
            Some(report) if !report.is_disk_stalled => Reachability::Recovering,
            _ => self.cluster.reachability(node),
        };
        MemberStatus {
            node,
            is_me,
            reachability,
            state,
            phi,
            silence_ms,
            report,
            clock_offset_ms,
            is_clock_skewed,
            seen_by_others_ms,
            suspected_by,
            is_foreign: self.cluster.config_check.is_compatible()
                && self.cluster.histories.foreign_nodes().contains(&node),
            lag_changes: lag.changes,
            lag_ms: lag.ms,
            hints: self.repair.hints.hints_for(node).0 as u64,
            last_exchange: self.repair.exchanges.last_exchange(node),
        }
    }
}
