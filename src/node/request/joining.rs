//! Changes that other nodes coordinated are joined into what this node holds.

use std::io;

use smallvec::SmallVec;
use tracing::error;

use crate::base::id::VnodeId;
use crate::base::time::Hlc;
use crate::node::task::Missed;
use crate::node::task::batch::{Batch, PeerIndex};
use crate::storage::log::ahead::Ahead;
use crate::storage::store::beside::{self, Snapshot};
use crate::storage::store::merging::Merged;
use crate::storage::store::vnode_write::VnodeWrite;
use crate::value::record::{self, LONG, Record};

use super::Requests;
use super::beside::TRIES;
use super::unit::each_once;

/// What became of a peer's record.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::node) struct Joined {
    /// Whether this node holds it.
    pub(in crate::node) is_held: bool,
    /// Whether it was news by somebody who cannot tell others of it any more.
    pub(in crate::node) is_orphan: bool,
}

/// A peer's record.
struct Came<'r> {
    vnode: VnodeId,
    key: &'r [u8],
    record: &'r Record<'r>,
    bytes: &'r [u8],
}

impl Came<'_> {
    fn merge(&self, keys: &mut VnodeWrite<'_>, told: Hlc) -> Merged {
        keys.merge_told(self.key, self.record, self.bytes, told)
    }
}

impl Requests {
    /// Joins the change with this `number` of a peer's stream. One that cannot be joined, because it
    /// or the value on disk is unreadable, is not acknowledged: it comes again on the next link.
    pub(in crate::node) fn join(
        &self,
        batch: &mut Batch,
        (peer, number): (PeerIndex, u64),
        vnode: VnodeId,
        bytes: &[u8],
    ) {
        if !self.join_from(batch, vnode, bytes, None).is_held && self.takes_changes_of(vnode) {
            self.links.begin_apart(peer, number);
            self.links.cut(peer);
        }
    }

    /// If not, this node is not quorum-eligible and recovers the vnode later: its WAL is failing,
    /// or it has not heard of the vnode's ring yet.
    fn takes_changes_of(&self, vnode: VnodeId) -> bool {
        !self.engine.ignores_changes() && vnode.0 < self.cluster.routes.vnodes()
    }

    /// Joins a record that came beside the stream, whose sender stands on the floor `told`: see
    /// [`VnodeWrite::merge_told`].
    pub(in crate::node) fn join_told(
        &self,
        batch: &mut Batch,
        vnode: VnodeId,
        bytes: &[u8],
        told: Hlc,
    ) -> Joined {
        self.join_from(batch, vnode, bytes, Some(told))
    }

    /// Without `told` nobody asks whether it is an orphan, which takes two locks.
    fn join_from(
        &self,
        batch: &mut Batch,
        vnode: VnodeId,
        bytes: &[u8],
        told: Option<Hlc>,
    ) -> Joined {
        if !self.takes_changes_of(vnode) {
            return Joined::default();
        }
        match bytes.len() > LONG {
            // The runtime's other tasks go on on another thread meanwhile.
            true => tokio::task::block_in_place(|| self.join_now(batch, vnode, bytes, told)),
            false => self.join_now(batch, vnode, bytes, told),
        }
    }

    fn join_now(
        &self,
        batch: &mut Batch,
        vnode: VnodeId,
        bytes: &[u8],
        told: Option<Hlc>,
    ) -> Joined {
        let seed = self.engine.store.seed();
        if let Some(parts) = record::decode_unit(bytes) {
            return self.join_unit(batch, vnode, &parts.unwrap_or_default());
        }
        match record::decode_by(bytes, seed) {
            Ok((key, mut record)) if record.verify() => {
                if !matches!(record, Record::Plain(_)) {
                    record.keep_digest(seed, seed.key(key));
                }
                let merged =
                    self.merge(batch, vnode, key, &record, bytes, told.unwrap_or_default());
                let is_news = merged == Merged::News;
                let is_orphan =
                    is_news && told.is_some() && self.has_lost_its_author(vnode, &record);
                return Joined { is_held: merged != Merged::Cold, is_orphan };
            }
            Ok(_) => error!(vnode = vnode.0, "a peer sent a record that does not verify"),
            Err(reason) => error!(vnode = vnode.0, %reason, "a peer sent an unreadable record"),
        }
        Joined::default()
    }

    /// Whether a record tells of a write above the floor by somebody who cannot tell others of it any more.
    fn has_lost_its_author(&self, vnode: VnodeId, record: &Record<'_>) -> bool {
        let (own, floor) = (self.engine.actor(), self.engine.store.floor_of(vnode));
        record.is_by(floor, |actor| actor != own && self.engine.life.is_over(actor))
    }

    /// Joins `record`, whose bytes are `bytes`, into what this node holds of `key`.
    pub(in crate::node) fn merge(
        &self,
        batch: &mut Batch,
        vnode: VnodeId,
        key: &[u8],
        record: &Record<'_>,
        bytes: &[u8],
        told: Hlc,
    ) -> Merged {
        self.merge_all(batch, &[Came { vnode, key, record, bytes }], told)
    }

