//! The callbacks through which the transport reports link events and messages to the node.

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;

use kvorum_base::id::{Boot, NodeId};

use super::address_book::AddressHint;
use super::frame::MessageBatch;
use super::identity::RemoteIdentity;
use super::outbox::Outbox;
use super::state::DownReason;

/// A future that the link awaits before it reads on, until the received data is safely stored.
pub type PersistFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Why a node rejects a link to an authenticated peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LinkRejection {
    /// Not now, with the reason.
    Temporary(String),
    /// The two nodes disagree on settings that must match, with a description. This node still
    /// sends its handshake payload, so that both can report the mismatch.
    ConfigMismatch(String),
}

impl<T: Into<String>> From<T> for LinkRejection {
    fn from(why: T) -> LinkRejection {
        LinkRejection::Temporary(why.into())
    }
}

/// What follows from a peer's payload in a gossip handshake.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct GossipHelloOutcome {
    /// The peer does not list this node as a member.
    pub is_not_member: bool,
    /// Addresses at which peers may be reachable.
    pub hints: Vec<AddressHint>,
}

/// The node's handler for all links.
///
/// For one peer, `on_link_up`, `on_messages` and `on_link_down` are called sequentially, never
/// concurrently, and `on_link_down` is called exactly once after each `on_link_up` that returned
/// `Ok`. Calls for different peers run concurrently. All run on runtime tasks and must not block.
pub trait PeerHandler: Send + Sync + 'static {
    /// The handshake payload for `to` (at most `HANDSHAKE_PAYLOAD_MAX` bytes), which the peer's
    /// `on_link_up` receives. An acceptor sends it only to an authenticated peer.
    fn handshake_payload(&self, to: NodeId) -> Vec<u8>;

    /// A link to `peer`, in incarnation `boot`, is up. Whatever is appended to `link` from now on
    /// arrives in order, until the link goes down. `Err` rejects the link with a reason.
    fn on_link_up(
        &self,
        peer: NodeId,
        boot: Boot,
        payload: &[u8],
        link: &Arc<Outbox>,
    ) -> Result<(), LinkRejection>;

    /// The link to `peer` is down; its outbox accepts nothing more.
    fn on_link_down(&self, peer: NodeId, reason: &DownReason);

    /// Handles the messages of one read, on the link's reader task. Responses should go into a
    /// single append. Messages left in `batch` are dropped. The link reads on once the returned
    /// future completes.
    fn on_messages(&self, peer: NodeId, batch: &mut MessageBatch<'_>) -> Option<PersistFuture>;

    /// Whether this node opens and accepts no data link, because its disk has stalled.
    fn has_stepped_down(&self) -> bool {
        false
    }

    /// An attempt to connect to `peer` failed. `DownReason::ConnectionRefused` means that its
    /// process is gone. Only the node with the lower id connects.
    fn on_unreachable(&self, peer: NodeId, reason: &DownReason) {
        let _ = (peer, reason);
    }

    /// An authenticated node that is no peer has sent this gossip handshake payload.
    fn on_unknown_node(&self, _node: NodeId, _payload: &[u8]) {}

    /// The gossip handshake payload for `to` (at most `HANDSHAKE_PAYLOAD_MAX` bytes), which is sent
    /// even to non-members. `address` is the address being tried, if that is not the peer's primary
    /// address.
    fn gossip_hello(&self, to: NodeId, address: Option<&str>) -> Vec<u8> {
        let _ = (to, address);
        Vec::new()
    }

    /// An authenticated peer sent this gossip handshake payload. `from` is its source address if it
    /// initiated the connection. Called on the main runtime or the gossip thread.
    fn on_gossip_hello(
        &self,
        peer: &RemoteIdentity,
        from: Option<IpAddr>,
        payload: &[u8],
    ) -> GossipHelloOutcome {
        let _ = (peer, from, payload);
        GossipHelloOutcome::default()
    }

    /// `peer` was found at the address `address` (`host:port`) instead of its primary one. Called
    /// on the main runtime or the gossip thread.
    fn on_peer_moved(&self, peer: NodeId, address: &str) {
        let _ = (peer, address);
    }

    /// More of a large frame has arrived, which is not complete yet.
    fn on_partial_frame(&self, _peer: NodeId) {}

    /// Handles a gossip message directly from `peer`. Called on the gossip thread, so it is not
    /// delayed by other work, and must itself be quick.
    fn on_gossip(&self, peer: NodeId, body: &[u8]) {
        let _ = (peer, body);
    }

    /// `peer` reports that this node is not a member of its cluster. Called once per attempt, on
    /// the main runtime or the gossip thread.
    fn on_not_member(&self, peer: NodeId) {
        let _ = peer;
    }

    /// The connection to `peer` was refused: its process is gone or not started yet. Called on the
    /// gossip thread, once per attempt. Both nodes of a pair connect for gossip.
    fn on_connection_refused(&self, peer: NodeId) {
        let _ = peer;
    }
}
