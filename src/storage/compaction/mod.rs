//! Compaction: gives back the disk's space that dead frames hold.
//!
//! ```text
//!  lane   ┌────────┬────────┬────────┬┄┄┄┄┄┄┄┬────────┐
//!         │ oldest │        │        │       │ active │ ◄── writes
//!         └───┬────┴────────┴────────┴┄┄┄┄┄┄┄┴────────┘
//!             │ live: State, from memory           ▲
//!             ├───────────────────────────────────►┘
//!             └ dead: nothing     then: sync, remove the file and its key file
//! ```
//!
//! A lane's segments go from the oldest on (a queue, as in Rosenblum and Ousterhout's log,
//! 1992, at its simplest). That keeps the order of frames the order of states: whatever a Gone or a
//! State supersedes lies before it, so in the oldest segment a Gone supersedes nothing any more.
//! At twice the live bytes, uniform overwriting leaves a fifth of the oldest segment alive, and the
//! worst case, data that is never touched again, costs one byte moved for each byte written.
//!
//! When and how fast: see `pace`. Where hardly anything is alive in the lane, or little in its oldest [era](self::eras),
//! that is not walked but [rewritten](self::rewrite), if there is room for what is alive in it once more. On a full disk
//! it is walked: that needs room for what is alive in one segment, and half of one is still set aside when
//! writes begin to be refused. A lane that has to wait for the disk lets the others go first.
//!
//! Invariants: a segment is removed only when each of its live frames has been written again and
//! synced, and no sync has failed since the first of them was. Removals are made durable in the
//! segments' order. A vnode's lock is held for 64 frames, 256 KiB or half a millisecond, whichever
//! comes first (one frame at least, and long ones beside it: see `large`), and never while the disk is waited for.
//!
//! The thread has the same priority as all others, on purpose: one that is put aside while it holds
//! a vnode's lock would make every client of that vnode wait.

mod eras;
mod key_files;
mod lane;
mod large;
pub(super) mod lost;
pub(super) mod rewrite;
pub mod snapshot;
pub(super) mod walk;

#[cfg(test)]
pub(super) mod compaction_tests;
#[cfg(test)]
mod era_tests;
#[cfg(test)]
mod key_file_tests;
#[cfg(test)]
mod large_tests;
#[cfg(test)]
mod rewrite_tests;
#[cfg(test)]
mod snapshot_tests;

use std::cmp::Reverse;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::load::key_file::key_file_name;
use super::log::disk::remove_if_there;
use super::log::pace::{LaneBytes, RATE_MIN, lane_size_min, segment_size};
use super::log::segment::{draft_name, lane_folder, segment_name};
use super::log::{Log, SegmentView};
use super::store::Store;

use key_files::KeyFiles;
use lane::Lane;
use rewrite::{Rewrite, Stride};
use walk::{Trouble, Walk};

/// Bytes a second that are walked at least when somebody asked for it, or waits for room.
const RATE_ASKED: u64 = 128 << 20;

/// How long to wait when the disk refuses something.
const PATIENCE: Duration = Duration::from_secs(1);

const DEAD: &str = "compaction has ended by a bug: the log grows until the node is started again";

/// How long to wait when there is nothing to do.
const REST: Duration = Duration::from_millis(50);

// ---- what others may see and ask --------------------------------------------------------------------

/// A lane that cannot be walked any further.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stuck {
    /// The lane.
    pub lane: usize,
    /// The segment that is in the way.
    pub number: u32,
    /// Where in it, in bytes.
    pub offset: u64,
    /// What is there.
    pub obstacle: Obstacle,
}

/// What compaction cannot get over.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Obstacle {
    /// Damaged bytes.
    Damage,
    /// A record of a collection that does not fit one frame any more, so it cannot be moved.
    Length,
}

impl fmt::Display for Stuck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Stuck { lane, number, offset, obstacle } = self;
        let (folder, name) = (lane_folder(*lane as u16), segment_name(*number));
        match obstacle {
            Obstacle::Damage => write!(
                f,
                "{folder}/{name} is damaged at {offset}: this lane is compacted again when all of it can \
                 be written anew"
            ),
            Obstacle::Length => write!(
                f,
                "{folder}/{name} has at {offset} a part of a collection that is too large: this lane is \
                 not compacted any more"
            ),
        }
    }
}

