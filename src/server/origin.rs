//! Where a client's connection comes from, and at which listener it has arrived.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use kvorum_config::settings::Settings;
use kvorum_node::access::user_table::UserTable;

/// One end of a client's connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Endpoint {
    /// A TCP address.
    Tcp(SocketAddr),
    /// The path of the listening socket; a client's end has no name.
    Unix(Arc<str>),
}

impl Endpoint {
    /// Its IP address. A Unix socket counts as loopback.
    pub fn ip(&self) -> IpAddr {
        match self {
            Endpoint::Tcp(address) => address.ip().to_canonical(),
            Endpoint::Unix(_) => Ipv4Addr::LOCALHOST.into(),
        }
    }

    pub(crate) fn is_unix(&self) -> bool {
        matches!(self, Endpoint::Unix(_))
    }
}

/// The form of CLIENT LIST.
impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Endpoint::Tcp(address) => address.fmt(f),
            Endpoint::Unix(path) => write!(f, "{path}:0"),
        }
    }
}

/// What a listener presents itself as.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ListenerRole {
    /// A master.
    Client,
    /// A replica: connections start READONLY.
    Replica,
    /// A Sentinel: it has its own password, and gives no access to data.
    Sentinel,
}

/// Where a connection comes from and where it arrived.
#[derive(Clone, Debug)]
pub struct ConnectionOrigin {
    /// The client's end.
    pub remote: Endpoint,
    /// This node's end.
    pub local: Endpoint,
    /// The role of the listener that accepted it.
    pub role: ListenerRole,
    /// Whether the listener speaks TLS.
    pub is_tls: bool,
    /// The user that the client's certificate names, if certificates log clients in.
    pub certificate_user: Option<Vec<u8>>,
}

/// The reply to a client that protected mode rejects.
pub const DENIED_ERROR: &[u8] = b"-DENIED Kvorum is running in protected mode and has no \
    password, so it accepts only clients on its own machine. Set requirepass, or set \
    protected-mode to no if the network is trusted.\r\n";

impl ConnectionOrigin {
    /// A new connection, before any handshake.
    pub fn new(
        remote: Endpoint,
        local: Endpoint,
        role: ListenerRole,
        is_tls: bool,
    ) -> ConnectionOrigin {
        ConnectionOrigin { remote, local, role, is_tls, certificate_user: None }
    }

    /// Whether protected mode rejects this connection.
    pub fn is_denied(&self, settings: &Settings, users: &UserTable) -> bool {
        settings.protected_mode && users.is_default_nopass() && !self.remote.ip().is_loopback()
    }
}

#[cfg(test)]
impl ConnectionOrigin {
    /// A TCP connection between two ports of the loopback address.
    pub fn between(remote: u16, local: u16) -> ConnectionOrigin {
        let endpoint = |port| Endpoint::Tcp((Ipv4Addr::LOCALHOST, port).into());
        ConnectionOrigin::new(endpoint(remote), endpoint(local), ListenerRole::Client, false)
    }
}
