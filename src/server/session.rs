//! One client's connection: read, run, write.
//!
//! One read(2) brings a batch of requests; all of them are run before anything is awaited
//! ([`super::requests`]), and everything that is known then leaves in one write(2). Replies that must
//! wait for other nodes leave later, in request order ([`crate::node::task::replies`]).
//!
//! ```text
//!   client ──► input ──► run ──► out ──► client
//!                │        └► other nodes ─┘ replies as their turn comes
//!                ├ read on while `out` waits for a client that writes before it reads
//!                └ not read while enough is under way elsewhere ([`super::window`])
//! ```
//!
//! Invariants: the bytes of a batch's later replies are never written before its earlier ones; the
//! session waits in one place, for everything that may happen next.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::WriteHalf;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tracing::{debug, warn};

use crate::command::args::blocking::is_nothing;
use crate::config::settings::Settings;
use crate::coordinator::contract::Override;
use crate::coordinator::waiting::Ending;
use crate::node::task::batch::Batch;
use crate::node::task::replies::Replies;
use crate::resp::reply::{Protocol, Reply};
use crate::resp::scanner::{Limits, Scanner};
use crate::ring::database::Database;

use super::Server;
use super::accepting::FULL;
use super::caching::Caching;
use super::clients::{Client, Told};
use super::hearing::Hearing;
use super::measure::Measured;
use super::order::Order;
use super::pauses::Held;
use super::requests::{Pause, WRITE_EARLY};
use super::subscribers::Listening;
use super::transaction::Unit;
use super::window::Window;

/// Bytes asked of one read(2).
const READ_SIZE: usize = 16 << 10;

/// Buffers that grew beyond this are given back when they are empty.
const KEEP_SIZE_MAX: usize = 64 << 10;

/// How long a stopping node lets a connection finish its requests.
pub(super) const FINISH_MAX: Duration = Duration::from_secs(2);

/// Whether the client wants replies (`CLIENT REPLY`).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Talk {
    #[default]
    On,
    Off,
    /// On now, but not for the next command.
    SkipNext,
    /// Not for this command.
    Skip,
}

/// What one connection has said and asked.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) client: Arc<Client>,
    pub(super) settings: Arc<Settings>,
    pub(super) generation: u64,
    pub(super) protocol: Protocol,
    pub(super) authenticated: bool,
    pub(super) asked: Override,
    pub(super) readonly: bool,
    /// Whether what its commands look at counts as used.
    pub(super) touches: bool,
    pub(super) database: Database,
    pub(super) talk: Talk,
    pub(super) unit: Unit,
    pub(super) hearing: Hearing,
    pub(super) listening: Listening,
    /// Whether it may be pushed something at any time.
    pub(super) hears: bool,
    /// Whether it has published to other nodes.
    pub(super) speaks_afar: bool,
    /// Whether a request under way may publish: what is published behind it waits for that.
    pub(super) may_speak: bool,
    /// Close when everything before is written (QUIT, protocol errors).
    pub(super) closing: bool,
    /// The least W that a write of this connection was sent with; none was yet.
    pub(super) least_w: Option<u8>,
    /// Whether any of its writes was for a side ring.
    pub(super) wrote_aside: bool,
    pub(super) replies: Arc<Replies>,
    pub(super) batch: Batch,
    /// Places taken in `replies` and not drained yet.
    pub(super) pending: usize,
    /// How much those are.
    pub(super) window: Window,
    /// From so many bytes of replies on, a batch is broken off to write them.
    pub(super) write_at: usize,
    /// Whether the client has closed its half of the connection: it listens, and says no more.
    has_ended: bool,
    /// Of requests under way that ask several replicas.
    pub(super) order: Order,
    /// Whether the last request may wait for a key to change: nothing else is run before it is
    /// answered.
    pub(super) blocked: Option<Blocked>,
    pub(super) measured: Measured,
    /// What CLIENT PAUSE holds up, as of the batch's beginning.
    pub(super) held: Option<Held>,
    /// CLIENT TRACKING.
    pub(super) caching: Option<Box<Caching>>,
    /// Whether it is shown the commands of others.
    pub(super) monitors: bool,
    /// The last command's full name.
    pub(super) last: &'static str,
    /// The name that others were shown as the last.
    pub(super) shown: &'static str,
}

