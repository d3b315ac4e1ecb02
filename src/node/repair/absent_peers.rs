//! Recovery driver: tracks the data that this node still lacks and the unreachable peers that may
//! have it. [`kvorum_anti_entropy::recovery`] decides when the node becomes quorum-eligible; this
//! file feeds it link events, time and operator commands, and applies the result.
//!
//! ```text
//!  link up, link lost, ticks, exchanges ──┐
//!  KV.GIVEUP n2 ─► every reachable node ──┼─► recovery ─► eligible again ─► routes, peers
//!  the WAL is synced while n2 is down ────┘      └──► awaited peers ─► log, INFO, KV.STATUS
//! ```
//!
//! Invariant: a peer is recorded as *absent* only after a WAL sync that started while it had no
//! link, and only if this node was missing no data before.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::common::batch::{Batch, ReplyTo};
use crate::common::reply_queue::ReplyBytes;
use crate::common::scatter_gather::{MergeRule, ScatterGather};
use crate::common::{DONE, Request, RequestOutcome, reply_error};
use crate::engine::data_loss::DataLoss;
use kvorum_anti_entropy::recovery::{ABSENCE_TIMEOUT_MS, LossExtent};
use kvorum_base::id::{MemberIndex, NodeId};
use kvorum_command::spec::ReplyMerge;
use kvorum_membership::incarnation::IncarnationTable;
use kvorum_resp::reply::Reply;
use kvorum_runtime::task::{block_in_place, spawn_blocking};
use kvorum_runtime::{info, warn};

use super::RepairService;

/// Formats node ids as a comma-separated list.
pub(super) fn join_node_names(nodes: &BTreeSet<NodeId>) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
}

impl RepairService {
    /// Makes the vnodes that may have lost data ineligible for quorums until peers have restored
    /// them.
    pub(crate) fn begin_recovery(&self, losses: &DataLoss) {
        self.pending_sync
            .update(|pending, out| pending.on_data_loss(|vnode| losses.of(vnode), out));
        let _rising = self.gc.lock_watermarks();
        let lost = self.cluster.vnodes().filter(|&vnode| losses.of(vnode).is_some());
        lost.for_each(|vnode| self.gc.progress.lock().reset_vnode(vnode));
        losses.damaged.iter().for_each(|&vnode| self.engine.store.reset_watermark(vnode));
        let recovering = self.cluster.vnodes_recovering();
        if recovering > 0 {
            let what = match losses.lost {
                Some(LossExtent::Unacknowledged | LossExtent::Tail) => "its last writes",
                _ => "writes",
            };
            warn!("this node may have lost {what}: {recovering} vnodes are restored from peers");
        }
        self.cluster.update_local_state(&self.engine);
    }

    /// A node with an empty data directory cannot tell a new cluster from one whose disks were
    /// replaced, and neither can peers that are as empty. At level `quorum` it therefore recovers
    /// like a node that lost everything, before it answers that a key does not exist.
    /// So it does with regions: all of its neighbours may have been wiped together. And so does a
    /// node on a copy at that level, since the original may have acknowledged any write.
    ///
    /// # Errors
    /// The data directory cannot be written. The node must not serve.
    pub(crate) fn recover_if_replaced(&self) -> std::io::Result<()> {
        // An incomplete directory, such as a joining node's, is recovered anyway.
        let (state, is_new) = (&self.engine.node_state, self.has_never_met_peer());
        let must_recover = match self.cluster.ownership().absence_timeout_ms {
            None => is_new || self.cluster.routes.members() > 1 && !state.lineage().is_intact(),
            Some(_) => is_new && self.cluster.topology().spans_regions(),
        };
        if !must_recover || is_new && !state.is_complete() {
            return Ok(());
        }
        let is_strict = self.cluster.ownership().absence_timeout_ms.is_none();
        // Meeting a peer ends `has_never_met_peer`, so the next process must learn it from the
        // directory.
        self.engine.node_state.record_recovery(false, &BTreeSet::new())?;
        self.pending_sync
            .update(|pending, out| pending.on_data_loss(|_| Some(LossExtent::Anything), out));
        self.cluster.update_local_state(&self.engine);
        let (level, when) = match self.cluster.is_default_linear() {
            true => ("linear", "when the group has a leader; a new cluster needs all members up"),
            false if is_strict => ("quorum", "after a sync with the replicas"),
            false => ("eventual", "after a sync with another region"),
        };
        let what = if is_new { "new" } else { "replaced" };
        info!("{what} data directory at level {level}; serving starts {when}");
        Ok(())
    }

