//! Dedicated gossip connections, served by their own thread.
//!
//! ```text
//!  main runtime            gossip thread (single, with its own runtime)
//!    accept, handshake ─────► read until closed ─────► inbox: gossip received
//!                             connect to each peer ──► inbox: connection refused
//!    send ──► socket          wait for close, reconnect
//! ```
//!
//! A heartbeat is useful only if it arrives on time. On the data link it would queue behind
//! megabytes of changes (head-of-line blocking), and on the main runtime behind other tasks. So
//! each node opens its own connection to every peer and only writes to it; the acceptor only reads.
//! Received gossip and the ticks of the membership state machine ([`GossipLinks::runtime`]) run on
//! this thread.
//!
//! Invariants:
//!
//! - Gossip messages never queue. While the socket has not taken one, later ones are dropped, since
//!   the next supersedes them. The socket buffers are small for the same reason.
//! - A connection whose data is not acknowledged is closed and reopened, because TCP's
//!   retransmission backoff would wait ever longer.
//! - While a peer's [`LinkSlot`] has a data link, gossip from any other process with its id is
//!   rejected. A duplicate would take the member's place in gossip, and the member would be
//!   declared dead.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use tokio::io::AsyncReadExt;

use kvorum_base::id::NodeId;
use kvorum_base::limits::GOSSIP_SIZE_MAX;
use kvorum_net::stream::{Stream, StreamWriter};
use kvorum_runtime::debug;
use kvorum_runtime::lock::{Mutex, RwLock};
use kvorum_runtime::task::{Task, TaskThread};
use kvorum_runtime::time::{sleep, timeout};

use super::address_book::AddressBook;
use super::counters::LinkCounter;
use super::frame::{self, MessageBatch};
use super::gossip_delta::DeltaBase;
use super::handshake;
use super::handshake_error::{HandshakeError, RejectReason};
use super::identity::{HandshakeIdentity, LinkChannel, RemoteIdentity};
use super::inbox::PeerHandler;
use super::link_slot::LinkSlot;
use super::local_identity::LocalIdentity;
use super::message::Message;
use super::negotiation;
use super::options::Options;
use super::socket::PeerSocket;
use super::state::DownReason;

/// Socket buffer size in each direction, in bytes: a few messages, not minutes of them.
const SOCKET_BUFFER_SIZE: usize = 8 << 10;

/// Maximum frame size: one gossip message and its kind byte.
const FRAME_SIZE_MAX: usize = GOSSIP_SIZE_MAX + 1;

/// A connection that is idle for this long is closed. The peer reconnects when it has something to
/// send.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// The outcome of sending a gossip message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum GossipSendResult {
    /// The kernel accepted it.
    Queued,
    /// Dropped because the socket is full.
    Dropped,
    /// Dropped because there is no connection.
    NoLink,
}

/// Gossip statistics for one peer.
#[derive(Debug, Default)]
pub(crate) struct GossipCounters {
    /// Messages that the kernel accepted.
    pub sent: LinkCounter,
    /// Messages dropped because the socket was full or there was no connection.
    pub dropped: LinkCounter,
    /// Messages received.
    pub received: LinkCounter,
    /// Connection attempts that were refused.
    pub refused: LinkCounter,
}

/// The gossip connections of one node. Dropping it closes them.
pub struct GossipLinks {
    shared: Arc<GossipShared>,
    thread: TaskThread,
}

#[derive(Debug)]
struct GossipPeer {
    node: NodeId,
    counters: Arc<GossipCounters>,
    outgoing: Mutex<Option<OutgoingGossip>>,
    /// The tasks that connect to the peer and that read its incoming connection.
    connect_task: Mutex<Option<Task<()>>>,
    read_task: Mutex<Option<Task<()>>>,
}

/// This node's outgoing gossip connection to a peer.
#[derive(Debug)]
struct OutgoingGossip {
    writer: StreamWriter,
    /// The newest protocol format that both ends support.
    format: u16,
    /// What the socket has not taken of the last message.
    unsent: BytesMut,
    base: DeltaBase,
}

/// State shared with the gossip thread.
struct GossipShared {
    peers: RwLock<BTreeMap<NodeId, Arc<GossipPeer>>>,
    options: Options,
    identity: Arc<LocalIdentity>,
    addresses: Arc<AddressBook>,
    inbox: Arc<dyn PeerHandler>,
}

