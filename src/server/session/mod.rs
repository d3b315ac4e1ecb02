//! One client connection: read, run, write.
//!
//! One read(2) yields a batch of requests. All of them run before anything is awaited
//! ([`pipeline`]), and all replies known by then leave in one write(2). Replies that wait
//! for other nodes leave later, in request order ([`kvorum_node::common::reply_queue`]).
//!
//! ```text
//!   client ──► input ──► run ──► out ──► client
//!                │        └► other nodes ─┘ replies in request order
//!                ├ keeps reading while `out` waits for a client that writes before it reads
//!                └ stops reading while the flow control window is full
//! ```
//!
//! Invariants: a later reply is never written before an earlier one. The session waits in one
//! place, for every event that can come next. What a client has sent runs, although it has gone.

pub mod admission;
mod audit;
mod chain;
pub(super) mod command_stats;
pub(super) mod dispatch;
pub(super) mod flow_control;
pub(super) mod key_order;
pub(super) mod login;
mod look_ahead;
pub(super) mod multi;
pub(super) mod pipeline;
mod precheck;
pub(super) mod remote_part;
pub(super) mod script_fetch;
mod subscription_wait;
pub(super) mod subscriptions;
mod task_reply;
pub(super) mod tracking;

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;

use kvorum_base::unlikely;
use kvorum_command::args::blocking::is_null_reply;
use kvorum_command::spec::handler::BackupStep;
use kvorum_config::settings::Settings;
use kvorum_coordinator::blocked_queue::UnblockReason;
use kvorum_coordinator::quorum::QuorumOverride;
use kvorum_net::stream::{Stream, StreamWriter};
use kvorum_node::common::batch::Batch;
use kvorum_node::common::clock;
use kvorum_node::common::reply_queue::ReplyQueue;
use kvorum_node::request::run::Run;
use kvorum_node::request::waitaof::AwaitedWrites;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_resp::scanner::{RequestLimits, RequestScanner};
use kvorum_ring::database::Database;
use kvorum_runtime::task::yield_now;
use kvorum_runtime::time::{self, Instant, sleep, timeout};
use kvorum_runtime::{debug, warn};

use super::Server;
use super::client_pause::PauseMode;
use super::client_registry::{ClientInfo, CloseRequest, MAX_CLIENTS_ERROR};
use super::origin::{ConnectionOrigin, DENIED_ERROR, ListenerRole};
use super::tls_acceptor::TlsAcceptor;
use command_stats::CommandTimer;
use flow_control::FlowWindow;
use key_order::KeyOrder;
use login::Login;
use multi::MultiState;
use pipeline::{StopReason, WRITE_EARLY};
use precheck::PrecheckedRun;
use remote_part::RemotePart;
use script_fetch::ScriptFetch;
use subscriptions::Subscriptions;
use tracking::TrackingState;

/// Bytes requested from one read(2).
const READ_SIZE: usize = 16 << 10;

/// A buffer that has grown beyond this is freed when the connection rests.
const KEEP_SIZE_MAX: usize = 32 << 10;

/// How long a connection must rest for that.
const RELEASE_BUFFERS_AFTER: Duration = Duration::from_secs(1);

/// A buffer that has grown beyond this is freed as soon as it is empty.
const REUSE_SIZE_MAX: usize = 4 * WRITE_EARLY;

/// How long replies wait for those that are about to follow them, to share their write(2).
const COALESCE_DELAY_MAX: Duration = Duration::from_millis(1);

/// How long a stopping node lets a connection finish its requests.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The `CLIENT REPLY` mode.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum ReplyMode {
    #[default]
    On,
    Off,
    /// Reply now, but not to the next command.
    SkipNext,
    /// Do not reply to this command.
    Skip,
}

/// A request of KV.BACKUP, and the position of its reply.
#[derive(Debug)]
pub(super) struct BackupCall {
    pub(super) step: BackupStep,
    /// The arguments after the subcommand.
    pub(super) args: Vec<Vec<u8>>,
    pub(super) position: u64,
    pub(super) protocol: Protocol,
}

/// What a connection has asked for with REPLCONF.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SyncOptions {
    pub(super) is_file_only: bool,
    pub(super) reads_end_mark: bool,
}

