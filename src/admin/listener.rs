//! Accepts the admin port's connections, and bounds their number, size and duration.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tracing::debug;

use crate::server::tls_acceptor::TlsAcceptor;
use crate::server::transport::tls_stream::{HANDSHAKE_RECORD, close_gently};
use crate::server::transport::{ConnectionOrigin, Endpoint, ListenerRole, Transport};

use super::AdminPort;
use super::command_api::CommandApi;
use super::routes::{self, REQUEST_TIMEOUT};
use super::stream::HttpStream;

/// Connections per address of `admin-bind`; further ones wait in the backlog.
const CONNECTIONS_MAX: usize = 64;

/// Maximum size of a request line with its headers. Browsers add the cookies of other programs on
/// the same host.
const HEAD_SIZE_MAX: usize = 32 << 10;

/// How long a connection may be idle, or take to send its headers.
const HEAD_TIMEOUT: Duration = Duration::from_secs(5);

/// After this long a connection takes no further request, so none keeps its place for good.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(60);

/// Delay after a failed accept, as when file descriptors run out.
const ACCEPT_RETRY: Duration = Duration::from_millis(50);

const PLAINTEXT_RESPONSE: &[u8] = b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\n\
    content-type: text/plain\r\n\r\nthis port requires TLS: use https://\n";

/// Serves the connections of one listening socket.
pub(super) async fn accept_loop(admin: Arc<AdminPort>, listener: TcpListener) {
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(place) = places.clone().acquire_owned().await {
        let Ok((socket, remote)) = listener.accept().await else {
            sleep(ACCEPT_RETRY).await;
            continue;
        };
        let admin = admin.clone();
        tokio::spawn(async move {
            if let Err(error) = serve_connection(&admin, socket, remote).await {
                debug!(client = %remote, %error, "admin connection broke");
            }
            drop(place);
        });
    }
}

async fn serve_connection(
    admin: &AdminPort,
    mut socket: TcpStream,
    remote: SocketAddr,
) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let is_tls = admin.tls.is_some();
    if is_tls && !timeout(HEAD_TIMEOUT, starts_handshake(&socket)).await?? {
        socket.write_all(PLAINTEXT_RESPONSE).await?;
        return Ok(timeout(HEAD_TIMEOUT, close_gently(socket)).await?);
    }
    let (remote, local) = (Endpoint::Tcp(remote), Endpoint::Tcp(socket.local_addr()?));
    let mut origin = ConnectionOrigin::new(remote, local, ListenerRole::Client, is_tls);
    let secured =
        TlsAcceptor::secure_admin(admin.tls.as_deref(), Transport::Tcp(socket), &mut origin);
    let Some(mut transport) = secured.await else { return Ok(()) };
    let has_certificate = match &mut transport {
        Transport::Tls(stream) => stream.client_certificate().is_some(),
        _ => false,
    };
    let api = CommandApi::new(origin, has_certificate);
    let service = service_fn(|request| async {
        Ok::<_, Infallible>(routes::respond(admin, &api, request).await)
    });
    let mut connection = pin!(
        http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_TIMEOUT)
            .max_header_size(HEAD_SIZE_MAX)
            .max_buf_size(2 * HEAD_SIZE_MAX)
            // Probes written with netcat close their sending half at once.
            .half_close(true)
            .serve_connection(TokioIo::new(HttpStream(transport)), service)
    );
    let ended = match timeout(CONNECTION_AGE_MAX, &mut connection).await {
        Ok(ended) => ended,
        Err(_) => {
            connection.as_mut().graceful_shutdown();
            timeout(REQUEST_TIMEOUT + HEAD_TIMEOUT, connection).await?
        }
    };
    ended.map_err(io::Error::other)
}

async fn starts_handshake(socket: &TcpStream) -> io::Result<bool> {
    let mut first = [HANDSHAKE_RECORD];
    socket.peek(&mut first).await?;
    Ok(first == [HANDSHAKE_RECORD])
}