/// A request that may wait.
#[derive(Clone, Copy, Debug)]
pub(super) struct Blocked {
    /// When its time is over, unless that was told already.
    pub(super) until: Option<Instant>,
}

/// What a session waited for.
enum Event {
    /// The client fetches its replies.
    Writable,
    /// So many bytes came.
    Read(usize),
    /// What held it up may be over: a link that had too much to send, or a pause.
    Unjammed,
    /// Replies may be ready.
    Ready,
    /// The last request has waited long enough.
    TimeIsUp,
}

pub(super) async fn run(server: Arc<Server>, mut stream: TcpStream, peer: SocketAddr) {
    let metrics = server.node.metrics();
    metrics.total_connections_received.bump();
    if server.clients.len() >= server.settings().maxclients {
        metrics.rejected_connections.bump();
        let _ = stream.write_all(FULL).await;
        return;
    }
    let Ok(local) = stream.local_addr() else { return };
    let client = server.clients.enter(peer, local, stream.as_raw_fd(), crate::node::now());
    metrics.connected_clients.add(1);
    let _place = Place { server: &server, client: client.id };
    let mut session = Session::new(&server, client.clone());
    let outcome = unless_killed(&client, session.talk(&server, &mut stream)).await;
    session.stop_listening(&server);
    session.stop_watching(&server);
    session.stop_caching(&server);
    if session.blocked.is_some() {
        server.node.requests.unblock(&session.replies, Ending::Gone);
    }
    // A client that was killed while the log wrote: what it did goes to the replicas all the same.
    let _ = server.node.requests.conclude(&mut session.batch).await;
    if let Err(error) = outcome {
        debug!(client = client.id, %error, "connection broke");
    }
}

/// A client's place among those that are connected. It is free again however the connection ends, also
/// by a panic.
struct Place<'a> {
    server: &'a Server,
    client: u64,
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.server.node.metrics().connected_clients.sub(1);
        self.server.clients.leave(self.client);
    }
}

async fn sleep_until(moment: Option<Instant>) {
    if let Some(moment) = moment {
        tokio::time::sleep_until(moment).await;
    }
}

async fn idle_for(limit: Option<Duration>) {
    if let Some(limit) = limit {
        tokio::time::sleep(limit).await;
    }
}

/// Runs a connection until it ends, or until it is told to close at once. Wakes it when it is told
/// anything.
///
/// A `Notify` would be as good and would take a lock whenever the connection is looked at, which is
/// twice a request.
async fn unless_killed(
    client: &Client,
    talk: impl Future<Output = io::Result<()>>,
) -> io::Result<()> {
    let mut talk = pin!(talk);
    let mut listening: Option<Waker> = None;
    poll_fn(|context| {
        if !listening.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
            listening = Some(context.waker().clone());
            client.listen(context.waker().clone());
        }
        if client.told() == Some(Told::Close) {
            return Poll::Ready(Ok(()));
        }
        talk.as_mut().poll(context)
    })
    .await
}

/// Waits until the client is told something, in a task that listens.
async fn told(client: &Client) {
    poll_fn(|_| if client.told().is_some() { Poll::Ready(()) } else { Poll::Pending }).await;
}

/// Waits until the node stops; a node that is gone has stopped.
pub(super) async fn stopped(stop: &mut watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}

impl Session {
    fn new(server: &Server, client: Arc<Client>) -> Session {
        let settings = server.settings();
        client.replies.set_closes_if_lost(settings.uncertain_closes);
        Session {
            client: client.clone(),
            generation: server.generation.load(Ordering::Acquire),
            protocol: Protocol::Resp2,
            authenticated: settings.requirepass.is_none(),
            settings,
            asked: Override::default(),
            readonly: false,
            touches: true,
            database: Database::FIRST,
            talk: Talk::On,
            unit: Unit::default(),
            hearing: Hearing::default(),
            listening: Listening::default(),
            hears: false,
            may_speak: false,
            speaks_afar: false,
            closing: false,
            least_w: None,
            wrote_aside: false,
            replies: client.replies.clone(),
            blocked: None,
            batch: server.node.requests.batch_of(&client.replies),
            pending: 0,
            window: Window::default(),
            write_at: WRITE_EARLY,
            has_ended: false,
            order: Order::default(),
            measured: Measured::default(),
            held: None,
            caching: None,
            monitors: false,
            last: "NULL",
            shown: "",
        }
    }

