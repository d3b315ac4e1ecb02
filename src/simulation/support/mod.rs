//! What the simulation shares with the end-to-end tests, and the socket that their client uses here.

#![allow(dead_code, reason = "the end-to-end tests use more of it")]

#[path = "../../../tests/blackbox/support/admin.rs"]
pub(crate) mod admin;
#[path = "../../../tests/blackbox/support/bank.rs"]
pub(crate) mod bank;
#[path = "../../../tests/blackbox/support/client.rs"]
pub(crate) mod client;
#[path = "../../../tests/blackbox/support/cluster.rs"]
pub(crate) mod cluster;
#[path = "../../../tests/blackbox/support/disk_delay.rs"]
pub(crate) mod disk_delay;
#[path = "../../../tests/blackbox/support/divergence.rs"]
pub(crate) mod divergence;
#[path = "../../../tests/blackbox/support/env.rs"]
pub(crate) mod env;
#[path = "../../../tests/blackbox/support/filler.rs"]
pub(crate) mod filler;
#[path = "../../../tests/blackbox/support/group_view.rs"]
pub(crate) mod group_view;
pub(crate) mod hosts;
#[path = "../../../tests/blackbox/support/linearizable.rs"]
pub(crate) mod linearizable;
#[path = "../../../tests/blackbox/support/poll.rs"]
pub(crate) mod poll;

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use kvorum_net::simulated::SimulatedSocket;

/// What the client needs of std's type. It uses one timeout for everything.
#[derive(Clone, Debug)]
struct TcpStream {
    socket: Arc<SimulatedSocket>,
    timeout: Duration,
}

impl TcpStream {
    fn connect_timeout(address: &SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
        let socket = Arc::new(SimulatedSocket::connect_within(*address, timeout)?);
        Ok(TcpStream { socket, timeout })
    }

    fn set_nodelay(&self, _: bool) -> io::Result<()> {
        Ok(())
    }

    fn set_read_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        assert_eq!(timeout, Some(self.timeout));
        Ok(())
    }

    fn set_write_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        self.set_read_timeout(timeout)
    }

    fn try_clone(&self) -> io::Result<TcpStream> {
        Ok(self.clone())
    }

    fn shutdown(&self, how: Shutdown) -> io::Result<()> {
        assert_eq!(how, Shutdown::Write);
        self.socket.shutdown()
    }
}

impl Read for TcpStream {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.socket.read_within(out, self.timeout)
    }
}

impl Write for TcpStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.socket.write_all_within(bytes, self.timeout).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
