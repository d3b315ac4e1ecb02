//! The keys of a node: shards of a `DashMap` under one lock for each vnode (see `table`).
//!
//! Under that lock a key, its vnode's hash tree, clock and counts change together, and the change
//! is appended to the log; nothing awaits while it is held, which is why there is only a closure
//! interface.
//!
//! ```text
//! store     every vnode: locks, sums, memory
//! vnode_read   what may be looked at under a vnode's lock      vnode_write  what may be changed
//! merging      what peers say, joined into it              floor        what of it is forgotten
//! cleared      FLUSHALL and FLUSHDB                        discarded   what they leave of memory
//! beside       large collections, made while others have the lock
//! meanwhile    States of them, made while others change them
//! unit         several changes as one, of several vnodes
//! replay       from the log's frames to memory, and which of them still count
//! growing      a table's size
//! stepping     the short ways of common writes
//! counting     increments where there is nobody to add them up with
//! cooling      from memory to the log, when memory is short    warming      back again
//! ```
//!
//! Invariants: a vnode's tree (but for its `stale` buckets), `live`, `expiring`, `cold` and `stored` are what a walk over its
//! blocks would give. What the log says of a key is what memory holds of it, by invariant L:
//!
//! * the newest frame of a plain string is a State with exactly that string;
//! * an entry's block has a place at or before that of its newest State, and is marked whole only
//!   if that State is its newest frame and lies at that place;
//! * a cold block's place is that of its newest frame, a State.

pub mod beside;
pub(super) mod block;
pub mod cleared;
pub mod collecting;
pub mod comparing;
mod cooling;
mod counting;
mod discarded;
pub(super) mod ends;
pub mod floor;
pub(super) mod footprint;
mod growing;
mod meanwhile;
pub mod merging;
pub mod patience;
mod stepping;
pub(super) mod table;
pub mod touching;
pub mod unit;
mod uses;
pub mod vnode_read;
pub mod vnode_write;
pub mod warming;
pub(super) mod weight;

#[cfg(test)]
mod beside_tests;
#[cfg(test)]
mod block_tests;
#[cfg(test)]
mod cleared_tests;
#[cfg(test)]
mod collecting_tests;
#[cfg(test)]
mod store_tests;

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::ops::Deref;
use std::ptr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use bytes::BytesMut;
use parking_lot::Mutex;
use smallvec::{SmallVec, smallvec};

use crate::anti_entropy::tree::{BucketSet, Tree, bucket_of};
use crate::base::fetch::prefetch;
use crate::base::hash::{Digest, HashSeed};
use crate::base::id::VnodeId;
use crate::base::time::{Hlc, UnixMs};
use crate::ring::database::Database;
use crate::ring::slot::room_for;
use crate::value::plain::Plain;
use crate::value::record::plain_size;
use crate::value::token::Seal;
use crate::value::view::Missing;

use super::log::Log;
use super::log::frame::Kind;
use super::log::place::Place;

use block::{Block, Era};
use cleared::{Found, Marks};
use cooling::Sweep;
use discarded::Discarded;
use ends::Ends;
use floor::{Ground, SLICE_MS};
use footprint::Footprint;
use meanwhile::Meanwhile;
use table::{FETCHED_AT_ONCE, TableRef, Tables, prefetch_from};
use unit::Staged;
use vnode_read::VnodeRead;
use vnode_write::VnodeWrite;
use weight::Weight;

/// No key takes less of a budget than this, about: its block and its slot.
const KEY_SIZE_LEAST: u64 = 32;

impl PartialEq for Block {
    fn eq(&self, other: &Block) -> bool {
        self.key() == other.key()
    }
}

impl Eq for Block {}

impl Hash for Block {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.key().hash(state);
    }
}

/// Every key of a node.
#[derive(Debug)]
pub struct Store {
    map: Tables,
    pub(super) vnodes: Box<[Mutex<Vnode>]>,
    /// So many of them are the main ring; the others are room for side rings.
    main: u16,
    /// The last millisecond up to which nothing is written any more, nor taken for alive that has ended by then.
    promised: AtomicU64,
    /// Whether this node is the only one: see [`counting`].
    is_only: AtomicBool,
    /// Each vnode's `hlc` after its last change, for who may take no lock.
    seen: Box<[AtomicU64]>,
    seed: HashSeed,
    seal: Seal,
    log: Option<Arc<Log>>,
    /// Whether the log is being read, and nothing can be appended yet.
    replaying: AtomicBool,
    /// Whether something is missing in the log that was read.
    lacks_frames: AtomicBool,
    pub(super) sweep: Sweep,
    blocks: Apart<Blocks>,
    tables: AtomicUsize,
    discarded: Discarded,
    scripts: patience::Scripts,
}

