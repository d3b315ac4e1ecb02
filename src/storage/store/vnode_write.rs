//! Changes of one vnode, whose lock is held.
//!
//! ```text
//!               in memory          in the log                          to the other replicas
//! apply  put    plain              State                               the same bytes
//!        rest   entry              State, or Join if that is shorter   whole or fragment
//! merge         plain or entry     State, or Join of what came         nothing
//! sole replica: a delete leaves nothing, in the log a Gone; plain strings go to nobody
//! forget        nothing          Gone                              nothing
//! ```
//!
//! A frame is a Join only where a State stands before it, so that what is in the log of a key can
//! be told from any State of it on. Encoded is once: what goes to replicas is copied to the log.

use bytes::BytesMut;
use smallvec::SmallVec;

use crate::base::hash::{Digest, HashSeed};
use crate::base::id::Actor;
use crate::base::time::{Dot, Hlc, UnixMs};
use crate::ring::database::{Database, cleared_by};
use crate::storage::log::frame::Kind;
use crate::storage::log::place::Place;
use crate::value::apply::{ApplyError, Delta};
use crate::value::change::{Amount, Change, Edits, Expire};
use crate::value::entry::Entry;
use crate::value::floor::Tells;
use crate::value::packed::pack;
use crate::value::plain::{Plain, expire_after, put_over};
use crate::value::record::{encode_encoded, encode_made, encode_plain, encode_whole, encoded_size};
use crate::value::token::Seal;
use crate::value::view::{Missing, View, Views};

use super::block::{Block, Era, Form};
use super::footprint::Footprint;
use super::meanwhile::note;
use super::table::TableMut;
use super::vnode_read::{VnodeRead, state_digest};
use super::warming::block_of;
use super::weight::{Weight, decoded};
use super::{Journal, Store, Vnode};

/// Reads and changes of one vnode, whose lock is held.
pub struct VnodeWrite<'a> {
    pub(in crate::storage) table: TableMut<'a>,
    pub(in crate::storage) vnode: &'a mut Vnode,
    pub(in crate::storage) store: &'a Store,
    pub(in crate::storage) journal: Journal<'a>,
    /// Whether there is a memory budget: looks are noted, and new blocks located.
    pub(super) visits: bool,
    pub(super) missing: &'a Missing,
    pub(super) now: UnixMs,
}

/// Who writes here.
#[derive(Clone, Copy)]
enum Author {
    Replica,
    /// One who may have forgotten what it wrote up to there.
    StandIn(Option<Hlc>),
}

/// What a record tells of the entry that it led to.
#[derive(Clone, Copy)]
pub(super) enum Told<'a> {
    /// What changed.
    Change(&'a [u8]),
    /// All that there is now.
    State(&'a [u8]),
    /// Not enough to come to it again.
    Nothing,
}

impl Told<'_> {
    /// What a record tells whose bytes these are.
    pub(super) fn by(tells: Tells, bytes: &[u8]) -> Told<'_> {
        match tells {
            Tells::All => Told::State(bytes),
            Tells::Change => Told::Change(bytes),
            Tells::Less => Told::Nothing,
        }
    }
}

impl Views for VnodeWrite<'_> {
    fn view(&self, key: &[u8]) -> Option<View<'_>> {
        let block = self.find(self.seed().key(key), key)?;
        if self.visits {
            block.visit();
        }
        self.read().seen_of(block)
    }

    fn history(&self, key: &[u8]) -> Option<Entry> {
        self.read().history(key)
    }

    fn is_sole(&self) -> bool {
        self.vnode.sole
    }

    fn seal(&self) -> Seal {
        *self.store.seal()
    }
}

