//! The checkpoint: what memory holds of a store with keys on disk, so that a start need not replay
//! the frames of those keys.
//!
//! ```text
//!  checkpoint   per vnode: resident keys, index of the overflow, counters, position P
//!  page file    the runs that the index names
//!  log          │ segment │ segment │ seg┊ment │ segment │
//!                                        P ── replayed ──►
//! ```
//!
//! A start from a checkpoint continues the process that wrote it: memory is as it was at P, and the
//! later frames are applied. The log stays complete, so any doubt falls back to a full replay.
//! [`compaction::checkpointer`](crate::compaction) writes one, and [`load`](crate::load) reads it.
//!
//! Invariants, for a checkpoint that a start accepts:
//! - The log has the same bytes up to every P, and every segment that a key depended on then. The
//!   removal of a segment drops keys without a frame, such as purged tombstones, so no replay could
//!   make up for it.
//! - The page file has the same bytes in every extent that is [named](super::page_file::retention).

pub(crate) mod capture;
#[cfg(any(test, feature = "simulation"))]
pub(crate) mod comparison;
pub(crate) mod file;
pub(crate) mod manifest;
pub(crate) mod restore;

use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use kvorum_runtime::lock::Mutex;

use super::{Store, page_file};
use crate::log::disk::Disk;
use manifest::CheckpointManifest;

/// What a store knows of its checkpoint.
#[derive(Debug, Default)]
pub struct CheckpointState {
    /// The one on the disk, and the size of its file.
    pub(crate) durable: Mutex<Option<(CheckpointManifest, u64)>>,
    /// Bytes of the log that the start has replayed.
    pub(crate) replayed_bytes: AtomicU64,
    pub(crate) was_restored: AtomicBool,
    pub(crate) written: AtomicU64,
    lacks_space: AtomicBool,
    /// The estimated size of the checkpoint for which the disk was last found to have space.
    pub(crate) approved_size: AtomicU64,
}

impl CheckpointState {
    /// Whether the store has started from a checkpoint, so that most of its log was not read.
    pub fn was_restored(&self) -> bool {
        self.was_restored.load(Relaxed)
    }

    /// The size of its file; 0 if there is none.
    pub fn size(&self) -> u64 {
        self.durable.lock().as_ref().map_or(0, |&(_, size)| size)
    }

    /// How many have been written since the start.
    pub fn written(&self) -> u64 {
        self.written.load(Relaxed)
    }

    /// Whether the data needs the space that checkpoints would take.
    pub(crate) fn lacks_space(&self) -> bool {
        self.lacks_space.load(Relaxed)
    }
}

/// Frees the space of the checkpoint and the page file beside a log that no store has loaded. One that
/// stays is checked like any other.
pub fn remove_derived_files(disk: &dyn Disk, log_dir: &Path) {
    for name in [file::NAME, page_file::NAME] {
        let _ = disk.remove(&log_dir.join(name));
    }
}

impl Store {
    /// Whether it has started from a checkpoint and given that up, so that another start may do better.
    pub fn has_abandoned_checkpoint(&self) -> bool {
        self.checkpoint.was_restored() && self.pages.as_ref().is_some_and(|it| it.is_unlinked())
    }

    /// Records whether the disk has the [space](Self::checkpoint_space) that checkpoints need now.
    /// None is written before it has.
    pub fn set_has_checkpoint_space(&self, has_space: bool) {
        let is_measured = has_space && self.overflow.keys() > 0;
        let approved = if is_measured { self.checkpoint_estimate() } else { 0 };
        self.checkpoint.approved_size.store(approved, Relaxed);
        self.checkpoint.lacks_space.store(!has_space, Relaxed);
    }

    /// Whether that answer still holds for a checkpoint of the present size.
    pub(crate) fn is_checkpoint_approved(&self) -> bool {
        self.checkpoint_estimate() / 2 <= self.checkpoint.approved_size.load(Relaxed)
    }

    /// About the size that a checkpoint would have now.
    pub(crate) fn checkpoint_estimate(&self) -> u64 {
        self.used() as u64 + self.pages.as_ref().map_or(0, |pages| pages.chunk_bytes())
    }

    /// The disk space that checkpoints take now, and the most that they will: for two files, for the
    /// segments that wait for the next one, and for retained extents.
    pub fn checkpoint_space(&self) -> (u64, u64) {
        let Some(pages) = self.pages.as_ref().filter(|_| self.overflow.keys() > 0) else {
            return (0, 0);
        };
        let taken = self.checkpoint.size() + pages.retained_bytes();
        (taken, 3 * self.checkpoint_estimate() + pages.used())
    }
}