/// Changed by every thread all the time: on cache lines of its own, or all that stands beside it
/// would have to be fetched again each time.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Apart<T>(T);

/// The footprints of all blocks.
#[derive(Debug, Default)]
struct Blocks {
    taken: AtomicUsize,
    least: AtomicUsize,
}

impl<T> Deref for Apart<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

/// What a vnode keeps beside its keys; guarded by the shard's lock together with them.
#[derive(Debug, Default)]
pub(super) struct Vnode {
    pub(super) hlc: Hlc,
    tree: Tree,
    /// The buckets of the tree that are to be worked out before anybody looks: an only node compares with nobody.
    stale: BucketSet,
    pub(super) sole: bool,
    /// Whether keys may have gone while the log was read that were there when it was written.
    pub(super) is_patchy: bool,
    /// Which keys end, or have fields that do, and when.
    ends: Ends,
    /// What is forgotten of what is gone.
    ground: Ground,
    /// What was cleared.
    marks: Marks,
    /// What clearing would find.
    found: Found,
    /// Of a vnode held for others: up to where this node may have forgotten what it wrote here.
    forgotten: Option<Hlc>,
    /// Changes of a key of which a State is made beside the lock.
    meanwhile: Option<Box<Meanwhile>>,
    /// No frame before this place says anything of a key that is held: all were cleared there.
    pub(super) cleared: Place,
    /// In which frames are appended now.
    era: Era,
    /// How often the table's blocks were laid out anew.
    pub(super) layouts: u64,
    /// Its number.
    place: usize,
    /// Blocks in the table: who holds that for long must not hold up who counts.
    held: usize,
    /// What they take of memory.
    blocks: Footprint,
    live: usize,
    expiring: usize,
    /// Those of them that are not in the first database.
    elsewhere: BTreeMap<Database, Keys>,
    cold: usize,
    stored: usize,
    /// Bytes of the table, as they are in the store's sum.
    pub(super) table: usize,
    /// The bucket that the hand of `cooling` stands at.
    hand: usize,
    /// Buckets that the hand went past since it last found anything to do.
    idle: usize,
}

impl Vnode {
    /// Puts `new` in `old`'s stead in the sums.
    fn reweigh(&mut self, hash: u64, old: &Weight, new: &Weight, now: UnixMs) {
        self.tree.replace(hash, old.digest, new.digest);
        self.live = self.live + usize::from(new.live) - usize::from(old.live);
        self.expiring = self.expiring + usize::from(new.expire_at.is_some())
            - usize::from(old.expire_at.is_some());
        if old.database != Database::FIRST || new.database != Database::FIRST {
            self.recount(hash, old, false);
            self.recount(hash, new, true);
        }
        self.found.see(new);
        self.cold = self.cold + usize::from(new.cold) - usize::from(old.cold);
        self.stored = self.stored + new.stored - old.stored;
        self.watch(hash, old.first_end(), new.first_end(), now);
        if new.has_history {
            self.ground.note(hash, self.hlc);
        }
        self.idle = 0;
    }

    /// The same of a plain string that is written over another of its length, in place.
    #[inline]
    fn reweigh_value(
        &mut self,
        store: &Store,
        (hash, key): (u64, &[u8]),
        old: &Plain<'_>,
        new: &Plain<'_>,
        now: UnixMs,
    ) {
        let (seed, len) = (store.seed, new.value.bytes.len());
        if old.expire_at.or(new.expire_at).is_some() || Database::of(key) != Database::FIRST {
            let weigh = |plain| Weight::of_value(seed, hash, key, plain, len);
            return self.reweigh(hash, &weigh(old), &weigh(new), now);
        }
        // No count changes, and nothing ends.
        if store.is_only() {
            self.stale.insert(bucket_of(hash));
        } else {
            self.tree.replace(hash, old.digest(seed, hash), new.digest(seed, hash));
        }
        self.resize_stored(plain_size(0, old, len), plain_size(0, new, len));
        self.idle = 0;
        self.found.see_dot(new.dot);
    }

