//! The accept loop: starts a session for each client, or rejects it when file descriptors run
//! short. While the disk has stalled, it runs on a standby thread.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use socket2::TcpKeepalive;
use tokio::sync::watch;

use kvorum_net::stream::Stream;
use kvorum_runtime::task::{TaskThread, spawn};
use kvorum_runtime::time::{Instant, sleep};
use kvorum_runtime::{debug, warn};

use super::client_registry::MAX_CLIENTS_ERROR;
use super::fd_limit::{self, SpareFd};
use super::handlers::{kv_report, remote_clients, sentinel_events, stall_responder, stats_sampler};
use super::origin::ConnectionOrigin;
use super::sockets::ClientListeners;
use super::{Server, session};

/// Delay after a failed accept.
const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// Minimum interval between warnings about the file descriptor limit.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

/// The longest keepalive interval that Linux accepts.
const KEEPALIVE_MAX: Duration = Duration::from_secs(32_767);

/// Interval at which shutdown checks whether all clients have gone.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Unanswered keepalive probes after which a connection is closed, as in Redis.
const KEEPALIVE_PROBES: u32 = 3;

impl Server {
    /// Accepts clients until `stop` is set, then lets them finish their running requests.
    pub async fn serve(
        self: Arc<Server>,
        mut listeners: ClientListeners,
        standby: TaskThread,
        mut stop: watch::Receiver<bool>,
    ) {
        kv_report::install(&self);
        remote_clients::install(&self);
        let (sampled, watched) = (self.clone(), self.clone());
        let background = [
            spawn(async move { sampled.rates.sample_loop(sampled.node.metrics()).await }),
            spawn(async move { watched.events.record_loop(&watched.node).await }),
            spawn(stats_sampler::sample_loop(self.clone())),
            spawn(sentinel_events::publish_loop(self.clone())),
            spawn(self.clone().wake_on_user_changes()),
            standby.spawn(stall_responder::disconnect_loop(self.clone())),
            standby.spawn(self.clone().accept_during_stalls(listeners.clone())),
        ];
        tokio::select! {
            biased;
            () = session::stopped(&mut stop) => {}
            () = self.accept_between_stalls(&mut listeners) => {}
        }
        background.iter().for_each(|task| task.abort());
        self.clients.drain();
        let deadline = Instant::now() + session::DRAIN_TIMEOUT;
        while !self.clients.is_empty() && Instant::now() < deadline {
            sleep(DRAIN_POLL_INTERVAL).await;
        }
        standby.shutdown().await;
    }

    async fn accept_between_stalls(self: &Arc<Server>, listeners: &mut ClientListeners) {
        let disk = &self.node.cluster.disk;
        let start = |stream, origin| drop(spawn(session::run(self.clone(), stream, origin, None)));
        loop {
            tokio::select! {
                biased;
                () = disk.wait_for(|status| status.verdict.is_stalled) => {}
                () = self.accept_loop(listeners, &start) => {}
            }
            disk.wait_for(|status| !status.verdict.is_stalled).await;
        }
    }

    async fn accept_during_stalls(self: Arc<Server>, listeners: ClientListeners) {
        let disk = &self.node.cluster.disk;
        let start = |stream, origin| {
            drop(spawn(stall_responder::run_session(self.clone(), stream, origin)))
        };
        loop {
            disk.wait_for(|status| status.verdict.is_stalled).await;
            let Ok(mut listeners) = listeners.duplicate() else {
                sleep(ACCEPT_RETRY).await;
                continue;
            };
            tokio::select! {
                biased;
                () = disk.wait_for(|status| !status.verdict.is_stalled) => {}
                () = self.accept_loop(&mut listeners, &start) => {}
            }
        }
    }

    async fn accept_loop(
        &self,
        listeners: &mut ClientListeners,
        start_session: &(dyn Fn(Stream, ConnectionOrigin) + Sync),
    ) {
        let mut spare = SpareFd::new();
        let mut warned_at: Option<Instant> = None;
        loop {
            match listeners.accept().await {
                Ok((stream, origin)) => {
                    // Descriptors may have become free since the spare one was released.
                    spare.reopen();
                    if spare.is_released() || fd_limit::uses_reserved_fd(&stream) {
                        self.reject(stream, origin.is_tls);
                        spare.reopen();
                        if warned_at.is_none_or(|warned_at| warned_at.elapsed() >= WARN_INTERVAL) {
                            warn!("open file limit reached; rejecting new clients");
                            warned_at = Some(Instant::now());
                        }
                        continue;
                    }
                    if let Err(error) = self.set_keepalive(&stream) {
                        let peer = &origin.remote;
                        debug!(%peer, %error, "cannot set a socket option on a client connection");
                    }
                    start_session(stream, origin);
                }
                // The next accept uses the released descriptor.
                Err(error) if fd_limit::is_out_of_fds(&error) && spare.release() => {}
                Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    warn!(%error, "cannot accept a client");
                    sleep(ACCEPT_RETRY).await;
                    spare.reopen();
                }
            }
        }
    }

    /// Starts a session for a client that has arrived on another port, where TLS has ended. Returns
    /// the client's end of it.
    pub fn connect_in_process(
        self: &Arc<Server>,
        mut origin: ConnectionOrigin,
    ) -> io::Result<Stream> {
        let (client_end, session_end) = Stream::pair()?;
        if fd_limit::uses_reserved_fd(&session_end) {
            return Err(io::Error::other("the node has reached its limit of open files"));
        }
        origin.is_tls = false;
        self.runtime.enter(|| spawn(session::run(self.clone(), session_end, origin, None)));
        Ok(client_end)
    }

    fn reject(&self, stream: Stream, is_tls: bool) {
        let metrics = self.node.metrics();
        metrics.total_connections_received.bump();
        metrics.rejected_connections.bump();
        // A handshake would hold the descriptor for too long.
        if !is_tls {
            stream.reject(MAX_CLIENTS_ERROR);
        }
    }

    fn set_keepalive(&self, stream: &Stream) -> io::Result<()> {
        let Some(interval) = self.settings().tcp_keepalive else { return Ok(()) };
        stream.set_tcp_options(|socket| socket.set_tcp_keepalive(&keepalive(interval)))
    }
}

/// The first probe after `interval` of idleness, the following ones faster.
fn keepalive(interval: Duration) -> TcpKeepalive {
    let interval = interval.min(KEEPALIVE_MAX);
    TcpKeepalive::new()
        .with_time(interval)
        .with_interval((interval / 3).max(Duration::from_secs(1)))
        .with_retries(KEEPALIVE_PROBES)
}
