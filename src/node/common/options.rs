//! The startup configuration of a node.

use std::sync::Arc;

use kvorum_base::id::NodeId;
use kvorum_peer::encryption::LinkEncryption;
use kvorum_peer::keyring::Keyring;
use kvorum_peer::options::ClusterSecret;
use kvorum_peer::stream::BacklogLimits;
use kvorum_ring::contract::Contract;
use kvorum_ring::layout::Layout;
use kvorum_ring::member::Address;
use kvorum_ring::topology::Topology;
use kvorum_storage::node_state::peer_addresses::AddressChangeMap;

/// Startup configuration of a node.
#[derive(Clone, Debug)]
pub struct Options {
    /// This node's id.
    pub node: NodeId,
    /// The members and the placement of vnodes.
    pub topology: Topology,
    /// The contract of the default keyspace, regardless of the number of members.
    pub contract: Contract,
    /// The layout that this node accepts. The cluster stays `spread` while any node is set to it.
    pub layout: Layout,
    /// The cluster's shared secret, followed by others that are accepted during rotation.
    pub secrets: Vec<ClusterSecret>,
    /// Keys for peer authentication: the secrets, with the password replacing an empty one.
    pub keyring: Arc<Keyring>,
    /// Whether and how the links to peers are encrypted.
    pub encryption: Arc<LinkEncryption>,
    /// During a contract change, the contract that the topology's is changing to or from.
    pub transition_contract: Option<Contract>,
    /// How long a request may wait for peers, in milliseconds.
    pub request_timeout_ms: u32,
    /// Serve vnodes whose log lost records although no replica can restore them.
    pub accept_damage: bool,
    /// Keep an upgrade from becoming final.
    pub holds_upgrade: bool,
    /// Limits on the replication backlog for a peer that does not acknowledge.
    pub stream_backlog: BacklogLimits,
    /// Maximum size of a WAL segment, in bytes.
    pub segment_size: u32,
    /// Anti-entropy interval per vnode and replica, in milliseconds; 0: only when writes may have
    /// been missed.
    pub exchange_interval_ms: u64,
    /// Rate limit for exchanges with all peers together, in bytes per second; 0: no limit.
    pub exchange_rate: u64,
    /// Maximum bytes of hints stored for unreachable replicas.
    pub hints_max: u64,
    /// How long the keys that repair has dropped are kept, in milliseconds.
    pub set_aside_ms: u64,
    /// The address advertised to clients, if it differs from the one for peers.
    pub client_address: Option<Address>,
    /// Members whose address differs from the topology's, and this node's original address.
    pub moved_members: AddressChangeMap,
    /// This node's zone; `None` keeps the one that the cluster has recorded.
    pub zone: Option<String>,
    /// This node's region. It names that of a cluster which has none yet.
    pub region: Option<String>,
}