impl VnodeWrite<'_> {
    /// This vnode for reading.
    pub fn read(&self) -> VnodeRead<'_> {
        VnodeRead {
            table: self.table.read(),
            seed: self.seed(),
            seal: self.store.seal(),
            now: self.now,
            visits: self.visits,
            uses: &self.store.sweep.uses,
            missing: self.missing,
        }
    }

    /// The keys whose values were asked for and are not in memory; begins anew.
    pub fn missing(&self) -> SmallVec<[Vec<u8>; 1]> {
        self.missing.take()
    }

    pub(in crate::storage) fn seed(&self) -> HashSeed {
        self.store.seed()
    }

    /// What a block is [dated](Block::date) whose State is appended now.
    pub(in crate::storage) fn era(&self) -> Option<Era> {
        (!self.visits).then_some(self.vnode.era)
    }

    pub(in crate::storage) fn find(&self, hash: u64, key: &[u8]) -> Option<&Block> {
        self.table.read().find(hash, key)
    }

    /// Fetches what looking for these elements of a large collection will touch.
    pub fn approach<'n>(&self, key: &[u8], names: impl Iterator<Item = &'n [u8]>) {
        if let Some(entry) = self.find(self.seed().key(key), key).and_then(Block::large_ref) {
            entry.approach(names);
        }
    }

    /// Whether `change` of `key` needs a value that is not in memory: the key must be warmed before
    /// it is applied. What overwrites or removes a plain string does not.
    pub fn lacks(&self, key: &[u8], change: &Change<'_>) -> bool {
        if !self.vnode.has_cold() {
            return false;
        }
        let Some(block) = self.find(self.seed().key(key), key) else { return false };
        match block.form() {
            Form::Plain(_) | Form::Entry(_) | Form::Large(_) => false,
            Form::ColdPlain(stub) => needs_value(&stub.plain, change, self.now),
            Form::ColdEntry(_) => !(self.vnode.sole && matches!(change, Change::Delete)),
        }
    }

    /// Carries out `change` of `key` as a write of `actor` (its first one is answered), and appends its record to `out` (a sole
    /// replica's plain writes have nobody to go to, and append nothing). On an error nothing was
    /// changed.
    ///
    /// # Panics
    /// If the change [lacks](Self::lacks) a value.
    pub fn apply(
        &mut self,
        key: &[u8],
        change: &Change<'_>,
        actor: Actor,
        out: &mut BytesMut,
    ) -> Result<Dot, ApplyError> {
        self.apply_as(Author::Replica, key, change, actor, out)
    }

    /// The same by a stand-in, which holds the key for others ([`Entry::apply_blind`]).
    ///
    /// # Panics
    /// As [`VnodeWrite::apply`].
    pub fn apply_blind(
        &mut self,
        key: &[u8],
        change: &Change<'_>,
        actor: Actor,
        out: &mut BytesMut,
    ) -> Result<Dot, ApplyError> {
        self.apply_as(Author::StandIn(self.vnode.forgotten), key, change, actor, out)
    }

    fn apply_as(
        &mut self,
        author: Author,
        key: &[u8],
        change: &Change<'_>,
        actor: Actor,
        out: &mut BytesMut,
    ) -> Result<Dot, ApplyError> {
        if self.visits {
            self.store.sweep.uses.note(self.seed().key(key));
        }
        let after = match change {
            // The client may have seen writes of which this node has not heard.
            Change::Seen(seen) => self.vnode.hlc.max(seen.context.hlc_max()),
            _ => self.vnode.hlc,
        };
        let dot = Dot::new(after.next(self.now), actor);
        let (hash, now) = (self.seed().key(key), self.now);
        let applied = match change {
            Change::Increment(Amount::Int(by)) => self.count(hash, key, *by, dot, out).is_some(),
            Change::Put { value, expire } => self.put(hash, key, value, *expire, dot, out),
            Change::Delete if self.vnode.sole => {
                self.forget_sole(hash, key, || tombstone(dot, now));
                true
            }
            Change::Edit(edits) if !matches!(author, Author::StandIn(Some(_))) => {
                self.edit_large(hash, key, edits, dot, out)
            }
            _ => false,
        };
        let last = match applied {
            true => dot.hlc,
            false => self.apply_to_entry(author, hash, key, change, dot, out)?,
        };
        self.vnode.hlc = last;
        Ok(dot)
    }

    /// The common write: a string whose history is its own dot. `false` if the history needs more.
    pub(super) fn put(
        &mut self,
        hash: u64,
        key: &[u8],
        value: &[u8],
        expire: Expire,
        dot: Dot,
        out: &mut BytesMut,
    ) -> bool {
        let (sole, seed, now, journal) = (self.vnode.sole, self.seed(), self.now, self.journal);
        let mut scratch = Vec::new();
        let (value, era) = (pack(value, &mut scratch), self.era());
        let found = self.table.find_mut(hash, key);
        let Some(block) = found else {
            let expire_at = expire_after(None, expire, now);
            let plain = Plain { dot, n: 1, expire_at, value };
            let place = log_plain(journal, sole, key, &plain, out);
            self.insert_plain(hash, key, &plain, place);
            return true;
        };
        let (existing, len) = match block.form() {
            Form::Plain(plain) => (plain, plain.value.bytes.len()),
            Form::ColdPlain(stub) => (stub.plain, stub.len),
            Form::Entry(_) | Form::Large(_) | Form::ColdEntry(_) => return false,
        };
        let n = match put_over(Some(&existing), dot) {
            Some(n) => n,
            None if sole => existing.n.saturating_add(1),
            None => return false,
        };
        let expire_at = expire_after(Some(&existing), expire, now);
        let plain = Plain { dot, n, expire_at, value };
        if (!self.visits || block.is_located()) && block.fits(&plain) {
            let place = log_plain(journal, sole, key, &plain, out);
            self.vnode.reweigh_value(self.store, (hash, key), &existing, &plain, now);
            block.overwrite(&plain, place);
            block.date(era);
            if self.visits {
                block.visit();
            }
            return true;
        }
        let old = Weight::of_plain(seed, hash, key, &existing, len, block);
        let place = log_plain(journal, sole, key, &plain, out);
        let new = replace(block, seed, hash, key, &plain, place, era);
        self.reweigh(hash, &old, &new);
        true
    }

    /// The common write of a large collection: one edit of what is there, in place. `false` if it is
    /// anything else.
    fn edit_large(
        &mut self,
        hash: u64,
        key: &[u8],
        edits: &Edits<'_>,
        dot: Dot,
        out: &mut BytesMut,
    ) -> bool {
        let (sole, seed, now, journal) = (self.vnode.sole, self.seed(), self.now, self.journal);
        let found = self.table.find_mut(hash, key);
        let Some(block) = found else { return false };
        let Some(entry) = block.large_mut() else { return false };
        let (old, before) = entry.measure(seed, hash);
        let field_end = entry.first_field_end();
        let Some(delta) = entry.edit_single(edits, dot, now) else { return false };
        let size = match &delta {
            Delta::Short(short) => short.len(),
            _ => 0,
        };
        let write = |out: &mut BytesMut| encode_made(out, key, &delta, entry);
        let start = out.len();
        if !sole {
            write(out);
        }
        let is_large = entry.is_large();
        let (new, after) = entry.measure(seed, hash);
        self.vnode.watch(hash, field_end, entry.first_field_end(), self.now);
        if size < new.1 {
            if sole {
                journal.append(Kind::Join, write);
            } else {
                journal.copy(Kind::Join, &out[start..]);
            }
            note(&mut self.vnode.meanwhile, hash, key, write);
            if block.is_whole() {
                block.unsettle(block.place().unwrap_or_default());
            }
        } else {
            let place = journal.append(Kind::State, |out| encode_whole(out, key, entry));
            block.settle(place);
        }
        let shrunk = (!is_large).then(|| (block.place().unwrap_or_default(), block.is_whole()));
        if before != after {
            let beside = block.beside();
            self.resize_blocks(beside.with(before), beside.with(after));
        }
        self.vnode.reweigh_elements(hash, old, new);
        self.vnode.found.see_dot(dot);
        if let Some((base, whole)) = shrunk {
            let entry = self.take_entry(hash, key);
            let mut encoded = Vec::new();
            entry.encode(&mut encoded);
            self.let_go(hash, key);
            self.store_entry(hash, key, &entry, &encoded, base, whole);
        }
        true
    }

    fn apply_to_entry(
        &mut self,
        author: Author,
        hash: u64,
        key: &[u8],
        change: &Change<'_>,
        dot: Dot,
        out: &mut BytesMut,
    ) -> Result<Hlc, ApplyError> {
        let found = self.find(hash, key);
        let base = found.map(|block| block.place().unwrap_or_default());
        if let Some(Form::ColdPlain(stub)) = found.map(Block::form) {
            let needs = needs_value(&stub.plain, change, self.now);
            assert!(!needs, "a key is warmed before a change that needs its value");
        }
        let mut entry = self.take_entry(hash, key);
        entry.order_by(self.seed());
        let applied = match author {
            Author::Replica => entry.apply(change, dot, self.now),
            Author::StandIn(forgotten) => entry.apply_blind(change, dot, self.now, forgotten),
        };
        let delta = match applied {
            Ok(delta) => delta,
            Err(error) => {
                self.put_back(hash, key, entry);
                return Err(error);
            }
        };
        // A command on a collection makes several writes, one after the other.
        let last = dot.hlc.max(entry.hlc_max());
        let start = out.len();
        if let Some(plain) = entry.as_plain() {
            encode_plain(out, key, &plain);
            let place = self.journal.copy(Kind::State, &out[start..]);
            self.let_go(hash, key);
            self.store_plain(hash, key, &plain, place);
            return Ok(last);
        }
        let mut encoded = Vec::new();
        let is_large = entry.is_large();
        if !is_large {
            entry.encode(&mut encoded);
        }
        match &delta {
            Delta::Whole if !is_large => encode_encoded(out, key, &encoded),
            delta => encode_made(out, key, delta, &entry),
        }
        if self.vnode.sole && entry.is_tombstone() {
            self.forget_sole(hash, key, || entry);
            return Ok(last);
        }
        let told = match delta {
            Delta::Whole => Told::State(&out[start..]),
            _ => Told::Change(&out[start..]),
        };
        self.log_entry(hash, key, entry, &encoded, base, told);
        Ok(last)
    }

    /// Logs and stores an entry that a record led to, from a state that was in the log from `base` on. A Join makes the log longer to read, so it must at least be shorter to write.
    /// `encoded` is nothing of a large entry.
    pub(super) fn log_entry(
        &mut self,
        hash: u64,
        key: &[u8],
        entry: Entry,
        encoded: &[u8],
        base: Option<Place>,
        told: Told<'_>,
    ) {
        let is_large = encoded.is_empty();
        let size = || if is_large { entry.size() } else { encoded.len() };
        let joins = |record: &[u8]| record.len() < encoded_size(key.len(), size());
        let (base, whole) = match (told, base) {
            (Told::State(record), _) => (self.journal.copy(Kind::State, record), true),
            (Told::Change(record), Some(base)) if joins(record) => {
                self.journal.copy(Kind::Join, record);
                note(&mut self.vnode.meanwhile, hash, key, |out| out.extend_from_slice(record));
                (base, false)
            }
            _ if is_large => {
                let write = |out: &mut BytesMut| encode_whole(out, key, &entry);
                (self.journal.append(Kind::State, write), true)
            }
            _ => {
                let write = |out: &mut BytesMut| encode_encoded(out, key, encoded);
                (self.journal.append(Kind::State, write), true)
            }
        };
        if is_large {
            self.store_large(hash, key, entry, base, whole);
        } else {
            self.let_go(hash, key);
            self.store_entry(hash, key, &entry, encoded, base, whole);
        }
    }

    /// The entry of a key that is not cold (a cold plain string comes without its value), to be
    /// changed and stored again; a new one of a key that was never written. What a large block held
    /// is taken out of it and out of the sums: until it is [put back](Self::put_back), stored again
    /// or [let go](Self::let_go), the block holds nothing.
    pub(in crate::storage) fn take_entry(&mut self, hash: u64, key: &[u8]) -> Entry {
        let seed = self.seed();
        let found = self.table.find_mut(hash, key);
        let Some(block) = found else { return Entry::new() };
        match block.form() {
            Form::Plain(plain) => return Entry::from_plain(&plain),
            Form::ColdPlain(stub) => return Entry::from_plain(&stub.plain),
            Form::Entry(bytes) => return decoded(bytes),
            Form::ColdEntry(_) => panic!("a key is warmed before a change of its entry"),
            Form::Large(_) => {}
        }
        let old = Weight::of(seed, hash, block);
        let entry = std::mem::take(block.large_mut().expect("a large block"));
        let new = Weight::of(seed, hash, block);
        self.reweigh(hash, &old, &new);
        entry
    }

    /// Puts an entry that was taken back as it was, where that is needed.
    pub(super) fn put_back(&mut self, hash: u64, key: &[u8], entry: Entry) {
        let found = self.find(hash, key).filter(|block| matches!(block.form(), Form::Large(_)));
        if let Some(block) = found {
            let (base, whole) = (block.place().unwrap_or_default(), block.is_whole());
            self.store_large(hash, key, entry, base, whole);
        }
    }

    /// Takes a large block that holds nothing any more away: another will stand there.
    pub(in crate::storage) fn let_go(&mut self, hash: u64, key: &[u8]) {
        let is_large = |block: &&Block| matches!(block.form(), Form::Large(_));
        if self.find(hash, key).filter(is_large).is_some() {
            self.remove(hash, key);
        }
    }

    /// Puts a large entry into memory, in place where there is a large block. `base` and `whole`:
    /// see [`Block::entry`].
    pub(in crate::storage) fn store_large(
        &mut self,
        hash: u64,
        key: &[u8],
        mut entry: Entry,
        base: Place,
        whole: bool,
    ) {
        let seed = self.seed();
        let found = self.table.find_mut(hash, key);
        if let Some(block) = found
            && matches!(block.form(), Form::Large(_))
        {
            let old = Weight::of(seed, hash, block);
            if !entry.keeps_digest() {
                entry.keep_digest(seed, hash);
            }
            *block.large_mut().expect("a large block") = entry;
            if whole {
                block.settle(base);
            } else {
                block.unsettle(base);
            }
            let new = Weight::of(seed, hash, block);
            return self.reweigh(hash, &old, &new);
        }
        let fresh = block_of(seed, hash, key, entry, base, whole);
        let new = Weight::of(seed, hash, &fresh);
        self.store(hash, key, fresh, &new);
    }

    /// Puts a plain string into memory, whose State is at `place`.
    pub(in crate::storage) fn store_plain(
        &mut self,
        hash: u64,
        key: &[u8],
        plain: &Plain<'_>,
        place: Place,
    ) {
        let (seed, era) = (self.seed(), self.era());
        match self.table.find_mut(hash, key) {
            Some(block) => {
                if !self.visits
                    && block.fits(plain)
                    && let Form::Plain(existing) = block.form()
                {
                    self.vnode.reweigh_value(self.store, (hash, key), &existing, plain, self.now);
                    block.overwrite(plain, place);
                    block.date(era);
                    return;
                }
                let old = Weight::of(seed, hash, block);
                let new = replace(block, seed, hash, key, plain, place, era);
                self.reweigh(hash, &old, &new);
            }
            None => self.insert_plain(hash, key, plain, place),
        }
    }

    fn insert_plain(&mut self, hash: u64, key: &[u8], plain: &Plain<'_>, place: Place) {
        let mut block = Block::plain(hash, key, plain, self.visits.then_some(place));
        block.date(self.era());
        let len = plain.value.bytes.len();
        let new = Weight::of_plain(self.seed(), hash, key, plain, len, &block);
        self.insert(hash, block);
        self.reweigh(hash, &Weight::NONE, &new);
    }

    /// Puts an entry into memory. `base` and `whole`: see [`Block::entry`].
    pub(in crate::storage) fn store_entry(
        &mut self,
        hash: u64,
        key: &[u8],
        entry: &Entry,
        encoded: &[u8],
        base: Place,
        whole: bool,
    ) {
        let fresh = Block::entry(hash, key, encoded, base, whole);
        let new = Weight::of_entry(self.seed(), hash, key, entry, encoded.len(), &fresh);
        self.store(hash, key, fresh, &new);
    }

    /// Puts a block of this weight in the place of the key's block.
    pub(in crate::storage) fn store(&mut self, hash: u64, key: &[u8], fresh: Block, new: &Weight) {
        let (seed, visits) = (self.seed(), self.visits);
        let old = match self.table.find_mut(hash, key) {
            Some(block) => {
                let old = Weight::of(seed, hash, block);
                let again = visits && !block.is_cold();
                *block = fresh;
                if again {
                    block.visit();
                }
                old
            }
            None => {
                self.insert(hash, fresh);
                Weight::NONE
            }
        };
        self.reweigh(hash, &old, new);
    }

    /// Forgets what is held of `key` for others, if that is still the state with this digest: all
    /// replicas have it. `actor` is this node's.
    pub fn forget(&mut self, key: &[u8], state: Digest, actor: Actor) -> bool {
        let seed = self.seed();
        let hash = seed.key(key);
        let Some(block) = self.find(hash, key) else { return false };
        if state_digest(seed, hash, block) != state {
            return false;
        }
        let wrote = match block.form() {
            Form::Plain(plain) => plain.dot.actor == actor,
            Form::ColdPlain(stub) => stub.plain.dot.actor == actor,
            Form::Entry(bytes) => knows_of(&decoded(bytes), actor),
            Form::Large(entry) => knows_of(entry, actor),
            // Its history is on disk.
            Form::ColdEntry(_) => true,
        };
        if wrote {
            self.vnode.forgotten = Some(self.vnode.hlc);
        }
        self.remove(hash, key);
        if key.is_empty() {
            // As of a sole replica; of a state that knows nothing no block is made either.
            self.journal.append(Kind::State, |out| encode_whole(out, key, &Entry::new()));
        } else {
            self.journal.copy(Kind::Gone, key);
        }
        true
    }

    /// This node may have written keys here in an earlier process and forgotten them since.
    pub(super) fn suspect_forgotten(&mut self) {
        self.vnode.forgotten = Some(self.vnode.hlc);
    }

    /// Forgets what is held of a key, of which `tombstone` would be left: only for a sole replica.
    pub(super) fn forget_sole(&mut self, hash: u64, key: &[u8], tombstone: impl FnOnce() -> Entry) {
        if !self.remove(hash, key) {
            return;
        }
        if key.is_empty() {
            // A Gone without a key says that all keys are gone. A State of the tombstone says it
            // of the empty one, and is not kept in memory either.
            self.journal.append(Kind::State, |out| encode_whole(out, key, &tombstone()));
        } else {
            self.journal.copy(Kind::Gone, key);
        }
    }

    /// Takes a key out of memory; says whether it was there.
    pub(in crate::storage) fn remove(&mut self, hash: u64, key: &[u8]) -> bool {
        if let Some(which) = cleared_by(key) {
            self.vnode.marks.forget(which);
        }
        self.take_block(hash, key).is_some()
    }

    /// The same; answers the block.
    pub(super) fn take_block(&mut self, hash: u64, key: &[u8]) -> Option<Block> {
        let block = self.table.remove(hash, key)?;
        self.vnode.held -= 1;
        let old = Weight::of(self.seed(), hash, &block);
        self.reweigh(hash, &old, &Weight::NONE);
        Some(block)
    }

    pub(super) fn reweigh(&mut self, hash: u64, old: &Weight, new: &Weight) {
        self.vnode.reweigh(hash, old, new, self.now);
        self.resize_blocks(old.size, new.size);
    }

    /// Notes that a block takes `new` of memory, and no more `old`.
    pub(super) fn resize_blocks(&mut self, old: Footprint, new: Footprint) {
        self.vnode.blocks = self.vnode.blocks.plus(new).without(old);
        self.store.resize_blocks(old, new);
    }

    /// Whether all keys with a value are of one database.
    pub fn holds_only(&self, database: Database) -> bool {
        self.vnode.live_in(database) == self.vnode.live
    }

    /// How many keys with a value are of that database.
    pub fn live_in(&self, database: Database) -> usize {
        self.vnode.live_in(database)
    }

    /// Forgets every key at once: only for a sole replica, where no other copy needs a tombstone.
    pub fn clear_sole(&mut self) {
        assert!(self.vnode.sole, "another replica would bring the keys back");
        self.drop_all();
    }

    /// The same of a vnode that only others hold from now on.
    pub fn drop_all(&mut self) {
        let place = self.journal.copy(Kind::Gone, b"");
        self.vnode.hlc = self.vnode.hlc.next(self.now);
        self.clear(place);
    }

    /// Takes all keys out of memory, as the frame at `place` says. However many there are, that is done at once.
    pub(in crate::storage) fn clear(&mut self, place: Place) {
        self.resize_blocks(self.vnode.blocks, Footprint::default());
        self.store.discard(self.table.take());
        self.weigh_table();
        self.vnode.clear(place);
    }
}

