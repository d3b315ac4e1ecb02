//! MULTI, EXEC, DISCARD, WATCH and UNWATCH.
//!
//! Between MULTI and EXEC, commands are only queued. The coordinator of their keys runs them
//! atomically: as they are if that is this node, or else as one request ([`kvorum_command::txn`]).
//! Session commands are answered locally, in the same order.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use smallvec::SmallVec;

use kvorum_base::hash::Digest;
use kvorum_base::unlikely;
use kvorum_command::spec::flags::Flag;
use kvorum_command::spec::handler::{AtomicCommand, Pubsub, SessionCommand, Transaction};
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_command::txn::{TxnBuilder, specs};
use kvorum_coordinator::quorum::QuorumOverride;
use kvorum_node::common::reply_queue::has_exec_run;
use kvorum_node::common::{Request, ResolvedCommand};
use kvorum_node::request::txn::TxnBody;
use kvorum_resp::reply::Reply;

use super::functions;
use super::monitor::MonitorTiming;
use super::scripting::ScriptCall;
use crate::Server;
use crate::session::Session;
use crate::session::multi::{ExecEffects, MultiQueue};

const TOO_OLD: &str = "ERR PUBLISH in a transaction needs a newer release at all nodes";

impl Session {
    /// Translates a queued command for the coordinator, and appends it to `draft`. Returns its spec
    /// there, or `None` if it was answered locally, in `out`. `changes_libraries` means that the
    /// function libraries are among the transaction's keys.
    fn prepare_queued<'a>(
        &mut self,
        server: &Server,
        (spec, args): (&'static Spec, &[&'a [u8]]),
        changes_libraries: bool,
        draft: &mut TxnBuilder<'a>,
        out: &mut Reply,
    ) -> Option<&'static Spec> {
        let script_call = match spec.run {
            ExecKind::Session(what) => ScriptCall::of(what),
            _ => None,
        };
        if let Some((spec, args)) = functions::as_txn(spec, args, changes_libraries) {
            draft.push_copy(spec, &args);
            return Some(spec);
        }
        if let ExecKind::Session(SessionCommand::Pubsub(Pubsub::Publish | Pubsub::SPublish)) =
            spec.run
        {
            if !server.node.pubsub.is_supported_by_all() {
                out.error(TOO_OLD);
                return None;
            }
            draft.push_command(spec, args);
            return Some(spec);
        }
        if let ExecKind::Session(own) = spec.run
            && script_call.is_none()
        {
            self.run_session_command(server, spec, own, args, out);
            return None;
        }
        let renamed = match self.renamed(server, spec, args) {
            Ok(renamed) => renamed,
            Err(error) => {
                out.error(error.line());
                return None;
            }
        };
        let Some(script_call) = script_call else {
            match spec.run {
                ExecKind::FanOut(_) => {
                    draft.push_copy(spec, &[args, &[&[self.database.0]]].concat())
                }
                _ if renamed.is_empty() => draft.push_command(spec, args),
                _ => draft.push_copy(spec, &renamed.apply(args)),
            }
            return Some(spec);
        };
        let stored = renamed.apply(args);
        match script_call.prepare(server, self, &stored, changes_libraries) {
            Ok(script) => {
                draft.push_copy(script.spec, &script.args(&stored));
                Some(script.spec)
            }
            Err(why) => {
                out.error(why);
                None
            }
        }
    }

    fn exec(&mut self, server: &Server, exec_args: &[&[u8]], out: &mut Reply) {
        let is_monitored = server.node.pubsub.is_monitored();
        if unlikely!(is_monitored) && self.multi.queue.as_ref().is_none_or(|queue| queue.is_aborted)
        {
            self.feed_monitors(server, exec_args);
        }
        let Some(queue) = self.multi.queue.take() else {
            return out.error("ERR EXEC without MULTI");
        };
        let watched =
            if unlikely!(self.is_watching()) { self.multi.watched.snapshot() } else { Vec::new() };
        let is_unguarded = unlikely!(self.is_watching()) && self.multi.watched.has_unguarded_keys();
        self.end_multi();
        if queue.is_aborted {
            return out.error("EXECABORT Transaction discarded because of previous errors.");
        }
        if is_unguarded {
            return out.null_array();
        }
        let is_observed = is_monitored || self.tracking.is_some();
        if unlikely!(is_observed)
            || !queue.with_commands(|commands| self.exec_here(server, &watched, commands, out))
        {
            self.exec_encoded(server, &watched, &queue, is_monitored.then_some(exec_args), out);
        }
    }

    /// Offers commands that need no translation to the connection's run. Returns `false` if nothing
    /// was done.
    fn exec_here(
        &mut self,
        server: &Server,
        watched: &[(Vec<u8>, Digest)],
        commands: &[ResolvedCommand<'_>],
        out: &mut Reply,
    ) -> bool {
        let (mut txn_spec, mut key) = (&specs::EXEC, watched.first().map(|(key, _)| &key[..]));
        for &ResolvedCommand { spec, args, slot } in commands {
            let is_ready = match spec.run {
                ExecKind::Slot(_) | ExecKind::PerKey { .. } => {
                    key = key.or(slot.map(|_| args[1]));
                    self.is_stored_as_sent(server, spec, args)
                }
                ExecKind::Session(SessionCommand::Pubsub(Pubsub::Publish | Pubsub::SPublish)) => {
                    server.node.pubsub.is_supported_by_all()
                }
                _ => false,
            };
            if !is_ready || self.login.check(spec, args).is_err() {
                return false;
            }
            if spec.flags.has(Flag::Denyoom) {
                txn_spec = &specs::GROW;
            }
        }
        let body = TxnBody::Commands { watched, commands };
        let has_run = key.is_some_and(|key| self.run_txn_here(server, (txn_spec, key), &body, out));
        if has_run {
            commands.iter().for_each(|command| self.count_queued(server, command.spec));
        }
        has_run
    }

    /// Offers a transaction with this first key to the connection's run, without encoding it.
    pub(super) fn run_txn_here(
        &mut self,
        server: &Server,
        (spec, key): (&'static Spec, &[u8]),
        body: &TxnBody<'_>,
        out: &mut Reply,
    ) -> bool {
        let args = [spec.name.as_bytes(), b"1", key];
        self.authorize(server, spec).is_ok()
            && self.run_here(server, &self.request(spec, &args, None), Some(body), out)
    }

    /// Turns the queue into one request. `monitored` has the arguments of a monitored EXEC.
    #[inline(never)] // Common requests skip it.
    fn exec_encoded(
        &mut self,
        server: &Server,
        watched: &[(Vec<u8>, Digest)],
        queue: &MultiQueue,
        monitored: Option<&[&[u8]]>,
        out: &mut Reply,
    ) {
        let (mut draft, is_monitored) = (TxnBuilder::new(watched), monitored.is_some());
        let mut local_replies = Reply::new(self.protocol);
        let (count, mut runs, mut grows) = (queue.commands().len(), !watched.is_empty(), false);
        let (mut changes_libraries, mut command_lines) = (false, Vec::new());
        let database = self.database;
        for queued in queue.commands() {
            let (spec, args) = (queued.spec, &queued.args()[..]);
            // The user may have changed since the command was queued.
            if let Err(denial) = self.login.check(spec, args) {
                self.set_last_command("exec");
                self.record_denial(server, denial, (spec, args), true);
                let mark = local_replies.bytes.len();
                local_replies.error(denial.line_at_exec());
                draft.push_reply(&local_replies.bytes[mark..]);
                continue;
            }
            self.count_queued(server, spec);
            if self.tracking.is_some() {
                self.track_queued_reads(server, spec, args);
            }
            let (mark, local) = (local_replies.bytes.len(), &mut local_replies);
            match self.prepare_queued(server, (spec, args), changes_libraries, &mut draft, local) {
                Some(spec) => {
                    // What a script will write is unknown.
                    let may_grow = matches!(
                        spec.run,
                        ExecKind::Atomic(AtomicCommand::Eval | AtomicCommand::FCall)
                    );
                    (runs, grows) = (true, grows || may_grow || spec.flags.has(Flag::Denyoom));
                    changes_libraries |=
                        matches!(spec.run, ExecKind::Atomic(AtomicCommand::Function));
                }
                None => draft.push_reply(&local_replies.bytes[mark..]),
            }
            if is_monitored && MonitorTiming::of(spec) != MonitorTiming::Never {
                command_lines.push(self.monitor_line(args));
            }
        }
        let exec_line = monitored.map(|args| self.monitor_line(args));

        // Without watched keys the lines need not wait, and so precede those of scripts.
        if runs && (self.database != database || is_monitored && !watched.is_empty()) {
            let effects = ExecEffects { database: self.database, command_lines, exec_line };
            self.multi.unsettled = Some(Box::new(effects));
            self.select(database);
            self.replies.observe_exec();
        } else {
            let lines = command_lines.into_iter().chain(exec_line);
            lines.for_each(|line| server.node.pubsub.feed_monitors(line));
        }
        if !runs {
            out.array(count);
            out.bytes.extend_from_slice(&local_replies.bytes);
            return;
        }
        let txn_spec = if grows { &specs::GROW } else { &specs::EXEC };
        let args = draft.finish(txn_spec.name);
        let args: Vec<&[u8]> = args.iter().map(AsRef::as_ref).collect();
        let mark = out.bytes.len();
        self.run(server, txn_spec, &args, None, self.quorum_override, out);
        if let Some(effects) = self.multi.unsettled.take_if(|_| out.bytes.len() > mark) {
            self.replies.take_exec_outcome();
            self.settle_exec(server, *effects, has_exec_run(&out.bytes[mark..]));
        }
    }

    fn watch(&mut self, server: &Server, args: &[&[u8]], out: &mut Reply) {
        if self.multi.is_open() {
            return out.error("ERR WATCH inside MULTI is not allowed");
        }
        let mut seen = BTreeSet::new();
        let mut keys = args[1..].to_vec();
        keys.retain(|&key| !self.multi.watched.has(key) && seen.insert(key));
        if keys.is_empty() {
            return out.ok();
        }
        let from = self.multi.watched.begin(keys.iter().copied());
        self.client.watched.fetch_add(keys.len() as u32, Ordering::Relaxed);
        let count = keys.len().to_string();
        let mut request: SmallVec<&[u8], 8> = SmallVec::new();
        request.extend([specs::WATCH.name.as_bytes(), count.as_bytes()]);
        request.extend(keys);
        let watched = self.multi.watched.clone();
        let quorum_override = QuorumOverride::default();
        let request = Request { quorum_override, ..self.request(&specs::WATCH, &request, None) };
        self.submit(server, &request, out, |node, batch, request, out, replies| {
            node.watch(batch, request, out, replies, &watched, from)
        });
    }
}

/// Runs one of this module's commands.
pub(crate) fn run(
    server: &Server,
    session: &mut Session,
    what: Transaction,
    args: &[&[u8]],
    out: &mut Reply,
) {
    match what {
        Transaction::Multi if session.multi.is_open() => {
            out.error("ERR MULTI calls can not be nested");
        }
        Transaction::Multi => {
            session.multi.queue = Some(MultiQueue::new());
            session.client.queued.store(0, Ordering::Relaxed);
            out.ok();
        }
        Transaction::Discard if !session.multi.is_open() => out.error("ERR DISCARD without MULTI"),
        Transaction::Discard => {
            session.end_multi();
            out.ok();
        }
        Transaction::Unwatch => {
            session.unwatch();
            out.ok();
        }
        Transaction::Exec => session.exec(server, args, out),
        Transaction::Watch => session.watch(server, args, out),
    }
}
