//! Saves one vnode as it is at one instant, without holding its lock for long.
//!
//! ```text
//!  locked   subscribe │ blocks │ blocks │ … │ filters │ … │ changed blocks, state, position
//!                     └─ the observer lists the keys that change or move ─┘
//! ```
//!
//! A block that was saved early stays valid if its value is only spilled or loaded meanwhile.
//!
//! Invariant: no compaction runs meanwhile, since that moves frames without telling the observer.

use std::io;

use kvorum_base::hash::PrehashedMap;
use kvorum_base::id::VnodeId;
use kvorum_base::threshold::Threshold;
use kvorum_base::time::UnixMs;
use kvorum_base::wire::WireWrite;
use kvorum_value::entry::Entry;
use kvorum_value::record::encode_entry;
use kvorum_value::state_part::PartEncoder;

use super::file::{CheckpointWriter, RecordKind};
use super::manifest::SavedVnode;
use crate::log::Log;
use crate::log::position::LogPosition;
use crate::store::Store;
use crate::store::block::{Block, TAGS};
use crate::store::key_counts::KeyCounts;
use crate::store::overflow::saved_index::IndexEncoder;
use crate::store::spill::build_stub;
use crate::store::vnode_write::VnodeWrite;

/// About so many keys, or the filters of so many ranges, are saved per lock acquisition.
const KEYS_PER_STEP: Threshold = Threshold { product: 2_048, tests: 16 };
const RANGES_PER_STEP: Threshold = Threshold { product: 64, tests: 1 };

/// A longer string is saved as a stub, if its frame is known.
const STRING_SIZE_MAX: Threshold = Threshold { product: 4 << 10, tests: 600 };

/// The keys of a vnode that have changed or moved since its capture began.
#[derive(Debug, Default)]
pub(in crate::store) struct ChangedKeys {
    hashes: PrehashedMap<()>,
    is_all: bool,
}

impl ChangedKeys {
    pub(in crate::store) fn record(&mut self, hash: u64) {
        self.hashes.insert(hash, ());
    }

    pub(in crate::store) fn record_clear(&mut self) {
        self.is_all = true;
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = vec![self.is_all.into()];
        self.hashes.keys().for_each(|&hash| out.put_u64(hash));
        out
    }
}

/// A large entry, which shares its chunks with the stored one.
struct LargeSnapshot {
    key: Vec<u8>,
    entry: Entry,
    base: LogPosition,
    has_no_deltas: bool,
}

impl LargeSnapshot {
    fn write(mut self, store: &Store, out: &mut CheckpointWriter<'_>) -> io::Result<()> {
        let mut record = Vec::new();
        self.base.encode(&mut record);
        record.put_u8(self.has_no_deltas.into());
        if !self.entry.needs_parts() {
            encode_entry(&mut record, &self.key, &self.entry);
            return out.append(RecordKind::Large, &record);
        }
        store.memory_cap().enforce(&mut self.entry);
        let (mut encoder, head_len) = (PartEncoder::new(&self.key), record.len());
        while encoder.encode_elements(&self.entry, &mut record) {
            out.append(RecordKind::Part, &record)?;
            record.truncate(head_len);
        }
        encoder.encode_end(&mut record);
        out.append(RecordKind::Part, &record)
    }
}

/// What one lock acquisition has copied.
#[derive(Default)]
struct CaptureStep {
    blocks: Vec<u8>,
    large: Vec<LargeSnapshot>,
    filters: Vec<u8>,
}

impl CaptureStep {
    fn add(&mut self, store: &Store, block: &Block) {
        if let Some(entry) = block.large_ref() {
            let (key, base) = (block.key().to_vec(), block.position().unwrap_or_default());
            let (entry, has_no_deltas) = (entry.clone(), block.has_no_deltas());
            return self.large.push(LargeSnapshot { key, entry, base, has_no_deltas });
        }
        let is_long = block.is_wide_plain() && block.size() > STRING_SIZE_MAX.get();
        let frame = if is_long && !block.is_cold() { block.position() } else { None };
        let stub = frame.map(|position| build_stub(store.seed(), block, position));
        let block = stub.as_ref().unwrap_or(block);
        self.blocks.put_varint(block.image_size() as u64);
        block.write_image(&mut self.blocks);
    }

    fn write(self, store: &Store, out: &mut CheckpointWriter<'_>) -> io::Result<()> {
        out.append(RecordKind::Blocks, &self.blocks)?;
        out.append(RecordKind::Filters, &self.filters)?;
        self.large.into_iter().try_for_each(|large| large.write(store, out))
    }
}

/// The capture of one vnode.
struct VnodeCapture<'a> {
    store: &'a Store,
    vnode: VnodeId,
    index: IndexEncoder,
}

/// Appends the records of `vnode`. Blocks on the disk.
pub(crate) fn save_vnode(
    (store, log): (&Store, &Log),
    vnode: VnodeId,
    out: &mut CheckpointWriter<'_>,
) -> io::Result<SavedVnode> {
    let mut capture = VnodeCapture { store, vnode, index: IndexEncoder::default() };
    let (mut begin, mut resident) = (Vec::new(), 0);
    store.write(vnode, UnixMs(0), |keys| {
        keys.vnode.observer.update(|all| all.checkpoint = Some(ChangedKeys::default()));
        resident = keys.table.len();
        begin.put_u64(keys.vnode.hlc.0);
        begin.put_varint(resident as u64);
    });
    out.append(RecordKind::Begin, &begin)?;
    capture.save_blocks(resident, out)?;
    capture.save_filters(out)?;
    capture.finish(log, out)
}