/// The state of one client connection.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) client: Arc<ClientInfo>,
    pub(super) settings: Arc<Settings>,
    pub(super) settings_generation: u64,
    pub(super) protocol: Protocol,
    /// A copy of the client's, for the admission check.
    pub(super) role: ListenerRole,
    pub(super) login: Login,
    /// Whether a task answers its last request, such as a change of the users. Later ones wait for the reply.
    pub(super) is_awaiting_task: bool,
    /// Whether its batch has written to a search index that is behind.
    must_wait_for_indexes: bool,
    pub(super) quorum_override: QuorumOverride,
    pub(super) readonly: bool,
    /// Whether its commands count as key accesses (off with `CLIENT NO-TOUCH`).
    pub(super) touches: bool,
    pub(super) database: Database,
    pub(super) reply_mode: ReplyMode,
    pub(super) multi: MultiState,
    pub(super) script_fetch: ScriptFetch,
    pub(super) remote_part: RemotePart,
    pub(super) subscriptions: Subscriptions,
    pub(super) sync_options: SyncOptions,
    /// Passes KV.BACKUP to the task that runs it.
    pub(super) backup: Option<tokio::sync::mpsc::UnboundedSender<BackupCall>>,
    /// Whether it may receive pushes at any time.
    pub(super) accepts_pushes: bool,
    /// Whether it has published to other nodes.
    pub(super) publishes_remotely: bool,
    /// Whether an in-flight request may publish. A later PUBLISH waits for it.
    pub(super) may_publish: bool,
    /// Close when everything before is written (QUIT, protocol errors).
    pub(super) closing: bool,
    /// What WAIT must know of its writes.
    pub(super) writes: AwaitedWrites,
    /// Whether it has written to a key of level `linear`.
    pub(super) wrote_linear: bool,
    pub(super) replies: Arc<ReplyQueue>,
    pub(super) batch: Batch,
    /// Positions reserved in `replies` and not yet drained.
    pub(super) pending: usize,
    /// Flow control for those requests.
    pub(super) window: FlowWindow,
    /// The most bytes that a buffer has held since they were last freed.
    buffer_size_max: usize,
    /// The size of the output buffer at which a batch stops to write it.
    pub(super) write_at: usize,
    /// Set while the output waits for more replies.
    coalesces_until: Option<Instant>,
    /// Whether the client has closed its sending half. It may still read.
    is_read_closed: bool,
    /// Whether it can read no more. What it has sent still runs, and the replies are dropped.
    is_write_closed: bool,
    /// The in-flight requests that later ones may have to wait for.
    pub(super) order: KeyOrder,
    followers: chain::PendingFollowers,
    prechecked: PrecheckedRun,
    run: Run,
    /// Set while the last request is a blocking command. Nothing else runs until it is answered.
    pub(super) blocked: Option<BlockingWait>,
    pub(super) timer: CommandTimer,
    /// The CLIENT PAUSE mode at the start of the batch, or after its own CLIENT PAUSE.
    pub(super) pause_mode: Option<PauseMode>,
    /// CLIENT TRACKING.
    pub(super) tracking: Option<Box<TrackingState>>,
    /// Whether it is in MONITOR mode.
    pub(super) is_monitor: bool,
    /// The last command's full name.
    pub(super) last_command: &'static str,
    /// The command name last published for CLIENT LIST.
    pub(super) published_command: &'static str,
}

/// A blocking command that is waiting.
#[derive(Clone, Copy, Debug)]
pub(super) struct BlockingWait {
    /// Its deadline; `None` if it has none or has already been ended.
    pub(super) until: Option<Instant>,
}

/// The event that woke a session.
enum SessionEvent {
    /// The socket accepts more output.
    Writable,
    /// This many bytes were read.
    Read(usize),
    /// Peer backpressure or a client pause may have ended, or the users have changed.
    Resumed,
    /// Replies may be ready.
    Ready,
    /// Another client has redirected its invalidations to this one.
    PushesRequested,
    /// The blocking command has timed out.
    BlockTimeout,
    /// Nothing has happened for a while.
    Rested,
}

/// Serves the first requests of a connection, and returns it with its unprocessed input.
pub(super) type SessionPrelude =
    Box<dyn for<'a> FnOnce(&'a Arc<Server>, &'a mut Session, Stream) -> PreludeFuture<'a> + Send>;
type PreludeFuture<'a> = Pin<Box<dyn Future<Output = io::Result<(Stream, BytesMut)>> + Send + 'a>>;