    /// Counts a key in its database, or no longer.
    #[cold]
    fn recount(&mut self, hash: u64, weight: &Weight, comes: bool) {
        self.found.count(hash, weight.database, comes);
        let (live, expiring) = (usize::from(weight.live), usize::from(weight.expire_at.is_some()));
        if weight.database == Database::FIRST || live + expiring == 0 {
            return;
        }
        let keys = self.elsewhere.entry(weight.database).or_default();
        if comes {
            (keys.live, keys.expiring) = (keys.live + live, keys.expiring + expiring);
        } else {
            (keys.live, keys.expiring) = (keys.live - live, keys.expiring - expiring);
        }
        if *keys == Keys::default() {
            self.elsewhere.remove(&weight.database);
        }
    }

    /// The keys of the first database.
    fn first(&self) -> Keys {
        let first = Keys { live: self.live, expiring: self.expiring };
        self.elsewhere.values().fold(first, |rest, keys| Keys {
            live: rest.live - keys.live,
            expiring: rest.expiring - keys.expiring,
        })
    }

    fn live_in(&self, database: Database) -> usize {
        match database {
            Database::FIRST => self.first().live,
            _ => self.elsewhere.get(&database).map_or(0, |keys| keys.live),
        }
    }

    /// Notes when a key ends, or the first field of its hash. What is prolonged costs nothing: the key is
    /// looked at when it would have ended. What has ended, or ends soon, may have been left to the floor.
    fn watch(&mut self, hash: u64, old: Option<UnixMs>, new: Option<UnixMs>, now: UnixMs) {
        if let Some(at) = new
            && old.is_none_or(|old| at < old || old.0 <= now.0 + SLICE_MS)
        {
            self.ends.add(hash, at, self.hlc.ms());
        }
    }

    /// Notes that a value or elements changed and nothing else of its key: `old` and `new` are
    /// their digests, and the bytes of a frame that holds the whole state.
    fn reweigh_elements(&mut self, hash: u64, old: (Digest, usize), new: (Digest, usize)) {
        self.tree.replace(hash, old.0, new.0);
        self.stored = self.stored + new.1 - old.1;
        self.idle = 0;
    }

    /// Notes that a key became cold, or hot again: nothing else of it changed.
    fn turn(&mut self, cold: bool) {
        self.cold = if cold { self.cold + 1 } else { self.cold - 1 };
        self.idle = 0;
    }

    /// Notes that the frame of a key's state is of another size than was said.
    fn resize_stored(&mut self, old: usize, new: usize) {
        self.stored = self.stored + new - old;
    }

    /// Forgets all that is said of keys, and that any frame before `place` said anything.
    pub(super) fn clear(&mut self, cleared: Place) {
        let Vnode { place, hlc, sole, table, forgotten, era, layouts, .. } = *self;
        let ground = self.ground.cleared();
        *self = Vnode { place, hlc, sole, table, forgotten, ground, cleared, ..Vnode::default() };
        (self.era, self.layouts) = (era, layouts);
    }

    /// Whether any key is cold.
    pub(super) fn has_cold(&self) -> bool {
        self.cold > 0
    }
}

/// Counts of one vnode.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct VnodeCounts {
    /// Keys with a value, expired ones included until they are collected.
    pub live: usize,
    /// Live keys with a time to live.
    pub expiring: usize,
    /// Keys held, tombstones included.
    pub held: usize,
    /// Held keys whose values are in the log only.
    pub cold: usize,
    /// Bytes of the frames that would hold everything once.
    pub stored: usize,
}

/// Keys of one database in one vnode.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Keys {
    /// Those with a value, expired ones included until they are collected.
    pub live: usize,
    /// Live ones with a time to live.
    pub expiring: usize,
}

impl Store {
    /// An empty store whose main ring has `vnodes` vnodes (a power of two), without a log.
    pub fn new(vnodes: u16, seed: HashSeed) -> Store {
        Store::of(vnodes, seed, None)
    }

    /// The same, whose changes are appended to `log`.
    pub fn with_log(vnodes: u16, seed: HashSeed, log: Arc<Log>) -> Store {
        Store::of(vnodes, seed, Some(log))
    }

