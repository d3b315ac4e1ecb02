//! Several changes as one: the locks of all their vnodes are held together, and their frames go to the
//! log in one piece.
//!
//! ```text
//!  lock in order ─► look, change, look … ─► the frames so far, as one unit ─► unlock
//!                          └ frames wait aside: each has a place among them, and gets its own at the end
//! ```
//!
//! Invariants: nobody sees a part of it, neither here nor after a crash. Two units cannot wait for each other:
//! each takes its locks in the vnodes' order, or none runs beside it.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io;
use std::iter::once;
use std::sync::atomic::Ordering;

use bytes::BytesMut;
use parking_lot::MutexGuard;
use smallvec::SmallVec;

use crate::base::id::VnodeId;
use crate::base::time::UnixMs;
use crate::ring::database::{Database, home_of};
use crate::ring::slot::slot_of;
use crate::storage::log::Log;
use crate::storage::log::ahead::Ahead;
use crate::storage::log::frame::{self, HEADER_SIZE, Header, Kind};
use crate::storage::log::place::Place;
use crate::value::entry::Entry;
use crate::value::record::decode_key;
use crate::value::token::Seal;
use crate::value::view::{Missing, Usage, View, Views};

use super::table::{Exclusive, TableMut};
use super::vnode_read::VnodeRead;
use super::vnode_write::VnodeWrite;
use super::{Journal, Store, Vnode};

/// The segment of places among frames that wait: no lane has so many.
const ASIDE: u32 = u32::MAX;

/// The place of the frame that is written already: it stands before the others.
const FIRST: Place = Place { segment: ASIDE, offset: u32::MAX };

/// Frames that wait for the end of their unit.
#[derive(Debug, Default)]
pub(super) struct Staged {
    frames: RefCell<BytesMut>,
    ahead: Option<Ahead>,
    /// The key of that frame and its vnode, once it was appended.
    first: RefCell<Option<(VnodeId, Vec<u8>)>>,
}

impl Staged {
    /// Appends the frame that is written already, if its payload is this one. A frame that would stand
    /// before it is another one.
    pub(super) fn take_ahead(&self, vnode: VnodeId, kind: Kind, payload: &[u8]) -> Option<Place> {
        let ahead = self.ahead.as_ref()?;
        if kind != Kind::State || !ahead.is_of(payload) || !self.frames.borrow().is_empty() {
            return None;
        }
        let key = decode_key(payload).ok()?.to_vec();
        self.first.borrow_mut().replace((vnode, key)).is_none().then_some(FIRST)
    }

    pub(super) fn append(
        &self,
        vnode: VnodeId,
        kind: Kind,
        write: impl FnOnce(&mut BytesMut),
    ) -> Place {
        let mut frames = self.frames.borrow_mut();
        let offset = frames.len() as u32;
        frame::append(&mut frames, kind, vnode, write);
        Place { segment: ASIDE, offset }
    }
}

/// A frame that the log has already, and whose it is.
struct Written {
    ahead: Ahead,
    vnode: VnodeId,
    key: Vec<u8>,
}

/// One vnode whose lock is held.
struct Held<'a> {
    vnode: VnodeId,
    table: Exclusive<'a>,
    /// Taken when it is needed, and given back while a long unit only thinks.
    state: Option<MutexGuard<'a, Vnode>>,
}

