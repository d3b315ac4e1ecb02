//! What compaction knows of one lane: how much is alive in it, and how far its work is.

use std::time::Instant;

use crate::storage::log::pace::eased;

use super::eras::Eras;
use super::rewrite::Rewrite;
use super::walk::Walk;

/// A turn: from one moment until every segment of that moment is gone. No live frame is moved
/// twice in it.
#[derive(Default)]
struct Turn {
    /// The last segment of the moment.
    last: u32,
    /// The lane's live bytes at the moment.
    live: u64,
    /// Bytes moved since.
    moved: u64,
}

/// See the head of this file.
#[derive(Default)]
pub(super) struct Lane {
    pub(super) running: bool,
    pub(super) stuck: bool,
    /// It cannot be rewritten.
    pub(super) is_walked: bool,
    /// There was no room on the disk, and the lane has some to give back.
    pub(super) makes_room: bool,
    /// The last segment that somebody asked for.
    pub(super) asked: Option<u32>,
    /// A walk that waits for the disk, and how often it did in a row.
    pub(super) waiting: Option<Walk>,
    pub(super) waits: u32,
    pub(super) eras: Eras,
    /// A rewrite of the oldest era that lets other lanes go first.
    pub(super) paused: Option<Rewrite>,
    /// Which part was alive of what was compacted last.
    pub(super) alive: Option<f64>,
    pub(super) live: u64,
    /// By which its rate goes, and of when that is.
    eased: Option<(u64, Instant)>,
    turn: Turn,
    /// How often, on average, a live frame is there: a crash leaves those twice that were moved
    /// and whose old segment was not removed yet, and only an overwrite makes both dead.
    copies: f64,
}

impl Lane {
    pub(super) fn weigh(&mut self, stored: u64) {
        self.live = (stored as f64 * self.copies.max(1.0)) as u64;
    }

    /// Its live bytes as far as haste goes.
    pub(super) fn ease(&mut self, now: Instant) -> u64 {
        let (before, since) = self.eased.unwrap_or((self.live, now));
        let live = eased(before, self.live, now.saturating_duration_since(since));
        self.eased = Some((live, now));
        live
    }

    /// All that was alive is there once, and `last` is the last sealed segment.
    pub(super) fn begin_anew(&mut self, last: u32, stored: u64) {
        self.copies = 1.0;
        self.turn = Turn { last, live: stored, moved: 0 };
    }

    /// Of `size` bytes that are gone, so many were `moved`.
    pub(super) fn learn(&mut self, moved: u64, size: u64) {
        if size > 0 {
            self.alive = Some(moved as f64 / size as f64);
        }
    }

    /// How many of `size` bytes are still to be moved when so many were, by what was alive last time.
    pub(super) fn left(&self, size: u64, moved: u64) -> Option<u64> {
        Some(((size as f64 * self.alive?) as u64).saturating_sub(moved))
    }

    /// All up to segment `number` is gone, and `moved` bytes more were alive; `last` is the last sealed one.
    pub(super) fn count(&mut self, number: u32, moved: u64, last: u32, stored: u64) {
        self.turn.moved += moved;
        if number >= self.turn.last {
            if self.turn.live > 0 {
                self.copies = self.turn.moved as f64 / self.turn.live as f64;
            }
            self.turn = Turn { last, live: stored, moved: 0 };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is there twice must not be taken for dead: nothing would ever come of moving it.
    #[test]
    fn a_turn_tells_how_often_live_frames_are_there() {
        let mut lane = Lane::default();
        lane.count(1, 70, 3, 100);
        lane.weigh(100);
        assert_eq!(lane.live, 100, "nothing is known before the first whole turn");
        lane.count(2, 80, 4, 100);
        lane.weigh(100);
        assert_eq!(lane.live, 100);
        lane.count(3, 70, 5, 100);
        lane.weigh(100);
        assert_eq!(lane.live, 150, "a hundred bytes were moved as a hundred and fifty");
        lane.weigh(0);
        assert_eq!(lane.live, 0, "what was deleted is dead, however often it is there");
        lane.count(4, 40, 6, 100);
        lane.count(5, 40, 7, 100);
        lane.weigh(100);
        assert_eq!(lane.live, 100, "overwriting makes all copies dead");
    }
}
