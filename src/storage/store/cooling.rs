//! From memory to the log: values that are not wanted now, when memory is short.
//!
//! A hand goes round the buckets of every vnode's table, as in CLOCK (Corbató, 1968). What was
//! looked at since it last came by is spared once; what is new begins as not looked at, so what is
//! wanted once only goes at the first visit (Zhang and others, "SIEVE", 2024).
//!
//! ```text
//! block      plain, located     ─ its frame is written ─>  stub
//!            entry, whole       ─ its frame is written ─>  stub
//!            any other          ─ appended as a State ──>  plain located, entry whole
//!            hardly larger than its stub: stays
//! ```
//!
//! Invariant: nobody waits long for the hand. Under one vnode's lock it looks at
//! [`BUCKETS_AT_ONCE`] buckets and appends [`APPENDED_AT_ONCE`] bytes, and then goes to the next
//! vnode.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use crate::base::hash::HashSeed;
use crate::base::id::VnodeId;
use crate::base::time::UnixMs;
use crate::storage::log::frame::Kind;
use crate::storage::log::place::Place;
use crate::value::entry::Entry;
use crate::value::view::Kind as Type;

use super::block::{Block, ColdEntry, Form};
use super::footprint::Footprint;
use super::uses::Uses;
use super::vnode_read::{fits_frame, record_of};
use super::vnode_write::VnodeWrite;
use super::weight::{Weight, decoded};
use super::{Journal, Store};

/// Buckets that are looked at under one lock: some ten microseconds of a core.
const BUCKETS_AT_ONCE: usize = 64;

/// Bytes after which nothing more is appended under one lock.
const APPENDED_AT_ONCE: usize = 64 << 10;

/// Bytes after which one call appends nothing more: they wait in memory for the next write(2).
const APPENDED_MAX: usize = 1 << 20;

/// Buckets that one call looks at for sure, and at most.
const BUCKETS_MIN: usize = 128;
const BUCKETS_MAX: usize = 32_768;

/// So many times the buckets are looked at that hold what is too much on average: some are spared.
const ROUNDS: usize = 4;

/// Memory is brought below the budget by this part of it, so that not every batch sweeps.
const SLACK_PART: usize = 256;
const SLACK_MAX: usize = 1 << 20;

/// After a sweep that found less than this, memory grows by as much before the next.
const VAIN_MAX: usize = 4 << 10;

/// The part of the budget that values keep even where keys leave less. Among fewer of them the hand
/// would pass by ever more keys to find one.
const HOT_PART: usize = 32;

/// The part of the budget that everything beside blocks and tables is granted.
const BESIDE_PART: usize = 16;

/// The most that is left free for what goes beyond.
const RESERVE_PART: usize = 4;

/// The most that is left free for that and for the growth of tables.
const FREE_PART: usize = 2;

/// What is left free before anybody knows better.
const FIRST_RESERVE_PART: usize = 8;

/// The part of what is too much, or was not used, by which it changes at a time.
const RISE_PART: usize = 4;
const FALL_PART: usize = 64;

/// The memory budget, and where the sweep for it stands.
#[derive(Debug, Default)]
pub(in crate::storage) struct Sweep {
    budget: AtomicUsize,
    /// Whether there ever was one.
    had_budget: AtomicBool,
    /// How much of the budget is left free, because the process takes more than what is counted.
    reserve: AtomicUsize,
    /// How much of it is kept free for the tables' next growth.
    growth: AtomicUsize,
    /// The vnode that comes next.
    next: AtomicUsize,
    /// Up to how much memory another sweep would be in vain, for all that is known.
    vain: AtomicUsize,
    /// The largest value that was spared lately: it is not to go and to come back with each use.
    largest: AtomicUsize,
    pub(super) uses: Uses,
    /// Buckets looked at so far.
    #[cfg(test)]
    pub(in crate::storage) looked: AtomicUsize,
    cooled: AtomicU64,
    pub(super) warmed: AtomicU64,
}

impl Sweep {
    /// What blocks and tables are held to at the moment; 0: nothing.
    fn limit(&self) -> usize {
        let budget = self.budget();
        let free = self.reserve.load(Ordering::Relaxed) + self.growth.load(Ordering::Relaxed);
        budget - free.min(budget / FREE_PART)
    }

    pub(super) fn has_budget(&self) -> bool {
        self.budget() > 0
    }

    /// In bytes; 0: none.
    pub(in crate::storage) fn budget(&self) -> usize {
        self.budget.load(Ordering::Acquire)
    }
}