    /// Joins records that are one change.
    fn join_unit(&self, batch: &mut Batch, vnode: VnodeId, parts: &[&[u8]]) -> Joined {
        let seed = self.engine.store.seed();
        let decoded: Result<SmallVec<[_; 4]>, _> =
            parts.iter().map(|bytes| record::decode_by(bytes, seed)).collect();
        let mut records = match decoded {
            Ok(records) if records.iter().all(|(_, one)| one.verify()) => records,
            _ => {
                error!(vnode = vnode.0, "a peer sent an unreadable unit");
                return Joined::default();
            }
        };
        records.iter_mut().for_each(|(key, record)| record.keep_digest(seed, seed.key(key)));
        let all = records.iter().zip(parts).map(|((key, record), bytes)| {
            let vnode = self.cluster.vnode_of(key);
            Came { vnode, key, record, bytes }
        });
        let merged = self.merge_all(batch, &all.collect::<SmallVec<[_; 4]>>(), Hlc::ZERO);
        Joined { is_held: merged != Merged::Cold, is_orphan: false }
    }

    /// Joins records, as one change if there are several.
    fn merge_all(&self, batch: &mut Batch, records: &[Came<'_>], told: Hlc) -> Merged {
        let store = &self.engine.store;
        let ahead = records.iter().find_map(|one| match one.record {
            Record::Whole(_) => store.write_ahead(one.vnode, one.bytes),
            _ => None,
        });
        let merged = match (records, ahead) {
            ([one], None) => self.engine.run_waiting(batch, |batch| {
                match store.write(one.vnode, batch.now, |keys| one.merge(keys, told)) {
                    Merged::Cold => Err(Missed::from_elem(one.key.to_vec(), 1)),
                    merged => Ok(merged),
                }
            }),
            (_, ahead) => self.merge_beside(batch, records, ahead, told),
        };
        if self.waiting.any() {
            self.note_changed(batch, records.iter().map(|one| one.key));
        }
        if let Err(why) = &merged {
            error!(vnode = records[0].vnode.0, %why, "a change was not joined: what it changes is on disk");
        }
        records.iter().for_each(|one| self.engine.note(batch, one.vnode));
        merged.unwrap_or(Merged::Cold)
    }

    /// Joins the long one of these records to what its key holds, and says which it is. If that has changed meanwhile,
    /// or a floor has risen, it does so again: under the vnode's lock everybody would wait.
    fn join_beside(
        &self,
        batch: &Batch,
        records: &[Came<'_>],
    ) -> Option<(Snapshot, (usize, beside::Joined))> {
        let store = &self.engine.store;
        let mut last = None;
        for _ in 0..TRIES {
            let homes = records.iter().map(|one| (one.vnode, one.key));
            let before = store.snapshot(homes, batch.now)?;
            let (nth, joined) = records.iter().enumerate().find_map(|(nth, one)| {
                let floor = store.floor_of(one.vnode);
                Some((nth, before.join(one.key, one.record, floor)?))
            })?;
            let Came { vnode, key, .. } = records[nth];
            let fits = store.write(vnode, batch.now, |keys| keys.fits(key, &before, &joined));
            last = Some((before, (nth, joined)));
            if fits {
                break;
            }
        }
        last
    }

    /// Joins records as one change. What takes long of a long one is done before the vnodes' locks are taken.
    fn merge_beside(
        &self,
        batch: &Batch,
        records: &[Came<'_>],
        ahead: Option<Ahead>,
        told: Hlc,
    ) -> io::Result<Merged> {
        let store = &self.engine.store;
        let homes = || records.iter().map(|one| (one.vnode, one.key));
        let vnodes = each_once(homes().map(|(vnode, _)| vnode));
        if ahead.is_some() && self.engine.memory_is_bounded() {
            let cold = self.engine.cold_among(homes(), batch.now);
            if !cold.is_empty() {
                tokio::task::block_in_place(|| self.engine.warm_waiting(batch, &cold))?;
            }
        }
        let is_long = ahead.is_some() && told == Hlc::ZERO;
        let beside = if is_long { self.join_beside(batch, records) } else { None };
        // What is there until then is let go of behind the locks, when nobody waits for that.
        let (before, mut joined) = beside.unzip();
        let _one = self.alone_in(&vnodes);
        store.unit_ahead(&vnodes, batch.now, ahead, |unit| {
            let mut all = Merged::Done;
            for (nth, one) in records.iter().enumerate() {
                let mut keys = unit.change(one.vnode).expect("it is held");
                let fits = |joined: &beside::Joined| {
                    before.as_ref().is_some_and(|before| keys.fits(one.key, before, joined))
                };
                let ready = joined.take_if(|(at, _)| *at == nth);
                let mut merged = match ready.filter(|(_, joined)| fits(joined)) {
                    Some((_, joined)) => keys.merge_joined(one.key, joined, one.bytes),
                    None => one.merge(&mut keys, told),
                };
                if merged == Merged::Cold {
                    // It has cooled again.
                    tokio::task::block_in_place(|| unit.warm(one.key))?;
                    let mut keys = unit.change(one.vnode).expect("it is held");
                    merged = one.merge(&mut keys, told);
                }
                if merged != Merged::Done {
                    all = merged;
                }
            }
            Ok(all)
        })
    }
}