impl GossipLinks {
    /// Starts the gossip thread, which connects to every other member in `options`.
    ///
    /// # Errors
    /// The thread or its runtime could not be created. Nothing was started.
    pub fn start(
        options: &Options,
        identity: Arc<LocalIdentity>,
        addresses: Arc<AddressBook>,
        inbox: Arc<dyn PeerHandler>,
    ) -> io::Result<GossipLinks> {
        let (peers, options_here) = (RwLock::default(), options.clone());
        let shared =
            Arc::new(GossipShared { peers, options: options_here, identity, addresses, inbox });
        let links = GossipLinks { shared, thread: TaskThread::start("gossip")? };
        links.set_members(&options.members);
        Ok(links)
    }

    /// Sets the member list. Other nodes are no longer contacted or accepted.
    pub(super) fn set_members(&self, members: &BTreeMap<NodeId, String>) {
        let mut peers = self.shared.peers.write();
        peers.retain(|node, peer| {
            let stays = members.contains_key(node);
            if !stays {
                peer.disconnect();
            }
            stays
        });
        for &node in members.keys().filter(|node| **node != self.shared.identity.node()) {
            peers.entry(node).or_insert_with(|| {
                let peer = Arc::new(GossipPeer::new(node));
                let connect_task = connect_loop(Arc::clone(&self.shared), Arc::clone(&peer));
                *peer.connect_task.lock() = Some(self.thread.spawn(connect_task));
                peer
            });
        }
    }

    fn peer(&self, node: NodeId) -> Option<Arc<GossipPeer>> {
        self.shared.peers.read().get(&node).cloned()
    }

    /// Sends one gossip message of at most [`GOSSIP_SIZE_MAX`] bytes, or drops it. Never blocks;
    /// may be called from any thread.
    pub fn send(&self, to: NodeId, body: &[u8]) -> GossipSendResult {
        self.send_with(to, body, false)
    }

    /// The same, as a delta if that is shorter and the peer `reads_deltas`.
    pub fn send_with(&self, to: NodeId, body: &[u8], reads_deltas: bool) -> GossipSendResult {
        assert!(body.len() <= GOSSIP_SIZE_MAX, "a gossip message fits the size limit");
        self.peer(to).map_or(GossipSendResult::NoLink, |peer| peer.send(body, reads_deltas))
    }

    /// The newest protocol format that this node and `node` both support; 0 without a connection.
    pub fn format(&self, node: NodeId) -> u16 {
        let format = |peer: Arc<GossipPeer>| Some(peer.outgoing.lock().as_ref()?.format);
        self.peer(node).and_then(format).unwrap_or(0)
    }

    /// The gossip thread's runtime, for tasks that must not wait behind others.
    pub fn runtime(&self) -> &TaskThread {
        &self.thread
    }

    /// Gossip statistics for `node`; `None` for non-members and this node itself.
    #[cfg(test)]
    pub(crate) fn counters(&self, node: NodeId) -> Option<Arc<GossipCounters>> {
        Some(Arc::clone(&self.peer(node)?.counters))
    }

    /// Whether this node's outgoing connection to `node` is up.
    #[cfg(test)]
    pub fn is_up(&self, node: NodeId) -> bool {
        self.peer(node).is_some_and(|peer| peer.outgoing.lock().is_some())
    }

    /// Takes over an authenticated incoming gossip connection from `remote`, the peer of `slot`.
    pub(super) fn accept(&self, slot: Arc<LinkSlot>, remote: RemoteIdentity, socket: PeerSocket) {
        let peers = self.shared.peers.read();
        let Some(peer) = peers.get(&remote.node) else { return };
        let reading = read_all(Arc::clone(&self.shared), Arc::clone(peer), slot, remote, socket);
        // A peer has one connection: it reconnects only after losing the previous one.
        if let Some(old) = peer.read_task.lock().replace(self.thread.spawn(reading)) {
            old.abort();
        }
    }

    /// Closes all connections and ends the thread. A second call does nothing.
    pub(super) async fn shutdown(&self) {
        self.thread.shutdown().await;
    }
}

impl GossipPeer {
    fn new(node: NodeId) -> GossipPeer {
        GossipPeer {
            node,
            counters: Arc::default(),
            outgoing: Mutex::new(None),
            connect_task: Mutex::new(None),
            read_task: Mutex::new(None),
        }
    }

    /// Stops sending to and receiving from this peer.
    fn disconnect(&self) {
        for task in [&self.connect_task, &self.read_task] {
            if let Some(task) = task.lock().take() {
                task.abort();
            }
        }
        *self.outgoing.lock() = None;
    }