    /// Checks for peers that have been down for long, and records them as absent.
    pub(crate) fn poll_absent_peers(self: &Arc<RepairService>) {
        let now = self.cluster.monotonic_now();
        self.pending_sync.update_for(0..0, |pending, out| pending.on_tick(now, out));
        // The record is optional, and all readers of the node state would wait for its write.
        let disk = self.cluster.disk.status();
        if self.engine.log.is_none()
            || disk.verdict.wait_ms > 0
            || disk.has_stepped_down()
            || self.engine.is_ignoring_changes()
            || !self.engine.node_state.is_complete()
        {
            return;
        }
        for peer in self.cluster.peers() {
            if self.replication.is_dead_and_unlinked(peer)
                && !self.engine.node_state.is_recorded_unreachable(self.cluster.routes.node(peer))
                && !self.is_recording_absence.swap(true, Ordering::AcqRel)
            {
                let repair = self.clone();
                spawn_blocking(move || {
                    if let Err(error) = repair.record_absent(peer) {
                        warn!(%error, "cannot persist that a member is absent");
                    }
                    repair.is_recording_absence.store(false, Ordering::Release);
                });
            }
        }
    }

    /// Syncs the WAL and records `peer` as absent: it cannot have the only other copy of anything
    /// that this node loses from now on.
    fn record_absent(&self, peer: MemberIndex) -> std::io::Result<()> {
        let Some(log) = &self.engine.log else { return Ok(()) };
        let link_count = self.replication.link_count(peer);
        if !self.replication.is_dead_and_unlinked(peer) {
            return Ok(());
        }
        log.sync().map_err(std::io::Error::other)?;
        let _links = self.replication.link_up_lock.lock();
        // A peer that connected and left in the meantime may have writes from after the sync.
        let same = link_count == self.replication.link_count(peer);
        if same
            && self.replication.is_dead_and_unlinked(peer)
            && self.engine.node_state.is_complete()
        {
            self.engine.node_state.record_unreachable(self.cluster.routes.node(peer))?;
        }
        Ok(())
    }

    /// Handles the first message from `peer`, which is back even if an operator gave it up.
    /// `incarnations` are the incarnations that it has seen. A node that has restarted since this
    /// node last saw it is not absent, whatever the data directory says, because the directory is
    /// then an older copy.
    ///
    /// # Errors
    /// That could not be persisted. The peer's messages must be ignored.
    pub(crate) fn on_peer_present(
        &self,
        peer: NodeId,
        incarnations: &IncarnationTable,
    ) -> std::io::Result<()> {
        if self.engine.node_state.record_contact(peer)? {
            warn!(%peer, "a member that was given up is back; merging its data");
        }
        let absent = self.engine.node_state.absent_peers().unreachable;
        for gone in self
            .engine
            .node_state
            .peer_incarnations()
            .restarted_in(incarnations)
            .filter(|gone| absent.contains(gone))
        {
            self.pending_sync.update(|pending, _| pending.on_peer_returned(gone));
            self.engine.node_state.record_contact(gone)?;
        }
        Ok(())
    }

