//! The two halves of a connected socket of any kind.
//!
//! Enums rather than trait objects or type parameters: a call costs one predictable branch, and the
//! code of its users exists once.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{tcp, unix};

#[cfg(any(test, feature = "simulation"))]
use super::simulated::SimulatedSocket;

#[derive(Debug)]
pub(super) enum ReadHalf {
    Tcp(tcp::OwnedReadHalf),
    Unix(unix::OwnedReadHalf),
    #[cfg(any(test, feature = "simulation"))]
    Simulated(SimulatedSocket),
}

impl ReadHalf {
    #[inline]
    pub(super) fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self {
            ReadHalf::Tcp(half) => Pin::new(half).poll_read(context, buffer),
            ReadHalf::Unix(half) => Pin::new(half).poll_read(context, buffer),
            #[cfg(any(test, feature = "simulation"))]
            ReadHalf::Simulated(socket) => socket.poll_read(context, buffer, true),
        }
    }

    /// Reads without consuming.
    pub(super) fn poll_peek(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self {
            ReadHalf::Tcp(half) => half.poll_peek(context, buffer).map_ok(drop),
            ReadHalf::Unix(_) => Poll::Ready(Err(ErrorKind::Unsupported.into())),
            #[cfg(any(test, feature = "simulation"))]
            ReadHalf::Simulated(socket) => socket.poll_read(context, buffer, false),
        }
    }
}

/// Dropping it closes that direction.
#[derive(Debug)]
pub(super) enum WriteHalf {
    Tcp(tcp::OwnedWriteHalf),
    Unix(unix::OwnedWriteHalf),
    #[cfg(any(test, feature = "simulation"))]
    Simulated(SimulatedSocket),
}

impl WriteHalf {
    pub(super) fn poll_writable(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            WriteHalf::Tcp(half) => half.as_ref().poll_write_ready(context),
            WriteHalf::Unix(half) => half.as_ref().poll_write_ready(context),
            #[cfg(any(test, feature = "simulation"))]
            WriteHalf::Simulated(socket) => socket.poll_writable(context).map(Ok),
        }
    }

    #[inline]
    pub(super) fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            WriteHalf::Tcp(half) => half.try_write(bytes),
            WriteHalf::Unix(half) => half.try_write(bytes),
            #[cfg(any(test, feature = "simulation"))]
            WriteHalf::Simulated(socket) => socket.try_write(&[IoSlice::new(bytes)]),
        }
    }

    pub(super) fn try_write_vectored(&self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            WriteHalf::Tcp(half) => half.try_write_vectored(parts),
            WriteHalf::Unix(half) => half.try_write_vectored(parts),
            #[cfg(any(test, feature = "simulation"))]
            WriteHalf::Simulated(socket) => socket.try_write(parts),
        }
    }

    pub(super) fn poll_shutdown(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            WriteHalf::Tcp(half) => Pin::new(half).poll_shutdown(context),
            WriteHalf::Unix(half) => Pin::new(half).poll_shutdown(context),
            #[cfg(any(test, feature = "simulation"))]
            WriteHalf::Simulated(socket) => Poll::Ready(socket.shutdown()),
        }
    }

    /// The kernel's socket, unless it is simulated.
    pub(super) fn system_socket(&self) -> Option<SockRef<'_>> {
        match self {
            WriteHalf::Tcp(half) => Some(SockRef::from(half.as_ref())),
            WriteHalf::Unix(half) => Some(SockRef::from(half.as_ref())),
            #[cfg(any(test, feature = "simulation"))]
            WriteHalf::Simulated(_) => None,
        }
    }
}
