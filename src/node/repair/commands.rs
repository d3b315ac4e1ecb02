//! `KV.REPAIR` starts anti-entropy repair now; `KV.DIVERGENCE` reports how far replicas differ.
//!
//! Both cover the whole cluster. Each vnode's coordinator compares it with every other replica:
//!
//! ```text
//!  request ──► a part to each coordinator ──► exchanges with the other replicas
//!                 (its vnodes)                  repair: full ones, in the background
//!  reply   ◄── numbers, summed            ◄──   divergence: dry runs, awaited
//! ```
//!
//! `KV.REPAIR SCRUB` has every reachable node [verify its disk](crate::engine::scrub) instead.
//!
//! Invariant: every dry run is reported exactly once, when it finishes or its link closes, so
//! KV.DIVERGENCE always gets a reply.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::cluster::capabilities::Capability;
use crate::common::batch::{Batch, ReplyTo};
use crate::common::column_merge::ColumnMerge;
use crate::common::reply_queue::ReplyBytes;
use crate::common::scatter_gather::{MergeRule, ScatterGather};
use crate::common::{DONE, Request, RequestOutcome, reply_error};
use kvorum_anti_entropy::exchange::ExchangeOutcome;
use kvorum_base::id::{MemberIndex, NodeId, VnodeId};
use kvorum_base::time::{Hlc, UnixMs};
use kvorum_command::spec::handler::AdminCommand;
use kvorum_peer::message::forward::FwdStatus;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_runtime::lock::Mutex;

use super::RepairService;
use super::exchange::ExchangeService;
use super::gc_watermark::TombstoneBacklog;

/// Progress of a repair that an operator requested.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Repair {
    /// Completed exchanges.
    pub(super) done: u64,
    /// Exchanges abandoned because a link closed.
    pub(super) abandoned: u64,
    /// The node's counters at the time of the request.
    baseline: [u64; 5],
}

/// The operation that KV.REPAIR or KV.DIVERGENCE asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RepairRequest {
    Repair,
    Progress,
    Divergence,
    Scrub,
    ScrubProgress,
}

/// Parses the request: the operation, and its vnode unless it covers all.
fn parse_repair_request(
    request: &Request<'_>,
    what: AdminCommand,
    vnodes: u16,
) -> Result<(RepairRequest, Option<VnodeId>), String> {
    let repairs = what == AdminCommand::Repair;
    let kind = if repairs { RepairRequest::Repair } else { RepairRequest::Divergence };
    match request.args[1..] {
        [] => Ok((kind, None)),
        [arg] if arg.eq_ignore_ascii_case(b"all") => Ok((kind, None)),
        [arg] if repairs && arg.eq_ignore_ascii_case(b"status") => {
            Ok((RepairRequest::Progress, None))
        }
        [arg] if repairs && arg.eq_ignore_ascii_case(b"scrub") => Ok((RepairRequest::Scrub, None)),
        [arg, next]
            if repairs
                && arg.eq_ignore_ascii_case(b"scrub")
                && next.eq_ignore_ascii_case(b"status") =>
        {
            Ok((RepairRequest::ScrubProgress, None))
        }
        [arg] => {
            let number = std::str::from_utf8(arg).ok().and_then(|text| text.parse().ok());
            let vnode = number.filter(|&vnode: &u16| vnode < vnodes).ok_or_else(|| {
                format!("ERR there is no such vnode, they are 0 to {}", vnodes - 1)
            })?;
            Ok((kind, Some(VnodeId(vnode))))
        }
        _ => Err("ERR syntax error".to_owned()),
    }
}

const fn columns_of(kind: RepairRequest) -> ColumnMerge {
    match kind {
        RepairRequest::Repair | RepairRequest::Scrub => ColumnMerge::Started,
        RepairRequest::ScrubProgress => ColumnMerge::ScrubProgress,
        RepairRequest::Progress => ColumnMerge::Progress,
        RepairRequest::Divergence => ColumnMerge::Divergence,
    }
}

fn encode_numbers(numbers: &[i64]) -> ReplyBytes {
    let mut reply = Reply::new(Protocol::Resp2);
    reply.array(numbers.len());
    numbers.iter().for_each(|&number| reply.integer(number));
    ReplyBytes::from(&reply.bytes[..])
}

/// One node's part of KV.DIVERGENCE: the outstanding dry runs and their results so far.
#[derive(Debug)]
pub(crate) struct DivergenceCheck(Mutex<DivergenceResult>);

#[derive(Debug, Default)]
struct DivergenceResult {
    pub(crate) reply_to: Option<ReplyTo>,
    remaining: usize,
    compared: BTreeSet<VnodeId>,
    differing: BTreeSet<VnodeId>,
    keys: u64,
    /// The oldest write that any replica lacks, and that replica.
    worst: Option<(Hlc, NodeId)>,
    unreachable: BTreeSet<NodeId>,
}

