//! Transactions: several changes as one. The locks of all their vnodes are held together, and their
//! frames are appended to the log atomically.
//!
//! ```text
//!  lock in order ─► read, write, read … ─► append the frames as one transaction ─► unlock
//!                         └ frames are staged at provisional positions until the commit
//! ```
//!
//! Invariants: no partial transaction is visible, either to readers or after a crash. Transactions
//! cannot deadlock: all wait for locks in vnode order, or else only the holder of the
//! [turn](super::vnode_set) waits while it has any.
//!
//! One that may exceed a limit keeps an [undo log](super::undo_log).

use std::cell::{OnceCell, RefCell};
use std::io;
use std::iter::once;
use std::sync::Arc;

use bytes::BytesMut;
use smallvec::SmallVec;

use crate::log::Log;
use crate::log::buffer::TxnFrames;
use crate::log::entries::add_idle_receipt;
use crate::log::frame::{self, FrameKind, HEADER_SIZE, frames_of};
use crate::log::position::LogPosition;
use crate::log::prewrite::{self, PrewrittenFrame};
use kvorum_base::id::VnodeId;
use kvorum_base::id::{Actor, NodeId};
use kvorum_base::threshold::Threshold;
use kvorum_base::time::{Dot, UnixMs};
use kvorum_base::unlikely;
use kvorum_causality::context::VersionVector;
use kvorum_ring::database::{Database, vnode_of_key};
use kvorum_ring::slot::slot_of;
use kvorum_runtime::lock::MutexGuard;
use kvorum_value::compressed::PackedBytes;
use kvorum_value::context_token::TokenSigner;
use kvorum_value::document::OpenDocument;
use kvorum_value::entry::Entry;
use kvorum_value::record::{decode_key, is_fragment};
use kvorum_value::view::{AccessInfo, ColdMisses, KeyReader, KeyView};

use super::change_listener::{ChangeListener, ChangedKeys};
use super::disk_space::UNCHECKED_SIZE_MAX;
use super::table::{TableMut, TableWriteGuard};
use super::undo_log::UndoLog;
use super::vnode_read::VnodeRead;
use super::vnode_write::VnodeWrite;
use super::{Store, VnodeLog, VnodeState};

/// The segment number in provisional positions. No lane ever reaches it.
const STAGED_SEGMENT: u32 = u32::MAX;

/// Enough for the frames of most transactions, in bytes.
const STAGED_SIZE_INITIAL: usize = 1 << 10;

/// More bytes of frames are not copied at the commit.
const COPIED_SIZE_MAX: Threshold = Threshold { product: 4 << 20, tests: 1 << 10 };

/// The provisional position of the prewritten frame, which precedes the others.
const PREWRITTEN_POSITION: LogPosition = LogPosition { segment: STAGED_SEGMENT, offset: u32::MAX };

/// Whether a position is provisional.
pub(super) const fn is_staged(position: LogPosition) -> bool {
    position.segment == STAGED_SEGMENT
}

/// Frames that wait for their transaction to commit.
#[derive(Debug, Default)]
pub struct StagedFrames {
    frames: RefCell<BytesMut>,
    /// Whether the commit can take a prewritten frame.
    can_prewrite: bool,
    /// Whether later commands run even if the first one fails.
    is_multi: bool,
    prewritten: OnceCell<Box<PrewrittenFrame>>,
    /// The vnode and key of the prewritten frame, once it has been appended.
    prewritten_key: RefCell<Option<(VnodeId, Vec<u8>)>>,
}

impl StagedFrames {
    /// Appends a long payload as the prewritten frame, which saves two copies of it. That can only be
    /// the first frame; after any other, the caller has to append a copy.
    #[cold]
    pub(super) fn append_prewritten(
        &self,
        journal: VnodeLog<'_>,
        kind: FrameKind,
        payload: &[u8],
    ) -> Option<LogPosition> {
        let mut appended = self.prewritten_key.borrow_mut();
        let is_first = appended.is_none() && self.frames.borrow().is_empty();
        if !self.can_prewrite || !is_first || kind != FrameKind::State {
            return None;
        }
        if self.prewritten.get().is_none() && payload.len() > prewrite::uncopied_size_min() {
            self.prewritten.set(journal.store.prewrite(journal.vnode, payload)?.into()).ok()?;
        }
        self.prewritten.get().filter(|frame| frame.is_copy_of(payload))?;
        *appended = Some((journal.vnode, decode_key(payload).ok()?.to_vec()));
        Some(PREWRITTEN_POSITION)
    }

