//! The floor of a vnode, under which nothing is remembered of what is gone.
//!
//! Every write up to the floor is known to every replica ([`crate::anti_entropy::floors`] says when that is
//! so). What lies there and is not held is dead, so no removal need be remembered:
//!
//! ```text
//!                    floor
//!   ───────────────────┼──────────────────────► time
//!   DEL k1: forgotten  │  DEL k2: kept          nothing is logged for what is forgotten: a start finds the
//!   a late value: dead │  a late value: joined  removal and the floor, and forgets it again
//! ```
//!
//! What is gone waits in lists by when it went, so forgetting costs by what is forgotten.
//!
//! **What has ended** is a delete that everybody knows of, for the end is a part of the key. So each replica drops it
//! alone when the floor has passed the end, without a record or a message. Before a node promises a floor it has told
//! all that it wrote; afterwards it takes no ended key for a living one, whatever its clock says.
//!
//! Invariants: the log has a floor behind all that it vouches for, and before anything is dropped by it. So the
//! floor of a torn log or an older copy holds of what is there; only damage takes it away. Segments go from the
//! oldest on, so a value is never left there without its removal.

use std::collections::BTreeMap;
use std::iter;
use std::sync::atomic::Ordering;

use smallvec::SmallVec;

use crate::base::id::VnodeId;
use crate::base::time::{Hlc, UnixMs};
use crate::base::wire::WireError;
use crate::ring::database::cleared_by;
use crate::storage::log::Log;
use crate::storage::log::frame::Kind;
use crate::storage::log::place::Place;
use crate::value::ended;
use crate::value::plain::Plain;

use super::Store;
use super::block::{Block, Form};
use super::table::FETCHED_AT_ONCE;
use super::vnode_read::{first_end_of, last_written};
use super::vnode_write::{Told, VnodeWrite};
use super::weight::decoded;

/// What is gone is listed by slices of time, so many milliseconds wide. Floors are at their edges.
pub const SLICE_MS: u64 = if cfg!(test) { 16 } else { 1_024 };

/// How long an ended key waits for the floor. Then its coordinator deletes it: somebody may be away.
const PATIENCE_MS: u64 = 10_000;

/// Keys that are looked at under one lock.
pub const LOOKS_MAX: usize = 512;

/// A vnode's floor, and what waits for it to rise.
#[derive(Debug, Default)]
pub(super) struct Ground {
    pub(super) floor: Hlc,
    /// The floor that the log has, and where.
    logged: Hlc,
    place: Place,
    /// Hashes of keys of which a floor leaves less, by the slice of time of their last write, or an earlier one.
    gone: BTreeMap<u64, Vec<u64>>,
    /// Hashes of keys that have ended as a whole, by the slice of time of their ends.
    ended: BTreeMap<u64, Vec<u64>>,
}

/// Takes a hash from the first slice, if that is before `top`.
fn take_before(slices: &mut BTreeMap<u64, Vec<u64>>, top: u64) -> Option<u64> {
    let mut first = slices.first_entry().filter(|first| *first.key() < top)?;
    let hash = first.get_mut().pop();
    if first.get().is_empty() {
        first.remove();
    }
    hash
}

/// When all that a block holds ends at once: see [`Entry::whole_end`](crate::value::entry::Entry::whole_end).
pub(super) fn whole_end(block: &Block) -> Option<UnixMs> {
    let of_plain =
        |plain: &Plain<'_>| ended::whole_end(plain.expire_at?, plain.dot.hlc, plain.dot.hlc);
    match block.form() {
        Form::Plain(plain) => of_plain(&plain),
        Form::ColdPlain(stub) => of_plain(&stub.plain),
        Form::Entry(bytes) => decoded(bytes).whole_end(),
        Form::Large(entry) => entry.whole_end(),
        Form::ColdEntry(_) => None,
    }
}

