//! Lets compaction pass a damaged segment.
//!
//! The scan has moved the keys of all intact frames. Whose the damaged ones were is unknown, so every
//! key of the lane that may still depend on the segment is logged again from memory. A cold one is
//! loaded first, which has it [repaired](crate::store::damage) if its frame is among the damaged.
//!
//! Invariant: the segment stays for as long as a key's only value is in it, even an unreadable one.
//! Without it, that key would silently be gone after a restart.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;

use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;

use crate::log::frame::HEADER_SIZE;
use crate::store::Store;
use crate::store::block::{Block, TAGS};
use crate::store::cold_read::{LoadOutcome, ReadMode};
use crate::store::damage::UNREADABLE_KEYS_MAX;
use crate::store::overflow::hashes_of_tags;
use crate::store::overflow::recall::recall_if;
use crate::store::vnode_write::VnodeWrite;

use super::large_values::needs_off_lock_move;
use super::rewrite::may_depend_on_segments_through;
use super::segment_scan::SegmentScanError;

/// Approximate number of keys appended per lock acquisition.
const KEYS_PER_LOCK: usize = 256;

/// The keys of one segment that are left to log again.
#[derive(Default)]
pub(super) struct Salvage {
    /// The offset of the first damage.
    offset: Option<u64>,
    /// The vnodes that are left, and the next hash tag of the first of them.
    vnodes: BTreeSet<VnodeId>,
    tag: usize,
    /// Cold and large keys, which are moved one at a time.
    keys: Vec<(VnodeId, Vec<u8>)>,
    unreadable: Vec<(VnodeId, Vec<u8>)>,
}

impl Salvage {
    /// Records damage at `offset` that may have had frames of `vnodes`.
    pub(super) fn record(&mut self, offset: u64, vnodes: Vec<VnodeId>) {
        self.offset.get_or_insert(offset);
        self.vnodes.extend(vnodes);
    }

    pub(super) fn is_done(&self) -> bool {
        self.vnodes.is_empty() && self.keys.is_empty() && self.unreadable.is_empty()
    }

    /// Moves some keys out of `segment`, unless it [is done](Self::is_done). Returns their vnode and
    /// the bytes appended.
    pub(super) fn step(
        &mut self,
        store: &Store,
        segment: u32,
    ) -> Result<(VnodeId, usize), SegmentScanError> {
        let offset = self.offset.unwrap_or(0);
        if let Some((vnode, key)) = self.keys.last() {
            let (vnode, moved) = (*vnode, move_key(store, *vnode, key));
            return match moved {
                Ok(Some(bytes)) => {
                    self.keys.pop();
                    Ok((vnode, bytes))
                }
                Ok(None) => Err(SegmentScanError::TooLarge(offset)),
                Err(why) if why.kind() == io::ErrorKind::InvalidData => {
                    self.unreadable.extend(self.keys.pop());
                    Ok((vnode, 0))
                }
                Err(why) => Err(why.into()),
            };
        }
        let has_room = self.unreadable.len() < UNREADABLE_KEYS_MAX;
        let Some(&vnode) = self.vnodes.first().filter(|_| has_room) else {
            self.keys = std::mem::take(&mut self.unreadable);
            return Err(SegmentScanError::Unreadable(offset));
        };
        let tags = self.tag..(self.tag + store.tags_per_batch(vnode, KEYS_PER_LOCK)).min(TAGS);
        self.tag = tags.end % TAGS;
        if self.tag == 0 {
            self.vnodes.pop_first();
        }
        let others = &mut self.keys;
        let bytes = store.write(vnode, UnixMs(0), |keys| move_small(keys, tags, segment, others));
        Ok((vnode, bytes))
    }
}

/// Logs the keys of `tags` again that may depend on `segment`, and returns the bytes appended. Cold
/// and large ones are added to `others` instead.
fn move_small(
    keys: &mut VnodeWrite<'_>,
    tags: Range<usize>,
    segment: u32,
    others: &mut Vec<(VnodeId, Vec<u8>)>,
) -> usize {
    let is_wanted = |block: &Block| {
        tags.contains(&usize::from(block.tag())) && may_depend_on_segments_through(block, segment)
    };
    recall_if(keys, hashes_of_tags(tags.clone()), &is_wanted);
    let (vnode, mut bytes) = (keys.vnode_id(), 0);
    for at in keys.table.buckets_of_tags(tags.clone()) {
        match keys.table.block_at(at).filter(|block| is_wanted(block)) {
            None => {}
            Some(block) if block.is_cold() || block.large_ref().is_some() => {
                others.push((vnode, block.key().to_vec()));
            }
            Some(_) => bytes += HEADER_SIZE + keys.append_state(at),
        }
    }
    bytes
}

/// Logs one key again, and returns the bytes appended; `None` if it exceeds the maximum frame size.
fn move_key(store: &Store, vnode: VnodeId, key: &[u8]) -> io::Result<Option<usize>> {
    if let LoadOutcome::Failed(why) = store.load(vnode, key, UnixMs(0), ReadMode::Blocking) {
        return Err(why);
    }
    let hash = store.seed().hash_key(key);
    let is_long =
        store.read(vnode, UnixMs(0), |keys| keys.find(hash, key).is_some_and(needs_off_lock_move));
    if is_long && let Some(bytes) = store.move_off_lock(vnode, key)? {
        return Ok(Some(bytes));
    }
    store.write(vnode, UnixMs(0), |keys| {
        keys.load_locked(key)?;
        let size = keys.find(hash, key).map_or(0, Block::size);
        Ok(keys.log_again(hash, key, &[]).then_some(size))
    })
}