/// How compaction goes, for INFO.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Status {
    /// Whether a segment is being compacted.
    pub running: bool,
    /// Whether somebody asked for all segments, and not all are done.
    pub asked: bool,
    /// Bytes of the segments that were asked for.
    pub asked_bytes: u64,
    /// How many of them are done.
    pub asked_bytes_done: u64,
    /// How long the last request took; `None`: there was none yet.
    pub last_duration: Option<Duration>,
    /// Whether the last request went through.
    pub last_failed: bool,
    /// Segments that were removed since the start.
    pub segments: u64,
    /// Bytes that were walked since the start.
    pub walked: u64,
    /// Bytes of them that were moved.
    pub moved: u64,
    /// Bytes of the segments that were removed.
    pub removed: u64,
    /// Key files that were written.
    pub key_files: u64,
    /// What went wrong last.
    pub last_error: Option<String>,
    /// The lanes that cannot be compacted any further.
    pub stuck: Vec<Stuck>,
    /// Whether the thread has ended by a bug, so that nothing is compacted any more.
    pub dead: bool,
}

impl Status {
    /// Why the log is not compacted as it should be, if it is not.
    pub fn obstacle(&self) -> Option<String> {
        if self.dead { Some(DEAD.to_owned()) } else { self.stuck.first().map(Stuck::to_string) }
    }
}

/// What the compacting thread shares with everybody else.
#[derive(Debug, Default)]
pub struct Compaction {
    status: Mutex<Status>,
    bell: Mutex<Bell>,
    rung: Condvar,
    key_files: AtomicBool,
    /// How many need every segment to stay.
    holds: Mutex<usize>,
}

/// While it lives, no segment is removed.
#[derive(Debug)]
pub struct Hold<'a>(&'a Compaction);

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        *self.0.holds.lock() -= 1;
    }
}

#[derive(Debug, Default)]
struct Bell {
    stop: bool,
    asked: bool,
}

impl Compaction {
    /// Nothing was done or asked yet.
    pub fn new() -> Arc<Compaction> {
        Arc::default()
    }

    /// Asks for all segments that are sealed now to be compacted, needed or not. `false` if that
    /// was asked before and is not done yet.
    pub fn ask(&self) -> bool {
        let fresh = !std::mem::replace(&mut self.status.lock().asked, true);
        if fresh {
            self.bell.lock().asked = true;
            self.rung.notify_all();
        }
        fresh
    }

    /// Whether key files shall be written: they serve a store with a memory budget only.
    pub fn set_key_files(&self, wanted: bool) {
        self.key_files.store(wanted, Ordering::Relaxed);
    }

    /// How it goes.
    pub fn status(&self) -> Status {
        self.status.lock().clone()
    }

    /// Ends the thread at its next step.
    pub fn stop(&self) {
        self.bell.lock().stop = true;
        self.rung.notify_all();
    }

    /// While this is held, no segment is removed.
    pub fn hold_removals(&self) -> Hold<'_> {
        *self.holds.lock() += 1;
        Hold(self)
    }

    fn rest(&self, time: Duration) {
        let mut bell = self.bell.lock();
        if !bell.stop && !bell.asked {
            self.rung.wait_for(&mut bell, time);
        }
    }

    fn stopped(&self) -> bool {
        self.bell.lock().stop
    }
}

// ---- the work ---------------------------------------------------------------------------------------

/// What a step came to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stepped {
    /// There is nothing to do.
    Idle,
    /// So many bytes were walked.
    Walked {
        /// Bytes of the segment, dead ones included.
        bytes: u64,
    },
    /// The disk refuses something: it is tried again after a while.
    Waiting,
}

/// What has begun and is not over.
enum Work {
    Walk(Walk),
    Rewrite(Rewrite),
}

impl Work {
    fn lane(&self) -> usize {
        match self {
            Work::Walk(walk) => walk.lane,
            Work::Rewrite(rewrite) => rewrite.lane,
        }
    }
}

/// Compacts, a small step at a time.
pub struct Compactor {
    log: Arc<Log>,
    store: Arc<Store>,
    shared: Arc<Compaction>,
    lanes: Vec<Lane>,
    work: Option<Work>,
    key_files: KeyFiles,
    asked_at: Option<Instant>,
    /// The most that a segment may have.
    segment_size: u32,
    /// Lanes up to so many bytes are left alone.
    least: u64,
}

