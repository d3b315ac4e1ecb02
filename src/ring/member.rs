//! Cluster members and their addresses.

use std::fmt;
use std::str::FromStr;

use kvorum_base::id::NodeId;

/// The zone of a member that has none configured.
pub const DEFAULT_ZONE: &str = "default";

/// The region of a member that has none configured.
pub const DEFAULT_REGION: &str = "default";

/// A host and a port.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Address {
    /// A name or an IP address.
    pub host: String,
    /// The TCP port.
    pub port: u16,
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Address { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

impl FromStr for Address {
    type Err = ();

    fn from_str(text: &str) -> Result<Address, ()> {
        let (host, port) = text.rsplit_once(':').ok_or(())?;
        let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        let is_word = |byte: u8| byte.is_ascii_graphic() && byte != b',';
        // Hosts appear in lines separated by spaces and commas.
        let is_host = !host.is_empty() && host.bytes().all(is_word);
        let port = port.parse().ok().filter(|port| *port > 0 && is_host).ok_or(())?;
        Ok(Address { host: host.to_owned(), port })
    }
}

/// Where clients and peers reach a member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Endpoints {
    /// A name or an IP address.
    pub host: String,
    /// The client (RESP) port.
    pub client_port: u16,
    /// The peer port.
    pub peer_port: u16,
}

impl Endpoints {
    /// The address for peers.
    pub fn for_peers(&self) -> Address {
        Address { host: self.host.clone(), port: self.peer_port }
    }

    /// The address for clients.
    pub fn for_clients(&self) -> Address {
        Address { host: self.host.clone(), port: self.client_port }
    }
}

impl fmt::Display for Endpoints {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.for_clients(), self.peer_port)
    }
}

impl FromStr for Endpoints {
    type Err = ();

    fn from_str(text: &str) -> Result<Endpoints, ()> {
        let (clients, peer_port) = text.rsplit_once('@').ok_or(())?;
        let Address { host, port: client_port } = clients.parse()?;
        let peer_port = peer_port.parse().ok().filter(|port| *port > 0).ok_or(())?;
        Ok(Endpoints { host, client_port, peer_port })
    }
}

/// A node of the cluster: its identity, addresses and capacity.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Member {
    /// Its permanent id.
    pub node: NodeId,
    /// Its display name (`n1`).
    pub name: String,
    /// Host name or address for peers, and for clients unless it announces another.
    pub host: String,
    /// The client (RESP) port.
    pub client_port: u16,
    /// The peer port.
    pub peer_port: u16,
    /// Its failure domain, such as a rack or a data centre. Replicas are spread over zones.
    pub zone: String,
    /// Its region. Zones lie within regions.
    pub region: String,
    /// Its capacity relative to the others. With 0 it is assigned no vnodes, as when it is leaving.
    pub weight: u32,
}

impl Member {
    /// A member of weight 1 in zone `default`, named after its number, its peer port left at 0.
    pub fn new(node: NodeId, host: impl Into<String>, client_port: u16) -> Member {
        Member {
            node,
            name: node.to_string(),
            host: host.into(),
            client_port,
            peer_port: 0,
            zone: DEFAULT_ZONE.to_owned(),
            region: DEFAULT_REGION.to_owned(),
            weight: 1,
        }
    }

    /// Its host and ports.
    pub fn endpoints(&self) -> Endpoints {
        let (host, client_port, peer_port) = (self.host.clone(), self.client_port, self.peer_port);
        Endpoints { host, client_port, peer_port }
    }

    /// Whether the two are equal apart from host and ports.
    pub fn eq_ignoring_endpoints(&self, other: &Member) -> bool {
        let mut moved = self.clone();
        moved.set_endpoints(&other.endpoints());
        moved == *other
    }

    /// Sets its host and ports.
    pub(crate) fn set_endpoints(&mut self, at: &Endpoints) {
        self.host.clone_from(&at.host);
        (self.client_port, self.peer_port) = (at.client_port, at.peer_port);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_round_trip() {
        for text in ["10.0.0.1:6379@16379", "[::1]:1@2", "cache.example:7001@65535"] {
            assert_eq!(text.parse().map(|at: Endpoints| at.to_string()), Ok(text.to_owned()));
        }
        for text in ["", "h:1", "h@2", "h:0@2", "h:1@0", ":1@2", "a b:1@2", "h:1@2@3", "h:70000@1"]
        {
            assert!(text.parse::<Endpoints>().is_err(), "{text:?}");
        }
    }
}
