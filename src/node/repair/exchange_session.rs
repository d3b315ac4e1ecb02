//! The state of a peer's [exchange task](super::exchange) on one link.

use std::collections::VecDeque;
use std::sync::Arc;

use kvorum_anti_entropy::exchange::Exchange;
use kvorum_anti_entropy::merkle::MerkleTree;
use kvorum_anti_entropy::pending_sync::SyncSeq;
use kvorum_anti_entropy::range_sync::RangeSync;
use kvorum_anti_entropy::schedule::ExchangeTrigger;
use kvorum_base::id::{MemberIndex, VnodeId};
use kvorum_base::time::MonotonicMs;
use kvorum_causality::watermark::Watermark;
use kvorum_peer::outbox::Outbox;

use super::commands::DivergenceCheck;
use super::held_entries::HeldEntries;
use super::transfer::{EntryCost, ExchangeWork};

/// Maximum concurrent exchanges per peer, and as many dry runs. Most are waiting for a reply,
/// whatever the link's latency.
pub(super) const EXCHANGES_AT_ONCE: usize = 16;

/// Why an exchange was started.
#[derive(Debug)]
pub(super) enum ExchangePurpose {
    Need(ExchangeTrigger),
    DryRun(Arc<DivergenceCheck>),
}

/// A running exchange that this node started.
pub(super) struct ActiveExchange {
    pub(crate) vnode: VnodeId,
    pub(super) exchange: Exchange,
    /// The large entry that is being compared by ranges.
    pub(super) range_sync: Option<RangeSync>,
    pub(super) reason: ExchangePurpose,
    /// The tree over full states, if the scope compares those; otherwise the vnode's own tree is
    /// used.
    pub(super) states: Option<MerkleTree>,
    /// Whether the peer was quorum-eligible at the start.
    pub(super) was_peer_eligible: bool,
    /// The pending-sync mark at the start.
    pub(super) start_mark: SyncSeq,
    /// The vnode's GC watermark at the start.
    pub(super) start_watermark: Watermark,
}

/// The state of a peer's exchange task on one link.
pub(super) struct ExchangeSession {
    pub(crate) peer: MemberIndex,
    pub(super) link: Arc<Outbox>,
    pub(super) running: Vec<ActiveExchange>,
    /// Work that is done as fast as the peer and the budget allow.
    pub(super) work_queue: VecDeque<ExchangeWork>,
    pub(super) held: HeldEntries,
    pub(super) entry_cost: EntryCost,
    /// Large entries queued for comparison by ranges.
    pub(super) range_sync_queue: VecDeque<(VnodeId, Option<u32>, u64)>,
    pub(super) number: u32,
    pub(super) last_sent: MonotonicMs,
    /// The store's flush count before the last barrier for flush markers.
    pub(super) delivered_flushes: u64,
}

impl ExchangeSession {
    pub(super) fn new(peer: MemberIndex, link: Arc<Outbox>) -> ExchangeSession {
        ExchangeSession {
            peer,
            link,
            running: Vec::new(),
            work_queue: VecDeque::new(),
            held: HeldEntries::default(),
            entry_cost: EntryCost::default(),
            range_sync_queue: VecDeque::new(),
            number: fastrand::u32(..),
            last_sent: MonotonicMs(0),
            delivered_flushes: 0,
        }
    }

    /// The local exchange with this number.
    pub(super) fn active(&mut self, number: Option<u32>) -> Option<&mut ActiveExchange> {
        self.running.iter_mut().find(|active| Some(active.exchange.number()) == number)
    }

    /// Whether another exchange may start. Dry runs have their own limit, because a client waits
    /// for them.
    pub(super) fn has_capacity(&self, is_dry_run: bool) -> bool {
        let alike = self.running.iter().filter(|active| active.is_dry_run() == is_dry_run);
        alike.count() < EXCHANGES_AT_ONCE
    }

    /// Removes the local exchange with this number, if there is one.
    pub(crate) fn abandon(&mut self, number: Option<u32>) -> Option<ActiveExchange> {
        let is_it = |active: &ActiveExchange| Some(active.exchange.number()) == number;
        let at = self.running.iter().position(is_it)?;
        Some(self.running.swap_remove(at))
    }

    /// Cancels the local exchange of `vnode`, if any, in favor of another.
    pub(super) fn cancel_for_vnode(&mut self, vnode: VnodeId) {
        let is_it = |active: &ActiveExchange| active.vnode == vnode && !active.is_dry_run();
        if let Some(at) = self.running.iter().position(is_it) {
            let number = self.running.swap_remove(at).exchange.number();
            self.cancel_work(|other| other == Some(number));
        }
    }

    /// Drops the queued work of the exchanges whose number matches.
    pub(super) fn cancel_work(&mut self, is_cancelled: impl Fn(Option<u32>) -> bool) {
        self.work_queue.retain(|work| !is_cancelled(work.own_number()));
        self.held.cancel(is_cancelled);
    }

    pub(super) fn is_busy(&self) -> bool {
        !self.work_queue.is_empty() || self.held.has_ready()
    }

    /// Whether there is work that only the rate limits can hold back.
    pub(super) fn has_work(&self) -> bool {
        self.held.has_ready() || !self.work_queue.is_empty() && !self.held.is_full()
    }
}

impl ActiveExchange {
    pub(super) fn is_dry_run(&self) -> bool {
        matches!(self.reason, ExchangePurpose::DryRun(_))
    }
}
