//! Presents a client [`Transport`], plain or TLS, as the byte stream that hyper needs.

use std::io::{self, ErrorKind};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::server::transport::Transport;

/// A connection of the admin port.
#[derive(Debug)]
pub(super) struct HttpStream(pub(super) Transport);

impl AsyncRead for HttpStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.split().0).poll_read(context, buffer)
    }
}

impl AsyncWrite for HttpStream {
    /// TLS requires that a write that was pending is repeated with the same bytes. hyper does so.
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let (_, writer) = self.0.split();
        loop {
            ready!(writer.poll_writable(context))?;
            match writer.try_write(bytes) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                written => return Poll::Ready(written),
            }
        }
    }

    /// A transport has no buffer: what counts as written has left for the socket.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        pin!(self.0.split().1.shutdown()).poll(context)
    }
}