/// Logs a plain string and appends its record for the other replicas, if there are any.
fn log_plain(
    journal: Journal<'_>,
    sole: bool,
    key: &[u8],
    plain: &Plain<'_>,
    out: &mut BytesMut,
) -> Place {
    if sole {
        return journal.append(Kind::State, |lane| encode_plain(lane, key, plain));
    }
    let start = out.len();
    encode_plain(out, key, plain);
    journal.copy(Kind::State, &out[start..])
}

/// Puts another plain string of the same key into a block, in place if it fits; says its weight.
fn replace(
    block: &mut Block,
    seed: HashSeed,
    hash: u64,
    key: &[u8],
    plain: &Plain<'_>,
    place: Place,
    era: Option<Era>,
) -> Weight {
    let visits = era.is_none();
    let again = visits && !block.is_cold();
    if (visits && !block.is_located()) || !block.overwrite(plain, place) {
        *block = Block::plain(hash, key, plain, visits.then_some(place));
    }
    block.date(era);
    if again {
        block.visit();
    }
    Weight::of_plain(seed, hash, key, plain, plain.value.bytes.len(), block)
}

/// Whether an actor has written in an entry.
fn knows_of(entry: &Entry, actor: Actor) -> bool {
    let mut marks = entry.context().vector().iter().chain(entry.context().cloud());
    marks.any(|mark| mark.dot.actor == actor)
}

/// What a delete leaves of a key that was never written.
fn tombstone(dot: Dot, now: UnixMs) -> Entry {
    let mut entry = Entry::new();
    // A delete of nothing gathers no siblings.
    let deleted = entry.apply(&Change::Delete, dot, now);
    debug_assert_eq!(deleted, Ok(Delta::Whole));
    entry
}

/// Whether `change` of a plain string looks at its value: overwriting and removing does not, on an
/// expired one everything begins anew, and what a client has not seen must be kept.
fn needs_value(plain: &Plain<'_>, change: &Change<'_>, now: UnixMs) -> bool {
    match change {
        Change::Put { .. } | Change::Delete => false,
        Change::Increment(_) | Change::Expire(_) => plain.is_visible(now),
        Change::Seen(seen) => !seen.context.contains(plain.dot),
        // Whoever edits a collection found none here: what there is goes.
        Change::Edit(_) | Change::Make(_) | Change::Copy(_) => false,
    }
}
