//! Transaction execution: several commands that run atomically ([`kvorum_command::txn`]).
//!
//! ```text
//!  cold values? ─► load, start again
//!       │ no
//!  lock all vnodes ─► watched keys unchanged? ─► run the commands in order ─► one record
//! ```
//!
//! A cold key that was not declared is read from disk under the locks, because earlier commands have
//! run. Only a transaction that does not fit is [undone](undo).

pub(super) mod all_keys;
pub mod busy_script;
mod cold_edits;
mod declared_keys;
pub(super) mod function;
pub mod function_library;
mod function_repeat;
pub(super) mod part;
pub(super) mod publish;
pub(super) mod request_kind;
pub mod script;
mod size_bound;
pub(super) mod space_check;
mod undo;
mod watch;

use std::collections::BTreeSet;
use std::time::Duration;

use cold_edits::{changed_cold_size_max, check_cold_edits};
use declared_keys::declares_all_keys;
use request_kind::loads_on_demand;
use script::ScriptArgs;
use smallvec::SmallVec;
use space_check::PART_SIZE_MAX;
use undo::UndoPoint;
use watch::{watch_digest, write_watch_digests};

use crate::common::batch::{Batch, TakeReplyTo};
use crate::common::command_trace::SlowCommand;
use crate::common::hit_stats::{CountingViews, HitStats};
use crate::common::publish_batch::PendingMessage;
use crate::common::scatter_gather::{MergeRule, ScatterGather};
use crate::common::{
    ColdKeys, LocatedKey, Request, RequestOutcome, ResolvedCommand, VnodeRequest, keys_of,
    locked_out, reply_error,
};
use crate::engine::{Engine, WriteError};
use crate::request::local::LocalExecutor;
use kvorum_base::events::EventClass;
use kvorum_base::hash::Digest;
use kvorum_base::id::{MemberIndex, Slot, VnodeId};
use kvorum_base::limits::PEER_FRAME_SIZE_MAX;
use kvorum_base::time::UnixMs;
use kvorum_base::unlikely;
use kvorum_command::key::sort::{has_cross_slot_pattern, has_key_patterns};
use kvorum_command::spec::error::CROSS_RING_ERROR;
use kvorum_command::spec::error::EXEC_ABORT_PREFIX;
use kvorum_command::spec::event::KeyMutation;
use kvorum_command::spec::flags::Flag;
use kvorum_command::spec::handler::{AtomicCommand, SessionCommand};
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_command::table::lookup_internal;
use kvorum_command::txn::{self, TxnBuilder, TxnStep};
use kvorum_coordinator::quorum::Quorum;
use kvorum_linear::txn::slots::SlotSet;
use kvorum_peer::message::forward::{ForwardMode, FwdStatus};
use kvorum_resp::reply::Reply;
use kvorum_ring::keyspace_ring::Ring;
use kvorum_ring::slot::slot_of;
use kvorum_runtime::lock::MutexGuard;
use kvorum_runtime::task::{RuntimeRelief, block_in_place};
use kvorum_runtime::time::Instant;
use kvorum_script::source::ScriptSource;
use kvorum_storage::log::CommitPoint;
use kvorum_storage::store::loaded_values::LoadedValues;
use kvorum_storage::store::no_touch::TouchGuard;
use kvorum_storage::store::overflow::fetch::has_keys_on_disk;
use kvorum_storage::store::txn::TxnGuard;
use kvorum_value::apply::ApplyError;
use kvorum_value::mutation::Mutation;

use super::group::slot_locks::wanted_slots;
use super::invoke::Invocation;
use super::router::{PART_REPLY_SIZE, Router};
use super::slowlog::is_timed;
use super::write::{WriteContext, replace_reply, written_size};

/// A transaction makes no more changes once its frames reach this size, because they go to the WAL
/// and to peers in one piece.
pub(super) const SIZE_MAX: usize = PEER_FRAME_SIZE_MAX / 4;

type SpecAndArgs<'a> = (&'static Spec, &'a [&'a [u8]]);

/// The error for a transaction that does not fit on the disk.
fn no_space_error() -> String {
    format!("{EXEC_ABORT_PREFIX}{}", ApplyError::NoSpace)
}

/// The error for keys in several slots.
pub(super) const CROSSSLOT: &str = "CROSSSLOT Keys in request don't hash to the same slot";
const NOT_LOCKED_ERROR: &str = "CROSSSLOT a key is not among those locked by the transaction";
const TOPOLOGY_AWAITED: &str =
    "TRYAGAIN this node does not have the cluster's topology yet, nothing was done";

/// The error for a transaction that would span WAL lanes.
const CROSS_LANE_ERROR: &str = "CROSSSLOT the keys lie in several lanes of this node's log, which a crash may tear apart: \
     use hash tags, or a data directory created with --lanes 1";