impl Store {
    /// Sets how many bytes blocks and tables may take; 0: as many as there are.
    pub fn set_budget(&self, bytes: u64) {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        self.sweep.had_budget.fetch_or(bytes > 0, Ordering::Relaxed);
        self.sweep.budget.store(bytes, Ordering::Release);
        self.sweep.reserve.store(bytes / FIRST_RESERVE_PART, Ordering::Relaxed);
        self.sweep.vain.store(0, Ordering::Relaxed);
    }

    /// Whether slots tell eras: a budget takes their bits, for good. Under a vnode's lock it is sure of its keys.
    pub(in crate::storage) fn is_dated(&self) -> bool {
        !self.sweep.had_budget.load(Ordering::Relaxed)
    }

    /// What blocks and tables are held to at the moment, in bytes; 0: nothing.
    #[cfg(test)]
    pub(in crate::storage) fn room_limit(&self) -> usize {
        self.sweep.limit()
    }

    /// Notes how much memory the process really takes, in bytes: to be told every now and then.
    ///
    /// Blocks and tables are counted as the allocator rounds them, but it also keeps pages that are
    /// partly free, and buffers and code take some too. A sixteenth of the budget is granted to all
    /// that; what it takes beyond is left free here, at most a quarter of the budget. It rises fast
    /// and falls slowly, for freed pages go back to the system with a delay.
    pub fn note_resident(&self, resident: u64) {
        let budget = self.sweep.budget();
        let resident = usize::try_from(resident).unwrap_or(usize::MAX);
        let (high, low) = (budget + budget / BESIDE_PART, budget + budget / BESIDE_PART / 2);
        let reserve = self.sweep.reserve.load(Ordering::Relaxed);
        let next = if resident > high {
            reserve + (resident - high) / RISE_PART
        } else if self.used() + budget / BESIDE_PART < self.sweep.limit() {
            // There is room anyway: what it would be when there is none cannot be told yet.
            reserve
        } else {
            reserve.saturating_sub(low.saturating_sub(resident) / FALL_PART)
        };
        self.sweep.reserve.store(next.min(budget / RESERVE_PART), Ordering::Relaxed);
    }

    /// Looks how soon tables will grow, and frees the room for it ahead: to be told every now and
    /// then.
    ///
    /// A table grows by a step at once, and since keys are spread evenly all tables do at about the same
    /// time. Values that give way only then leave pages that are partly free, which the system
    /// does not get back. So a table counts as if it grew key by key.
    pub fn note_growth(&self, now: UnixMs) {
        self.sweep.uses.fade(now);
        // What was in use, or not written yet, may be neither any more.
        self.sweep.vain.store(0, Ordering::Relaxed);
        self.sweep.largest.store(0, Ordering::Relaxed);
        let vnodes = (0..self.vnodes.len() as u16).map(VnodeId);
        let growth = vnodes
            .map(|vnode| self.read(vnode, now, |keys| keys.table.growth(vnode.index())))
            .sum();
        self.sweep.growth.store(growth, Ordering::Relaxed);
    }

    /// What the sweep leaves in memory at least: what cannot cool, and a few values.
    fn floor(&self) -> usize {
        let budget = self.sweep.budget();
        if self.log().is_some() { self.least() + budget / HOT_PART } else { self.used() }
    }

    /// Whether memory is over its budget, and no sweep will change that.
    pub fn is_full(&self) -> bool {
        let budget = self.sweep.budget();
        budget > 0 && self.used() > budget && self.floor() > budget
    }

    /// Whether memory may grow: it is within its budget, or something leaves it for what comes.
    pub fn has_room(&self, now: UnixMs) -> bool {
        let limit = self.sweep.limit();
        if limit == 0 || self.used() <= limit {
            return true;
        }
        self.make_room(now);
        !self.is_full()
    }

    /// Cools a little if memory is over its budget, the more the further it is: to be called after
    /// whatever made memory grow. What it costs follows what it finds, however many keys there are.
    pub fn make_room(&self, now: UnixMs) {
        let (limit, used) = (self.sweep.limit(), self.used());
        if limit == 0 || used <= limit.max(self.sweep.vain.load(Ordering::Relaxed)) {
            return;
        }
        let (target, slack) = self.target();
        if used <= target + slack {
            return;
        }
        let refused = self.log().is_none_or(|log| log.refusal().is_some());
        let appends = !refused && !self.is_replaying();
        let (excess, each) = (used - target, self.coolable_in_bucket());
        let mut looks = (BUCKETS_MIN + ROUNDS * excess / each).min(BUCKETS_MAX);
        let (vnodes, mut idle) = (self.vnodes.len(), 0);
        let (mut appended, mut found, mut steps) = (0, 0, 0);
        while self.used() > target && idle < vnodes && looks > 0 && appended < APPENDED_MAX {
            let next = self.sweep.next.fetch_add(1, Ordering::Relaxed) % vnodes;
            let passed = steps / vnodes * BUCKETS_AT_ONCE;
            steps += 1;
            if self.map.try_write(VnodeId(next as u16)).is_none_or(|held| held.table().len() == 0) {
                // A script may hold it for long, or it is only room for a side ring.
                idle += 1;
                continue;
            }
            let swept = self.write(VnodeId(next as u16), now, |keys| {
                keys.sweep(looks.min(BUCKETS_AT_ONCE), passed, appends)
            });
            #[cfg(test)]
            self.sweep.looked.fetch_add(swept.looked, Ordering::Relaxed);
            looks = looks.saturating_sub(swept.looked);
            appended += swept.appended;
            found += swept.found;
            idle = if swept.idle { idle + 1 } else { 0 };
        }
        let step = slack.min(VAIN_MAX);
        let vain = if self.used() > target && found < step { self.used() + step } else { 0 };
        self.sweep.vain.store(vain, Ordering::Relaxed);
    }