pub(super) async fn run(
    server: Arc<Server>,
    stream: Stream,
    mut origin: ConnectionOrigin,
    prelude: Option<SessionPrelude>,
) {
    let metrics = server.node.metrics();
    metrics.total_connections_received.bump();
    let Some(mut stream) = TlsAcceptor::secure(server.tls.as_deref(), stream, &mut origin).await
    else {
        return;
    };
    if server.clients.len() >= server.settings().maxclients {
        metrics.rejected_connections.bump();
        return stream.reject(MAX_CLIENTS_ERROR);
    }
    if origin.is_denied(&server.settings(), &server.node.access.table()) {
        metrics.rejected_connections.bump();
        return stream.reject(DENIED_ERROR);
    }
    let certificate_user = origin.certificate_user.take();
    let client = server.clients.register(origin, stream.fd(), clock::now());
    metrics.connected_clients.add(1);
    let place = ClientGuard { server: &server, client: client.id };
    let mut session = Session::new(&server, client.clone());
    session.connect_slowlog(&server);
    if session.readonly {
        server.node.executor.allow_replica_reads();
    }
    session.log_in_implicitly(&server, certificate_user);
    let mut input = BytesMut::with_capacity(READ_SIZE);
    if let Some(prelude) = prelude {
        let Ok(rest) = prelude(&server, &mut session, stream).await else { return };
        (stream, input) = rest;
    }
    session.replies.begin_holding_messages();
    let outcome = unless_killed(&client, session.run_loop(&server, &mut stream, input)).await;
    // What follows may wait for a stalled disk.
    let stream = (!server.node.may_reject_clients()).then_some(stream);
    // Those that come back now are dropped, like requests that it has not begun.
    session.followers.is_any = false;
    session.unsubscribe_all(&server);
    session.stop_monitor(&server);
    session.stop_tracking(&server);
    if session.blocked.is_some() {
        server.node.executor.unblock(&session.replies, UnblockReason::Disconnected);
    }
    // If the client was killed during a log write, its writes must still be replicated.
    let _ = server.node.executor.commit_batch(&mut session.batch).await;
    if let Err(error) = outcome {
        debug!(client = client.id, %error, "connection broke");
    }
    drop((place, stream));
    // A transaction that succeeds publishes its messages, although its client has gone.
    if session.may_publish {
        session.drain_in_flight(&server, &mut Reply::default()).await;
        server.node.executor.publish_held(&mut session.batch, &session.replies, true);
    }
}

/// Unregisters a client however its connection ends, including by a panic.
struct ClientGuard<'a> {
    server: &'a Server,
    client: u64,
}

impl Drop for ClientGuard<'_> {
    fn drop(&mut self) {
        self.server.node.metrics().connected_clients.sub(1);
        self.server.clients.unregister(self.client);
    }
}

async fn sleep_until(deadline: Option<Instant>) {
    if let Some(deadline) = deadline {
        time::sleep_until(deadline).await;
    }
}

/// Whether `replies` are only those of a MULTI and its queued commands.
fn is_multi_prelude(replies: &[u8]) -> bool {
    const QUEUED: &[u8] = b"+QUEUED\r\n";
    let queued = replies.strip_prefix(b"+OK\r\n").unwrap_or_default();
    !queued.is_empty() && queued.chunks(QUEUED.len()).all(|reply| reply == QUEUED)
}

async fn idle_for(limit: Option<Duration>) {
    if let Some(limit) = limit {
        sleep(limit).await;
    }
}

/// Runs a connection until it ends or is killed. Any close request wakes it.
///
/// A `Notify` would work too, but would take a lock on every poll, which is twice per request.
async fn unless_killed(
    client: &ClientInfo,
    session_loop: impl Future<Output = io::Result<()>>,
) -> io::Result<()> {
    let mut session_loop = pin!(session_loop);
    let mut registered: Option<Waker> = None;
    poll_fn(|context| {
        if !registered.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
            registered = Some(context.waker().clone());
            client.set_waker(context.waker().clone());
        }
        if client.close_request() == Some(CloseRequest::Kill) {
            return Poll::Ready(Ok(()));
        }
        session_loop.as_mut().poll(context)
    })
    .await
}

/// Waits for a close request. Relies on the waker that `unless_killed` has set.
async fn close_requested(client: &ClientInfo) {
    poll_fn(|_| if client.close_request().is_some() { Poll::Ready(()) } else { Poll::Pending })
        .await;
}

