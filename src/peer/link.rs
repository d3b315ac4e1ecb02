//! The link manager: one TCP connection per pair of nodes, opened by the node with the lower id.
//!
//! ```text
//!  connect task (per higher peer)     accept task
//!    connect, handshake                 one task per connection: handshake
//!    take the slot, read until down     take the slot, read until down
//!    back off, repeat
//! ```
//!
//! The task that ran the handshake reads the link; a second task writes it. Messages are
//! interpreted not here but by the [`PeerHandler`].

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use kvorum_base::id::{Boot, NodeId};
use kvorum_net::listener::{Accepted, Listener};
use kvorum_net::stream::{Stream, StreamWriter};
use kvorum_runtime::lock::{Mutex, RwLock};
use kvorum_runtime::task::{TaskSet, catch_panic};
use kvorum_runtime::time::{Instant, sleep, timeout};
use kvorum_runtime::{debug, info, warn};

use super::address_book::{AddressBook, AddressHint};
use super::counters::{LinkCounter, PeerCounters};
use super::gossip_link::GossipLinks;
use super::handshake::{self, AuthenticatedPeer};
use super::handshake_error::{HandshakeError, RejectReason};
use super::identity::{HandshakeIdentity, LinkChannel, RemoteIdentity};
use super::inbox::PeerHandler;
use super::link_slot::{ActiveLink, LinkSlot, SlotGuard};
use super::local_identity::LocalIdentity;
use super::negotiation;
use super::options::Options;
use super::outbox::Outbox;
use super::protection::Protection;
use super::reader::LinkReadHalf;
use super::socket::PeerSocket;
use super::state::{DownReason, LinkState};
use super::writer;

/// How long a closing link may take to flush its queue.
const CLOSE_FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// How long [`PeerLinks::shutdown`] waits for all tasks.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Pause after a failed accept (usually too many open files).
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Minimum interval between warnings about rejected nodes.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// All peer links of one node. Clones share the same links.
#[derive(Clone)]
pub struct PeerLinks {
    shared: Arc<LinksShared>,
}

struct LinksShared {
    options: Options,
    identity: Arc<LocalIdentity>,
    gossip: GossipLinks,
    addresses: Arc<AddressBook>,
    inbox: Arc<dyn PeerHandler>,
    slots: RwLock<BTreeMap<NodeId, Arc<LinkSlot>>>,
    handshake_permits: Arc<Semaphore>,
    rejected_connections: LinkCounter,
    /// When a rejected node was last logged.
    rejection_logged_at: Mutex<Option<Instant>>,
    stop: watch::Sender<bool>,
    tasks: Mutex<TaskSet>,
}

impl PeerLinks {
    /// Starts accepting on `listeners` and connecting to every member with a higher id. Call it on
    /// the runtime. The links live until [`PeerLinks::shutdown`].
    ///
    /// # Errors
    /// No randomness or no thread is available. Nothing was started.
    pub fn start(
        options: Options,
        inbox: Arc<dyn PeerHandler>,
        listeners: impl IntoIterator<Item = Listener>,
    ) -> io::Result<PeerLinks> {
        let identity = Arc::new(LocalIdentity::new(&options)?);
        let (addresses, members) = (Arc::<AddressBook>::default(), options.members.clone());
        addresses.set_configured(&members);
        let (gossip_identity, gossip_inbox) = (Arc::clone(&identity), Arc::clone(&inbox));
        let gossip =
            GossipLinks::start(&options, gossip_identity, Arc::clone(&addresses), gossip_inbox)?;
        let shared = Arc::new(LinksShared {
            identity,
            gossip,
            addresses,
            inbox,
            slots: RwLock::default(),
            handshake_permits: Arc::new(Semaphore::new(options.pending_handshakes_max)),
            rejected_connections: LinkCounter::default(),
            rejection_logged_at: Mutex::default(),
            stop: watch::Sender::new(false),
            tasks: Mutex::default(),
            options,
        });
        for listener in listeners {
            shared.tasks.lock().spawn(accept_loop(Arc::clone(&shared), listener));
        }
        let links = PeerLinks { shared };
        links.create_slots(&members);
        Ok(links)
    }

    /// Sets the members' addresses, and starts connecting to or accepting the new ones. Call it on
    /// the runtime.
    pub fn add_members(&self, members: &BTreeMap<NodeId, String>) {
        self.shared.addresses.set_configured(members);
        self.create_slots(members);
        self.shared.gossip.set_members(members);
    }

