//! What this node tells of each member, for KV.STATUS and INFO.

use crate::base::id::NodeId;
use crate::base::size::short;
use crate::base::time::UnixMs;
use crate::coordinator::route::Reach;
use crate::membership::fullness::{Fullness, Part, fullest};
use crate::membership::gossip::{MemberState, View};
use crate::membership::heartbeat::Own;
use crate::peer::stream::Lag;

use super::Node;

/// One member as this node sees it, for reports.
#[derive(Clone, PartialEq, Debug)]
pub struct MemberStatus {
    /// Which.
    pub node: NodeId,
    /// Whether it is this node.
    pub is_me: bool,
    /// What routing believes.
    pub reach: Reach,
    /// What gossip believes; of this node only that it is alive.
    pub state: MemberState,
    /// How sure it is that it is silent; 0 of this node.
    pub phi: f64,
    /// Milliseconds since it was heard.
    pub silence_ms: u64,
    /// What it says of itself; `None`: it was never heard.
    pub own: Option<Own>,
    /// How far its clock is ahead of this node's; of this node: how far the median of all is.
    pub clock_ms: Option<i64>,
    /// Whether it says that its clock is off.
    pub clock_off: bool,
    /// Milliseconds since others heard of it what this node has not.
    pub elsewhere_ms: Option<u64>,
    /// Members that suspect it, too.
    pub suspected_by: Vec<NodeId>,
    /// Changes it has not acknowledged.
    pub lag_changes: u64,
    /// Milliseconds that the oldest of them has waited.
    pub lag_ms: u64,
    /// Keys that this node holds for it until it is back.
    pub hints: u64,
    /// When an exchange with it was last through.
    pub last_exchange: Option<UnixMs>,
}

impl Node {
    /// What this node says of itself.
    pub(super) fn own_word(&self) -> Own {
        let own = self.cluster.own_word(self.cluster.counts(&self.engine));
        Own { fullness: Some(self.engine.fullness()), ..own }
    }

    /// All members as this node sees them, in the order of their ids.
    pub fn member_statuses(&self) -> Vec<MemberStatus> {
        let topology = self.cluster.topology();
        topology.members().iter().map(|member| self.member_status(member.node)).collect()
    }

    /// The member that has used the greatest part of its memory, and the one of its disk. Who is away counts with what it
    /// said last, or a cluster would seem to have room whenever its fullest node restarts.
    pub fn fullest(&self) -> [Option<(NodeId, Part)>; 2] {
        let all = self.member_statuses();
        let of = |part: fn(Fullness) -> Part| {
            fullest(all.iter().filter_map(|one| Some((one.node, part(one.own?.fullness?)))))
        };
        [of(|fullness| fullness.memory), of(|fullness| fullness.disk)]
    }

    /// One line for each member that cannot write to its disk, and so holds up a change of members.
    pub(super) fn disk_stall_lines(&self) -> Vec<String> {
        let line = |member: MemberStatus| {
            let disk = member.own.and_then(|own| own.fullness).unwrap_or_default().disk;
            // The WAL may still have preallocated space while no topology can be saved.
            let is_full = disk.limit > 0 && disk.used >= disk.limit;
            let usage = match disk.limit {
                0 => String::new(),
                limit => format!(" ({} of {} used)", short(disk.used), short(limit)),
            };
            let node = member.node;
            (is_full || self.cluster.is_log_failing(node, &self.engine)).then(|| {
                format!("{node} cannot write to its disk{usage}: vnodes that need it wait")
            })
        };
        self.member_statuses().into_iter().filter_map(line).collect()
    }

    fn member_status(&self, node: NodeId) -> MemberStatus {
        let now = self.cluster.moment();
        let view = self.cluster.view(node, now);
        let is_me = node == self.cluster.id();
        let lag = if is_me { Lag::default() } else { self.links.lag_of(node) };
        let own_view = || self.cluster.own_view(self.own_word(), now);
        let View {
            state,
            phi,
            silence_ms,
            elsewhere_ms,
            own,
            clock_off,
            clock_ms,
            suspected_by,
            ..
        } = view.unwrap_or_else(own_view);
        MemberStatus {
            node,
            is_me,
            reach: self.cluster.reach(node),
            state,
            phi,
            silence_ms,
            own,
            clock_ms,
            clock_off,
            elsewhere_ms,
            suspected_by,
            lag_changes: lag.changes,
            lag_ms: lag.ms,
            hints: self.mend.hints_for(node).0 as u64,
            last_exchange: self.mend.last_exchange(node),
        }
    }
}
