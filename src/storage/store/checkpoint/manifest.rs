//! The last record of a checkpoint: what it takes for granted, and where the replay continues.
//!
//! ```text
//! manifest  seed check u64 │ budget u64 │ page stamp │ count varint │ lane … │ count varint │ vnode …
//! lane      oldest segment u32 │ end u64 │ CRC-32 of the last bytes before the end u32
//! vnode     position u64 │ is only replica u8
//! ```

use std::io;

use kvorum_base::id::VnodeId;
use kvorum_base::wire::{Cursor, WireError, WireWrite};

use crate::log::Log;
use crate::log::position::LogPosition;
use crate::store::Store;
use crate::store::page_file::retention::PageStamp;

/// Bytes that identify a log. They end with a frame that is unique.
const FINGERPRINT_SIZE: u32 = 4 << 10;

/// The part of a lane that a checkpoint relies on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LaneSpan {
    /// No key depends on an earlier segment.
    pub(crate) oldest: u32,
    end: LogPosition,
    fingerprint: u32,
}

impl LaneSpan {
    /// The span from the segment `oldest` to the written position `end`.
    pub(crate) fn new(log: &Log, lane: usize, oldest: u32, end: LogPosition) -> io::Result<Self> {
        let start = end.offset.saturating_sub(FINGERPRINT_SIZE);
        let mut bytes = vec![0; (end.offset - start) as usize];
        if log.read_range(lane, end.segment, start.into(), &mut bytes)? < bytes.len() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(LaneSpan { oldest, end, fingerprint: crc32fast::hash(&bytes) })
    }

    fn is_in(self, log: &Log, lane: usize) -> bool {
        let found = LaneSpan::new(log, lane, self.oldest, self.end);
        log.segments(lane).first().is_some_and(|first| first.number <= self.oldest)
            && found.is_ok_and(|found| found.fingerprint == self.fingerprint)
    }
}

/// How a vnode was saved.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SavedVnode {
    /// The checkpoint has the effect of the frames before this position, and of no other.
    pub(crate) position: LogPosition,
    /// That changes what a replay keeps.
    pub(super) is_only_replica: bool,
}

/// What a start must check before it uses a checkpoint.
#[derive(Clone, Debug)]
pub(crate) struct CheckpointManifest {
    seed_check: u64,
    budget: u64,
    pub(crate) stamp: PageStamp,
    pub(crate) lanes: Vec<LaneSpan>,
    pub(crate) vnodes: Vec<SavedVnode>,
}

fn seed_check(store: &Store) -> u64 {
    store.seed().hash_key(super::file::NAME.as_bytes())
}

impl CheckpointManifest {
    pub(crate) fn new(
        store: &Store,
        stamp: PageStamp,
        lanes: Vec<LaneSpan>,
        vnodes: Vec<SavedVnode>,
    ) -> CheckpointManifest {
        let budget = store.sweep.total_budget() as u64;
        CheckpointManifest { seed_check: seed_check(store), budget, stamp, lanes, vnodes }
    }

    /// Why it does not fit a store that is about to be loaded from `log`; `None` if it does.
    pub(crate) fn mismatch(&self, store: &Store, log: &Log) -> Option<&'static str> {
        let has_same_role = |(number, saved): (u16, &SavedVnode)| {
            store.state(VnodeId(number)).is_only_replica == saved.is_only_replica
        };
        // Without a limit, all keys belong in memory.
        let budget = store.sweep.total_budget() as u64;
        if self.seed_check != seed_check(store)
            || (self.lanes.len(), self.vnodes.len()) != (log.lanes(), store.vnodes.len())
        {
            Some("it belongs to another cluster")
        } else if budget < self.budget || (budget == 0) != (self.budget == 0) {
            Some("maxmemory has been lowered, set or removed")
        } else if !(0..).zip(&self.vnodes).all(has_same_role) {
            Some("the number of replicas has changed")
        } else if !self.lanes.iter().enumerate().all(|(lane, span)| span.is_in(log, lane)) {
            Some("the log has been compacted, truncated or replaced since")
        } else {
            None
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_u64(self.seed_check);
        out.put_u64(self.budget);
        self.stamp.encode(&mut out);
        out.put_varint(self.lanes.len() as u64);
        for lane in &self.lanes {
            out.put_u32(lane.oldest);
            lane.end.encode(&mut out);
            out.put_u32(lane.fingerprint);
        }
        out.put_varint(self.vnodes.len() as u64);
        for vnode in &self.vnodes {
            vnode.position.encode(&mut out);
            out.put_u8(vnode.is_only_replica.into());
        }
        out
    }

    pub(crate) fn decode(mut from: Cursor<'_>) -> Result<CheckpointManifest, WireError> {
        let (seed_check, budget, stamp) = (from.u64()?, from.u64()?, PageStamp::decode(&mut from)?);
        let (mut lanes, mut vnodes) = (Vec::new(), Vec::new());
        for _ in 0..from.varint()? {
            let (oldest, end) = (from.u32()?, LogPosition::decode(&mut from)?);
            lanes.push(LaneSpan { oldest, end, fingerprint: from.u32()? });
        }
        for _ in 0..from.varint()? {
            let position = LogPosition::decode(&mut from)?;
            vnodes.push(SavedVnode { position, is_only_replica: from.u8()? != 0 });
        }
        from.end()?;
        Ok(CheckpointManifest { seed_check, budget, stamp, lanes, vnodes })
    }
}
