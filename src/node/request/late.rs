//! Changes that come late, of a node whose place another one has taken.
//!
//! ```text
//!   n1 runs  a = 1, b = 2 ── freezes ─────────────────── wakes, and sends it to n2
//!   n2       a = 0, b = 0 ── takes over ── a = 7 ──────────────► a = 7, b = 0
//! ```
//!
//! What n1 had begun and nobody else had heard of was promised to nobody. Its clients were told so, or lost their
//! connection, and others have read meanwhile what was there without it. Joined key by key, one half of a transaction
//! would win and the other one lose. So whoever coordinates takes such a change as a whole if it has written none of its
//! keys since, and else none of it: it writes once more what it holds.
//!
//! The stream brings such a change whole. Where that has a gap a comparison would bring it key by key, so a node that was
//! replaced first offers its last transactions once more. Who has heard of them passes them over. It
//! dials the others when its heir has answered: who asks them sooner would be told of these keys one by one.

use std::collections::VecDeque;

use bytes::Bytes;
use parking_lot::Mutex;
use smallvec::SmallVec;

use crate::base::id::VnodeId;
use crate::base::time::Hlc;
use crate::command::key::as_it_is;
use crate::node::task::batch::{Batch, PeerIndex, Records};
use crate::peer::message::{Message, PUT_OFFERED, PUT_UNASKED};
use crate::value::record::{self, LONG, Record};

use super::Requests;
use super::unit::each_once;

/// A record, its vnode and its key.
type Part<'r> = (VnodeId, &'r [u8], Record<'r>, &'r [u8]);

/// So many bytes of transactions are kept for that, more than any node has under way.
const KEPT_BYTES_MAX: usize = 1 << 20;

/// The last transactions over several keys that this node coordinated and whose clients waited for others, each as its
/// record with the vnode that speaks for it.
#[derive(Debug, Default)]
pub(super) struct LastUnits(Mutex<(VecDeque<(VnodeId, Bytes)>, usize)>);

impl LastUnits {
    pub(super) fn note(&self, vnode: VnodeId, records: &Records) {
        let mut units = records.iter().filter(|record| record::is_unit(record));
        if let Some(unit) = units.next().filter(|unit| unit.len() <= LONG) {
            self.keep(vnode, unit);
        }
    }

    fn keep(&self, vnode: VnodeId, unit: &[u8]) {
        let (kept, size) = &mut *self.0.lock();
        *size += unit.len();
        kept.push_back((vnode, Bytes::copy_from_slice(unit)));
        while *size > KEPT_BYTES_MAX
            && let Some((_, first)) = kept.pop_front()
        {
            *size -= first.len();
        }
    }
}

impl Requests {
    /// Whether somebody else must have read this node's last transactions before `peer`: what that one learnt of them
    /// it would tell key by key.
    pub(in crate::node) fn meets_another_first(&self, peer: PeerIndex) -> bool {
        self.cluster.heir().is_some_and(|heir| heir != peer)
            && !self.last_units.0.lock().0.is_empty()
    }

    /// Takes the last transactions of an earlier process for this node's own.
    pub(in crate::node) fn remember_units(&self, units: &[Vec<Vec<u8>>]) {
        for records in units.iter().filter(|records| records.len() > 1) {
            let (mut unit, records) = (Vec::new(), records.iter().map(Vec::as_slice));
            record::encode_unit(&mut unit, records);
            if let Ok(key) = record::decode_key(&unit) {
                self.last_units.keep(self.cluster.vnode_of(key), &unit);
            }
        }
    }

    /// Offers this node's last transactions to `peer`, which may have taken its place. Whether it will answer.
    pub(in crate::node) fn offer_units(&self, peer: PeerIndex) -> bool {
        let Some(link) = self.links.outbox(peer).filter(|_| self.links.has_units(peer)) else {
            return false;
        };
        let (units, _) = &*self.last_units.0.lock();
        let offer = |id, (vnode, record): &(VnodeId, Bytes)| {
            link.send(&Message::Put { id, vnode: *vnode, record }).is_ok()
        };
        // The second time it changes nothing.
        units.iter().all(|unit| offer(PUT_UNASKED, unit))
            && units.back().is_some_and(|unit| offer(PUT_OFFERED, unit))
    }

    /// Joins what a peer had begun before others took its place, which was then.
    pub(in crate::node) fn join_late(
        &self,
        batch: &mut Batch,
        vnode: VnodeId,
        bytes: &[u8],
        since: Hlc,
    ) {
        let is_settled = match self.parts_of(bytes) {
            Some(parts) if bytes.len() <= LONG => self.settle_late(batch, &parts, since),
            _ => false,
        };
        if !is_settled {
            self.join(batch, vnode, bytes);
        }
    }

    /// What a record changes, if all of it can be read.
    fn parts_of<'r>(&self, bytes: &'r [u8]) -> Option<SmallVec<[Part<'r>; 2]>> {
        let seed = self.engine.store.seed();
        let parts = record::decode_unit(bytes).unwrap_or_else(|| Ok(vec![bytes])).ok()?;
        let part = |bytes: &'r [u8]| {
            let (key, record) = record::decode_by(bytes, seed).ok()?;
            record.verify().then(|| (self.cluster.vnode_of(key), key, record, bytes))
        };
        parts.into_iter().map(part).collect()
    }

    /// Whether this node has kept what it holds against that.
    fn settle_late(&self, batch: &mut Batch, parts: &[Part<'_>], since: Hlc) -> bool {
        let (store, me) = (&self.engine.store, self.cluster.routes.me());
        let homes = || parts.iter().map(|(vnode, key, ..)| (*vnode, *key));
        let vnodes = each_once(homes().map(|(vnode, _)| vnode));
        let is_mine =
            |vnode: &VnodeId| self.cluster.routes.standing(*vnode).coordinator == Some(me);
        if self.engine.ignores_changes() || !vnodes.iter().all(is_mine) {
            return false;
        }
        let cold = self.engine.cold_among(homes(), batch.now);
        let warm = || self.engine.warm_waiting(batch, &cold);
        if !cold.is_empty() && tokio::task::block_in_place(warm).is_err() {
            return false;
        }
        let (now, actor) = (batch.now, self.engine.actor());
        batch.records.clear();
        let records = &mut batch.records;
        let one = self.alone_in(&vnodes);
        let kept = store.unit(&vnodes, now, |unit| {
            let is_written = |(_, key, ..): &Part<'_>| {
                unit.read(key).is_some_and(|keys| keys.was_written(key, actor, since))
            };
            if !parts.iter().any(is_written) {
                return SmallVec::new();
            }
            let mut kept = SmallVec::<[Vec<u8>; 1]>::new();
            for (_, key, record, bytes) in parts {
                let change = as_it_is(&*unit, now, key);
                let mut keys = unit.keys_with(key).expect("all are held");
                let before = keys.read().state_digest(key);
                let _ = keys.merge(key, record, bytes);
                let is_news = keys.read().state_digest(key) != before;
                if is_news && keys.apply(key, &change, actor, &mut records.bytes).is_ok() {
                    records.mark();
                    kept.push(key.to_vec());
                }
            }
            kept
        });
        drop(one);
        if kept.is_empty() {
            return false;
        }
        self.metrics.late_changes_refused.bump();
        self.conclude_unit(batch, &vnodes, &kept);
        self.replicate(batch, vnodes[0], &[], None, 1);
        true
    }
}
