//! From the log's frames to memory, and which of them still count.
//!
//! Frames of a lane are replayed in the order in which they were written: a State supersedes, a
//! Join joins, a Gone removes. That gives what was in memory, for each of them was appended under
//! the lock under which memory changed.
//!
//! Segments go from the oldest on, and a key that lives has a later State by then. So a Join to a key that is not
//! there joins nothing that counts: it is passed over, for there may be a great many of one busy collection. Only
//! where something is missing in the log it may be all that is left.
//!
//! Compaction asks of the frames of the oldest segment whether they are live, and moves those
//! forward: a State of what memory holds now is appended, and all that stood before it is dead.

use crate::base::wire::WireError;
use crate::storage::log::frame::Kind;
use crate::storage::log::place::Place;
use crate::storage::store::block::{Block, Form};
use crate::storage::store::vnode_read::fits_frame;
use crate::storage::store::vnode_write::VnodeWrite;
use crate::storage::store::warming::ColdRecord;
use crate::storage::store::weight::Weight;
use crate::value::entry::Entry;
use crate::value::plain::Plain;
use crate::value::record::{self, Record, encode_encoded, encode_plain, encode_whole};

/// A frame that speaks of one key and may be live: a State or a Join.
#[derive(Clone, Copy, Debug)]
pub struct KeyFrame<'a> {
    kind: Kind,
    place: Place,
    hash: u64,
    pub(in crate::storage) key: &'a [u8],
    payload: &'a [u8],
}

impl<'a> KeyFrame<'a> {
    /// The frame at `place`, of a key with this `hash`. `None`: it is of another kind, or no record.
    pub fn of(
        kind: Kind,
        place: Place,
        payload: &'a [u8],
        hash: impl FnOnce(&[u8]) -> u64,
    ) -> Option<KeyFrame<'a>> {
        let key = record::decode_key(payload).ok()?;
        let speaks = matches!(kind, Kind::State | Kind::Join);
        speaks.then(|| KeyFrame { kind, place, hash: hash(key), key, payload })
    }
}

