//! A simulated disk: a WAL of frames, the files `life` and `met`, and an older image of them.
//!
//! ```text
//!   frames  ■ ■ ■ ■ ■ ■ ■ ■ ■
//!                 ▲     ▲   ▲
//!             synced written appended
//! ```
//!
//! A kill loses what was not written. A power cut also loses any suffix of what was not synced.

use std::collections::BTreeSet;
use std::rc::Rc;

use crate::base::id::{Boot, NodeId, VnodeId};
use crate::causality::watermark::Watermark;
use crate::membership::incarnation::{Incarnation, IncarnationTable, StartHistory};
use crate::storage::compaction::snapshot::BOOT_GAP;

use super::oracle::{Facts, WriteSet};

/// One WAL record, and the facts that it conveys.
#[derive(Clone, Debug)]
pub(super) struct WalRecord {
    pub(super) vnode: VnodeId,
    pub(super) key: usize,
    /// `None`: only the oracle learned something.
    pub(super) bytes: Option<Rc<[u8]>>,
    pub(super) facts: Facts,
    /// Whether the key was deleted as a delivered hint.
    pub(super) is_deleted: bool,
    /// The GC watermark that came with the bytes; without bytes, the vnode's own.
    pub(super) watermark: Watermark,
}

/// The contents of the `life` file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct StateFile {
    pub(super) boot: Boot,
    pub(super) starts: StartHistory,
    pub(super) clean: bool,
    pub(super) is_complete: bool,
    /// The peers that were down at the last WAL sync, and those that were given up.
    pub(super) absent_at_sync: BTreeSet<NodeId>,
    pub(super) abandoned: BTreeSet<NodeId>,
}

impl StateFile {
    /// The state before the first start.
    pub(super) fn initial() -> StateFile {
        StateFile {
            boot: Boot(0),
            starts: StartHistory::without_nonces(0),
            clean: true,
            is_complete: true,
            absent_at_sync: BTreeSet::new(),
            abandoned: BTreeSet::new(),
        }
    }

    pub(super) fn incarnation(&self) -> Incarnation {
        Incarnation { start: self.starts.last(), boot: self.boot, nonce: self.starts.nonce() }
    }
}

/// A copy of a disk.
#[derive(Clone, Debug)]
struct Image {
    frames: Vec<WalRecord>,
    state_file: Option<StateFile>,
    incarnations: IncarnationTable,
}

/// One node's persistent state.
#[derive(Clone, Debug, Default)]
pub(super) struct Disk {
    pub(super) frames: Vec<WalRecord>,
    written: usize,
    synced: usize,
    pub(super) state_file: Option<StateFile>,
    /// The contents of the `met` file.
    pub(super) incarnations: IncarnationTable,
    /// Whether the machine was down since the process ended.
    pub(super) machine_restarted: bool,
    image: Option<Image>,
    /// Whether the disk was wiped or is an older copy, and the node has not found out yet.
    pub(super) has_undetected_loss: bool,
}

impl Disk {
    pub(super) fn append(&mut self, record: WalRecord) {
        self.frames.push(record);
    }

    /// write(2): what was appended survives the process.
    pub(super) fn write_out(&mut self) {
        self.written = self.frames.len();
    }

    /// fsync(2). Whether there was anything to sync.
    pub(super) fn sync(&mut self) -> bool {
        let before = std::mem::replace(&mut self.synced, self.written);
        before != self.written
    }

    /// The process shut down cleanly: everything is synced, and the state file says so.
    pub(super) fn end_cleanly(&mut self) {
        self.sync();
        if let Some(state_file) = &mut self.state_file {
            state_file.clean = true;
        }
    }

    /// The process was killed.
    pub(super) fn kill(&mut self) {
        self.frames.truncate(self.written);
    }

    /// How many frames a power cut can destroy.
    pub(super) fn unsynced(&self) -> usize {
        self.written - self.synced
    }

    /// A power cut, which destroys the last `torn` unsynced frames.
    pub(super) fn power_cut(&mut self, torn: usize) {
        self.kill();
        self.machine_restarted = true;
        self.truncate(self.frames.len() - torn.min(self.unsynced()));
    }

    fn truncate(&mut self, kept: usize) {
        self.frames.truncate(kept);
        self.written = kept;
        self.synced = kept;
    }

    /// Destroys everything, including the state file and the image.
    pub(super) fn wipe(&mut self) {
        *self = Disk::default();
    }

    /// Takes an image: a snapshot, or a raw copy of the files.
    pub(super) fn take_image(&mut self, snapshot: bool) {
        let (frames, state_file) = (self.frames[..self.synced].to_vec(), self.state_file.clone());
        self.image = Some(match state_file {
            Some(state_file) if snapshot => {
                let boot = Boot(state_file.boot.0.saturating_add(BOOT_GAP));
                let state_file = StateFile {
                    boot,
                    clean: false,
                    is_complete: false,
                    starts: state_file.starts,
                    ..StateFile::initial()
                };
                let state_file = Some(state_file);
                Image { frames, state_file, incarnations: IncarnationTable::default() }
            }
            state_file => Image { frames, state_file, incarnations: self.incarnations.clone() },
        });
    }

    /// Whether there is an image.
    pub(super) fn has_image(&self) -> bool {
        self.image.is_some()
    }

    /// The incarnation of the image, unless the image is recognizable as a copy.
    pub(super) fn image_incarnation(&self) -> Option<Incarnation> {
        let state_file = self.image.as_ref()?.state_file.as_ref();
        state_file.filter(|state_file| state_file.is_complete).map(StateFile::incarnation)
    }

    /// Replaces the disk's contents with the image.
    pub(super) fn restore_image(&mut self) {
        if let Some(Image { frames, state_file, incarnations }) = self.image.clone() {
            (self.frames, self.state_file, self.incarnations) = (frames, state_file, incarnations);
            self.truncate(self.frames.len());
        }
    }

    /// The facts about `key` in the first `frames` frames.
    fn facts_in(&self, key: usize, frames: usize) -> Facts {
        let mut facts = Facts::default();
        for record in self.frames[..frames].iter().filter(|record| record.key == key) {
            if record.is_deleted {
                facts = Facts::default();
            }
            facts.union(&record.facts);
        }
        facts
    }

    /// The facts about `key` in the WAL.
    pub(super) fn facts(&self, key: usize) -> Facts {
        self.facts_in(key, self.written)
    }

    /// The writes on `key` that are in the WAL.
    pub(super) fn seen(&self, key: usize) -> WriteSet {
        self.facts(key).seen
    }

    /// How many frames would be left.
    pub(super) fn kept_after(&self, loss: DiskLoss, torn: usize) -> usize {
        let image = self.image.as_ref().map_or(0, |image| image.frames.len());
        match loss {
            DiskLoss::Power => self.written - torn.min(self.unsynced()),
            DiskLoss::Wipe => 0,
            DiskLoss::Image => image.min(self.written),
        }
    }

    /// The writes on `key` that would be lost.
    pub(super) fn would_lose(&self, key: usize, loss: DiskLoss, torn: usize) -> WriteSet {
        self.seen(key) & !self.facts_in(key, self.kept_after(loss, torn)).seen
    }
}

/// How a disk loses what was written to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DiskLoss {
    /// A power cut: what was not synced, or part of it.
    Power,
    /// Everything.
    Wipe,
    /// Everything since an image was taken.
    Image,
}
