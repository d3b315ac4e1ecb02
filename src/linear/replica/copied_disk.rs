//! A replica whose data directory is a copy. The original may have voted and acknowledged entries
//! since, which only some of the others know. So the replica starts amnesiac.
//!
//! A cluster that has moved to new disks has no leader that could admit it. There, its amnesia ends
//! once all members have reported: it takes the highest term, and supports only the newest log.

use crate::message::MemberPhase;
use kvorum_raft::log::LogId;

use super::{Environment, LanePhase, Replica};

impl<T> Replica<T> {
    /// Whether a log that ends with `last` may lack entries that the original disk had acknowledged.
    pub(super) fn is_behind_original(&self, last: LogId) -> bool {
        Some(last) < self.copy_floor
    }

    /// Ends what the copy imposes, as far as the reports and the own log allow.
    pub(super) fn review_copy(&mut self, env: &mut Environment<'_>) {
        if self.copy_floor.is_none() || self.phase != LanePhase::Ready || !self.has_lane() {
            return;
        }
        if self.has_amnesia() {
            self.adopt_reports(env);
        } else if !self.is_behind_original(self.raft.log().last()) {
            self.copy_floor = None;
            self.persist();
        }
    }

    fn adopt_reports(&mut self, env: &mut Environment<'_>) {
        let reports = self.fresh_statuses(env.now).map(|(_, status)| status);
        let loaded: Vec<_> =
            reports.filter(|status| status.phase != MemberPhase::Loading).collect();
        if loaded.len() + 1 != self.members.len() {
            return;
        }
        let term = loaded.iter().map(|status| status.term).fold(self.term(), Ord::max);
        let newest = loaded.iter().map(|status| status.last).max();
        if self.abandon_history(term, env) {
            return;
        }
        self.adopt_term(self.options.me, term, env);
        self.drive(env, |raft, now, out| raft.abstain(now, out));
        (self.amnesia, self.copy_floor) = (None, self.copy_floor.max(newest));
        if self.leader().is_none() {
            self.raft.hurry_election(env.now);
        }
    }
}