    /// Whether refusing a write now could leave a part of the transaction.
    pub(super) fn has_begun(&self) -> bool {
        self.is_multi || self.size() > 0
    }

    /// Drops the frames that were appended after they had this [size](Self::size).
    fn truncate(&mut self, size: usize) {
        match size {
            0 => *self = StagedFrames { is_multi: true, ..StagedFrames::default() },
            _ => {
                let added = self.size() - size;
                let frames = self.frames.get_mut();
                frames.truncate(frames.len() - added);
            }
        }
    }

    /// Their bytes.
    pub fn size(&self) -> usize {
        self.frames.borrow().len() + self.prewritten.get().map_or(0, |frame| frame.len() as usize)
    }

    #[inline(never)] // One copy for several hot callers.
    pub(super) fn append(
        &self,
        vnode: VnodeId,
        kind: FrameKind,
        write: impl FnOnce(&mut BytesMut),
    ) -> LogPosition {
        let mut frames = self.frames.borrow_mut();
        if frames.is_empty() {
            *frames = BytesMut::with_capacity(STAGED_SIZE_INITIAL);
        }
        let offset = frames.len() as u32;
        frame::append(&mut frames, kind, vnode, write);
        LogPosition { segment: STAGED_SEGMENT, offset }
    }
}

/// A prewritten frame with its vnode and key.
struct PrewrittenState {
    prewritten: PrewrittenFrame,
    vnode: VnodeId,
    key: Vec<u8>,
}

/// One locked vnode.
pub(super) struct LockedVnode<'a> {
    vnode: VnodeId,
    table: TableWriteGuard<'a>,
    /// The time at which its keys are read.
    now: UnixMs,
    /// Locked on demand, and released while a long transaction only computes.
    state: Option<MutexGuard<'a, VnodeState>>,
}

impl<'a> LockedVnode<'a> {
    /// The time is clamped under the lock, since its lower bound may rise during the wait.
    #[inline]
    pub(super) fn new(
        store: &Store,
        vnode: VnodeId,
        table: TableWriteGuard<'a>,
        now: UnixMs,
    ) -> Self {
        LockedVnode { vnode, table, now: store.clamp_now(now), state: None }
    }

    fn lock(store: &'a Store, vnode: VnodeId, now: UnixMs) -> LockedVnode<'a> {
        let table = store.table_to_write(vnode);
        LockedVnode::new(store, vnode, table, now)
    }

    #[inline(never)] // One copy for several hot callers.
    fn state(&mut self, store: &'a Store) -> &mut VnodeState {
        self.state.get_or_insert_with(|| store.state(self.vnode))
    }

    fn replace_undo_log(&mut self, store: &'a Store, new: Option<UndoLog>) -> Option<UndoLog> {
        self.state(store).observer.update(|all| std::mem::replace(&mut all.undo, new))
    }
}

/// So many locked vnodes are searched one by one.
const SCANNED_VNODES_MAX: usize = 16;

/// The index of a locked vnode. They are in ascending order, except for those that were locked later.
#[inline(always)]
fn position_of(all: &[LockedVnode<'_>], vnode: VnodeId) -> Option<usize> {
    if unlikely!(all.len() > SCANNED_VNODES_MAX)
        && let Ok(at) = all.binary_search_by_key(&vnode, |locked| locked.vnode)
        && all[at].vnode == vnode
    {
        return Some(at);
    }
    all.iter().position(|locked| locked.vnode == vnode)
}

#[inline(always)]
fn find_locked<'l, 'a>(all: &'l [LockedVnode<'a>], vnode: VnodeId) -> Option<&'l LockedVnode<'a>> {
    all.get(position_of(all, vnode)?)
}

#[inline(always)]
fn find_locked_mut<'l, 'a>(
    all: &'l mut [LockedVnode<'a>],
    vnode: VnodeId,
) -> Option<&'l mut LockedVnode<'a>> {
    all.get_mut(position_of(all, vnode)?)
}

