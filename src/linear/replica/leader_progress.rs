//! What a member must know of its leader to forward in a [session](crate::receipts).

use kvorum_raft::log::{LogIndex, Term};

use super::Replica;
use super::amnesia::history_of;

/// How far the leader has come, at least.
#[derive(Clone, Copy, Debug)]
pub struct LeaderProgress {
    /// Its term.
    pub term: Term,
    /// An index that is committed in the history of that term.
    pub commit: LogIndex,
}

impl LeaderProgress {
    /// `None` if `member` knows no leader.
    pub fn of<T>(member: &Replica<T>) -> Option<LeaderProgress> {
        let (raft, status) = (&member.raft, member.statuses.get(&member.leader()?).map(|it| &it.0));
        let term = if raft.leader().is_some() { raft.term() } else { status?.term };
        let reported = status.filter(|status| status.term == term).map(|status| status.commit);
        let own =
            (history_of(raft.log().last().term) == history_of(term)).then(|| raft.committed());
        Some(LeaderProgress { term, commit: reported.max(own).unwrap_or_default() })
    }
}