/// Runs commands while all their keys are locked.
pub(super) struct TxnExecutor<'r, 'u> {
    pub(super) executor: &'r LocalExecutor,
    /// The ring of all its keys.
    ring: Ring,
    /// Whether this node coordinates the whole ring.
    pub(super) owns_ring: bool,
    /// Whether it has declared all its keys, and so runs without the turn.
    is_parallel: bool,
    /// The quorum with which it was admitted.
    quorum: Quorum,
    loaded: LoadedValues,
    /// Why a script could not write or add data at its start; spilling now would take locks of its own.
    pub(super) capacity_error: Option<WriteError>,
    pub(super) txn: &'r mut TxnGuard<'u>,
    pub(super) publishes: &'r mut Vec<PendingMessage>,
    pub(super) write: WriteContext<'r>,
    /// Whether a whole vnode was cleared, which produces no record.
    pub(super) is_cleared: bool,
    pub(super) random: &'r mut fastrand::Rng,
    pub(super) now: UnixMs,
    /// The peer that forwarded it; `None` for a local client.
    pub(super) origin: Option<MemberIndex>,
    /// The SLOWLOG threshold for its commands.
    pub(super) slowlog_threshold: Option<Duration>,
    pub(super) slow: &'r mut Vec<SlowCommand>,
    /// The keys that it has declared.
    keys: &'r [LocatedKey<'r>],
    /// Whether it may have taken a noticeable time.
    may_be_long: bool,
    /// Set once that is likely.
    relief: Option<Box<RuntimeRelief>>,
    /// Whether a script has called the running command.
    is_in_script: bool,
    /// Whether it is a shard's [part] of a request.
    is_part: bool,
    /// Set if it may not fit.
    undo_point: Option<UndoPoint>,
    /// While the WAL has a fault, what its reads depend on, unless they may concern any key.
    read_commit: Option<Box<CommitPoint>>,
}

/// What a transaction runs.
pub enum TxnBody<'a> {
    /// Its request, which is an encoded transaction or one command.
    Request,
    /// The commands of an EXEC, unless a watched key has changed.
    #[expect(missing_docs, reason = "the variant explains its fields")]
    Commands { watched: &'a [(Vec<u8>, Digest)], commands: &'a [ResolvedCommand<'a>] },
    /// A script.
    #[expect(missing_docs, reason = "the variant explains its fields")]
    Script { source: &'a ScriptSource, parts: ScriptArgs<'a> },
}

/// A transaction that this node has admitted.
#[derive(Clone, Copy)]
pub(super) struct LocalTxn<'a> {
    pub(super) request: &'a Request<'a>,
    pub(super) body: &'a TxnBody<'a>,
    pub(super) keys: &'a [LocatedKey<'a>],
    /// The vnodes of the keys, in lock order.
    pub(super) vnodes: &'a [VnodeId],
    pub(super) quorum: Quorum,
}

/// So many short commands together may take a millisecond.
pub(super) const SHORT_COMMANDS_MAX: usize = 256;

/// A shorter transaction keeps its thread's other tasks waiting.
const RELIEF_DELAY: Duration = Duration::from_millis(2);

/// So many declared keys are searched for that of a command, before its slot is computed again.
const SEARCHED_KEYS_MAX: usize = 16;

impl LocalExecutor {
    /// Whether one node coordinates all keys, so that any of them can be changed atomically.
    pub fn is_together(&self) -> bool {
        self.role.is_together() && !self.role.key_placement().uses_keyspace_rings()
    }