/// Waits until the node stops. A dropped sender counts as stopped.
pub(super) async fn stopped(stop: &mut watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}

impl Session {
    fn new(server: &Server, client: Arc<ClientInfo>) -> Session {
        let settings = server.settings();
        client.replies.set_closes_if_lost(settings.uncertain_closes);
        Session {
            client: client.clone(),
            settings_generation: server.settings_generation.load(Ordering::Acquire),
            protocol: Protocol::Resp2,
            role: client.role,
            login: Login::anonymous(server),
            is_awaiting_task: false,
            must_wait_for_indexes: false,
            settings,
            quorum_override: QuorumOverride::default(),
            readonly: client.role == ListenerRole::Replica,
            touches: true,
            database: Database::FIRST,
            reply_mode: ReplyMode::On,
            multi: MultiState::default(),
            script_fetch: ScriptFetch::default(),
            remote_part: RemotePart::None,
            subscriptions: Subscriptions::default(),
            sync_options: SyncOptions::default(),
            backup: None,
            accepts_pushes: false,
            may_publish: false,
            publishes_remotely: false,
            closing: false,
            writes: AwaitedWrites::default(),
            wrote_linear: false,
            replies: client.replies.clone(),
            blocked: None,
            batch: server.node.executor.batch_for_session(&client.replies),
            pending: 0,
            window: FlowWindow::default(),
            buffer_size_max: 0,
            write_at: WRITE_EARLY,
            coalesces_until: None,
            is_read_closed: false,
            is_write_closed: false,
            order: KeyOrder::default(),
            followers: chain::PendingFollowers::default(),
            prechecked: PrecheckedRun::default(),
            run: Run::default(),
            timer: CommandTimer::default(),
            pause_mode: None,
            tracking: None,
            is_monitor: false,
            last_command: "NULL",
            published_command: "",
        }
    }

    pub(super) fn limits(&self) -> RequestLimits {
        if self.is_authenticated() {
            RequestLimits { bulk: self.settings.proto_max_bulk_len, ..RequestLimits::default() }
        } else {
            RequestLimits::unauthenticated()
        }
    }

    /// Whether the client may send the commands of its user. One on the Sentinel port never may.
    pub(super) fn is_authenticated(&self) -> bool {
        self.role != ListenerRole::Sentinel && self.login.is_logged_in()
    }