    /// What a sweep brings memory down to, and by how much it must be more for one to begin.
    fn target(&self) -> (usize, usize) {
        let budget = self.sweep.budget();
        let slack = (budget / SLACK_PART).min(SLACK_MAX);
        let least = self.floor() + self.sweep.largest.load(Ordering::Relaxed);
        (self.sweep.limit().saturating_sub(slack).max(least), slack)
    }

    /// Whether the value of `key` has room in memory beside all keys. Each change of one that has not
    /// would bring all of it back and send it away again.
    pub fn can_hold(&self, vnode: VnodeId, key: &[u8], now: UnixMs) -> bool {
        let limit = self.sweep.limit();
        if limit == 0 || self.used() <= limit && self.cooled() == 0 {
            return true;
        }
        let hash = self.seed().key(key);
        let size = self.read(vnode, now, |keys| keys.find(hash, key).map_or(0, size_of_value));
        self.least() + size <= self.sweep.budget().max(self.floor())
    }

    /// Bytes that would leave memory with what is in one bucket, on average.
    fn coolable_in_bucket(&self) -> usize {
        let buckets = self.table_memory() / size_of::<Block>();
        (self.used().saturating_sub(self.least()) / buckets.max(1)).max(1)
    }

    /// Values that left memory so far.
    pub fn cooled(&self) -> u64 {
        self.sweep.cooled.load(Ordering::Relaxed)
    }

    /// Values that came back so far.
    pub fn warmed(&self) -> u64 {
        self.sweep.warmed.load(Ordering::Relaxed)
    }
}

/// Bytes of a block's value as it is stored: the same whether it is hot or cold.
fn size_of_value(block: &Block) -> usize {
    match block.form() {
        Form::Plain(plain) => plain.value.bytes.len(),
        Form::Entry(bytes) => bytes.len(),
        Form::Large(entry) => entry.size(),
        Form::ColdPlain(stub) => stub.len,
        Form::ColdEntry(stub) => stub.len,
    }
}

/// What came of one step of the hand.
struct Swept {
    /// Buckets looked at.
    looked: usize,
    /// Bytes of the blocks that were appended.
    appended: usize,
    /// Bytes of those that cooled, or may do so when the hand comes again.
    found: usize,
    /// Whether there is nothing to be done in the whole vnode.
    idle: bool,
}

/// What the hand does with a block.
enum Verdict {
    /// There is nothing to gain.
    Stays,
    /// It was wanted: next time.
    Spared,
    /// It cannot be read back yet.
    Unwritten,
    /// Its newest frame is not a State that we know the place of.
    Append,
    /// Its value is in the log at this place.
    Cool(Place),
}

/// `size` is the footprint of `block`, which is hot.
fn verdict(block: &mut Block, size: Footprint, journal: Journal<'_>) -> Verdict {
    let visited = block.take_visited();
    if size.least >= size.taken {
        return Verdict::Stays;
    }
    if visited {
        return Verdict::Spared;
    }
    let Some(log) = journal.log() else { return Verdict::Stays };
    if ends_in_parts(block) {
        return Verdict::Stays;
    }
    match block.place() {
        Some(place) if block.is_whole() && log.is_written(journal.vnode, place) => {
            Verdict::Cool(place)
        }
        Some(_) if block.is_whole() => Verdict::Unwritten,
        _ if !fits_frame(block) => Verdict::Stays,
        _ => Verdict::Append,
    }
}

