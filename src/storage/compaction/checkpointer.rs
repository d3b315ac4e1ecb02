//! Writes the [checkpoints](crate::store::checkpoint) of a store, and decides when.
//!
//! ```text
//!  save each vnode ─► the log is durable, and committed, up to there ─► sync the page file
//!     ─► sync the file, rename it, sync the directory ─► free the extents of the last one
//! ```
//!
//! One is written once the log has grown by its size, and sooner if those writes had to read pages,
//! as their replay will. So the time of a start depends on `maxmemory` alone. A burst of writes may
//! go further, since each checkpoint syncs pages that would soon have been replaced. A scan that
//! frees segments writes one before it removes them, and is therefore made about as long.
//!
//! Invariant: the extents of a checkpoint are freed only once its removal is durable.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use kvorum_base::id::VnodeId;
use kvorum_base::threshold::Threshold;
use kvorum_base::time::UnixMs;
use kvorum_base::wire::WireWrite;
use kvorum_ring::database::Database;
use kvorum_runtime::time::Instant;
use kvorum_runtime::{debug, host, thread, warn};

use crate::log::Log;
use crate::log::disk::remove_if_exists;
use crate::log::frame::{FrameKind, HEADER_SIZE};
use crate::log::position::{LogPosition, unpack_position};
use crate::log::segment::temp_name;
use crate::store::Store;
use crate::store::checkpoint::capture::save_vnode;
use crate::store::checkpoint::file::{CheckpointWriter, NAME, RecordKind};
use crate::store::checkpoint::manifest::{CheckpointManifest, LaneSpan};
use crate::store::page_file::PageFile;

/// Fewer bytes are replayed in no time.
const INTERVAL_SIZE_MIN: Threshold<u64> = Threshold { product: 4 << 20, tests: 8 << 10 };

/// A log of so many intervals always has a checkpoint. In a shorter one, compaction would need a new
/// one too often.
const LONG_LOG_INTERVALS: u64 = 8;

/// Within this time after a checkpoint, the log may grow by so many intervals.
const BURST_TIME: Threshold<Duration> =
    Threshold { product: Duration::from_secs(10), tests: Duration::ZERO };
const BURST_INTERVALS: u64 = 4;

/// Reading a page counts as replaying so many bytes. From the page cache it takes a fifth of that
/// time, and from an SSD, as after a power cut, about four times as long.
const PAGE_READ_COST: Threshold<u64> = Threshold { product: 1_024, tests: 192 };

/// Neither page reads nor a stop cause one before the log has grown by this part of an interval.
const GROWTH_MIN_DIVISOR: u64 = 8;

/// Interval between checks whether a group has committed what was saved.
const COMMIT_POLL_INTERVAL: Duration = Duration::from_millis(5);

const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Keeps the checkpoint of one store up to date.
pub(super) struct Checkpointer {
    log: Arc<Log>,
    store: Arc<Store>,
    /// [`Self::log_growth`] when the last one was begun, or a removal has left none.
    last_growth: u64,
    /// The page reads until then.
    last_reads: u64,
    written_at: Option<Instant>,
    failed_at: Option<Instant>,
}

impl Checkpointer {
    pub(super) fn new(log: Arc<Log>, store: Arc<Store>) -> Checkpointer {
        Checkpointer {
            log,
            store,
            last_growth: 0,
            last_reads: 0,
            written_at: None,
            failed_at: None,
        }
    }

    /// The bytes that the start has replayed, and those appended since.
    fn log_growth(&self) -> u64 {
        let appended: u64 = (0..self.log.lanes()).map(|lane| self.log.appended(lane)).sum();
        self.store.checkpoint.replayed_bytes.load(Relaxed) + appended
    }

    /// Whether the log has grown enough for an early checkpoint.
    fn has_tail(&self) -> bool {
        self.log_growth() - self.last_growth >= self.interval() / GROWTH_MIN_DIVISOR
    }

    /// The bytes of log that one checkpoint is worth.
    fn interval(&self) -> u64 {
        self.store.checkpoint_estimate().max(INTERVAL_SIZE_MIN.get())
    }

    /// The page file, if the store should have a checkpoint. After a failed fsync, a block may name a
    /// frame that is lost.
    fn pages_if_wanted(&self) -> Option<Arc<PageFile>> {
        let is_wanted = self.store.overflow.keys() > 0
            && !self.store.checkpoint.lacks_space()
            && !self.log.lacks_space()
            && self.log.health().failed_syncs == 0
            && self.failed_at.is_none_or(|at| at.elapsed() >= RETRY_DELAY);
        self.store.pages.clone().filter(|pages| is_wanted && pages.can_persist())
    }

