//! Dispatches one request: looks up its command spec, checks that it may run, and passes it to a
//! handler or the executor.

use std::sync::Arc;

use kvorum_base::branch_hint::cold_path;
use kvorum_base::id::{NodeId, Slot};
use kvorum_base::unlikely;
use kvorum_command::args::blocking::block_timeout;
use kvorum_command::key::database::{KeyRewrite, is_stored_verbatim};
use kvorum_command::spec::error::CommandError;
use kvorum_command::spec::flags::Flag;
use kvorum_command::spec::handler::{Kv, SessionCommand, Transaction};
use kvorum_command::spec::parse::is_keyword;
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_command::table::error;
use kvorum_command::table::help;
use kvorum_command::table::introspect;
use kvorum_command::table::{self};
use kvorum_coordinator::quorum::QuorumOverride;
use kvorum_node::Node;
use kvorum_node::common::batch::Batch;
use kvorum_node::common::reply_queue::ReplyQueue;
use kvorum_node::request::run::{ReplyState, RunRequest};
use kvorum_node::request::txn::TxnBody;
use kvorum_resp::reply::Reply;
use kvorum_ring::database::name_of;
use kvorum_ring::key_placement::KeyPlacement;
use kvorum_ring::slot::slot_of;
use kvorum_runtime::time::Instant;
use kvorum_runtime::warn;

use super::flow_control::ExpectedReply;
use super::key_order::{OrderedRequest, SentAs};
use super::look_ahead::ScannedRequest;
use super::subscriptions::has_push_reply;
use super::{BlockingWait, ReplyMode, Session};
use crate::Server;
use crate::handlers::monitor::MonitorTiming;
use crate::handlers::{
    acl, client, cluster, config, connection, functions, info, kv, latency, memory, persistence,
    pubsub, scripting, search, sentinel, slowlog, transaction,
};
use kvorum_node::common::{Progress, Request, RequestOutcome, Submitted};

