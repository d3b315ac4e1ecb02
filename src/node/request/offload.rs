//! Runs commands that build a large collection (RENAME, COPY, SUNIONSTORE and related commands)
//! or rewrite a large document off-lock, with optimistic concurrency.
//!
//! ```text
//!  parked ─► blocking thread: snapshot ─► run ─► build, encode ─► unchanged? ─► install
//!                                └──────────────── no ◄───────────────┘
//! ```
//!
//! Requests for the same keys queue behind it ([`super::parked`]). Others overtake it, because the
//! vnode locks are held only to take the snapshot and to install the result; changes by peers or
//! expiry in between are detected then. Reads of large collections in several vnodes, which would
//! otherwise hold all those locks, run the same way.

use super::local::LocalExecutor;
use super::write::written_size;
use crate::common::batch::Batch;
use crate::common::hit_stats::{CountingViews, HitStats};
use crate::common::{ColdKeys, Request, VnodeRequest, keys_of};
use kvorum_base::events::EventClass;
use kvorum_base::id::VnodeId;
use kvorum_base::limits::KEY_SIZE_MAX;
use kvorum_command::json::is_local_edit;
use kvorum_command::key::sort::has_key_patterns;
use kvorum_command::spec::flags::Flag;
use kvorum_command::spec::handler::AtomicCommand;
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_command::table::lookup_spec;
use kvorum_command::txn::specs::is_part;
use kvorum_command::txn::{TxnRequest, TxnStep};
use kvorum_command::zset::range::copied_size;
use kvorum_resp::reply::Reply;
use kvorum_runtime::task::block_in_place;
use kvorum_storage::node_state::state_file::RecordLevel;
use kvorum_storage::store::vnode_read::VnodeRead;
use kvorum_value::view::{KeyReader, KeyView, ViewValue};

use super::group::slot_locks::wanted_slots;
use super::invoke::Invocation;
use super::ttl_renewal::renew_ttls_in;

/// Collections of more bytes are large.
const LARGE: usize = 64 << 10;

/// Space for the records of a few deleted keys.
const EXTRA_RECORDS_SIZE: usize = 2 * KEY_SIZE_MAX;

/// Attempts to build or merge a value off-lock while its keys keep changing, before falling back to
/// holding the locks.
pub(super) const OFF_LOCK_ATTEMPTS: usize = 3;

/// A command that may be slow on large collections.
struct OffloadCommand<'a> {
    spec: &'static Spec,
    args: &'a [&'a [u8]],
    /// Whether it changes nothing.
    is_read_only: bool,
}

impl<'a> OffloadCommand<'a> {
    /// The request's command, if it is of this kind.
    fn of(request: &Request<'a>) -> Option<OffloadCommand<'a>> {
        let (spec, args) = match request.spec.run {
            ExecKind::Atomic(AtomicCommand::One) => {
                match TxnRequest::decode(request.args)?.steps[..] {
                    [TxnStep::Command(args)] => (lookup_spec(args).ok()?, args),
                    _ => return None,
                }
            }
            // A read of a single vnode blocks only that vnode's writers.
            _ if !request.spec.builds_value() => return None,
            _ => (request.spec, request.args),
        };
        let is_read_only = !spec.flags.has(Flag::Write);
        match spec.run {
            ExecKind::Slot(_) if is_read_only || spec.builds_value() => {
                (!has_key_patterns(spec, args)).then_some(OffloadCommand {
                    spec,
                    args,
                    is_read_only,
                })
            }
            _ => None,
        }
    }
}

impl LocalExecutor {
    /// Whether a request should run off-lock: it reads or builds a large collection.
    pub(super) fn should_offload(&self, request: &Request<'_>, vnode: VnodeId) -> bool {
        let Some(OffloadCommand { spec, args, .. }) = OffloadCommand::of(request) else {
            // It runs under the locks, but not on the task of a link.
            return is_part(request.spec) && request.size() > LARGE;
        };
        self.has_large_input((spec, args), self.engine.keys_with_vnodes(request, vnode))
    }

