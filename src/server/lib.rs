//! The client-facing server: the listener and the RESP sessions.
//!
//! ```text
//!  accept ─► session: read ─► scan ─► dispatch ─► node (key commands) ─► replies ─► write
//!                                        └──────► handlers (CLIENT, CLUSTER, INFO, KV.* …)
//! ```

mod client_pause;
pub mod client_registry;
pub mod fd_limit;
pub mod handlers;
mod identity;
mod import_gate;
pub mod linger;
mod listener;
pub mod origin;
pub mod output_limit;
pub mod session;
mod slot_map_cache;
pub mod sockets;
mod stats;
pub mod tls_acceptor;
pub mod user_source;

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use tokio::sync::{Notify, Semaphore};

use kvorum_config::settings::Settings;
use kvorum_config::tls::ClientAuth;
use kvorum_membership::member_settings::{MemberSettings, SizeLimit};
use kvorum_node::Node;
use kvorum_node::cluster::advertised_address::ListenerPorts;
use kvorum_runtime::lock::{Mutex, RwLock};
use kvorum_runtime::task::RuntimeHandle;
use kvorum_runtime::warn;

use client_pause::ClientPause;
use client_registry::ClientRegistry;
use import_gate::ImportGate;
use slot_map_cache::SlotMapCache;
use stats::events::EventLog;
use stats::history::StatsHistory;
use stats::hot_keys::HotKeySampler;
use stats::latency::LatencyMonitor;
use stats::rates::ThroughputSampler;
use stats::slowlog::Slowlog;
use tls_acceptor::TlsAcceptor;

/// The threads that reports may leave waiting for a stalled disk.
const REPORT_THREADS_MAX: usize = 16;

/// The settings that delete data. A policy from CONFIG SET is the cluster's, not this node's own.
fn member_settings(node: &Node, settings: &Settings) -> MemberSettings {
    let is_set = |name| settings.set_at_runtime.contains(name);
    let limit = |name, bytes| SizeLimit { bytes, is_set_at_runtime: is_set(name) };
    MemberSettings {
        maxmemory: limit("maxmemory", settings.maxmemory),
        maxdisk: limit("maxdisk", settings.maxdisk),
        policy: match is_set("maxmemory-policy") {
            true => node.limiter.settings.own().policy,
            false => settings.maxmemory_policy,
        },
        remove_lost_after_ms: settings.remove_lost_after.as_millis() as u64,
    }
}

/// Passes the runtime settings to the node.
fn apply_settings(node: &Node, settings: &Settings) {
    node.engine.set_maxmemory(settings.maxmemory);
    node.limiter.set_own_settings(member_settings(node, settings), None);
    node.topology.upgrade.set_held(settings.hold_upgrade);
    node.engine.set_fsync(settings.fsync);
    node.engine.scrubber.set_rate(settings.scrub_rate);
    node.cluster.disk.set_timeout(settings.disk_stall_timeout);
    node.pubsub.set_push_limit(settings.client_output_buffer_limit.pubsub.hard);
    node.pubsub.set_tracked_keys_max(settings.tracking_table_max_keys);
    node.pubsub.set_slowlog_threshold(settings.slowlog_log_slower_than);
    node.executor.local.scripting.set_busy_after(settings.busy_reply_threshold);
    let topology = node.cluster.topology();
    let members = topology.members().iter().map(|member| member.node);
    let peers: Vec<_> = members.filter(|member| *member != node.cluster.id()).collect();
    let password = settings.requirepass.as_ref().map(|password| password.reveal());
    node.cluster.keyring.set_password(password, &peers);
    node.cluster.encryption.set_mode(settings.peer_encryption);
    node.access.set_password(password);
    node.access.denials.set_count_max(settings.acl.log_len_max);
}