impl<'a> Held<'a> {
    fn of(store: &'a Store, vnode: VnodeId) -> Held<'a> {
        Held { vnode, table: store.table_to_write(vnode), state: None }
    }

    fn state(&mut self, store: &'a Store) -> &mut Vnode {
        self.state.get_or_insert_with(|| store.state(self.vnode))
    }
}

/// Some vnodes, held together. A key of another one is not seen.
pub struct Unit<'a> {
    store: &'a Store,
    now: UnixMs,
    visits: bool,
    missing: Missing,
    staged: Option<Staged>,
    held: SmallVec<[Held<'a>; 1]>,
    /// Whether what is not held may be asked for, and then is.
    sees_all: bool,
    /// The vnodes that were asked for and are not held.
    beyond: RefCell<BTreeSet<VnodeId>>,
}

impl Store {
    /// Looks at and changes the keys of several vnodes, whose numbers rise, at moment `now`. A power cut
    /// leaves all of it or nothing if they lie in one [lane](Self::is_one_lane).
    pub fn unit<T>(
        &self,
        vnodes: &[VnodeId],
        now: UnixMs,
        act: impl FnOnce(&mut Unit<'_>) -> T,
    ) -> T {
        self.unit_ahead(vnodes, now, None, act)
    }

    /// The same, of which the log may have a State already.
    pub fn unit_ahead<T>(
        &self,
        vnodes: &[VnodeId],
        now: UnixMs,
        ahead: Option<Ahead>,
        act: impl FnOnce(&mut Unit<'_>) -> T,
    ) -> T {
        assert!(vnodes.is_sorted_by(|a, b| a < b), "locks are taken in order");
        act(&mut Unit {
            store: self,
            now: self.moment(now),
            visits: self.sweep.has_budget(),
            missing: Missing::default(),
            staged: self.log().map(|_| Staged { ahead, ..Staged::default() }),
            held: vnodes.iter().map(|&vnode| Held::of(self, vnode)).collect(),
            sees_all: false,
            beyond: RefCell::default(),
        })
    }

    /// Writes a long record to the log before the lock of its vnode is taken for it. `None`: it is not long
    /// enough for that, or there is no room.
    pub fn write_ahead(&self, vnode: VnodeId, record: &[u8]) -> Option<Ahead> {
        self.log()?.write_ahead(vnode, record)
    }

    /// Whether one unit may change all of these vnodes: a crash may take more of one lane than of another.
    pub fn is_one_lane(&self, vnodes: &[VnodeId]) -> bool {
        let Some(log) = self.log() else { return true };
        vnodes.windows(2).all(|pair| log.lane(pair[0]) == log.lane(pair[1]))
    }

    /// The vnode of a key.
    pub fn vnode_of(&self, key: &[u8]) -> VnodeId {
        home_of(key, slot_of(key), self.main)
    }
}

impl Unit<'_> {
    /// The vnode of `key` for changes; `None` if it is not held.
    pub fn keys_with(&mut self, key: &[u8]) -> Option<VnodeWrite<'_>> {
        self.change(self.store.vnode_of(key))
    }

    /// A vnode for changes; `None` if it is not held.
    pub fn change(&mut self, vnode: VnodeId) -> Option<VnodeWrite<'_>> {
        let held = self.held.iter_mut().find(|held| held.vnode == vnode)?;
        Some(VnodeWrite {
            table: held.table.table_mut(),
            vnode: held.state.get_or_insert_with(|| self.store.state(vnode)),
            store: self.store,
            journal: Journal { store: self.store, vnode, staged: self.staged.as_ref() },
            visits: self.visits,
            missing: &self.missing,
            now: self.now,
        })
    }