    /// Checks that one node coordinates all of these sorted vnodes.
    pub(super) fn check_together(&self, vnodes: &[VnodeId]) -> Result<(), &'static str> {
        let homes = self.role.key_placement();
        match *vnodes {
            // The node has routed only this shard's keys here.
            _ if self.txns().is_some() => Ok(()),
            [first, .., last] if homes.ring_at(first) != homes.ring_at(last) => {
                Err(CROSS_RING_ERROR)
            }
            [first, ..] if !self.role.is_together_at(first) => {
                // The keys may be in a keyspace that this node does not know yet.
                let is_unsure = self.engine.is_loading() || self.role.may_lack_topology();
                Err(if is_unsure { TOPOLOGY_AWAITED } else { CROSSSLOT })
            }
            _ => Ok(()),
        }
    }

    /// Records that a request over several slots of these vnodes is served, which the layout
    /// `spread` would reject.
    fn record_cross_slot(&self, vnodes: &[VnodeId]) {
        if vnodes.first().is_some_and(|vnode| vnode.0 < self.role.vnode_counts().0) {
            self.role.require_together();
        }
    }

    /// Checks that a transaction may combine keys of several slots in these sorted vnodes.
    pub(super) fn check_cross_slot(&self, vnodes: &[VnodeId]) -> Result<(), &'static str> {
        self.check_together(vnodes)?;
        self.record_cross_slot(vnodes);
        if self.can_change_atomically(vnodes) { Ok(()) } else { Err(CROSS_LANE_ERROR) }
    }

    /// Whether a request may read keys that it does not name, and one node has them all.
    pub(super) fn may_read_any_key(&self, request: &Request<'_>, vnode: VnodeId) -> bool {
        request.spec.flags.has(Flag::Movablekeys)
            && has_key_patterns(request.spec, request.args)
            && self.role.is_together_at(vnode)
    }

    /// Whether a transaction may change these vnodes. A power loss may cut off more of one lane
    /// than of another, which only other nodes can repair.
    pub(super) fn can_change_atomically(&self, vnodes: &[VnodeId]) -> bool {
        self.role.has_peers() || self.engine.store.is_one_lane(vnodes)
    }

    /// The vnodes of a request's keys, sorted and deduplicated.
    pub(super) fn vnodes_of(&self, request: &Request<'_>) -> Vec<VnodeId> {
        sorted_vnodes(keys_of(request).map(|key| self.role.vnode_of(key)))
    }

    /// The vnode by which a request is routed, or `None` if it has no keys. `Err` says why its keys
    /// cannot be combined.
    pub(crate) fn routing_vnode(
        &self,
        request: &Request<'_>,
    ) -> Result<Option<VnodeId>, &'static str> {
        if let Some(vnode) = self.single_vnode(request) {
            return Ok(Some(vnode));
        }
        let vnodes = self.vnodes_of(request);
        self.check_cross_slot(&vnodes)?;
        match vnodes.first() {
            // It may touch undeclared keys.
            None if self.role.is_together() => Ok(Some(VnodeId(0))),
            first => Ok(first.copied()),
        }
    }

    /// Whether the keys of a request are in several vnodes.
    pub(super) fn spans_vnodes(&self, request: &Request<'_>) -> bool {
        let mut vnodes = keys_of(request).map(|key| self.role.vnode_of(key));
        let first = vnodes.next();
        vnodes.any(|vnode| Some(vnode) != first)
    }

    /// Waits until no transaction that may touch any key is running, if there are several vnodes:
    /// only one task at a time may hold one vnode while it waits for another.
    pub(crate) fn lock_exclusive_if_multi(&self, vnodes: &[VnodeId]) -> Option<MutexGuard<'_, ()>> {
        (vnodes.len() > 1).then(|| self.engine.store.lock(&self.exclusive_txn))
    }

    /// Runs a transaction with all its keys locked, and leaves its records in `batch.records`.
    /// `Err` lists the cold keys that it needs; nothing was changed or written.
    pub(super) fn run_txn(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        out: &mut Reply,
    ) -> Result<(), ColdKeys> {
        let mut keys = Vec::new();
        self.role.locate_keys(&request.command(), &mut keys);
        let vnodes = &match self.txns().is_some() && wanted_slots(request) == SlotSet::All {
            true => self.own_vnodes().map(VnodeId).collect(),
            false => sorted_vnodes(keys.iter().map(|one| one.vnode)),
        };
        let quorum = self.role.quorum_for(request);
        LocalTxn { request, body: &TxnBody::Request, keys: &keys, vnodes, quorum }
            .run(self, batch, out)
    }

    /// Samples the clocks again after long work, so that the replicas' deadline starts now.
    #[inline(never)] // Common requests skip it.
    pub(super) fn refresh_clocks(&self, batch: &mut Batch) {
        if self.scope.is_none() {
            batch.now = batch.now.max(crate::common::clock::now());
            batch.monotonic = self.role.monotonic_now();
        }
    }

    /// Combines a transaction's writes to these vnodes into one change.
    pub(super) fn finish_txn(&self, batch: &mut Batch, vnodes: &[VnodeId]) {
        batch.records.is_txn = true;
        if self.role.has_peers() {
            batch.records.combine();
        }
        self.signal_changes(batch);
        vnodes.iter().for_each(|&vnode| self.engine.require_commit(batch, vnode));
    }

    /// Calls `execute` with a command as a transaction. If its keys are in several slots, one node
    /// must coordinate them all.
    pub(super) fn with_txn_task(
        &self,
        request: &Request<'_>,
        out: &mut Reply,
        execute: &mut dyn FnMut(VnodeRequest<'_, '_>, &mut Reply) -> RequestOutcome,
    ) -> RequestOutcome {
        if request.can_block() {
            let vnodes = self.vnodes_of(request);
            if let Err(why) = self.check_together(&vnodes) {
                return reply_error(out, why);
            }
            self.record_cross_slot(&vnodes);
            let key = keys_of(request).next().expect("a blocking command has keys");
            let task = VnodeRequest { request, vnode: self.role.vnode_of(key) };
            return execute(task, out);
        }
        with_single_command_txn(request, |request| match self.routing_vnode(request) {
            Ok(vnode) => {
                let vnode = vnode.expect("it has keys");
                let task = VnodeRequest { request, vnode };
                execute(task, out)
            }
            Err(why) => reply_error(out, why),
        })
    }

    /// Runs a transaction that can touch no key, so nothing is cold and nothing changes.
    pub(super) fn run_keyless_txn(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> RequestOutcome {
        let mark = out.bytes.len();
        match self.run_txn(batch, request, out) {
            Ok(()) => self.finish_reply(batch, mark, out, reply_to),
            Err(_) => reply_error(out, "ERR a script without keys needs none"),
        }
    }
}

