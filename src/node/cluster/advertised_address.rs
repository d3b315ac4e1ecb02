//! Advertised client addresses of members that clients reach at a different address than peers do,
//! such as behind a published container port or NAT.
//!
//! Each member sends its own in the handshake. So all nodes give clients the same address, and
//! changing it needs no topology change. The same goes for a member's additional ports.

use std::collections::BTreeMap;
use std::sync::Arc;

use kvorum_base::id::NodeId;
use kvorum_ring::member::Address;
use kvorum_runtime::lock::RwLock;

use super::Cluster;

/// The advertised address of each member that has one.
pub type ClientAddresses = BTreeMap<NodeId, Address>;

/// The ports on which a member accepts clients beside its client port; 0 for one that is closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ListenerPorts {
    /// `--sentinel-port`.
    pub sentinel: u16,
    /// `--replica-port`.
    pub replica: u16,
    /// `--tls-port`, if it is open beside the plain client port.
    pub tls: u16,
    /// Whether the client port and the other two speak TLS.
    pub is_tls_only: bool,
}

/// The additional ports of each member.
pub type MemberPorts = BTreeMap<NodeId, ListenerPorts>;

/// The current advertised addresses.
#[derive(Debug)]
pub(crate) struct AdvertisedAddresses {
    addresses: RwLock<Arc<ClientAddresses>>,
    ports: RwLock<Arc<MemberPorts>>,
}

impl AdvertisedAddresses {
    /// Starts with only this node's address, if one is configured.
    pub(super) fn new(node: NodeId, own: Option<Address>) -> AdvertisedAddresses {
        let addresses = RwLock::new(Arc::new(own.map(|own| (node, own)).into_iter().collect()));
        AdvertisedAddresses { addresses, ports: RwLock::default() }
    }
}

impl Cluster {
    /// The client addresses that differ from the members' peer addresses.
    pub fn client_addresses(&self) -> Arc<ClientAddresses> {
        self.advertised.addresses.read().clone()
    }

    /// The additional ports of this node, and of the members that it has been linked with.
    pub fn listener_ports(&self) -> Arc<MemberPorts> {
        self.advertised.ports.read().clone()
    }

    /// Records the additional ports of `node`. Set this node's own before it links with peers.
    pub fn set_listener_ports(&self, node: NodeId, ports: ListenerPorts) {
        Arc::make_mut(&mut self.advertised.ports.write()).insert(node, ports);
    }

    /// Records the advertised address of `peer`; `None` if clients use its peer address.
    pub(crate) fn set_client_address(&self, peer: NodeId, address: Option<&Address>) {
        let mut advertised = self.advertised.addresses.write();
        if advertised.get(&peer) != address {
            let all = Arc::make_mut(&mut advertised);
            match address {
                Some(address) => all.insert(peer, address.clone()),
                None => all.remove(&peer),
            };
        }
    }
}