/// Whether several writes say when a key ends: some may have ended beside the others.
fn has_ends(block: &Block) -> bool {
    match block.form() {
        Form::Entry(bytes) => decoded(bytes).meta().len() > 1,
        Form::Large(entry) => entry.meta().len() > 1,
        Form::Plain(_) | Form::ColdPlain(_) | Form::ColdEntry(_) => false,
    }
}

impl Ground {
    /// Notes that a floor will leave less of a key; the vnode has written up to `hlc`.
    pub(super) fn note(&mut self, hash: u64, hlc: Hlc) {
        let slice = self.gone.entry(hlc.ms().0 / SLICE_MS).or_default();
        if slice.last() != Some(&hash) {
            slice.push(hash);
        }
    }

    /// Takes a key that may have been written last under the floor.
    fn take(&mut self) -> Option<u64> {
        take_before(&mut self.gone, self.floor.ms().0 / SLICE_MS)
    }

    fn take_ended(&mut self) -> Option<u64> {
        take_before(&mut self.ended, self.floor.ms().0 / SLICE_MS)
    }

    /// Takes a key that has waited too long for the floor.
    pub(super) fn take_overdue(&mut self, now: UnixMs) -> Option<u64> {
        take_before(&mut self.ended, now.0.saturating_sub(PATIENCE_MS) / SLICE_MS)
    }

    /// Whether there is such a key.
    pub(super) fn is_overdue(&self, now: UnixMs) -> bool {
        let first = self.ended.first_key_value();
        first.is_some_and(|(&slice, _)| slice < now.0.saturating_sub(PATIENCE_MS) / SLICE_MS)
    }

    /// Since when anything waits for the floor.
    fn waits_since(&self) -> Option<UnixMs> {
        let firsts = [self.gone.first_key_value(), self.ended.first_key_value()];
        firsts.into_iter().flatten().map(|(slice, _)| UnixMs(slice * SLICE_MS)).min()
    }

    /// What is left when all keys are.
    pub(super) fn cleared(&self) -> Ground {
        let Ground { floor, logged, place, .. } = *self;
        Ground { floor, logged, place, ..Ground::default() }
    }
}

