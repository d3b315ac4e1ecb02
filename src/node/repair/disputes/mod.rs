//! Resolves [disputes](crate::request::replica::dispute_queue), so that one replica that has lost
//! records does not delete them on the others.
//!
//! ```text
//!                           on the replica that holds the value     on the one that omits it
//!   poll ─┬─ Lost           keep it                                 take it back
//!         ├─ Suspect        keep it until another replica can vote
//!         └─ otherwise      set the key aside, sync, and drop it
//! ```
//!
//! Each side runs its own poll, so no node changes its data on the word of one peer.

mod poll;
pub(crate) mod set_aside;
mod unconfirmed_drops;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kvorum_anti_entropy::holder_poll::{HolderPoll, KnownDeletes, Verdict, Vote};
use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::time::Dot;
use kvorum_causality::watermark::Watermark;
use kvorum_runtime::task::spawn_blocking;
use kvorum_runtime::time::timeout;
use kvorum_runtime::{error, warn};
use kvorum_value::omission::Omission;

use super::exchange_mailbox::ExchangeMailboxes;
use super::gc_watermark::GcService;
use super::pending_sync::PendingSyncDriver;
use crate::common::options::Options;
use crate::request::Executor;
use crate::request::replica::dispute_queue::{Dispute, DisputeQueue};

use poll::{Ballot, PollService};
use set_aside::SetAsideFiles;

/// While there are set-aside files, they are listed this often: an operator may remove them.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);

/// What to do about one dispute.
#[derive(Clone, Copy, Debug)]
struct Resolution {
    /// Merge the peer's state, and so drop local values.
    drops: bool,
    /// Take the peer's values back.
    takes_back: bool,
    /// Whether the values that it drops or takes back are [unconfirmed drops](unconfirmed_drops).
    is_unconfirmed: bool,
}

/// The background job that resolves this node's disputes.
pub(crate) struct DisputeResolver {
    executor: Arc<Executor>,
    pending_sync: Arc<PendingSyncDriver>,
    gc: Arc<GcService>,
    mailboxes: ExchangeMailboxes,
    pub(crate) polls: Arc<PollService>,
    /// The keys that it has dropped.
    pub(crate) set_aside: SetAsideFiles,
}

impl DisputeResolver {
    pub(super) fn new(
        executor: &Arc<Executor>,
        pending_sync: &Arc<PendingSyncDriver>,
        gc: &Arc<GcService>,
        mailboxes: &ExchangeMailboxes,
        options: &Options,
    ) -> DisputeResolver {
        DisputeResolver {
            executor: executor.clone(),
            pending_sync: pending_sync.clone(),
            gc: gc.clone(),
            mailboxes: mailboxes.clone(),
            polls: Arc::new(PollService::new(executor)),
            set_aside: SetAsideFiles::new(&executor.engine, &executor.metrics, options),
        }
    }

    fn queue(&self) -> &DisputeQueue {
        &self.executor.receiver.screen.disputes
    }

    /// Start it after the initial handshakes, or it would decide without replicas that are up.
    pub(crate) async fn run(self: Arc<DisputeResolver>) {
        let resolver = self.clone();
        let _ = spawn_blocking(move || resolver.set_aside.open()).await;
        // The files are named and removed by the time, and a wall clock alone may be wrong.
        self.executor.cluster.time.wait_until_confirmed().await;
        loop {
            let store = &self.executor.engine.store;
            self.polls.drops.lock().review(|vnode| store.watermark(vnode).common());
            let (round, last) = self.queue().take_round();
            let resolver = self.clone();
            if !round.is_empty() {
                let resolutions = self.decide(&round).await;
                let is_done = spawn_blocking(move || resolver.apply(&round, &resolutions)).await;
                self.queue().close_round(last, !is_done.unwrap_or(false));
                self.mailboxes.wake_all();
            } else if self.set_aside.files().is_empty() {
                self.queue().wake.notified().await;
            } else if timeout(SWEEP_INTERVAL, self.queue().wake.notified()).await.is_err() {
                let _ = spawn_blocking(move || resolver.set_aside.sweep()).await;
            }
        }
    }

    /// Polls the replicas about all witnesses of a round.
    async fn decide(&self, round: &[Dispute]) -> Vec<Resolution> {
        let Executor { cluster, engine, .. } = &*self.executor;
        let mut ballots = Vec::new();
        for Dispute { peer, vnode, key, peer_watermark, removal, rejection, .. } in round {
            let mut add = |omission: &Omission, poll: HolderPoll| {
                let ballot = |it| Ballot::new((*vnode, key), it, &omission.required, poll.clone());
                ballots.extend(omission.witnesses.iter().map(ballot));
            };
            if let Some(removal) = removal {
                // Only an exchange's entries come with a watermark.
                let may_purge_early = peer_watermark.has_authors() || peer_watermark.is_none();
                let known = self.known_deletes(*vnode, *peer, peer_watermark);
                add(&removal.omission, HolderPoll::new(*peer, may_purge_early, known));
            }
            if let Some(omission) = rejection {
                let may_purge_early = engine.store.watermark(*vnode).has_authors();
                add(omission, HolderPoll::new(cluster.id(), may_purge_early, KnownDeletes::None));
            }
        }
        let mut results = self.polls.run(ballots).await.into_iter();
        // Also whether this node has given the vote `own` on every witness.
        let mut verdict_on = |omission: &Omission, own: Vote| {
            let results = results.by_ref().take(omission.witnesses.len());
            results.fold((Verdict::Deleted, true), |(max, is_own), (verdict, vote)| {
                (max.max(verdict), is_own && vote == Some(own))
            })
        };
        let mut overruled = BTreeSet::new();
        let resolutions = Vec::from_iter(round.iter().map(|dispute| {
            let removal = dispute.removal.as_ref().map(|it| verdict_on(&it.omission, Vote::Holds));
            let rejection = dispute.rejection.as_ref().map(|it| verdict_on(it, Vote::Dropped));
            let drops = removal.is_some_and(|(verdict, _)| match verdict {
                Verdict::Deleted | Verdict::Undecided => true,
                Verdict::Suspect => false,
                Verdict::Lost => {
                    overruled.insert(dispute.peer);
                    false
                }
            });
            Resolution {
                drops,
                takes_back: matches!(rejection, Some((Verdict::Lost, _))),
                is_unconfirmed: removal == Some((Verdict::Undecided, true))
                    || rejection == Some((Verdict::Lost, true)),
            }
        }));
        for peer in overruled {
            self.set_aside.on_silent_loss();
            warn!(%peer, "a peer lacks values that the other replicas hold; keeping them");
        }
        resolutions
    }