impl DivergenceResult {
    fn record_oldest(&mut self, lacking: NodeId, oldest: Option<Hlc>) {
        if let Some(oldest) = oldest {
            let result = (oldest, lacking);
            self.worst = Some(self.worst.map_or(result, |worst| worst.min(result)));
        }
    }

    fn numbers(&self, now: UnixMs) -> Vec<i64> {
        let (node, stale) = self.worst.map_or((0, 0), |(oldest, node)| {
            (i64::from(node.0), now.0.saturating_sub(oldest.ms().0) as i64)
        });
        let (compared, differing) = (self.compared.len() as i64, self.differing.len() as i64);
        let mut numbers = vec![compared, differing, self.keys as i64, node, stale];
        numbers.extend(self.unreachable.iter().map(|node| i64::from(node.0)));
        numbers
    }
}

const NOT_FOR_LINEAR: &str =
    "ERR replicas of level linear follow one log and are not compared or repaired, see INFO linear";

impl ExchangeService {
    /// Records a finished dry run. `outcome` is `None` if its link closed.
    pub(crate) fn on_dry_run_done(
        &self,
        check: &DivergenceCheck,
        peer: MemberIndex,
        vnode: VnodeId,
        outcome: Option<&ExchangeOutcome>,
    ) {
        let peer = self.cluster.routes.node(peer);
        let mut result = check.0.lock();
        result.remaining -= 1;
        match outcome {
            None => drop(result.unreachable.insert(peer)),
            Some(outcome) => {
                let lacks = &outcome.divergence;
                result.compared.insert(vnode);
                result.keys += u64::from(lacks.keys);
                if lacks.keys > 0 {
                    result.differing.insert(vnode);
                }
                result.record_oldest(self.cluster.id(), lacks.initiator);
                result.record_oldest(peer, lacks.responder);
            }
        }
        if result.remaining > 0 {
            return;
        }
        let Some(reply_to) = result.reply_to.take() else { return };
        let mut batch = self.executor.batch();
        self.executor.begin(&mut batch);
        let numbers = result.numbers(batch.now);
        drop(result);
        batch.complete(reply_to, FwdStatus::Ok, encode_numbers(&numbers));
        self.executor.spawn_commit(batch);
    }
}

