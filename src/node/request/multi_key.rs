//! Multi-key commands: MGET, MSET, DEL, UNLINK, EXISTS and TOUCH of several keys.
//!
//! If one node coordinates all of its keys, such a command runs *whole*: it is routed by its first
//! key, admitted once, and holds the locks of all its vnodes together. Otherwise the
//! [router](super::router) splits it by key.
//!
//! Invariants: a read sees its keys at one instant. A write is one transaction in the WAL and one
//! record for the replicas, and changes nothing unless it can read every cold value that it needs.
//!
//! Unlike in a [transaction](super::txn), a read stays a read: it shares its locks, needs neither W
//! replicas nor a writable disk, and is rerun if its coordinator fails.

use std::io;

use smallvec::SmallVec;

use crate::common::batch::Batch;
use crate::common::hit_stats::CountingViews;
use crate::common::scatter_gather::{PARTLY_WRITTEN_REPLY, integer};
use crate::common::{ColdKeys, LocatedKey, Request, keys_of, locked_out};
use kvorum_base::events::EventClass;
use kvorum_base::id::VnodeId;
use kvorum_command::spec::fast_path::{FastPath, reply_string};
use kvorum_command::spec::{ExecKind, ReplyMerge};
use kvorum_coordinator::operation::KeySnapshots;
use kvorum_resp::reply::Reply;
use kvorum_runtime::task::block_in_place;
use kvorum_storage::store::txn::TxnGuard;
use kvorum_storage::store::vnode_read::VnodeRead;
use kvorum_storage::store::vnode_set::VnodeSet;

use super::invoke::{AbsentKeys, Invocation};
use super::local::LocalExecutor;
use super::txn::{SHORT_COMMANDS_MAX, SIZE_MAX};

const LOCKED: &str = "the vnodes of all keys are locked";

/// A multi-key command that runs whole on this node.
pub(super) struct MultiKeyCommand<'a> {
    executor: &'a LocalExecutor,
    request: &'a Request<'a>,
    stride: usize,
    merge: ReplyMerge,
    keys: &'a [LocatedKey<'a>],
    vnodes: VnodeSet,
}

impl<'a> MultiKeyCommand<'a> {
    /// Whether a request is a multi-key command that one node can run whole.
    pub(super) fn can_run(executor: &LocalExecutor, request: &Request<'_>) -> bool {
        let (role, placement) = (&executor.role, executor.role.key_placement());
        let has_one_coordinator = || {
            if placement.is_main_ring_only() {
                return role.is_together();
            }
            let first = role.vnode_of(request.args[1]);
            let is_beside = |key| placement.ring_at(role.vnode_of(key)) == placement.ring_at(first);
            role.is_together_at(first) && keys_of(request).all(is_beside)
        };
        request.is_multi_key()
            && (executor.is_single_node() || has_one_coordinator())
            && (!request.writes() || request.size() <= SIZE_MAX)
    }