    fn send(&self, body: &[u8], reads_deltas: bool) -> GossipSendResult {
        let mut sending = self.outgoing.lock();
        let sent = match sending.as_mut().map(|sending| sending.send(body, reads_deltas)) {
            None => GossipSendResult::NoLink,
            Some(Ok(sent)) => sent,
            Some(Err(_)) => {
                // The connect task sees the same error and reconnects.
                *sending = None;
                GossipSendResult::NoLink
            }
        };
        drop(sending);
        let count = if sent == GossipSendResult::Queued {
            &self.counters.sent
        } else {
            &self.counters.dropped
        };
        count.add(1);
        sent
    }
}

impl OutgoingGossip {
    fn send(&mut self, body: &[u8], reads_deltas: bool) -> io::Result<GossipSendResult> {
        self.write()?;
        if !self.unsent.is_empty() {
            return Ok(GossipSendResult::Dropped);
        }
        let mut frame_bytes = BytesMut::new();
        match self.base.delta_to(body).filter(|_| reads_deltas) {
            Some(delta) => Message::GossipDelta { delta: &delta }.encode(&mut frame_bytes),
            None => Message::Gossip { body }.encode(&mut frame_bytes),
        }
        self.base.record(body);
        let header = frame::envelope_header(&frame_bytes);
        self.unsent.extend_from_slice(&header);
        self.unsent.extend_from_slice(&frame_bytes);
        self.write().map(|()| GossipSendResult::Queued)
    }