    /// Which deletes below `theirs`, the watermark of `peer`, this node has.
    fn known_deletes(&self, vnode: VnodeId, peer: NodeId, theirs: &Watermark) -> KnownDeletes {
        let Executor { cluster, engine, .. } = &*self.executor;
        let (may_be_snapshot, has_stream) =
            cluster.unsettled.read(|it| (it.is_unchecked(), it.has_deletes_of(vnode, peer)));
        // The store's watermark lags behind what this node has confirmed to the authors.
        let own = engine.store.watermark(vnode).union(&self.gc.progress.lock().watermark(vnode));
        // The author watermarks of two linked nodes rise in turn, so what the streams bring counts.
        let has_writes = |&upto: &Dot| {
            own.covers(upto)
                || upto.actor == engine.actor()
                || has_stream && upto.actor.belongs_to(peer)
        };
        // This node has confirmed every common watermark, so only a snapshot can lack its deletes.
        if may_be_snapshot && own.common() < theirs.common() {
            KnownDeletes::None
        } else if !theirs.is_none() && theirs.authors().iter().all(has_writes) {
            KnownDeletes::All
        } else {
            KnownDeletes::Common
        }
    }

    /// Call it before the drop, so that no vote in between counts this node as a second lacker.
    fn record_drop(&self, dispute: &Dispute, resolution: &Resolution) {
        let Dispute { vnode, key, removal, .. } = dispute;
        if let Some(removal) = removal
            && resolution.drops
            && resolution.is_unconfirmed
        {
            let common = self.executor.engine.store.watermark(*vnode).common();
            self.polls.drops.lock().insert((*vnode, key), &removal.omission.witnesses, common);
        }
    }

    /// Changes the store, and returns whether all of that is in the WAL. Blocks on the disk.
    fn apply(&self, round: &[Dispute], resolutions: &[Resolution]) -> bool {
        let Executor { cluster, receiver, metrics, .. } = &*self.executor;
        // After a loss or a reset, the watermarks of earlier states may be void.
        let is_current = |dispute: &Dispute| {
            cluster.routes.receives_writes(dispute.vnode, cluster.routes.me())
                && cluster.unsettled.read(|pending| pending.has_all_since(dispute.opened_at))
        };
        let (current, void): (Vec<_>, Vec<_>) =
            round.iter().zip(resolutions).partition(|(dispute, _)| is_current(dispute));
        let kept = current.iter().filter_map(|(dispute, resolution)| {
            let removal = dispute.removal.as_ref()?;
            let key = (dispute.vnode, &dispute.key[..]);
            (resolution.drops && !removal.is_evictable).then_some((key, removal.omission.oldest))
        });
        self.set_aside.add(&kept.collect());
        let mut again: BTreeSet<(VnodeId, NodeId)> =
            void.iter().map(|(dispute, _)| (dispute.vnode, dispute.peer)).collect();
        let (mut batch, mut is_done, mut taken_back) = (self.executor.batch(), true, 0);
        self.executor.begin(&mut batch);
        for (dispute, resolution @ &Resolution { drops, takes_back, is_unconfirmed }) in current {
            self.record_drop(dispute, resolution);
            let outcome = match takes_back {
                true => receiver.take_back(&mut batch, dispute),
                false => Some(false),
            };
            let is_merged = !drops || receiver.merge_disputed(&mut batch, dispute);
            if takes_back && outcome.is_some() {
                self.polls.drops.lock().remove((dispute.vnode, &dispute.key));
            }
            taken_back += u64::from(outcome == Some(true) && !is_unconfirmed);
            is_done &= outcome.is_some() && is_merged;
            // What was taken back may include elements that were removed meanwhile.
            if outcome != Some(false) || !is_merged {
                again.insert((dispute.vnode, dispute.peer));
            }
            if batch.is_full() {
                is_done &= self.executor.commit_batch_blocking(&mut batch).is_ok();
                self.executor.begin(&mut batch);
            }
        }
        is_done &= self.executor.commit_batch_blocking(&mut batch).is_ok();
        for (vnode, peer) in again {
            let vnodes = vnode.0..vnode.0 + 1;
            self.pending_sync.update_for(vnodes, |it, out| it.compare_again(vnode, peer, out));
        }
        if taken_back > 0 {
            metrics.silent_losses.add(taken_back);
            error!(
                keys = taken_back,
                "this node had lost values that the other replicas hold; they are restored, but \
                 its disk or its files are faulty"
            );
        }
        is_done
    }
}