impl Compactor {
    /// Of this log. Its segments get as large as `segment_size` bytes, or a sixteenth of what is
    /// alive in their lane.
    pub fn new(
        log: Arc<Log>,
        store: Arc<Store>,
        shared: Arc<Compaction>,
        segment_size: u32,
    ) -> Compactor {
        let lanes = (0..log.lanes()).map(|_| Lane::default()).collect();
        let key_files = KeyFiles::new(log.clone());
        let least = lane_size_min(log.lanes());
        Compactor {
            log,
            store,
            shared,
            lanes,
            work: None,
            key_files,
            asked_at: None,
            segment_size,
            least,
        }
    }

    /// Leaves no lane alone because it is small.
    #[cfg(test)]
    pub(super) fn mind_small_lanes(&mut self) {
        self.least = 0;
    }

    /// Does a bounded piece of work.
    pub fn step(&mut self) -> Stepped {
        self.take_request();
        if self.work.is_none() {
            self.work = self.choose();
        }
        let Some(work) = self.work.take() else { return self.step_key_file() };
        self.shared.status.lock().running = true;
        match work {
            Work::Walk(walk) => self.go_on(walk),
            Work::Rewrite(rewrite) => self.rewrite_on(rewrite),
        }
    }

    /// Bytes a second that are to be walked now.
    fn rate(&mut self, now: Instant) -> u64 {
        let Some(work) = &self.work else { return RATE_MIN * 8 };
        let mut bytes = self.bytes(work.lane());
        let lane = &mut self.lanes[work.lane()];
        let least = if lane.asked.is_some() || lane.makes_room { RATE_ASKED } else { RATE_MIN };
        bytes.live = lane.ease(now);
        bytes.all = match work {
            Work::Walk(walk) => bytes.all.saturating_sub(walk.position()),
            Work::Rewrite(rewrite) if rewrite.only.is_some() => {
                bytes.all + lane.left(rewrite.size, rewrite.moved).unwrap_or(0)
            }
            Work::Rewrite(_) => bytes.all,
        };
        bytes.rate().max(least)
    }

    fn bytes(&self, lane: usize) -> LaneBytes {
        let all = self.log.lane_bytes(lane);
        let sealed: u64 = self.log.segments(lane).iter().map(|segment| segment.len).sum();
        let (live, active) = (self.lanes[lane].live, all.saturating_sub(sealed));
        LaneBytes { all, live, active, least: self.least }
    }

    fn take_request(&mut self) {
        if !std::mem::take(&mut self.shared.bell.lock().asked) {
            return;
        }
        let (mut bytes, mut stuck) = (0, false);
        for (number, lane) in self.lanes.iter_mut().enumerate() {
            let segments = self.log.segments(number);
            stuck |= lane.stuck;
            if !lane.stuck {
                lane.asked = segments.last().map(|last| last.number);
                bytes += segments.iter().map(|segment| segment.len).sum::<u64>();
            }
        }
        self.asked_at = Some(Instant::now());
        let mut status = self.shared.status.lock();
        (status.asked_bytes, status.asked_bytes_done) = (bytes, 0);
        (status.asked, status.last_failed) = (true, stuck);
    }

