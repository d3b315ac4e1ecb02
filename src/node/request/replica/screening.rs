//! Screens each state that a peer sends outside its stream, before it is merged.
//!
//! A merge must not remove a value only because the peer is silent about it, nor reject one only
//! because this node is. Such [omissions](kvorum_value::omission) open a
//! [dispute](super::dispute_queue), and the other replicas decide.
//!
//! Invariant: the new writes of a state are merged at once, so an acknowledgement covers them. Only
//! a state that removes [outdated increments](kvorum_value::outdated_increments) waits whole.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use kvorum_anti_entropy::pending_sync::PendingSync;
use kvorum_base::id::{Actor, MemberIndex, VnodeId};
use kvorum_base::time::{Hlc, UnixMs};
use kvorum_causality::context::CausalContext;
use kvorum_causality::watermark::Watermark;
use kvorum_ring::database::{flush_marker_scope, name_of};
use kvorum_value::entry::Entry;
use kvorum_value::omission::{Omission, OmissionSearch, ReplicaCopy, has_new_writes};
use kvorum_value::outdated_increments::{self, CorrectedState, correct_hint};
use kvorum_value::record::{Record, encode_full_state};

use super::dispute_queue::{Dispute, DisputeQueue, DisputedRemoval, DisputedState};
use crate::cluster::Cluster;
use crate::common::batch::Batch;
use crate::engine::Engine;

/// The sender of a state.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StateSender<'a> {
    pub(crate) peer: MemberIndex,
    /// The GC watermark that it has sent with the state: what it lacks below that counts as dead.
    pub(crate) watermark: &'a Watermark,
}

/// A peer's state of a key, decoded with the store's seed.
#[derive(Clone, Copy)]
pub(super) struct IncomingState<'a> {
    pub(super) sender: StateSender<'a>,
    pub(super) vnode: VnodeId,
    pub(super) key: &'a [u8],
    pub(super) record: &'a Record<'a>,
    /// The encoded record; `None` if it has arrived in parts.
    pub(super) bytes: Option<&'a [u8]>,
}

impl IncomingState<'_> {
    /// What a dispute keeps of this state, or of `corrected` in its place.
    fn to_disputed(self, corrected: Option<Entry>) -> DisputedState {
        match (self.bytes, self.record, corrected) {
            (Some(bytes), _, None) => DisputedState::Record(bytes.to_vec()),
            (Some(_), _, Some(entry)) => {
                let mut bytes = Vec::new();
                encode_full_state(&mut bytes, self.key, &entry);
                DisputedState::Record(bytes)
            }
            (None, _, Some(entry)) => DisputedState::Assembled(Box::new(entry)),
            (None, Record::FullState(entry), None) => {
                DisputedState::Assembled(entry.clone().into())
            }
            (None, ..) => unreachable!("only a full state arrives in parts"),
        }
    }
}

/// What to do with a state now.
pub(super) enum Screening {
    /// Merge it with its sender's watermark.
    Merge,
    /// Merge it without that.
    MergeNewWrites,
    /// Merge this state in its place.
    MergeInstead(Box<Entry>),
    /// Nothing.
    Defer,
}

/// Finds the omissions between the local store and the peers' states.
pub(crate) struct OmissionScreen {
    engine: Arc<Engine>,
    cluster: Arc<Cluster>,
    /// The disputes that it has opened.
    pub(crate) disputes: DisputeQueue,
}

impl OmissionScreen {
    pub(crate) fn new(engine: &Arc<Engine>, cluster: &Arc<Cluster>) -> OmissionScreen {
        let (engine, cluster) = (engine.clone(), cluster.clone());
        OmissionScreen { engine, cluster, disputes: DisputeQueue::default() }
    }