    /// The vnode of `key` for reading; `None` if it is not held.
    pub fn read(&self, key: &[u8]) -> Option<VnodeRead<'_>> {
        self.look(self.store.vnode_of(key))
    }

    /// A vnode for reading; `None` if it is not held.
    pub fn look(&self, vnode: VnodeId) -> Option<VnodeRead<'_>> {
        let held = self.held.iter().find(|held| held.vnode == vnode)?;
        Some(VnodeRead {
            table: held.table.table(),
            seed: self.store.seed(),
            seal: self.store.seal(),
            now: self.now,
            visits: self.visits,
            uses: &self.store.sweep.uses,
            missing: &self.missing,
        })
    }

    /// How many keys with a value a vnode has of a database.
    pub fn live_in(&self, vnode: VnodeId, database: Database) -> usize {
        let held = self.held.iter().find(|held| held.vnode == vnode);
        match held.and_then(|held| held.state.as_ref()) {
            Some(state) => state.live_in(database),
            None => self.store.live_in(vnode, database),
        }
    }

    /// The vnodes that are held.
    pub fn vnodes(&self) -> impl Iterator<Item = VnodeId> + '_ {
        self.held.iter().map(|held| held.vnode)
    }

    /// Lets keys of any vnode be looked at: who does holds what was [beyond](Self::beyond), and looks again.
    pub fn see_all(&mut self) {
        self.sees_all = true;
    }

    /// The vnodes of keys that were looked at and are not held; begins anew.
    pub fn beyond(&self) -> Vec<VnodeId> {
        self.beyond.take().into_iter().collect()
    }

    /// Holds one more vnode, whatever its number. Only where one unit runs at a time: two could wait for
    /// each other.
    pub fn hold_too(&mut self, vnode: VnodeId) {
        self.held.push(Held::of(self.store, vnode));
    }

    /// Lets others count what is held, and look when it ends, until the next change: for who takes long.
    pub fn rest(&mut self) {
        self.held.iter_mut().for_each(|held| held.state = None);
    }

    /// The keys whose values were asked for and are not in memory; begins anew.
    pub fn missing(&self) -> SmallVec<[Vec<u8>; 1]> {
        self.missing.take()
    }

    /// Makes a cold key hot while all is held. Waits for the disk: for what was not known before the first
    /// change.
    ///
    /// # Errors
    /// The value cannot be read. The key is still cold.
    pub fn warm(&mut self, key: &[u8]) -> io::Result<()> {
        self.keys_with(key).map_or(Ok(()), |mut keys| keys.warm_held(key))
    }

    /// Bytes of the frames so far.
    pub fn size(&self) -> usize {
        self.staged.as_ref().map_or(0, |staged| staged.frames.borrow().len())
    }

    /// Appends frames of one lane, behind what was written ahead of them; the place of the first.
    fn append(&mut self, log: &Log, lane: usize, ahead: Option<Written>, frames: &[u8]) -> Place {
        let vnodes = self.held.iter().map(|held| held.vnode);
        let vnodes = vnodes.filter(|&vnode| log.lane(vnode) == lane);
        if let Some(Written { ahead, vnode, key }) = ahead {
            let (place, behind) = log.append_ahead(vnodes, ahead, frames);
            self.relocate(vnode, &key, FIRST, place);
            return behind;
        }
        append_atomically(log, vnodes, frames)
    }

    /// Gives the frames to the log, and their places to the keys.
    fn settle(&mut self) {
        let Some(Staged { frames, ahead, first }) = self.staged.take() else { return };
        let (frames, Some(log)) = (frames.into_inner(), self.store.log()) else { return };
        let mut ahead = ahead.zip(first.into_inner()).map(|(ahead, (vnode, key))| Written {
            ahead,
            vnode,
            key,
        });
        if frames.is_empty() && ahead.is_none() {
            return;
        }
        let mut lanes: SmallVec<[usize; 2]> =
            self.held.iter().map(|held| log.lane(held.vnode)).collect();
        lanes.sort_unstable();
        lanes.dedup();
        let mut append = |lane: usize, frames: &[u8]| {
            let ahead = ahead.take_if(|ahead| log.lane(ahead.vnode) == lane);
            self.append(log, lane, ahead, frames)
        };
        let places = match lanes[..] {
            [lane] => Moved::all(append(lane, &frames)),
            // A power cut may take more of one lane than of another: see [`Store::is_one_lane`].
            _ => Moved::by_lane(&lanes, &frames, log, append),
        };
        for (from, header, frame) in frames_of(&frames) {
            let held = self.held.iter_mut().find(|held| held.vnode == header.vnode);
            let held = held.expect("what was changed is held");
            let state = held.state(self.store);
            if state.cleared.segment == ASIDE {
                state.cleared = places.of(state.cleared.offset);
            }
            if let Ok(key) = decode_key(&frame[HEADER_SIZE..]) {
                let aside = Place { segment: ASIDE, offset: from };
                self.relocate(header.vnode, key, aside, places.of(from));
            }
        }
    }
}

impl VnodeWrite<'_> {
    /// Makes several changes to this vnode so that a crash leaves all of them or none.
    pub fn atomically<T>(&mut self, act: impl FnOnce(&mut VnodeWrite<'_>) -> T) -> T {
        let Some(log) = self.journal.log().filter(|_| self.journal.staged.is_none()) else {
            return act(self);
        };
        let staged = Staged::default();
        let done = act(&mut VnodeWrite {
            table: self.table.reborrow(),
            vnode: self.vnode,
            journal: Journal { staged: Some(&staged), ..self.journal },
            ..*self
        });
        let frames = staged.frames.into_inner();
        let places = Moved::all(append_atomically(log, once(self.journal.vnode), &frames));
        for (from, _, frame) in frames_of(&frames) {
            if let Ok(key) = decode_key(&frame[HEADER_SIZE..]) {
                let (hash, aside) =
                    (self.store.seed().key(key), Place { segment: ASIDE, offset: from });
                relocate_block(&mut self.table, hash, key, aside, places.of(from));
            }
        }
        done
    }
}