    fn create_slots(&self, members: &BTreeMap<NodeId, String>) {
        let shared = &self.shared;
        let mut slots = shared.slots.write();
        for &node in members.keys().filter(|node| **node != shared.options.node) {
            if slots.contains_key(&node) {
                continue;
            }
            let slot = Arc::new(LinkSlot::new(node));
            slots.insert(node, Arc::clone(&slot));
            let mut tasks = shared.tasks.lock();
            if node > shared.options.node && !*shared.stop.borrow() {
                tasks.spawn(connect_loop(Arc::clone(shared), slot));
            }
        }
    }

    /// Closes the links to all nodes but `members`, and waits until the handler has been notified.
    /// They are non-members from then on.
    pub async fn retain_members(&self, members: &BTreeMap<NodeId, String>) {
        let mut removed = Vec::new();
        self.shared.slots.write().retain(|node, slot| {
            let stays = members.contains_key(node);
            if !stays {
                removed.push(Arc::clone(slot));
            }
            stays
        });
        for slot in &removed {
            slot.stop();
            self.shared.addresses.remove(slot.node);
        }
        for slot in removed {
            slot.wait_until_empty().await;
        }
    }

    fn slot(&self, node: NodeId) -> Option<Arc<LinkSlot>> {
        self.shared.slot(node)
    }

    /// The outbox of the link to `node`, while there is one.
    pub fn outbox(&self, node: NodeId) -> Option<Arc<Outbox>> {
        self.slot(node)?.outbox()
    }

    /// Whether there is a link to `node`.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.slot(node).is_some_and(|slot| slot.is_up())
    }

    /// The state of the link to `node`; `None` for non-members and this node itself.
    pub fn state(&self, node: NodeId) -> Option<LinkState> {
        Some(self.slot(node)?.state())
    }

    /// What protects the link to `node`, while there is one.
    pub fn protection(&self, node: NodeId) -> Option<Protection> {
        self.slot(node)?.protection()
    }

    /// Link statistics for `node`; `None` for non-members and this node itself.
    pub fn counters(&self, node: NodeId) -> Option<Arc<PeerCounters>> {
        Some(Arc::clone(&self.slot(node)?.counters))
    }

    /// All peers, linked or not, in the order of their ids.
    pub fn peers(&self) -> impl Iterator<Item = NodeId> + use<> {
        self.shared.slots.read().keys().copied().collect::<Vec<_>>().into_iter()
    }

    /// Adds an address to try if a peer is not at its configured one.
    pub fn add_address_hint(&self, hint: AddressHint) {
        self.shared.addresses.add_hint(hint);
    }

    /// The dedicated gossip connections.
    pub fn gossip(&self) -> &GossipLinks {
        &self.shared.gossip
    }

    /// Number of incoming connections rejected before the handshake completed.
    #[cfg(test)]
    pub fn rejected_connections(&self) -> u64 {
        self.shared.rejected_connections.read()
    }

    /// Sets this node's new incarnation, which later handshakes announce.
    pub fn set_boot(&self, boot: Boot) {
        self.shared.identity.set_boot(boot);
    }

    /// Flushes and closes all links, and waits up to two seconds for their tasks. A second call
    /// does nothing.
    pub async fn shutdown(&self) {
        self.shared.stop.send_replace(true);
        self.shared.slots.read().values().for_each(|slot| slot.stop());
        let mut tasks = std::mem::take(&mut *self.shared.tasks.lock());
        let _ = timeout(SHUTDOWN_TIMEOUT, tasks.wait_for_at_most(0)).await;
        tasks.shutdown().await;
        self.shared.gossip.shutdown().await;
    }
}

impl LinksShared {
    fn slot(&self, node: NodeId) -> Option<Arc<LinkSlot>> {
        self.slots.read().get(&node).cloned()
    }

    async fn stopped(&self) {
        // The sender lives as long as `self`.
        let _ = self.stop.subscribe().wait_for(|stop| *stop).await;
    }

    fn new_outbox(&self) -> Arc<Outbox> {
        let Options { outbox_bytes_max, frame_size_max, .. } = self.options;
        Arc::new(Outbox::new(outbox_bytes_max, frame_size_max))
    }