    /// Prepares a request with these keys, and prefetches them.
    pub(super) fn new(
        executor: &'a LocalExecutor,
        request: &'a Request<'a>,
        keys: &'a [LocatedKey<'a>],
    ) -> MultiKeyCommand<'a> {
        let ExecKind::PerKey { stride, merge, .. } = request.spec.run else {
            unreachable!("{} is no multi-key command", request.spec.name)
        };
        let store = &executor.engine.store;
        let targets: SmallVec<_, 32> =
            keys.iter().map(|one| (one.vnode, store.seed().hash_key(one.key))).collect();
        store.prefetch(&targets, request.writes());
        let vnodes = VnodeSet::new(keys.iter().map(|one| one.vnode), store.vnode_count());
        MultiKeyCommand { executor, request, stride, merge, keys, vnodes }
    }

    /// Calls `act` with a request whose keys are not located yet.
    #[inline(never)] // Common requests skip it.
    pub(super) fn with<T>(
        executor: &LocalExecutor,
        request: &Request<'_>,
        act: impl FnOnce(&MultiKeyCommand<'_>) -> T,
    ) -> T {
        let mut keys = Vec::with_capacity(request.args.len());
        executor.role.locate_keys(&request.command(), &mut keys);
        act(&MultiKeyCommand::new(executor, request, &keys))
    }

    /// Runs it, and leaves the record of a write in `batch.records`. `Err` lists the cold keys that
    /// it needs; nothing was changed or written.
    pub(super) fn run(&self, batch: &mut Batch, out: &mut Reply) -> Result<(), ColdKeys> {
        if self.request.writes() {
            return self.write(batch, out);
        }
        let absent = self.read(batch, out, None)?;
        batch.events.emit_misses(&absent);
        Ok(())
    }

    /// Each key, with the arguments of its handler in the first `1 + stride` places.
    fn parts(&self) -> impl Iterator<Item = (&LocatedKey<'a>, [&'a [u8]; 3])> {
        let (args, stride) = (self.request.args, self.stride);
        let parts = args[1..].chunks_exact(stride).map(move |it| [args[0], it[0], it[stride - 1]]);
        self.keys.iter().zip(parts)
    }

    /// Runs a read, and sets `seen` to the states that it has read.
    pub(super) fn read(
        &self,
        batch: &mut Batch,
        out: &mut Reply,
        mut seen: Option<&mut KeySnapshots>,
    ) -> Result<AbsentKeys, ColdKeys> {
        let LocalExecutor { engine, exclusive_txn, .. } = self.executor;
        let _touch = self.request.touch_guard();
        let Some(shared) = engine.store.read_set(&self.vnodes, exclusive_txn, batch.now) else {
            return locked_out();
        };
        let mut read = self.read_locked(batch, |it| shared.read_vnode(it), out, &mut seen);
        drop(shared);
        if read.is_err() && batch.loads_under_locks {
            let Some(mut txn) =
                engine.store.write_set(self.vnodes.as_slice(), exclusive_txn, batch.now)
            else {
                return locked_out();
            };
            while let Err(cold) = &read
                && block_in_place(|| cold.iter().all(|key| txn.load(key).is_ok()))
            {
                read = self.read_locked(batch, |it| txn.read_vnode(it), out, &mut seen);
            }
        }
        engine.require_read_commit(batch, self.request, self.vnodes.as_slice());
        self.refresh_clocks(batch);
        read
    }

    fn read_locked<'l>(
        &self,
        batch: &mut Batch,
        locked: impl Fn(VnodeId) -> Option<VnodeRead<'l>>,
        out: &mut Reply,
        seen: &mut Option<&mut KeySnapshots>,
    ) -> Result<AbsentKeys, ColdKeys> {
        let (spec, mark, mut hit_stats) = (self.request.spec, out.bytes.len(), batch.hit_stats);
        let records_misses = batch.events.classes.contains(EventClass::Miss);
        let may_skip_handler = matches!(spec.fast_path, FastPath::Get) && !records_misses;
        let (mut absent, mut cold, mut sum) = (AbsentKeys::new(), ColdKeys::new(), 0);
        if self.merge == ReplyMerge::Array {
            out.array(self.keys.len());
        }
        for one in self.keys {
            let keys = locked(one.vnode).expect(LOCKED);
            if may_skip_handler && let Some(string) = keys.plain_string(one.key) {
                hit_stats.record(reply_string(out, string));
                continue;
            }
            let counted = CountingViews::new(&keys, hit_stats, records_misses);
            Invocation::new(spec, &[self.request.args[0], one.key], batch.now, 0)
                .run(&counted, out);
            hit_stats = counted.stats();
            absent.extend(counted.missing());
            cold.extend(keys.missing());
            sum += self.take_count(out, mark);
        }
        if !cold.is_empty() {
            out.bytes.truncate(mark);
            return Err(cold);
        }
        if let Some(seen) = seen {
            let summary =
                |one: &LocatedKey<'_>| locked(one.vnode).expect(LOCKED).read_summary(one.key);
            **seen = self.keys.iter().map(summary).collect();
        }
        batch.hit_stats = hit_stats;
        self.end_reply(out, sum);
        Ok(absent)
    }

    fn write(&self, batch: &mut Batch, out: &mut Reply) -> Result<(), ColdKeys> {
        let LocalExecutor { engine, exclusive_txn, .. } = self.executor;
        let _touch = self.request.touch_guard();
        batch.records.clear();
        batch.records.is_txn = true;
        let Some(mut txn) =
            engine.store.write_set(self.vnodes.as_slice(), exclusive_txn, batch.now)
        else {
            return locked_out();
        };
        let (cold, size) =
            if txn.has_cold() { self.needed_values(batch, &mut txn) } else { Default::default() };
        if cold.is_empty() {
            self.write_locked(batch, &mut txn, out);
        } else if !batch.loads_under_locks && size <= engine.script_memory_limit(SIZE_MAX) {
            return Err(cold);
        } else {
            // Only one value at a time is in memory, so each is read twice.
            block_in_place(|| match cold.into_iter().find(|key| !txn.can_load(key)) {
                Some(unreadable) => Err(ColdKeys::inline([unreadable])),
                None => {
                    self.write_locked(batch, &mut txn, out);
                    Ok(())
                }
            })?;
        }
        if self.executor.role.has_peers() {
            self.executor.unsent_txns.on_txn(&mut batch.txns, &mut batch.records, &txn);
        }
        drop(txn);
        self.refresh_clocks(batch);
        self.executor.finish_txn(batch, self.vnodes.as_slice());
        Ok(())
    }

    /// The cold keys whose values a write needs, and the bytes of those.
    fn needed_values(&self, batch: &Batch, txn: &mut TxnGuard<'_>) -> (ColdKeys, usize) {
        let (mut cold, mut total) = (ColdKeys::new(), 0);
        let mut unused = Reply::new(self.request.protocol);
        for (&LocatedKey { key, vnode, .. }, args) in self.parts() {
            let Some(size) = txn.read_vnode(vnode).expect(LOCKED).cold_size(key) else { continue };
            let keys = txn.write_vnode(vnode).expect(LOCKED);
            let mut call = Invocation::new(self.request.spec, &args[..=self.stride], batch.now, 0);
            call.run(&keys, &mut unused);
            if !keys.missing().is_empty()
                || call.mutations.iter().any(|(key, change, _)| keys.needs_load(key, change))
            {
                cold.push(key.to_vec());
                total += size;
            }
        }
        (cold, total)
    }

    fn write_locked(&self, batch: &mut Batch, txn: &mut TxnGuard<'_>, out: &mut Reply) {
        let Batch { records, events, random, now, .. } = batch;
        let mut write = self.executor.write_context(self.vnodes.as_slice(), records, events);
        let (mark, mut sum) = (out.bytes.len(), 0);
        for (one, args) in self.parts() {
            let part = (self.request.spec, &args[..=self.stride]);
            let ran: io::Result<()> = loop {
                let keys = &mut txn.write_vnode(one.vnode).expect(LOCKED);
                if write.run(keys, part, (*now, random), out).is_ok() {
                    break Ok(());
                }
                if let Err(why) = txn.load(one.key) {
                    break Err(why);
                }
            };
            if let Err(why) = ran {
                out.error(format!("ERR the value is on disk and cannot be read: {why}"));
            }
            // The disk has failed just now, or a fallback replica is at a limit of this key.
            if out.bytes[mark] == b'-' {
                if !write.records.ends.is_empty() {
                    out.bytes.truncate(mark);
                    out.bytes.extend_from_slice(PARTLY_WRITTEN_REPLY);
                }
                return;
            }
            sum += self.take_count(out, mark);
        }
        self.end_reply(out, sum);
    }

    /// Removes one key's reply from `mark` on, unless it is an element of the whole reply. Returns
    /// what it has counted.
    #[inline]
    fn take_count(&self, out: &mut Reply, mark: usize) -> i64 {
        let count = match self.merge {
            ReplyMerge::Array => return 0,
            ReplyMerge::Sum => integer(&out.bytes[mark..]),
            ReplyMerge::Ok => 0,
        };
        out.bytes.truncate(mark);
        count
    }

    fn end_reply(&self, out: &mut Reply, sum: i64) {
        match self.merge {
            ReplyMerge::Array => {}
            ReplyMerge::Sum => out.integer(sum),
            ReplyMerge::Ok => out.ok(),
        }
    }

    fn refresh_clocks(&self, batch: &mut Batch) {
        if self.keys.len() > SHORT_COMMANDS_MAX {
            self.executor.refresh_clocks(batch);
        }
    }
}
