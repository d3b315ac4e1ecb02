//! The one place where an admitted request runs, and where it is decided what confirms it.
//!
//! ```text
//!  a session's run ──┐
//!  a peer's link ────┤                                      ┌─► nothing
//!  the router ───────┼─► run, log and replicate it ─────────┼─► acknowledgements
//!  a quorum round ───┘                                      └─► its group's commit
//! ```
//!
//! The callers differ in how they have admitted the request, and in where its reply waits.

use crate::common::batch::{AckWaiter, Batch, TakeReplyTo};
use crate::common::reply_queue::ReplyBytes;
use crate::common::slab::SlabKey;
use crate::common::{ColdKeys, LocatedKey, Progress, RequestOutcome, VnodeRequest};
use kvorum_command::args::blocking::is_null_reply;
use kvorum_coordinator::replica_set::ReplicaSet;
use kvorum_coordinator::sloppy_quorum::Fallback;
use kvorum_resp::reply::Reply;

use super::local::LocalExecutor;
use super::multi_key::MultiKeyCommand;
use super::quorum::QuorumCoordinator;
use super::served_pops::is_blocking;
use super::txn::LocalTxn;
use super::txn::request_kind::is_read_only_txn;

/// A request that may run on this node now.
#[derive(Clone, Copy)]
pub(super) struct AdmittedRequest<'r> {
    pub(super) task: VnodeRequest<'r, 'r>,
    pub(super) form: RequestForm<'r>,
    /// How many nodes must have a write before it is acknowledged, and the contract's W.
    pub(super) w: (u8, u8),
    pub(super) fallbacks: &'r [Fallback],
    /// The quorum operation that counts its acknowledgements, if not the batch.
    pub(super) operation: Option<SlabKey>,
    /// Whether the caller repeats it in a quorum round if it changes nothing.
    pub(super) is_prechecked: bool,
}

/// What the caller has found out about a request, and need not be looked up again.
#[derive(Clone, Copy)]
pub(super) enum RequestForm<'r> {
    Unknown,
    /// A command on one slot that runs under its lock.
    Command,
    MultiKey(&'r [LocatedKey<'r>]),
    Txn(&'r LocalTxn<'r>),
}

/// What the reply to a request that has run must wait for, besides the WAL.
#[derive(Clone, Copy)]
pub(super) enum Confirmation<'c> {
    Nothing,
    /// Acknowledgements from the quorum-eligible ones of these replicas, which the bitmap selects.
    Acks(u16, &'c ReplicaSet),
    /// The commit of its group, or the delivery of what it has published.
    Commit,
}

impl<'r> AdmittedRequest<'r> {
    /// A request that needs neither fallback replicas nor a quorum round.
    #[inline]
    pub(super) fn new(task: VnodeRequest<'r, 'r>, form: RequestForm<'r>, w: (u8, u8)) -> Self {
        AdmittedRequest { task, form, w, fallbacks: &[], operation: None, is_prechecked: false }
    }

