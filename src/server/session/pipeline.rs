//! Pipelining: scans the complete requests in a connection's input ahead, and runs them as one
//! batch without awaiting anything.
//!
//! ```text
//!  input: | GET a | SET b … | GET c | GE
//!         └─ scanned together ──────┘
//!         └─ run ──┘ └ the rest waits, for a stop reason
//! ```

use std::sync::atomic::Ordering;

use bytes::{Buf, BytesMut};
use smallvec::SmallVec;

use kvorum_base::unlikely;
use kvorum_command::spec::flags::Flag;
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_node::request::run::Run;
use kvorum_resp::reply::Reply;
use kvorum_resp::scanner::RequestScanner;
use kvorum_runtime::{busy_period, warn};

use super::Session;
use super::flow_control::{ExpectedReply, announced_reply_size};
use super::look_ahead::{LOOK_AHEAD, LookAhead, ScanEnd, ScannedRequest};
use super::subscriptions::{has_push_reply, is_publish};
use crate::Server;
use crate::client_pause::PauseMode;

/// With more than this many bytes of replies, the batch stops to write them. This bounds the memory
/// of one client's pipeline.
pub(crate) const WRITE_EARLY: usize = 256 << 10;

/// Why a batch stopped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum StopReason {
    /// All complete requests were run.
    Drained,
    /// Input has arrived that has not been scanned.
    NewInput,
    /// Replies must be written first.
    FlushReplies,
    /// The batch has taken much memory, and must be committed first.
    BatchFull,
    /// A peer link has too much queued to take a request of this size.
    Backpressure(usize),
    /// The flow control window is full: some replies must arrive first.
    WindowFull,
    /// All earlier replies must arrive first.
    AwaitReplies,
    /// The last request is a blocking command that is waiting.
    Blocked,
    /// CLIENT PAUSE.
    ClientPause,
    /// The connection closes.
    Close,
}

/// The arguments of one request, borrowed from the connection's input.
pub(crate) type Arguments<'b> = SmallVec<&'b [u8], 8>;