impl RepairService {
    /// Runs KV.REPAIR, KV.DIVERGENCE or KV.GIVEUP.
    pub(crate) fn execute(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        what: AdminCommand,
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> RequestOutcome {
        match what {
            AdminCommand::GiveUp => self.execute_give_up(batch, request, out, reply_to),
            // These are not per-vnode commands: `node::topology::commands` runs them.
            AdminCommand::Cluster
            | AdminCommand::Join
            | AdminCommand::Keyspace
            | AdminCommand::Linear => reply_error(out, "ERR this command cannot run here"),
            AdminCommand::Repair | AdminCommand::Divergence => {
                self.execute_repair(batch, request, what, out, reply_to)
            }
        }
    }

    fn execute_repair(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        what: AdminCommand,
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> RequestOutcome {
        let (kind, one) = match parse_repair_request(request, what, self.cluster.routes.vnodes()) {
            Ok(kind) => kind,
            Err(why) => return reply_error(out, why),
        };
        let mut parts: Vec<(MemberIndex, Vec<VnodeId>)> = Vec::new();
        let mut uncoordinated = DivergenceResult::default();
        let is_scrub = matches!(kind, RepairRequest::Scrub | RepairRequest::ScrubProgress);
        if is_scrub {
            let can_scrub = |&peer: &MemberIndex| {
                self.replication.is_linked(peer)
                    && self.replication.supports(peer, Capability::KeyCopies)
            };
            let nodes = self.cluster.peers().filter(can_scrub).chain([self.cluster.routes.me()]);
            parts.extend(nodes.map(|node| (node, Vec::new())));
        }
        let asked =
            self.cluster.vnodes().filter(|vnode| !is_scrub && one.is_none_or(|one| one == *vnode));
        let (linear, asked): (Vec<_>, Vec<_>) =
            asked.partition(|vnode| self.executor.groups.contains(*vnode));
        if asked.is_empty() && !linear.is_empty() {
            return reply_error(out, NOT_FOR_LINEAR);
        }
        for vnode in asked {
            let Some(peer) = self.cluster.routes.expected_coordinator(vnode) else {
                let replicas = self.cluster.routes.all_replicas(vnode).iter();
                uncoordinated
                    .unreachable
                    .extend(replicas.map(|&peer| self.cluster.routes.node(peer)));
                continue;
            };
            match parts.iter_mut().find(|(at, _)| *at == peer) {
                Some((_, vnodes)) => vnodes.push(vnode),
                None => parts.push((peer, vec![vnode])),
            }
        }
        if kind == RepairRequest::Repair {
            // The other peers get no work, but their counters must be reset too.
            for peer in self.cluster.peers().filter(|&peer| self.replication.is_linked(peer)) {
                if parts.iter().all(|(at, _)| *at != peer) {
                    parts.push((peer, Vec::new()));
                }
            }
        }
        let rule = MergeRule::Columns(columns_of(kind));
        // One extra part, for the vnodes without a coordinator.
        let more = if kind == RepairRequest::Divergence { 2 } else { 1 };
        let count = parts.len() + more;
        let gather = ScatterGather::new(rule, request.protocol, false, count, reply_to());
        let gather = Arc::new(gather);
        let local_part = match kind {
            RepairRequest::Divergence => encode_numbers(&uncoordinated.numbers(batch.now)),
            _ => encode_numbers(&[]),
        };
        let of = |index| ReplyTo::Part { gather: gather.clone(), index };
        batch.complete(of(parts.len()), FwdStatus::Ok, local_part);
        if kind == RepairRequest::Divergence {
            batch.complete(
                of(parts.len() + 1),
                FwdStatus::Ok,
                encode_numbers(&self.tombstone_numbers()),
            );
        }
        for (index, (peer, vnodes)) in parts.iter().enumerate() {
            let mut part = Reply::new(Protocol::Resp2);
            let outcome = if *peer == self.cluster.routes.me() {
                self.run_repair_part(batch, request, what, vnodes, &mut part, || of(index))
            } else {
                self.executor.forwarder.forward_vnode_part(
                    batch,
                    request,
                    *peer,
                    vnodes,
                    &mut || of(index),
                )
            };
            if let RequestOutcome::Replied(status) = outcome {
                batch.complete(of(index), status, ReplyBytes::from(&part.bytes[..]));
            }
        }
        RequestOutcome::PENDING
    }

    /// The number of overdue tombstones, their age in milliseconds, and the nodes that they wait
    /// for.
    fn tombstone_numbers(&self) -> Vec<i64> {
        let Some(TombstoneBacklog { keys, age_ms, waits_for }) = self.gc.tombstone_backlog() else {
            return vec![0, 0];
        };
        let nodes = waits_for.iter().map(|node| i64::from(node.0));
        [keys as i64, age_ms as i64].into_iter().chain(nodes).collect()
    }

    /// Runs the part of this node, which coordinates `vnodes`.
    pub(crate) fn run_repair_part(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        what: AdminCommand,
        vnodes: &[VnodeId],
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> RequestOutcome {
        let numbers = match parse_repair_request(request, what, self.cluster.routes.vnodes()) {
            Ok((RepairRequest::Repair, _)) => vec![self.schedule_repair(vnodes) as i64],
            Ok((RepairRequest::Progress, _)) => self.repair_progress(),
            Ok((RepairRequest::Scrub, _)) => {
                self.engine.scrubber.request();
                vec![1]
            }
            Ok((RepairRequest::ScrubProgress, _)) => self.scrub_progress(),
            Ok((RepairRequest::Divergence, _)) => {
                match self.start_divergence_check(batch, vnodes, reply_to) {
                    Some(numbers) => numbers,
                    None => return RequestOutcome::PENDING,
                }
            }
            Err(why) => return reply_error(out, why),
        };
        out.bytes.extend_from_slice(&encode_numbers(&numbers));
        DONE
    }

    /// Schedules exchanges of `vnodes` with all their linked replicas, and returns their number.
    fn schedule_repair(&self, vnodes: &[VnodeId]) -> usize {
        let mut schedule = self.exchanges.schedule.lock();
        if schedule.manual_remaining() == 0 {
            *self.exchanges.repair.lock() =
                Repair { baseline: self.exchange_counts(), ..Repair::default() };
        }
        let mut asked = 0;
        for (vnode, peer) in
            self.replica_pairs(vnodes).filter(|&(_, peer)| self.replication.is_linked(peer))
        {
            asked += schedule.request(self.cluster.routes.node(peer), vnode);
        }
        drop(schedule);
        self.exchanges.mailboxes.wake_all();
        asked
    }

    fn repair_progress(&self) -> Vec<i64> {
        let left = self.exchanges.schedule.lock().manual_remaining();
        let repair = *self.exchanges.repair.lock();
        let mut numbers = vec![left as i64, repair.done as i64, repair.abandoned as i64];
        let counts = self.exchange_counts().into_iter().zip(repair.baseline);
        numbers.extend(counts.map(|(now, before)| now.saturating_sub(before) as i64));
        numbers
    }

    /// A scrub counts as running until compaction has passed the damage, or is stuck at it.
    fn scrub_progress(&self) -> Vec<i64> {
        let (scrub, metrics) = (self.engine.scrubber.stats(), &self.metrics);
        let is_running = scrub.is_running || self.engine.is_removing_damage();
        let numbers = [
            1,
            is_running.into(),
            scrub.has_failed.into(),
            scrub.total,
            scrub.done,
            metrics.damage_found.value(),
            metrics.keys_restored.value(),
            self.engine.unreadable_keys().len() as u64,
        ];
        numbers.map(|number| number as i64).into()
    }

    fn exchange_counts(&self) -> [u64; 5] {
        let metrics = &self.metrics;
        [
            &metrics.exchange_keys_differing,
            &metrics.exchange_entries_sent,
            &metrics.exchange_entries_received,
            &metrics.exchange_bytes_sent,
            &metrics.exchange_bytes_received,
        ]
        .map(|counter| counter.value())
    }

    /// Starts dry runs of `vnodes` with all their replicas. The result goes to `reply_to` later, or
    /// is returned at once if there is no peer to ask.
    fn start_divergence_check(
        &self,
        batch: &Batch,
        vnodes: &[VnodeId],
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> Option<Vec<i64>> {
        let mut result = DivergenceResult::default();
        let mut dry_runs = Vec::new();
        // A vnode with one replica agrees with itself.
        let is_only_replica =
            |vnode: &&VnodeId| self.cluster.routes.all_replicas(**vnode).len() == 1;
        result.compared.extend(vnodes.iter().filter(is_only_replica));
        for (vnode, peer) in self.replica_pairs(vnodes) {
            if self.replication.is_linked(peer) {
                dry_runs.push((vnode, peer));
            } else {
                result.unreachable.insert(self.cluster.routes.node(peer));
            }
        }
        if dry_runs.is_empty() {
            return Some(result.numbers(batch.now));
        }
        (result.remaining, result.reply_to) = (dry_runs.len(), Some(reply_to()));
        let check = Arc::new(DivergenceCheck(Mutex::new(result)));
        for (vnode, peer) in dry_runs {
            self.exchanges.mailboxes.of(peer).queue_dry_run(vnode, check.clone());
        }
        None
    }

    fn replica_pairs(&self, vnodes: &[VnodeId]) -> impl Iterator<Item = (VnodeId, MemberIndex)> {
        let me = self.cluster.routes.me();
        vnodes.iter().flat_map(move |&vnode| {
            let replicas = self.cluster.routes.all_replicas(vnode).iter();
            replicas.filter(move |&&peer| peer != me).map(move |&peer| (vnode, peer))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merge(columns: ColumnMerge, parts: &[&[i64]]) -> String {
        let parts: Vec<ReplyBytes> = parts.iter().map(|part| encode_numbers(part)).collect();
        let mut reply = Reply::new(Protocol::Resp2);
        columns.write(parts.iter().map(|part| &part[..]), &mut reply);
        String::from_utf8(reply.bytes.to_vec()).expect("text").replace("\r\n", " ")
    }

    #[test]
    fn partial_replies_are_summed() {
        assert_eq!(merge(ColumnMerge::Started, &[&[], &[4], &[38]]), ":42 ");
        let progress = merge(ColumnMerge::Progress, &[&[1, 2], &[10, 20, 30]]);
        assert!(progress.starts_with("*16 $7 pending :11 $4 done :22 $8 given-up :30 "));
    }

    #[test]
    fn worst_replica_is_stalest_across_parts() {
        let parts: [&[i64]; 4] =
            [&[0, 0, 0, 0, 0, 7], &[5, 1, 9, 2, 30, 7, 4], &[6, 2, 3, 3, 80], &[12, 9_000, 3]];
        let reply = merge(ColumnMerge::Divergence, &parts);
        assert!(reply.contains("vnodes-compared :11 ") && reply.contains("keys-differing :12 "));
        assert!(reply.contains("worst-replica $2 n3 $8 stale-ms :80 "), "{reply}");
        assert!(reply.contains("unreachable *2 $2 n4 $2 n7 "), "{reply}");
        assert!(reply.contains("deletes-remembered :12 ") && reply.ends_with("-for *1 $2 n3 "));
        let reply = merge(ColumnMerge::Divergence, &[&[1, 0, 0, 0, 0], &[0, 0]]);
        assert!(reply.contains("worst-replica $-1 $8 stale-ms :0 "), "{reply}");
    }
}