    fn of(main: u16, seed: HashSeed, log: Option<Arc<Log>>) -> Store {
        let vnodes = room_for(main);
        Store {
            main,
            map: Tables::new(vnodes),
            vnodes: (0..usize::from(vnodes))
                .map(|place| Mutex::new(Vnode { place, ..Vnode::default() }))
                .collect(),
            promised: AtomicU64::new(0),
            is_only: AtomicBool::new(false),
            seen: (0..vnodes).map(|_| AtomicU64::new(0)).collect(),
            seed,
            seal: Seal::of(seed),
            log,
            replaying: AtomicBool::new(false),
            lacks_frames: AtomicBool::new(false),
            sweep: Sweep::default(),
            blocks: Apart::default(),
            tables: AtomicUsize::new(0),
            discarded: Discarded::default(),
            scripts: patience::Scripts::default(),
        }
    }

    /// The same, with context tokens that are sealed by `seal`.
    #[must_use]
    pub fn sealed_by(self, seal: Seal) -> Store {
        Store { seal, ..self }
    }

    /// How many vnodes there is room for.
    pub fn vnode_count(&self) -> u16 {
        self.vnodes.len() as u16
    }

    /// The cluster's hash seed.
    pub fn seed(&self) -> HashSeed {
        self.seed
    }

    /// What context tokens are sealed by.
    pub fn seal(&self) -> &Seal {
        &self.seal
    }

    /// The log that it is kept in.
    pub fn log(&self) -> Option<&Arc<Log>> {
        self.log.as_ref()
    }

    /// Bytes of all blocks (keys, values and their histories), as the allocator counts them.
    pub fn memory(&self) -> usize {
        self.blocks.taken.load(Ordering::Relaxed)
    }

    /// Bytes of the tables that find the blocks.
    pub fn table_memory(&self) -> usize {
        self.tables.load(Ordering::Relaxed)
    }

    /// Bytes of blocks and tables.
    pub fn used(&self) -> usize {
        self.memory() + self.table_memory()
    }

    /// Bytes of the frames that would hold everything once, of the vnodes that `wanted` names:
    /// what of the log is not dead.
    pub fn stored(&self, wanted: impl Fn(VnodeId) -> bool) -> u64 {
        let vnodes = (0u16..).map(VnodeId).zip(&self.vnodes);
        vnodes
            .filter(|&(vnode, _)| wanted(vnode))
            .map(|(_, state)| state.lock().stored as u64)
            .sum()
    }

    /// By vnode: the frames before this place are dead, for there all keys were cleared.
    pub(super) fn cleared(&self) -> Vec<Place> {
        self.vnodes.iter().map(|state| state.lock().cleared).collect()
    }

    /// Says that a vnode's frames are of this era from now on.
    pub(super) fn begin_era(&self, vnode: VnodeId, era: Era) {
        self.state(vnode).era = era;
    }

    /// Says whether this node alone holds `vnode`. A sole replica needs no tombstones and no
    /// history: nobody can come back with what it removed (DESIGN: the floor is its own clock).
    pub fn set_sole(&self, vnode: VnodeId, sole: bool) {
        self.state(vnode).sole = sole;
    }

    /// What counts as now where a clock may have gone back.
    fn moment(&self, now: UnixMs) -> UnixMs {
        now.max(UnixMs(self.promised.load(Ordering::Relaxed)))
    }