    async fn run_loop(
        &mut self,
        server: &Server,
        stream: &mut Stream,
        mut input: BytesMut,
    ) -> io::Result<()> {
        let Stream { reader, writer } = stream;
        let mut scanner = RequestScanner::new();
        let mut out = Reply::new(Protocol::Resp2);
        let mut syncing = subscription_wait::SubscriptionWait::default();
        let replies = self.replies.clone();
        let client = self.client.clone();
        let mut reason = if input.is_empty() { StopReason::Drained } else { StopReason::NewInput };
        loop {
            if !self.refresh_user(server) {
                return self.close_revoked(server, writer, &mut out).await;
            }
            if unlikely!(self.followers.is_any) && self.route_returned(server) {
                server
                    .node
                    .executor
                    .commit_batch(&mut self.batch)
                    .await
                    .map_err(io::Error::other)?;
            }
            if self.can_resume(server, reason, input.len(), out.bytes.len()) {
                let input_size = input.len();
                if self.accepts_pushes && self.pending == 0 {
                    // These replies bypass the queue, and would overtake the pushes in it.
                    self.drain(server, &mut out);
                }
                reason = self.run_batch(server, &mut input, &mut scanner, &mut out);
                self.buffer_size_max =
                    self.buffer_size_max.max(input_size).max(self.batch.records_capacity());
                if input_size > REUSE_SIZE_MAX && input.len() <= READ_SIZE {
                    input = BytesMut::from(&input[..]);
                }
                server
                    .node
                    .executor
                    .commit_batch(&mut self.batch)
                    .await
                    .map_err(io::Error::other)?;
                self.wait_for_subscribers(server).await;
                server.node.pubsub.throttle_events(&mut self.batch).await;
                if unlikely!(self.must_wait_for_indexes) {
                    self.must_wait_for_indexes = false;
                    Box::pin(server.node.search.delay_writer()).await;
                }
                if syncing.is_needed(self) {
                    let source = (&mut *reader, &mut input, reason == StopReason::Drained);
                    if syncing.wait_or_read((server, self), source, (writer, &mut out)).await? {
                        reason = StopReason::NewInput;
                        continue;
                    }
                }
                if unlikely!(self.is_read_closed) {
                    self.end_blocking_of_closed(server);
                }
                if self.pending == 0 || !self.should_coalesce(&out) {
                    self.write(server, writer, &mut out)?;
                }
                if reason == StopReason::Drained && self.exceeds_query_buffer(input.len()) {
                    reason = StopReason::Close;
                } else if reason == StopReason::BatchFull {
                    yield_now().await;
                }
                continue;
            }
            let is_answered = self.pending == 0 && out.bytes.is_empty();
            if is_answered && (self.is_read_closed || reason == StopReason::Close) {
                return writer.shutdown().await;
            }
            let is_gone = self.is_read_closed && self.is_write_closed;
            if is_gone && reason == StopReason::Drained && !self.followers.is_any {
                return Ok(());
            }
            let reads = self.should_read(reason);
            if reads {
                input.reserve(READ_SIZE.max(scanner.needed(input.len()).min(1 << 20)));
            }
            let backpressure_size =
                if let StopReason::Backpressure(size) = reason { size } else { 0 };
            let idle = self.idle_limit(reason);
            let rest =
                (self.buffer_size_max > KEEP_SIZE_MAX && input.is_empty() && out.bytes.is_empty())
                    .then_some(RELEASE_BUFFERS_AFTER);
            let until = match self.blocked {
                Some(blocked) => blocked.until,
                // A timer costs a system call, and these are of no use without the reply of their EXEC.
                None => self
                    .coalesces_until
                    .filter(|_| self.pending == 0 || !is_multi_prelude(&out.bytes)),
            };
            let writes = !out.bytes.is_empty() && self.coalesces_until.is_none();
            let event = tokio::select! {
                biased;
                writable = poll_fn(|context| writer.poll_writable(context)), if writes => {
                    self.is_write_closed |= writable.is_err();
                    SessionEvent::Writable
                }
                read = reader.read_buf(&mut input), if reads => {
                    self.is_write_closed |= read.is_err();
                    SessionEvent::Read(read.unwrap_or(0))
                }
                () = server.node.replication.wait_out_backpressure(backpressure_size), if backpressure_size > 0 => SessionEvent::Resumed,
                () = server.pauses.wait_for_end(&client), if reason == StopReason::ClientPause || self.followers.is_paused => SessionEvent::Resumed,
                () = replies.ready(), if self.pending > 0 || self.accepts_pushes => SessionEvent::Ready,
                () = client.pushes_requested(), if !self.accepts_pushes => SessionEvent::PushesRequested,
                () = self.login.changed(server) => SessionEvent::Resumed,
                () = sleep_until(until), if until.is_some() => match self.blocked {
                    Some(_) => SessionEvent::BlockTimeout,
                    None => SessionEvent::Writable,
                },
                () = close_requested(&client) => return self.finish(server, writer, &mut out).await,
                () = idle_for(idle), if idle.is_some() => return Ok(()),
                () = idle_for(rest), if rest.is_some() => SessionEvent::Rested,
            };
            if !self.refresh_user(server) {
                return self.close_revoked(server, writer, &mut out).await;
            }
            match event {
                SessionEvent::Resumed => {}
                SessionEvent::PushesRequested => self.enable_pushes(),
                SessionEvent::Rested => {
                    (input, out.bytes) = (BytesMut::new(), BytesMut::new());
                    self.batch.release_buffers();
                    self.buffer_size_max = 0;
                }
                SessionEvent::Writable => {
                    self.write(server, writer, &mut out)?;
                    if out.bytes.is_empty() {
                        replies.resume();
                    }
                }
                SessionEvent::Read(0) => {
                    // The client has finished sending but may still read.
                    self.is_read_closed = true;
                    self.end_blocking_of_closed(server);
                }
                SessionEvent::Read(count) => {
                    let metrics = server.node.metrics();
                    metrics.total_net_input_bytes.add(count as u64);
                    metrics.total_reads_processed.bump();
                    if reason == StopReason::Drained {
                        reason = StopReason::NewInput;
                    } else {
                        self.client.input.store(input.len() as u64, Ordering::Relaxed);
                    }
                    if reason == StopReason::Blocked && self.exceeds_query_buffer(input.len()) {
                        return Ok(());
                    }
                }
                SessionEvent::Ready => {
                    let (was_gone, mark) =
                        (self.is_read_closed && self.blocked.is_some(), out.bytes.len());
                    self.drain(server, &mut out);
                    self.wait_for_subscribers(server).await;
                    self.settle_answered_exec(server);
                    if was_gone && self.blocked.is_none() && is_null_reply(&out.bytes[mark..]) {
                        // A client that disconnected while blocked does not get its later requests
                        // run.
                        input.clear();
                        scanner = RequestScanner::new();
                    }
                    if self.replies.is_lost() {
                        return flush_and_close(writer, &out).await;
                    }
                    if self.accepts_pushes && self.replies.is_over_limit() {
                        warn!(
                            client = client.id,
                            "messages over the limit: client-output-buffer-limit"
                        );
                        return Err(io::Error::other("client-output-buffer-limit"));
                    }
                    let resumes = reason == StopReason::AwaitReplies && self.pending == 0;
                    if !resumes || !self.should_coalesce(&out) {
                        self.write(server, writer, &mut out)?;
                    }
                    if out.bytes.is_empty() {
                        replies.resume();
                    }
                }
                SessionEvent::BlockTimeout => {
                    self.blocked = Some(BlockingWait { until: None });
                    server.node.executor.unblock(&replies, UnblockReason::Timeout);
                }
            }
        }
    }