impl VnodeWrite<'_> {
    /// Raises the floor, if it is lower. What is under it is [forgotten](Self::forget_gone) by and by.
    pub fn raise_floor(&mut self, floor: Hlc) {
        let ground = &mut self.vnode.ground;
        ground.floor = ground.floor.max(floor);
        self.vnode.hlc = self.vnode.hlc.max(floor);
    }

    /// The same where this node has been told again all that somebody holds who stands on that floor. The log says so
    /// at once: of what was removed up to there nothing else tells here.
    pub fn regain_floor(&mut self, floor: Hlc) {
        self.raise_floor(floor);
        if self.vnode.ground.logged < floor {
            self.log_floor();
        }
    }

    /// The same of a vnode that is held for others: it has no floor. What comes of it is kept until they have
    /// it, for here it may be the only copy of what it builds on.
    pub fn pass_floor(&mut self, floor: Hlc) {
        let ground = &mut self.vnode.ground;
        ground.gone = ground.gone.split_off(&(floor.ms().0 / SLICE_MS));
    }

    /// Whether a key that ends as a `whole` goes by the floor, which is still to be expected.
    pub(super) fn waits_for_floor(&self, whole: Option<UnixMs>) -> bool {
        let is_early = |end: UnixMs| end.0.saturating_add(PATIENCE_MS) > self.now.0;
        !self.vnode.sole && whole.is_some_and(is_early)
    }

    /// Leaves such a key to the floor. If that does not come, it is [taken](Self::take_ended) again.
    pub(super) fn leave_to_floor(&mut self, hash: u64, whole: Option<UnixMs>) {
        let Some(end) = whole else { return };
        self.vnode.ground.ended.entry(end.0 / SLICE_MS).or_default().push(hash);
    }

    /// Makes the keys due again that were left to the floor and may end after `since`.
    pub fn recall_ended(&mut self, since: UnixMs) {
        let recalled = self.vnode.ground.ended.split_off(&(since.0 / SLICE_MS));
        for hash in recalled.into_values().flatten() {
            self.vnode.ends.add(hash, UnixMs(0), self.now);
        }
    }

    /// Drops keys that had ended by the floor, and looks at [`LOOKS_MAX`] at most; how many were dropped, and
    /// whether there may be more.
    pub fn drop_ended(&mut self) -> (usize, bool) {
        let mut dropped = 0;
        for _ in 0..LOOKS_MAX / FETCHED_AT_ONCE {
            let hashes = self.fetch_some(Ground::take_ended);
            if hashes.is_empty() {
                return (dropped, false);
            }
            dropped += hashes.iter().filter(|&&hash| self.drop_if_ended(hash)).count();
        }
        (dropped, true)
    }

    fn drop_if_ended(&mut self, hash: u64) -> bool {
        let (seed, floor) = (self.seed(), self.vnode.ground.floor);
        let is_it = |(block, _): &(Block, _)| block.is_of(seed, hash);
        let Some((block, _)) = self.table.get(hash, is_it) else { return false };
        let (whole, key) = (whole_end(block), block.key().to_vec());
        if whole.is_some_and(|end| Hlc::at(end) <= floor) {
            self.drop_under_floor(hash, &key);
            return true;
        }
        // Something was written beside it or since, and may end, too.
        if has_ends(block) {
            self.settle(hash, &key);
        }
        if let Some(at) = self.find(hash, &key).and_then(first_end_of) {
            self.vnode.ends.add(hash, at, self.now);
        }
        false
    }

    /// Forgets what the floor leaves nothing of, and looks at [`LOOKS_MAX`] keys at most; how many were
    /// forgotten, and whether there may be more.
    pub fn forget_gone(&mut self) -> (usize, bool) {
        let mut forgotten = 0;
        for _ in 0..LOOKS_MAX / FETCHED_AT_ONCE {
            let hashes = self.fetch_some(Ground::take);
            if hashes.is_empty() {
                self.give_back_table();
                return (forgotten, false);
            }
            forgotten += hashes.iter().filter(|&&hash| self.forget_if_gone(hash)).count();
        }
        (forgotten, true)
    }

    fn forget_if_gone(&mut self, hash: u64) -> bool {
        let (seed, floor) = (self.seed(), self.vnode.ground.floor);
        let is_it = |(block, _): &(Block, _)| block.is_of(seed, hash);
        let Some((block, _)) = self.table.get(hash, is_it) else { return false };
        let (last, key) = (last_written(block), block.key().to_vec());
        let is_gone = match block.form() {
            _ if cleared_by(&key).is_some() => true,
            Form::Plain(_) | Form::ColdPlain(_) => return false,
            Form::ColdEntry(stub) if stub.alive => return false,
            Form::ColdEntry(_) => true,
            Form::Entry(bytes) => decoded(bytes).holds_nothing(),
            Form::Large(_) => false,
        };
        if is_gone && last <= floor {
            self.drop_under_floor(hash, &key);
            return true;
        }
        if last <= floor || has_ends(block) {
            self.settle(hash, &key);
        }
        if last > floor {
            self.vnode.ground.note(hash, last);
        }
        false
    }

    /// Takes some keys that wait for the floor, and fetches their blocks together.
    fn fetch_some(
        &mut self,
        take: fn(&mut Ground) -> Option<u64>,
    ) -> SmallVec<[u64; FETCHED_AT_ONCE]> {
        let waiting = iter::from_fn(|| take(&mut self.vnode.ground));
        let hashes: SmallVec<_> = waiting.take(FETCHED_AT_ONCE).collect();
        self.table.prefetch_blocks(&hashes);
        hashes
    }

    /// Drops a key of which the floor leaves nothing. That it has risen so far is in the log before.
    fn drop_under_floor(&mut self, hash: u64, key: &[u8]) {
        if self.vnode.ground.logged < self.vnode.ground.floor {
            self.log_floor();
        }
        self.remove(hash, key);
    }

    /// Keeps what the floor leaves of an entry; whether that is less.
    pub(super) fn settle(&mut self, hash: u64, key: &[u8]) -> bool {
        let (seed, floor) = (self.seed(), self.vnode.ground.floor);
        let base = self.find(hash, key).map(|block| block.place().unwrap_or_default());
        let mut entry = self.take_entry(hash, key);
        let changes = entry.drop_ended(floor) | (!entry.is_large() && entry.forget_under(floor));
        if !changes {
            self.put_back(hash, key, entry);
            return false;
        }
        if entry.is_large() && !entry.keeps_digest() {
            entry.keep_digest(seed, hash);
        }
        self.log_merged(hash, key, entry, base, Told::Nothing);
        true
    }

    fn log_floor(&mut self) {
        let floor = self.vnode.ground.floor;
        let place = self.journal.copy(Kind::Floor, &floor.0.to_le_bytes());
        (self.vnode.ground.logged, self.vnode.ground.place) = (floor, place);
    }

    fn move_floor(&mut self, last: u32) {
        let Ground { logged, place, .. } = self.vnode.ground;
        if logged > Hlc::ZERO && place.segment <= last {
            self.log_floor();
        }
    }

    /// Does what a Floor frame at `place` says.
    pub(in crate::storage) fn replay_floor(
        &mut self,
        place: Place,
        payload: &[u8],
    ) -> Result<(), WireError> {
        let floor = payload.try_into().map_err(|_| WireError::Malformed("floor"))?;
        let floor = Hlc(u64::from_le_bytes(floor));
        self.vnode.ground.floor = floor;
        self.vnode.hlc = self.vnode.hlc.max(floor);
        (self.vnode.ground.logged, self.vnode.ground.place) = (floor, place);
        Ok(())
    }

    /// Something may be lost of what the floor vouched for.
    fn lose_floor(&mut self) {
        self.vnode.ground.floor = Hlc::ZERO;
        if self.vnode.ground.logged > Hlc::ZERO {
            self.log_floor();
        }
    }
}