impl Session {
    /// Runs every complete request of `input`; nothing is awaited.
    pub(crate) fn run_batch(
        &mut self,
        server: &Server,
        input: &mut BytesMut,
        scanner: &mut RequestScanner,
        out: &mut Reply,
    ) -> StopReason {
        let generation = server.settings_generation.load(Ordering::Acquire);
        if generation != self.settings_generation {
            self.settings_generation = generation;
            self.settings = server.settings();
            self.replies.set_closes_if_lost(self.settings.uncertain_closes);
        }
        busy_period::record_batch(self);
        server.node.executor.begin(&mut self.batch);
        if self.order.is_empty() {
            self.batch.chain.open();
        }
        self.begin_measuring();
        self.pause_mode = server.pauses.mode();
        // Replies still unwritten from earlier batches do not count against this one.
        self.write_at = out.bytes.len() + WRITE_EARLY;
        let (mut consumed, mut requests) = (0, 0);
        let reason = 'batch: loop {
            let (rest, mut ahead) = (&input[consumed..], LookAhead::default());
            let end = ahead.scan(rest, scanner, &self.limits(), self.look_ahead());
            ahead.prefetch(&server.node.executor.router, self.database);
            for (request, next) in ahead.requests() {
                if let Some(reason) =
                    self.run_or_stop(server, &request, next, &input[consumed..], out)
                {
                    break 'batch reason;
                }
                (consumed, requests) = (consumed + request.length, requests + 1);
            }
            self.run.expire_permits();
            consumed += ahead.blank;
            match end {
                _ if self.closing => break StopReason::Close,
                _ if self.blocked.is_some() => break StopReason::Blocked,
                ScanEnd::More if server.node.engine.has_buffered_much(&self.batch) => {
                    break StopReason::BatchFull;
                }
                ScanEnd::More => {}
                ScanEnd::Partial => break StopReason::Drained,
                ScanEnd::Error(error) => {
                    let mark = out.bytes.len();
                    error.reply(out);
                    self.queue_reply(out, mark);
                    break StopReason::Close;
                }
            }
        };
        if reason != StopReason::Drained {
            // Requests that were scanned but not run are scanned again.
            *scanner = RequestScanner::new();
        }
        self.run = Run::default();
        self.end_chain();
        input.advance(consumed);
        self.end_measuring(server);
        debug_assert!(
            self.pending > 0 || self.order.is_empty(),
            "no request is ordered without a pending reply"
        );
        if requests > 0 {
            self.client.last_active_ms.store(self.batch.now().0, Ordering::Relaxed);
            self.client.requests.fetch_add(requests, Ordering::Relaxed);
            self.set_last_command(self.last_command);
            server.node.metrics().total_commands_processed.add(requests);
        }
        self.client.input.store(input.len() as u64, Ordering::Relaxed);
        self.client.input_free.store((input.capacity() - input.len()) as u64, Ordering::Relaxed);
        reason
    }

    /// Runs a request unless there is a [reason to stop](Self::stop_reason). Within the caller's
    /// loop, the compiler would leave the rare branches between the common ones.
    #[inline(never)] // Keeps its hot caller short.
    fn run_or_stop(
        &mut self,
        server: &Server,
        request: &ScannedRequest<'_>,
        next: Option<&Spec>,
        input: &[u8],
        out: &mut Reply,
    ) -> Option<StopReason> {
        if let Some(reason) = self.stop_reason(server, request, next, input, out) {
            return Some(reason);
        }
        self.dispatch(server, request, out);
        if self.pending > 0 {
            let reply_size = announced_reply_size(self.last_command, request.args);
            self.window.account(request.length + reply_size);
        }
        self.measure(server, request.args, next);
        self.prechecked.advance();
        None
    }

    /// Whether `input` exceeds `client-query-buffer-limit`. Logs a warning if so.
    pub(crate) fn exceeds_query_buffer(&self, input: usize) -> bool {
        let limit = self.settings.client_query_buffer_limit;
        if input > limit {
            warn!(
                client = self.client.id,
                bytes = input,
                limit,
                "input over the limit: client-query-buffer-limit"
            );
        }
        input > limit
    }

    /// Publishes the running command's name now, and not at the end of the batch.
    pub(crate) fn publish_last_command(&mut self) {
        self.set_last_command(self.last_command);
    }

    /// Publishes the last command's name for CLIENT LIST. It is usually unchanged.
    pub(crate) fn set_last_command(&mut self, command: &'static str) {
        if !std::ptr::eq(self.published_command, command) {
            self.published_command = command;
            self.client.attributes.lock().command = command;
        }
    }

    /// How many requests to scan before the first is run. The limits change with AUTH.
    fn look_ahead(&self) -> usize {
        if self.is_authenticated() { LOOK_AHEAD } else { 1 }
    }

    /// Why a request cannot run yet, if there is a reason. `next` is the following command, and
    /// `input` begins with the request.
    #[inline]
    fn stop_reason(
        &mut self,
        server: &Server,
        request: &ScannedRequest<'_>,
        next: Option<&Spec>,
        input: &[u8],
        out: &Reply,
    ) -> Option<StopReason> {
        let ScannedRequest { args, spec, length: size, .. } = *request;
        if unlikely!(self.closing) {
            return Some(StopReason::Close);
        }
        if unlikely!(self.blocked.is_some()) {
            return Some(StopReason::Blocked);
        }
        if unlikely!(self.pause_mode == Some(PauseMode::All))
            && self.is_paused(server, PauseMode::All, args)
        {
            return Some(StopReason::ClientPause);
        }
        if unlikely!(out.bytes.len() >= self.write_at) {
            return Some(StopReason::FlushReplies);
        }
        if self.batch.is_full() {
            return Some(StopReason::BatchFull);
        }
        if self.pending > 0 && self.window.is_full() {
            return Some(StopReason::WindowFull);
        }

        if server.node.replication.has_backpressure(size) {
            return Some(StopReason::Backpressure(size));
        }
        let conflicts = self.conflicts(server, request);
        if unlikely!(conflicts || self.batch.chain.is_following())
            && !self.joins_chain(server, request, conflicts)
        {
            return Some(StopReason::AwaitReplies);
        }
        if let Ok(spec @ Spec { run: ExecKind::Session(_) | ExecKind::FanOut(_), .. }) = spec
            && self.must_fetch(server, spec, args)
        {
            return Some(StopReason::AwaitReplies);
        }
        // After the fetch, because the flags of a script say whether it may write.
        if unlikely!(self.pause_mode.is_some_and(|mode| self.is_paused(server, mode, args))) {
            return Some(StopReason::ClientPause);
        }
        if unlikely!(self.may_publish)
            && must_follow_messages(server, request, self.multi.is_open())
        {
            return Some(StopReason::AwaitReplies);
        }
        if unlikely!(self.publishes_remotely)
            && server.node.replication.has_backpressure(usize::MAX)
        {
            // No barrier slows a publisher whose subscribers are overdue or in another region.
            return Some(StopReason::Backpressure(usize::MAX));
        }
        let may_precheck = !server.node.executor.local.is_single_node()
            && next.is_some_and(|next| next.flags.has(Flag::Write));
        (may_precheck && self.begin_precheck(server, request, input))
            .then_some(StopReason::AwaitReplies)
    }

    /// Moves the reply written to `out` since `mark` into the reply queue, if earlier replies are
    /// pending.
    pub(crate) fn queue_reply(&mut self, out: &mut Reply, mark: usize) {
        if self.pending > 0 && out.bytes.len() > mark {
            if !(self.can_share_replies()
                && self.run.append_reply(&mut self.batch, &out.bytes[mark..]))
            {
                self.run.close_replies();
                self.replies.push(&out.bytes[mark..]);
                self.pending += 1;
                self.window.add(ExpectedReply::Ready);
            }
            self.window.account(out.bytes.len() - mark);
            out.bytes.truncate(mark);
        }
    }
}

/// Whether a request must wait until the connection's earlier transactions have published.
#[inline(never)] // Common requests skip it.
fn must_follow_messages(server: &Server, request: &ScannedRequest<'_>, is_queued: bool) -> bool {
    match is_publish(request.args) {
        // Transactions publish in the order of their replies, unless they span shards.
        true => !is_queued || server.node.executor.groups.has_shards(),
        false => request.spec.is_ok_and(|spec| has_push_reply(spec) || spec.name == "reset"),
    }
}