    /// The segment that needs it most.
    fn choose(&mut self) -> Option<Work> {
        for number in 0..self.lanes.len() {
            let lane_of = |vnode| self.log.lane(vnode) == number;
            self.lanes[number].weigh(self.store.stored(lane_of));
            self.lanes[number].ease(Instant::now());
            let size = segment_size(self.lanes[number].live, self.segment_size);
            self.log.set_segment_size(number, size);
            if let Some(size) = self.bytes(number).era_size() {
                self.lanes[number].eras.go_on(&self.log, &self.store, number, size);
            }
        }
        let mut most = None;
        let lacks_room = self.log.lacks_room();
        for number in 0..self.lanes.len() {
            let now = self.bytes(number);
            let bytes = self.with_oldest_moved(number).unwrap_or(now);
            let oldest = self.log.segments(number).first().copied();
            let is_stuck = self.lanes[number].stuck && !self.can_rewrite(number);
            let lane = &mut self.lanes[number];
            lane.asked =
                lane.asked.filter(|last| oldest.is_some_and(|oldest| oldest.number <= *last));
            // One segment is room enough for a moment only.
            lane.makes_room = (lacks_room || lane.makes_room) && now.has_dead();
            lane.running = bytes.wants(lane.running) || lane.makes_room;
            let Some(oldest) = oldest.filter(|_| !is_stuck) else { continue };
            let need = (Reverse(lane.waits), bytes.rate());
            let more = most.is_none_or(|(_, _, before)| need > before);
            if (lane.running || lane.asked.is_some() && !lane.stuck) && more {
                most = Some((number, oldest, need));
            }
        }
        self.end_request();
        let (lane, oldest, _) = most?;
        let begun = self.lanes[lane].waiting.take().filter(|walk| walk.segment == oldest);
        let may_rewrite = begun.is_none() && self.lanes[lane].running;
        let takes_oldest = may_rewrite && self.can_rewrite_oldest(lane);
        let paused = self.lanes[lane].paused.take();
        if may_rewrite && self.can_rewrite(lane) {
            return Rewrite::new(&self.log, lane).map(Work::Rewrite);
        }
        if let Some(oldest) = self.lanes[lane].eras.oldest().filter(|_| takes_oldest) {
            let begin = || Rewrite::of_oldest(&self.log, lane, oldest);
            return Some(Work::Rewrite(paused.unwrap_or_else(begin)));
        }
        let walk = begun.unwrap_or_else(|| Walk::new(&self.log, &self.store, lane, oldest));
        Some(Work::Walk(walk))
    }

    /// Whether rewriting a lane is the shorter way or the only one, and there is room to go it. Damage
    /// is no hindrance: memory has what was there, or the start has found that it was lost.
    fn can_rewrite(&self, lane: usize) -> bool {
        let bytes = self.bytes(lane);
        let is_walked = self.lanes[lane].is_walked || self.has_cold(lane);
        let pays = bytes.is_mostly_dead() || self.lanes[lane].stuck;
        !is_walked && pays && self.has_room(lane, bytes.live)
    }

    /// The same of its oldest era.
    fn can_rewrite_oldest(&self, lane: usize) -> bool {
        let moved = |then: LaneBytes| then.all.saturating_sub(self.log.lane_bytes(lane));
        self.with_oldest_moved(lane).is_some_and(|then| self.has_room(lane, moved(then)))
    }

    /// What a lane will weigh when all that is alive in its oldest era is moved. `None`: it is not to be.
    fn with_oldest_moved(&self, number: usize) -> Option<LaneBytes> {
        let lane = &self.lanes[number];
        if lane.is_walked || lane.stuck || lane.makes_room || !self.store.is_dated() {
            return None;
        }
        // What was moved notes a later era, also where a failed sync has lost it. Only a walk finds it again.
        if self.log.health().failed_syncs > 0 {
            return None;
        }
        let segments = lane.eras.oldest()?.segments(&self.log, number);
        let size = segments.iter().map(|segment| segment.len).sum();
        let moved = lane.paused.as_ref().map_or(0, |paused| paused.moved);
        self.bytes(number).with_moved(lane.left(size, moved)?)
    }

    /// Whether so many bytes may be appended to a lane before any are given back.
    fn has_room(&self, lane: usize, bytes: u64) -> bool {
        let segment = segment_size(self.lanes[lane].live, self.segment_size);
        let free = || self.log.disk().free(self.log.folder()).unwrap_or(0);
        self.log.refusal().is_none() && free() > bytes + 2 * u64::from(segment)
    }

    fn has_cold(&self, lane: usize) -> bool {
        self.log.vnodes_of(lane).any(|vnode| self.store.counts(vnode).cold > 0)
    }

    fn end_request(&mut self) {
        if self.lanes.iter().any(|lane| lane.asked.is_some() && !lane.stuck) {
            return;
        }
        let mut status = self.shared.status.lock();
        status.running = false;
        if let Some(began) = self.asked_at.take() {
            status.last_duration = Some(began.elapsed());
            status.asked = false;
        }
    }

