//! Runs write commands under their vnode's lock, and applies the mutations of all commands.

use bytes::BytesMut;

use super::local::LocalExecutor;
use crate::common::batch::{Batch, CommandRecords};
use crate::common::blocked_clients::BlockedClients;
use crate::common::expired_events::ExpiredEvents;
use crate::common::keyspace_events::KeyspaceEvents;
use crate::common::receipt::SessionTag;
use crate::common::{ColdKeys, Request, VnodeRequest, locked_out};
use kvorum_base::id::{Actor, VnodeId};
use kvorum_base::time::UnixMs;
use kvorum_base::unlikely;
use kvorum_command::spec::event::{KeyEvents, KeyMutation};
use kvorum_command::spec::fast_path::FastPath;
use kvorum_command::spec::flags::Flag;
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_resp::reply::Reply;
use kvorum_storage::node_state::state_file::RecordLevel;
use kvorum_storage::store::off_lock_write::KeySnapshot;
use kvorum_storage::store::txn::{TxnGuard, stage_changes};
use kvorum_storage::store::vnode_write::VnodeWrite;
use kvorum_value::apply::ApplyError;
use kvorum_value::entry::Entry;
use kvorum_value::mutation::Mutation;
use kvorum_value::view::KeyReader;

use super::group::slot_locks::wanted_slots;
use super::invoke::Invocation;
use super::ttl_renewal::renew_ttls;

const NEEDS_HOME_ERROR: &str = "ERR blocking pops and XREADGROUP need a keyspace whose HOME is one \
    region: with HOME any, each region would deliver the same element";

/// What write commands need while their vnodes are locked.
pub(super) struct WriteContext<'b> {
    blocked: &'b BlockedClients,
    expired_events: &'b ExpiredEvents,
    pub(super) actor: Actor,
    is_replica: bool,
    has_peers: bool,
    /// Whether other regions coordinate these vnodes too.
    is_home_any: bool,
    record_level: RecordLevel,
    pub(super) records: &'b mut CommandRecords,
    pub(super) events: &'b mut KeyspaceEvents,
}

