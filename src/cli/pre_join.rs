//! The minimal server that a node runs while it waits to join a cluster, including
//! `KV.CLUSTER INIT`.
//!
//! ```text
//!  KV.CLUSTER INIT ─► asks each --join address whether it has or is creating a cluster
//!                      ├─ no, all are waiting ─► creates one; the others join by themselves
//!                      └─ yes, or unknown ─────► rejected: nothing is done
//!  KV.JOIN ──────────► -WAITING, or -FOUNDING during that check
//!  anything else ────► -CLUSTERDOWN
//! ```
//!
//! It also answers, with `-LOADING`, while a stalled disk keeps the node from opening its data
//! directory. Such a node may have a cluster, so it takes no part in the above.
//!
//! Invariant: of nodes that name each other in `--join`, no two create a cluster. Each enters
//! `Founding` before it queries the others, so of two concurrent attempts at least one sees the
//! other.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use kvorum_command::acl::user::{DEFAULT_USER, User};
use kvorum_command::spec::parse::is_keyword;
use kvorum_command::table::resolve;
use kvorum_config::members::member_text;
use kvorum_config::settings::Settings;
use kvorum_net::stream::Stream;
use kvorum_node::access::user_table::UserTable;
use kvorum_node::cluster::disk_state::SharedDiskState;
use kvorum_resp::reply::Reply;
use kvorum_resp::scanner::{RequestLimits, RequestScanner};
use kvorum_ring::member::Member;
use kvorum_runtime::info;
use kvorum_runtime::lock::{Condvar, Mutex};
use kvorum_runtime::task::{TaskSet, spawn, spawn_blocking};
use kvorum_runtime::time::{Instant, sleep, timeout};
use kvorum_server::origin::{ConnectionOrigin, DENIED_ERROR, ListenerRole};
use kvorum_server::session::admission::LOADING_ERROR;
use kvorum_server::sockets::ClientListeners;
use kvorum_server::tls_acceptor::TlsAcceptor;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Notify, oneshot};

use super::client::Client;

/// Maximum number of connections; further ones wait in the backlog.
const CONNECTIONS_MAX: usize = 64;

/// A connection that is idle for this long is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay after a failed accept, as when file descriptors run out.
const ACCEPT_RETRY: Duration = Duration::from_millis(50);

const CLUSTERDOWN_ERROR: &str =
    "CLUSTERDOWN this node is waiting to join a cluster (kvorum cluster init creates one)";
const WAITING_ERROR: &str =
    "WAITING that node is waiting too; kvorum cluster init creates a cluster";
const STALLED_ERROR: &str = "NOTREADY this node waits for its disk, which has stalled";
const FOUNDING_ERROR: &str = "FOUNDING that node is initializing a cluster";

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum PreJoinStage {
    /// Reading the data directory.
    #[default]
    Opening,
    Waiting,
    /// Checking that no other node has a cluster.
    Founding,
    /// The node creates the cluster.
    Founded,
}

/// State shared between the thread that tries to join and the tasks that serve clients.
#[derive(Debug, Default)]
pub(crate) struct PreJoinState {
    stage: Mutex<PreJoinStage>,
    founded: Condvar,
    begun: Notify,
}

impl PreJoinState {
    /// Signals that the node has started waiting.
    pub(crate) fn begin(&self) {
        self.transition(PreJoinStage::Opening, PreJoinStage::Waiting);
        self.begun.notify_one();
    }

    /// Sleeps for up to `timeout`. Returns `true`, early, if this node is to create a cluster.
    pub(crate) fn pause(&self, timeout: Duration) -> bool {
        let (mut stage, deadline) = (self.stage.lock(), Instant::after(timeout));
        while *stage != PreJoinStage::Founded && Instant::now() < deadline {
            self.founded.wait_until(&mut stage, deadline);
        }
        *stage == PreJoinStage::Founded
    }

    fn transition(&self, from: PreJoinStage, to: PreJoinStage) -> bool {
        let mut stage = self.stage.lock();
        let is_right = *stage == from;
        if is_right {
            *stage = to;
            self.founded.notify_all();
        }
        is_right
    }
}

/// The state shared by a waiting node's connections.
struct PreJoinServer {
    waiting: Arc<PreJoinState>,
    settings: Settings,
    tls: Option<Arc<TlsAcceptor>>,
    users: Arc<UserTable>,
    /// This node as it presents itself in a join request.
    own: String,
}

