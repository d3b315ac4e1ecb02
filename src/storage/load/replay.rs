//! Applies WAL frames to memory, and decides which frames are still live.
//!
//! A lane's frames are replayed in write order: a State frame supersedes, a Join frame merges, a
//! Gone frame deletes. This reproduces the in-memory state, because each frame was appended under
//! the same lock as its change.
//!
//! Segments are removed oldest first, and by then every live key has a later State frame. So a Join
//! frame for a missing key is irrelevant, and it is skipped, since one busy collection may have
//! very many. Only if part of the log is missing may it be all that is left of the key.
//!
//! Compaction checks whether each frame of the oldest segment is live, and relocates those that
//! are: it appends a State frame with the current in-memory value, which makes all earlier frames
//! of the key dead.

use super::UNREADABLE_BASE;
use crate::log::frame::FrameKind;
use crate::log::position::LogPosition;
use crate::store::accounting::BlockStats;
use crate::store::block::{Block, Encoding};
use crate::store::cold_read::ColdRecord;
use crate::store::large_change::replay_large;
use crate::store::overflow::Overflow;
use crate::store::overflow::key_sweep::WHOLE_SIZE_MAX;
use crate::store::overflow::recall::recall;
use crate::store::packed_change::replay_packed;
use crate::store::state_parts::StateOrigin;
use crate::store::vnode_read::fits_frame;
use crate::store::vnode_write::VnodeWrite;
use kvorum_base::wire::WireError;
use kvorum_value::document::is_long_and_uncompressed;
use kvorum_value::entry::Entry;
use kvorum_value::plain_string::PlainString;
use kvorum_value::record::{self, Record, encode_entry, encode_entry_bytes, encode_plain};
use kvorum_value::state_part::StatePart;

/// Enough for most small entries, in bytes.
const ENCODED_SIZE_INITIAL: usize = 1 << 10;

/// A frame about one key that may be live: a State or a Join.
#[derive(Clone, Copy, Debug)]
pub struct KeyFrame<'a> {
    kind: FrameKind,
    position: LogPosition,
    hash: u64,
    pub(crate) key: &'a [u8],
    payload: &'a [u8],
}

impl<'a> KeyFrame<'a> {
    /// Parses the frame at `position`, hashing its key with `hash`. `None` if it is of another kind
    /// or not a record.
    pub fn of(
        kind: FrameKind,
        position: LogPosition,
        payload: &'a [u8],
        hash: impl FnOnce(&[u8]) -> u64,
    ) -> Option<KeyFrame<'a>> {
        let key = record::decode_key(payload).ok()?;
        let is_key_frame = matches!(kind, FrameKind::State | FrameKind::Join);
        is_key_frame.then(|| KeyFrame { kind, position, hash: hash(key), key, payload })
    }
}

