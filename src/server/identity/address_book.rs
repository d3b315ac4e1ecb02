//! A snapshot of the addresses that this node shows to clients.

use std::sync::Arc;

use crate::Server;
use crate::client_registry::ClientInfo;
use kvorum_base::id::NodeId;
use kvorum_config::settings::Settings;
use kvorum_node::cluster::advertised_address::{ClientAddresses, MemberPorts};

use super::slot_map::ClientViewpoint;

/// What the members have advertised, and this node's own settings.
pub(crate) struct AddressBook {
    local_node: NodeId,
    settings: Arc<Settings>,
    pub(crate) client_addresses: Arc<ClientAddresses>,
    pub(crate) ports: Arc<MemberPorts>,
}

impl AddressBook {
    pub(crate) fn of(server: &Server) -> AddressBook {
        let cluster = &server.node.cluster;
        AddressBook {
            local_node: cluster.id(),
            settings: server.settings(),
            client_addresses: cluster.client_addresses(),
            ports: cluster.listener_ports(),
        }
    }

    /// The addresses as `client` must see them.
    pub(crate) fn viewpoint(&self, client: &ClientInfo) -> ClientViewpoint<'_> {
        ClientViewpoint {
            local_node: self.local_node,
            local_ip: client.local.ip(),
            announced: self.settings.announce_host.as_deref(),
            client_addresses: &self.client_addresses,
            tls_ports: client.is_tls.then_some(&self.ports),
        }
    }
}