    /// Runs it, writes its reply and replicates its records. `Err` lists the cold keys that it
    /// needs; nothing was changed or written.
    // Each caller knows its form, so only one arm of the first match is left.
    #[inline(always)]
    pub(super) fn run<'c>(
        self,
        local: &LocalExecutor,
        coordinator: &'c QuorumCoordinator,
        batch: &mut Batch,
        out: &mut Reply,
    ) -> Result<Confirmation<'c>, ColdKeys> {
        let AdmittedRequest { task, form, w: (w, _), fallbacks, operation, .. } = self;
        let VnodeRequest { request, vnode } = task;
        local.fetch_keys(batch, task)?;
        #[cfg(feature = "simulation")]
        super::observer::observe(coordinator, vnode);
        let mark = out.bytes.len();
        match form {
            RequestForm::Command if request.writes() => local.write_locked(batch, task, out),
            RequestForm::Command => local.run_read(batch, task, out),
            RequestForm::MultiKey(keys) => {
                MultiKeyCommand::new(local, request, keys).run(batch, out)
            }
            RequestForm::Txn(txn) => txn.run(local, batch, out),
            RequestForm::Unknown if request.writes() => local.run_locally(batch, task, out),
            RequestForm::Unknown => local.read_locally(batch, task, out),
        }?;
        batch.has_writes |= request.writes();
        // The members are counted after the write, because a node may have joined meanwhile.
        if request.writes() && !batch.records.ends.is_empty() && !local.is_single_node() {
            // XREADGROUP may have created its consumer, and found nothing.
            if let Some(forwarded) = batch.events.forwarded
                && is_blocking(request)
                && !is_null_reply(&out.bytes[mark..])
            {
                let routes = &coordinator.cluster.routes;
                let peers = routes.recipients(routes.replica_set(vnode), fallbacks);
                coordinator.served_pops.announce(batch, forwarded, &mut peers.map(|it| it.peer));
            }
            if operation.is_some() || w > 1 || coordinator.cluster.routes.is_moving() {
                let in_batch = AckWaiter::BatchWrite(batch.pending_writes.len());
                let waiter = Some(operation.map_or(in_batch, AckWaiter::Quorum));
                let (eligible, replicas) =
                    coordinator.replicate(batch, vnode, fallbacks, waiter, w);
                return Ok(Confirmation::Acks(eligible, replicas));
            }
            coordinator.replicate(batch, vnode, &[], None, 1);
        } else if request.writes() && w > 1 && self.may_repeat_write(coordinator, batch, out, mark)
        {
            let waiter = AckWaiter::BatchWrite(batch.pending_writes.len());
            let (eligible, replicas) = coordinator.replicate(batch, vnode, &[], Some(waiter), w);
            return Ok(Confirmation::Acks(eligible, replicas));
        }
        Ok(match batch.holding.is_some() || !batch.txn_messages.is_empty() {
            true => Confirmation::Commit,
            false => Confirmation::Nothing,
        })
    }

    /// Whether a write that has changed nothing may repeat one that W nodes do not have yet, as a
    /// client does after a timeout. Its reply, from `mark` on, would acknowledge that one too.
    #[inline(never)] // Keeps its hot caller short.
    fn may_repeat_write(
        &self,
        coordinator: &QuorumCoordinator,
        batch: &Batch,
        out: &Reply,
        mark: usize,
    ) -> bool {
        self.operation.is_none()
            && !self.is_prechecked
            && self.fallbacks.is_empty()
            && out.bytes.get(mark) != Some(&b'-')
            && !is_blocking(self.task.request)
            && !coordinator.has_confirmed_all(batch, self.task.vnode, self.w.0)
            && !is_read_only_txn(self.task.request)
    }

    /// The same for a request whose reply waits by itself, and not with those of a run.
    pub(super) fn run_and_reply(
        self,
        local: &LocalExecutor,
        coordinator: &QuorumCoordinator,
        batch: &mut Batch,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> Result<RequestOutcome, ColdKeys> {
        let mark = out.bytes.len();
        let is_limited = self.task.request.writes() && local.engine.has_memory_limit();
        let used = is_limited.then(|| local.engine.store.used());
        let confirmation = self.run(local, coordinator, batch, out)?;
        batch.added_size += used.map_or(0, |used| local.engine.store.used().saturating_sub(used));
        let Confirmation::Acks(eligible, replicas) = confirmation else {
            // A group's gate holds whatever is replied behind it.
            return Ok(local.finish_reply(batch, mark, out, reply_to));
        };
        let reply = ReplyBytes::from(&out.bytes[mark..]);
        out.bytes.truncate(mark);
        let reply_to = local.attach_publishes(batch, reply_to());
        coordinator.await_acks(batch, (eligible, replicas), self.w, reply_to, reply);
        Ok(RequestOutcome::Pending(Progress::RAN))
    }
}
