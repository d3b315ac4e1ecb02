//! A race between two replicas that were sent the same hedged reads (sans-I/O).
//!
//! The first reply decides for all reads of the race. If each read took its own first reply, the
//! second of two pipelined reads could return an older value than the first.
//!
//! Invariant: no reply of the winner has been ignored.

use std::sync::OnceLock;

use kvorum_base::id::MemberIndex;
use kvorum_base::time::MonotonicMs;

/// The state that the reads of one race share.
#[derive(Debug)]
pub struct ReadRace {
    first: MemberIndex,
    backup: MemberIndex,
    /// When the backup was asked.
    pub since: MonotonicMs,
    winner: OnceLock<MemberIndex>,
}

impl ReadRace {
    /// Starts a race: the reads that wait for `first` are sent to `backup` too.
    pub const fn new(first: MemberIndex, backup: MemberIndex, now: MonotonicMs) -> ReadRace {
        ReadRace { first, backup, since: now, winner: OnceLock::new() }
    }

    /// The winner, or until there is one, the replica that was asked first.
    pub fn awaited_peer(&self) -> MemberIndex {
        self.winner.get().copied().unwrap_or(self.first)
    }

    /// Handles a reply of `peer`, and returns whether the client gets it.
    pub fn on_reply(&self, peer: MemberIndex, is_success: bool) -> bool {
        if !is_success {
            self.on_failure(peer);
        }
        *self.winner.get_or_init(|| peer) == peer
    }

    /// Leaves an open race to the rival of `peer`, which has rejected a read or lost its link.
    pub fn on_failure(&self, peer: MemberIndex) {
        if peer == self.first {
            self.winner.get_or_init(|| self.backup);
        } else if peer == self.backup {
            self.winner.get_or_init(|| self.first);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_success_decides_for_all_reads() {
        for (winner, loser) in [(1, 2), (2, 1)] {
            let race = ReadRace::new(1, 2, MonotonicMs(0));
            race.on_failure(3);
            assert!(race.on_reply(winner, true));
            assert!(!race.on_reply(loser, true));
            assert!(race.on_reply(winner, false));
            assert_eq!(race.awaited_peer(), winner);
        }
    }

    #[test]
    fn failure_leaves_the_race_to_the_rival() {
        for (winner, loser) in [(1, 2), (2, 1)] {
            let race = ReadRace::new(1, 2, MonotonicMs(0));
            assert!(!race.on_reply(loser, false));
            assert!(!race.on_reply(loser, true));
            assert!(race.on_reply(winner, false));
        }
    }
}