/// A transaction: exclusive access to a set of vnodes, committed to the log on drop. Keys of other
/// vnodes are not visible.
pub struct TxnGuard<'a> {
    store: &'a Store,
    now: UnixMs,
    tracks_access: bool,
    missing: ColdMisses,
    staged: Option<StagedFrames>,
    locked: Vec<LockedVnode<'a>>,
    /// Whether keys of unlocked vnodes may be requested, and are then locked on demand.
    sees_all: bool,
    /// While its vnodes have undo logs: the [size](Self::size) to which an undo returns.
    savepoint: Option<usize>,
    /// The bytes of the disk that are set aside for its frames.
    claimed_space: u64,
    /// The vnodes that were requested but are not locked.
    unlocked_reads: RefCell<Vec<VnodeId>>,
}

impl Store {
    /// Runs a transaction on `vnodes`, in ascending order, at time `now`. It is atomic across a
    /// power cut if they share one [lane](Self::is_one_lane).
    pub fn txn<T>(
        &self,
        vnodes: &[VnodeId],
        now: UnixMs,
        act: impl FnOnce(&mut TxnGuard<'_>) -> T,
    ) -> T {
        self.txn_prewritten(vnodes, now, None, act)
    }

    /// Begins such a transaction. `None` if a [busy script](super::lock_wait) holds a vnode.
    pub fn txn_unless_busy(&self, vnodes: &[VnodeId], now: UnixMs) -> Option<TxnGuard<'_>> {
        assert!(vnodes.is_sorted_by(|a, b| a < b), "locks are taken in order");
        let mut locked = Vec::with_capacity(vnodes.len());
        for &vnode in vnodes {
            let table = self.table_to_write_unless_busy(vnode)?;
            locked.push(LockedVnode::new(self, vnode, table, now));
        }
        Some(TxnGuard::new(self, locked, now, None))
    }

    /// Runs a transaction whose first State frame may have been prewritten.
    pub fn txn_prewritten<T>(
        &self,
        vnodes: &[VnodeId],
        now: UnixMs,
        prewritten: Option<PrewrittenFrame>,
        act: impl FnOnce(&mut TxnGuard<'_>) -> T,
    ) -> T {
        assert!(vnodes.is_sorted_by(|a, b| a < b), "locks are taken in order");
        let locked = vnodes.iter().map(|&vnode| LockedVnode::lock(self, vnode, now)).collect();
        act(&mut TxnGuard::new(self, locked, now, prewritten))
    }

    /// Prewrites a large record to the log before its vnode's lock is taken. `None` if it is too
    /// short for that, or there is no space.
    pub fn prewrite(&self, vnode: VnodeId, record: &[u8]) -> Option<PrewrittenFrame> {
        self.log()?.prewrite(vnode, record)
    }

    /// Whether these vnodes share a lane, so that a transaction on them is crash-atomic. A crash
    /// may lose more of one lane than of another.
    pub fn is_one_lane(&self, vnodes: &[VnodeId]) -> bool {
        let Some(log) = self.log() else { return true };
        vnodes.windows(2).all(|pair| log.lane(pair[0]) == log.lane(pair[1]))
    }

    /// The vnode of a key.
    pub fn vnode_of(&self, key: &[u8]) -> VnodeId {
        vnode_of_key(key, slot_of(key), self.main_vnodes)
    }
}

impl<'a> TxnGuard<'a> {
    #[inline(always)]
    pub(super) fn new(
        store: &'a Store,
        locked: Vec<LockedVnode<'a>>,
        now: UnixMs,
        prewritten: Option<PrewrittenFrame>,
    ) -> TxnGuard<'a> {
        TxnGuard {
            store,
            now,
            tracks_access: store.sweep.has_budget(),
            missing: ColdMisses::default(),
            staged: store.log().map(|_| StagedFrames {
                can_prewrite: true,
                prewritten: prewritten.map_or_else(OnceCell::new, |frame| Box::new(frame).into()),
                ..StagedFrames::default()
            }),
            locked,
            sees_all: false,
            savepoint: None,
            claimed_space: 0,
            unlocked_reads: RefCell::default(),
        }
    }

    /// Whether a locked vnode has a cold key.
    pub fn has_cold(&mut self) -> bool {
        self.locked.iter_mut().any(|locked| locked.state(self.store).has_cold())
    }