impl VnodeWrite<'_> {
    /// Applies the frame at `position` without appending anything. Whether this node is the vnode's
    /// only replica must already be set.
    ///
    /// # Errors
    /// The payload is not a valid record, or must be merged into a cold record that cannot be read.
    /// Nothing was changed.
    pub fn replay(
        &mut self,
        kind: FrameKind,
        position: LogPosition,
        payload: &[u8],
    ) -> Result<(), WireError> {
        self.store.set_replaying(true);
        self.apply_frame(kind, position, payload)
    }

    /// The same while the log is in use.
    pub(crate) fn apply_frame(
        &mut self,
        kind: FrameKind,
        position: LogPosition,
        payload: &[u8],
    ) -> Result<(), WireError> {
        match kind {
            FrameKind::State | FrameKind::Join if StatePart::is_one(payload) => {
                self.replay_part(position, payload)
            }
            FrameKind::State => self.replay_state(position, payload),
            FrameKind::Join => self.replay_join(payload),
            FrameKind::Gone if payload.is_empty() => {
                self.clear(position);
                Ok(())
            }
            FrameKind::Gone => {
                self.remove(self.seed().hash_key(payload), payload);
                Ok(())
            }
            FrameKind::GcWatermark => self.replay_watermark(position, payload),
            FrameKind::Mark => Ok(()),
        }
    }

    fn replay_state(&mut self, position: LogPosition, payload: &[u8]) -> Result<(), WireError> {
        let (key, record) = record::decode_with_seed(payload, self.seed())?;
        let hash = self.seed().hash_key(key);
        match &record {
            Record::Plain(plain) => {
                self.vnode.cancel_capture(hash);
                self.store_plain(hash, key, plain, position);
            }
            Record::FullState(_) => {}
            _ => return Err(WireError::Malformed("state")),
        }
        self.vnode.hlc = self.vnode.hlc.max(record.hlc_max());
        self.apply_flush_marker(key, &record);
        if let Record::FullState(entry) = record {
            self.release(hash, key);
            self.replay_entry(hash, key, entry, position, true);
        }
        Ok(())
    }

    fn replay_join(&mut self, payload: &[u8]) -> Result<(), WireError> {
        let (key, mut record) = record::decode_with_seed(payload, self.seed())?;
        if matches!(&record, Record::RangeDelta(part) if !part.is_resolved()) {
            return Err(WireError::Malformed("part"));
        }
        let hash = self.seed().hash_key(key);
        if let Some(dot) = record.delta_dot()
            && (replay_packed(self, (hash, key), dot, &record)
                || replay_large(self, (hash, key), dot, &record))
        {
            return Ok(());
        }
        #[cfg(test)]
        crate::store::tests::in_place::HAS_DECODED.set(true);
        let found = self.find(hash, key);
        if found.is_none() && !self.vnode.may_lack_base && !self.vnode.lacks_frames {
            self.vnode.hlc = self.vnode.hlc.max(record.hlc_max());
            return Ok(());
        }
        if found.is_some() && !self.vnode.lacks_frames {
            record.assume_base();
        }
        let base = found.and_then(Block::position).unwrap_or_default();
        let mut entry = match found.and_then(ColdRecord::of) {
            None => self.take_entry(hash, key),
            Some(cold) => self.read_cold(&cold)?,
        };
        record.merge_into(&mut entry);
        if record::is_dependent(payload) {
            self.vnode.record_dependent_change(hash, &entry);
        }
        self.vnode.hlc = self.vnode.hlc.max(entry.hlc_max());
        self.apply_flush_marker(key, &record);
        // Keep it as an entry even if it has the plain form, because its newest frame is not a
        // State.
        self.replay_entry(hash, key, entry, base, false);
        Ok(())
    }

    /// Stores the entry that results from the frames from `base` on.
    pub(crate) fn replay_entry(
        &mut self,
        hash: u64,
        key: &[u8],
        entry: Entry,
        base: LogPosition,
        whole: bool,
    ) {
        let is_empty = !entry.is_live() && entry.context().is_empty();
        if is_empty || self.vnode.is_only_replica && entry.is_tombstone() {
            // The process that wrote the log may have kept this entry and logged merges into it.
            self.vnode.may_lack_base = true;
            self.remove(hash, key);
            return;
        }
        // A document may have been patched before it was logged whole.
        if is_long_and_uncompressed(&entry) {
            self.vnode.record_dependent_change(hash, &entry);
        }
        if entry.is_large() {
            return self.store_large(hash, key, entry, base, whole);
        }
        let mut encoded = Vec::with_capacity(ENCODED_SIZE_INITIAL);
        entry.encode(&mut encoded);
        self.store_entry(hash, key, &entry, &encoded, base, whole);
    }

    /// Reads a cold key's entry from disk under the lock. Only for use without concurrent clients,
    /// or on rare paths.
    pub(crate) fn read_cold(&self, cold: &ColdRecord) -> Result<Entry, WireError> {
        let payload = self.store.read_record(self.journal.vnode, cold).or(Err(UNREADABLE_BASE))?;
        let (_, record) = record::decode_with_seed(&payload, self.seed())?;
        let mut entry = Entry::new();
        record.merge_into(&mut entry);
        Ok(entry)
    }

    /// Applies the State frame at `position`, whose record is `plain` with an unread value of
    /// `stored_len` bytes. The key becomes cold. Nothing is appended.
    pub(crate) fn replay_stub(
        &mut self,
        position: LogPosition,
        key: &[u8],
        plain: &PlainString<'_>,
        stored_len: usize,
    ) {
        self.store.set_replaying(true);
        let hash = self.seed().hash_key(key);
        let block = Block::cold_plain(hash, key, plain, stored_len, position);
        let new = BlockStats::of_plain(self.seed(), hash, key, plain, stored_len, &block);
        self.store(hash, key, block, &new);
        self.vnode.hlc = self.vnode.hlc.max(plain.dot.hlc);
    }

    /// Whether a frame has information that no later frame has. If so, it must be
    /// [relocated](Self::relocate) before its segment is removed.
    ///
    /// All earlier segments must have been removed. `false` is certain; `true` may be returned for
    /// a dead frame, because a plain string without a stored position is identified only by its
    /// dot.
    pub fn is_live(&self, frame: &KeyFrame<'_>) -> bool {
        let KeyFrame { kind, position, hash, key, payload } = *frame;
        if position < self.vnode.cleared_at {
            return false;
        }
        let table = self.table.read();
        let needs = |it: &Overflow| it.may_need_frame(hash, position.segment, payload.len());
        let found = match table.overflow().is_some_and(needs) {
            true => table.find(hash, key),
            false => table.find_resident(hash, key),
        };
        let Some(block) = found else { return false };
        match (block.encoding(), block.position()) {
            (Encoding::Entry(_) | Encoding::Large(_), base) => position >= base.unwrap_or_default(),
            (_, Some(at)) => kind == FrameKind::State && position == at,
            (Encoding::Plain(plain), None) => record::decode_plain_dot(payload) == Some(plain.dot),
            (Encoding::ColdPlain(_) | Encoding::ColdEntry(_), None) => {
                unreachable!("a cold key has a log position")
            }
        }
    }

    /// Appends a State frame with the current value of a live frame's key, which makes that frame
    /// and all earlier ones dead. Returns `false`, having done nothing, if the value exceeds the
    /// maximum frame size.
    pub(crate) fn relocate(&mut self, frame: &KeyFrame<'_>) -> bool {
        debug_assert!(
            self.is_live(frame) || self.is_live(&KeyFrame { kind: FrameKind::Join, ..*frame }),
            "only live frames are relocated"
        );
        let KeyFrame { hash, key, payload, .. } = *frame;
        // With its value, it spares the next scan the lookups of all frames of its size. But its row
        // in the page file grows.
        if self.vnode.has_keys_on_disk()
            && recall(&mut self.table, (self.vnode, self.store), hash, key)
            && payload.len() <= key.len() + WHOLE_SIZE_MAX
            && !self.store.log().is_some_and(|log| log.is_low_on_space())
            && let Some(cold) = self.find(hash, key).and_then(ColdRecord::of)
        {
            self.install_loaded(&cold, payload);
        }
        self.log_again(hash, key, payload)
    }

    /// The same for a key. If it is cold, `payload` must be its record.
    pub(crate) fn log_again(&mut self, hash: u64, key: &[u8], payload: &[u8]) -> bool {
        let (journal, generation) = (self.journal, self.generation());
        if self.vnode.has_keys_on_disk() {
            recall(&mut self.table, (self.vnode, self.store), hash, key);
        }
        let found = self.table.find_to_move(hash, key);
        let Some(block) = found else { return true };
        if !fits_frame(block) {
            return false;
        }
        if let Some(entry) = block.large_ref().filter(|entry| entry.needs_parts()) {
            block.record_delta_frame(journal.append_in_parts(key, entry, StateOrigin::Copy));
            self.vnode.cancel_capture(hash);
            return true;
        }
        let moved = journal.append_copy(FrameKind::State, |out| match block.encoding() {
            Encoding::Plain(plain) => encode_plain(out, key, &plain),
            Encoding::Entry(bytes) => encode_entry_bytes(out, key, bytes),
            Encoding::Large(entry) => encode_entry(out, key, entry),
            Encoding::ColdPlain(_) | Encoding::ColdEntry(_) => out.extend_from_slice(payload),
        });
        block.record_state_frame(moved);
        block.set_generation(generation);
        true
    }
}
