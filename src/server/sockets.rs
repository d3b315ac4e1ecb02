//! Opens the listening sockets: each TCP port on every `bind` address, and the Unix socket.

use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use rustix::io::Errno;

use kvorum_config::bind::{BindAddress, BindAddresses};
use kvorum_config::settings::Settings;
use kvorum_net::listener::{Accepted, Listener, SocketFile};
use kvorum_net::stream::Stream;
use kvorum_runtime::info;

use super::origin::{ConnectionOrigin, Endpoint, ListenerRole};

/// All sockets on which a node accepts clients.
#[derive(Clone, Debug)]
pub struct ClientListeners {
    all: Arc<[ClientListener]>,
    /// The listener to poll first, so that a busy one does not starve the others.
    next: usize,
}

#[derive(Debug)]
enum ClientListener {
    Tcp { listener: Listener, role: ListenerRole, is_tls: bool },
    Unix(SocketFile),
}

impl ClientListeners {
    /// Opens the sockets that `settings` name.
    pub async fn open(settings: &Settings) -> io::Result<ClientListeners> {
        let mut all = Vec::new();
        let ports = [
            (settings.open_port(), "port", ListenerRole::Client, false),
            (settings.tls.port, "tls-port", ListenerRole::Client, true),
            (settings.replica_port, "replica-port", ListenerRole::Replica, settings.is_tls_only()),
            (
                settings.sentinel_port,
                "sentinel-port",
                ListenerRole::Sentinel,
                settings.is_tls_only(),
            ),
        ];
        for (port, flag, role, is_tls) in ports.into_iter().filter(|(port, ..)| *port != 0) {
            let listeners = listen_tcp(&settings.bind, port, flag, settings.tcp_backlog)?;
            all.extend(listeners.into_iter().map(|listener| ClientListener::Tcp {
                listener,
                role,
                is_tls,
            }));
        }
        if let Some(path) = &settings.unixsocket {
            let opened = SocketFile::listen(path, settings.unixsocketperm, settings.tcp_backlog);
            let file = opened.await.map_err(|why| {
                let text = format!("cannot listen on the Unix socket {}: {why}", path.display());
                io::Error::new(why.kind(), text)
            })?;
            all.push(ClientListener::Unix(file));
        }
        Ok(ClientListeners { all: all.into(), next: 0 })
    }

    /// The same sockets, for the runtime of the calling thread.
    pub(super) fn duplicate(&self) -> io::Result<ClientListeners> {
        let all = self.all.iter().map(|listener| match *listener {
            ClientListener::Tcp { ref listener, role, is_tls } => {
                Ok(ClientListener::Tcp { listener: listener.duplicate()?, role, is_tls })
            }
            ClientListener::Unix(ref file) => file.duplicate().map(ClientListener::Unix),
        });
        Ok(ClientListeners { all: all.collect::<io::Result<_>>()?, next: 0 })
    }

    /// The addresses, for the log.
    pub fn describe(&self) -> String {
        let address = |listener: &ClientListener| match listener {
            ClientListener::Tcp { listener, is_tls, .. } => Some(format!(
                "{}{}",
                listener.local_addr().ok()?,
                if *is_tls { " with TLS" } else { "" }
            )),
            ClientListener::Unix(file) => Some(file.name.to_string()),
        };
        self.all.iter().filter_map(address).collect::<Vec<_>>().join(", ")
    }

    /// An address of the client port without TLS, preferably one that loopback reaches.
    pub fn plain_address(&self) -> Option<SocketAddr> {
        let address = |listener: &ClientListener| match listener {
            ClientListener::Tcp { listener, role: ListenerRole::Client, is_tls: false } => {
                listener.local_addr().ok()
            }
            _ => None,
        };
        let is_remote = |at: &SocketAddr| !at.ip().is_loopback() && !at.ip().is_unspecified();
        self.all.iter().filter_map(address).min_by_key(is_remote)
    }

    /// Waits for a connection on any socket; a TLS one still needs its handshake. Cancel-safe.
    pub async fn accept(&mut self) -> io::Result<(Stream, ConnectionOrigin)> {
        poll_fn(|context| {
            for _ in 0..self.all.len() {
                let listener = &self.all[self.next];
                self.next = (self.next + 1) % self.all.len();
                if let accepted @ Poll::Ready(_) = listener.poll_accept(context) {
                    return accepted;
                }
            }
            Poll::Pending
        })
        .await
    }
}

impl ClientListener {
    fn poll_accept(
        &self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<(Stream, ConnectionOrigin)>> {
        let (stream, remote, local, role, is_tls) = match self {
            ClientListener::Tcp { listener, role, is_tls } => {
                let Accepted { stream, remote, local } = ready!(listener.poll_accept(context))?;
                (stream, Endpoint::Tcp(remote), Endpoint::Tcp(local), *role, *is_tls)
            }
            ClientListener::Unix(file) => {
                let stream = ready!(file.poll_accept(context))?;
                let endpoint = Endpoint::Unix(file.name.clone());
                (stream, endpoint.clone(), endpoint, ListenerRole::Client, false)
            }
        };
        Poll::Ready(Ok((stream, ConnectionOrigin::new(remote, local, role, is_tls))))
    }
}

/// Listens on `port` at each address. `flag` is the port's setting, for error messages.
pub fn listen_tcp(
    addresses: &BindAddresses,
    port: u16,
    flag: &str,
    backlog: i32,
) -> io::Result<Vec<Listener>> {
    // `::` would otherwise take the port on the IPv4 addresses too.
    let has_v4 = addresses.iter().any(|address| address.ip.is_ipv4());
    let mut listeners = Vec::new();
    for BindAddress { ip, is_optional, is_v6_only } in addresses.iter() {
        let address = SocketAddr::new(ip, port);
        match Listener::bind(address, is_v6_only || has_v4, backlog) {
            Ok(listener) => listeners.push(listener),
            Err(why) if is_optional && is_address_missing(&why) => {
                info!("not listening on the optional address {address}: {why}");
            }
            Err(why) => return Err(explain(&why, address, flag)),
        }
    }
    if listeners.is_empty() {
        let text =
            format!("this machine has none of {addresses}; choose another --{}", bind_flag(flag));
        return Err(io::Error::new(ErrorKind::AddrNotAvailable, text));
    }
    Ok(listeners)
}

/// The setting with the addresses of the port that `port_flag` sets.
fn bind_flag(port_flag: &str) -> &'static str {
    if port_flag == "admin-port" { "admin-bind" } else { "bind" }
}

/// Whether the machine lacks the address, or IPv6 altogether.
fn is_address_missing(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::ADDRNOTAVAIL | Errno::AFNOSUPPORT | Errno::PROTONOSUPPORT)
    )
}

/// Adds the address and a remedy, which the system's error lacks.
fn explain(error: &io::Error, address: SocketAddr, flag: &str) -> io::Error {
    let text = match error.kind() {
        ErrorKind::AddrInUse => {
            format!("{address} is taken by another program; choose another --{flag}")
        }
        _ if is_address_missing(error) => {
            let (ip, flag) = (address.ip(), bind_flag(flag));
            format!("{ip} is not an address of this machine; choose another --{flag}")
        }
        _ => format!("cannot listen on {address}: {error}"),
    };
    io::Error::new(error.kind(), text)
}
