//! Listening sockets.

use std::fs::{self, Permissions};
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use socket2::{Domain, SockAddr, Socket, Type};
use tokio::net::{TcpListener, UnixListener, UnixStream};

#[cfg(any(test, feature = "simulation"))]
use super::simulated::SimulatedListener;
use kvorum_runtime::if_simulated;

use super::stream::Stream;

/// A listening TCP socket.
#[derive(Debug)]
pub enum Listener {
    Tcp(TcpListener),
    #[cfg(any(test, feature = "simulation"))]
    Simulated(Arc<SimulatedListener>),
}

/// A new connection, without Nagle's delay.
#[derive(Debug)]
pub struct Accepted {
    pub stream: Stream,
    pub remote: SocketAddr,
    pub local: SocketAddr,
}

impl Listener {
    /// # Errors
    /// The address is taken, or not one of this machine.
    pub fn bind(address: SocketAddr, is_v6_only: bool, backlog: i32) -> io::Result<Listener> {
        if_simulated!(SimulatedListener::bind(address).map(Arc::new).map(Listener::Simulated));
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        socket.set_nonblocking(true)?;
        socket.set_reuse_address(true)?;
        if address.is_ipv6() && is_v6_only {
            socket.set_only_v6(true)?;
        }
        socket.bind(&address.into())?;
        socket.listen(backlog)?;
        TcpListener::from_std(socket.into()).map(Listener::Tcp)
    }

    /// The same socket, for the runtime of the calling thread.
    ///
    /// # Errors
    /// No file descriptor is free.
    pub fn duplicate(&self) -> io::Result<Listener> {
        match self {
            Listener::Tcp(listener) => {
                TcpListener::from_std(listener.as_fd().try_clone_to_owned()?.into())
                    .map(Listener::Tcp)
            }
            #[cfg(any(test, feature = "simulation"))]
            Listener::Simulated(listener) => Ok(Listener::Simulated(listener.clone())),
        }
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Listener::Tcp(listener) => listener.local_addr(),
            #[cfg(any(test, feature = "simulation"))]
            Listener::Simulated(listener) => Ok(listener.0),
        }
    }

    pub fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<Accepted>> {
        Poll::Ready(Ok(match self {
            Listener::Tcp(listener) => {
                let (socket, remote) = ready!(listener.poll_accept(context))?;
                // It fails only on a connection that is already broken, which its first read shows.
                let _ = socket.set_nodelay(true);
                Accepted { local: socket.local_addr()?, stream: socket.into(), remote }
            }
            #[cfg(any(test, feature = "simulation"))]
            Listener::Simulated(listener) => {
                let (socket, remote) = ready!(listener.poll_accept(context));
                Accepted { local: listener.0, stream: socket.into(), remote }
            }
        }))
    }

    /// Waits for a connection. Cancel-safe.
    pub async fn accept(&self) -> io::Result<Accepted> {
        poll_fn(|context| self.poll_accept(context)).await
    }
}

/// A listening Unix socket. Dropping it removes its file.
#[derive(Debug)]
pub struct SocketFile {
    listener: UnixListener,
    path: PathBuf,
    /// The path as text.
    pub name: Arc<str>,
    /// Tells the file from one that another process has since put at the path. `None` in a
    /// duplicate, which leaves the file alone.
    inode: Option<u64>,
}

impl SocketFile {
    /// Listens at `path`. With a `mode` of 0 the umask decides the permissions.
    ///
    /// # Errors
    /// The path is in use or cannot be created.
    pub async fn listen(path: &Path, mode: u32, backlog: i32) -> io::Result<SocketFile> {
        remove_stale_socket(path).await?;
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        socket.set_nonblocking(true)?;
        socket.bind(&SockAddr::unix(path)?)?;
        // Before listen(2), so that no client gets in under the wider permissions.
        if mode != 0 {
            fs::set_permissions(path, Permissions::from_mode(mode))?;
        }
        socket.listen(backlog)?;
        Ok(SocketFile {
            listener: UnixListener::from_std(OwnedFd::from(socket).into())?,
            path: path.to_owned(),
            name: path.to_string_lossy().into(),
            inode: Some(fs::symlink_metadata(path)?.ino()),
        })
    }

    /// As [`Listener::duplicate`].
    pub fn duplicate(&self) -> io::Result<SocketFile> {
        let listener = UnixListener::from_std(self.listener.as_fd().try_clone_to_owned()?.into())?;
        Ok(SocketFile { listener, path: self.path.clone(), name: self.name.clone(), inode: None })
    }

    pub fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<Stream>> {
        self.listener.poll_accept(context).map_ok(|(socket, _)| socket.into())
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if fs::symlink_metadata(&self.path).is_ok_and(|file| Some(file.ino()) == self.inode) {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Removes a socket that a killed process has left behind, but never one in use or another file.
async fn remove_stale_socket(path: &Path) -> io::Result<()> {
    let Ok(file) = fs::symlink_metadata(path) else { return Ok(()) };
    if !file.file_type().is_socket() {
        return Err(io::Error::other("it exists and is not a socket; choose another --unixsocket"));
    }
    match UnixStream::connect(path).await {
        Err(why) if why.kind() == ErrorKind::ConnectionRefused => fs::remove_file(path),
        Err(why) if why.kind() != ErrorKind::WouldBlock => Err(why),
        _ => Err(io::Error::other("another program listens on it; choose another --unixsocket")),
    }
}