    fn write(&mut self) -> io::Result<()> {
        while !self.unsent.is_empty() {
            match self.writer.try_write(&self.unsent) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(count) => self.unsent.advance(count),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

async fn connect_loop(shared: Arc<GossipShared>, peer: Arc<GossipPeer>) {
    let (reconnect_min, reconnect_max) =
        (shared.options.reconnect_min, shared.options.reconnect_max);
    let mut wait = reconnect_min;
    loop {
        let mut password_changes = shared.options.keyring.changes();
        match connect(&shared, &peer).await {
            Ok((PeerSocket { stream: Stream { mut reader, writer }, binding }, format)) => {
                let (unsent, base) = Default::default();
                *peer.outgoing.lock() = Some(OutgoingGossip { writer, format, unsent, base });
                tokio::select! {
                    biased;
                    // It is closed or broken, or the peer has sent what it never should.
                    _ = reader.read_u8() => {}
                    () = shared.options.encryption.supervise(binding) => {}
                    // Only a new handshake lets both ends prove the new password.
                    _ = password_changes.changed() => {}
                }
                *peer.outgoing.lock() = None;
                // Reconnect at once: a refused connection shows immediately that the process is
                // gone.
                wait = reconnect_min;
                continue;
            }
            Err(DownReason::ConnectionRefused) => {
                peer.counters.refused.add(1);
                shared.inbox.on_connection_refused(peer.node);
            }
            Err(reason) => {
                debug!(peer = %peer.node, %reason, "gossip connection failed");
                if reason == rejected(RejectReason::UnknownNode) {
                    shared.inbox.on_not_member(peer.node);
                }
            }
        }
        sleep(wait.mul_f64(0.5 + fastrand::f64() / 2.0)).await;
        wait = (wait * 2).min(reconnect_max);
    }
}

/// Connects to `peer` at any of its addresses. Returns the socket and the negotiated format.
async fn connect(
    shared: &GossipShared,
    peer: &GossipPeer,
) -> Result<(PeerSocket, u16), DownReason> {
    let is_refused = |why: &DownReason| *why == DownReason::ConnectionRefused;
    let mut failed = None;
    for (nth, at) in shared.addresses.candidates(peer.node).into_iter().enumerate() {
        if !shared.addresses.is_candidate(peer.node, &at) {
            continue;
        }
        let attempt = |me| connect_at(shared, me, peer, &at, nth == 0);
        let wrong_secret = rejected(RejectReason::WrongSecret);
        match shared.identity.connect_with_each_key(peer.node, wrong_secret, attempt).await {
            Ok(connected) => return Ok(connected),
            // The process is gone only if every address refuses the connection.
            Err(why) if failed.as_ref().is_none_or(is_refused) => failed = Some(why),
            Err(_) => {}
        }
    }
    Err(failed.unwrap_or(DownReason::Untried))
}

fn rejected(reason: RejectReason) -> DownReason {
    DownReason::Handshake(HandshakeError::RejectedByPeer(reason))
}

/// Connects to one address; `is_primary` means that it is the peer's primary address.
async fn connect_at(
    shared: &GossipShared,
    me: HandshakeIdentity,
    peer: &GossipPeer,
    at: &str,
    is_primary: bool,
) -> Result<(PeerSocket, u16), DownReason> {
    let mut socket = negotiation::connect(&shared.identity, peer.node, at, &shared.options).await?;
    configure_socket(&socket.stream, shared.options.gossip_ack_timeout)
        .map_err(|error| DownReason::Broken(error.kind()))?;
    let nonce = shared.identity.nonce();
    let ours = shared.inbox.gossip_hello(peer.node, (!is_primary).then_some(at));
    let connected =
        handshake::initiate(&mut socket, &me, peer.node, LinkChannel::Gossip, nonce, &ours);
    let connected = timeout(shared.options.proof_timeout(), connected).await;
    let (remote, theirs) =
        connected.unwrap_or(Err(HandshakeError::Timeout)).map_err(DownReason::Handshake)?;
    let moved = shared.addresses.record_found(peer.node, at, remote.run_id);
    let introduction = shared.inbox.on_gossip_hello(&remote, None, &theirs);
    introduction.hints.into_iter().for_each(|hint| shared.addresses.add_hint(hint));
    if moved {
        shared.inbox.on_peer_moved(peer.node, at);
    }
    match introduction.is_not_member {
        true => Err(rejected(RejectReason::UnknownNode)),
        false => Ok((socket, remote.format)),
    }
}

/// Sets small buffers, and a timeout for unacknowledged data.
fn configure_socket(stream: &Stream, ack_timeout: Duration) -> io::Result<()> {
    stream.set_tcp_options(|socket| {
        socket.set_send_buffer_size(SOCKET_BUFFER_SIZE)?;
        socket.set_recv_buffer_size(SOCKET_BUFFER_SIZE)?;
        #[cfg(target_os = "linux")]
        socket.set_tcp_user_timeout(Some(ack_timeout))?;
        #[cfg(not(target_os = "linux"))]
        let _ = ack_timeout;
        Ok(())
    })
}

/// Reads the incoming connection of `remote`, whose data link has `slot`.
async fn read_all(
    shared: Arc<GossipShared>,
    peer: Arc<GossipPeer>,
    slot: Arc<LinkSlot>,
    remote: RemoteIdentity,
    PeerSocket { stream, binding }: PeerSocket,
) {
    // After a failure the peer reconnects.
    let Ok(mut stream) = stream.move_to_current_runtime() else { return };
    if configure_socket(&stream, shared.options.gossip_ack_timeout).is_err() {
        return;
    }
    let mut buffer = BytesMut::with_capacity(SOCKET_BUFFER_SIZE);
    let mut base = DeltaBase::default();
    let reading = async {
        while let Ok(Ok(count)) = timeout(IDLE_MAX, stream.reader.read_buf(&mut buffer)).await {
            // Another process may have established the data link after this connection.
            if count == 0 || slot.check_duplicate(&remote).is_err() {
                break;
            }
            if deliver(&shared, &peer, &mut buffer, &mut base).is_none() {
                break;
            }
        }
    };
    tokio::select! {
        biased;
        () = shared.options.encryption.supervise(binding) => {}
        () = reading => {}
    }
}

/// Delivers the complete gossip messages. Returns `None` on a protocol error.
fn deliver(
    shared: &GossipShared,
    peer: &GossipPeer,
    buffer: &mut BytesMut,
    base: &mut DeltaBase,
) -> Option<()> {
    let found = frame::scan(buffer, FRAME_SIZE_MAX).ok()?;
    if buffer.len() - found.complete + found.missing > 2 * FRAME_SIZE_MAX {
        return None;
    }
    let mut batch = MessageBatch::from_envelopes(&buffer[..found.complete], 0, FRAME_SIZE_MAX);
    for message in batch.by_ref() {
        let body = match message {
            Message::Gossip { body } => {
                base.record(body);
                body
            }
            Message::GossipDelta { delta } => base.apply(delta)?,
            _ => return None,
        };
        peer.counters.received.add(1);
        shared.inbox.on_gossip(peer.node, body);
    }
    if batch.error.is_some() {
        return None;
    }
    buffer.advance(found.complete);
    Some(())
}
