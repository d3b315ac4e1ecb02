//! Where a client's connection comes from, and at which listener it has arrived.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use crate::config::settings::Settings;
use crate::node::access::user_table::UserTable;

/// One end of a client's connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Endpoint {
    Tcp(SocketAddr),
    /// The path of the listening socket; a client's end has no name.
    Unix(Arc<str>),
}

impl Endpoint {
    /// Its IP address. A Unix socket counts as loopback.
    pub(crate) fn ip(&self) -> IpAddr {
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
pub(crate) enum ListenerRole {
    /// A master.
    Client,
    /// A replica: connections start READONLY.
    Replica,
    /// A Sentinel: it has its own password, and gives no access to data.
    Sentinel,
}

/// Where a connection comes from and where it arrived.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionOrigin {
    pub(crate) remote: Endpoint,
    pub(crate) local: Endpoint,
    pub(crate) role: ListenerRole,
    /// Whether the listener speaks TLS.
    pub(crate) is_tls: bool,
    /// The user that the client's certificate names, if certificates log clients in.
    pub(crate) certificate_user: Option<Vec<u8>>,
}

/// The reply to a client that protected mode rejects.
pub(crate) const DENIED_ERROR: &[u8] = b"-DENIED Kvorum is running in protected mode and has no \
    password, so it accepts only clients on its own machine. Set requirepass, or set \
    protected-mode to no if the network is trusted.\r\n";

impl ConnectionOrigin {
    /// A new connection, before any handshake.
    pub(crate) fn new(
        remote: Endpoint,
        local: Endpoint,
        role: ListenerRole,
        is_tls: bool,
    ) -> ConnectionOrigin {
        ConnectionOrigin { remote, local, role, is_tls, certificate_user: None }
    }

    /// Whether protected mode rejects this connection.
    pub(crate) fn is_denied(&self, settings: &Settings, users: &UserTable) -> bool {
        settings.protected_mode && users.is_default_nopass() && !self.remote.ip().is_loopback()
    }
}

#[cfg(test)]
impl ConnectionOrigin {
    /// A TCP connection between two ports of the loopback address.
    pub(crate) fn between(remote: u16, local: u16) -> ConnectionOrigin {
        let endpoint = |port| Endpoint::Tcp((Ipv4Addr::LOCALHOST, port).into());
        ConnectionOrigin::new(endpoint(remote), endpoint(local), ListenerRole::Client, false)
    }
}
