//! Damage that is found in the log while it is in use, until it is repaired.
//!
//! ```text
//!  read, scan, scrub ─► damaged segment ─► compaction removes it
//!         └───────────► unreadable key ──► the node fetches a copy ─► the reader goes on
//! ```
//!
//! Memory still has all that a damaged frame has said, except the value of a cold key. A single node
//! can fetch no copy, so it first tries the segment's [parity](crate::log::parity).

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::Notify;

use kvorum_base::id::VnodeId;
use kvorum_runtime::lock::{Condvar, Mutex};
use kvorum_runtime::time::Instant;

use crate::log::Log;
use crate::log::segment::{lane_dir, segment_name};

/// Most unreadable keys that are listed. Further ones are found again later.
pub(crate) const UNREADABLE_KEYS_MAX: usize = 1_024;

/// How long a reader waits for a copy. It is below the default timeout of a request.
const COPY_WAIT_MAX: Duration = Duration::from_secs(1);

/// The known damage of one store.
#[derive(Debug, Default)]
pub struct DamageLog {
    state: Mutex<DamageState>,
    /// Tells readers that a key has changed its state.
    settled: Condvar,
    /// Wakes the task that repairs keys, if there is one.
    repairer: OnceLock<Arc<Notify>>,
}

#[derive(Debug, Default)]
struct DamageState {
    /// The unreadable keys, each with the time until which its readers wait.
    keys: BTreeMap<(VnodeId, Vec<u8>), Instant>,
    /// The damaged segments, by lane and number.
    segments: BTreeSet<(usize, u32)>,
    /// Those of them whose parity has not been tried.
    untried: BTreeSet<(usize, u32)>,
    /// The segments whose key files are damaged.
    key_files: BTreeSet<(usize, u32)>,
    /// The paths of the files that the repairer has not heard of.
    unreported: BTreeSet<String>,
    /// The pages that have been repaired since it has last asked.
    repaired_pages: usize,
}

fn path_in_log(lane: usize, name: &str) -> String {
    format!("{}/{name}", lane_dir(lane as u16))
}

impl DamageLog {
    /// Has `repairer` notified of all new damage. Readers then wait for it.
    pub fn set_repairer(&self, repairer: &Arc<Notify>) {
        self.repairer.get_or_init(|| repairer.clone());
    }

    fn wake_repairer(&self) {
        self.repairer.get().inspect(|repairer| repairer.notify_one());
    }

    /// Records a damaged segment.
    pub fn record_segment(&self, lane: usize, number: u32) {
        let mut state = self.state.lock();
        if state.segments.insert((lane, number)) {
            state.untried.insert((lane, number));
            state.unreported.insert(path_in_log(lane, &segment_name(number)));
            self.wake_repairer();
        }
    }

    /// Repairs the new damage of `log` in place, as far as its parity allows. Blocks on the disk.
    pub fn repair_from_parity(&self, log: &Log) {
        let untried = std::mem::take(&mut self.state.lock().untried);
        // After a failure of the disk, compaction does what it can.
        for segment in untried {
            if log.repair_segment(segment.0, segment.1).unwrap_or(false) {
                self.state.lock().segments.remove(&segment);
            }
        }
    }

    /// Records that the key file of a segment, which has this name, is damaged.
    pub(crate) fn record_key_file(&self, lane: usize, number: u32, name: &str) {
        self.state.lock().key_files.insert((lane, number));
        self.record_replaced(lane, name);
    }

    /// Records that a lane's file of this name was damaged, and is derived from its segment again.
    pub(crate) fn record_replaced(&self, lane: usize, name: &str) {
        self.state.lock().unreported.insert(path_in_log(lane, name));
        self.wake_repairer();
    }

    /// Records that a block of the page file has been rebuilt.
    pub(super) fn record_repaired_page(&self) {
        let mut state = self.state.lock();
        state.repaired_pages += 1;
        state.unreported.insert(super::page_file::NAME.to_owned());
        self.wake_repairer();
    }

    /// Takes the number of those.
    pub fn take_repaired_pages(&self) -> usize {
        std::mem::take(&mut self.state.lock().repaired_pages)
    }

    /// Records a cold key whose frame is damaged.
    pub(super) fn record_key(&self, vnode: VnodeId, key: &[u8]) {
        let mut state = self.state.lock();
        let has_room = state.keys.len() < UNREADABLE_KEYS_MAX;
        if let (true, Entry::Vacant(place)) = (has_room, state.keys.entry((vnode, key.to_vec()))) {
            place.insert(Instant::after(COPY_WAIT_MAX));
            self.wake_repairer();
        }
    }

    /// Blocks until a listed key is repaired, and returns whether it was in time.
    pub(super) fn wait_for_copy(&self, vnode: VnodeId, key: &[u8]) -> bool {
        let (mut state, key) = (self.state.lock(), (vnode, key.to_vec()));
        while let Some(&deadline) = state.keys.get(&key) {
            if self.repairer.get().is_none() || Instant::now() >= deadline {
                return false;
            }
            self.settled.wait_until(&mut state, deadline);
        }
        state.keys.len() < UNREADABLE_KEYS_MAX
    }

    /// Tells the readers of a key that no copy will come soon.
    pub fn end_wait(&self, vnode: VnodeId, key: &[u8]) {
        if let Some(deadline) = self.state.lock().keys.get_mut(&(vnode, key.to_vec())) {
            *deadline = Instant::now();
        }
        self.settled.notify_all();
    }

    /// Unlists a key that no longer depends on a damaged frame.
    pub(super) fn forget_key(&self, vnode: VnodeId, key: &[u8]) {
        self.state.lock().keys.remove(&(vnode, key.to_vec()));
        self.settled.notify_all();
    }

    /// The keys that were found unreadable.
    pub fn keys(&self) -> Vec<(VnodeId, Vec<u8>)> {
        self.state.lock().keys.keys().cloned().collect()
    }

    /// How many those are.
    pub fn key_count(&self) -> usize {
        self.state.lock().keys.len()
    }

    /// Whether the log has a damaged segment.
    pub fn has_segments(&self) -> bool {
        !self.state.lock().segments.is_empty()
    }

    /// Whether this one is.
    pub(crate) fn has_segment(&self, lane: usize, number: u32) -> bool {
        self.state.lock().segments.contains(&(lane, number))
    }

    /// The newest damaged segment of a lane. Those before `oldest` have been removed.
    pub(crate) fn last_segment(&self, lane: usize, oldest: u32) -> Option<u32> {
        let DamageState { segments, untried, .. } = &mut *self.state.lock();
        let is_kept = |&(of, number): &(usize, u32)| of != lane || number >= oldest;
        segments.retain(is_kept);
        untried.retain(is_kept);
        segments.range((lane, 0)..=(lane, u32::MAX)).next_back().map(|&(_, number)| number)
    }

    /// Takes the segments that need a new key file.
    pub(crate) fn take_key_files(&self) -> BTreeSet<(usize, u32)> {
        std::mem::take(&mut self.state.lock().key_files)
    }

    /// Takes the paths, within the log, of the files that have been found damaged since last time.
    pub fn take_unreported(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.state.lock().unreported)
    }
}