    /// Looks at one vnode's keys at moment `now`.
    pub fn read<T>(
        &self,
        vnode: VnodeId,
        now: UnixMs,
        look: impl FnOnce(&VnodeRead<'_>) -> T,
    ) -> T {
        let (missing, now) = (Missing::default(), self.moment(now));
        let locked = self.table_to_read(vnode);
        let visits = self.sweep.has_budget();
        look(&VnodeRead {
            table: locked.table(),
            seed: self.seed,
            seal: &self.seal,
            now,
            visits,
            uses: &self.sweep.uses,
            missing: &missing,
        })
    }

    /// Looks at and changes one vnode's keys at moment `now`.
    pub fn write<T>(
        &self,
        vnode: VnodeId,
        now: UnixMs,
        act: impl FnOnce(&mut VnodeWrite<'_>) -> T,
    ) -> T {
        let (missing, now) = (Missing::default(), self.moment(now));
        let mut locked = self.table_to_write(vnode);
        let mut state = self.state(vnode);
        let done = act(&mut VnodeWrite {
            table: locked.table_mut(),
            vnode: &mut state,
            store: self,
            journal: Journal { store: self, vnode, staged: None },
            visits: self.sweep.has_budget(),
            missing: &missing,
            now,
        });
        self.seen[vnode.index()].store(state.hlc.0, Ordering::Relaxed);
        done
    }

    /// The greatest timestamp that any change that is over has issued or seen. Takes no lock.
    pub fn ceiling(&self) -> Hlc {
        let all = self.seen.iter().map(|hlc| Hlc(hlc.load(Ordering::Relaxed)));
        all.max().unwrap_or_default()
    }

    /// Fetches into the processor's caches what the next commands will touch. The keys of a batch
    /// lie in far-apart lines; asked for one after the other, each costs a trip to memory, asked
    /// for together the trips overlap. Only who `writes` touches a vnode's sums and its tree.
    pub fn approach(&self, keys: &[(VnodeId, u64)], writes: bool) {
        for keys in keys.chunks(FETCHED_AT_ONCE) {
            keys.iter().for_each(|&(vnode, _)| self.map.prefetch(vnode));
            let written = if writes { keys } else { &[] };
            for &(vnode, _) in written {
                let state = ptr::from_ref(&self.vnodes[vnode.index()]);
                (0..size_of::<Mutex<Vnode>>())
                    .step_by(64)
                    .for_each(|at| prefetch(state.wrapping_byte_add(at)));
            }
            // Addresses first: to take a lock waits for what is under way, and then no trips would overlap.
            let (mut places, mut found) = ([[ptr::null(); 4]; FETCHED_AT_ONCE], 0);
            self.each_free(keys, |table, hash| {
                places[found] = table.place_of(hash);
                found += 1;
            });
            let written = if self.is_only() { &[] } else { written };
            let mut buckets = [ptr::null(); FETCHED_AT_ONCE];
            for (bucket, &(vnode, hash)) in buckets.iter_mut().zip(written) {
                if let Some(state) = self.vnodes[vnode.index()].try_lock() {
                    *bucket = ptr::from_ref(state.tree.bucket(hash));
                }
            }
            places[..found].as_flattened().iter().copied().for_each(prefetch);
            let (mut blocks, mut found) = ([ptr::null(); FETCHED_AT_ONCE], 0);
            self.each_free(keys, |table, hash| {
                if let Some(start) = table.start_of(hash) {
                    blocks[found] = start;
                    found += 1;
                }
            });
            blocks[..found].iter().copied().for_each(prefetch_from);
            buckets[..written.len()].iter().copied().for_each(prefetch);
        }
    }

    /// Visits the tables of these keys that nobody holds; neighbours of one vnode share its lock.
    #[inline]
    fn each_free(&self, keys: &[(VnodeId, u64)], mut visit: impl FnMut(TableRef<'_>, u64)) {
        for some in keys.chunk_by(|one, next| one.0 == next.0) {
            if let Some(locked) = self.map.try_read(some[0].0) {
                some.iter().for_each(|&(_, hash)| visit(locked.table(), hash));
            }
        }
    }

    /// Fetches the place of one key, without waiting for it or for who holds its vnode.
    pub fn approach_place(&self, vnode: VnodeId, hash: u64) {
        if let Some(locked) = self.map.try_read(vnode) {
            locked.table().prefetch_place(hash);
        }
    }

    /// Makes the tables large enough for about so many keys.
    pub(super) fn expect_keys(&self, keys: u64) {
        // Beyond the budget, tables may grow as they have to.
        let fitting = match self.sweep.budget() {
            0 => u64::MAX,
            budget => budget as u64 / KEY_SIZE_LEAST,
        };
        let of_vnode = keys.min(fitting) / u64::from(self.main);
        for vnode in (0..self.main).map(VnodeId) {
            self.write(vnode, UnixMs(0), |keys| keys.reserve(of_vnode as usize));
        }
    }

    /// Says that this node's actor wrote in an earlier process, too, and may have handed on and
    /// forgotten some of it.
    pub fn suspect_forgotten(&self) {
        self.for_all(|vnode| vnode.suspect_forgotten());
    }

    /// Makes the tables as small as their keys allow.
    pub(super) fn fit_tables(&self) {
        self.for_all(|vnode| vnode.fit_table());
    }

    fn for_all(&self, act: impl Fn(&mut VnodeWrite<'_>)) {
        for vnode in (0u16..).map(VnodeId).take(self.vnodes.len()) {
            self.write(vnode, UnixMs(0), &act);
        }
    }

    /// Counts of one vnode.
    pub fn counts(&self, vnode: VnodeId) -> VnodeCounts {
        let Vnode { held, live, expiring, cold, stored, .. } = *self.state(vnode);
        VnodeCounts { live, expiring, held, cold, stored }
    }

    /// The keys of one vnode by database; nothing of those that have none, but for the first.
    pub fn databases(&self, vnode: VnodeId) -> SmallVec<[(Database, Keys); 1]> {
        let state = self.state(vnode);
        let mut all = smallvec![(Database::FIRST, state.first())];
        all.extend(state.elsewhere.iter().map(|(&database, &keys)| (database, keys)));
        all
    }

    /// How many keys with a value one vnode has of a database.
    pub fn live_in(&self, vnode: VnodeId, database: Database) -> usize {
        self.state(vnode).live_in(database)
    }

    /// The greatest timestamp this vnode has issued or seen.
    pub fn hlc(&self, vnode: VnodeId) -> Hlc {
        self.state(vnode).hlc
    }

    /// Whether keys of this vnode, or fields of its hashes, may have expired by `now`.
    pub fn ends_due(&self, vnode: VnodeId, now: UnixMs) -> bool {
        let state = self.state(vnode);
        state.ends.is_due(now) || state.ground.is_overdue(now)
    }

    /// Says that the log has been read and begun. Until then nothing is appended for the sake of
    /// cooling. (The first change says the same.)
    pub fn replayed(&self) {
        self.set_replaying(false);
    }

    pub(super) fn set_replaying(&self, replaying: bool) {
        if self.is_replaying() != replaying {
            self.replaying.store(replaying, Ordering::Relaxed);
        }
    }

    fn is_replaying(&self) -> bool {
        self.replaying.load(Ordering::Relaxed)
    }

    /// Says that something is missing in the log that is read.
    pub(in crate::storage) fn note_missing_frames(&self) {
        self.lacks_frames.store(true, Ordering::Relaxed);
    }

    pub(super) fn lacks_frames(&self) -> bool {
        self.lacks_frames.load(Ordering::Relaxed)
    }

    /// Bytes that blocks and tables would take if everything were cold.
    pub(super) fn least(&self) -> usize {
        self.blocks.least.load(Ordering::Relaxed) + self.table_memory()
    }

    fn resize_blocks(&self, old: Footprint, new: Footprint) {
        resize(&self.blocks.taken, old.taken, new.taken);
        resize(&self.blocks.least, old.least, new.least);
    }

    fn resize_tables(&self, old: usize, new: usize) {
        resize(&self.tables, old, new);
    }
}

fn resize(sum: &AtomicUsize, old: usize, new: usize) {
    if new > old {
        sum.fetch_add(new - old, Ordering::Relaxed);
    } else if old > new {
        sum.fetch_sub(old - new, Ordering::Relaxed);
    }
}

/// A vnode's place in the log. Its lock is held, so that the frames' order is the changes'.
#[derive(Clone, Copy)]
pub(super) struct Journal<'a> {
    pub(super) store: &'a Store,
    pub(super) vnode: VnodeId,
    /// Where the frames of a unit wait for its end.
    staged: Option<&'a Staged>,
}

impl<'a> Journal<'a> {
    pub(super) fn log(self) -> Option<&'a Log> {
        self.store.log.as_deref()
    }

    /// Appends a frame whose payload `write` appends; says where it is. Without a log, nowhere.
    pub(super) fn append(self, kind: Kind, write: impl FnOnce(&mut BytesMut)) -> Place {
        self.store.set_replaying(false);
        if let Some(staged) = self.staged {
            return staged.append(self.vnode, kind, write);
        }
        self.log().map_or(Place::default(), |log| log.append(self.vnode, kind, write))
    }

    /// Appends a frame for each of these payloads.
    fn copy_all<'p>(self, kind: Kind, payloads: impl Iterator<Item = &'p [u8]>) {
        self.store.set_replaying(false);
        match self.log() {
            Some(log) if self.staged.is_none() => log.append_each(self.vnode, kind, payloads),
            _ => payloads.for_each(|payload| _ = self.copy(kind, payload)),
        }
    }

    /// Appends a frame with this payload.
    pub(super) fn copy(self, kind: Kind, payload: &[u8]) -> Place {
        if let Some(place) =
            self.staged.and_then(|staged| staged.take_ahead(self.vnode, kind, payload))
        {
            return place;
        }
        self.append(kind, |out| out.extend_from_slice(payload))
    }
}