    /// Whether a command is large, or works on much of a large collection at one of its `keys`.
    pub(super) fn has_large_input<'k>(
        &self,
        (spec, args): (&Spec, &[&[u8]]),
        mut keys: impl Iterator<Item = (VnodeId, &'k [u8])>,
    ) -> bool {
        let (store, now) = (&self.engine.store, crate::common::clock::now());
        let copies_little = |keys: &VnodeRead<'_>, key| {
            let source = (spec.name == "zrangestore" && key != args[1]).then(|| keys.view(key));
            matches!(source.flatten(), Some(KeyView { value: ViewValue::Collection(all), .. })
                if copied_size(args, &all) <= LARGE)
        };
        args.iter().map(|arg| arg.len()).sum::<usize>() > LARGE
            || keys.any(|(vnode, key)| {
                let is_large = |keys: &VnodeRead<'_>| {
                    keys.has_collection_larger_than(key, LARGE)
                        && !copies_little(keys, key)
                        && !is_local_edit(spec, args, keys, key)
                };
                store.read_unless_busy(vnode, now, || false, is_large)
            })
    }

    /// Runs a request off-lock and leaves its records in `batch.records`. `None` if nothing was
    /// done and it must run under the locks.
    pub(super) fn run_off_lock(
        &self,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        out: &mut Reply,
    ) -> Option<Result<(), ColdKeys>> {
        let VnodeRequest { request, vnode } = task;
        let is_here = |vnode| self.role.is_replica(vnode);
        if !self.should_offload(request, vnode) || !self.vnodes_of(request).into_iter().all(is_here)
        {
            return None;
        }
        // Whichever thread runs this, move the runtime's other tasks to another one.
        block_in_place(|| {
            let mark = out.bytes.len();
            for _ in 0..OFF_LOCK_ATTEMPTS {
                match self.try_off_lock(batch, request, out) {
                    OffLockAttempt::Done => return Some(Ok(())),
                    OffLockAttempt::Conflict => out.bytes.truncate(mark),
                    OffLockAttempt::Unsupported => break,
                }
            }
            out.bytes.truncate(mark);
            None
        })
    }

    fn try_off_lock(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        out: &mut Reply,
    ) -> OffLockAttempt {
        let (now, random, store) = (batch.now, batch.random.u64(..), &self.engine.store);
        let Some(OffloadCommand { spec, args, is_read_only }) = OffloadCommand::of(request) else {
            return OffLockAttempt::Unsupported;
        };
        let keys = keys_of(request).map(|key| (store.vnode_of(key), key));
        let Some(snapshot) = store.snapshot(keys, now) else { return OffLockAttempt::Unsupported };
        batch.records.clear();
        let records_misses = batch.events.classes.contains(EventClass::Miss) && is_read_only;
        let counted = CountingViews::new(&snapshot, HitStats::default(), records_misses);
        let mut call = Invocation::new(spec, args, now, random);
        let mark = out.bytes.len();
        call.run(&counted, out);
        let changes = &mut call.mutations;
        let is_refused = !self.engine.node_state.allows(RecordLevel::Documents)
            && changes.iter().any(|(_, change, _)| change.writes_new_document());
        if snapshot.is_incomplete() || is_refused {
            return OffLockAttempt::Unsupported;
        }
        let vnodes = self.vnodes_of(request);
        if !store.has_space_for(vnodes[0], written_size(spec, changes)) {
            return OffLockAttempt::Unsupported;
        }
        let (mut built, mut prewritten) = (None, None);
        if changes.first().is_some_and(|(_, change, _)| change.size() > LARGE) {
            let (key, change, events) = changes.remove(0);
            // A buffer that grows is copied, and unused capacity takes no memory.
            batch.records.bytes.reserve(2 * change.size() + EXTRA_RECORDS_SIZE);
            let Some(copied) = snapshot.lay_out(change) else { return OffLockAttempt::Unsupported };
            let vnode = store.vnode_of(key);
            let dot = store.reserve_dots(vnode, now, self.begin_writes(spec), copied.dot_count);
            // Under the locks, its TTL is renewed.
            if copied.expire_at.is_some_and(|end| end <= dot.hlc.ms()) {
                return OffLockAttempt::Unsupported;
            }
            match snapshot.build_entry(key, copied, dot, &mut batch.records.bytes) {
                Ok(entry) if entry.is_large() => built = Some((key, entry, events)),
                _ => return OffLockAttempt::Unsupported,
            }
            // Reserve space for the command's other changes, or the whole buffer would be
            // reallocated under the locks.
            batch.records.bytes.reserve(EXTRA_RECORDS_SIZE);
            prewritten = store.prewrite(vnode, &batch.records.bytes);
        }
        let mut write = self.write_context(&vnodes, &mut batch.records, &mut batch.events);
        write.actor = self.begin_writes(spec);
        let before = {
            let _one = self.lock_exclusive_if_multi(&vnodes);
            store.txn_prewritten(&vnodes, now, prewritten, |txn| {
                self.require_unlocked(|| wanted_slots(request)).ok()?;
                // An edit would create the key again, without its TTL.
                let has_expired = |key| snapshot.peek(key).is_some() && txn.peek(key).is_none();
                if changes.iter().any(|&(key, ..)| has_expired(key)) {
                    return None;
                }
                renew_ttls_in(txn, changes);
                let before = write.install_built(txn, &snapshot, built, changes)?;
                request.session_tag.inspect(|tag| tag.commit(txn, &out.bytes[mark..], &[]));
                if self.role.has_peers() {
                    self.unsent_txns.on_txn(&mut batch.txns, write.records, txn);
                }
                Some(before)
            })
        };
        if before.is_none() {
            return OffLockAttempt::Conflict;
        }
        write.events.emit_misses(&counted.missing());
        write.events.emit_all(&call.events);
        self.refresh_clocks(batch);
        self.finish_txn(batch, &vnodes);
        OffLockAttempt::Done
    }
}

/// The result of an off-lock attempt. Unless it is done, nothing was changed and the reply must be
/// discarded.
enum OffLockAttempt {
    Done,
    /// The keys have changed since the snapshot.
    Conflict,
    /// The command needs other keys too, or was rejected.
    Unsupported,
}
