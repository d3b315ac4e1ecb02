//! Name resolution that tolerates a slow or failed name server.
//!
//! The C library waits seconds for each name server that is down, and cannot be interrupted. So a
//! lookup outlives the caller that started it, and its answer serves the next one.
//!
//! Invariants: at most one lookup of a name runs at a time. Every use of a name refreshes it. A
//! failed lookup keeps the last addresses; the peer handshake rejects a wrong host.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;

use tokio::sync::watch;

use kvorum_runtime::lock::Mutex;
use kvorum_runtime::task::spawn_blocking;
use kvorum_runtime::time::{Instant, timeout_at};
use kvorum_runtime::{if_simulated, warn};

/// For this long after the start of a lookup, its answer is preferred to the last addresses.
const FRESH_ANSWER_WAIT: Duration = Duration::from_millis(100);

/// How long a starting node waits for names: two name servers that are down, and a reserve.
const PRELOAD_WAIT_MAX: Duration = Duration::from_secs(15);
const PRELOAD_WARNING_AFTER: Duration = Duration::from_secs(2);

const NO_ANSWER: &str = "the resolver does not answer";

/// The addresses of a host. Blocks for as long as the name servers take.
pub(super) fn look_up(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if_simulated!(super::simulated::look_up(host, port));
    Ok((host, port).to_socket_addrs()?.collect())
}

fn look_up_endpoint(at: &str) -> io::Result<Vec<SocketAddr>> {
    let (host, port) = at.rsplit_once(':').ok_or(io::ErrorKind::InvalidInput)?;
    look_up(host, port.parse().map_err(io::Error::other)?)
}

#[derive(Debug, Default)]
struct NameState {
    /// The last addresses or, if there never were any, the last error.
    answer: Option<Result<Vec<SocketAddr>, String>>,
    lookup_since: Option<Instant>,
}

/// The last known addresses of names, and their running lookups.
#[derive(Debug, Default)]
pub struct Resolver {
    names: Mutex<BTreeMap<String, watch::Sender<NameState>>>,
}

impl Resolver {
    /// The addresses of `host:port`. Waits up to `limit` if none is known yet. Cancel-safe.
    ///
    /// # Errors
    /// The reason why no address is known.
    pub async fn resolve(&self, at: &str, limit: Duration) -> Result<Vec<SocketAddr>, String> {
        if let Ok(address) = at.parse() {
            return Ok(vec![address]);
        }
        let mut name = self.refresh(at);
        let deadline = match *name.borrow() {
            NameState { answer: Some(Ok(_)), lookup_since: Some(since) } => {
                since + FRESH_ANSWER_WAIT
            }
            _ => Instant::after(limit),
        };
        wait_for_lookup(&mut name, deadline).await;
        name.borrow().answer.clone().unwrap_or_else(|| Err(NO_ANSWER.to_owned()))
    }

    /// Looks up all of these at once, and waits a bounded time for the answers.
    pub async fn preload(&self, endpoints: Vec<&str>) {
        let started_at = Instant::now();
        let names = endpoints.into_iter().filter(|at| at.parse::<SocketAddr>().is_err());
        let lookups: Vec<_> = names.map(|at| (at, self.refresh(at))).collect();
        for (at, mut name) in lookups {
            if !wait_for_lookup(&mut name, started_at + PRELOAD_WARNING_AFTER).await {
                warn!(at, "{NO_ANSWER} yet; waiting for it before serving");
                wait_for_lookup(&mut name, started_at + PRELOAD_WAIT_MAX).await;
            }
        }
    }

    /// Starts a lookup unless one is running.
    fn refresh(&self, at: &str) -> watch::Receiver<NameState> {
        let mut names = self.names.lock();
        let name = names.entry(at.to_owned()).or_default();
        if name.borrow().lookup_since.is_none() {
            name.send_modify(|name| name.lookup_since = Some(Instant::now()));
            let (name, at) = (name.clone(), at.to_owned());
            spawn_blocking(move || {
                let answer = look_up_endpoint(&at).map_err(|why| why.to_string());
                name.send_modify(|name| {
                    name.lookup_since = None;
                    if answer.is_ok() || !matches!(name.answer, Some(Ok(_))) {
                        name.answer = Some(answer);
                    }
                });
            });
        }
        name.subscribe()
    }
}

/// Returns whether the lookup has ended.
async fn wait_for_lookup(name: &mut watch::Receiver<NameState>, deadline: Instant) -> bool {
    timeout_at(deadline, name.wait_for(|name| name.lookup_since.is_none())).await.is_ok()
}