    /// Opens a dispute about `state` if it needs one.
    ///
    /// # Errors
    /// The local entry cannot be read from disk.
    pub(super) fn screen(
        &self,
        batch: &mut Batch,
        state: IncomingState<'_>,
    ) -> io::Result<Screening> {
        let IncomingState { sender, vnode, key, record, .. } = state;
        let (store, routes) = (&self.engine.store, &self.cluster.routes);
        let outline;
        let (theirs, ranges) = match record {
            Record::Plain(plain) => {
                outline = Entry::outline_of(plain);
                (&outline, None)
            }
            Record::FullState(entry) => (entry, None),
            Record::RangeDelta(delta) => (delta.entry(), Some(delta.ranges())),
            _ => return Ok(Screening::Merge),
        };
        let withdrawn_at = self.withdrawn_at(vnode);
        let is_hint = !routes.receives_writes(vnode, sender.peer);
        let has_watermark = !store.watermark(vnode).is_none() || !sender.watermark.is_none();
        if !has_watermark && withdrawn_at.is_none() && !is_hint
            || flush_marker_scope(key).is_some()
            || !routes.receives_writes(vnode, routes.me())
        {
            return Ok(Screening::Merge);
        }
        let (ours, watermark) = self.read_outline(batch, vnode, key)?;
        let is_fallback = |actor: Actor| {
            !routes.replicas(vnode).iter().any(|&it| actor.belongs_to(routes.node(it)))
        };
        if is_hint
            && let Some(corrected) =
                correct(&ours, record, |hint| correct_hint(&ours, hint, &is_fallback))
        {
            return Ok(Screening::MergeInstead(Box::new(corrected)));
        }
        if let Some(upto) = withdrawn_at
            && let Some(corrected) =
                correct(&ours, record, |it| outdated_increments::correct(&ours, it, upto))
        {
            return Ok(self.on_outdated_increments(state, corrected));
        }
        let local = ReplicaCopy { entry: &ours, watermark: &watermark };
        let remote = ReplicaCopy { entry: theirs, watermark: sender.watermark };
        // A node that has compared since its start lacks nothing.
        let may_have_lost =
            self.cluster.unsettled.read(|it| it.is_returning() || it.is_uncompared(vnode));
        // A full cache that has evicted without a member must not wait for polls at its return.
        let may_have_evicted_apart = self.engine.is_near_eviction.load(Ordering::Relaxed)
            && (watermark.has_authors() || sender.watermark.has_authors());
        let find = |holder: ReplicaCopy<'_>, lacker, ranges, doubts_new_writes| {
            let search =
                OmissionSearch { holder, lacker, ranges, doubts_new_writes, now: batch.now };
            let omission = search.run()?;
            let is_evictable = self.is_evictable(key, holder.entry, batch.now);
            (!is_evictable || !may_have_evicted_apart).then_some((omission, is_evictable))
        };
        let is_ignored = watermark.is_late(record.hlc_max(), sender.watermark)
            || matches!(record, Record::RangeDelta(it) if !it.has_base_in(&ours, &watermark));
        let removal = if is_ignored { None } else { find(local, remote, ranges, false) };
        let rejection = find(remote, local, None, may_have_lost).map(|(omission, _)| omission);
        let rejection = rejection.filter(|omission| !omission.witnesses.is_empty());
        let screening = match &removal {
            // Under a common watermark alone, a merge would take the state of an absent key as it is.
            None if rejection.is_some() && ours.is_absent() && !has_new_writes(remote, local) => {
                Screening::Defer
            }
            None => Screening::Merge,
            Some((omission, _)) if omission.has_new_writes => Screening::MergeNewWrites,
            Some(_) => Screening::Defer,
        };
        if removal.is_some() || rejection.is_some() {
            let removal =
                removal.map(|(omission, is_evictable)| DisputedRemoval { omission, is_evictable });
            let is_blocking = removal.is_some() || may_have_lost;
            self.disputes
                .open(Dispute { removal, rejection, ..self.dispute(state, None) }, is_blocking);
        }
        Ok(screening)
    }

    /// The [outline](kvorum_storage::store::vnode_read::VnodeRead::outline) of `key`, and the GC
    /// watermark that is valid for it.
    pub(crate) fn read_outline(
        &self,
        batch: &mut Batch,
        vnode: VnodeId,
        key: &[u8],
    ) -> io::Result<(Entry, Watermark)> {
        let store = &self.engine.store;
        self.engine.run_loading_blocking(batch, |batch| {
            store.read(vnode, batch.now, |keys| {
                let (entry, cold) = (keys.outline(key), keys.missing());
                if cold.is_empty() { Ok((entry, store.watermark(vnode))) } else { Err(cold) }
            })
        })
    }

    /// When the common watermark of `vnode` was last withdrawn, if no later one has replaced it.
    fn withdrawn_at(&self, vnode: VnodeId) -> Option<Hlc> {
        let state = &self.engine.node_state;
        let is_withdrawn =
            self.engine.store.watermark(vnode).common() == Hlc::ZERO && state.lineage().resets > 0;
        is_withdrawn.then(|| state.forked_at())
    }

    fn on_outdated_increments(
        &self,
        state: IncomingState<'_>,
        corrected: CorrectedState,
    ) -> Screening {
        if !corrected.removes_local {
            return Screening::MergeInstead(Box::new(corrected.entry));
        }
        // Without witnesses there is no poll: the increments are set aside, and removed.
        let (witnesses, required) = (Default::default(), CausalContext::new());
        let written_at = Hlc::ZERO..=Hlc::ZERO;
        let omission = Omission { witnesses, required, has_new_writes: true, written_at };
        let removal = Some(DisputedRemoval { omission, is_evictable: false });
        self.disputes.open(Dispute { removal, ..self.dispute(state, Some(corrected.entry)) }, true);
        Screening::Defer
    }

    fn dispute(&self, state: IncomingState<'_>, corrected: Option<Entry>) -> Dispute {
        Dispute {
            peer: self.cluster.routes.node(state.sender.peer),
            vnode: state.vnode,
            key: state.key.to_vec(),
            state: state.to_disputed(corrected),
            peer_watermark: state.sender.watermark.clone(),
            opened_at: self.cluster.unsettled.read(PendingSync::seq),
            removal: None,
            rejection: None,
        }
    }

    fn is_evictable(&self, key: &[u8], entry: &Entry, now: UnixMs) -> bool {
        let limits = self.engine.data_limits();
        let has_ttl = entry.visible(now).is_some_and(|(_, expire_at)| expire_at.is_some());
        let policy = || {
            let own = self.cluster.topology().keyspaces().policy_of(name_of(key));
            own.unwrap_or(self.engine.eviction_policy())
        };
        (limits.memory > 0 || limits.disk > 0) && policy().order(has_ttl).is_some()
    }
}

/// Calls `correction` with the whole state in `theirs`, if `ours` can have increments.
fn correct<T>(
    ours: &Entry,
    theirs: &Record<'_>,
    correction: impl FnOnce(&Entry) -> Option<T>,
) -> Option<T> {
    match theirs {
        _ if !ours.is_live() => None,
        Record::Plain(plain) => correction(&Entry::from_plain(plain)),
        Record::FullState(entry) => correction(entry),
        _ => None,
    }
}