impl WriteContext<'_> {
    /// Runs one command and appends its records. `Err` lists the cold keys that it needs; nothing
    /// was changed or written.
    #[inline(always)]
    pub(super) fn run(
        &mut self,
        keys: &mut VnodeWrite<'_>,
        (spec, args): (&Spec, &[&[u8]]),
        (now, random): (UnixMs, &mut fastrand::Rng),
        out: &mut Reply,
    ) -> Result<(), ColdKeys> {
        let may_skip_handler = !matches!(spec.fast_path, FastPath::None)
            && self.is_replica
            && !self.events.is_enabled();
        if may_skip_handler
            && write_plain(keys, (spec, args), self.actor, &mut self.records.bytes, out)
        {
            self.records.end_record();
            return Ok(());
        }
        self.run_handler(keys, (spec, args), (now, random), out)
    }

    /// The same for a request of a session, whose frames and receipt are logged together.
    #[inline(never)] // Common requests skip it.
    fn run_with_receipt(
        &mut self,
        keys: &mut VnodeWrite<'_>,
        (request, tag): (&Request<'_>, &SessionTag),
        clock: (UnixMs, &mut fastrand::Rng),
        out: &mut Reply,
    ) -> Result<(), ColdKeys> {
        let mark = out.bytes.len();
        stage_changes(keys, |keys, staged, receipt| {
            self.run(keys, (request.spec, request.args), clock, out)?;
            tag.put_receipt(receipt, staged.size() > 0, &out.bytes[mark..], &[]);
            Ok(())
        })
    }

    #[inline(never)] // One copy for several hot callers.
    fn run_handler(
        &mut self,
        keys: &mut VnodeWrite<'_>,
        (spec, args): (&Spec, &[&[u8]]),
        (now, random): (UnixMs, &mut fastrand::Rng),
        out: &mut Reply,
    ) -> Result<(), ColdKeys> {
        if self.reject_without_home(spec, out) {
            return Ok(());
        }
        let (mark, mut call) = (out.bytes.len(), Invocation::new(spec, args, now, random.u64(..)));
        call.run(keys, out);
        if let Some(dots_at) = keys.future_dots_at() {
            renew_ttls(keys, &mut call.mutations, dots_at);
        }
        let needs_load = |(key, change, _): &&KeyMutation<'_>| keys.needs_load(key, change);
        if unlikely!(keys.has_missing() || call.mutations.iter().any(|one| needs_load(&one))) {
            out.bytes.truncate(mark);
            let mut cold = keys.missing();
            cold.extend(call.mutations.iter().filter(needs_load).map(|(key, ..)| key.to_vec()));
            return Err(cold);
        }
        if !keys.has_space_for(written_size(spec, &call.mutations)) {
            replace_reply(out, mark, ApplyError::NoSpace);
            return Ok(());
        }
        if unlikely!(self.events.is_enabled()) {
            self.events.emit_all(&call.events);
        }
        let applied = match &call.mutations[..] {
            [] => Ok(()),
            [change] => self.apply(keys, change, None),
            changes => self.apply_atomically(keys, changes),
        };
        if let Err(error) = applied {
            replace_reply(out, mark, error);
        }
        Ok(())
    }

    /// Rejects a command by which workers take jobs, if each region would hand out the same ones.
    #[inline]
    pub(super) fn reject_without_home(&self, spec: &Spec, out: &mut Reply) -> bool {
        let is_rejected = unlikely!(self.is_home_any)
            && spec.flags.has(Flag::Blocking)
            && spec.flags.has(Flag::Write);
        if is_rejected {
            out.error(NEEDS_HOME_ERROR);
        }
        is_rejected
    }

    /// Applies the changes of one command as one WAL append and one record for the replicas.
    #[inline(never)] // Common requests skip it.
    fn apply_atomically(
        &mut self,
        keys: &mut VnodeWrite<'_>,
        changes: &[KeyMutation<'_>],
    ) -> Result<(), ApplyError> {
        let first_record = self.records.ends.len();
        let applied = keys.atomically(|keys| {
            let mut previous_key = None;
            changes.iter().try_for_each(|mutation| {
                self.apply(keys, mutation, previous_key.replace(mutation.0))
            })
        });
        // A transaction combines all its records at the end.
        if self.has_peers && !self.records.is_txn {
            self.records.combine_from(first_record);
        }
        applied
    }

    /// Applies one mutation and appends its record. `previous_key` is the key of the same command's
    /// previous mutation.
    #[inline(always)]
    pub(super) fn apply(
        &mut self,
        keys: &mut VnodeWrite<'_>,
        (key, change, events): &KeyMutation<'_>,
        previous_key: Option<&[u8]>,
    ) -> Result<(), ApplyError> {
        if unlikely!(self.record_level < RecordLevel::DocumentPatches) {
            if self.record_level < RecordLevel::Documents && change.writes_new_document() {
                return Err(ApplyError::DocumentsUnsupported);
            }
            if let Mutation::Splice(splices) = change {
                let whole = Mutation::set_spliced(keys.view(key), splices);
                return self.apply_unpatched(keys, &(key, whole, events), previous_key);
            }
        }
        let has_events = self.events.is_enabled();
        let before =
            unlikely!(has_events) && self.events.before_change(keys, key, self.expired_events);
        if unlikely!(!self.is_replica) {
            keys.apply_blind(key, change, self.actor, &mut self.records.bytes)?;
        } else {
            keys.apply(key, change, self.actor, &mut self.records.bytes)?;
        }
        self.records.end_record();
        if unlikely!(has_events) {
            self.events.changed(keys, (key, events), before, previous_key, self.expired_events);
        }
        Ok(())
    }

    /// Writes a whole document instead of its patch, which a member may not read.
    #[cold]
    #[inline(never)]
    fn apply_unpatched(
        &mut self,
        keys: &mut VnodeWrite<'_>,
        whole: &KeyMutation<'_>,
        previous_key: Option<&[u8]>,
    ) -> Result<(), ApplyError> {
        match keys.has_space_for(whole.1.written_size()) {
            true => self.apply(keys, whole, previous_key),
            false => Err(ApplyError::NoSpace),
        }
    }

    /// Takes a transaction's changes of the keys at which clients are blocked, so that its own batch
    /// serves them.
    #[inline(always)]
    pub(super) fn take_changes(&mut self, txn: &mut TxnGuard<'_>) {
        if unlikely!(self.blocked.any()) {
            txn.take_changes(self.blocked, &mut self.records.changed_keys);
        }
    }

    /// Installs a collection built off-lock, whose record is the only one so far, and applies the
    /// command's other changes. Returns the replaced entry, or `None` if the keys have changed
    /// since the snapshot or the first change is rejected; nothing was done then.
    pub(super) fn install_built(
        &mut self,
        txn: &mut TxnGuard<'_>,
        snapshot: &KeySnapshot,
        built: Option<(&[u8], Entry, KeyEvents)>,
        others: &[KeyMutation<'_>],
    ) -> Option<Entry> {
        let mut is_cleared = |(key, built, _): &(&[u8], Entry, KeyEvents)| {
            locked_vnode(txn, key).was_cleared(key, built)
        };
        if built.as_ref().is_some_and(&mut is_cleared) || !txn.is_unchanged(snapshot) {
            return None;
        }
        let mut before = Entry::new();
        let mut previous_key = None;
        if let Some((key, built, events)) = built {
            let mut keys = locked_vnode(txn, key);
            let existed = self.events.is_enabled()
                && self.events.before_change(&keys, key, self.expired_events);
            before = keys.install_built(key, built, &self.records.bytes);
            self.records.end_record();
            if unlikely!(self.events.is_enabled()) {
                self.events.changed(&keys, (key, events), existed, None, self.expired_events);
            }
            previous_key = Some(key);
        }
        for mutation in others {
            let applied = self.apply(&mut locked_vnode(txn, mutation.0), mutation, previous_key);
            if applied.is_err() && previous_key.is_none() {
                return None;
            }
            applied.expect("small writes and deletes cannot fail");
            previous_key = Some(mutation.0);
        }
        self.take_changes(txn);
        Some(before)
    }
}

/// Writes a plain string by the command's [fast path](FastPath), and replies. Returns `false` if
/// nothing was done.
#[inline(never)] // One copy for several hot callers.
fn write_plain(
    keys: &mut VnodeWrite<'_>,
    (spec, args): (&Spec, &[&[u8]]),
    actor: Actor,
    record: &mut BytesMut,
    out: &mut Reply,
) -> bool {
    match (spec.fast_path, args) {
        (FastPath::Put, [_, key, value]) if keys.has_space_for(value.len()) => {
            keys.put_plain(key, value, actor, record).then(|| out.ok())
        }
        (FastPath::Increment(amount_of), [_, key, ..]) => amount_of(args)
            .and_then(|by| keys.increment_single_node(key, by, actor, record))
            .map(|sum| out.integer(sum)),
        _ => None,
    }
    .is_some()
}

/// The disk space that a command needs. One that runs key by key was admitted as a whole, and must
/// not fail midway.
#[inline]
pub(super) fn written_size(spec: &Spec, mutations: &[KeyMutation<'_>]) -> usize {
    match spec.run {
        ExecKind::PerKey { .. } => 0,
        _ => mutations.iter().map(|(_, change, _)| change.written_size()).sum(),
    }
}

/// The locked vnode of `key`.
fn locked_vnode<'u>(txn: &'u mut TxnGuard<'_>, key: &[u8]) -> VnodeWrite<'u> {
    txn.write_key(key).expect("all keys of a command are locked")
}

/// Replaces the reply from `mark` on by an error.
#[cold]
pub(super) fn replace_reply(out: &mut Reply, mark: usize, error: ApplyError) {
    out.bytes.truncate(mark);
    out.error(error.to_string());
}

impl LocalExecutor {
    /// Runs a command under the vnode's lock and leaves its records in `batch.records`. `Err` lists
    /// the cold keys that it needs; nothing was changed or written.
    pub(super) fn write_locked(
        &self,
        batch: &mut Batch,
        VnodeRequest { request, vnode }: VnodeRequest<'_, '_>,
        out: &mut Reply,
    ) -> Result<(), ColdKeys> {
        let _touch = request.touch_guard();
        batch.records.clear();
        let mut write = self.write_context(&[vnode], &mut batch.records, &mut batch.events);
        write.actor = self.begin_writes(request.spec);
        self.engine.store.write_unless_busy(vnode, batch.now, locked_out, |keys| {
            self.require_unlocked(|| wanted_slots(request))?;
            let clock = (batch.now, &mut batch.random);
            match request.session_tag.filter(|tag| tag.wants_receipt) {
                None => write.run(keys, (request.spec, request.args), clock, out),
                Some(tag) => write.run_with_receipt(keys, (request, tag), clock, out),
            }?;
            if unlikely!(self.blocked.any()) {
                keys.take_changes(&*self.blocked, &mut write.records.changed_keys);
            }
            if write.has_peers {
                self.unsent_txns.on_write(&mut batch.txns, write.records, &[vnode]);
            }
            Ok(())
        })?;
        self.signal_changes(batch);
        self.engine.require_commit(batch, vnode);
        Ok(())
    }

    /// Wakes the clients that are blocked on keys which the last request has changed.
    #[inline]
    pub(super) fn signal_changes(&self, batch: &mut Batch) {
        if unlikely!(!batch.records.changed_keys.is_empty()) {
            let changed = std::mem::take(&mut batch.records.changed_keys);
            self.blocked.signal_changes(batch, changed);
        }
    }

    /// Returns the author of a command's writes, and records a restore. A `linear` group has one
    /// author for all.
    #[inline]
    pub(super) fn begin_writes(&self, spec: &Spec) -> Actor {
        if unlikely!(spec.flags.has(Flag::Restores)) {
            self.role.on_restored();
            if self.engine.store.allows_siblings() {
                return Actor::RESTORE;
            }
        }
        self.engine.actor()
    }

    /// Creates the context for write commands on `vnodes`.
    #[inline]
    pub(super) fn write_context<'b>(
        &'b self,
        vnodes: &[VnodeId],
        records: &'b mut CommandRecords,
        events: &'b mut KeyspaceEvents,
    ) -> WriteContext<'b> {
        let has_peers = self.role.has_peers();
        WriteContext {
            blocked: &self.blocked,
            expired_events: &self.expired_events,
            actor: self.engine.actor(),
            is_replica: !has_peers || self.is_replica_of(vnodes),
            has_peers,
            is_home_any: has_peers && self.is_home_any(vnodes),
            record_level: self.engine.node_state.record_level(),
            records,
            events,
        }
    }

    #[inline(never)] // Common requests skip it.
    fn is_home_any(&self, vnodes: &[VnodeId]) -> bool {
        vnodes.first().is_some_and(|&vnode| self.role.is_home_any(vnode))
    }

    #[inline(never)] // Common requests skip it.
    fn is_replica_of(&self, vnodes: &[VnodeId]) -> bool {
        vnodes.iter().all(|&vnode| self.role.is_replica(vnode))
    }
}

#[cfg(test)]
mod tests;