    fn activate_link(
        &self,
        slot: &Arc<LinkSlot>,
        guard: SlotGuard,
        remote: &RemoteIdentity,
        payload: &[u8],
    ) -> Result<ActiveLink, HandshakeError> {
        let (outbox, inbox) = (self.new_outbox(), Arc::clone(&self.inbox));
        slot.activate(guard, remote, payload, outbox, inbox)
    }

    /// Reads and writes a link until it is down. Returns whether anything was received.
    async fn run(&self, link: ActiveLink, socket: PeerSocket) -> bool {
        let (slot, binding) = (link.slot(), socket.binding);
        info!(peer = %slot.node, encryption = %binding.protection.name(), "link up");
        let bytes_before = slot.counters.bytes_in.read();
        let Stream { reader: mut reading, writer: writing } = socket.stream;
        // Sets, because they abort their tasks however this one ends.
        let (mut writer, mut supervisor) = (TaskSet::default(), TaskSet::default());
        // A task of its own, so that the reader does not poll it at every wake-up.
        let (encryption, outbox) = (Arc::clone(&self.options.encryption), Arc::clone(&link.outbox));
        supervisor.spawn(async move {
            encryption.supervise(binding).await;
            outbox.close(DownReason::ClosedLocally);
        });
        writer.spawn(write(writing, Arc::clone(slot), Arc::clone(&link.outbox)));
        let reader = LinkReadHalf {
            peer: slot.node,
            inbox: link.inbox(),
            outbox: &link.outbox,
            counters: &slot.counters,
            frame_size_max: self.options.frame_size_max,
            ping_interval: self.options.ping_interval,
            idle_timeout: self.options.idle_timeout,
        };
        let reason = reader.read_all(&mut reading).await;
        if reason == DownReason::ClosedLocally {
            let _ = timeout(CLOSE_FLUSH_TIMEOUT, writer.wait_for_at_most(0)).await;
        }
        info!(peer = %slot.node, %reason, "link down");
        link.outbox.close(reason);
        slot.counters.bytes_in.read() > bytes_before
    }
}

/// How long a link is still read after a write has failed.
const READ_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

async fn write(mut socket: StreamWriter, slot: Arc<LinkSlot>, outbox: Arc<Outbox>) {
    let written = writer::write_all(&mut socket, &outbox, &slot.counters).await;
    if let Err(error) = written {
        // A peer that has died may have sent messages for which its clients have replies. The
        // reader delivers those, and then closes the link itself.
        let _ = timeout(READ_DRAIN_TIMEOUT, outbox.wait_for_close()).await;
        outbox.close(DownReason::Broken(error.kind()));
    }
}

/// Nodes never start at the same instant, so a refused connection is not logged this early.
const START_GRACE: Duration = Duration::from_secs(5);

async fn connect_loop(shared: Arc<LinksShared>, slot: Arc<LinkSlot>) {
    let Options { reconnect_min, reconnect_max, .. } = shared.options;
    let (started, mut wait, mut is_unlogged) = (Instant::now(), reconnect_min, false);
    loop {
        let attempt = tokio::select! {
            biased;
            () = shared.stopped() => return,
            attempt = connect(&shared, &slot) => attempt,
        };
        match attempt {
            Ok((link, socket)) => {
                // The handler runs forwarded requests. A bug in one must not end the link for good.
                if catch_panic(shared.run(link, socket)).await == Some(true) {
                    wait = reconnect_min;
                }
            }
            Err(reason) => {
                is_unlogged |= slot.record_failed_attempt(&reason);
                let may_be_starting =
                    reason == DownReason::ConnectionRefused && started.elapsed() < START_GRACE;
                if !may_be_starting && std::mem::take(&mut is_unlogged) {
                    warn!(peer = %slot.node, at = shared.addresses.primary(slot.node), %reason, "cannot connect to peer");
                }
                shared.inbox.on_unreachable(slot.node, &reason);
            }
        }
        tokio::select! {
            biased;
            () = shared.stopped() => return,
            () = sleep(wait.mul_f64(0.5 + fastrand::f64() / 2.0)) => (),
        }
        wait = (wait * 2).min(reconnect_max);
        if slot.is_stopped() {
            return;
        }
    }
}

