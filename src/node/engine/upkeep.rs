//! The engine's long work: reading the log at the start, compacting it, linking snapshots, freeing what was
//! cleared, the end.
//!
//! ```text
//!  load ──► log begins ──► compaction's thread ─────────────► close: stop it, write, sync
//!                              ▲ BGREWRITEAOF asks               ▲ BGSAVE: links, no copies
//! ```

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::{error, info, warn};

use crate::anti_entropy::recovery::Lost;
use crate::base::fsync::Fsync;
use crate::storage::compaction::snapshot::snapshot_anew;
use crate::storage::compaction::{Compaction, Compactor, compact_always};
use crate::storage::load::recover;
use crate::storage::log::LogError;

use super::Engine;
use super::damaged::Losses;

/// How often a compaction that was asked for is looked at.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// A log that nobody has written to for so long is made small, if it pays.
const IDLE: Duration = Duration::from_secs(5);

/// A script that keeps a stopping node from its end is waited for so long.
const SCRIPT_WAIT: Duration = Duration::from_secs(1);

/// How often it is looked whether something was cleared.
const FREE_EVERY: Duration = Duration::from_millis(50);

/// A smaller log is left as it is.
const LOG_SIZE_KEPT: u64 = 256 << 10;

/// What the node keeps for this file.
#[derive(Debug, Default)]
pub(super) struct Upkeep {
    compaction: Arc<Compaction>,
    thread: Mutex<Option<JoinHandle<()>>>,
    /// What of compaction's work is in the node's counters already.
    counted: Counted,
    idle: Mutex<Idle>,
}

/// How long the log has had its size.
#[derive(Debug, Default)]
struct Idle {
    bytes: u64,
    since: Option<Instant>,
    /// Whether it was made small since.
    is_done: bool,
}

#[derive(Debug, Default)]
struct Counted {
    segments: AtomicU64,
    moved: AtomicU64,
    cooled: AtomicU64,
    warmed: AtomicU64,
}

/// What `total` grew by since it was last counted.
fn growth(counted: &AtomicU64, total: u64) -> u64 {
    total.saturating_sub(counted.swap(total, Ordering::Relaxed))
}

/// Bytes of memory that the process takes; 0 if nobody says.
pub(super) fn resident() -> u64 {
    let text = fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages: Option<u64> = text.split(' ').nth(1).and_then(|pages| pages.parse().ok());
    pages.unwrap_or(0) * rustix::param::page_size() as u64
}

impl Upkeep {
    pub(super) fn compaction(&self) -> &Compaction {
        &self.compaction
    }
}