    fn is_log_long(&self) -> bool {
        let bytes: u64 = (0..self.log.lanes()).map(|lane| self.log.lane_bytes(lane)).sum();
        bytes >= LONG_LOG_INTERVALS * self.interval()
    }

    /// Writes a checkpoint if one is due, or removes one that is no longer wanted.
    pub(super) fn step(&mut self, is_stopped: &dyn Fn() -> bool) {
        let Some(pages) = self.pages_if_wanted() else { return self.discard() };
        let is_burst = self.written_at.is_some_and(|at| at.elapsed() < BURST_TIME.get());
        let (interval, retained_max) = match is_burst {
            true => (BURST_INTERVALS * self.interval(), pages.used()),
            false => (self.interval(), pages.used() / 2),
        };
        let (bytes, reads) =
            (self.log_growth() - self.last_growth, pages.reads() - self.last_reads);
        let is_due = bytes + reads * PAGE_READ_COST.get() >= interval && self.has_tail()
            || match pages.may_have_checkpoint() {
                true => pages.checkpoint_bytes() >= self.interval().max(retained_max),
                false => self.is_log_long(),
            };
        if is_due {
            self.write(&pages, None, is_stopped);
        }
    }

    /// How many more bytes a scan should cover, because it will end with a checkpoint.
    pub(super) fn scan_size(&self) -> u64 {
        if self.pages_if_wanted().is_some() && self.is_log_long() { self.interval() } else { 0 }
    }

    fn depends_on(&self, lane: usize, segment: u32) -> bool {
        let durable = self.store.checkpoint.durable.lock();
        durable.as_ref().is_some_and(|(manifest, _)| manifest.lanes[lane].oldest <= segment)
    }

    /// Writes a checkpoint that outlasts the removal of a lane's segments up to `last`, if that pays.
    /// No key may depend on them any more.
    pub(super) fn prepare_removal(
        &mut self,
        lane: usize,
        last: u32,
        is_stopped: &dyn Fn() -> bool,
    ) {
        let is_needed = self.depends_on(lane, last) && self.is_log_long();
        if let Some(pages) = self.pages_if_wanted().filter(|_| is_needed) {
            self.write(&pages, Some((lane, last + 1)), is_stopped);
        }
    }

    /// A start rejects a checkpoint that depends on a removed segment, so its space can be freed.
    pub(super) fn on_removed(&mut self, lane: usize, segment: u32) {
        if self.depends_on(lane, segment) {
            self.discard();
        }
        if self.store.checkpoint.size() == 0 {
            (self.last_growth, self.last_reads) = (self.log_growth(), self.store.page_stats().1);
        }
    }

    /// Leaves a recent checkpoint, or else no page file. Nothing is committed any more.
    pub(super) fn stop(&mut self) {
        let is_stable =
            !self.log.has_entries() || self.log.stable_position() >= self.log.end_position();
        let is_due = self.store.checkpoint.size() == 0 || self.has_tail();
        if let Some(pages) = self.pages_if_wanted().filter(|_| is_stable && is_due) {
            self.write(&pages, None, &|| true);
        }
        if self.store.checkpoint.size() == 0 {
            self.store.pages.iter().for_each(|pages| pages.unlink());
        }
    }

    /// `first_needed`: a lane, and the oldest segment that it will keep.
    pub(super) fn write(
        &mut self,
        pages: &Arc<PageFile>,
        first_needed: Option<(usize, u32)>,
        is_stopped: &dyn Fn() -> bool,
    ) {
        if !self.store.is_checkpoint_approved() {
            return;
        }
        let (began, counts) = (Instant::now(), (self.log_growth(), pages.reads()));
        pages.begin_checkpoint();
        match self.try_write(pages, first_needed, is_stopped) {
            Ok((manifest, size)) => {
                let old = self.store.checkpoint.durable.lock().replace((manifest, size));
                pages.expire_earlier_checkpoints(old.map(|(old, _)| old.stamp));
                ((self.last_growth, self.last_reads), self.written_at) = (counts, Some(began));
                self.store.checkpoint.written.fetch_add(1, Relaxed);
                debug!(size, milliseconds = began.elapsed().as_millis(), "wrote a checkpoint");
            }
            // The last one stays valid.
            Err(why) if why.kind() == io::ErrorKind::Interrupted => {}
            Err(why) => {
                warn!(%why, "cannot write a checkpoint; until one is, a start replays the whole log");
                self.failed_at = Some(Instant::now());
                self.discard();
            }
        }
    }