    pub(super) fn limits(&self) -> Limits {
        if self.is_admitted() {
            Limits { bulk: self.settings.proto_max_bulk_len, ..Limits::default() }
        } else {
            Limits::unauthenticated()
        }
    }

    /// Whether the client may send any command.
    pub(super) fn is_admitted(&self) -> bool {
        self.authenticated || self.settings.requirepass.is_none()
    }

    async fn talk(&mut self, server: &Server, stream: &mut TcpStream) -> io::Result<()> {
        let (mut reader, mut writer) = stream.split();
        let mut input = BytesMut::with_capacity(READ_SIZE);
        let mut scanner = Scanner::new();
        let mut out = Reply::new(Protocol::Resp2);
        let replies = self.replies.clone();
        let client = self.client.clone();
        let mut pause = Pause::Drained;
        loop {
            if self.may_go_on(server, pause, input.len(), out.bytes.len()) {
                pause = self.run_batch(server, &mut input, &mut scanner, &mut out);
                server.node.requests.conclude(&mut self.batch).await.map_err(io::Error::other)?;
                server.node.channels.until_sent(&mut self.batch).await;
                if let Some(change) = self.listening.untold.take() {
                    server.node.channels.until_known(change).await;
                }
                self.write(server, &writer, &mut out)?;
                if pause == Pause::Drained && self.has_sent_too_much(input.len()) {
                    pause = Pause::Close;
                }
                if input.is_empty() && input.capacity() > KEEP_SIZE_MAX {
                    input = BytesMut::with_capacity(READ_SIZE);
                }
                continue;
            }
            let is_answered = self.pending == 0 && out.bytes.is_empty();
            if is_answered && (self.has_ended || pause == Pause::Close) {
                return writer.shutdown().await;
            }
            let reads = self.reads(pause);
            if reads {
                input.reserve(READ_SIZE.max(scanner.needed(input.len()).min(1 << 20)));
            }
            let jam = if let Pause::Jammed(size) = pause { size } else { 0 };
            let idle = self.idle_limit();
            let until = self.blocked.and_then(|blocked| blocked.until);
            let event = tokio::select! {
                biased;
                writable = writer.writable(), if !out.bytes.is_empty() => {
                    writable?;
                    Event::Writable
                }
                read = reader.read_buf(&mut input), if reads => Event::Read(read?),
                () = server.node.links.unjammed(jam), if jam > 0 => Event::Unjammed,
                () = server.pauses.over(), if pause == Pause::Held => Event::Unjammed,
                () = replies.ready(), if self.pending > 0 || self.hears => Event::Ready,
                () = sleep_until(until), if until.is_some() => Event::TimeIsUp,
                () = told(&client) => return self.finish(&mut writer, &mut out).await,
                () = idle_for(idle), if idle.is_some() => return Ok(()),
            };
            match event {
                Event::Unjammed => {}
                Event::Writable => {
                    self.write(server, &writer, &mut out)?;
                    if out.bytes.is_empty() {
                        replies.go_on();
                    }
                }
                Event::Read(0) => {
                    // It has said all it has to say, and may still listen. Who waits for a key waits no more.
                    self.has_ended = true;
                    if self.blocked.is_some() {
                        self.blocked = Some(Blocked { until: None });
                        server.node.requests.unblock(&replies, Ending::Gone);
                    }
                }
                Event::Read(count) => {
                    let metrics = server.node.metrics();
                    metrics.total_net_input_bytes.add(count as u64);
                    metrics.total_reads_processed.bump();
                    if pause == Pause::Drained {
                        pause = Pause::Fresh;
                    } else {
                        self.client.input.store(input.len() as u64, Ordering::Relaxed);
                    }
                    if pause == Pause::Blocked && self.has_sent_too_much(input.len()) {
                        return Ok(());
                    }
                }
                Event::Ready => {
                    let (was_gone, mark) =
                        (self.has_ended && self.blocked.is_some(), out.bytes.len());
                    self.drain(&mut out);
                    if was_gone && self.blocked.is_none() && is_nothing(&out.bytes[mark..]) {
                        // Who has left a wait gets nothing that it asked for behind that.
                        input.clear();
                        scanner = Scanner::new();
                    }
                    if self.replies.is_lost() {
                        return self.part(&mut writer, &out).await;
                    }
                    if self.hears && self.replies.is_over() {
                        warn!(
                            client = client.id,
                            "messages over the limit: client-output-buffer-limit"
                        );
                        return Err(io::Error::other("client-output-buffer-limit"));
                    }
                    self.write(server, &writer, &mut out)?;
                    if out.bytes.is_empty() {
                        replies.go_on();
                    }
                }
                Event::TimeIsUp => {
                    self.blocked = Some(Blocked { until: None });
                    server.node.requests.unblock(&replies, Ending::Timeout);
                }
            }
        }
    }