/// Serves clients while the node waits. Dropping the future closes their connections.
pub(crate) async fn serve(
    clients: &mut ClientListeners,
    settings: &Settings,
    tls: &Option<Arc<TlsAcceptor>>,
    users: &Arc<UserTable>,
    waiting: &Arc<PreJoinState>,
    disk: &SharedDiskState,
) -> Infallible {
    tokio::select! {
        biased;
        () = waiting.begun.notified() => {}
        () = disk.wait_for(|status| status.verdict.is_stalled) => {}
    }
    let own = member_text(&own_member(settings));
    let node = Arc::new(PreJoinServer {
        waiting: waiting.clone(),
        settings: settings.clone(),
        tls: tls.clone(),
        users: users.clone(),
        own,
    });
    let mut connections = TaskSet::default();
    loop {
        match clients.accept().await {
            // A Sentinel client goes on to the next node.
            Ok((_, origin)) if origin.role == ListenerRole::Sentinel => {}
            Ok((socket, origin)) => {
                let serving = serve_connection(node.clone(), socket, origin);
                connections.spawn(async move { drop(serving.await) });
            }
            Err(_) => sleep(ACCEPT_RETRY).await,
        }
        connections.wait_for_at_most(CONNECTIONS_MAX - 1).await;
    }
}

/// Awaits `open`, which may block its thread, and serves clients if the disk stalls meanwhile.
pub(crate) async fn serve_while_opening<T>(
    mut clients: ClientListeners,
    settings: &Settings,
    tls: &Option<Arc<TlsAcceptor>>,
    users: Arc<UserTable>,
    disk: Arc<SharedDiskState>,
    open: impl Future<Output = io::Result<T>>,
) -> io::Result<(ClientListeners, T)> {
    let (settings, tls, opening) = (settings.clone(), tls.clone(), Arc::default());
    let (stop, stopped) = oneshot::channel::<()>();
    let serving = spawn(async move {
        tokio::select! {
            biased;
            _ = stopped => {}
            never = serve(&mut clients, &settings, &tls, &users, &opening, &disk) => match never {},
        }
        clients
    });
    let opened = open.await;
    drop(stop);
    Ok((serving.await?, opened?))
}

/// Serves one connection until it closes, times out or sends an invalid request.
async fn serve_connection(
    node: Arc<PreJoinServer>,
    socket: Stream,
    mut origin: ConnectionOrigin,
) -> io::Result<()> {
    let Some(socket) = TlsAcceptor::secure(node.tls.as_deref(), socket, &mut origin).await else {
        return Ok(());
    };
    if origin.is_denied(&node.settings, &node.users) {
        socket.reject(DENIED_ERROR);
        return Ok(());
    }
    let Stream { mut reader, mut writer } = socket;
    let (mut scanner, mut input) = (RequestScanner::new(), BytesMut::new());
    let named = origin.certificate_user.and_then(|name| node.users.enabled(&name));
    let mut user =
        named.or(node.users.is_default_open().then(|| node.users.default_user())).cloned();
    loop {
        let mut out = Reply::default();
        let consumed = match scanner.scan(&input, &RequestLimits::unauthenticated()) {
            Ok(Some(consumed)) => consumed,
            Ok(None) => match timeout(IDLE_TIMEOUT, reader.read_buf(&mut input)).await?? {
                0 => return Ok(()),
                _ => continue,
            },
            Err(why) => {
                why.reply(&mut out);
                return writer.write_all(&out.bytes).await;
            }
        };
        let args: Vec<Vec<u8>> =
            scanner.arguments().slices(&input).into_iter().map(<[u8]>::to_vec).collect();
        input.advance(consumed);
        let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        let is_founding = node.run(&args, &mut user, &mut out).await;
        writer.write_all(&out.bytes).await?;
        if is_founding {
            // Only after the reply, because this closes all connections.
            node.waiting.transition(PreJoinStage::Founding, PreJoinStage::Founded);
        }
    }
}