impl Session {
    /// Runs one request. Its reply goes to `out`, or to the connection's reply queue now or later.
    #[inline]
    pub(crate) fn dispatch(
        &mut self,
        server: &Server,
        request: &ScannedRequest<'_>,
        out: &mut Reply,
    ) {
        let ScannedRequest { args, spec, slot, .. } = *request;
        out.protocol = self.protocol;
        let mark = out.bytes.len();
        if unlikely!(self.tracking.is_some()) {
            self.reset_caching_override();
        }
        if unlikely!(self.reply_mode == ReplyMode::SkipNext) {
            self.reply_mode = ReplyMode::Skip;
        }
        match spec {
            _ if unlikely!(self.multi.is_open())
                && (spec.is_ok() || !is_http(args[0]))
                && self.try_queue(server, request, out) =>
            {
                self.timer.ran = None;
            }
            Ok(spec) => 'run: {
                self.last_command = spec.name;
                if let Err(rejection) = self.admit(server, spec, args) {
                    self.timer.ran = None;
                    break 'run self.reject(server, rejection, (spec, args), out);
                }
                if let Some(moved) = self.redirection(server, spec, args) {
                    self.timer.ran = None;
                    break 'run out.error(moved);
                }
                self.timer.ran = Some(spec);
                let is_monitored =
                    unlikely!(server.node.pubsub.is_monitored()) && self.is_authenticated();
                let timing =
                    if is_monitored { MonitorTiming::of(spec) } else { MonitorTiming::Never };
                if unlikely!(timing == MonitorTiming::Before) {
                    self.feed_monitors(server, args);
                }
                self.run_admitted(server, &self.request(spec, args, slot), out);
                if unlikely!(timing == MonitorTiming::After) {
                    self.feed_monitors(server, args);
                }
            }
            // A web page can make a browser send HTTP to any address. The following lines, which
            // the page controls, must not run as commands.
            Err(_) if is_http(args[0]) => {
                cold_path();
                warn!(
                    client = self.client.id,
                    "client sent an HTTP request; closing its connection"
                );
                self.closing = true;
            }
            Err(error) => {
                cold_path();
                error.write(args, out);
            }
        }
        if out.bytes.get(mark) == Some(&b'-') {
            self.record_error(server, spec, &out.bytes[mark..]);
        }
        if unlikely!(self.is_reply_suppressed()) && !spec.is_ok_and(has_push_reply) {
            out.bytes.truncate(mark);
        }
        if unlikely!(self.reply_mode == ReplyMode::Skip) {
            self.reply_mode = ReplyMode::On;
        }
        if self.pending > 0 {
            self.queue_reply(out, mark);
        }
        if unlikely!(self.tracking.is_some()) {
            self.order_invalidations();
        }
    }

    /// Builds an executor request with this connection's options.
    pub(crate) fn request<'a>(
        &self,
        spec: &'static Spec,
        args: &'a [&'a [u8]],
        slot: Option<Slot>,
    ) -> Request<'a> {
        Request {
            spec,
            args,
            slot,
            database: self.database,
            protocol: self.protocol,
            quorum_override: self.quorum_override,
            readonly: self.readonly,
            touches: spec.touch_override().unwrap_or(self.touches),
            session_tag: None,
        }
    }

    /// Records the W of a write, which bounds what WAIT may report.
    pub(crate) fn record_w(&mut self, server: &Server, request: &Request<'_>) {
        let w = server.node.cluster.min_w_for(request);
        server.node.cluster.add_keyspace_rings(request, &mut self.writes.rings);
        self.writes.min_w = Some(self.writes.min_w.map_or(w, |least| least.min(w)));
        self.writes.last_sent_after = Some(self.batch.started_at());
        let search = &server.node.search;
        self.must_wait_for_indexes |= unlikely!(search.is_behind()) && search.covers(request);
        self.wrote_linear = self.wrote_linear
            || server.node.executor.router.locator.is_linear(request)
            || matches!(request.spec.run, ExecKind::FanOut(_))
                && server.node.executor.groups.is_any();
    }

    /// The same for a request that may be a read.
    pub(super) fn record_write(&mut self, server: &Server, request: &Request<'_>) {
        if request.spec.flags.has(Flag::Write) {
            self.record_w(server, request);
        }
    }

    /// Whether WAITAOF must count the disks of the `linear` groups.
    pub(crate) fn may_have_written_linear(&self, server: &Server) -> bool {
        self.wrote_linear || server.node.cluster.is_default_linear()
    }

    /// Whether `CLIENT REPLY` suppresses this command's reply.
    fn is_reply_suppressed(&self) -> bool {
        matches!(self.reply_mode, ReplyMode::Off | ReplyMode::Skip)
    }

    /// Runs a request whose spec is known, with the R and W overrides in `quorum`.
    pub(crate) fn run(
        &mut self,
        server: &Server,
        spec: &'static Spec,
        args: &[&[u8]],
        slot: Option<Slot>,
        quorum: QuorumOverride,
        out: &mut Reply,
    ) {
        if let Err(rejection) = self.authorize(server, spec) {
            return self.reject(server, rejection, (spec, args), out);
        }
        self.run_admitted(
            server,
            &Request { quorum_override: quorum, ..self.request(spec, args, slot) },
            out,
        );
    }

    #[inline(always)]
    fn run_admitted(&mut self, server: &Server, request: &Request<'_>, out: &mut Reply) {
        let Request { spec, args, .. } = *request;
        match self.is_stored_as_sent(server, spec, args) {
            true => self.run_stored(server, request, out),
            false => {
                cold_path();
                self.run_renamed(server, request, out);
            }
        }
        if unlikely!(self.blocked.is_some()) && spec.flags.has(Flag::Blocking) {
            self.login.record_blocking(args);
        }
    }

    /// Whether a request certainly has its keys by their stored names.
    #[inline(always)]
    pub(crate) fn is_stored_as_sent(&self, server: &Server, spec: &Spec, args: &[&[u8]]) -> bool {
        let placement = server.node.cluster.key_placement();

        if spec.has_one_key(args) {
            return is_stored_verbatim(self.database, args[1], placement);
        }
        // A transaction's or script's keys are translated command by command.
        spec.key_specs.is_empty()
            || matches!(spec.run, ExecKind::Atomic(_))
            || self.are_all_verbatim(placement, spec, args)
    }

    fn are_all_verbatim(&self, placement: &KeyPlacement, spec: &Spec, args: &[&[u8]]) -> bool {
        args[1..].iter().all(|arg| is_stored_verbatim(self.database, arg, placement))
            && !spec.can_name_database()
            && (placement.is_main_ring_only() || !spec.has_derived_keys())
    }

    fn run_renamed(&mut self, server: &Server, request: &Request<'_>, out: &mut Reply) {
        match self.renamed(server, request.spec, request.args) {
            Ok(renamed) => self.run_stored(
                server,
                &Request { args: &renamed.apply(request.args), ..*request },
                out,
            ),
            Err(error) => out.error(error.line()),
        }
    }

    /// The arguments that must be replaced by stored key names.
    pub(crate) fn renamed<'a>(
        &self,
        server: &Server,
        spec: &Spec,
        args: &[&'a [u8]],
    ) -> Result<KeyRewrite, CommandError<'a>> {
        KeyRewrite::for_request(
            spec,
            args,
            self.database,
            self.settings.databases,
            server.node.cluster.key_placement(),
        )
    }

    /// Runs a request whose keys already have their stored names.
    #[inline(always)]
    fn run_stored(&mut self, server: &Server, request: &Request<'_>, out: &mut Reply) {
        let Request { spec, args, .. } = *request;
        if let ExecKind::Session(command) = spec.run {
            return self.run_session_command(server, spec, command, args, out);
        }
        let mark = out.bytes.len();
        if unlikely!(self.tracking.is_some()) {
            self.track_reads(server, spec, args);
        }
        if !self.run_here(server, request, None, out) {
            self.submit(server, request, out, Node::submit);
        }
        if unlikely!(spec.flags.has(Flag::Admin)) {
            self.audit(server, spec, args, &out.bytes[mark..]);
        }
    }

    /// Offers a request to the connection's [run](kvorum_node::request::run). Returns `false` if
    /// nothing was done, and it must be routed.
    pub(crate) fn run_here(
        &mut self,
        server: &Server,
        request: &Request<'_>,
        body: Option<&TxnBody<'_>>,
        out: &mut Reply,
    ) -> bool {
        if unlikely!(!self.order.is_empty() || self.multi.unsettled.is_some() || !self.touches) {
            return false;
        }
        if unlikely!(self.pending > 0 && !self.can_share_replies()) {
            self.run.close_replies();
        }
        let (mark, is_prechecked) = (out.bytes.len(), self.prechecked.has_passed(server));
        let offered = RunRequest { request, body, replies: &self.replies, is_prechecked };
        let Some(outcome) =
            self.run.execute(&server.node.executor.router, &mut self.batch, &offered, out)
        else {
            return false;
        };
        // The writes that one permit covers have the same contract.
        if request.spec.flags.has(Flag::Write)
            && unlikely!(self.run.take_new_permit() || server.node.search.is_behind())
        {
            self.record_w(server, request);
        }
        if outcome != ReplyState::Replied {
            self.track_held_reply(server, request.spec, outcome, &out.bytes[mark..]);
            out.bytes.truncate(mark);
        }
        true
    }

    /// Accounts for a reply that waits in its run.
    #[inline(never)] // Common requests skip it.
    fn track_held_reply(
        &mut self,
        server: &Server,
        spec: &Spec,
        outcome: ReplyState,
        reply: &[u8],
    ) {
        if let ([b'-', ..], Some(ran)) = (reply, self.timer.ran) {
            self.record_error(server, Ok(ran), reply);
        }
        self.may_publish |= matches!(spec.run, ExecKind::Atomic(_));
        if outcome == ReplyState::Waiting {
            self.add_pending(ExpectedReply::Ready);
            if !self.can_share_replies() {
                self.run.close_replies();
            }
        }
        self.window.account(reply.len());
    }

    /// Whether several replies may share a position in the queue: none is suppressed, and no push
    /// has to come between them.
    pub(super) fn can_share_replies(&self) -> bool {
        self.reply_mode == ReplyMode::On && !self.accepts_pushes && self.tracking.is_none()
    }

    /// Passes a request to the node through `submit`.
    #[inline(never)] // Common requests skip it.
    pub(crate) fn submit(
        &mut self,
        server: &Server,
        request: &Request<'_>,
        out: &mut Reply,
        submit: impl FnOnce(
            &Arc<Node>,
            &mut Batch,
            &Request<'_>,
            &mut Reply,
            &Arc<ReplyQueue>,
        ) -> RequestOutcome,
    ) {
        let Request { spec, args, .. } = *request;
        self.run.expire_permits();
        self.record_write(server, request);
        let routes_version = server.node.cluster.version();
        if matches!(spec.run, ExecKind::FanOut(_)) {
            if self.pending == 0 && self.drops_indexes(server, spec) {
                return self.flush_with_indexes(server, request);
            }
            // The console shows the whole cluster.
            self.batch.scans_own_slots =
                server.settings().scan_own_slots && !self.client.is_console();
        }
        // A group has one queue for all clients, so each may fill only its window.
        let rewritten_size = server.node.executor.router.locator.rewritten_size_in_group(request);
        let outcome = submit(&server.node, &mut self.batch, request, out, &self.replies);
        let RequestOutcome::Pending(progress) = outcome else { return };
        self.timer.is_deferred |= progress.is_deferred;
        self.record_order(server, request, progress, routes_version);
        if matches!(spec.run, ExecKind::Atomic(_)) {
            self.may_publish = true;
        }
        if spec.can_block(args) {
            // More than a clock can show is for ever.
            let timeout = block_timeout(spec, args);
            let until = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
            self.blocked = Some(BlockingWait { until });
        }
        let expected = match spec.flags.has(Flag::Write) {
            true => ExpectedReply::Write,
            false => ExpectedReply::Read,
        };
        self.track_pending(Submitted::Pending, expected);
        if rewritten_size > 0 {
            self.window.account(rewritten_size);
        }
    }

    /// Accounts for a reply that will arrive later.
    pub(crate) fn track_pending(&mut self, submitted: Submitted, expected: ExpectedReply) {
        if submitted == Submitted::Pending {
            self.run.close_replies();
            self.add_pending(expected);
        }
    }

    fn add_pending(&mut self, expected: ExpectedReply) {
        self.pending += 1;
        self.window.add(expected);
        if self.is_reply_suppressed() {
            self.replies.suppress_last();
        }
    }

    /// Runs a command that the session handles itself.
    pub(crate) fn run_session_command(
        &mut self,
        server: &Server,
        spec: &'static Spec,
        command: SessionCommand,
        args: &[&[u8]],
        out: &mut Reply,
    ) {
        if !matches!(command, SessionCommand::Transaction(_) | SessionCommand::Script(_)) {
            cold_path();
            // It may change a setting that admission depends on, or read the statistics.
            self.run.expire_permits();
            self.publish_calls(server);
        }
        let mark = out.bytes.len();
        match command {
            // A container command is valid only with a subcommand, which has its own spec.
            SessionCommand::Container => error::write_arity_error(spec, out),
            SessionCommand::Help => help_of(args[0], out),
            SessionCommand::Connection(what) => {
                connection::run(server, self, what, spec, args, out)
            }
            SessionCommand::Acl(what) => acl::run(server, self, what, args, out),
            SessionCommand::Client(what) => client::run(server, self, what, spec, args, out),
            SessionCommand::Introspect(what) => introspect::run(what, args, out),
            SessionCommand::Config(what) => config::run(server, self, what, args, out),
            SessionCommand::Cluster(what) => cluster::run(server, self, what, args, out),
            SessionCommand::Sentinel(what) => sentinel::run(server, self, what, args, out),
            SessionCommand::Info(what) => info::run(server, &self.client, what, args, out),
            SessionCommand::Persistence(what) => persistence::run(server, self, what, args, out),
            SessionCommand::Kv(what) => kv::run(server, self, what, spec, args, out),
            SessionCommand::Script(what) => scripting::run(server, self, what, args, out),
            SessionCommand::Function(what) => functions::run(server, self, what, spec, args, out),
            SessionCommand::Search(what) => search::run(server, self, (what, spec), args),
            SessionCommand::Transaction(what) => transaction::run(server, self, what, args, out),
            SessionCommand::Pubsub(what) => pubsub::run(server, self, what, args, out),
            SessionCommand::Monitor => self.start_monitor(server, out),
            SessionCommand::Slowlog(what) => slowlog::run(server, what, args, out),
            SessionCommand::Latency(what) => latency::run(server, what, args, out),
            SessionCommand::Memory(what) => memory::run(server, what, out),
        }
        self.audit(server, spec, args, out.bytes.get(mark..).unwrap_or_default());
    }

    /// Records a request whose reply comes later, if later ones may have to wait for it.
    pub(super) fn record_order(
        &mut self,
        server: &Server,
        request: &Request<'_>,
        progress: Progress,
        routes_version: u64,
    ) {
        let Request { spec, args, slot, quorum_override: ordered, readonly, .. } = *request;
        if progress.is_barrier {
            self.batch.chain.close();
            return self.order.record_barrier(self.pending);
        }
        let cluster = &server.node.cluster;
        // A group's leader runs requests in the order of their arrival.
        let is_linear = server.node.executor.router.locator.is_linear(request);
        let asks_replicas = !is_linear
            && (cluster.quorum_for(request).is_strict() || ordered.r.is_some_and(|r| r > 1));
        if progress.has_run && !asks_replicas {
            return;
        }
        if asks_replicas || !progress.is_in_chain {
            self.batch.chain.close();
        }
        // A later read runs on this replica under READONLY, or if it also names a `quorum` key.
        let is_fifo = is_linear || !asks_replicas && !readonly && !cluster.strictest().is_strict();
        let sent_as = SentAs::alone(
            ordered != QuorumOverride::default() || !is_fifo && may_run_whole(server, spec, args),
        );
        let executor_of = executor_lookup(server);
        let ordered = OrderedRequest { spec, args, slot, sent_as, routes_version, executor_of };
        self.order.record(&ordered, self.pending, is_fifo);
    }

    /// Whether a request must wait until the earlier ones are answered.
    #[inline]
    pub(crate) fn conflicts(&self, server: &Server, request: &ScannedRequest<'_>) -> bool {
        unlikely!(self.multi.unsettled.is_some() || self.is_awaiting_task)
            || self.pending > 0
                && request
                    .spec
                    .is_ok_and(|spec| self.conflicts_with_pending(server, spec, request.args))
    }

    #[inline(never)] // Common requests skip it.
    fn conflicts_with_pending(&self, server: &Server, spec: &'static Spec, args: &[&[u8]]) -> bool {
        // It counts on the earlier writes being committed.
        if spec.name == "waitaof" && self.may_have_written_linear(server) {
            return true;
        }
        let is_search = || {
            let spec = unwrapped(spec, args).0;
            matches!(spec.run, ExecKind::Session(SessionCommand::Search(_)))
                || self.drops_indexes(server, spec)
        };
        if !spec.is_key_first && (is_search() || self.may_span_shards(server, spec, args)) {
            return true;
        }
        if self.order.is_empty() && !self.multi.is_open() {
            return false;
        }

        if self.multi.is_open() {
            return self.exec_must_wait(server, spec);
        }
        if matches!(spec.run, ExecKind::Session(SessionCommand::Kv(Kv::Quorum)))
            && let Some((spec, args)) = kv::wrapped_command(args)
        {
            return self.must_follow(server, spec, args, SentAs::Unordered);
        }
        self.must_follow_alone(server, spec, args, self.quorum_override)
    }

    /// The same for a follower that has come back.
    pub(super) fn must_wait(&self, server: &Server, request: &Request<'_>) -> bool {
        let Request { spec, args, quorum_override, .. } = *request;
        let executor = &server.node.executor;
        let is_one_step =
            spec.has_one_key(args) || executor.local.is_together() && !executor.groups.has_shards();
        !self.order.is_empty()
            && (!is_one_step || self.must_follow_alone(server, spec, args, quorum_override))
    }

    fn must_follow_alone(
        &self,
        server: &Server,
        spec: &'static Spec,
        args: &[&[u8]],
        quorum: QuorumOverride,
    ) -> bool {
        let is_unordered = quorum != QuorumOverride::default() || may_run_whole(server, spec, args);
        self.must_follow(server, spec, args, SentAs::alone(is_unordered))
    }

    /// Whether a request may run in several steps, which could overtake earlier requests.
    fn may_span_shards(&self, server: &Server, spec: &'static Spec, args: &[&[u8]]) -> bool {
        let (cluster, has_shards) =
            (&server.node.cluster, server.node.executor.groups.has_shards());
        let (mut first, mut spans) = (None, false);
        let mut add_keys = |spec: &Spec, args: &[&[u8]]| {
            let keys = spec.key_positions(args).into_iter().flatten().map(|at| args[at]);
            for slot in keys.filter(|name| cluster.is_spread(name)).map(slot_of) {
                spans |= *first.get_or_insert(slot) != slot;
            }
        };
        match (spec.run, self.multi.is_open()) {
            (ExecKind::Session(SessionCommand::Transaction(Transaction::Exec)), true)
                if has_shards =>
            {
                self.multi.commands().for_each(|queued| add_keys(queued.spec, &queued.args()));
            }
            (ExecKind::Session(SessionCommand::Kv(Kv::Quorum)), false) => {
                kv::wrapped_command(args).into_iter().for_each(|(spec, args)| add_keys(spec, args));
            }
            (ExecKind::Slot(_), false) => add_keys(spec, args),
            (ExecKind::PerKey { .. }, false) if has_shards => add_keys(spec, args),
            _ => {}
        }
        spans
    }

    /// The same for one command.
    pub(crate) fn must_follow(
        &self,
        server: &Server,
        spec: &'static Spec,
        args: &[&[u8]],
        sent_as: SentAs,
    ) -> bool {
        let (routes_version, executor_of) =
            (server.node.cluster.version(), executor_lookup(server));
        let ordered =
            OrderedRequest { spec, args, slot: None, sent_as, routes_version, executor_of };
        self.order.conflicts(&ordered)
    }
}

