//! FLUSHALL and FLUSHDB at the coordinator of some vnodes. An only replica drops a vnode's keys;
//! with several, a flush marker stands for their tombstones. Otherwise they are deleted one by one.
//! The records of a ring in the layout `together` are sent as one transaction.

use std::sync::Arc;

use smallvec::SmallVec;

use crate::common::batch::{Batch, CommandRecords, ReplyTo, TakeReplyTo};
use crate::common::reply_queue::ReplyBytes;
use crate::common::scatter_gather::{MergeRule, ScatterGather};
use crate::common::{DONE, Request, RequestOutcome, reply_error};
use crate::engine::Engine;
use kvorum_base::id::VnodeId;
use kvorum_command::spec::ReplyMerge;
use kvorum_coordinator::admission::AdmissionError;
use kvorum_coordinator::quorum::QuorumOverride;
use kvorum_coordinator::reachability::check_quorum;
use kvorum_coordinator::sloppy_quorum::QuorumPlan;
use kvorum_resp::reply::Reply;
use kvorum_ring::database::Database;
use kvorum_runtime::task::block_in_place;
use kvorum_storage::store::overflow::fetch::has_keys_on_disk;
use kvorum_storage::store::overflow::recall::delete_each_key;
use kvorum_storage::store::vnode_set::VnodeSet;
use kvorum_storage::store::vnode_write::VnodeWrite;
use kvorum_value::mutation::Mutation;
use kvorum_value::view::KeyReader;

use super::quorum::QuorumCoordinator;

/// The least memory that the delete of one key takes until it is replicated.
pub(super) const DELETE_SIZE: usize = 64;

impl QuorumCoordinator {
    /// Deletes every key of `vnodes`, which this node coordinates, or those of one database.
    pub(super) fn flush_vnodes(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        only: Option<Database>,
        vnodes: &[VnodeId],
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> RequestOutcome {
        if let Some(error) = self.engine.write_error(request.spec, batch.now) {
            return reply_error(out, error.to_string());
        }
        let all = VnodeSet::new(vnodes.iter().copied(), self.engine.store.vnode_count());
        // At level `quorum`, a replica that has missed a marker could serve what it covers.
        let is_strict = |vnode| self.cluster.strictest_at(vnode).is_strict();
        let unmarked = vnodes
            .iter()
            .filter(|&&vnode| self.cluster.routes.replicas(vnode).len() > 1 && is_strict(vnode));
        let unmarked = Vec::from_iter(unmarked.copied());
        let needs_markers = self.may_deletes_fill_disks(&unmarked)
            || are_too_many_deletes(&self.engine, || {
                let databases =
                    unmarked.iter().flat_map(|&vnode| self.engine.store.databases(vnode));
                databases.filter(|&(it, _)| is_flushed(only, it)).map(|(_, keys)| keys.live).sum()
            });
        let uses_marker = |vnode| needs_markers || !is_strict(vnode);
        let plans = all.as_slice().iter().map(|&vnode| {
            self.plan_flush(vnode, request.quorum_override, needs_markers && is_strict(vnode))
        });
        let mut plans = match plans.collect::<Result<Vec<QuorumPlan>, String>>() {
            Ok(plans) => plans.into_iter(),
            Err(why) => return reply_error(out, why),
        };
        let mut waiting: Vec<(VnodeId, QuorumPlan, CommandRecords)> = Vec::new();
        let flush = &mut |vnode, keys: &mut VnodeWrite<'_>| {
            let records = flush_vnode(&self.engine, keys, only, uses_marker(vnode));
            let plan = plans.next().filter(|_| !records.ends.is_empty());
            let is_in_ring =
                |first| self.cluster.writer_group(first) == self.cluster.writer_group(vnode);
            match (plan, waiting.last_mut()) {
                (None, _) => {}
                (Some(_), Some((first, _, earlier))) if is_in_ring(*first) => {
                    earlier.append(&records)
                }
                (Some(plan), _) => waiting.push((vnode, plan, records)),
            }
        };
        // Move the runtime's other tasks to another thread meanwhile.
        let locks = block_in_place(|| {
            let marked = vnodes.iter().copied().filter(|&vnode| uses_marker(vnode));
            VnodeSet::new(marked, self.engine.store.vnode_count())
                .prepare_flush(&self.engine.store, batch.now);
            all.write_each(&self.engine.store, &self.local.exclusive_txn, batch.now, flush)
        });
        for (vnode, _, records) in &mut waiting {
            if self.cluster.is_together_at(*vnode) {
                records.is_txn = true;
                records.combine();
                let group = self.cluster.writer_group(*vnode);
                let ring = vnodes.iter().filter(|&&it| self.cluster.writer_group(it) == group);
                self.local.unsent_txns.on_flush(
                    &mut batch.txns,
                    records,
                    &Vec::from_iter(ring.copied()),
                );
            }
        }
        drop(locks);
        // Also for an empty vnode: the delete that emptied it may not be in the WAL yet.
        vnodes.iter().for_each(|&vnode| self.engine.require_commit(batch, vnode));
        batch.events.on_flushed();
        self.engine.flushes.record(only);
        if waiting.iter().all(|(_, plan, _)| plan.effective.w <= 1) {
            for (vnode, _, records) in waiting {
                batch.records = records;
                self.replicate(batch, vnode, &[], None, 1);
            }
            out.ok();
            return DONE;
        }
        let rule = MergeRule::Merge(ReplyMerge::Ok);
        let gather = ScatterGather::new(rule, request.protocol, true, waiting.len(), reply_to());
        let gather = Arc::new(gather);
        for (index, (vnode, plan, records)) in waiting.into_iter().enumerate() {
            batch.records = records;
            let reply_to = ReplyTo::Part { gather: gather.clone(), index };
            let ok: ReplyBytes = SmallVec::from(b"+OK\r\n");
            self.replicate_and_wait(batch, vnode, &plan, reply_to, ok);
        }
        RequestOutcome::PENDING
    }