impl Store {
    /// Says the floors of a lane's vnodes again that are said up to segment `last`, before that goes.
    pub(in crate::storage) fn move_floors(&self, log: &Log, lane: usize, last: u32) {
        for vnode in log.vnodes_of(lane) {
            self.write(vnode, UnixMs(0), |keys| keys.move_floor(last));
        }
    }

    /// From now on nothing is written up to `to` here, and nothing that ends by then is taken for alive.
    pub fn write_above(&self, to: Hlc) {
        self.promised.fetch_max(to.ms().0, Ordering::Relaxed);
        for state in &self.vnodes {
            let mut state = state.lock();
            state.hlc = state.hlc.max(to);
        }
    }

    /// The floor of a vnode; zero: it has none.
    pub fn floor_of(&self, vnode: VnodeId) -> Hlc {
        self.state(vnode).ground.floor
    }

    /// Something may be lost of a vnode: it begins without a floor.
    pub fn lose_floor(&self, vnode: VnodeId) {
        self.write(vnode, UnixMs(0), |keys| keys.lose_floor());
    }

    /// How many keys of a vnode wait for its floor, about: one that was deleted again and again counts more
    /// than once.
    pub fn remembered(&self, vnode: VnodeId) -> usize {
        let state = self.state(vnode);
        let Ground { gone, ended, .. } = &state.ground;
        gone.values().chain(ended.values()).map(Vec::len).sum()
    }

    /// Since when removals and ended keys wait for a vnode's floor; `None`: there are none.
    pub fn gone_since(&self, vnode: VnodeId) -> Option<UnixMs> {
        self.state(vnode).ground.waits_since()
    }
}