impl Router {
    /// Whether a command that is otherwise split by key runs as a transaction. It is still split if
    /// it is too large for one, or if no replica is reachable: fallback replicas take only single
    /// keys.
    pub(super) fn is_atomic_write(&self, request: &Request<'_>) -> bool {
        let routes = &self.cluster.routes;
        request.spec.is_single_slot_write(request.args)
            && request.size() <= SIZE_MAX
            && self
                .local
                .single_vnode(request)
                .and_then(|vnode| routes.expected_coordinator(vnode))
                .is_some()
    }

    /// Routes a command as a transaction.
    pub(super) fn execute_as_txn(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> RequestOutcome {
        self.local.with_txn_task(request, out, &mut |task, out| {
            self.execute_at(batch, task, ForwardMode::WHOLE, out, reply_to)
        })
    }
}

impl LocalTxn<'_> {
    /// Runs it with all its keys locked, and leaves its records in `batch.records`. `Err` lists the
    /// cold keys that it needs; nothing was changed or written.
    pub(super) fn run(
        &self,
        executor: &LocalExecutor,
        batch: &mut Batch,
        out: &mut Reply,
    ) -> Result<(), ColdKeys> {
        let (LocalTxn { request, body, keys, vnodes, quorum }, now) = (*self, batch.now);
        let LocalExecutor { role, engine, .. } = executor;
        batch.records.clear();
        batch.records.is_txn = true;
        if unlikely!(!batch.txn_messages.is_empty() || !batch.slow.is_empty()) {
            batch.txn_messages.clear();
            batch.slow.clear();
        }
        let home = vnodes.first().copied().unwrap_or_else(|| VnodeId(executor.own_vnodes().start));
        let (ring, owns_ring) = (role.key_placement().ring_at(home), role.is_together_at(home));
        let what =
            if let ExecKind::Atomic(what) = request.spec.run { what } else { AtomicCommand::One };
        let is_script =
            !matches!(what, AtomicCommand::Exec | AtomicCommand::One | AtomicCommand::Watch);
        let capacity_error = match is_script {
            true => {
                engine.disk_error().map(WriteError::Misconf).or_else(|| engine.capacity_error(now))
            }
            false => None,
        };
        let slowlog_threshold = if what == AtomicCommand::Exec {
            executor.pubsub.slowlog_threshold(batch.origin)
        } else {
            None
        };
        // A keyspace ring with one coordinator is a single vnode, whose lock is enough.
        let has_turns = owns_ring && ring.is_none();
        let is_parallel =
            has_turns && declares_all_keys(request, body, &executor.scripting.scripts);
        let may_hold_locks_long = is_script
            || self.has_script()
            || keys.len() > SHORT_COMMANDS_MAX
            || engine.store.may_lack_memory();
        let _running = may_hold_locks_long.then(|| engine.store.enter_script());
        let _turn = match has_turns && !is_parallel {
            true => Some(
                engine.store.lock_unless_busy(&executor.exclusive_txn).ok_or_else(ColdKeys::new)?,
            ),
            false => None,
        };
        let (mut undeclared, mut may_be_long, mut read_commit) = (Vec::new(), false, None);
        let has_fault =
            batch.holding.is_none() && engine.log.as_ref().is_some_and(|log| log.has_fault());
        let run = |txn: &mut TxnGuard<'_>| {
            executor.require_unlocked(|| match body {
                TxnBody::Request => wanted_slots(request),
                _ => SlotSet::Some(keys.iter().map(|one| one.slot).collect()),
            })?;
            if unlikely!(what == AtomicCommand::Watch) {
                return write_watch_digests(txn, request, &mut batch.random, out);
            }
            if unlikely!(txn.has_cold()) {
                self.require_hot(engine, txn, batch.loads_under_locks)?;
            }
            if owns_ring {
                txn.allow_any_key();
            }
            let mut running = TxnExecutor {
                executor,
                ring,
                owns_ring,
                is_parallel,
                quorum,
                loaded: LoadedValues::default(),
                capacity_error,
                txn,
                write: executor.write_context(vnodes, &mut batch.records, &mut batch.events),
                publishes: &mut batch.txn_messages,
                is_cleared: false,
                random: &mut batch.random,
                now,
                origin: batch.origin,
                slowlog_threshold,
                slow: &mut batch.slow,
                keys,
                may_be_long: false,
                relief: None,
                is_in_script: false,
                is_part: false,
                undo_point: None,
                read_commit: has_fault.then(|| batch.commit.clone().into()),
            };
            let mark = out.bytes.len();
            if is_script {
                running.enable_undo(false);
            }
            match body {
                TxnBody::Commands { watched, commands } => running.exec(watched, commands, out),
                TxnBody::Script { source, parts } => running.eval_source(what, source, parts, out),
                TxnBody::Request => running.run_request(request, out),
            }
            running.undo_unless_it_fits(mark, out);
            if unlikely!(running.txn.vnodes().count() > vnodes.len()) {
                undeclared.extend(running.txn.vnodes().skip(vnodes.len()));
            }
            if let Some(tag) = request.session_tag {
                tag.commit(running.txn, &out.bytes[mark..], running.publishes);
            }
            running.write.take_changes(running.txn);
            may_be_long = running.may_be_long;
            read_commit = running.read_commit.take().filter(|_| !running.has_written());
            Ok(())
        };
        let mut locked = match is_parallel {
            true => engine.store.write_set(vnodes, &executor.exclusive_txn, now),
            false => engine.store.txn_unless_busy(vnodes, now),
        };
        locked.as_mut().map_or_else(locked_out, run)?;
        if let Some(txn) = locked.as_ref().filter(|_| executor.role.has_peers()) {
            executor.unsent_txns.on_txn(&mut batch.txns, &mut batch.records, txn);
        }
        drop(locked);
        if unlikely!(may_be_long) {
            executor.refresh_clocks(batch);
        }
        if let Some(commit) = read_commit {
            batch.commit = *commit;
            return Ok(());
        }
        if unlikely!(!undeclared.is_empty()) {
            undeclared.into_iter().for_each(|vnode| engine.require_commit(batch, vnode));
        }
        executor.finish_txn(batch, vnodes);
        Ok(())
    }

    /// Whether one of its commands is a script.
    fn has_script(&self) -> bool {
        match self.body {
            TxnBody::Commands { commands, .. } => {
                commands.iter().any(|command| matches!(command.spec.run, ExecKind::Atomic(_)))
            }
            TxnBody::Script { .. } | TxnBody::Request => busy_script::is_script(self.request),
        }
    }

    /// With `may_load`, the values are loaded here. Outside the locks, making room for one of them
    /// could spill another every time. If they do not fit together, each command loads what it needs.
    #[inline(never)] // Common requests skip it.
    fn require_hot(
        &self,
        engine: &Engine,
        txn: &mut TxnGuard<'_>,
        may_load: bool,
    ) -> Result<(), ColdKeys> {
        let (mut cold, mut size) = (BTreeSet::new(), 0);
        for one in self.keys {
            let cold_size = txn.read_vnode(one.vnode).and_then(|keys| keys.cold_size(one.key));
            size += cold_size.filter(|_| cold.insert(one.key)).unwrap_or(0);
        }
        let can_run = cold.is_empty()
            || cold.len() > 1 && size > engine.script_memory_limit(SIZE_MAX)
            || loads_on_demand(self.request)
            || may_load && block_in_place(|| cold.iter().all(|key| txn.load(key).is_ok()));
        if can_run { Ok(()) } else { Err(cold.into_iter().map(<[u8]>::to_vec).collect()) }
    }
}