    /// Runs KV.GIVEUP on every reachable node, and replies with the total number of vnodes that
    /// were waiting.
    pub(super) fn execute_give_up(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> RequestOutcome {
        let gone = match self.validate_give_up(request.args) {
            Ok((gone, 0)) => gone,
            Ok((gone, grace_ms)) => {
                let seconds = grace_ms.div_ceil(1_000);
                let why = format!(
                    "ERR {gone} may still be starting: wait for another {seconds} s, nothing was \
                     done"
                );
                return reply_error(out, why);
            }
            Err(why) => return reply_error(out, why),
        };
        let linked = self.cluster.peers().filter(|&peer| self.cluster.has_link(peer));
        let peers: Vec<MemberIndex> = linked.collect();
        let rule = MergeRule::Merge(ReplyMerge::Sum);
        let gather = ScatterGather::new(rule, request.protocol, false, peers.len() + 1, reply_to());
        let gather = Arc::new(gather);
        let of = |index| ReplyTo::Part { gather: gather.clone(), index };
        let mut part = Reply::new(request.protocol);
        let done = self.give_up_locally(gone, &mut part);
        if let RequestOutcome::Replied(status) = done {
            batch.complete(of(peers.len()), status, ReplyBytes::from(&part.bytes[..]));
        }
        for (index, &peer) in peers.iter().enumerate() {
            self.executor
                .forwarder
                .forward_vnode_part(batch, request, peer, &[], &mut || of(index));
        }
        RequestOutcome::PENDING
    }

    /// Parses the member named by KV.GIVEUP, and checks that it is unreachable. Also returns the
    /// milliseconds that it still has to start.
    fn validate_give_up(&self, args: &[&[u8]]) -> Result<(NodeId, u64), String> {
        let unknown = || "ERR there is no such member".to_owned();
        let number = args.get(1).and_then(|name| std::str::from_utf8(name).ok());
        let number = number.map(|name| name.strip_prefix(['n', 'N']).unwrap_or(name));
        let gone = number.and_then(|number| number.parse().ok()).map(NodeId).ok_or_else(unknown)?;
        let peer = self.cluster.routes.index(gone).ok_or_else(unknown)?;
        if peer == self.cluster.routes.me() {
            return Err(format!("ERR {gone} is the node that was asked"));
        }
        let now = self.cluster.monotonic_now();
        let late_in_ms =
            self.cluster.unsettled.read(|pending| pending.recovery().timeout_in_ms(gone, now));
        let is_seen =
            self.cluster.seen_by_others_ms(gone).is_some_and(|ms| ms < ABSENCE_TIMEOUT_MS);
        match late_in_ms {
            Some(grace_ms) if !is_seen => Ok((gone, grace_ms)),
            _ => Err(format!("ERR {gone} is reachable and need not be given up, nothing was done")),
        }
    }

    /// Stops waiting for `gone` on this node. Replies with the number of vnodes that were waiting.
    fn give_up_locally(&self, gone: NodeId, out: &mut Reply) -> RequestOutcome {
        if self.is_needed_for_damage(gone) {
            let me = self.cluster.id();
            let why = format!(
                "ERR the log of {me} has lost records that only {gone} has, so {me} keeps waiting; \
                 to serve outdated values, start {me} with --accept-damage yes, and repeat this"
            );
            return reply_error(out, why);
        }
        // Keep it from connecting while it is being given up.
        let links = self.replication.link_up_lock.lock();
        let is_recovery_waiting = self
            .cluster
            .unsettled
            .read(|pending| pending.recovery().awaited_peers().contains(&gone));
        // The metadata group learns of an earlier KV.GIVEUP only at its next tick.
        let is_given_up = self.engine.node_state.absent_peers().declared_dead.contains(&gone);
        let is_meta_waiting = !is_given_up && self.cluster.meta_awaited.lock().contains(&gone);
        let unrepaired = self.cluster.unsettled.read(|pending| pending.unrepaired_count(gone));
        let waits = is_recovery_waiting || is_meta_waiting || unrepaired > 0;
        // A waiting metadata group counts as one more.
        let waiting =
            if is_recovery_waiting { self.cluster.vnodes_recovering() } else { unrepaired }
                + usize::from(is_meta_waiting);
        if waits {
            // This writes to disk, so move the runtime's other tasks to another thread.
            if let Err(why) = block_in_place(|| self.engine.node_state.record_declared_dead(gone)) {
                return reply_error(
                    out,
                    format!("ERR cannot persist the decision, so nothing was done: {why}"),
                );
            }
            warn!(
                "{gone} is given up by an operator; data that only it stored is missing in \
                 {waiting} vnodes"
            );
        }
        drop(links);
        if waits {
            self.pending_sync.update(|pending, out| pending.on_abandoned(gone, out));
        }
        out.integer(waiting as i64);
        DONE
    }

    /// Runs this node's part of a KV.GIVEUP that a peer received.
    pub(crate) fn give_up_part(&self, args: &[&[u8]], out: &mut Reply) -> RequestOutcome {
        match self.validate_give_up(args) {
            // The peer has waited for the member, however recently this node started.
            Ok((gone, _)) => self.give_up_locally(gone, out),
            // A node that can still see the member keeps waiting for it.
            Err(_) => {
                out.integer(0);
                DONE
            }
        }
    }

    /// The members that an operator gave up and that have not connected since.
    pub fn given_up(&self) -> BTreeSet<NodeId> {
        self.engine.node_state.absent_peers().declared_dead
    }
}