    /// Whether more of the input may be run, of which so many bytes wait, after `pause`.
    ///
    /// Many clients write a whole pipeline before they read the first reply, so whoever does not read is
    /// read on nevertheless. He is given as much memory for replies as he has sent requests that wait.
    fn may_go_on(&self, server: &Server, pause: Pause, input: usize, out: usize) -> bool {
        match pause {
            Pause::Fresh => true,
            Pause::Drained | Pause::Close => false,
            Pause::Write => out < WRITE_EARLY || input > out && self.is_admitted(),
            Pause::Full => self.window.has_room(),
            Pause::Jammed(size) => !server.node.links.is_jammed(size),
            Pause::Settle => self.pending == 0,
            Pause::Blocked => self.blocked.is_none(),
            Pause::Held => server.pauses.held().is_none(),
        }
    }

    /// Whether to read on after `pause`. What other nodes are waited for comes without the client's help:
    /// until then it is not read, and so slowed down.
    fn reads(&self, pause: Pause) -> bool {
        !self.has_ended
            && match pause {
                Pause::Fresh | Pause::Drained | Pause::Blocked => true,
                Pause::Write => self.is_admitted(),
                Pause::Jammed(_) | Pause::Full | Pause::Settle | Pause::Held | Pause::Close => {
                    false
                }
            }
    }

    /// Moves the replies whose turn has come to `out`.
    fn drain(&mut self, out: &mut Reply) {
        let (before, mark) = (self.pending, out.bytes.len());
        self.pending = self.replies.drain(&mut out.bytes);
        self.window.leave(before - self.pending, out.bytes.len() - mark);
        self.order.pass(before - self.pending, self.pending);
        if self.pending == 0 {
            self.blocked = None;
            self.may_speak = false;
        }
    }

    fn idle_limit(&self) -> Option<Duration> {
        let waits = self.blocked.is_some() || self.listening.is_any() || self.monitors;
        self.settings.timeout.filter(|_| !waits)
    }

    /// Writes what the socket takes at once; the rest stays in `out`.
    fn write(&self, server: &Server, writer: &WriteHalf<'_>, out: &mut Reply) -> io::Result<()> {
        self.log_slow(server);
        let limits = self.settings.client_output_buffer_limit;
        let hears = self.listening.is_any() || self.monitors;
        let limit = if hears { limits.pubsub } else { limits.normal }.hard;
        // What goes out in one write anyway is no reader's fault.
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
            match writer.try_write(&out.bytes) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => {
                    metrics.total_net_output_bytes.add(count as u64);
                    metrics.total_writes_processed.bump();
                    out.bytes.advance(count);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        self.client.unread.store(out.bytes.len() as u64, Ordering::Relaxed);
        if out.bytes.is_empty() && out.bytes.capacity() > 4 * WRITE_EARLY {
            out.bytes = BytesMut::new();
        }
        Ok(())
    }

    /// The node stops: what has begun is answered, if that does not take long.
    async fn finish(&mut self, writer: &mut WriteHalf<'_>, out: &mut Reply) -> io::Result<()> {
        let _ = timeout(FINISH_MAX, async {
            // What waits for a key is not waited for.
            while self.pending > usize::from(self.blocked.is_some()) && !self.replies.is_lost() {
                self.replies.ready().await;
                self.drain(out);
            }
        })
        .await;
        self.part(writer, out).await
    }

    /// The connection ends behind the replies that are there.
    async fn part(&self, writer: &mut WriteHalf<'_>, out: &Reply) -> io::Result<()> {
        match timeout(FINISH_MAX, writer.write_all(&out.bytes)).await {
            Ok(written) => written?,
            // It does not read.
            Err(_) => return Ok(()),
        }
        writer.shutdown().await
    }
}