/// Tries each of a peer's candidate addresses.
async fn connect(
    shared: &LinksShared,
    slot: &Arc<LinkSlot>,
) -> Result<(ActiveLink, PeerSocket), DownReason> {
    if shared.inbox.has_stepped_down() {
        return Err(DownReason::DiskStalled);
    }
    let is_refused = |why: &DownReason| *why == DownReason::ConnectionRefused;
    let mut failed = None;
    for at in shared.addresses.candidates(slot.node) {
        if !shared.addresses.is_candidate(slot.node, &at) {
            continue;
        }
        let wrong_secret =
            DownReason::Handshake(HandshakeError::RejectedByPeer(RejectReason::WrongSecret));
        let attempt = |me| connect_at(shared, me, slot, &at);
        match shared.identity.connect_with_each_key(slot.node, wrong_secret, attempt).await {
            Ok(linked) => return Ok(linked),
            // The process is gone only if every address refuses the connection.
            Err(why) if failed.as_ref().is_none_or(is_refused) => failed = Some(why),
            Err(_) => {}
        }
    }
    Err(failed.unwrap_or(DownReason::Untried))
}

async fn connect_at(
    shared: &LinksShared,
    me: HandshakeIdentity,
    slot: &Arc<LinkSlot>,
    at: &str,
) -> Result<(ActiveLink, PeerSocket), DownReason> {
    let limit = shared.options.proof_timeout();
    let mut socket = negotiation::connect(&shared.identity, slot.node, at, &shared.options).await?;
    let outcome = timeout(limit, initiate_handshake(shared, me, slot, at, &mut socket)).await;
    let link = outcome.unwrap_or(Err(HandshakeError::Timeout)).map_err(DownReason::Handshake)?;
    Ok((link, socket))
}

/// The initiator's handshake.
async fn initiate_handshake(
    shared: &LinksShared,
    me: HandshakeIdentity,
    slot: &Arc<LinkSlot>,
    at: &str,
    socket: &mut PeerSocket,
) -> Result<ActiveLink, HandshakeError> {
    let nonce = shared.identity.nonce();
    let ours = shared.inbox.handshake_payload(slot.node);
    let outcome =
        handshake::initiate(socket, &me, slot.node, LinkChannel::Data, nonce, &ours).await;
    // Later rejections are silent: the acceptor's link is up, and would read one as a frame.
    if let Err(error) = &outcome {
        let _ = timeout(CLOSE_FLUSH_TIMEOUT, handshake::send_rejection(socket, error)).await;
    }
    let (remote, theirs) = outcome?;
    if shared.addresses.record_found(slot.node, at, remote.run_id) {
        shared.inbox.on_peer_moved(slot.node, at);
    }
    let guard = slot.admit(&remote).await?;
    shared.activate_link(slot, guard, &remote, &theirs)
}

