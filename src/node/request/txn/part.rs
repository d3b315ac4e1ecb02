//! Runs one shard's part of a [request across shards](crate::request::shard), as a
//! transaction whose first two steps are a header and the copies of other shards' keys.

use crate::common::{LocatedKey, Request, ResolvedCommand};
use crate::request::group::slot_locks::wanted_slots;
use crate::request::invoke::Invocation;
use crate::request::write::replace_reply;
use kvorum_base::events::EventClass;
use kvorum_base::hash::Digest;
use kvorum_base::time::UnixMs;
use kvorum_command::spec::ExecKind;
use kvorum_command::spec::event::{KeyEvent, KeyEvents, MISS, NO_EVENTS};
use kvorum_command::table::lookup_internal;
use kvorum_command::txn::copy::{KeyCopies, decode_copies};
use kvorum_command::txn::{TxnRequest, TxnStep, specs};
use kvorum_linear::txn::message::{PartHeader, PartOp, PartReply, PartStatus};
use kvorum_linear::txn::table::{FieldChange, decision_field, stored_decision};
use kvorum_resp::reply::Reply;
use kvorum_value::mutation::{Edit, Mutation};
use kvorum_value::view::{KeyReader, ValueKind};

use super::space_check::{SpaceCheck, has_space_to_run};
use super::{CROSSSLOT, TxnExecutor, watch_digest};

const MALFORMED: &str = "ERR malformed internal request for a shard, nothing was done";
const AWAITS_SPACE: &str =
    "TRYAGAIN a shard of the request has no disk space left, nothing was done";
const EXPIRED: KeyEvents = &[KeyEvent::new(EventClass::Expired, "expired")];

/// Whether a request is a shard's part of a read that takes no locks.
pub(in crate::request) fn is_read_part(request: &Request<'_>) -> bool {
    let is_read = |txn: TxnRequest<'_>| match txn.steps.first() {
        Some(TxnStep::Replied(header)) => {
            PartHeader::decode(header).is_ok_and(|it| it.op == PartOp::Read)
        }
        _ => false,
    };
    specs::is_part(request.spec) && TxnRequest::decode(request.args).is_some_and(is_read)
}

impl TxnExecutor<'_, '_> {
    /// Writes an encoded [`PartReply`], or an error if nothing was done.
    #[cold]
    pub(super) fn run_part(
        &mut self,
        request: &Request<'_>,
        txn: &TxnRequest<'_>,
        out: &mut Reply,
    ) {
        match self.try_part(request, txn) {
            Ok(reply) => out.bulk(&reply.encode()),
            Err(why) => out.error(why),
        }
    }

    fn try_part(
        &mut self,
        request: &Request<'_>,
        txn: &TxnRequest<'_>,
    ) -> Result<PartReply, String> {
        let [TxnStep::Replied(header), TxnStep::Replied(copies), steps @ ..] = &txn.steps[..]
        else {
            return Err(MALFORMED.into());
        };
        let (store, keys) = (&self.executor.engine.store, self.keys);
        let mut header = PartHeader::decode(header).map_err(|_| MALFORMED)?;
        let copies = decode_copies(copies).and_then(|all| KeyCopies::decode(all, store.seed()));
        let copies = copies.map_err(|_| MALFORMED)?;
        if self.txn.has_cold() {
            let loaded = keys.iter().try_for_each(|one| self.txn.load(one.key));
            loaded.map_err(|why| format!("ERR the value is on disk and cannot be read: {why}"))?;
        }
        let now = store.clamp_now(self.now);
        self.set_time(now);
        let mut reply = PartReply::new(PartStatus::WatchFailed);
        let has_table = !matches!(header.op, PartOp::Plain | PartOp::Read);
        let is_unchanged = txn.watched.iter().all(|&(key, before)| self.is_unchanged(key, before));
        if !is_unchanged {
            header.op = PartOp::Forget;
        }
        if let (true, Some(TxnStep::Replied(check))) = (header.op.waits(), steps.last()) {
            let check = SpaceCheck::decode(check).map_err(|_| MALFORMED)?;
            let claimed = check.claim(self.txn, &self.executor.engine)?;
            if header.op == PartOp::Lock {
                reply.replies.push(claimed.to_le_bytes().to_vec());
            }
        }
        if matches!(header.op, PartOp::Decide | PartOp::Run)
            && !has_space_to_run(self.txn, steps)
            && self.executor.txns().is_some_and(|txns| txns.update(|it| it.is_locked_for(&header)))
        {
            return Err(AWAITS_SPACE.into());
        }
        self.txn.begin_multi();
        self.is_part = true;
        let txns = self.executor.txns().filter(|txns| self.txn.read(&txns.key).is_some());
        let mut changes = Vec::new();
        let time = match txns {
            _ if !has_table => Some(now),
            None => return Err(MALFORMED.into()),
            Some(txns) => txns.update(|table| {
                let time = table.on_part(&header, wanted_slots(request), now, &mut changes);
                reply.fence = table.fence();
                time
            }),
        };
        if is_unchanged {
            reply.status = if time.is_some() { PartStatus::Done } else { PartStatus::Refused };
        }
        if let Some(time) = time.filter(|_| is_unchanged) {
            self.set_time(time);
            self.run_part_steps(request, header.op, steps, &copies, &mut reply);
            if header.is_last && self.has_written() {
                keys.iter().for_each(|one| self.finish_expiry(one.key, now));
            }
            if header.op == PartOp::Read {
                reply.replies.push(keys.iter().flat_map(|one| self.digest_of(one)).collect());
            }
        }
        if let Some(txns) = txns.filter(|_| has_table) {
            self.store_fields(&txns.key, changes);
            if header.op == PartOp::Resolve {
                reply.replies.extend(self.stored_decision(&txns.key, &header));
            }
            txns.wake_waiters();
        }
        Ok(reply)
    }

