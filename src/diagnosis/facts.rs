//! The input of the diagnosis: the cluster as the asked node sees it, and the members' reports.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_base::id::NodeId;
use kvorum_membership::usage::MemberUsage;
use kvorum_ring::member::{Address, Member};
use kvorum_ring::topology::groups::GroupId;

use super::health_report::HealthReport;

/// Everything that the diagnosis looks at.
#[derive(Clone, Debug, Default)]
pub struct ClusterFacts {
    /// The asked node.
    pub me: NodeId,
    /// Why it is not ready, if that also keeps it from its peers: it is loading, was removed, has
    /// met none of them, or has conflicting settings.
    pub isolation: Option<String>,
    pub members: Vec<MemberFacts>,
    /// The running nodes whose data directories share no history with that of the asked node.
    pub foreign: BTreeSet<NodeId>,
    /// The nodes whose keyspaces are unrelated to its own, each with the cause and the remedies.
    pub keyspace_conflicts: BTreeMap<NodeId, String>,
    /// The voters of the metadata group; empty while they are not known.
    pub voters: BTreeSet<NodeId>,
    /// The default keyspace's N, as configured.
    pub replication_factor: usize,
    /// Whether the asked node has ever met another.
    pub has_had_peers: bool,
    pub regions: Vec<RegionFacts>,
    pub keyspaces: Vec<KeyspaceFacts>,
    /// The `linear` groups of which the asked node knows no leader.
    pub leaderless_groups: Vec<GroupFacts>,
    pub change: Option<ChangeFacts>,
    pub setting_differences: Vec<SettingDifference>,
}

/// A setting that can delete data, and in which a member differs from the others.
#[derive(Clone, Debug)]
pub struct SettingDifference {
    pub node: NodeId,
    pub setting: &'static str,
    /// The member's value, and the one that the members agree on.
    pub own: String,
    pub usual: String,
}

/// How the asked node sees a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Presence {
    Serving,
    /// Linked, but not quorum-eligible.
    CatchingUp,
    /// Without a link, though its heartbeats arrive: it has stepped down.
    HeartbeatsOnly,
    Unreachable,
}

/// One member.
#[derive(Clone, Debug)]
pub struct MemberFacts {
    pub member: Member,
    /// Where clients reach it.
    pub address: Address,
    pub presence: Presence,
    pub is_disk_stalled: bool,
    /// Whether it last reported a read of its disk that keeps failing.
    pub is_disk_unreadable: bool,
    pub is_log_failing: bool,
    pub is_clock_skewed: bool,
    /// The age of the oldest write that it has not acknowledged.
    pub lag_ms: u64,
    pub usage: MemberUsage,
    /// `None` if it has not answered in time, or runs an earlier release.
    pub report: Option<HealthReport>,
}

impl MemberFacts {
    pub(super) fn node(&self) -> NodeId {
        self.member.node
    }

    pub(super) fn is_linked(&self) -> bool {
        matches!(self.presence, Presence::Serving | Presence::CatchingUp)
    }
}

/// One region, which may have no member.
#[derive(Clone, Debug)]
pub struct RegionFacts {
    pub name: String,
    /// The age of its oldest write that no other region has.
    pub lag_ms: u64,
}

/// One keyspace.
#[derive(Clone, Debug, Default)]
pub struct KeyspaceFacts {
    /// Empty for the default keyspace.
    pub prefix: Vec<u8>,
    /// The prefix that names its groups, which differs if this is a further one.
    pub first_prefix: Vec<u8>,
    /// The number of vnodes in its ring.
    pub vnodes: u16,
    /// How many of them have no reachable coordinator or leader.
    pub uncoordinated: u16,
    /// The replicas of any of them. Empty if no member is left in the keyspace's `REGIONS`.
    pub replicas: BTreeSet<NodeId>,
    pub home: Option<String>,
}

/// A `linear` group without a leader.
#[derive(Clone, Debug)]
pub struct GroupFacts {
    pub id: GroupId,
    pub prefix: Vec<u8>,
    /// The replicas that the topology gives it. Its voters may be others.
    pub planned: BTreeSet<NodeId>,
}

/// The running change of members.
#[derive(Clone, Debug, Default)]
pub struct ChangeFacts {
    pub joining: BTreeSet<NodeId>,
    pub leaving: BTreeSet<NodeId>,
    pub leaving_regions: BTreeSet<String>,
}

impl ClusterFacts {
    pub(super) fn member(&self, node: NodeId) -> Option<&MemberFacts> {
        self.members.iter().find(|member| member.node() == node)
    }

    pub(super) fn is_linked(&self, node: NodeId) -> bool {
        self.member(node).is_some_and(MemberFacts::is_linked)
    }

    /// The members that have sent a report.
    pub(super) fn reports(&self) -> impl Iterator<Item = (&MemberFacts, &HealthReport)> {
        self.members.iter().filter_map(|member| Some((member, member.report.as_ref()?)))
    }

    /// The members for which `is_wanted` holds.
    pub(super) fn nodes(&self, is_wanted: impl Fn(&MemberFacts) -> bool) -> BTreeSet<NodeId> {
        self.members.iter().filter(|member| is_wanted(member)).map(MemberFacts::node).collect()
    }

    /// The command that starts `node` with the settings in `FILE`. With `--join` an empty node
    /// cannot take itself for a new cluster.
    pub(super) fn start_command(&self, node: NodeId) -> String {
        let is_other = |member: &&MemberFacts| member.node() != node && member.is_linked();
        let others = self.members.iter().filter(is_other);
        let other = others.min_by_key(|other| other.presence != Presence::Serving);
        let join = other.map_or(String::new(), |other| {
            format!(" --join {}", super::wording::shell_word(other.address.to_string().as_bytes()))
        });
        format!("kvorum server --config FILE --node-id {}{join}", node.0)
    }
}
