//! A snapshot of the addresses that this node shows to clients.

use std::sync::Arc;

use crate::base::id::NodeId;
use crate::config::settings::Settings;
use crate::node::cluster::advertised_address::{ClientAddresses, MemberPorts};
use crate::server::Server;
use crate::server::client_registry::ClientInfo;

use super::slot_map::ClientViewpoint;

/// What the members have advertised, and this node's own settings.
pub(in crate::server) struct AddressBook {
    local_node: NodeId,
    settings: Arc<Settings>,
    pub(in crate::server) client_addresses: Arc<ClientAddresses>,
    pub(in crate::server) ports: Arc<MemberPorts>,
}

impl AddressBook {
    pub(in crate::server) fn of(server: &Server) -> AddressBook {
        let cluster = &server.node.cluster;
        AddressBook {
            local_node: cluster.id(),
            settings: server.settings(),
            client_addresses: cluster.client_addresses(),
            ports: cluster.listener_ports(),
        }
    }

    /// The addresses as `client` must see them.
    pub(in crate::server) fn viewpoint(&self, client: &ClientInfo) -> ClientViewpoint<'_> {
        ClientViewpoint {
            local_node: self.local_node,
            local_ip: client.local.ip(),
            announced: self.settings.announce_host.as_deref(),
            client_addresses: &self.client_addresses,
            tls_ports: client.is_tls.then_some(&self.ports),
        }
    }
}
