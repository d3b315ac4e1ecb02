//! Finds free ports for the nodes of a local cluster.

use std::fmt;
use std::net::{Ipv4Addr, TcpListener};

use kvorum_config::parse::peer_port_of;

/// The free client ports that were found, and the ports that were skipped.
#[derive(Debug)]
pub(crate) struct PortScan {
    /// One for each node; its peer port is free too.
    pub free: Vec<u16>,
    /// Ports in use, in the order they were tried.
    pub taken: Vec<u16>,
}

/// There are not enough free ports from the first on.
#[derive(Debug)]
pub(crate) struct PortsError {
    first: u16,
    wanted: usize,
}

impl fmt::Display for PortsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let PortsError { first, wanted } = self;
        write!(
            f,
            "there are no {wanted} free ports from {first} on, each with its peer port \
             (+ 10000, up to 65535): choose a lower --port"
        )
    }
}

/// The next `wanted` client ports from `first` whose peer ports are free as well. Another program
/// may take a port before it is used; the node then reports that.
pub(crate) fn free_ports(first: u16, wanted: usize) -> Result<PortScan, PortsError> {
    let mut ports = PortScan { free: Vec::new(), taken: Vec::new() };
    for client in first..=u16::MAX {
        if ports.free.len() == wanted {
            break;
        }
        let Ok(peer) = peer_port_of(client) else { break };
        let busy = [client, peer].into_iter().find(|&port| !is_free(port));
        match busy {
            None => ports.free.push(client),
            Some(port) => ports.taken.push(port),
        }
    }
    if ports.free.len() < wanted { Err(PortsError { first, wanted }) } else { Ok(ports) }
}

/// Up to `wanted` free ports from `first` on, other than the ports of the nodes at `client_ports`.
pub(crate) fn free_admin_ports(first: u16, wanted: usize, client_ports: &[u16]) -> Vec<u16> {
    let is_reserved = |port: u16| {
        client_ports.iter().any(|&client| client == port || peer_port_of(client) == Ok(port))
    };
    (first..=u16::MAX).filter(|&port| !is_reserved(port) && is_free(port)).take(wanted).collect()
}

fn is_free(port: u16) -> bool {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_in_use_are_skipped_and_reported() {
        let held = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = held.local_addr().unwrap().port();
        // The ephemeral ports of Linux begin at 32,768: this one has room for a peer port, or
        // is itself the peer port of one.
        let first = port.saturating_sub(10_000);
        let ports = free_ports(first, 1).unwrap();
        // Either may be reported: another program may hold the matching client port.
        assert!(ports.taken.contains(&port) || ports.taken.contains(&first));
        assert!(!ports.free.contains(&first));
    }

    #[test]
    fn running_out_of_ports_is_an_error() {
        assert!(free_ports(55_535, 2).is_err());
        assert!(free_ports(60_000, 1).is_err());
    }
}