impl VnodeWrite<'_> {
    /// Does what the frame at `place` says. Nothing is appended; whether the vnode is sole must
    /// have been said before.
    ///
    /// # Errors
    /// The payload is no record, or is to be joined into a cold one that cannot be read. Nothing
    /// was changed.
    pub fn replay(&mut self, kind: Kind, place: Place, payload: &[u8]) -> Result<(), WireError> {
        self.store.set_replaying(true);
        match kind {
            Kind::State => self.replay_state(place, payload),
            Kind::Join => self.replay_join(payload),
            Kind::Gone if payload.is_empty() => {
                self.clear(place);
                Ok(())
            }
            Kind::Gone => {
                self.remove(self.seed().key(payload), payload);
                Ok(())
            }
            Kind::Floor => self.replay_floor(place, payload),
            Kind::Mark => Ok(()),
        }
    }

    fn replay_state(&mut self, place: Place, payload: &[u8]) -> Result<(), WireError> {
        let (key, record) = record::decode_by(payload, self.seed())?;
        let hash = self.seed().key(key);
        match &record {
            Record::Plain(plain) => self.store_plain(hash, key, plain, place),
            Record::Whole(_) => {}
            Record::Delta(_) | Record::Part(_) => return Err(WireError::Malformed("state")),
        }
        self.vnode.hlc = self.vnode.hlc.max(record.hlc_max());
        self.heed_mark(key, &record);
        if let Record::Whole(entry) = record {
            self.let_go(hash, key);
            self.replay_entry(hash, key, entry, place, true);
        }
        Ok(())
    }

    fn replay_join(&mut self, payload: &[u8]) -> Result<(), WireError> {
        let (key, record) = record::decode_by(payload, self.seed())?;
        if matches!(&record, Record::Part(part) if !part.is_named()) {
            return Err(WireError::Malformed("part"));
        }
        let hash = self.seed().key(key);
        let found = self.find(hash, key);
        if found.is_none() && !self.vnode.is_patchy && !self.store.lacks_frames() {
            self.vnode.hlc = self.vnode.hlc.max(record.hlc_max());
            return Ok(());
        }
        let base = found.and_then(Block::place).unwrap_or_default();
        let mut entry = match found.and_then(ColdRecord::of) {
            None => self.take_entry(hash, key),
            Some(cold) => self.read_cold(&cold)?,
        };
        record.join_into(&mut entry);
        self.vnode.hlc = self.vnode.hlc.max(entry.hlc_max());
        self.heed_mark(key, &record);
        // Even one that has the plain form stays an entry here: its newest frame is no State of it.
        self.replay_entry(hash, key, entry, base, false);
        Ok(())
    }

    /// Holds what frames from `base` on have led to.
    pub(in crate::storage) fn replay_entry(
        &mut self,
        hash: u64,
        key: &[u8],
        entry: Entry,
        base: Place,
        whole: bool,
    ) {
        let is_nothing = !entry.is_live() && entry.context().is_empty();
        if is_nothing || self.vnode.sole && entry.is_tombstone() {
            // Who wrote the log may have kept it, and joined to it.
            self.vnode.is_patchy = true;
            self.remove(hash, key);
            return;
        }
        if entry.is_large() {
            return self.store_large(hash, key, entry, base, whole);
        }
        let mut encoded = Vec::new();
        entry.encode(&mut encoded);
        self.store_entry(hash, key, &entry, &encoded, base, whole);
    }

    /// The entry of a cold key, read under the lock: only while nobody else is there, or where it is rare.
    pub(in crate::storage) fn read_cold(&self, cold: &ColdRecord) -> Result<Entry, WireError> {
        const LOST: WireError = WireError::Malformed("place of a cold record");
        let log = self.journal.log().ok_or(LOST)?;
        let payload = log.read(self.journal.vnode, cold.place, cold.size).map_err(|_| LOST)?;
        let (key, record) = record::decode_by(&payload, self.seed())?;
        if key != cold.key {
            return Err(LOST);
        }
        let mut entry = Entry::new();
        record.join_into(&mut entry);
        Ok(entry)
    }

    /// Does what the State at `place` says, whose record is `plain` with a value of `stored_len`
    /// bytes that were not read: the key is cold then. Nothing is appended.
    pub fn replay_stub(&mut self, place: Place, key: &[u8], plain: &Plain<'_>, stored_len: usize) {
        self.store.set_replaying(true);
        let hash = self.seed().key(key);
        let block = Block::cold_plain(hash, key, plain, stored_len, place);
        let new = Weight::of_plain(self.seed(), hash, key, plain, stored_len, &block);
        self.store(hash, key, block, &new);
        self.vnode.hlc = self.vnode.hlc.max(plain.dot.hlc);
    }

    /// Whether a frame says anything that is not said later: then it is to be
    /// [moved forward](Self::move_forward) before its segment goes.
    ///
    /// All segments before this one must be gone. `false` is sure; `true` may be said of a frame
    /// that is dead, for a plain string whose place is not kept is known by its dot alone.
    pub fn is_live(&self, frame: &KeyFrame<'_>) -> bool {
        let KeyFrame { kind, place, hash, key, payload } = *frame;
        if place < self.vnode.cleared {
            return false;
        }
        let Some(block) = self.find(hash, key) else { return false };
        match (block.form(), block.place()) {
            (Form::Entry(_) | Form::Large(_), base) => place >= base.unwrap_or_default(),
            (_, Some(at)) => kind == Kind::State && place == at,
            (Form::Plain(plain), None) => record::decode_plain_dot(payload) == Some(plain.dot),
            (Form::ColdPlain(_) | Form::ColdEntry(_), None) => {
                unreachable!("a cold key has a place")
            }
        }
    }

    /// Appends a State of what is held of the key of a live frame, so that the frame and all before
    /// it are dead. `false`: that does not fit one frame, and nothing was done.
    pub fn move_forward(&mut self, frame: &KeyFrame<'_>) -> bool {
        debug_assert!(
            self.is_live(frame) || self.is_live(&KeyFrame { kind: Kind::Join, ..*frame }),
            "only what is live is moved"
        );
        let KeyFrame { hash, key, payload, .. } = *frame;
        let (journal, era) = (self.journal, self.era());
        let found = self.table.find_mut(hash, key);
        let Some(block) = found else { return true };
        if !fits_frame(block) {
            return false;
        }
        let moved = journal.append(Kind::State, |out| match block.form() {
            Form::Plain(plain) => encode_plain(out, key, &plain),
            Form::Entry(bytes) => encode_encoded(out, key, bytes),
            Form::Large(entry) => encode_whole(out, key, entry),
            Form::ColdPlain(_) | Form::ColdEntry(_) => out.extend_from_slice(payload),
        });
        block.settle(moved);
        block.date(era);
        true
    }
}
