//! MOVED redirections, for the setting `cluster-redirects`.
//!
//! A cluster client reloads its slot map when it is redirected. If nodes forward its requests
//! instead, it may keep an old map for ever, and spread one key's commands over several nodes. No
//! node can tell such a client's connections from a plain client's, so the operator has to say it.
//!
//! Invariant: a redirection names the master that this connection's slot map shows, and only while
//! this node reaches it. Otherwise the request is served as without the setting.

use crate::Server;
use crate::client_registry::ClientInfo;
use kvorum_command::spec::Spec;
use kvorum_command::spec::flags::Flag;
use kvorum_net::resp_connection::LIBRARY_NAME;
use kvorum_ring::member::Address;
use kvorum_ring::slot::slot_of;

use super::ServerIdentity;
use super::address_book::AddressBook;

/// The MOVED error for a request whose first key belongs to another master.
#[cold]
pub(crate) fn redirection(
    server: &Server,
    client: &ClientInfo,
    spec: &Spec,
    args: &[&[u8]],
) -> Option<String> {
    let slot = slot_of(args[spec.key_positions(args).ok()?.into_iter().next()?]);
    let master = server.node.executor.router.locator.remote_master(slot)?;
    let identity = ServerIdentity::of(server, client);
    if !identity.is_cluster_enabled() || identity.has_one_master || is_served_here(client, spec) {
        return None;
    }
    let (topology, addresses) = (server.node.cluster.topology(), AddressBook::of(server));
    let Address { host, port } = addresses.viewpoint(client).address_of(topology.member(master)?);
    Some(format!("MOVED {} {host}:{port}", slot.0))
}

/// Whether the sender means this node: it reads from a replica, or it is one of Kvorum's own
/// programs or commands, which no library routes.
fn is_served_here(client: &ClientInfo, spec: &Spec) -> bool {
    spec.name.starts_with("kv.") || client.is_console() || {
        let attributes = client.attributes.lock();
        attributes.readonly && spec.flags.has(Flag::Readonly) || attributes.library == LIBRARY_NAME
    }
}
