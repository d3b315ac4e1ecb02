//! Deduplicates `expired` keyspace events, so that each expiry is announced once.
//!
//! ```text
//!  ── announced ──┬── announced by the next sweep, or by a write before it ──►  expiry time
//!             watermark
//! ```
//!
//! Each vnode has a watermark: every key that expired up to it has been announced. The vnode's
//! coordinator raises it and sends it to its peers together with the events, so the next
//! coordinator continues where this one stopped. On the wire watermarks are runs of vnodes:
//!
//! ```text
//!  { first vnode u16 │ count u16 │ Unix milliseconds u64 } …
//! ```
//!
//! A linear group has no watermarks: its leader deletes each expired key, and announces that.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};

use super::clock;
use kvorum_anti_entropy::gc_watermark::promise_horizon;
use kvorum_base::id::VnodeId;
use kvorum_base::limits::VNODES_MAX;
use kvorum_base::time::UnixMs;
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_runtime::lock::Mutex;

/// How long an announced key is remembered if no watermark passes it.
const REMEMBER_MS_MAX: u64 = 60_000;

/// The expiries that have been announced.
#[derive(Debug)]
pub(crate) struct ExpiredEvents {
    /// When this node's last full sweep began.
    swept: AtomicU64,
    /// By vnode; zero while no coordinator has reported one.
    watermarks: Box<[AtomicU64]>,
    /// Keys announced above their vnode's watermark, with their expiry times.
    announced: Mutex<HashMap<Vec<u8>, (VnodeId, UnixMs)>>,
    /// Keys that had expired by the time they were stored, so the watermark may have passed them.
    overdue: Mutex<HashMap<Vec<u8>, UnixMs>>,
}

impl Default for ExpiredEvents {
    fn default() -> ExpiredEvents {
        let watermarks = (0..VNODES_MAX).map(|_| AtomicU64::new(0)).collect();
        let (swept, announced, overdue) = Default::default();
        ExpiredEvents { swept, watermarks, announced, overdue }
    }
}

impl ExpiredEvents {
    /// Whether it must be announced that `key` expired `at`. The caller holds the vnode's lock.
    pub(crate) fn should_announce(&self, vnode: VnodeId, key: &[u8], at: UnixMs) -> bool {
        let is_overdue = self.overdue.lock().remove(key) == Some(at);
        (is_overdue || at > self.watermark(vnode))
            && self.announced.lock().insert(key.to_vec(), (vnode, at)) != Some((vnode, at))
    }

    /// A write has stored `key`, which expires `at`. Its batch may have read the clock long before
    /// `now`. The caller holds the vnode's lock.
    pub(crate) fn on_stored(&self, key: &[u8], at: UnixMs, now: UnixMs) {
        if at <= now {
            self.overdue.lock().insert(key.to_vec(), at);
        }
    }

    /// Up to when the expiries of `vnode` have been announced. A coordinator of an earlier release
    /// does not report that, and is assumed to keep pace with this node's sweeps.
    pub(crate) fn watermark(&self, vnode: VnodeId) -> UnixMs {
        match self.watermarks[vnode.index()].load(Ordering::Relaxed) {
            0 => UnixMs(self.swept.load(Ordering::Relaxed)),
            reported => UnixMs(reported),
        }
    }

    /// Every key of `vnode` that expired up to `to` has been announced.
    pub(crate) fn raise(&self, vnode: VnodeId, to: UnixMs) {
        self.watermarks[vnode.index()].fetch_max(to.0, Ordering::Relaxed);
    }

    /// Forgets the watermarks after `horizon`, because the time has stepped back.
    pub(crate) fn withdraw_above(&self, horizon: UnixMs) {
        for watermark in &self.watermarks {
            if watermark.load(Ordering::Relaxed) > horizon.0 {
                watermark.store(0, Ordering::Relaxed);
            }
        }
    }

