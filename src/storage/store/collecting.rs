//! Collecting what has expired: keys, and fields of hashes. A hash goes with its last field.
//!
//! Invariant: whoever takes a key from the list of [ends](super::ends) puts it back as long as something
//! of the key ends.

use std::iter;

use bytes::BytesMut;
use smallvec::SmallVec;

use crate::base::id::{Actor, VnodeId};
use crate::base::time::{Hlc, UnixMs};
use crate::value::change::{Change, Edit, Seen};
use crate::value::view::Kind;
use crate::version::context::Context;

use super::Vnode;
use super::block::{Block, ColdEntry, Form};
use super::cooling::ends_in_parts;
use super::floor::{SLICE_MS, whole_end};
use super::table::FETCHED_AT_ONCE;
use super::vnode_read::{first_end_of, is_alive, last_written};
use super::vnode_write::VnodeWrite;
use super::weight::decoded;

/// Keys looked at under one lock.
const LOOKS_MAX: usize = 1_024;

/// Names of fields that one write removes, in bytes: some hundreds of them, and less than a millisecond.
const NAMES_SIZE_MAX: usize = 16 << 10;

/// What became of a key of which something has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Collected {
    /// Fields were removed, or what had ended beside others; those stay.
    Fields,
    /// The key is gone.
    Key,
    /// Nothing was done: nothing of it has ended any more, or it must be warm for that.
    Nothing,
}

impl ColdEntry {
    /// The end of a field in seconds from 1 on, rounded down: 0 is none.
    pub(super) fn seconds_of(field_end: Option<UnixMs>) -> u32 {
        field_end.map_or(0, |at| u32::try_from(at.0 / 1_000 + 1).unwrap_or(u32::MAX))
    }

    /// When the first field of a hash expires, or up to a second earlier.
    pub(super) fn field_end(&self) -> Option<UnixMs> {
        let expires = self.kind == Kind::Hash && self.raw_len > 0;
        expires.then(|| UnixMs(u64::from(self.raw_len - 1) * 1_000))
    }
}

/// Whether something of a block has ended beside what has not.
fn has_ended_in_part(block: &Block, now: UnixMs) -> bool {
    match block.form() {
        Form::Large(entry) => entry.has_ended_in_part(now),
        Form::Entry(bytes) => decoded(bytes).has_ended_in_part(now),
        Form::Plain(_) | Form::ColdPlain(_) | Form::ColdEntry(_) => false,
    }
}

