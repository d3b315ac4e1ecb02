//! When each kind of follower has last stored a round, for the status and the alerts. It outlasts a
//! restart, because a follower on the same machine may not come back.

use std::io;
use std::time::Duration;

use kvorum_base::time::UnixMs;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::time::Instant;
use kvorum_storage::node_state::NodeState;
use kvorum_transfer::feed::FollowerKind;

use crate::common::clock;

/// A follower is forgotten after this time, when the alert for missing backups has taken over.
const MEMORY_MS: u64 = 27 * 3_600_000;

/// The time on disk is at most this much older.
const PERSIST_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Default)]
struct LastRound {
    /// 0 if no round is due.
    time: UnixMs,
    persisted_at: Option<Instant>,
}

/// By [`FollowerKind`].
pub(super) struct LastRounds(Mutex<[LastRound; 2]>);

impl LastRounds {
    pub(super) fn load(state: &NodeState) -> LastRounds {
        let load = |kind: FollowerKind| LastRound {
            time: state.last_round(kind.name()),
            persisted_at: None,
        };
        LastRounds(Mutex::new(FollowerKind::ALL.map(load)))
    }

    /// `None` if it has stopped in good order, or long ago.
    pub(super) fn get(&self, kind: FollowerKind) -> Option<UnixMs> {
        let time = self.0.lock()[kind as usize].time;
        (clock::now().0.saturating_sub(time.0) < MEMORY_MS).then_some(time)
    }

    /// Records a round, or at 0 a stop. Returns whether it is to be [persisted](Self::persist).
    pub(super) fn record(&self, kind: FollowerKind, time: UnixMs) -> bool {
        let last = &mut self.0.lock()[kind as usize];
        let is_due = time.0 == 0
            || last.time.0 == 0
            || last.persisted_at.is_none_or(|at| at.elapsed() >= PERSIST_INTERVAL);
        last.time = time;
        last.persisted_at = is_due.then(Instant::now).or(last.persisted_at);
        is_due
    }

    /// Blocks on the disk.
    pub(super) fn persist(&self, kind: FollowerKind, state: &NodeState) -> io::Result<()> {
        state.persist_last_round(kind.name(), self.get(kind).unwrap_or_default())
    }
}
