//! The session's side of a [chain](kvorum_node::common::chain): which requests may join it instead
//! of waiting, and the order of those that come back.

use std::mem;

use kvorum_command::spec::flags::Flag;
use kvorum_command::spec::handler::{AtomicCommand, SessionCommand, Transaction};
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_command::table::lookup_spec;
use kvorum_command::txn::{TxnRequest, TxnStep};
use kvorum_node::common::Request;
use kvorum_node::common::reply_queue::ReplyBytes;
use kvorum_resp::reply::Reply;
use kvorum_ring::database::strip_headers;

use super::Session;
use super::admission::SessionRejection;
use super::key_order::is_connection_only;
use super::look_ahead::ScannedRequest;
use super::subscriptions::is_publish;
use crate::Server;
use crate::client_pause::PauseMode;

/// What a session knows of the followers among its pending requests.
#[derive(Debug, Default)]
pub(super) struct PendingFollowers {
    /// Whether there may be any. They may come back.
    pub(super) is_any: bool,
    /// Whether the next that has come back waits for the end of a CLIENT PAUSE.
    pub(super) is_paused: bool,
    /// Whether the user has changed since they were admitted.
    pub(super) has_user_changed: bool,
}

fn is_exec(spec: &Spec) -> bool {
    matches!(spec.run, ExecKind::Session(SessionCommand::Transaction(Transaction::Exec)))
}

fn is_script_call(spec: &Spec) -> bool {
    matches!(spec.run, ExecKind::Session(what) if what.script_call().is_some())
}

impl Session {
    /// Whether a request need not wait, although it `conflicts` with earlier ones or follows a step.
    #[inline(never)] // Common requests skip it.
    pub(super) fn joins_chain(
        &mut self,
        server: &Server,
        request: &ScannedRequest<'_>,
        conflicts: bool,
    ) -> bool {
        let Ok(spec) = request.spec else { return !conflicts };
        if self.multi.is_open() && !is_exec(spec) || is_connection_only(spec, request.args) {
            return !conflicts;
        }
        if !self.can_follow(spec, request.args) {
            return false;
        }
        if conflicts {
            let forwarder = &server.node.executor.forwarder;
            if self.order.is_empty() || !forwarder.begin_chain_step(&mut self.batch) {
                return false;
            }
            self.order.begin_step();
        }
        true
    }

    /// Whether all that a request does happens where its keys are.
    fn can_follow(&self, spec: &Spec, args: &[&[u8]]) -> bool {
        // The coordinator reports a script's reads for the connection's latest script only.
        let is_settled =
            self.multi.unsettled.is_none() && !self.is_awaiting_task && self.tracking.is_none();
        is_settled
            && match spec.run {
                ExecKind::Slot(_) | ExecKind::PerKey { .. } => !spec.can_block(args),
                ExecKind::FanOut(_) => !spec.flags.has(Flag::Write),
                _ if is_exec(spec) => {
                    !self.is_watching()
                        && self.multi.commands().all(|queued| {
                            !matches!(queued.spec.run, ExecKind::Session(_))
                                || is_script_call(queued.spec)
                                || is_publish(&queued.args())
                        })
                }
                _ => is_script_call(spec),
            }
    }

    /// Ends the batch's chain. Its followers may come back, so all later requests wait for them.
    #[inline]
    pub(super) fn end_chain(&mut self) {
        if self.batch.chain.end() {
            self.order.record_barrier(self.pending - 1);
            self.followers.is_any = true;
        }
    }

    /// Routes the followers that have come back and are next in order, as far as none must wait for
    /// another. Returns whether there were any; the batch must then be committed.
    #[inline(never)] // Common requests skip it.
    pub(super) fn route_returned(&mut self, server: &Server) -> bool {
        let mode = server.pauses.mode();
        let mut is_paused = false;
        let mut can_run = |request: &Request<'_>| {
            let may_write = request.spec.flags.has(Flag::Write)
                || matches!(request.spec.run, ExecKind::Atomic(_));
            is_paused = mode.is_some_and(|mode| mode == PauseMode::All || may_write);
            !is_paused
        };
        let Some(mut returned) = self.replies.take_returned(None, &mut can_run) else {
            self.followers.is_paused = is_paused;
            return false;
        };
        self.followers.is_paused = false;
        let executor = &server.node.executor;
        executor.begin(&mut self.batch);
        // All earlier requests are answered.
        let whole_order = mem::take(&mut self.order);
        loop {
            let (position, routes_version) = (returned.position(), server.node.cluster.version());
            if let Some(denial) = returned.with(|request| self.denial_of(server, request)) {
                self.replies.fill(position, ReplyBytes::from(&denial.bytes[..]));
                self.replies.wake();
            } else {
                let (batch, replies) = (&mut self.batch, &self.replies);
                let progress = executor.router.execute_returned(batch, replies, returned.clone());
                returned.with(|request| {
                    self.record_write(server, request);
                    progress.inspect(|&it| self.record_order(server, request, it, routes_version));
                });
            }
            let Some(next) = self.replies.take_returned(Some(position), &mut can_run) else {
                break;
            };
            if self.batch.is_full() || next.with(|request| self.must_wait(server, request)) {
                self.replies.put_back(next);
                break;
            }
            returned = next;
        }
        self.order = whole_order;
        true
    }

    /// The error for a follower that its user may no longer run. A script checks its own commands.
    fn denial_of(&mut self, server: &Server, request: &Request<'_>) -> Option<Reply> {
        let txn = match request.spec.run {
            _ if !self.followers.has_user_changed => return None,
            ExecKind::Atomic(AtomicCommand::Exec) => TxnRequest::decode(request.args),
            _ => None,
        };
        let steps =
            txn.map_or_else(|| [TxnStep::Command(request.args)][..].into(), |txn| txn.steps);
        steps.into_iter().find_map(|step| {
            let TxnStep::Command(args) = step else { return None };
            let args = Vec::from_iter(args.iter().map(|arg| strip_headers(arg)));
            let (spec, mut out) = (lookup_spec(&args).ok()?, Reply::new(request.protocol));
            let denial = self.login.check(spec, &args).err()?;
            self.reject(server, SessionRejection::Denied(denial), (spec, &args), &mut out);
            Some(out)
        })
    }
}