    /// Whether the batch that stopped for `reason` can resume, with `input` and `out` bytes
    /// buffered.
    ///
    /// Many clients write a whole pipeline before they read the first reply, so a client that does
    /// not read is still served. Its replies may use as much memory as its waiting requests do.
    fn can_resume(&self, server: &Server, reason: StopReason, input: usize, out: usize) -> bool {
        match reason {
            StopReason::NewInput | StopReason::BatchFull => true,
            StopReason::Drained | StopReason::Close => false,
            StopReason::FlushReplies => out < WRITE_EARLY || input > out && self.is_authenticated(),
            StopReason::WindowFull => self.window.can_resume(),
            StopReason::Backpressure(size) => !server.node.replication.has_backpressure(size),
            StopReason::AwaitReplies => self.pending == 0,
            StopReason::Blocked => self.blocked.is_none(),
            StopReason::ClientPause => server.pauses.mode().is_none(),
        }
    }

    /// Whether to keep reading after `reason`. A wait for other nodes ends without the client's
    /// help, so reading stops meanwhile, which applies backpressure.
    fn should_read(&self, reason: StopReason) -> bool {
        !self.is_read_closed
            && match reason {
                StopReason::NewInput | StopReason::Drained | StopReason::Blocked => true,
                StopReason::FlushReplies => self.is_authenticated(),
                StopReason::Backpressure(_)
                | StopReason::BatchFull
                | StopReason::WindowFull
                | StopReason::AwaitReplies
                | StopReason::ClientPause
                | StopReason::Close => false,
            }
    }

    /// Moves the replies that are next in order to `out`, and publishes their messages.
    fn drain(&mut self, server: &Server, out: &mut Reply) {
        let (before, mark) = (self.pending, out.bytes.len());
        self.pending = self.replies.drain(&mut out.bytes);
        if self.replies.has_messages() {
            server.node.executor.publish_held(&mut self.batch, &self.replies, false);
        }
        self.window.complete(before - self.pending, out.bytes.len() - mark);
        self.order.complete(before - self.pending, self.pending);
        if self.pending == 0 {
            self.blocked = None;
            self.may_publish = false;
            self.followers = chain::PendingFollowers::default();
            self.is_awaiting_task = false;
        }
    }

    /// Ends the blocking command of a connection that reads no more requests.
    fn end_blocking_of_closed(&mut self, server: &Server) {
        if let Some(blocked) = &mut self.blocked {
            blocked.until = None;
            server.node.executor.unblock(&self.replies, UnblockReason::Disconnected);
        }
    }

    fn idle_limit(&self, reason: StopReason) -> Option<Duration> {
        let waits = self.blocked.is_some()
            || self.subscriptions.is_any()
            || self.is_monitor
            || self.backup.is_some()
            || self.followers.is_paused;
        self.settings.timeout.filter(|_| !waits && reason != StopReason::ClientPause)
    }

