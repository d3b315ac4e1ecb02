//! The state of a group on this node, for operators.

use std::collections::BTreeSet;
use std::fmt;

use kvorum_base::id::NodeId;
use kvorum_base::time::{MonotonicMs, UnixMs};
use kvorum_linear::message::MemberPhase;
use kvorum_linear::replica::Replica;
use kvorum_linear::txn::table::TxnCounts;
use kvorum_raft::log::{LogIndex, Term};
use kvorum_ring::topology::groups::GroupSpec;

/// A snapshot of one group, a few milliseconds old.
#[derive(Clone, Debug)]
pub struct GroupView {
    /// The group's definition.
    pub spec: GroupSpec,
    /// `leader`, `follower`, `candidate` (a voter that knows no leader), `learner`, `loading`, or
    /// `none` without a replica.
    pub role: &'static str,
    /// Whether the replica is still reading its WAL, and so cannot tell what it has.
    pub is_loading: bool,
    /// Its leader, if known.
    pub leader: Option<NodeId>,
    /// The current Raft term.
    pub term: Term,
    /// The last entry and the commit index of this replica.
    pub last: LogIndex,
    /// The commit index.
    pub commit: LogIndex,
    /// The term of that last entry.
    pub(crate) last_term: Term,
    /// Entries by which this replica is behind the leader; on the leader, the slowest replica.
    pub lag: u64,
    /// Whether this member may have lost Raft state, and must not vote yet.
    pub has_amnesia: bool,
    /// Whether there is no leader although a majority of the voters is reachable.
    pub is_stalled: bool,
    /// The voters according to the leader, or else to this replica.
    pub voters: BTreeSet<NodeId>,
    /// Whether the leader has committed that configuration, and it has no learners.
    pub(crate) is_settled: bool,
    /// On the leader, by how much the group clock is ahead of the wall clock.
    pub(crate) clock_ahead_ms: i64,
    /// Since the start of the process: leaders that this node has seen, truncations of its WAL, and
    /// copies of the leader's that it has installed.
    pub elections: u64,
    pub(crate) reloads: u64,
    /// Full copies that it has taken from a leader.
    pub copies: u64,
    /// On the leader of a shard, the requests across shards that it takes part in.
    pub requests: TxnCounts,
    /// The term of the last leader that was seen.
    led_term: Term,
    /// When the driver last ran.
    pub(super) updated_at: MonotonicMs,
}

impl GroupView {
    pub(super) fn new(spec: GroupSpec) -> GroupView {
        GroupView {
            spec,
            role: "loading",
            is_loading: true,
            leader: None,
            term: Term(0),
            last: LogIndex(0),
            commit: LogIndex(0),
            last_term: Term(0),
            lag: 0,
            has_amnesia: false,
            is_stalled: false,
            voters: BTreeSet::new(),
            is_settled: false,
            clock_ahead_ms: 0,
            elections: 0,
            reloads: 0,
            copies: 0,
            requests: TxnCounts::default(),
            led_term: Term(0),
            updated_at: MonotonicMs(0),
        }
    }

    pub(super) fn may_have_log(&self) -> bool {
        self.is_loading || self.last > LogIndex(0)
    }

    pub(super) fn update<T>(
        &mut self,
        me: NodeId,
        replica: &Replica<T>,
        (now, wall): (MonotonicMs, UnixMs),
    ) {
        let (own, of_leader) = (replica.status(), replica.leader_status());
        let newest = of_leader.as_ref().unwrap_or(&own);
        (self.leader, self.term) = (replica.leader(), own.term.max(newest.term));
        self.is_loading = own.phase == MemberPhase::Loading;
        self.role = match own.phase {
            MemberPhase::Loading => "loading",
            _ if own.is_leader() => "leader",
            _ if !replica.has_lane() && !newest.members.members().contains(&me) => "none",
            _ if !newest.members.is_voter(me) => "learner",
            _ if self.leader.is_some() => "follower",
            _ => "candidate",
        };
        (self.last, self.last_term, self.commit) = (own.last.index, own.last.term, own.commit);
        let is_replica = self.role != "none";
        let behind =
            if is_replica { newest.last.index.0.saturating_sub(own.last.index.0) } else { 0 };
        self.lag = replica.follower_lag().unwrap_or(behind);
        self.has_amnesia = is_replica && replica.has_amnesia();
        self.is_stalled = self.leader.is_none() && replica.reaches_majority(now);
        self.voters.clone_from(&newest.members.voters);
        self.is_settled =
            newest.phase == MemberPhase::Leading && newest.members.learners.is_empty();
        let ahead = now.0 as i64 + replica.clock_offset() - wall.0 as i64;
        self.clock_ahead_ms = if own.is_leader() { ahead } else { 0 };
        if self.leader.is_some() && self.term > self.led_term {
            (self.elections, self.led_term) = (self.elections + 1, self.term);
        }
        self.updated_at = now;
    }
}

/// The form of `INFO linear`.
impl fmt::Display for GroupView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let GroupView { role, term, last, commit, lag, clock_ahead_ms, .. } = self;
        let GroupView { elections, reloads, copies, .. } = self;
        // A comma would end the field.
        let prefix = self.spec.prefix.escape_ascii().to_string().replace(',', "\\x2c");
        let leader = self.leader.map_or("none".to_owned(), |leader| leader.to_string());
        let voters: Vec<String> = self.voters.iter().map(NodeId::to_string).collect();
        write!(
            f,
            "prefix={prefix},role={role},leader={leader},term={},last_index={},commit_index={},\
             lag={lag},amnesiac={},voters={},clock_ahead_ms={clock_ahead_ms},\
             elections={elections},reloads={reloads},copies={copies}",
            term.0,
            last.0,
            commit.0,
            u8::from(self.has_amnesia),
            voters.join("+"),
        )?;
        let TxnCounts { open, in_doubt } = self.requests;
        self.spec
            .shard
            .map_or(Ok(()), |shard| write!(f, ",shard={shard},open={open},in_doubt={in_doubt}"))
    }
}