impl VnodeWrite<'_> {
    /// Deletes `key` if it has expired and still holds a value; appends the delete's record. A cold
    /// key whose delete needs the value is noted as missing and stays for now.
    pub fn collect(&mut self, key: &[u8], actor: Actor, out: &mut BytesMut) -> bool {
        let reading = self.read();
        let Some(block) = reading.find(self.seed().key(key), key) else { return false };
        if !is_alive(&block.form()) || reading.view_of(block).is_some() {
            return false;
        }
        if self.lacks(key, &Change::Delete) {
            self.missing.note(key);
            return false;
        }
        self.apply(key, &Change::Delete, actor, out).is_ok()
    }

    /// Takes keys of which something has ended from the list, at most `most` of those that were to be
    /// looked at by `due`, and leaves those to the floor that may go by it. Each is to be [collected](Self::collect_ended) or [put off](Self::put_off).
    pub fn take_ended(&mut self, due: UnixMs, most: usize) -> Vec<Vec<u8>> {
        // The next floor comes later than that, so nobody need look at them again before.
        self.take_ending(due, most, SLICE_MS, |_, _| ())
    }

    /// The same; `see` is told of each key that has ended as a whole, and when. It may come again.
    pub fn take_ended_seen(
        &mut self,
        due: UnixMs,
        most: usize,
        see: impl FnMut(&[u8], UnixMs),
    ) -> Vec<Vec<u8>> {
        self.take_ending(due, most, 0, see)
    }

    /// The same; what ends as a whole in `ahead` milliseconds is left to the floor, too.
    fn take_ending(
        &mut self,
        due: UnixMs,
        most: usize,
        ahead: u64,
        mut see: impl FnMut(&[u8], UnixMs),
    ) -> Vec<Vec<u8>> {
        let mut ended = Vec::new();
        for _ in 0..LOOKS_MAX / FETCHED_AT_ONCE {
            let Vnode { ends, ground, .. } = &mut *self.vnode;
            let take = || ends.take(due).or_else(|| ground.take_overdue(due));
            let room = FETCHED_AT_ONCE.min(most - ended.len());
            let hashes: SmallVec<[u64; FETCHED_AT_ONCE]> = iter::from_fn(take).take(room).collect();
            if hashes.is_empty() {
                break;
            }
            self.table.prefetch_blocks(&hashes);
            ended.extend(hashes.iter().filter_map(|&hash| self.look_at_end(hash, ahead, &mut see)));
        }
        ended
    }

    /// Leaves a key to the floor, or has it looked at again when something of it ends. One of which something has
    /// ended that no floor takes is the answer.
    fn look_at_end(
        &mut self,
        hash: u64,
        ahead: u64,
        see: &mut impl FnMut(&[u8], UnixMs),
    ) -> Option<Vec<u8>> {
        let (seed, now) = (self.seed(), self.now);
        let (block, _) = self.table.get(hash, |(block, _)| block.is_of(seed, hash))?;
        let at = first_end_of(block)?;
        // One that ended before it was written ends with that write, by whatever clock.
        let by = UnixMs(now.0 + ahead).max(UnixMs(last_written(block).ms().0 + 1));
        let whole = whole_end(block).filter(|end| *end <= by);
        if let Some(end) = whole.filter(|_| at <= now) {
            see(block.key(), end);
        }
        if self.waits_for_floor(whole) {
            self.leave_to_floor(hash, whole);
            return None;
        }
        if at > now {
            self.vnode.ends.add(hash, at, now);
            return None;
        }
        let key = block.key().to_vec();
        // Who hears of the key from now on drops that part, so who holds it must not keep it.
        let is_part = ends_in_parts(block) && Hlc::at(at) <= self.vnode.ground.floor;
        if !is_part || !self.settle(hash, &key) {
            return Some(key);
        }
        if let Some(at) = self.find(hash, &key).and_then(first_end_of) {
            self.vnode.ends.add(hash, at, now);
        }
        None
    }

    /// The vnode whose keys these are.
    pub fn vnode_id(&self) -> VnodeId {
        self.journal.vnode
    }

    /// When `key` has ended as a whole, if its bytes are still there.
    pub fn ended_at(&self, key: &[u8]) -> Option<UnixMs> {
        let block = self.find(self.seed().key(key), key)?;
        whole_end(block).filter(|end| *end <= self.now && is_alive(&block.form()))
    }

    /// Has a key that was taken from the list looked at again later.
    pub fn put_off(&mut self, key: &[u8], until: UnixMs) {
        self.vnode.ends.add(self.seed().key(key), until, self.now);
    }

    /// Whether `key` must be warm to be collected. What has ended as a whole is seldom read for that.
    pub fn lacks_to_collect(&self, key: &[u8]) -> bool {
        let found = self.find(self.seed().key(key), key).filter(|block| block.is_cold());
        found.is_some_and(|block| {
            self.read().view_of(block).is_some() || self.lacks(key, &Change::Delete)
        })
    }

    /// Removes `key` if it has expired, or else fields of it that have, as many as one write should, and
    /// appends the record. What is left is looked at in its time; what must be warm for that, or cannot be
    /// done now, `again`.
    pub fn collect_ended(
        &mut self,
        key: &[u8],
        again: UnixMs,
        actor: Actor,
        out: &mut BytesMut,
    ) -> Collected {
        let hash = self.seed().key(key);
        let Some(block) = self.find(hash, key) else { return Collected::Nothing };
        let collected = if self.read().view_of(block).is_some() {
            let names = match block.form() {
                Form::Large(entry) => entry.expired_fields(self.now, NAMES_SIZE_MAX),
                Form::Entry(bytes) => decoded(bytes).expired_fields(self.now, NAMES_SIZE_MAX),
                Form::Plain(_) | Form::ColdPlain(_) | Form::ColdEntry(_) => Vec::new(),
            };
            let change = if !names.is_empty() {
                Some(Change::edit(Kind::Hash, names.into_iter().map(Edit::remove)))
            } else {
                // Who has seen nothing removes nothing but what has ended beside what lives.
                let seen = || Seen { context: Context::new(), put: None };
                has_ended_in_part(block, self.now).then(|| Change::Seen(Box::new(seen())))
            };
            match change.map(|change| self.apply(key, &change, actor, out)) {
                Some(Ok(_)) => Collected::Fields,
                Some(Err(_)) | None => Collected::Nothing,
            }
        } else {
            let is_gone = self.collect(key, actor, out);
            if is_gone { Collected::Key } else { Collected::Nothing }
        };
        if let Some(at) = self.find(hash, key).and_then(first_end_of) {
            let is_stuck = collected == Collected::Nothing && at <= self.now;
            let at = if is_stuck { again } else { at };
            self.vnode.ends.add(hash, at, self.now);
        }
        collected
    }
}