    /// Records that a sweep has visited all keys that had expired by `now`.
    pub(crate) fn sweep(&self, now: UnixMs) {
        self.swept.store(now.0, Ordering::Relaxed);
        let is_needed =
            |vnode, at: UnixMs| at > self.watermark(vnode) && at.0 + REMEMBER_MS_MAX > now.0;
        self.announced.lock().retain(|_, &mut (vnode, at)| is_needed(vnode, at));
        self.overdue.lock().retain(|_, at| at.0 + REMEMBER_MS_MAX > now.0);
    }

    /// Like [`Self::should_announce`], for a key that a leader has just deleted.
    pub(crate) fn on_deleted(&self, vnode: VnodeId, key: &[u8], at: UnixMs) -> bool {
        self.announced.lock().remove(key) != Some((vnode, at))
    }

    /// Forgets the keys that expired before `time`, and leaves the watermarks as they are.
    pub(crate) fn forget_before(&self, time: UnixMs) {
        self.announced.lock().retain(|_, (_, at)| *at >= time);
        self.overdue.lock().retain(|_, at| *at >= time);
    }

    /// Encodes the known watermarks of `vnodes` for a peer.
    pub(crate) fn encode(&self, vnodes: impl Iterator<Item = VnodeId>) -> Vec<u8> {
        let load =
            |vnode: VnodeId| (vnode.0, self.watermarks[vnode.index()].load(Ordering::Relaxed));
        let known: Vec<(u16, u64)> = vnodes.map(load).filter(|&(_, at)| at > 0).collect();
        let mut out = Vec::new();
        for run in known.chunk_by(|one, next| (one.0 + 1, one.1) == *next) {
            out.put_u16(run[0].0);
            out.put_u16(run.len() as u16);
            out.put_u64(run[0].1);
        }
        out
    }

    /// Raises the watermarks to those that a peer has encoded, unless its clock was far ahead.
    pub(crate) fn merge(&self, encoded: &[u8]) -> Result<(), WireError> {
        let (mut cursor, horizon) = (Cursor::new(encoded), promise_horizon(clock::now()).ms());
        while !cursor.is_empty() {
            let (first, count, to) = (cursor.u16()?, cursor.u16()?, UnixMs(cursor.u64()?));
            let end = first.checked_add(count).filter(|&end| end <= VNODES_MAX);
            let end = end.ok_or(WireError::Malformed("run of vnodes"))?;
            if to <= horizon {
                (first..end).for_each(|vnode| self.raise(VnodeId(vnode), to));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_is_announced_once() {
        let events = ExpiredEvents::default();
        let should_announce = |key: &[u8], at| events.should_announce(VnodeId(0), key, UnixMs(at));
        assert!(should_announce(b"a", 5) && !should_announce(b"a", 5));
        assert!(should_announce(b"a", 6), "it was written between");
        events.sweep(UnixMs(7));
        assert!(!should_announce(b"a", 5) && !should_announce(b"b", 7));
        assert!(should_announce(b"a", 8), "it was written again, and expired again");
    }

    #[test]
    fn key_stored_after_its_expiry_is_announced_once_below_the_watermark() {
        let events = ExpiredEvents::default();
        events.raise(VnodeId(0), UnixMs(7));
        events.on_stored(b"a", UnixMs(5), UnixMs(8));
        let should_announce = || events.should_announce(VnodeId(0), b"a", UnixMs(5));
        assert!(should_announce() && !should_announce());
    }

    #[test]
    fn next_coordinator_continues_at_the_reported_watermark() {
        let (old, next) = (ExpiredEvents::default(), ExpiredEvents::default());
        [1, 2].into_iter().for_each(|vnode| old.raise(VnodeId(vnode), UnixMs(5)));
        let encoded = old.encode((0..4).map(VnodeId));
        assert_eq!(encoded, [1, 0, 2, 0, 5, 0, 0, 0, 0, 0, 0, 0]);
        next.merge(&encoded).unwrap();
        next.sweep(UnixMs(9));
        assert_eq!([0, 1, 2, 3].map(|vnode| next.watermark(VnodeId(vnode)).0), [9, 5, 5, 9]);
        assert!(next.merge(&encoded[..11]).is_err() && next.merge(&[0xFF; 12]).is_err());
    }
}