impl VnodeWrite<'_> {
    /// Moves the hand on by `looks` buckets, or fewer if there is nothing to be done. No bucket comes
    /// twice in one call of [`Store::make_room`], which has `passed` so many here: what was brought
    /// back a moment ago is still to be looked at.
    fn sweep(&mut self, looks: usize, passed: usize, appends: bool) -> Swept {
        let (seed, journal, store) = (self.seed(), self.journal, self.store);
        let buckets = self.table.buckets();
        let looks = looks.min(buckets.saturating_sub(passed));
        let (mut looked, mut appended, mut found) = (0, 0, 0);
        while looked < looks && appended < APPENDED_AT_ONCE && self.vnode.idle < buckets {
            looked += 1;
            self.vnode.idle += 1;
            let at = self.vnode.hand % buckets;
            self.vnode.hand = at + 1;
            // Cold ones are told by the slot, without a look at the block.
            let hot = self.table.block_at(at).filter(|block| !block.is_cold());
            let Some(block) = hot else { continue };
            let before = block.footprint();
            match verdict(block, before, journal) {
                Verdict::Stays => continue,
                Verdict::Append if !appends => continue,
                Verdict::Spared => {
                    let size = before.taken - before.least;
                    store.sweep.largest.fetch_max(size, Ordering::Relaxed);
                    found += before.taken;
                }
                Verdict::Unwritten => {}
                Verdict::Append => {
                    append(block, journal);
                    appended += before.taken;
                    found += before.taken;
                }
                Verdict::Cool(place) => {
                    let stub = cooled(seed, block, place);
                    if let Form::Large(entry) = block.form() {
                        let hash = seed.key(block.key());
                        let old = Weight::of_large(seed, hash, block.key(), entry, block).stored;
                        self.vnode.resize_stored(old, Weight::of(seed, hash, &stub).stored);
                    }
                    *block = stub;
                    self.vnode.turn(true);
                    store.sweep.cooled.fetch_add(1, Ordering::Relaxed);
                    found += before.taken;
                }
            }
            let after = block.footprint();
            self.resize_blocks(before, after);
            self.vnode.idle = 0;
        }
        Swept { looked, appended, found, idle: looks == 0 || self.vnode.idle >= buckets }
    }
}

/// Whether a part of a hot block may end without the rest: a cold one could not tell what is left then.
pub(super) fn ends_in_parts(block: &Block) -> bool {
    match block.form() {
        Form::Entry(bytes) => decoded(bytes).ends_in_parts(),
        Form::Large(entry) => entry.ends_in_parts(),
        Form::Plain(_) | Form::ColdPlain(_) | Form::ColdEntry(_) => false,
    }
}

/// Appends a State of a hot block, and keeps its place with it.
fn append(block: &mut Block, journal: Journal<'_>) {
    let place = journal.append(Kind::State, |out| {
        record_of(block, out);
    });
    match block.form() {
        Form::Plain(plain) if !block.is_located() => {
            *block = Block::plain(block.hash_of_tag(), block.key(), &plain, Some(place));
        }
        _ => block.settle(place),
    }
}

/// The stub of a hot block whose State is at `place`.
fn cooled(seed: HashSeed, block: &Block, place: Place) -> Block {
    let (key, tag) = (block.key(), block.hash_of_tag());
    match block.form() {
        Form::Plain(plain) => Block::cold_plain(tag, key, &plain, plain.value.bytes.len(), place),
        Form::Entry(bytes) => {
            let stub = cold_entry(seed, seed.key(key), &decoded(bytes), bytes.len());
            Block::cold_entry(tag, key, &stub, place)
        }
        Form::Large(entry) => {
            let mut encoded = Vec::new();
            entry.encode(&mut encoded);
            let stub = cold_entry(seed, seed.key(key), entry, encoded.len());
            Block::cold_entry(tag, key, &stub, place)
        }
        Form::ColdPlain(_) | Form::ColdEntry(_) => unreachable!("a cold block stays"),
    }
}

/// What stays in memory of an entry that is encoded in `len` bytes.
fn cold_entry(seed: HashSeed, hash: u64, entry: &Entry, len: usize) -> ColdEntry {
    // At the epoch nothing has expired yet.
    let visible = entry.visible(UnixMs(0));
    let string = visible.filter(|(kind, _)| *kind == Type::String).and(entry.view(UnixMs(0)));
    let raw_len = match string.and_then(|view| view.string_len().ok()) {
        Some(len) => len as u32,
        None => ColdEntry::seconds_of(entry.first_field_end()),
    };
    ColdEntry {
        digest: entry.digest(seed, hash),
        state_digest: entry.state_digest(seed, hash),
        hlc_max: entry.hlc_max(),
        kind: visible.map_or(Type::String, |(kind, _)| kind),
        shown: visible.is_some(),
        alive: entry.is_live(),
        raw_len,
        expire_at: visible.and_then(|(_, expire_at)| expire_at),
        len,
    }
}