    /// Write access to the vnode of `key`; `None` if it is not locked.
    pub fn write_key(&mut self, key: &[u8]) -> Option<VnodeWrite<'_>> {
        self.write_vnode(self.store.vnode_of(key))
    }

    /// Write access to a vnode; `None` if it is not locked.
    pub fn write_vnode(&mut self, vnode: VnodeId) -> Option<VnodeWrite<'_>> {
        let locked = find_locked_mut(&mut self.locked, vnode)?;
        Some(VnodeWrite {
            last_accessed: Default::default(),
            has_viewed_large: Default::default(),
            table: locked.table.table_mut(),
            vnode: locked.state.get_or_insert_with(|| self.store.state(vnode)),
            store: self.store,
            journal: VnodeLog { store: self.store, vnode, staged: self.staged.as_ref() },
            tracks_access: self.tracks_access,
            missing: &self.missing,
            now: locked.now,
        })
    }

    /// Read access to the vnode of `key`; `None` if it is not locked.
    pub fn read(&self, key: &[u8]) -> Option<VnodeRead<'_>> {
        self.read_vnode(self.store.vnode_of(key))
    }

    /// Read access to a vnode; `None` if it is not locked.
    pub fn read_vnode(&self, vnode: VnodeId) -> Option<VnodeRead<'_>> {
        let locked = find_locked(&self.locked, vnode)?;
        Some(VnodeRead {
            table: locked.table.table(),
            seed: self.store.seed(),
            store: self.store,
            now: locked.now,
            tracks_access: self.tracks_access,
            accesses: &self.store.sweep.accesses,
            missing: &self.missing,
        })
    }

    /// Number of keys with a value that a vnode has in `database`.
    pub fn live_in(&self, vnode: VnodeId, database: Database) -> usize {
        let locked = find_locked(&self.locked, vnode);
        match locked.and_then(|locked| locked.state.as_ref()) {
            Some(state) => state.live_in(database),
            None => self.store.state(vnode).live_in(database),
        }
    }

    /// [`Store::expired_in`] for a locked vnode.
    pub fn expired_in(&self, vnode: VnodeId, database: Database, budget: &mut usize) -> usize {
        let Some(locked) = find_locked(&self.locked, vnode) else {
            return 0;
        };
        let hashes = match &locked.state {
            Some(state) => state.gc.expired_hashes(locked.now, budget),
            None => self.store.state(vnode).gc.expired_hashes(locked.now, budget),
        };
        self.read_vnode(vnode).map_or(0, |keys| keys.count_expired(&hashes, database))
    }

    /// The locked vnodes.
    pub fn vnodes(&self) -> impl Iterator<Item = VnodeId> + Clone + '_ {
        self.locked.iter().map(|locked| locked.vnode)
    }

    /// Reads the keys as of an earlier `time`. The caller has kept them from changing since.
    pub fn rewind(&mut self, time: UnixMs) {
        self.now = time;
        self.locked.iter_mut().for_each(|locked| locked.now = time);
    }

    /// Declares that several commands follow, of which none may be refused for lack of disk space.
    pub fn begin_multi(&mut self) {
        self.staged.iter_mut().for_each(|staged| staged.is_multi = true);
    }

    /// Makes it possible to [undo](Self::undo) the changes from now on. No command is then
    /// refused for lack of disk space.
    pub fn enable_undo(&mut self) {
        self.begin_multi();
        self.savepoint = Some(self.size());
        for locked in &mut self.locked {
            locked.replace_undo_log(self.store, Some(UndoLog::default()));
        }
    }

    /// Restores the keys that were changed since that, and drops their staged frames.
    ///
    /// # Panics
    /// If that was not [enabled](Self::enable_undo).
    #[cold]
    pub fn undo(&mut self) {
        let size = self.savepoint.take().expect("the old blocks were kept");
        self.release_space();
        for nth in 0..self.locked.len() {
            let log = self.locked[nth].replace_undo_log(self.store, None).expect("each has one");
            log.undo(&mut self.write_vnode(self.locked[nth].vnode).expect("it is locked"));
        }
        self.staged.iter_mut().for_each(|staged| staged.truncate(size));
    }

    /// Makes those changes final.
    pub fn discard_undo_logs(&mut self) {
        self.savepoint = None;
        self.release_space();
        for locked in &mut self.locked {
            locked
                .replace_undo_log(self.store, None)
                .into_iter()
                .for_each(|it| it.discard(self.store));
        }
    }

    fn release_space(&mut self) {
        let claimed = std::mem::take(&mut self.claimed_space);
        self.store.log().into_iter().for_each(|log| log.release_space(claimed));
    }

    /// [`VnodeWrite::take_changes`] of all its vnodes.
    pub fn take_changes(&mut self, listener: &dyn ChangeListener, taken: &mut ChangedKeys) {
        for locked in &mut self.locked {
            locked.state(self.store).observer.take_changes(listener, taken);
        }
    }

    /// Whether the disks can take the staged frames, after those of the transactions in other lanes
    /// that have asked before. A prewritten frame is on this node's already. Call at most once, and
    /// only if it can be undone.
    pub fn claim_space_for_frames(&mut self) -> bool {
        let (Some(log), Some(vnode), Some(staged)) =
            (self.store.log(), self.vnodes().next(), &self.staged)
        else {
            return true;
        };
        if staged.size() <= UNCHECKED_SIZE_MAX {
            return true;
        }
        self.claimed_space = staged.frames.borrow().len() as u64;
        let others = log.claim_space(self.claimed_space);
        log.has_replica_space_for(staged.size() as u64 + others)
            && self.store.has_own_space_for(vnode, (self.claimed_space + others) as usize)
    }

    /// Allows reading keys of any vnode. The caller then locks the [missing
    /// vnodes](Self::unlocked_reads) and retries.
    pub fn allow_any_key(&mut self) {
        self.sees_all = true;
    }

    /// Takes the list of vnodes whose keys were read without being locked.
    pub fn unlocked_reads(&self) -> Vec<VnodeId> {
        let mut vnodes = self.unlocked_reads.take();
        if unlikely!(!vnodes.is_empty()) {
            vnodes.sort_unstable();
            vnodes.dedup();
        }
        vnodes
    }

    /// Locks one more vnode, out of order. Only the holder of the [turn](super::vnode_set) may, since
    /// two could deadlock.
    pub fn lock_additional(&mut self, vnode: VnodeId) {
        let mut locked = LockedVnode::lock(self.store, vnode, self.now);
        if self.savepoint.is_some() {
            locked.replace_undo_log(self.store, Some(UndoLog::default()));
        }
        self.locked.push(locked);
    }

    /// Releases the vnodes' metadata locks until the next change, so that others can read key
    /// counts and expiry times during a long transaction.
    pub fn release_metadata(&mut self) {
        self.locked.iter_mut().for_each(|locked| locked.state = None);
    }

    /// Takes the list of keys whose values were requested but are not in memory.
    pub fn missing(&self) -> SmallVec<Vec<u8>, 1> {
        self.missing.take()
    }

    /// Loads a cold key while all locks are held, blocking on disk I/O. For keys that were not
    /// known before the first change.
    ///
    /// # Errors
    /// The value cannot be read. The key is still cold.
    pub fn load(&mut self, key: &[u8]) -> io::Result<()> {
        self.write_key(key).map_or(Ok(()), |mut keys| keys.load_locked(key))
    }

    /// Whether the disk has what [`Self::load`] would read. Blocks on disk I/O.
    pub fn can_load(&mut self, key: &[u8]) -> bool {
        self.write_key(key).is_none_or(|keys| keys.can_load(key))
    }

    /// Bytes of the frames staged so far.
    pub fn size(&self) -> usize {
        self.staged.as_ref().map_or(0, StagedFrames::size)
    }

    /// Appends one lane's frames, after their prewritten frame if there is one. Returns the
    /// position of the first of `frames`.
    fn append(
        &mut self,
        log: &Log,
        lane: usize,
        prewritten: Option<PrewrittenState>,
        frames: &[u8],
    ) -> LogPosition {
        let vnodes = self.locked.iter().map(|locked| locked.vnode);
        let vnodes = vnodes.filter(|&vnode| log.lane(vnode) == lane);
        if let Some(PrewrittenState { prewritten, vnode, key }) = prewritten {
            let (position, following) = log.append_prewritten(vnodes, prewritten, frames);
            self.relocate(vnode, &key, PREWRITTEN_POSITION, position);
            return following;
        }
        match frames.is_empty() {
            true => LogPosition::default(),
            false => log.append_txn(vnodes, TxnFrames::Borrowed(frames), &[]),
        }
    }

    /// Appends the staged frames to the log, and gives the keys their final positions.
    fn commit(&mut self, receipt: &[u8]) {
        let (Some(staged), Some(log)) = (&mut self.staged, self.store.log()) else { return };
        let (frames, is_prewritten) =
            (staged.frames.take(), staged.prewritten_key.get_mut().is_some());
        let Some(first) = self.locked.first().filter(|_| is_prewritten || !frames.is_empty())
        else {
            return;
        };
        let lane = log.lane(first.vnode);
        let positions = match is_prewritten || self.vnodes().any(|vnode| log.lane(vnode) != lane) {
            true => self.append_by_lane(log, &frames),
            false if unlikely!(frames.len() > COPIED_SIZE_MAX.get()) => {
                return self.commit_uncopied(log, frames, receipt);
            }
            false => {
                let frames = TxnFrames::Borrowed(&frames);
                PositionMap::all(log.append_txn(self.vnodes(), frames, receipt))
            }
        };
        for (from, header, frame) in frames_of(&frames) {
            self.on_frame_appended((from, header.vnode, located_key(frame)), &positions);
        }
    }

    /// Commits by handing the buffer of `frames` to the lane.
    #[cold]
    fn commit_uncopied(&mut self, log: &Log, frames: BytesMut, receipt: &[u8]) {
        let staged = Vec::from_iter(frames_of(&frames).map(|(from, header, frame)| {
            (from, header.vnode, located_key(frame).map(Box::<[u8]>::from))
        }));
        let position = log.append_txn(self.vnodes(), TxnFrames::Owned(frames), receipt);
        let positions = PositionMap::all(position);
        for (from, vnode, key) in staged {
            self.on_frame_appended((from, vnode, key.as_deref()), &positions);
        }
    }

    /// Replaces the provisional position of the frame that was staged at `from`.
    #[inline]
    fn on_frame_appended(
        &mut self,
        (from, vnode, key): (u32, VnodeId, Option<&[u8]>),
        positions: &PositionMap,
    ) {
        let locked = find_locked_mut(&mut self.locked, vnode).expect("a changed vnode is locked");
        let state = locked.state(self.store);
        if unlikely!(is_staged(state.cleared_at)) {
            state.cleared_at = positions.resolve(state.cleared_at.offset);
        }
        relocate_staged(self.store, &mut locked.table.table_mut(), (from, key), positions);
    }

    /// Commits it to the log of a group, with a receipt in the same [entry](crate::log::entries).
    pub fn commit_with_receipt(&mut self, receipt: &[u8]) {
        match self.store.log().filter(|_| self.size() == 0) {
            Some(log) => add_idle_receipt(log, receipt),
            None => self.commit(receipt),
        }
    }

    /// Commits frames that only repeat the state of `key`.
    pub(crate) fn commit_copy(&mut self, vnode: VnodeId, key: &[u8]) {
        self.commit(&[]);
        let hash = self.store.seed().hash_key(key);
        let start = self.read_vnode(vnode).and_then(|keys| keys.find(hash, key)?.position());
        if let (Some(log), Some(start)) = (self.store.log(), start) {
            log.mark_as_copy(vnode, start);
        }
    }

    /// Appends frames that may span lanes, after the prewritten one. A power cut may lose more of
    /// one lane than of another: see [`Store::is_one_lane`].
    #[cold]
    fn append_by_lane(&mut self, log: &Log, frames: &[u8]) -> PositionMap {
        let StagedFrames { prewritten, prewritten_key, .. } =
            self.staged.take().unwrap_or_default();
        let mut prewritten = prewritten
            .into_inner()
            .zip(prewritten_key.into_inner())
            .map(|(frame, (vnode, key))| PrewrittenState { prewritten: *frame, vnode, key });
        let mut lanes: Vec<usize> = self.vnodes().map(|vnode| log.lane(vnode)).collect();
        lanes.sort_unstable();
        lanes.dedup();
        let mut append = |lane: usize, frames: &[u8]| {
            let prewritten = prewritten.take_if(|prewritten| log.lane(prewritten.vnode) == lane);
            self.append(log, lane, prewritten, frames)
        };
        match lanes[..] {
            [lane] => PositionMap::all(append(lane, frames)),
            _ => PositionMap::by_lane(&lanes, frames, log, append),
        }
    }
}