    /// Whether tombstones for all keys of `vnodes` might not fit on the disks, while all replicas could
    /// take markers. A tombstone is at most as large as its key, in the log and in the page file.
    fn may_deletes_fill_disks(&self, vnodes: &[VnodeId]) -> bool {
        let (store, routes) = (&self.engine.store, &self.cluster.routes);
        let size = 2 * vnodes.iter().map(|&vnode| store.counts(vnode).stored).sum::<usize>();
        let has_all =
            |&it: &VnodeId| usize::from(routes.route(it).eligible) >= routes.replicas(it).len();
        vnodes.first().is_some_and(|&first| !store.has_space_for(first, size))
            && vnodes.iter().all(has_all)
    }

    /// The quorum plan for deleting all keys of `vnode`, or the text of an error reply.
    fn plan_flush(
        &self,
        vnode: VnodeId,
        quorum_override: QuorumOverride,
        needs_all: bool,
    ) -> Result<QuorumPlan, String> {
        let (quorum, routes) = (self.cluster.strictest_at(vnode), &self.cluster.routes);
        let coordinator = routes.route(vnode).coordinator;
        if routes.has_home(vnode) && coordinator.is_none_or(|peer| routes.is_remote(peer)) {
            return Err(AdmissionError::CoordinatorChanging.to_string());
        }
        let effective = quorum.effective(quorum_override, routes.replicas(vnode).len());
        let mut effective = effective.map_err(|why| why.to_string())?;
        if needs_all {
            effective.w = routes.replicas(vnode).len() as u8;
        }
        check_quorum(routes.route(vnode).eligible, effective.w).map_err(|why| why.to_string())?;
        Ok(QuorumPlan::replicas_only(effective, quorum.w))
    }
}

/// Whether so many deletes at once would not fit in memory, because their keys do not.
pub(super) fn are_too_many_deletes(engine: &Engine, count: impl FnOnce() -> usize) -> bool {
    has_keys_on_disk(&engine.store)
        && engine.has_memory_limit()
        && (count() * DELETE_SIZE) as u64 > engine.data_limits().memory
}

/// FLUSHALL and FLUSHDB take SYNC or ASYNC, and nothing else.
pub(super) fn has_valid_flush_args(args: &[&[u8]]) -> bool {
    let is_mode =
        |arg: &&[u8]| arg.eq_ignore_ascii_case(b"sync") || arg.eq_ignore_ascii_case(b"async");
    args.len() <= 2 && args[1..].iter().all(is_mode)
}

/// Whether a flush of the database `only`, or of all, empties `database`. Functions stay, as in Redis.
pub(super) fn is_flushed(only: Option<Database>, database: Database) -> bool {
    only.map_or(database != Database::INTERNAL, |only| only == database)
}

/// Whether the flush deletes every key of this vnode, and no other replica could resurrect one.
pub(super) fn can_clear_vnode(only: Option<Database>, vnode: &VnodeWrite<'_>) -> bool {
    let is_all_flushed = match only {
        Some(only) => vnode.has_only_database(only),
        None => vnode.live_in(Database::INTERNAL) == 0,
    };
    vnode.is_only_replica() && is_all_flushed
}

/// Deletes a vnode's keys, or those of one database. Returns the records for the other replicas.
fn flush_vnode(
    engine: &Engine,
    keys: &mut VnodeWrite<'_>,
    only: Option<Database>,
    use_marker: bool,
) -> CommandRecords {
    let (mut records, actor) = (CommandRecords::default(), engine.actor());
    // A tombstone may be of a delete that the other replicas still lack.
    if only.is_some_and(|database| keys.live_in(database) == 0) && !keys.has_tombstones() {
        return records;
    }
    if can_clear_vnode(only, keys) {
        keys.clear_as_only_replica();
    } else if use_marker
        && !keys.is_only_replica()
        && keys.clear_database(only, actor, &mut records.bytes)
    {
        if !records.bytes.is_empty() {
            records.end_record();
        }
    } else {
        delete_each_key(keys, &|key| is_flushed(only, Database::of(key)), &mut |keys, key| {
            if keys.needs_load(key, &Mutation::Delete)
                && let Err(why) = keys.load_locked(key)
            {
                engine.report_cold_read_error(keys.vnode_id(), &why);
            } else if keys.apply(key, &Mutation::Delete, actor, &mut records.bytes).is_ok()
                && !keys.is_only_replica()
            {
                records.end_record();
            }
        });
    }
    records
}
