//! Replays a log whose changed values exceed the memory budget, as after that was lowered.
//!
//! A value with Join frames can be spilled only once its state is appended, and that must follow
//! the key's last frame. So the rest of the log is first sorted by vnode into the page file. After
//! the log has started, one vnode at a time is completed and spilled. A vnode that is large by itself,
//! as with one hash tag, is sorted further into *stripes* by the hashes of its keys.
//!
//! ```text
//! item   kind u8 │ stripe u8 │ segment varint │ offset varint │ length varint │ payload, unless it is long
//! ```
//!
//! Invariant: a key's frames and its vnode's flushes are still applied in order, and nothing is
//! appended for the key before the last of them. So a crash in between changes nothing that the next
//! replay can see.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use kvorum_base::id::VnodeId;
use kvorum_base::threshold::Threshold;
use kvorum_base::time::UnixMs;
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_ring::database::flush_marker_scope;
use kvorum_runtime::info;
use kvorum_runtime::time::Instant;
use kvorum_value::paging::{PageQueue, PageStore};
use kvorum_value::record::decode_key;

use crate::log::Log;
use crate::log::frame::{FrameKind, HEADER_SIZE};
use crate::log::position::LogPosition;
use crate::log::scan::AffectedVnodes;
use crate::store::Store;

use super::checkpoint::{abandon, check_undamaged};
use super::key_file::KeyStub;
use super::{CorruptRange, Corruption, RecoveryReport};

/// Bytes of a vnode's items that are written at once.
const BLOCK_SIZE: Threshold = Threshold { product: 12 << 10, tests: 256 };

/// A longer payload is read from the log again.
const COPIED_SIZE_MAX: usize = 2 << 10;

/// Set in the kind of an item that has its payload.
const HAS_PAYLOAD: u8 = 128;

/// The frames that are completed together may have this part of the budget.
const BUDGET_DIVISOR: usize = 8;

const STRIPES: usize = 256;

/// A deferred frame.
#[derive(Clone, Copy)]
struct FrameItem<'a> {
    kind: FrameKind,
    stripe: u8,
    position: LogPosition,
    /// Of the payload.
    len: usize,
    payload: Option<&'a [u8]>,
}

impl<'a> FrameItem<'a> {
    fn encode(self, out: &mut Vec<u8>) {
        let FrameItem { kind, stripe, position, len, payload } = self;
        out.put(&[kind as u8 | payload.map_or(0, |_| HAS_PAYLOAD), stripe]);
        for number in [position.segment, position.offset, len as u32] {
            out.put_varint(number.into());
        }
        out.put(payload.unwrap_or_default());
    }

    fn decode(items: &mut Cursor<'a>) -> Result<FrameItem<'a>, WireError> {
        let (tag, stripe) = (items.u8()?, items.u8()?);
        let kind = FrameKind::from_code((tag & !HAS_PAYLOAD).into());
        let kind = kind.ok_or(WireError::Malformed("kind"))?;
        let (segment, offset) = (items.varint()? as u32, items.varint()? as u32);
        let len = items.varint()? as usize;
        let payload = (tag & HAS_PAYLOAD != 0).then(|| items.take(len)).transpose()?;
        Ok(FrameItem { kind, stripe, position: LogPosition { segment, offset }, len, payload })
    }
}

/// Frames of one vnode, in order.
#[derive(Debug, Default)]
struct FrameQueue {
    blocks: PageQueue,
    last: Vec<u8>,
    /// The size of the payloads.
    bytes: usize,
    /// The last frame that may change any key.
    last_flush: Option<LogPosition>,
}

impl FrameQueue {
    fn push(&mut self, pages: &Arc<dyn PageStore>, item: FrameItem<'_>) {
        item.encode(&mut self.last);
        self.bytes += item.len;
        if self.last.len() >= BLOCK_SIZE.get() {
            self.blocks.push(pages, &std::mem::take(&mut self.last));
        }
    }