async fn accept_loop(shared: Arc<LinksShared>, listener: Listener) {
    loop {
        let accepted = tokio::select! {
            biased;
            () = shared.stopped() => return,
            accepted = listener.accept() => accepted,
        };
        let Ok(Accepted { stream, remote: from, .. }) = accepted else {
            sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        let Ok(permit) = Arc::clone(&shared.handshake_permits).try_acquire_owned() else {
            shared.rejected_connections.add(1);
            debug!(%from, "too many pending handshakes; connection dropped");
            continue;
        };
        let mut tasks = shared.tasks.lock();
        // Checked under the lock with which shutdown takes the tasks, so that none is left behind.
        if *shared.stop.borrow() {
            return;
        }
        tasks.spawn(accept(Arc::clone(&shared), PeerSocket::new(stream), from, permit));
    }
}

async fn accept(
    shared: Arc<LinksShared>,
    mut socket: PeerSocket,
    from: SocketAddr,
    permit: OwnedSemaphorePermit,
) {
    let mut claimed_node = None;
    let answered = async {
        // This waits for the first byte, and leaves it unread.
        if let Err(why) =
            timeout(shared.options.handshake_timeout, socket.stream.starts_with_tls()).await?
        {
            return Ok(Err(why.into()));
        }
        let handshake = accept_handshake(&shared, &mut socket, from, &mut claimed_node);
        timeout(shared.options.proof_timeout(), handshake).await
    };
    let outcome = tokio::select! {
        biased;
        () = shared.stopped() => return,
        outcome = answered => outcome,
    };
    match outcome.unwrap_or(Err(HandshakeError::Timeout)) {
        Ok(AcceptedLink::Data(link)) => {
            drop(permit);
            shared.run(link, socket).await;
        }
        Ok(AcceptedLink::Gossip(slot, remote)) => shared.gossip.accept(slot, remote, socket),
        Err(error) => {
            shared.rejected_connections.add(1);
            // This node opens no data link to a lower id, so it would otherwise know no reason.
            let initiator = claimed_node.filter(|node| *node < shared.options.node);
            if error == HandshakeError::WrongSecret
                && let Some(slot) = initiator.and_then(|node| shared.slot(node))
            {
                slot.record_failed_attempt(&DownReason::Handshake(error.clone()));
            }
            if error.suggests_misconfiguration() && shared.should_log_rejection() {
                let who = claimed_node
                    .map_or_else(|| "a node".to_owned(), |node: NodeId| node.to_string());
                warn!(%from, %error, "connection from {who} was rejected");
            } else {
                debug!(%from, %error, "incoming peer connection rejected");
            }
            let _ =
                timeout(CLOSE_FLUSH_TIMEOUT, handshake::send_rejection(&mut socket, &error)).await;
        }
    }
}

impl LinksShared {
    /// Rate-limits rejection warnings, so that unauthenticated connections cannot flood the log.
    fn should_log_rejection(&self) -> bool {
        let mut logged_at = self.rejection_logged_at.lock();
        let may = logged_at.is_none_or(|logged_at| logged_at.elapsed() >= REJECTION_LOG_INTERVAL);
        if may {
            *logged_at = Some(Instant::now());
        }
        may
    }
}

/// An accepted connection, by channel.
enum AcceptedLink {
    Data(ActiveLink),
    Gossip(Arc<LinkSlot>, RemoteIdentity),
}

/// The acceptor's handshake. `claimed_node` is set to the node id that the peer claims, whether or
/// not it authenticates.
async fn accept_handshake(
    shared: &LinksShared,
    socket: &mut PeerSocket,
    from: SocketAddr,
    claimed_node: &mut Option<NodeId>,
) -> Result<AcceptedLink, HandshakeError> {
    negotiation::accept(socket, &shared.identity).await?;
    let (me, nonce) = (shared.identity.identity(), shared.identity.nonce());
    let is_allowed = |remote: &RemoteIdentity| {
        *claimed_node = Some(remote.node);
        // A node that was removed while it was down learns of that once it has authenticated.
        remote.channel == LinkChannel::Gossip || shared.slot(remote.node).is_some()
    };
    let peer = handshake::authenticate(socket, &me, is_allowed, nonce).await?;
    let remote = peer.remote;
    shared.options.keyring.on_proved(remote.node, peer.key());
    let introduction = || shared.inbox.gossip_hello(remote.node, None);
    let Some(slot) = &shared.slot(remote.node) else {
        // Older versions send no gossip payload and would not understand ours.
        if !peer.payload.is_empty() {
            peer.accept(socket, &introduction()).await?;
            shared.inbox.on_unknown_node(remote.node, &peer.payload);
        }
        return Err(HandshakeError::UnknownNode(remote.node));
    };
    if remote.channel == LinkChannel::Gossip {
        slot.check_duplicate(&remote)?;
        peer.accept(socket, &introduction()).await?;
        let outcome = shared.inbox.on_gossip_hello(&remote, Some(from.ip()), &peer.payload);
        outcome.hints.into_iter().for_each(|hint| shared.addresses.add_hint(hint));
        return Ok(AcceptedLink::Gossip(Arc::clone(slot), remote));
    }
    let accepted = accept_data_link(shared, slot, &peer, socket).await;
    if let Err(error) = &accepted {
        slot.record_failed_attempt(&DownReason::Handshake(error.clone()));
    }
    accepted.map(AcceptedLink::Data)
}

/// Gives an authenticated initiator its link slot, then sends this node's proof.
async fn accept_data_link(
    shared: &LinksShared,
    slot: &Arc<LinkSlot>,
    peer: &AuthenticatedPeer,
    socket: &mut PeerSocket,
) -> Result<ActiveLink, HandshakeError> {
    if shared.inbox.has_stepped_down() {
        return Err(HandshakeError::Rejected(DownReason::DiskStalled.to_string()));
    }
    let guard = slot.admit(&peer.remote).await?;
    let payload = shared.inbox.handshake_payload(slot.node);
    let link = shared.activate_link(slot, guard, &peer.remote, &peer.payload);
    if matches!(link, Ok(_) | Err(HandshakeError::ConfigMismatch(_))) {
        peer.accept(socket, &payload).await?;
    }
    link
}

#[cfg(test)]
mod tests;
