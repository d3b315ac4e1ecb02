//! Replays a log whose changed values exceed the memory budget, as after that was lowered.
//!
//! A value with Join frames can be spilled only once its state is appended, and that must follow
//! the key's last frame. So the rest of the log is first sorted by vnode into the page file. After
//! the log has started, one vnode at a time is completed and spilled.
//!
//! ```text
//! item   kind u8 │ segment varint │ offset varint │ length varint │ payload, unless it is long
//! ```
//!
//! Invariant: a vnode's frames are still applied in order, and nothing is appended for it before
//! the last. So a crash in between changes nothing that the next replay can see.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use kvorum_base::id::VnodeId;
use kvorum_base::threshold::Threshold;
use kvorum_base::time::UnixMs;
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_runtime::info;
use kvorum_runtime::time::Instant;
use kvorum_value::paging::{PageQueue, PageStore};

use crate::log::Log;
use crate::log::frame::{FrameKind, HEADER_SIZE};
use crate::log::position::LogPosition;
use crate::log::scan::AffectedVnodes;
use crate::store::Store;

use super::{CorruptRange, Corruption, RecoveryReport};

/// Bytes of a vnode's items that are written at once.
const BLOCK_SIZE: Threshold = Threshold { product: 12 << 10, tests: 256 };

/// A longer payload is read from the log again.
const COPIED_SIZE_MAX: usize = 2 << 10;

/// Set in the kind of an item that has its payload.
const HAS_PAYLOAD: u8 = 128;

/// The frames of one vnode, in order.
#[derive(Debug, Default)]
struct FrameQueue {
    blocks: PageQueue,
    last: Vec<u8>,
}

/// The frames that a recovery has yet to apply.
#[derive(Debug, Default)]
pub struct DeferredFrames(BTreeMap<VnodeId, FrameQueue>);

/// The payload of a frame, or only its length.
#[derive(Clone, Copy)]
pub(super) enum FramePayload<'a> {
    Read(&'a [u8]),
    Unread(usize),
}

impl DeferredFrames {
    pub(super) fn push(
        &mut self,
        pages: &Arc<dyn PageStore>,
        (kind, vnode, position): (FrameKind, VnodeId, LogPosition),
        payload: FramePayload<'_>,
    ) {
        let FrameQueue { blocks, last } = self.0.entry(vnode).or_default();
        let (len, copied) = match payload {
            FramePayload::Read(all) => {
                (all.len(), Some(all).filter(|_| all.len() <= COPIED_SIZE_MAX))
            }
            FramePayload::Unread(len) => (len, None),
        };
        last.put_u8(kind as u8 | copied.map_or(0, |_| HAS_PAYLOAD));
        [position.segment, position.offset, len as u32]
            .iter()
            .for_each(|&it| last.put_varint(it.into()));
        last.put(copied.unwrap_or_default());
        if last.len() >= BLOCK_SIZE.get() {
            blocks.push(pages, &std::mem::take(last));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the frames of other vnodes.
    pub(super) fn extend(&mut self, other: DeferredFrames) {
        self.0.extend(other.0);
    }
}

/// Applies the frames that [`recover`](super::recover) has deferred. `log` must have started.
///
/// # Errors
/// The disk fails, or has no space for the values that do not fit in memory.
pub fn replay_deferred(log: &Log, store: &Store, report: &mut RecoveryReport) -> io::Result<()> {
    let DeferredFrames(queues) = std::mem::take(&mut report.deferred);
    queues.keys().for_each(|&vnode| store.mark_deferred(vnode));
    let (count, begun) = (queues.len(), Instant::now());
    for (done, (vnode, FrameQueue { mut blocks, last })) in queues.into_iter().enumerate() {
        if done.is_multiple_of(count.div_ceil(4)) {
            info!(
                "recovering: moving values to disk to stay within maxmemory, {} %",
                100 * done / count
            );
        }
        let mut next_sweep = 0;
        for block in std::iter::from_fn(|| blocks.pop()).chain([last]) {
            let mut items = Cursor::new(&block);
            while !items.is_empty() {
                replay_item(log, store, vnode, &mut items, report)?;
                // No sweep can spill this vnode's changed values yet, and each would visit them all.
                if store.used() >= next_sweep {
                    store.spill_if_needed(UnixMs(0));
                    let excess = store.used().saturating_sub(store.spill_limit());
                    next_sweep = if excess > 0 { store.used() + excess / 8 } else { 0 };
                }
            }
        }
        report.hlc_max = report.hlc_max.max(store.hlc(vnode));
        store.spill_replayed(vnode);
        check_memory(store)?;
    }
    log.raise_ceiling(report.hlc_max);
    report.seconds += begun.elapsed().as_secs_f64();
    store.drop_incomplete_states();
    Ok(())
}

fn decode_item<'a>(
    items: &mut Cursor<'a>,
) -> Result<(FrameKind, LogPosition, FramePayload<'a>), WireError> {
    let (tag, segment, offset) = (items.u8()?, items.varint()? as u32, items.varint()? as u32);
    let kind =
        FrameKind::from_code((tag & !HAS_PAYLOAD).into()).ok_or(WireError::Malformed("kind"))?;
    let payload = match (items.varint()? as usize, tag & HAS_PAYLOAD) {
        (len, 0) => FramePayload::Unread(len),
        (len, _) => FramePayload::Read(items.take(len)?),
    };
    Ok((kind, LogPosition { segment, offset }, payload))
}

fn replay_item(
    log: &Log,
    store: &Store,
    vnode: VnodeId,
    items: &mut Cursor<'_>,
    report: &mut RecoveryReport,
) -> io::Result<()> {
    let (kind, position, payload) = decode_item(items).expect("a page has what was written");
    let replay = |payload: &[u8]| {
        let replayed = store.write(vnode, UnixMs(0), |keys| keys.replay(kind, position, payload));
        replayed.map_err(Corruption::Record)
    };
    let (len, replayed) = match payload {
        FramePayload::Read(payload) => (payload.len(), replay(payload)),
        FramePayload::Unread(len) => match log.read(vnode, position, HEADER_SIZE + len) {
            Ok(payload) => (len, replay(&payload)),
            Err(why) if why.kind() == io::ErrorKind::InvalidData => {
                (len, Err(Corruption::Checksum))
            }
            Err(why) => return Err(why),
        },
    };
    if let Err(corruption) = replayed {
        let (start, suspect) = (u64::from(position.offset), AffectedVnodes::Vnode(vnode));
        let (lane, range) = (log.lane(vnode) as u16, start..start + (HEADER_SIZE + len) as u64);
        store.record_missing_frames([vnode]);
        let damage = CorruptRange { lane, segment: position.segment, range, suspect, corruption };
        report.record(log.layout(), damage);
    }
    Ok(())
}

/// Ends a replay that needs the disk to stay within the budget, and cannot write to it.
pub(super) fn check_memory(store: &Store) -> io::Result<()> {
    if !store.cannot_spill_excess() {
        return Ok(());
    }
    let why = "the data exceeds maxmemory, and the disk has no space for the rest; nothing is \
               lost. Free or add space, or raise maxmemory";
    Err(io::Error::new(io::ErrorKind::StorageFull, why))
}