impl VnodeCapture<'_> {
    fn save_blocks(&self, resident: usize, out: &mut CheckpointWriter<'_>) -> io::Result<()> {
        let store = self.store;
        let width = (TAGS * KEYS_PER_STEP.get() / resident.max(1)).clamp(1, TAGS);
        for first in (0..TAGS).step_by(width) {
            let (mut step, tags) = (CaptureStep::default(), first..first + width);
            store.write(self.vnode, UnixMs(0), |keys| {
                let mut changed =
                    keys.vnode.observer.active().and_then(|it| it.checkpoint.as_mut());
                let save = |block: &Block| match &mut changed {
                    // It would take long to save twice.
                    Some(changed) if block.large_ref().is_some_and(Entry::is_paged_by_chunks) => {
                        changed.record(store.seed().hash_key(block.key()))
                    }
                    _ => step.add(store, block),
                };
                keys.table.visit_resident(|tag| tags.contains(&tag.into()), save);
            });
            step.write(store, out)?;
        }
        Ok(())
    }

    fn save_filters(&mut self, out: &mut CheckpointWriter<'_>) -> io::Result<()> {
        let mut next = Some(0);
        while let Some(from) = next {
            let (mut filters, ranges) = (Vec::new(), (from, RANGES_PER_STEP.get()));
            next = self.store.read(self.vnode, UnixMs(0), |keys| {
                self.index.encode_filters(keys.table.overflow()?, ranges, &mut filters)
            });
            out.append(RecordKind::Filters, &filters)?;
        }
        Ok(())
    }

    fn finish(mut self, log: &Log, out: &mut CheckpointWriter<'_>) -> io::Result<SavedVnode> {
        let (store, mut step) = (self.store, CaptureStep::default());
        // A state in parts must be wholly before the position, or wholly after it.
        let no_unfinished_state = store.lock_off_lock_states();
        let (changed, state, saved) = store.write(self.vnode, UnixMs(0), |keys| {
            let changed = keys.vnode.observer.update(|all| all.checkpoint.take());
            let changed = changed.expect("it has subscribed");
            if changed.is_all {
                keys.table.visit_resident(|_| true, |block| step.add(store, block));
            }
            for &hash in changed.hashes.keys().filter(|_| !changed.is_all) {
                // Several keys may have the hash.
                keys.table.get_resident(hash, |block| {
                    if block.has_hash(store.seed(), hash) {
                        step.add(store, block);
                    }
                    false
                });
            }
            if let Some(overflow) = keys.table.read().overflow() {
                self.index.encode_filters(overflow, (0, usize::MAX), &mut step.filters);
            }
            let position = log.lane_end(log.lane(self.vnode));
            let saved = SavedVnode { position, is_only_replica: keys.vnode.is_only_replica };
            (changed, encode_state(keys), saved)
        });
        drop(no_unfinished_state);
        out.append(RecordKind::Changed, &changed.encode())?;
        step.write(store, out)?;
        out.append(RecordKind::State, &state)?;
        Ok(saved)
    }
}

impl Drop for VnodeCapture<'_> {
    fn drop(&mut self) {
        self.store.state(self.vnode).observer.update(|all| all.checkpoint = None);
    }
}

fn encode_counts(counts: KeyCounts, out: &mut Vec<u8>) {
    let KeyCounts { live, expiring, with_expiring_fields } = counts;
    [live, expiring, with_expiring_fields].into_iter().for_each(|it| out.put_varint(it as u64));
}

/// What the resident blocks alone do not tell.
fn encode_state(keys: &VnodeWrite<'_>) -> Vec<u8> {
    let (vnode, mut out) = (&*keys.vnode, Vec::new());
    IndexEncoder::encode_index(keys.table.read().overflow(), &mut out);
    out.put_u64(vnode.hlc.0);
    vnode.cleared_at.encode(&mut out);
    out.put_varint(vnode.overflow_stored as u64);
    out.put_varint(vnode.key_size_max as u64);
    let (live, expiring) = (vnode.live, vnode.expiring);
    let with_expiring_fields = vnode.with_expiring_fields;
    encode_counts(KeyCounts { live, expiring, with_expiring_fields }, &mut out);
    out.put_varint(vnode.other_databases.len() as u64);
    for (database, &counts) in &vnode.other_databases {
        out.put_u8(database.0);
        encode_counts(counts, &mut out);
    }
    // Most vnodes of a shard's store are empty.
    if vnode.key_count > 0 {
        vnode.stale.words().into_iter().for_each(|word| out.put_u64(word));
        vnode.tree.buckets().iter().for_each(|bucket| out.put_u128(bucket.0));
    }
    vnode.gc.encode(&mut out);
    keys.encode_flush_state(&mut out);
    vnode.patched_values.keys().for_each(|&hash| out.put_u64(hash));
    out
}
