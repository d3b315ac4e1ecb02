//! Resolves [disputes](crate::request::replica::dispute_queue), so that one replica that has lost
//! records does not delete them on the others.
//!
//! ```text
//!                           on the replica that holds the value     on the one that omits it
//!   poll ─┬─ Lost           keep it                                 take it back
//!         ├─ Suspect        keep it until another replica can vote  take it back until then
//!         └─ otherwise      set the key aside, sync, and drop it
//! ```
//!
//! Each side runs its own poll, so no node changes its data for good on the word of one peer. Only a
//! lacker that has just read its log can get the verdict `Suspect`: any other has been compared since.

mod poll;
pub(crate) mod set_aside;
mod unconfirmed_changes;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kvorum_anti_entropy::holder_poll::{HolderPoll, KnownDeletes, Verdict, Vote};
use kvorum_anti_entropy::pending_sync::PendingSync;
use kvorum_base::id::{NodeId, VnodeId};
use kvorum_causality::context::CausalContext;
use kvorum_causality::watermark::Watermark;
use kvorum_runtime::task::spawn_blocking;
use kvorum_runtime::time::timeout;
use kvorum_runtime::{error, warn};
use kvorum_value::omission::Omission;

use super::exchange_mailbox::ExchangeMailboxes;
use super::gc_watermark::GcService;
use super::pending_sync::PendingSyncDriver;
use crate::common::clock;
use crate::common::options::Options;
use crate::request::Executor;
use crate::request::replica::dispute_queue::{Dispute, DisputeQueue, DisputedRemoval};

use poll::{Ballot, PollService};
use set_aside::SetAsideFiles;

/// While there are set-aside files, they are listed this often: an operator may remove them. Values
/// that were taken back are reviewed as often.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);

/// So many keys that were taken back share a poll.
const REVIEW_KEYS_MAX: usize = 4_096;

/// What to do with the local values that a peer omits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RemovalOutcome {
    Keeps,
    Drops,
    /// It still votes as their holder.
    DropsUnconfirmed,
}

/// What to do with a peer's values that this node omits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RejectionOutcome {
    Rejects,
    TakesBack,
    /// It still votes as their lacker.
    TakesBackUnconfirmed,
    /// It had not lost them, but followed the replica that had.
    UndoesDrop,
}

/// What to do about one dispute.
#[derive(Clone, Copy, Debug)]
struct Resolution {
    removal: RemovalOutcome,
    rejection: RejectionOutcome,
}