    fn go_on(&mut self, mut walk: Walk) -> Stepped {
        let before = walk.position();
        match self.advance(&mut walk) {
            Ok(done) => {
                self.lanes[walk.lane].waits = 0;
                let bytes = walk.position().saturating_sub(before);
                self.shared.status.lock().walked += bytes;
                self.work = (!done).then_some(Work::Walk(walk));
                Stepped::Walked { bytes }
            }
            Err(Trouble::Disk(error)) => {
                self.note_wait(&error);
                let lane = &mut self.lanes[walk.lane];
                lane.waits += 1;
                lane.waiting = Some(walk);
                Stepped::Waiting
            }
            Err(Trouble::Damaged(offset)) => self.stick(&walk, offset, Obstacle::Damage),
            Err(Trouble::TooLong(offset)) => self.stick(&walk, offset, Obstacle::Length),
        }
    }

    fn note_wait(&self, error: &dyn fmt::Display) {
        self.note(format!("compaction waits for the disk: {error}"));
    }

    fn wait(&mut self, error: &dyn fmt::Display, rewrite: Rewrite) -> Stepped {
        self.note_wait(error);
        self.work = Some(Work::Rewrite(rewrite));
        Stepped::Waiting
    }

    fn rewrite_on(&mut self, mut rewrite: Rewrite) -> Stepped {
        if rewrite.appends() && self.log.refusal().is_some() {
            // It gives nothing back before it is through. What is left of the room is for walking.
            return Stepped::Walked { bytes: 0 };
        }
        let (before, mut appended) = (rewrite.moved, 0);
        match rewrite.step(&self.store, &self.log) {
            Ok(Stride::Appended(bytes)) => appended = bytes as u64,
            Ok(Stride::Remove(segment)) => {
                if let Err(error) = self.remove(rewrite.lane, segment) {
                    return self.wait(&error, rewrite);
                }
                rewrite.removed();
            }
            Ok(Stride::Over) => {
                let (last, stored) = self.last_and_stored(rewrite.lane, 0);
                let lane = &mut self.lanes[rewrite.lane];
                if let Some(oldest) = rewrite.only {
                    lane.eras.end_oldest();
                    lane.learn(rewrite.moved, rewrite.size);
                    lane.count(oldest.last, rewrite.moved, last, stored);
                    // An era is as much as is ever done in a row.
                    lane.running &= rewrite.size == 0;
                    return Stepped::Walked { bytes: 0 };
                }
                lane.begin_anew(last, stored);
                lane.stuck = false;
                self.shared.status.lock().stuck.retain(|stuck| stuck.lane != rewrite.lane);
                return Stepped::Walked { bytes: 0 };
            }
            Ok(Stride::Failed) => return Stepped::Walked { bytes: 0 },
            Ok(Stride::TooLong) => {
                self.lanes[rewrite.lane].is_walked = true;
                return Stepped::Walked { bytes: 0 };
            }
            Err(error) => return self.wait(&error, rewrite),
        }
        // After each segment's worth it is asked anew which lane needs it most, and whether there is room to go on.
        let lane = &mut self.lanes[rewrite.lane];
        let segment = u64::from(segment_size(lane.live, self.segment_size));
        if rewrite.only.is_some() && rewrite.moved / segment > before / segment {
            lane.paused = Some(rewrite);
        } else {
            self.work = Some(Work::Rewrite(rewrite));
        }
        let mut status = self.shared.status.lock();
        status.walked += appended;
        status.moved += appended;
        Stepped::Walked { bytes: appended }
    }

    /// The last sealed segment of a lane, or `least`, and the bytes that are alive in it.
    fn last_and_stored(&self, lane: usize, least: u32) -> (u32, u64) {
        let last = self.log.segments(lane).last().map_or(least, |last| last.number);
        (last, self.store.stored(|vnode| self.log.lane(vnode) == lane))
    }

    /// Takes the walk further. `true`: it is over.
    fn advance(&mut self, walk: &mut Walk) -> Result<bool, Trouble> {
        let Some(moved) = walk.step(&self.store, &self.log)? else {
            return Ok(self.finish(walk)?);
        };
        self.shared.status.lock().moved += moved as u64;
        Ok(false)
    }