impl VnodeWrite<'_> {
    /// Makes several changes to this vnode so that a crash leaves all of them or none.
    pub fn atomically<T>(&mut self, act: impl FnOnce(&mut VnodeWrite<'_>) -> T) -> T {
        match self.journal.log().is_some() && self.journal.staged.is_none() {
            true => stage_changes(self, |keys, _, _| act(keys)),
            false => act(self),
        }
    }
}

/// The encoded [receipt](crate::log::entries) of a command; empty if it has none.
pub type ReceiptBytes = SmallVec<u8, 64>;

/// Logs the changes that `act` makes to one vnode atomically, with the receipt that it writes.
///
/// # Panics
/// If the store has no log, or within a transaction.
#[inline]
pub fn stage_changes<T>(
    keys: &mut VnodeWrite<'_>,
    act: impl FnOnce(&mut VnodeWrite<'_>, &StagedFrames, &mut ReceiptBytes) -> T,
) -> T {
    assert!(keys.journal.staged.is_none(), "transactions do not nest");
    let mut changes = StagedChanges { keys, staged: Default::default(), receipt: SmallVec::new() };
    let StagedChanges { keys, staged, receipt } = &mut changes;
    let staging = &mut VnodeWrite {
        last_accessed: Default::default(),
        has_viewed_large: Default::default(),
        table: keys.table.reborrow(),
        vnode: keys.vnode,
        journal: VnodeLog { staged: Some(staged), ..keys.journal },
        ..**keys
    };
    act(staging, staged, receipt)
}

/// Commits on every exit path, like a [`TxnGuard`].
struct StagedChanges<'a, 'k> {
    keys: &'a mut VnodeWrite<'k>,
    staged: StagedFrames,
    receipt: ReceiptBytes,
}

impl Drop for StagedChanges<'_, '_> {
    fn drop(&mut self) {
        let (keys, frames) = (&mut *self.keys, self.staged.frames.get_mut());
        let log = keys.journal.log().expect("frames are staged only for a log");
        if frames.is_empty() {
            return add_idle_receipt(log, &self.receipt);
        }
        let vnodes = once(keys.journal.vnode);
        let positions =
            PositionMap::all(log.append_txn(vnodes, TxnFrames::Borrowed(frames), &self.receipt));
        for (from, _, frame) in frames_of(frames) {
            relocate_staged(keys.store, &mut keys.table, (from, located_key(frame)), &positions);
        }
    }
}

/// The key whose block may point to `frame`. None points to a fragment.
fn located_key(frame: &[u8]) -> Option<&[u8]> {
    Some(&frame[HEADER_SIZE..]).filter(|it| !is_fragment(it)).and_then(|it| decode_key(it).ok())
}

/// Points the block of `key` to the frame that was staged at `offset`, if it still has that frame.
fn relocate_staged(
    store: &Store,
    table: &mut TableMut<'_>,
    (offset, key): (u32, Option<&[u8]>),
    positions: &PositionMap,
) {
    if let Some(key) = key {
        let from = LogPosition { segment: STAGED_SEGMENT, offset };
        relocate_block(table, store.seed().hash_key(key), key, from, positions.resolve(offset));
    }
}

/// Points the block of `key` to `to` if its frame was at `from`.
fn relocate_block(
    table: &mut TableMut<'_>,
    hash: u64,
    key: &[u8],
    from: LogPosition,
    to: LogPosition,
) {
    if let Some(block) = table.find_to_move(hash, key)
        && block.position() == Some(from)
    {
        block.relocate(to);
    }
}

/// Maps staged offsets to final log positions, as runs: the staged offset where each starts, and
/// its position.
struct PositionMap(SmallVec<(u32, LogPosition), 1>);

impl PositionMap {
    fn all(to: LogPosition) -> PositionMap {
        PositionMap(SmallVec::inline([(0, to)]))
    }

    /// Groups frames by lane, and appends each group.
    fn by_lane(
        lanes: &[usize],
        frames: &[u8],
        log: &Log,
        mut append: impl FnMut(usize, &[u8]) -> LogPosition,
    ) -> PositionMap {
        let mut moved = PositionMap(SmallVec::new());
        for &lane in lanes {
            let (mut part, mut runs) = (Vec::new(), Vec::new());
            for (from, header, frame) in frames_of(frames) {
                if log.lane(header.vnode) == lane {
                    runs.push((from, part.len() as u32));
                    part.extend_from_slice(frame);
                }
            }
            let to = append(lane, &part);
            let position = |offset| LogPosition { offset: to.offset + offset, ..to };
            moved.0.extend(runs.into_iter().map(|(from, offset)| (from, position(offset))));
        }
        moved.0.sort_unstable_by_key(|(from, _)| *from);
        moved
    }

    /// The final position of the frame that was staged at `offset`.
    fn resolve(&self, offset: u32) -> LogPosition {
        let run = self.0.partition_point(|(from, _)| *from <= offset) - 1;
        let (from, to) = self.0[run];
        LogPosition { offset: to.offset + offset - from, ..to }
    }
}

impl TxnGuard<'_> {
    /// Points the block of `key` to `to` if its frame was at `from`.
    fn relocate(&mut self, vnode: VnodeId, key: &[u8], from: LogPosition, to: LogPosition) {
        let hash = self.store.seed().hash_key(key);
        let locked = find_locked_mut(&mut self.locked, vnode);
        let table = &mut locked.expect("a changed vnode is locked").table.table_mut();
        relocate_block(table, hash, key, from, to);
    }
}