impl Engine {
    /// Gives back what cleared keys took of memory, for ever. Clients go first.
    pub(in crate::node) async fn free_always(&self) {
        loop {
            tokio::time::sleep(FREE_EVERY).await;
            while self.store.free_some() {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Reads the log into memory and begins to write it. Takes as long as it takes. Says what may
    /// be lost of what an earlier process wrote.
    ///
    /// # Errors
    /// The disk fails, or the log is another cluster's or version's. The node must not serve.
    pub fn load(&self) -> io::Result<Losses> {
        let Some(log) = &self.log else { return Ok(Losses::default()) };
        let past = self.life.past();
        let report = recover(log, &self.store, past, &self.progress)?;
        for cut in &report.cut {
            warn!("a torn tail of the log: {cut}");
        }
        let keys: usize = self.vnodes().map(|vnode| self.store.counts(vnode).live).sum();
        if report.bytes > 0 {
            let (megabytes, seconds) = (report.bytes / 1_000_000, report.seconds);
            info!("recovered {keys} keys from {megabytes} MB of log in {seconds:.1} s");
        }
        let store = self.store.clone();
        log.ask_ceiling_of(move || store.ceiling());
        let store = self.store.clone();
        log.on_lost_sync(move |lost| {
            if !store.reappend(lost) {
                error!(lane = lost.lane, "not all that a failed fsync lost was in memory");
            }
        });
        log.begin(report.hlc_max)?;
        if past.clean {
            // The same actor goes on, and what it forgot is not in the log.
            self.store.suspect_forgotten();
        }
        self.store.replayed();
        self.store.make_room(crate::node::now());
        let torn = !past.clean && past.machine_restarted && log.fsync() != Fsync::Always;
        let lost = match self.life.is_whole() {
            true => torn.then_some(Lost::Tail),
            // An earlier process ended before its peers had brought it what it had lost.
            false => Some(Lost::Anything),
        };
        // What was never here has missed nothing.
        let away = self.life.is_resumed();
        let mut damaged = report.damaged;
        damaged.extend(self.life.damaged());
        let losses = Losses { lost, damaged, away };
        match self.life.settle(losses.is_none(), &losses.damaged) {
            // The next start finds the same.
            Err(error)
                if error.kind() == io::ErrorKind::StorageFull && losses.damaged.is_empty() =>
            {
                warn!(%error, "not noted that the log was read");
            }
            settled => settled?,
        }
        // Only now, for it may remove what told of the damage.
        self.begin_compaction()?;
        Ok(losses)
    }

    /// Ends the engine: everything is written and durable. `false` if it never began.
    ///
    /// # Errors
    /// Not everything is durable.
    pub fn close(&self) -> Result<bool, LogError> {
        let Some(log) = &self.log else { return Ok(false) };
        self.upkeep.compaction.stop();
        // It is the last that begins.
        let Some(thread) = self.upkeep.thread.lock().take() else { return Ok(false) };
        // It may wait for what a script holds for ever.
        let begun = Instant::now();
        while !thread.is_finished() {
            if self.store.is_held() && begun.elapsed() > SCRIPT_WAIT {
                break;
            }
            thread::sleep(Duration::from_millis(1));
        }
        log.close()?;
        Ok(true)
    }

    fn begin_compaction(&self) -> io::Result<()> {
        let Some(log) = &self.log else { return Ok(()) };
        let (shared, size) = (self.upkeep.compaction.clone(), self.segment_size);
        let compactor = Compactor::new(log.clone(), self.store.clone(), shared, size);
        let thread = thread::Builder::new().name("compaction".to_owned());
        let thread = thread.spawn(move || compact_always(compactor))?;
        *self.upkeep.thread.lock() = Some(thread);
        Ok(())
    }

    /// Tells the store how much memory there is beside it.
    pub(in crate::node) fn watch_memory(&self) {
        self.note_peak();
        if self.memory_is_bounded() {
            self.store.note_growth(crate::node::now());
            self.store.note_resident(resident());
        }
    }

    /// Brings the node's counters up to date with the engine's.
    pub(in crate::node) fn count_upkeep(&self) {
        let Upkeep { compaction, counted, .. } = &self.upkeep;
        let status = compaction.status();
        self.metrics.log_segments_compacted.add(growth(&counted.segments, status.segments));
        self.metrics.log_bytes_moved.add(growth(&counted.moved, status.moved));
        self.metrics.cooled.add(growth(&counted.cooled, self.store.cooled()));
        self.metrics.warmed.add(growth(&counted.warmed, self.store.warmed()));
        self.metrics.damaged_vnodes.set(self.vnodes_damaged() as u64);
    }

    /// Whether nobody writes, and less than half of the log is alive: then its space can be given back, and nobody
    /// feels it. Says so once. (A log that is written to is left to grow a while: see
    /// [`pace`](crate::storage::log::pace).)
    pub(in crate::node) fn may_shrink_log(&self) -> bool {
        let Some(log) = self.log.as_ref().filter(|_| !self.is_loading()) else { return false };
        let bytes = (0..log.lanes()).map(|lane| log.lane_bytes(lane)).sum();
        let mut idle = self.upkeep.idle.lock();
        if idle.bytes != bytes {
            *idle = Idle { bytes, since: Some(Instant::now()), is_done: false };
        }
        let is_idle = idle.since.is_some_and(|since| since.elapsed() > IDLE) && !idle.is_done;
        let shrinks = is_idle && bytes > LOG_SIZE_KEPT && bytes / 2 > self.store.stored(|_| true);
        idle.is_done |= shrinks;
        shrinks
    }

    /// Links what is in the log now into `folder`, from which a node starts. An earlier snapshot
    /// there gives way when the new one is whole. Waits for the disk.
    pub(in crate::node) fn take_snapshot(&self, folder: &Path) -> io::Result<()> {
        let Some(log) = &self.log else {
            return Err(io::Error::other("this node keeps no log"));
        };
        let compaction = self.upkeep.compaction();
        let made = snapshot_anew(log, compaction, &self.life.lived(), folder)?;
        let (segments, megabytes) = (made.segments, made.bytes / 1_000_000);
        info!(segments, megabytes, copied = made.copied, "snapshot linked");
        Ok(())
    }

    /// Compacts the whole log. Waits for it.
    pub(in crate::node) fn rewrite_log(&self) -> io::Result<()> {
        let Some(log) = &self.log else { return Ok(()) };
        if let Err(error) = log.roll() {
            // A full disk, perhaps: all the more reason to compact what is sealed.
            warn!(%error, "the newest segments are not compacted");
        }
        let compaction = self.upkeep.compaction();
        compaction.ask();
        while compaction.status().asked {
            if self.upkeep.thread.lock().as_ref().is_none_or(JoinHandle::is_finished) {
                return Err(io::Error::other("the node stops"));
            }
            thread::sleep(LOOK_EVERY);
        }
        let status = compaction.status();
        if status.last_failed {
            let why = status.last_error.unwrap_or_else(|| "compaction is stuck".to_owned());
            return Err(io::Error::other(why));
        }
        Ok(())
    }
}