    fn drain(mut self, mut visit: impl FnMut(FrameItem<'_>) -> io::Result<()>) -> io::Result<()> {
        for block in std::iter::from_fn(|| self.blocks.pop()).chain([self.last]) {
            let mut items = Cursor::new(&block);
            while !items.is_empty() {
                visit(FrameItem::decode(&mut items).expect("a page has what was written"))?;
            }
        }
        Ok(())
    }
}

/// The frames that a recovery has yet to apply.
#[derive(Debug, Default)]
pub struct DeferredFrames(BTreeMap<VnodeId, FrameQueue>);

/// The payload of a frame, or what a key file has of it.
#[derive(Clone, Copy)]
pub(super) enum FramePayload<'a> {
    Read(&'a [u8]),
    Unread(KeyStub<'a>),
}

impl DeferredFrames {
    pub(super) fn push(
        &mut self,
        (store, pages): (&Store, &Arc<dyn PageStore>),
        (kind, vnode, position): (FrameKind, VnodeId, LogPosition),
        payload: FramePayload<'_>,
    ) {
        let (key, len, payload) = match payload {
            FramePayload::Read(all) => {
                let key = if kind == FrameKind::Gone { Some(all) } else { decode_key(all).ok() };
                (key.unwrap_or_default(), all.len(), (all.len() <= COPIED_SIZE_MAX).then_some(all))
            }
            FramePayload::Unread(stub) => (stub.key, stub.payload_len as usize, None),
        };
        // A watermark changes no key.
        let key = (kind != FrameKind::GcWatermark).then_some(key);
        let queue = self.0.entry(vnode).or_default();
        if key.is_some_and(|key| key.is_empty() || flush_marker_scope(key).is_some()) {
            queue.last_flush = Some(position);
        }
        let stripe = key.map_or(0, |key| store.stripe_of(key));
        queue.push(pages, FrameItem { kind, stripe, position, len, payload });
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
    for (done, (vnode, queue)) in queues.into_iter().enumerate() {
        if done.is_multiple_of(count.div_ceil(4)) {
            info!(
                "recovering: moving values to disk to stay within maxmemory, {} %",
                100 * done / count
            );
        }
        VnodeReplay { log, store, vnode, report, next_sweep: 0 }
            .run(queue)
            .map_err(|why| abandon(log, store, why))?;
        report.hlc_max = report.hlc_max.max(store.hlc(vnode));
    }
    log.raise_ceiling(report.hlc_max);
    report.seconds += begun.elapsed().as_secs_f64();
    store.drop_incomplete_states();
    Ok(())
}

/// Applies the deferred frames of one vnode.
struct VnodeReplay<'a> {
    log: &'a Log,
    store: &'a Store,
    vnode: VnodeId,
    report: &'a mut RecoveryReport,
    /// The memory use at which the next sweep is due.
    next_sweep: usize,
}

impl VnodeReplay<'_> {
    fn run(mut self, queue: FrameQueue) -> io::Result<()> {
        let share = (self.store.sweep.budget() / BUDGET_DIVISOR).max(1);
        let width = STRIPES / queue.bytes.div_ceil(share).next_power_of_two().min(STRIPES);
        let mut sorted = Vec::from_iter((0..STRIPES / width).map(|_| FrameQueue::default()));
        let (pages, last_flush) = (self.store.page_store(), queue.last_flush);
        queue.drain(|item| match &pages {
            Some(pages) if width < STRIPES && Some(item.position) > last_flush => {
                sorted[usize::from(item.stripe) / width].push(pages, item);
                Ok(())
            }
            _ => self.apply(item),
        })?;
        for (nth, queue) in sorted.into_iter().enumerate() {
            queue.drain(|item| self.apply(item))?;
            self.store.spill_replayed(self.vnode, u8::try_from((nth + 1) * width).ok());
            self.next_sweep = 0;
            check_memory(self.store)?;
        }
        Ok(())
    }

    fn apply(&mut self, item: FrameItem<'_>) -> io::Result<()> {
        let (log, store, vnode) = (self.log, self.store, self.vnode);
        let FrameItem { kind, position, len, payload, .. } = item;
        let replay = |payload: &[u8]| {
            let replayed = store.write(vnode, UnixMs(0), |it| it.replay(kind, position, payload));
            replayed.map_err(Corruption::Record)
        };
        let replayed = match payload {
            Some(payload) => replay(payload),
            None => match log.read(vnode, position, HEADER_SIZE + len) {
                Ok(payload) => replay(&payload),
                Err(why) if why.kind() == io::ErrorKind::InvalidData => Err(Corruption::Checksum),
                Err(why) => return Err(why),
            },
        };
        if let Err(corruption) = replayed {
            let (start, suspect) = (u64::from(position.offset), AffectedVnodes::Vnode(vnode));
            let (lane, range) = (log.lane(vnode) as u16, start..start + (HEADER_SIZE + len) as u64);
            store.record_missing_frames([vnode]);
            let segment = position.segment;
            let damage = CorruptRange { lane, segment, range, suspect, corruption };
            self.report.record(log.layout(), damage);
        }
        // At once, because a sweep would log the key without the frame.
        check_undamaged(store, self.report)?;
        // No sweep can spill the unfinished values yet, and each would visit them all.
        if store.used() >= self.next_sweep {
            store.spill_if_needed(UnixMs(0));
            let excess = store.used().saturating_sub(store.spill_limit());
            self.next_sweep = if excess > 0 { store.used() + excess / 8 } else { 0 };
        }
        Ok(())
    }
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