    /// Whether `out` should wait for the next reply. A transaction's `+QUEUED` replies are known
    /// before its replicas have answered, and a write(2) costs more than most requests.
    fn should_coalesce(&mut self, out: &Reply) -> bool {
        let now = Instant::now();
        (1..READ_SIZE).contains(&out.bytes.len())
            && self.blocked.is_none()
            && !self.accepts_pushes
            && now < *self.coalesces_until.get_or_insert(now + COALESCE_DELAY_MAX)
    }

    /// Writes what the socket takes at once; the rest stays in `out`.
    fn write(
        &mut self,
        server: &Server,
        writer: &mut StreamWriter,
        out: &mut Reply,
    ) -> io::Result<()> {
        let size = out.bytes.len();
        self.coalesces_until = None;
        self.buffer_size_max = self.buffer_size_max.max(size);
        self.log_slow(server);
        let limits = self.settings.client_output_buffer_limit;
        let is_subscriber = self.subscriptions.is_any() || self.is_monitor;
        let limit = if is_subscriber { limits.pubsub } else { limits.normal }.hard;
        // Output that fits one normal write is not a slow reader's fault.
        if limit > 0 && out.bytes.len() > limit.max(WRITE_EARLY) {
            warn!(
                client = self.client.id,
                bytes = out.bytes.len(),
                limit,
                "replies over the limit: client-output-buffer-limit"
            );
            return Err(io::Error::other("client-output-buffer-limit"));
        }
        let metrics = server.node.metrics();
        while !out.bytes.is_empty() {
            if self.is_write_closed {
                out.bytes.clear();
                break;
            }
            match writer.try_write(&out.bytes) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => {
                    metrics.total_net_output_bytes.add(count as u64);
                    metrics.total_writes_processed.bump();
                    out.bytes.advance(count);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => {
                    debug!(client = self.client.id, %error, "cannot write; dropping the replies");
                    self.is_write_closed = true;
                }
            }
        }
        self.client.unread.store(out.bytes.len() as u64, Ordering::Relaxed);
        if out.bytes.is_empty() && size > REUSE_SIZE_MAX {
            out.bytes = BytesMut::new();
        }
        Ok(())
    }

    /// Ends a connection whose user has lost its access. If it has done that itself, it still gets
    /// the reply.
    async fn close_revoked(
        &mut self,
        server: &Server,
        writer: &mut StreamWriter,
        out: &mut Reply,
    ) -> io::Result<()> {
        debug!(client = self.client.id, "the user's access was revoked; closing the connection");
        if self.is_awaiting_task { self.finish(server, writer, out).await } else { Ok(()) }
    }

    /// On shutdown: answers the in-flight requests, within a timeout.
    async fn finish(
        &mut self,
        server: &Server,
        writer: &mut StreamWriter,
        out: &mut Reply,
    ) -> io::Result<()> {
        self.drain_in_flight(server, out).await;
        // A blocking command may have popped already. If not, its client gets no reply.
        self.end_blocking_of_closed(server);
        if self.blocked.take().is_some() {
            let mark = out.bytes.len();
            self.drain_in_flight(server, out).await;
            if is_null_reply(&out.bytes[mark..]) {
                out.bytes.truncate(mark);
            }
        }
        self.wait_for_subscribers(server).await;
        flush_and_close(writer, out).await
    }

    /// Waits for all replies but that of a blocking command, within a timeout.
    async fn drain_in_flight(&mut self, server: &Server, out: &mut Reply) {
        let _ = timeout(DRAIN_TIMEOUT, async {
            self.drain(server, out);
            while self.pending > usize::from(self.blocked.is_some()) && !self.replies.is_lost() {
                if self.followers.is_any && self.route_returned(server) {
                    // On failure the requests are answered with errors.
                    let _ = server.node.executor.commit_batch(&mut self.batch).await;
                }
                self.replies.ready().await;
                self.drain(server, out);
            }
        })
        .await;
    }

    /// Waits until the messages that the ready replies report are at their subscribers' nodes.
    async fn wait_for_subscribers(&self, server: &Server) {
        if let Some(barriers) = self.replies.take_barriers() {
            server.node.pubsub.wait_until_received(barriers).await;
        }
    }
}

/// Writes the remaining replies and closes the connection.
async fn flush_and_close(writer: &mut StreamWriter, out: &Reply) -> io::Result<()> {
    match timeout(DRAIN_TIMEOUT, writer.write_all(&out.bytes)).await {
        Ok(written) => written?,
        // The client is not reading.
        Err(_) => return Ok(()),
    }
    writer.shutdown().await
}