/// Appends frames of one lane as one piece; returns the place of the first.
fn append_atomically(
    log: &Log,
    vnodes: impl Iterator<Item = VnodeId> + Clone,
    frames: &[u8],
) -> Place {
    match Header::read(frames) {
        None => Place::default(),
        Some(one) if one.frame_size() == frames.len() => {
            let payload = &frames[HEADER_SIZE..];
            log.append(one.vnode, one.kind, |out| out.extend_from_slice(payload))
        }
        Some(_) => log.append_unit(vnodes, frames),
    }
}

/// Points the block of `key` to `to` if its frame was at `from`.
fn relocate_block(table: &mut TableMut<'_>, hash: u64, key: &[u8], from: Place, to: Place) {
    if let Some(block) = table.find_mut(hash, key)
        && block.place() == Some(from)
    {
        block.relocate(to);
    }
}

/// Frames that lie one behind the other: where each begins, its header, and all of it.
fn frames_of(frames: &[u8]) -> impl Iterator<Item = (u32, Header, &[u8])> {
    let mut at = 0;
    std::iter::from_fn(move || {
        let header = Header::read(&frames[at..])?;
        let (from, size) = (at, header.frame_size());
        at += size;
        Some((from as u32, header, &frames[from..at]))
    })
}

/// Where frames that waited aside have gone: runs of them by where they began, and their places.
struct Moved(SmallVec<[(u32, Place); 1]>);

impl Moved {
    fn all(to: Place) -> Moved {
        Moved(SmallVec::from_elem((0, to), 1))
    }

    /// Sorts frames by their lanes, and appends those of each.
    fn by_lane(
        lanes: &[usize],
        frames: &[u8],
        log: &Log,
        mut append: impl FnMut(usize, &[u8]) -> Place,
    ) -> Moved {
        let mut moved = Moved(SmallVec::new());
        for &lane in lanes {
            let (mut part, mut runs) = (Vec::new(), Vec::new());
            for (from, header, frame) in frames_of(frames) {
                if log.lane(header.vnode) == lane {
                    runs.push((from, part.len() as u32));
                    part.extend_from_slice(frame);
                }
            }
            let to = append(lane, &part);
            let place = |offset| Place { offset: to.offset + offset, ..to };
            moved.0.extend(runs.into_iter().map(|(from, offset)| (from, place(offset))));
        }
        moved.0.sort_unstable_by_key(|(from, _)| *from);
        moved
    }

    /// Where the frame is by now that began at `offset`.
    fn of(&self, offset: u32) -> Place {
        let run = self.0.partition_point(|(from, _)| *from <= offset) - 1;
        let (from, to) = self.0[run];
        Place { offset: to.offset + offset - from, ..to }
    }
}

impl Unit<'_> {
    /// What has a frame at `from` has it at `to`.
    fn relocate(&mut self, vnode: VnodeId, key: &[u8], from: Place, to: Place) {
        let hash = self.store.seed().key(key);
        let held = self.held.iter_mut().find(|held| held.vnode == vnode);
        let table = &mut held.expect("what was changed is held").table.table_mut();
        relocate_block(table, hash, key, from, to);
    }
}

impl Drop for Unit<'_> {
    /// Whatever happened: what memory holds is in the log.
    fn drop(&mut self) {
        self.settle();
        for held in &mut self.held {
            let hlc = held.state(self.store).hlc;
            self.store.seen[held.vnode.index()].store(hlc.0, Ordering::Relaxed);
        }
    }
}

impl Views for Unit<'_> {
    fn view(&self, key: &[u8]) -> Option<View<'_>> {
        let Some(keys) = self.read(key) else {
            if self.sees_all {
                self.beyond.borrow_mut().insert(self.store.vnode_of(key));
            }
            return None;
        };
        keys.look(key)
    }

    fn memory(&self, key: &[u8]) -> Option<usize> {
        self.read(key)?.memory(key)
    }

    fn usage(&self, key: &[u8]) -> Option<Usage> {
        self.read(key)?.usage(key)
    }

    fn history(&self, key: &[u8]) -> Option<Entry> {
        self.read(key)?.history(key)
    }

    fn is_sole(&self) -> bool {
        let is_sole = |held: &Held<'_>| match &held.state {
            Some(state) => state.sole,
            None => self.store.state(held.vnode).sole,
        };
        self.held.iter().all(is_sole)
    }

    fn sees_all(&self) -> bool {
        self.sees_all
    }

    fn seal(&self) -> Seal {
        *self.store.seal()
    }
}