    /// Removes the segment, unless a sync has failed: then what was moved may be lost, and it is
    /// moved again.
    fn finish(&mut self, walk: &mut Walk) -> io::Result<bool> {
        self.store.move_floors(&self.log, walk.lane, walk.segment.number);
        self.log.sync_lane(walk.lane).map_err(io::Error::other)?;
        if self.log.health().failed_syncs != walk.failed_syncs {
            *walk = Walk::new(&self.log, &self.store, walk.lane, walk.segment);
            return Ok(false);
        }
        self.remove(walk.lane, walk.segment)?;
        let number = walk.segment.number;
        let (last, stored) = self.last_and_stored(walk.lane, number);
        self.lanes[walk.lane].learn(walk.alive, walk.segment.len);
        self.lanes[walk.lane].count(number, walk.alive, last, stored);
        Ok(true)
    }

    /// Removes a segment and its key file, durably.
    fn remove(&self, lane: usize, segment: SegmentView) -> io::Result<()> {
        let SegmentView { number, len } = segment;
        let folder = self.log.folder().join(lane_folder(lane as u16));
        let disk = self.log.disk();
        // Kept until the segment is gone: nobody begins to hold in between.
        let holds = self.shared.holds.lock();
        if *holds > 0 {
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, "a snapshot is being made"));
        }
        let key_file = key_file_name(number);
        remove_if_there(&**disk, &folder.join(draft_name(&key_file)))?;
        remove_if_there(&**disk, &folder.join(key_file))?;
        match self.log.remove(lane, number) {
            // It went the last time, but its name was not durably gone.
            Err(error) if error.kind() == io::ErrorKind::NotFound => disk.sync_folder(&folder),
            removed => removed,
        }?;
        let mut status = self.shared.status.lock();
        status.segments += 1;
        status.removed += len;
        if self.lanes[lane].asked.is_some_and(|last| number <= last) {
            status.asked_bytes_done += len;
        }
        Ok(())
    }

    fn step_key_file(&mut self) -> Stepped {
        if !self.shared.key_files.load(Ordering::Relaxed) {
            return Stepped::Idle;
        }
        match self.key_files.step() {
            Ok(None) => Stepped::Idle,
            Ok(Some(bytes)) => {
                self.shared.status.lock().key_files = self.key_files.written();
                Stepped::Walked { bytes }
            }
            Err(error) => {
                self.note(format!("key files wait for the disk: {error}"));
                Stepped::Waiting
            }
        }
    }

    fn stick(&mut self, walk: &Walk, offset: u64, obstacle: Obstacle) -> Stepped {
        let stuck = Stuck { lane: walk.lane, number: walk.segment.number, offset, obstacle };
        let lane = &mut self.lanes[stuck.lane];
        (lane.stuck, lane.asked) = (true, None);
        let why = stuck.to_string();
        let mut status = self.shared.status.lock();
        status.last_failed = true;
        status.stuck.push(stuck);
        drop(status);
        self.note(why);
        Stepped::Walked { bytes: 0 }
    }

    /// Says an error once, however often it comes.
    fn note(&self, error: String) {
        let mut status = self.shared.status.lock();
        if status.last_error.as_ref() != Some(&error) {
            tracing::error!("{error}");
            status.last_error = Some(error);
        }
    }
}

/// Tells if the thread ends by a panic.
struct Witness(Arc<Compaction>);

impl Drop for Witness {
    fn drop(&mut self) {
        if thread::panicking() {
            let mut status = self.0.status.lock();
            (status.dead, status.running, status.asked, status.last_failed) =
                (true, false, false, true);
            status.last_error = Some(DEAD.to_owned());
            tracing::error!("{DEAD}");
        }
    }
}

/// Compacts and writes key files until it is told to stop: the life of a thread.
pub fn compact_always(mut compactor: Compactor) {
    let shared = compactor.shared.clone();
    let _witness = Witness(shared.clone());
    let mut due = Instant::now();
    while !shared.stopped() {
        match compactor.step() {
            Stepped::Idle => shared.rest(REST),
            Stepped::Waiting => shared.rest(PATIENCE),
            // What was read before is looked at; it was paid for when it was read.
            Stepped::Walked { bytes: 0 } => {}
            Stepped::Walked { bytes } => {
                // What was not used for a while is not made up for in a burst.
                due = due.max(Instant::now() - REST);
                due +=
                    Duration::from_secs_f64(bytes as f64 / compactor.rate(Instant::now()) as f64);
                let ahead = due.saturating_duration_since(Instant::now());
                if ahead > Duration::from_millis(1) {
                    shared.rest(ahead);
                }
            }
        }
    }
}