impl PreJoinServer {
    /// Handles one request. Returns whether the node is to create a cluster.
    async fn run(&self, args: &[&[u8]], user: &mut Option<Arc<User>>, out: &mut Reply) -> bool {
        let is_opening = *self.waiting.stage.lock() == PreJoinStage::Opening;
        match args {
            [] => {}
            [name, member, ..] if is_keyword(name, "kv.join") && !is_opening => {
                // The node's own query, sent to another of its names, is not a conflict.
                let is_own = *member == self.own.as_bytes();
                let is_founding = *self.waiting.stage.lock() != PreJoinStage::Waiting && !is_own;
                out.error(if is_founding { FOUNDING_ERROR } else { WAITING_ERROR });
            }
            [name, login @ .., password] if is_keyword(name, "auth") => {
                let name = login.first().unwrap_or(&DEFAULT_USER);
                match self.users.authenticate(name, password) {
                    Some(known) => {
                        *user = Some(known.clone());
                        out.ok();
                    }
                    None if self.users.find(name).is_none() => {
                        out.error(
                            "LOADING this node knows no users before it has joined its cluster",
                        );
                    }
                    None => out.error("WRONGPASS invalid password"),
                }
            }
            [name, ..] if is_keyword(name, "kv.ready") && user.is_none() => {
                out.error("NOTREADY authenticate to see the reason")
            }
            [name, ..] if is_keyword(name, "kv.ready") && is_opening => out.error(STALLED_ERROR),
            _ if is_opening => out.error(LOADING_ERROR),
            _ if user.is_none() => out.error("NOAUTH Authentication required."),
            [name, what] if is_keyword(name, "kv.cluster") && is_keyword(what, "init") => {
                if let (Some(user), Ok(spec)) = (user, resolve(args))
                    && let Err(denial) = user.check(spec, args)
                {
                    out.error(denial.line(&user.name, spec));
                    return false;
                }
                match self.try_init().await {
                    Ok(reply) => {
                        out.array(1);
                        out.bulk(reply.as_bytes());
                        return true;
                    }
                    Err(why) => out.error(why),
                }
            }
            _ => out.error(CLUSTERDOWN_ERROR),
        }
        false
    }

    /// Checks whether this node may create a cluster. Returns the reply text or the error.
    async fn try_init(&self) -> Result<String, String> {
        if !self.waiting.transition(PreJoinStage::Waiting, PreJoinStage::Founding) {
            return Err("TRYAGAIN this node is already initializing a cluster".to_owned());
        }
        let (hosts, own) = (self.settings.join.clone().unwrap_or_default(), self.own.clone());
        let checked = spawn_blocking(move || {
            hosts.split(',').try_for_each(|host| check_no_cluster(host, &own))
        });
        let checked = checked.await.unwrap_or_else(|why| Err(format!("ERR {why}")));
        if let Err(why) = checked {
            self.waiting.transition(PreJoinStage::Founding, PreJoinStage::Waiting);
            return Err(format!("{why}. Nothing was done"));
        }
        let (node, cluster) = (self.settings.node, &self.settings.cluster);
        info!("initializing cluster {cluster}");
        Ok(format!("{node} is initializing cluster {cluster}; waiting nodes join automatically"))
    }
}

/// Checks that the node at `host` neither belongs to a cluster nor is creating one.
fn check_no_cluster(host: &str, own: &str) -> Result<(), String> {
    let reply = connect_to(host).and_then(|mut client| client.call(&["KV.JOIN", own]));
    match reply.map_err(|why| why.to_string()) {
        Ok(_) => Err(format!(
            "ERR {host} already belongs to a cluster, which this node joins automatically"
        )),
        Err(why) if why.starts_with("WAITING ") => Ok(()),
        Err(why) if why.starts_with("FOUNDING ") => {
            Err(format!("TRYAGAIN {host} is initializing a cluster right now"))
        }
        Err(why) => Err(format!(
            "ERR cannot tell whether {host} belongs to a cluster ({why}): start it, or leave it \
             out of --join"
        )),
    }
}

/// Connects to one of the nodes named by `--join`. `KV.JOIN` needs no login: it proves the secret.
pub(super) fn connect_to(host: &str) -> io::Result<Client> {
    let (host, port) = host.rsplit_once(':').expect("checked at the start");
    let host = host.trim_start_matches('[').trim_end_matches(']');
    Client::connect_anonymously(host, port.parse().map_err(io::Error::other)?)
}

/// This node as it presents itself in a join request.
pub(super) fn own_member(settings: &Settings) -> Member {
    let own = settings.own_member().clone();
    let weight = settings.weight.unwrap_or(own.weight);
    Member { zone: settings.zone.clone().unwrap_or(own.zone), weight, ..own }
}
