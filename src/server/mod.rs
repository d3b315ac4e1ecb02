//! The client's door: sessions that speak RESP.
//!
//! ```text
//!  accept ──► session: read ──► scan ──► dispatch ──► node (keys)      ──► replies ──► write
//!                                           └───────► connection, cluster, info, settings, saving, kv
//! ```

pub mod clients;
pub mod files;
pub mod linger;
pub mod output;

mod accepting;
mod caching;
mod chart;
mod client;
mod cluster;
mod connection;
mod convoy;
mod direct;
mod dispatch;
mod drawn;
mod functions;
mod greeting;
mod hearing;
mod info;
mod kv;
mod latency;
mod measure;
mod memory;
mod monitor;
mod order;
mod pauses;
mod process;
mod rates;
mod requests;
mod saving;
mod scripting;
mod session;
mod settings;
mod slowlog;
mod status;
mod subscribers;
mod transaction;
mod window;

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use parking_lot::RwLock;
use tokio::sync::Notify;
use tracing::warn;

use crate::config::settings::Settings;
use crate::node::Node;

use clients::Clients;
use drawn::Drawn;
use latency::Latency;
use pauses::Pauses;
use rates::Rates;
use slowlog::Slowlog;

/// Tells the engine what it has to know of the settings.
fn tell(node: &Node, settings: &Settings) {
    node.engine.set_maxmemory(settings.maxmemory);
    node.engine.set_fsync(settings.fsync);
    node.channels.set_pushed_max(settings.client_output_buffer_limit.pubsub.hard);
    node.channels.log_slower_than(settings.slowlog_log_slower_than);
    node.requests.set_busy_after(settings.busy_reply_threshold);
    let topology = node.cluster.topology();
    let members = topology.members().iter().map(|member| member.node);
    let peers: Vec<_> = members.filter(|member| *member != node.cluster.id()).collect();
    let password = settings.requirepass.as_ref().map(|password| password.reveal());
    node.cluster.keyring.set_password(password, &peers);
}

/// The client's door of one node.
#[derive(Debug)]
pub struct Server {
    pub(super) node: Arc<Node>,
    /// What the node was told; `CONFIG SET` changes some of it.
    settings: RwLock<Arc<Settings>>,
    /// Rises with every `CONFIG SET`, so that a session knows when to look again.
    pub(super) generation: AtomicU64,
    pub(super) clients: Clients,
    slowlog: Slowlog,
    latency: Latency,
    pauses: Pauses,
    rates: Rates,
    drawn: Drawn,
    /// The writes up to the last snapshot.
    pub(super) saved_writes: Arc<AtomicI64>,
    /// Told when a client wants the node to stop.
    pub(super) stop: Arc<Notify>,
}

impl Server {
    /// A door to `node`.
    pub fn new(node: Arc<Node>, mut settings: Settings) -> Arc<Server> {
        let (asked, possible) = (settings.maxclients, files::clients_max(0));
        if asked > possible {
            warn!(
                "maxclients is {possible} instead of {asked}: the system lets this process open no \
                 more files (see ulimit -n, or LimitNOFILE of systemd)"
            );
            settings.maxclients = possible;
        }
        tell(&node, &settings);
        node.channels.want(settings.notify_keyspace_events);
        let settings = RwLock::new(Arc::new(settings));
        let (clients, stop) = (Clients::default(), Arc::default());
        Arc::new(Server {
            node,
            settings,
            generation: AtomicU64::new(0),
            clients,
            slowlog: Slowlog::default(),
            latency: Latency::default(),
            pauses: Pauses::default(),
            rates: Rates::default(),
            drawn: Drawn::default(),
            saved_writes: Arc::default(),
            stop,
        })
    }

    /// Waits until a client wants the node to stop.
    pub async fn asked_to_stop(&self) {
        self.stop.notified().await;
    }

    pub(super) fn settings(&self) -> Arc<Settings> {
        self.settings.read().clone()
    }

    /// Changes settings; sessions see it with their next batch, the engine at once.
    pub(super) fn change(&self, change: impl FnOnce(&mut Settings)) {
        let mut current = self.settings.write();
        let mut next = (**current).clone();
        change(&mut next);
        tell(&self.node, &next);
        *current = Arc::new(next);
        self.generation.fetch_add(1, Ordering::Release);
    }
}