impl Drop for TxnGuard<'_> {
    /// Commits on every exit path, so that the log always has what memory holds.
    fn drop(&mut self) {
        self.commit(&[]);
        if self.savepoint.is_some() {
            self.discard_undo_logs();
        }
        #[cfg(any(test, feature = "simulation"))]
        for nth in 0..self.locked.len() {
            let mut keys = self.write_vnode(self.locked[nth].vnode).expect("it is locked");
            super::overflow::eager_moves::before_unlock(&mut keys);
        }
        let mut added = 0u64;
        for locked in &mut self.locked {
            let (vnode, state) = (locked.vnode, locked.state(self.store));
            state.observer.before_unlock(vnode);
            added = added.wrapping_add(self.store.published.update(vnode, state));
        }
        self.store.published.add_to_total(added);
    }
}

impl KeyReader for TxnGuard<'_> {
    fn view(&self, key: &[u8]) -> Option<KeyView<'_>> {
        let Some(keys) = self.read(key) else {
            if self.sees_all {
                self.unlocked_reads.borrow_mut().push(self.store.vnode_of(key));
            }
            return None;
        };
        keys.lookup(key)
    }

    fn memory(&self, key: &[u8]) -> Option<usize> {
        self.read(key)?.memory(key)
    }

    fn access_info(&self, key: &[u8]) -> Option<AccessInfo> {
        self.read(key)?.access_info(key)
    }

    fn history(&self, key: &[u8]) -> Option<Entry> {
        self.read(key)?.history(key)
    }

    fn open_document(&self, key: &[u8], dot: Dot, stored: PackedBytes<'_>) -> Arc<OpenDocument> {
        self.read(key).expect("a key that was seen is locked").open_document(key, dot, stored)
    }

    fn open_string(&self, key: &[u8], stored: PackedBytes<'_>) -> Option<Arc<OpenDocument>> {
        self.read(key)?.open_string(key, stored)
    }

    fn version_vector(&self, key: &[u8]) -> VersionVector {
        self.read(key).map(|keys| keys.version_vector(key)).unwrap_or_default()
    }

    fn may_be_evicted(&self, key: &[u8]) -> bool {
        self.store.may_be_evicted(key)
    }

    fn actor(&self) -> Actor {
        self.store.actor()
    }

    fn node_of(&self, actor: Actor) -> NodeId {
        self.store.node_of(actor)
    }

    fn is_only_replica(&self) -> bool {
        let is_only_replica = |locked: &LockedVnode<'_>| match &locked.state {
            Some(state) => state.is_only_replica,
            None => self.store.state(locked.vnode).is_only_replica,
        };
        self.locked.iter().all(is_only_replica)
    }

    fn is_single_node(&self) -> bool {
        self.store.is_single_node() && self.is_only_replica()
    }

    fn can_read_any_key(&self) -> bool {
        self.sees_all
    }

    fn has_all_members(&self) -> bool {
        self.store.has_all_members()
    }

    fn value_size_max(&self) -> usize {
        self.store.value_size_max()
    }

    fn allows_siblings(&self) -> bool {
        self.store.allows_siblings()
    }

    fn token_signer(&self) -> TokenSigner {
        *self.store.token_signer()
    }
}