/// Whether a multi-key command may be one quorum operation, which is in no key's queue.
#[inline]
fn may_run_whole(server: &Server, spec: &Spec, args: &[&[u8]]) -> bool {
    spec.is_multi_key(args) && !server.node.cluster.is_spread(name_of(args[1]))
}

/// Looks up which node currently executes requests for a key.
fn executor_lookup(server: &Server) -> impl Fn(&[u8], Slot, bool) -> Option<NodeId> {
    let cluster = &server.node.cluster;
    |key, slot, writes| cluster.executing_node(key, slot, writes)
}

/// Whether this word starts a line that only HTTP has.
fn is_http(name: &[u8]) -> bool {
    is_keyword(name, "post") || is_keyword(name, "host:")
}

fn help_of(container: &[u8], out: &mut Reply) {
    if let Some(container) = table::lookup(container) {
        help::write(container, out);
    }
}

/// The command that a request runs: the one inside KV.QUORUM, or else itself.
pub(super) fn unwrapped<'a, 'b>(
    spec: &'static Spec,
    args: &'b [&'a [u8]],
) -> (&'static Spec, &'b [&'a [u8]]) {
    let is_wrapper = matches!(spec.run, ExecKind::Session(SessionCommand::Kv(Kv::Quorum)));
    is_wrapper.then(|| kv::wrapped_command(args)).flatten().unwrap_or((spec, args))
}
