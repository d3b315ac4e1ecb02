//! Keeps tombstone GC going while the common watermark waits for a member: exchanges
//! [progress reports](kvorum_anti_entropy::author_progress), and decides when they are used.
//!
//! Reports are sent in a healthy cluster too, because a dead author cannot report any more. Timers
//! decide only when author watermarks are used, never what they cover.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::common::clock;
use kvorum_anti_entropy::author_progress::ProgressReport;
use kvorum_anti_entropy::pending_sync::PendingSync;
use kvorum_base::id::{Actor, MemberIndex, NodeId, VnodeId};
use kvorum_base::time::{Hlc, UnixMs};
use kvorum_peer::message::Message;
use kvorum_runtime::error;
use kvorum_runtime::time::sleep;

use super::gc_watermark::GcService;

/// Interval between reports. The tombstones of what an author wrote after its last report wait for
/// the common watermark.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// Other regions get one report in so many: a whole one has 26 bytes for each vnode.
const REMOTE_REPORT_EVERY: u64 = 20;

/// A common watermark that is this far behind is held up, although no member is known to be dead.
const STALL_MS: u64 = 6_500;

impl GcService {
    pub(super) async fn progress_report_loop(&self) {
        let grace_periods = &self.executor.grace_periods;
        let (mut pending, mut reports) = (None, 0u64);
        let mut is_for_all = true;
        loop {
            sleep(REPORT_INTERVAL).await;
            // Other regions get the last report before the node rests.
            if is_for_all || self.purges_immediately() {
                self.engine.idle.wait_long().await;
            }
            if self.engine.is_loading() || self.purges_immediately() {
                continue;
            }
            self.confirm_progress();
            if self.cluster.unsettled.read(PendingSync::is_progress_blocked)
                && self.has_tombstones()
            {
                self.pending_sync.update_for(0..0, PendingSync::request_progress);
            }
            if let Some((actor, clocks, _)) =
                pending.take_if(|(_, _, token)| grace_periods.has_elapsed(token))
            {
                reports += 1;
                is_for_all =
                    reports.is_multiple_of(REMOTE_REPORT_EVERY) || self.engine.idle.is_idle();
                self.report_progress(actor, clocks, is_for_all);
            }
            if pending.is_none() {
                let clock_of = |vnode| (vnode, self.engine.store.hlc(vnode));
                let actor = self.engine.actor();
                let clocks = self.cluster.replica_vnodes().map(clock_of).collect();
                pending = grace_periods.start_grace_period().map(|token| (actor, clocks, token));
            }
        }
    }

    /// Reports `clocks`, up to which all writes of `actor` are in the streams by now.
    fn report_progress(&self, actor: Actor, clocks: Vec<(VnodeId, Hlc)>, is_for_all_regions: bool) {
        // Locked first: a new link must start with a whole report.
        let mut progress = self.progress.lock();
        let mut own: Vec<_> = self.cluster.unsettled.read(|pending| {
            clocks.into_iter().map(|(vnode, sent)| pending.own_progress(vnode, sent)).collect()
        });
        if actor != self.engine.actor() || self.engine.is_ignoring_changes() {
            return;
        }
        // A region that is behind could not accept the report, and needs its link for the data.
        let can_accept = |node: NodeId| {
            is_for_all_regions
                && self
                    .cluster
                    .routes
                    .index(node)
                    .is_some_and(|peer| self.replication.has_caught_up(peer))
        };
        own.iter_mut().for_each(|own| own.remote_in_step.retain(|node| can_accept(*node)));
        for (node, report) in progress.on_own_progress(actor, own) {
            if let Some(peer) = self.cluster.routes.index(node)
                && let Some(link) = self.replication.outbox(peer)
            {
                let mut body = Vec::new();
                report.encode(&mut body);
                // If the link is closed, the next one starts with a whole report.
                let _ = link.send(&Message::AuthorProgress { body: &body });
            }
        }
    }

    pub(crate) fn on_progress_report(&self, peer: MemberIndex, body: &[u8]) {
        let peer = self.cluster.routes.node(peer);
        self.engine.idle.record_activity();
        match ProgressReport::decode(body) {
            Ok(report) => self.progress.lock().on_report(peer, &report),
            Err(why) => error!(%peer, %why, "cannot decode a peer's progress report"),
        }
        self.confirm_progress();
    }

    fn confirm_progress(&self) {
        // Locked first: a report that arrives after the check may follow an unmerged write.
        let mut progress = self.progress.lock();
        if self.engine.is_ignoring_changes() {
            return;
        }
        let (remote, local): (Vec<_>, Vec<_>) =
            self.cluster.peers().partition(|&peer| self.cluster.routes.is_async(peer));
        if self.replication.has_large_records_pending(local.iter().copied()) {
            return;
        }
        let is_merged =
            |peer: &MemberIndex| !self.replication.has_large_records_pending([*peer].into_iter());
        let merged = remote.into_iter().filter(is_merged).chain(local);
        let merged: BTreeSet<NodeId> = merged.map(|peer| self.cluster.routes.node(peer)).collect();
        self.cluster.unsettled.read(|pending| {
            progress
                .confirm(|vnode, peer| merged.contains(&peer) && pending.is_in_step(vnode, peer));
        });
    }

    /// Whether this node can purge the tombstones of its own writes while a member is away.
    pub(crate) fn can_purge_without_all_members(&self) -> bool {
        self.cluster.unsettled.read(PendingSync::can_raise_own_watermark)
    }

    /// Whether tombstones of `vnode` wait for a common watermark that does not rise.
    pub(super) fn is_gc_stalled(&self, vnode: VnodeId) -> bool {
        let (store, now) = (&self.engine.store, clock::now());
        let Some(since) = store.gc_backlog_since(vnode) else { return false };
        let (watermark, is_old) = (store.watermark(vnode), |at: UnixMs| at.0 + STALL_MS < now.0);
        is_old(since)
            // The timestamps stay ahead after the time has stepped back.
            || since.0 > now.0 + STALL_MS
            || watermark.has_authors() && is_old(watermark.common().ms())
            || self.cluster.peers().any(|peer| self.replication.is_dead_and_unlinked(peer))
    }
}