/// The background job that resolves this node's disputes.
pub(crate) struct DisputeResolver {
    executor: Arc<Executor>,
    pending_sync: Arc<PendingSyncDriver>,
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
            mailboxes: mailboxes.clone(),
            polls: Arc::new(PollService::new(executor, gc)),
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
            self.polls.changes.lock().review_drops(|vnode| store.watermark(vnode).common());
            let (round, last) = self.queue().take_round();
            let resolver = self.clone();
            if !round.is_empty() {
                let resolutions = self.decide(&round).await;
                let is_done = spawn_blocking(move || resolver.apply(&round, &resolutions)).await;
                self.queue().close_round(last, !is_done.unwrap_or(false));
                self.mailboxes.wake_all();
            } else if self.set_aside.files().is_empty()
                && self.polls.changes.lock().awaiting_verdict().next().is_none()
            {
                self.queue().wake.notified().await;
            } else if timeout(SWEEP_INTERVAL, self.queue().wake.notified()).await.is_err() {
                let _ = spawn_blocking(move || resolver.set_aside.sweep()).await;
                self.review_taken_back().await;
            }
        }
    }

    /// Polls the replicas about all witnesses of a round.
    async fn decide(&self, round: &[Dispute]) -> Vec<Resolution> {
        let Executor { cluster, engine, .. } = &*self.executor;
        let mut ballots = Vec::new();
        for Dispute { peer, vnode, key, peer_watermark, removal, rejection, .. } in round {
            let mut add = |omission: &Omission, purged: Option<&Watermark>, poll: HolderPoll| {
                let required = &omission.required;
                let ballot = |it| Ballot::new((*vnode, key), it, required, purged, poll.clone());
                ballots.extend(omission.witnesses.iter().map(ballot));
            };
            if let Some(removal) = removal {
                // Only an exchange's entries come with a watermark.
                let may_purge_early = peer_watermark.has_authors() || peer_watermark.is_none();
                let known = self.polls.known_deletes(*vnode, *peer, peer_watermark);
                add(&removal.omission, None, HolderPoll::new(*peer, may_purge_early, known));
            }
            if let Some(omission) = rejection {
                let own = engine.store.watermark(*vnode);
                // A lost part of a log uncovers older values, so the side with the later ones is intact.
                let has_later = |it: &DisputedRemoval| {
                    it.omission.written_at.start() > omission.written_at.end()
                };
                let may_have_lost = cluster.unsettled.read(|it| it.is_uncompared(*vnode))
                    && !removal.as_ref().is_some_and(has_later);
                let poll = HolderPoll::new(cluster.id(), own.has_authors(), KnownDeletes::None);
                add(omission, may_have_lost.then_some(&own), poll);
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
            if removal.is_some_and(|(verdict, _)| verdict >= Verdict::Suspect) {
                overruled.insert(dispute.peer);
            }
            let removal = match removal {
                Some((Verdict::Undecided, true)) => RemovalOutcome::DropsUnconfirmed,
                Some((Verdict::Deleted | Verdict::Undecided, _)) => RemovalOutcome::Drops,
                Some((Verdict::Suspect | Verdict::Lost, _)) | None => RemovalOutcome::Keeps,
            };
            let rejection = match rejection {
                Some((Verdict::Lost, true)) => RejectionOutcome::UndoesDrop,
                Some((Verdict::Lost, false)) => RejectionOutcome::TakesBack,
                Some((Verdict::Suspect, _)) => RejectionOutcome::TakesBackUnconfirmed,
                Some((Verdict::Deleted | Verdict::Undecided, _)) | None => {
                    RejectionOutcome::Rejects
                }
            };
            Resolution { removal, rejection }
        }));
        for peer in overruled {
            self.set_aside.on_silent_loss();
            warn!(%peer, "a peer lacks values that no delete has removed; keeping them");
        }
        resolutions
    }

    /// Call it before the change, so that no vote in between counts this node on the other side.
    fn record_change(&self, dispute: &Dispute, resolution: &Resolution) {
        let Dispute { vnode, key, removal, rejection, .. } = dispute;
        let mut changes = self.polls.changes.lock();
        if let (Some(it), RemovalOutcome::DropsUnconfirmed) = (removal, resolution.removal) {
            changes.on_drop((*vnode, key), &it.omission, clock::now());
        }
        if let (Some(it), RejectionOutcome::TakesBackUnconfirmed) =
            (rejection, resolution.rejection)
        {
            changes.on_take_back((*vnode, key), it);
        }
    }

    /// Repeats the polls about the values that are taken back, once all replicas are there.
    async fn review_taken_back(&self) {
        let Executor { cluster, engine, .. } = &*self.executor;
        if !cluster.unsettled.read(PendingSync::is_fully_synced) {
            return;
        }
        let open = Vec::from_iter(
            (self.polls.changes.lock().awaiting_verdict())
                .map(|(vnode, key, witness)| (vnode, key.to_vec(), witness.clone())),
        );
        let mut lost = 0;
        for round in open.chunks(REVIEW_KEYS_MAX) {
            let ballots = round.iter().map(|(vnode, key, witness)| {
                let may_purge_early = engine.store.watermark(*vnode).has_authors();
                let poll = HolderPoll::new(cluster.id(), may_purge_early, KnownDeletes::None);
                Ballot::new((*vnode, key), witness, &CausalContext::new(), None, poll)
            });
            let results = self.polls.run(ballots.collect()).await;
            let mut changes = self.polls.changes.lock();
            for ((_, key, _), (verdict, _)) in round.iter().zip(results) {
                lost += u64::from(verdict == Verdict::Lost);
                match verdict {
                    Verdict::Lost => changes.forget_take_back(key),
                    Verdict::Deleted => changes.refute_take_back(key),
                    Verdict::Suspect | Verdict::Undecided => {}
                }
            }
        }
        self.report_loss(lost);
    }

    fn report_loss(&self, keys: u64) {
        if keys > 0 {
            self.executor.metrics.silent_losses.add(keys);
            error!(
                keys,
                "this node had lost values that the other replicas hold; they are restored, but \
                 its disk or its files are faulty"
            );
        }
    }

    /// Changes the store, and returns whether all of that is in the WAL. Blocks on the disk.
    fn apply(&self, round: &[Dispute], resolutions: &[Resolution]) -> bool {
        let Executor { cluster, receiver, .. } = &*self.executor;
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
            let drops = resolution.removal != RemovalOutcome::Keeps;
            (drops && !removal.is_evictable).then_some((key, *removal.omission.written_at.start()))
        });
        self.set_aside.add(&kept.collect());
        let mut again: BTreeSet<(VnodeId, NodeId)> =
            void.iter().map(|(dispute, _)| (dispute.vnode, dispute.peer)).collect();
        let (mut batch, mut is_done, mut taken_back) = (self.executor.batch(), true, 0);
        self.executor.begin(&mut batch);
        for (dispute, resolution @ &Resolution { removal, rejection }) in current {
            use RejectionOutcome::*;
            self.record_change(dispute, resolution);
            let outcome = match rejection {
                Rejects => Some(false),
                _ => receiver.take_back(&mut batch, dispute),
            };
            let is_merged =
                removal == RemovalOutcome::Keeps || receiver.merge_disputed(&mut batch, dispute);
            if matches!(rejection, TakesBack | UndoesDrop) && outcome.is_some() {
                self.polls.changes.lock().undo_drop((dispute.vnode, &dispute.key));
            }
            taken_back += u64::from(outcome == Some(true) && rejection == TakesBack);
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
        self.report_loss(taken_back);
        is_done
    }
}