    fn try_write(
        &self,
        pages: &Arc<PageFile>,
        first_needed: Option<(usize, u32)>,
        is_stopped: &dyn Fn() -> bool,
    ) -> io::Result<(CheckpointManifest, u64)> {
        let (log, store, disk) = (&*self.log, &*self.store, &**self.log.disk());
        let temp = log.dir().join(temp_name(NAME));
        remove_if_exists(disk, &temp)?;
        let (mut out, mut vnodes) = (CheckpointWriter::new(disk.create(&temp)?, log)?, Vec::new());
        for vnode in (0..store.vnode_count()).map(VnodeId) {
            vnodes.push(save_vnode((store, log), vnode, &mut out)?);
        }
        let number = host::random_u64()?;
        let ends = self.end_lanes(number, is_stopped)?;
        let span_of = |(lane, &end): (usize, &LogPosition)| {
            let first = log.segments(lane).first().map_or(end.segment, |first| first.number);
            let needed = first_needed.filter(|&(of, _)| of == lane).map_or(0, |(_, first)| first);
            LaneSpan::new(log, lane, first.max(needed).min(end.segment), end)
        };
        let lanes = ends.iter().enumerate().map(span_of).collect::<io::Result<_>>()?;
        let stamp = pages.persist(number)?;
        let manifest = CheckpointManifest::new(store, stamp, lanes, vnodes);
        out.append(RecordKind::Manifest, &manifest.encode())?;
        let size = out.finish()?;
        disk.rename(&temp, &log.dir().join(NAME))?;
        disk.sync_dir(log.dir())?;
        Ok((manifest, size))
    }

    /// For each lane, a permanent position after all that was saved, whose last bytes no other log has.
    /// That is a seal in a group's log, and otherwise the removal of a key with this random `number`.
    fn end_lanes(
        &self,
        number: u64,
        is_stopped: &dyn Fn() -> bool,
    ) -> io::Result<Vec<LogPosition>> {
        let log = &self.log;
        if log.has_entries() {
            self.wait_until_permanent(log.end_position(), is_stopped)?;
            return Ok(vec![unpack_position(log.stable_position())]);
        }
        let key = Database::INTERNAL.stored(format!("{NAME}:{number:016x}").as_bytes());
        let end_lane = |lane: usize| {
            self.store.write(VnodeId(lane as u16), UnixMs(0), |keys| {
                let start = keys.journal.append_copy(FrameKind::Gone, |out| out.put(&key));
                LogPosition { offset: start.offset + (HEADER_SIZE + key.len()) as u32, ..start }
            })
        };
        let ends = (0..log.lanes()).map(end_lane).collect();
        self.wait_until_permanent(0, is_stopped)?;
        Ok(ends)
    }

    /// Waits until no crash and no new leader can take back a frame that was saved. In a group's log,
    /// those are before the packed position `end`.
    fn wait_until_permanent(&self, end: u64, is_stopped: &dyn Fn() -> bool) -> io::Result<()> {
        let log = &self.log;
        loop {
            log.sync().map_err(io::Error::other)?;
            if log.health().failed_syncs > 0 {
                return Err(io::Error::other("an fsync of the log has failed"));
            } else if !log.has_entries() || log.stable_position() >= end {
                return Ok(());
            } else if is_stopped() {
                return Err(io::ErrorKind::Interrupted.into());
            } else if log.lacks_space() {
                return Err(io::ErrorKind::StorageFull.into());
            }
            thread::sleep(COMMIT_POLL_INTERVAL);
        }
    }

    /// Removes the checkpoint. After a failure its extents stay retained, until a later attempt.
    fn discard(&mut self) {
        let Some(pages) = self.store.pages.as_ref().filter(|it| it.may_have_checkpoint()) else {
            return;
        };
        let (disk, dir) = (&**self.log.disk(), self.log.dir());
        let remove = |name: &str| remove_if_exists(disk, &dir.join(name));
        let removed = remove(NAME).and_then(|()| remove(&temp_name(NAME)));
        if removed.and_then(|()| disk.sync_dir(dir)).is_ok() {
            let old = self.store.checkpoint.durable.lock().take();
            pages.expire_all_checkpoints(old.map(|(old, _)| old.stamp));
        }
    }
}
