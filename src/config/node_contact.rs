//! How a tool on a node's machine reaches that node, according to the node's settings file.

use std::net::IpAddr;

use super::descriptor::server_command;
use super::error::ConfigError;
use super::secret::Secret;
use super::settings::Settings;
use super::source::SettingSources;
use super::tls::TlsSettings;

/// A node's address, and what it asks of clients.
#[derive(Debug)]
pub struct NodeContact {
    /// A host, or the path of a Unix socket.
    pub host: String,
    /// The port to connect to.
    pub port: u16,
    /// Set if that port speaks TLS.
    pub tls: Option<TlsSettings>,
    /// The password for AUTH.
    pub password: Option<Secret>,
}

impl NodeContact {
    /// Reads the file at `path` and the environment, as the node does. Without `wants_tls`, the plain
    /// port is chosen if there is one.
    pub fn read(path: &str, wants_tls: Option<bool>) -> Result<NodeContact, ConfigError> {
        let flags = server_command().get_matches_from(["server", &format!("--config={path}")]);
        let sources = SettingSources::gather(&flags, std::env::vars_os())?;
        Ok(NodeContact::of(Settings::read_for_tool(&sources)?, wants_tls))
    }

    fn of(settings: Settings, wants_tls: Option<bool>) -> NodeContact {
        let uses_tls = wants_tls.unwrap_or(settings.is_tls_only());
        let (host, port) = match &settings.unixsocket {
            // Its certificate has the name that it advertises, and need not have any other.
            _ if uses_tls => {
                let announced = settings.announce_client.as_ref().map(|client| &client.host);
                let host = announced.or(settings.announce_host.as_ref());
                (host.unwrap_or(&settings.own_member().host).clone(), settings.tls.port)
            }
            Some(path) if settings.is_port_closed => (path.display().to_string(), 0),
            _ => {
                // Protected mode admits only loopback.
                let all = settings.bind.reachable();
                let ip = all.iter().copied().find(IpAddr::is_loopback).unwrap_or(all[0]);
                (ip.to_string(), settings.port)
            }
        };
        let port = if port == 0 { settings.port } else { port };
        let Settings { tls, requirepass: password, .. } = settings;
        NodeContact { host, port, tls: uses_tls.then_some(tls), password }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contact_is_the_plain_port_or_else_the_advertised_host_with_tls() {
        let contact = |settings: &'static str, wants_tls| {
            let pairs = settings.split(' ').map(|pair| pair.split_once('=').unwrap());
            let sources = SettingSources::of(pairs.map(|(name, text)| (name, text.to_owned())));
            let found = NodeContact::of(Settings::read_for_tool(&sources).unwrap(), wants_tls);
            format!("{} {} {}", found.host, found.port, found.tls.is_some())
        };
        assert_eq!(contact("bind=0.0.0.0 secret-file=/missing", None), "127.0.0.1 6379 false");
        assert_eq!(contact("bind=10.0.0.4 port=7000 tls-port=7001", None), "10.0.0.4 7000 false");
        assert_eq!(contact("bind=10.0.0.4 tls-port=7001", Some(true)), "10.0.0.4 7001 true");
        let member = "bind=0.0.0.0 port=0 tls-port=7001 node-id=2 members=a:7001,b:7001";
        assert_eq!(contact(member, None), "b 7001 true");
        assert_eq!(contact("port=0 unixsocket=/run/k", None), "/run/k 6379 false");
    }
}
