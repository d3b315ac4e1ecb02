//! Accepts the admin port's connections, and bounds their number, size and duration.

use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::AsyncWriteExt;

use kvorum_net::listener::{Accepted, Listener};
use kvorum_net::stream::Stream;
use kvorum_runtime::debug;
use kvorum_runtime::task::spawn;
use kvorum_runtime::time::{sleep, timeout};
use kvorum_server::origin::{ConnectionOrigin, Endpoint, ListenerRole};
use kvorum_server::tls_acceptor::TlsAcceptor;

use super::AdminPort;
use super::command_api::CommandApi;
use super::places::{ConnectionPlaces, Place};
use super::routes::{self, REQUEST_TIMEOUT};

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
pub(super) async fn accept_loop(admin: Arc<AdminPort>, listener: Listener) {
    let mut places = ConnectionPlaces::default();
    loop {
        let Ok(accepted) = listener.accept().await else {
            sleep(ACCEPT_RETRY).await;
            continue;
        };
        let (admin, remote, place) = (admin.clone(), accepted.remote, places.take().await);
        spawn(async move {
            tokio::select! {
                biased;
                served = serve_connection(&admin, accepted, &place) => {
                    if let Err(error) = served {
                        debug!(client = %remote, %error, "admin connection broke");
                    }
                }
                () = place.revoked() => {}
            }
        });
    }
}

async fn serve_connection(admin: &AdminPort, accepted: Accepted, place: &Place) -> io::Result<()> {
    let (Accepted { mut stream, remote, local }, is_tls) = (accepted, admin.tls.is_some());
    if is_tls && !timeout(HEAD_TIMEOUT, stream.starts_with_tls()).await?? {
        stream.writer.write_all(PLAINTEXT_RESPONSE).await?;
        return Ok(timeout(HEAD_TIMEOUT, stream.close_gently()).await?);
    }
    let (remote, local) = (Endpoint::Tcp(remote), Endpoint::Tcp(local));
    let mut origin = ConnectionOrigin::new(remote, local, ListenerRole::Client, is_tls);
    let secured = TlsAcceptor::secure_admin(admin.tls.as_deref(), stream, &mut origin);
    let Some(stream) = secured.await else { return Ok(()) };
    let has_certificate = stream.tls().is_some_and(|tls| tls.peer_certificate().is_some());
    let Stream { reader, writer } = stream;
    let api = CommandApi::new(origin, has_certificate);
    let service = service_fn(|request| async {
        Ok::<_, Infallible>(place.while_busy(routes::respond(admin, &api, request)).await)
    });
    let mut connection = pin!(
        http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_TIMEOUT)
            .max_header_size(HEAD_SIZE_MAX)
            .max_buf_size(2 * HEAD_SIZE_MAX)
            // Probes written with netcat close their sending half at once.
            .half_close(true)
            .serve_connection(TokioIo::new(tokio::io::join(reader, writer)), service)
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