/// The state that all client sessions of a node share.
#[derive(Debug)]
pub struct Server {
    /// The node that executes the requests.
    pub node: Arc<Node>,
    /// The current settings; `CONFIG SET` replaces them.
    settings: RwLock<Arc<Settings>>,
    /// Incremented by every `CONFIG SET`, so that sessions know when to reload the settings.
    pub(crate) settings_generation: AtomicU64,
    /// Held while CONFIG REWRITE changes the configuration file.
    config_file_lock: Mutex<()>,
    /// The connected clients.
    pub clients: ClientRegistry,
    /// Set if the node has a TLS port, or `tls-cluster`.
    tls: Option<Arc<TlsAcceptor>>,
    /// The state of a running import.
    pub import_gate: ImportGate,
    /// Whether other machines can use the peer port without a secret. It is bound at the start.
    is_peer_port_open: bool,
    /// The runtime of the sessions.
    runtime: RuntimeHandle,
    report_threads: Arc<Semaphore>,
    slowlog: Slowlog,
    hot_keys: HotKeySampler,
    latency: LatencyMonitor,
    pauses: ClientPause,
    rates: ThroughputSampler,
    history: StatsHistory,
    events: EventLog,
    slot_map_cache: SlotMapCache,
    /// Notified when a client subscribes to Sentinel's events.
    sentinel_subscribed: Notify,
    /// The write count at the last snapshot.
    pub(crate) saved_writes: Arc<AtomicI64>,
    /// Notified when a client sends SHUTDOWN.
    pub stop: Arc<Notify>,
}

impl Server {
    /// Creates the server for `node`.
    pub fn new(
        node: Arc<Node>,
        mut settings: Settings,
        tls: Option<Arc<TlsAcceptor>>,
    ) -> Arc<Server> {
        let (configured, possible) = (settings.maxclients, fd_limit::clients_max(0));
        if configured > possible {
            warn!(
                "maxclients is {possible} instead of {configured}: the system lets this process open no \
                 more files (see ulimit -n, or LimitNOFILE of systemd)"
            );
            settings.maxclients = possible;
        }
        apply_settings(&node, &settings);
        let ports = ListenerPorts {
            sentinel: settings.sentinel_port,
            replica: settings.replica_port,
            tls: if settings.is_tls_only() { 0 } else { settings.tls.port },
            is_tls_only: settings.is_tls_only(),
        };
        node.cluster.set_listener_ports(node.cluster.id(), ports);
        node.pubsub.set_notify_classes(settings.notify_keyspace_events);
        let is_peer_port_open = settings.is_peer_port_open();
        let settings = RwLock::new(Arc::new(settings));
        let clients = ClientRegistry::new(node.cluster.id(), node.engine.start_count());
        let stop = Arc::default();
        let server = Arc::new(Server {
            node,
            settings,
            settings_generation: AtomicU64::new(0),
            config_file_lock: Mutex::default(),
            clients,
            tls,
            import_gate: ImportGate::default(),
            is_peer_port_open,
            runtime: RuntimeHandle::current(),
            report_threads: Arc::new(Semaphore::new(REPORT_THREADS_MAX)),
            slowlog: Slowlog::default(),
            hot_keys: HotKeySampler::default(),
            latency: LatencyMonitor::default(),
            pauses: ClientPause::default(),
            rates: ThroughputSampler::default(),
            history: StatsHistory::default(),
            events: EventLog::default(),
            slot_map_cache: SlotMapCache::default(),
            sentinel_subscribed: Notify::new(),
            saved_writes: Arc::default(),
            stop,
        });
        let weak = Arc::downgrade(&server);
        server.node.executor.local.scripting.set_info_source(move |sections| {
            let report = |server: Arc<Server>| handlers::info::report_for_script(&server, sections);
            weak.upgrade().map(report).unwrap_or_default()
        });
        server
    }

    /// Whether a TLS client must present a certificate.
    pub fn requires_client_certificate(&self) -> bool {
        self.tls.is_some() && self.settings().tls.auth_clients == ClientAuth::Required
    }

    /// Waits until a client sends SHUTDOWN.
    pub async fn shutdown_requested(&self) {
        self.stop.notified().await;
    }

    /// Wakes every connection when the users change, so that idle ones are checked too.
    async fn wake_on_user_changes(self: Arc<Server>) {
        let mut changes = self.node.access.changes();
        while changes.changed().await.is_ok() {
            self.clients.all().iter().for_each(|client| client.wake());
        }
    }

    /// The current settings.
    pub fn settings(&self) -> Arc<Settings> {
        self.settings.read().clone()
    }

    /// Updates the settings. The engine sees the change at once, sessions with their next batch.
    pub(crate) fn update_settings(&self, change: impl FnOnce(&mut Settings)) {
        let mut current = self.settings.write();
        let mut next = (**current).clone();
        change(&mut next);
        apply_settings(&self.node, &next);
        *current = Arc::new(next);
        self.settings_generation.fetch_add(1, Ordering::Release);
    }
}
