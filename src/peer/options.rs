//! Configuration of the peer transport.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use kvorum_base::id::{Boot, NodeId};
use kvorum_base::limits::PEER_FRAME_SIZE_MAX;
use kvorum_net::resolver::Resolver;

use super::encryption::LinkEncryption;
use super::keyring::Keyring;

/// The cluster's shared secret. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterSecret(pub Vec<u8>);

impl fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

/// The options of all links of one node.
#[derive(Clone, Debug)]
pub struct Options {
    /// This node.
    pub node: NodeId,
    /// Its incarnation.
    pub boot: Boot,
    /// The cluster's name; nodes of other clusters are rejected.
    pub cluster: String,
    /// The secrets that this node proves and accepts.
    pub keyring: Arc<Keyring>,
    /// Whether and how links are encrypted.
    pub encryption: Arc<LinkEncryption>,
    /// Every node of the cluster with its peer address, `host:port`, which is resolved on every
    /// connection attempt. May include this node.
    pub members: BTreeMap<NodeId, String>,
    /// Resolves those addresses.
    pub resolver: Arc<Resolver>,
    /// Timeout for each round trip of connecting.
    pub handshake_timeout: Duration,
    /// Initial reconnect backoff. It doubles up to `reconnect_max`, minus random jitter.
    pub reconnect_min: Duration,
    /// Maximum reconnect backoff.
    pub reconnect_max: Duration,
    /// A link that has sent nothing for this long sends a ping.
    pub ping_interval: Duration,
    /// A link on which nothing arrives for this long is closed.
    pub idle_timeout: Duration,
    /// Capacity of one peer's outbox, in bytes.
    pub outbox_bytes_max: usize,
    /// Maximum frame size to send or receive, in bytes.
    pub frame_size_max: usize,
    /// How long sent gossip may stay unacknowledged by TCP before the connection is closed and
    /// reopened.
    pub gossip_ack_timeout: Duration,
    /// Maximum concurrent connections that have not authenticated yet.
    pub pending_handshakes_max: usize,
}

impl Options {
    /// The defaults for `node` in incarnation `boot`, with the given cluster name, secret and
    /// members.
    pub fn new(
        node: NodeId,
        boot: Boot,
        cluster: impl Into<String>,
        secret: impl Into<Vec<u8>>,
        members: BTreeMap<NodeId, String>,
    ) -> Options {
        Options {
            node,
            boot,
            cluster: cluster.into(),
            keyring: Arc::new(Keyring::new(vec![ClusterSecret(secret.into())], None, false)),
            encryption: Arc::default(),
            members,
            resolver: Arc::default(),
            handshake_timeout: Duration::from_secs(2),
            reconnect_min: Duration::from_millis(50),
            reconnect_max: Duration::from_secs(1),
            ping_interval: Duration::from_millis(500),
            idle_timeout: Duration::from_secs(3),
            outbox_bytes_max: 128 << 20,
            frame_size_max: PEER_FRAME_SIZE_MAX,
            gossip_ack_timeout: Duration::from_secs(2),
            pending_handshakes_max: 64,
        }
    }

    /// Timeout for the initiator's hello and proof, and for an acceptor from the first byte on.
    /// Each takes two round trips.
    pub(super) fn proof_timeout(&self) -> Duration {
        2 * self.handshake_timeout
    }
}