/// Calls `act` with the request wrapped in a one-command transaction.
pub(super) fn with_single_command_txn<T>(
    request: &Request<'_>,
    act: impl FnOnce(&Request<'_>) -> T,
) -> T {
    let (spec, args) = TxnBuilder::single(request.spec, request.args);
    let args: Vec<&[u8]> = args.iter().map(AsRef::as_ref).collect();
    act(&Request { spec, args: &args, slot: None, ..*request })
}

/// Sorts and deduplicates vnodes into lock order.
pub(super) fn sorted_vnodes(vnodes: impl Iterator<Item = VnodeId>) -> Vec<VnodeId> {
    let mut sorted = Vec::with_capacity(8);
    for vnode in vnodes {
        if let Err(at) = sorted.binary_search(&vnode) {
            sorted.insert(at, vnode);
        }
    }
    sorted
}

impl TxnExecutor<'_, '_> {
    /// Runs EXEC and writes the array of replies, or a null if a watched key has changed.
    fn exec(
        &mut self,
        watched: &[(Vec<u8>, Digest)],
        commands: &[ResolvedCommand<'_>],
        out: &mut Reply,
    ) {
        if unlikely!(!watched.is_empty())
            && !watched.iter().all(|(key, before)| self.is_unchanged(key, *before))
        {
            return out.null_array();
        }
        self.may_be_long = commands.len() > SHORT_COMMANDS_MAX;
        if !self.begin_multi(commands.iter().map(|it| (it.spec, it.args)), out) {
            return;
        }
        out.array(commands.len());
        commands.iter().for_each(|command| self.run_step(command, false, out));
    }

    /// Returns `false` after an error reply, if memory cannot take these commands.
    fn begin_multi<'a>(
        &mut self,
        commands: impl Iterator<Item = SpecAndArgs<'a>> + Clone,
        out: &mut Reply,
    ) -> bool {
        let engine = &self.executor.engine;
        if self.txn.has_cold()
            && let Err(why) = check_cold_edits(engine, self.txn, &mut commands.clone())
        {
            out.error(why);
            return false;
        }
        self.prepare_undo(commands);
        self.txn.begin_multi();
        true
    }

    fn is_unchanged(&mut self, key: &[u8], before: Digest) -> bool {
        watch_digest(self.txn, key, |keys| keys.absence_ticket(key)) == Some(before)
    }

    /// Runs an encoded transaction, or one command.
    #[inline(never)] // Keeps its hot caller short.
    fn run_request(&mut self, request: &Request<'_>, out: &mut Reply) {
        self.may_be_long = !request.can_block();
        let is_alone = match request.spec.run {
            ExecKind::Atomic(AtomicCommand::Exec) => false,
            ExecKind::Atomic(AtomicCommand::One) => true,
            ExecKind::Atomic(what) => return self.run_scripting_command(what, request.args, out),
            _ => return self.run(&request.command(), out),
        };
        let Some(txn::TxnRequest { watched, steps }) = txn::TxnRequest::decode(request.args) else {
            return out.error("ERR malformed internal transaction request, nothing was done");
        };
        if txn::specs::is_part(request.spec) {
            return self.run_part(request, &txn::TxnRequest { watched, steps }, out);
        }
        if !watched.iter().all(|&(key, before)| self.is_unchanged(key, before)) {
            return out.null_array();
        }
        if !is_alone {
            let commands = steps.iter().filter_map(|step| match *step {
                TxnStep::Command(args) => Some((lookup_internal(args).ok()?, args)),
                TxnStep::Replied(_) => None,
            });
            if !self.begin_multi(commands, out) {
                return;
            }
            out.array(steps.len());
        }
        for step in &steps {
            match *step {
                TxnStep::Replied(reply) => out.bytes.extend_from_slice(reply),
                // The session has checked the arity, and may have appended arguments.
                TxnStep::Command(args) => match lookup_internal(args) {
                    Ok(spec) => {
                        self.run_step(&ResolvedCommand { spec, args, slot: None }, is_alone, out)
                    }
                    Err(error) => error.write(args, out),
                },
            }
        }
    }

    /// Runs and times a command. `is_alone`: it stands for one command outside a transaction.
    fn run_step(&mut self, command: &ResolvedCommand<'_>, is_alone: bool, out: &mut Reply) {
        let ResolvedCommand { spec, args, .. } = *command;
        if unlikely!(self.keys.len() > SHORT_COMMANDS_MAX) {
            self.relieve_runtime_between_steps();
        }
        let begun = is_timed(spec, args, self.slowlog_threshold).then(Instant::now);
        match spec.run {
            ExecKind::Atomic(what) => self.run_scripting_command(what, args, out),
            ExecKind::FanOut(whole) => self.run_all_keys_command(whole, args, is_alone, out),
            _ => self.run(command, out),
        }
        if let Some(begun) = begun {
            self.may_be_long = true;
            self.record_slow(spec, args, begun.elapsed());
        }
    }

    /// Has another thread run the runtime's other tasks, from `delay` after the first call on.
    #[cold]
    fn relieve_runtime(&mut self, delay: Duration) {
        self.relief.get_or_insert_with(|| RuntimeRelief::after(delay).into()).poll();
    }

    /// The same before a step that may be long.
    #[cold]
    fn relieve_runtime_between_steps(&mut self) {
        let relief = self.relief.get_or_insert_with(|| RuntimeRelief::after(RELIEF_DELAY).into());
        if self.is_in_script { relief.poll() } else { relief.poll_with_backoff() }
    }

    /// The slot of a key, if it is among the first that the transaction has declared.
    pub(super) fn declared_slot(&self, key: &[u8]) -> Option<Slot> {
        self.keys.iter().take(SEARCHED_KEYS_MAX).find(|one| one.key == key).map(|one| one.slot)
    }

    /// Whether anything was changed.
    pub(super) fn has_written(&self) -> bool {
        self.is_cleared || !self.write.records.ends.is_empty()
    }

    /// Locks the keys of a command that were not declared beforehand.
    ///
    /// # Errors
    /// They cannot be accessed; the text of the error reply.
    pub(super) fn lock_undeclared_keys(
        &mut self,
        spec: &Spec,
        args: &[&[u8]],
    ) -> Result<(), &'static str> {
        let role = &self.executor.role;
        let homes = role.key_placement();
        for index in spec.key_positions(args).into_iter().flatten() {
            if !homes.is_main_ring_only() {
                if homes.ring_at(role.vnode_of(args[index])) != self.ring {
                    return Err(
                        "ERR Script attempted to access a key of a keyspace with another N or LAYOUT",
                    );
                }
                if !homes.serves(args[index]) {
                    return Err(
                        "ERR Script attempted to access a key whose keyspace is being created or \
                         dropped",
                    );
                }
            }
            self.check_contract(Some(args[index]))?;
            // Any other slot of a shard may be locked.
            let is_declared = || {
                let slot = slot_of(args[index]);
                self.keys.iter().any(|one| one.slot == slot)
            };
            if self.txn.read(args[index]).is_some()
                && (self.executor.txns().is_none() || is_declared())
            {
                continue;
            }
            if !self.owns_ring {
                return Err("ERR Script attempted to access a non local key in a cluster node");
            }
            self.lock_more(&[self.executor.engine.store.vnode_of(args[index])])?;
        }
        Ok(())
    }

    /// Checks that the transaction's quorum covers that of `key`, or else of any key.
    ///
    /// # Errors
    /// It does not; the text of the error reply.
    pub(super) fn check_contract(&self, key: Option<&[u8]>) -> Result<(), &'static str> {
        match self.executor.role.is_covered(self.quorum, key) {
            true => Ok(()),
            false => Err(
                "ERR Script attempted to access an undeclared key of a keyspace that asks for more copies",
            ),
        }
    }

    /// Locks further vnodes, in a transaction that may lock any.
    pub(super) fn lock_more(&mut self, vnodes: &[VnodeId]) -> Result<(), &'static str> {
        if self.is_parallel {
            return Err(NOT_LOCKED_ERROR);
        }
        if vnodes.iter().any(|&vnode| self.executor.engine.damaged.contains(vnode)) {
            return Err("CLUSTERDOWN a key's vnode lost records that no replica can restore");
        }
        let all: SmallVec<VnodeId, 4> = self.txn.vnodes().chain(vnodes.iter().copied()).collect();
        if !self.executor.can_change_atomically(&all) {
            return Err(CROSS_LANE_ERROR);
        }
        self.executor.record_cross_slot(vnodes);
        vnodes.iter().for_each(|&vnode| self.txn.lock_additional(vnode));
        Ok(())
    }

    /// Runs one command and writes its reply.
    pub(super) fn run(&mut self, command: &ResolvedCommand<'_>, out: &mut Reply) {
        let ResolvedCommand { spec, args, slot } = *command;
        // A script can write without end. A transaction that has begun runs whole, as in Redis.
        let logs_values = spec.flags.has(Flag::Denyoom) || spec.rewrites_values();
        let size_max = match self.is_in_script && logs_values {
            true => self.executor.engine.script_memory_limit(SIZE_MAX),
            false if self.is_part => PART_SIZE_MAX,
            false => SIZE_MAX,
        };
        if spec.flags.has(Flag::Write) && self.txn.size() > size_max {
            return self.refuse_for_size(out);
        }
        self.read_commit
            .take_if(|commit| !self.executor.engine.extend_commit_to_keys(command, commit));
        let _touch = spec.touch_override().map(TouchGuard::set);
        if unlikely!(has_keys_on_disk(&self.executor.engine.store))
            && !self.fetch_keys(spec, args, out)
        {
            return;
        }
        if spec.has_one_key(args)
            && !self.write.events.classes.contains(EventClass::Miss)
            && let Some(mut keys) =
                self.txn.write_vnode(self.executor.role.locate(args[1], slot).vnode)
            && self.write.run(&mut keys, (spec, args), (self.now, self.random), out).is_ok()
        {
            return;
        }
        self.run_on_any_keys(spec, args, out);
    }

    /// The same for a command whose keys may be in several vnodes, or not yet locked or loaded.
    #[inline(never)] // Keeps its hot caller short.
    fn run_on_any_keys(&mut self, spec: &'static Spec, args: &[&[u8]], out: &mut Reply) {
        if self.owns_ring
            && self.ring.is_none()
            && spec.flags.has(Flag::Movablekeys)
            && has_cross_slot_pattern(spec, args)
        {
            self.executor.role.require_together();
        }
        match spec.run {
            ExecKind::Slot(_) => self.run_handler(spec, args, out),
            ExecKind::PerKey { stride, merge, .. } => {
                let (mut parts, mut ends) = (Reply::new(out.protocol), SmallVec::<usize, 8>::new());
                parts.size_max = out.size_max;
                parts.bytes.reserve(PART_REPLY_SIZE * args.len());
                for keyed in args[1..].chunks_exact(stride) {
                    let mut part_args: SmallVec<&[u8], 3> = SmallVec::from(&args[..1]);
                    part_args.extend_from_slice_copy(keyed);
                    self.run_handler(spec, &part_args, &mut parts);
                    if parts.is_too_large() {
                        // The caller discards it, so it is neither finished nor copied.
                        return *out = parts;
                    }
                    ends.push(parts.bytes.len());
                }
                let replies = ends.iter().scan(0, |start, &end| {
                    let bytes = &parts.bytes[*start..end];
                    *start = end;
                    Some((FwdStatus::Ok, bytes))
                });
                let writes = spec.flags.has(Flag::Write);
                let whole = ScatterGather::merge_parts(
                    MergeRule::Merge(merge),
                    out.protocol,
                    writes,
                    replies,
                );
                out.bytes.extend_from_slice(&whole.1);
            }
            ExecKind::Session(SessionCommand::Pubsub(what)) => self.pubsub(what, args, out),
            ExecKind::Session(_)
            | ExecKind::Atomic(_)
            | ExecKind::FanOut(_)
            | ExecKind::Admin(_)
            | ExecKind::Peer(_) => {
                out.error(format!("ERR {} cannot run here", spec.name));
            }
        }
    }

    /// Reads a command's keys that have left memory. Returns `false` after an error reply.
    #[inline(never)] // Common requests skip it.
    fn fetch_keys(&mut self, spec: &Spec, args: &[&[u8]], out: &mut Reply) -> bool {
        let keys = &mut spec.key_positions(args).into_iter().flatten().map(|at| args[at]);
        let fetched = self.loaded.fetch(self.txn, keys);
        fetched.map_err(|why| self.fail_to_read(&why, out)).is_ok()
    }

    /// Runs a command's handler. Unlike outside a transaction, what it lacks is locked or loaded
    /// here, because the locks cannot be released.
    fn run_handler(&mut self, spec: &Spec, args: &[&[u8]], out: &mut Reply) {
        if self.write.reject_without_home(spec, out) {
            return;
        }
        let (random, mark) = (self.random.u64(..), out.bytes.len());
        let records_misses =
            self.write.events.classes.contains(EventClass::Miss) && !spec.flags.has(Flag::Write);
        let mut has_loaded = false;
        loop {
            let counted = CountingViews::new(&*self.txn, HitStats::default(), records_misses);
            let mut call = Invocation::new(spec, args, self.now, random);
            call.is_in_script = self.is_in_script;
            call.run(if records_misses { &counted } else { &*self.txn }, out);
            let absent = counted.missing();
            super::ttl_renewal::renew_ttls_in(self.txn, &mut call.mutations);
            let unlocked = self.txn.unlocked_reads();
            if unlikely!(!unlocked.is_empty()) {
                out.bytes.truncate(mark);
                match self.lock_more(&unlocked) {
                    Ok(()) if self.fetch_keys(spec, args, out) => continue,
                    Ok(()) => return,
                    Err(why) => return out.error(why),
                }
            }
            let mut cold = self.txn.missing();
            let has_cold = self.txn.has_cold();
            for (key, change, _) in call.mutations.iter().filter(|_| has_cold) {
                if self.txn.write_key(key).is_some_and(|keys| keys.needs_load(key, change)) {
                    cold.push(key.to_vec());
                }
            }
            if cold.is_empty() {
                if !self.txn.has_space_for(written_size(spec, &call.mutations)) {
                    self.cut_short(&ApplyError::NoSpace.to_string());
                    return replace_reply(out, mark, ApplyError::NoSpace);
                }
                match records_misses {
                    true => self.write.events.emit_misses(&absent),
                    false => self.write.events.emit_all(&call.events),
                }
                return self.apply(&call.mutations, mark, out);
            }
            out.bytes.truncate(mark);
            // Only once, since this command may need any number of values together.
            if !std::mem::replace(&mut has_loaded, true) {
                self.loaded
                    .spill_above(self.txn, self.executor.engine.script_memory_limit(SIZE_MAX));
                if self.is_in_script
                    && spec.flags.has(Flag::Write)
                    && self.loaded.changed_size() > changed_cold_size_max(&self.executor.engine)
                {
                    return self.refuse_for_size(out);
                }
            }
            self.may_be_long = true;
            let load = |key: &Vec<u8>| {
                self.relieve_runtime_between_steps();
                self.loaded.load(self.txn, key)
            };
            if let Err(why) = cold.iter().try_for_each(load) {
                return self.fail_to_read(&why, out);
            }
        }
    }

    /// Applies a command's mutations. On failure, an error replaces the reply from `mark` on.
    pub(super) fn apply(&mut self, mutations: &[KeyMutation<'_>], mark: usize, out: &mut Reply) {
        if let [(_, Mutation::Put { value, .. }, _), _] = mutations {
            // As in RENAME. Growing the buffer for the second record would copy the first.
            self.write.records.bytes.reserve(2 * value.len());
        }
        let mut previous_key = None;
        for mutation @ &(key, ..) in mutations {
            let Some(mut keys) = self.txn.write_key(key) else {
                out.bytes.truncate(mark);
                return out.error(NOT_LOCKED_ERROR);
            };
            if let Err(error) = self.write.apply(&mut keys, mutation, previous_key.replace(key)) {
                return replace_reply(out, mark, error);
            }
        }
    }
}
