//! Advertised client addresses of members that clients reach at a different address than peers do,
//! such as behind a published container port or NAT.
//!
//! Each member sends its own in the handshake. So all nodes give clients the same address, and
//! changing it needs no topology change.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::RwLock;

use crate::base::id::NodeId;
use crate::ring::member::Address;

use super::Cluster;

/// The advertised address of each member that has one.
pub type ClientAddresses = BTreeMap<NodeId, Address>;

/// The current advertised addresses.
#[derive(Debug)]
pub(in crate::node) struct AdvertisedAddresses(RwLock<Arc<ClientAddresses>>);

impl AdvertisedAddresses {
    /// Starts with only this node's address, if one is configured.
    pub(super) fn new(node: NodeId, own: Option<Address>) -> AdvertisedAddresses {
        AdvertisedAddresses(RwLock::new(Arc::new(own.map(|own| (node, own)).into_iter().collect())))
    }
}

impl Cluster {
    /// The client addresses that differ from the members' peer addresses.
    pub fn client_addresses(&self) -> Arc<ClientAddresses> {
        self.advertised.0.read().clone()
    }

    /// Records the advertised address of `peer`; `None` if clients use its peer address.
    pub(in crate::node) fn set_client_address(&self, peer: NodeId, address: Option<&Address>) {
        let mut advertised = self.advertised.0.write();
        if advertised.get(&peer) != address {
            let all = Arc::make_mut(&mut advertised);
            match address {
                Some(address) => all.insert(peer, address.clone()),
                None => all.remove(&peer),
            };
        }
    }
}