    fn set_time(&mut self, time: UnixMs) {
        self.now = time;
        self.txn.rewind(time);
    }

    /// Only the first command of a part may have keys of other shards.
    ///
    /// Misses are returned where only the client's node can tell whether they count: a read without
    /// locks may be discarded, and an XREAD ends at the first key that fails in any shard.
    fn run_part_steps(
        &mut self,
        request: &Request<'_>,
        op: PartOp,
        steps: &[TxnStep<'_>],
        copies: &KeyCopies,
        reply: &mut PartReply,
    ) {
        let mut out = Reply::new(request.protocol);
        for (nth, step) in steps.iter().enumerate() {
            if let TxnStep::Command(args) = *step {
                let spec = lookup_internal(args);
                let holds_misses = op == PartOp::Read || spec.is_ok_and(|spec| spec.is_xread());
                self.write.events.held_misses = holds_misses.then(Vec::new);
                match spec.map(|spec| ResolvedCommand { spec, args, slot: None }) {
                    Ok(command) if nth == 0 && !copies.is_empty() => {
                        self.run_beside(&command, copies, &mut out)
                    }
                    // The other commands are decided, but a script can still fail as a whole.
                    Ok(command) if matches!(command.spec.run, ExecKind::Atomic(_)) => {
                        self.enable_undo(false);
                        self.run_step(&command, false, &mut out);
                        self.undo_unless_it_fits(0, &mut out);
                    }
                    Ok(command) => self.run_step(&command, false, &mut out),
                    Err(error) => error.write(args, &mut out),
                }
                let held = self.write.events.held_misses.take().unwrap_or_default();
                reply.misses.extend(held.into_iter().map(|key| (nth, key)));
            }
            reply.replies.push(out.bytes.split().to_vec());
        }
    }

    /// Runs a command on the local keys and the copies. Their own shards change the latter.
    fn run_beside(&mut self, command: &ResolvedCommand<'_>, copies: &KeyCopies, out: &mut Reply) {
        let mut call = Invocation::new(command.spec, command.args, self.now, self.random.u64(..));
        call.run(&copies.beside(&*self.txn), out);
        call.events.retain(|(key, events)| *events == MISS || !copies.contains(key));
        self.write.events.emit_all(&call.events);
        let mut previous_key = None;
        for mutation @ &(key, ..) in &call.mutations {
            let previous_key = previous_key.replace(key);
            if copies.contains(key) {
                continue;
            }
            let Some(mut keys) = self.txn.write_key(key) else {
                out.bytes.clear();
                return out.error(CROSSSLOT);
            };
            if let Err(error) = self.write.apply(&mut keys, mutation, previous_key) {
                return replace_reply(out, 0, error);
            }
        }
    }

    /// Deletes a key that has expired while it was locked. What was just written to it has a later
    /// timestamp, and would outlive its TTL.
    fn finish_expiry(&mut self, key: &[u8], now: UnixMs) {
        if self.txn.peek(key).and_then(|view| view.expire_at).is_some_and(|at| at <= now) {
            self.apply(&[(key, Mutation::Delete, EXPIRED)], 0, &mut Reply::default());
        }
    }

    fn digest_of(&mut self, &LocatedKey { key, .. }: &LocatedKey<'_>) -> [u8; 16] {
        let ticket = self.random.u64(..);
        let digest = watch_digest(self.txn, key, |keys| Some(keys.watch_absence(key, ticket)));
        digest.unwrap_or(Digest::NONE).0.to_le_bytes()
    }

    fn store_fields(&mut self, key: &[u8], changes: Vec<FieldChange>) {
        let edit = |(field, value): FieldChange| match value {
            Some(value) => Edit::field(field, value),
            None => Edit::remove(field),
        };
        if !changes.is_empty() {
            let mutation = Mutation::edit(ValueKind::Hash, changes.into_iter().map(edit));
            let mut error = Reply::default();
            self.apply(&[(key, mutation, NO_EVENTS)], 0, &mut error);
            assert!(
                error.bytes.is_empty(),
                "the names and values of these fields are within the limits"
            );
        }
    }

    fn stored_decision(&self, key: &[u8], header: &PartHeader) -> Option<Vec<u8>> {
        let view = self.txn.view(key)?;
        let fields = view.collection(ValueKind::Hash).ok()?;
        Some(stored_decision(&fields.get(&decision_field(header.id))?.value).ok()?.to_vec())
    }
}
