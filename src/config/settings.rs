//! The table of all settings, for startup and for CONFIG SET.
//!
//! A setting is a field of [`Settings`] and a descriptor in [`SETTINGS`]. Its flag, environment
//! variable, file key, help, `CONFIG GET` and `CONFIG SET` are derived from the descriptor. To add
//! a setting, add both here and document it in `docs/configuration.md`.
//!
//! Invariant of all [`Settings`] that [`super::resolve`] returns: this node is one of the members,
//! member ids and addresses are distinct, and every value is valid for its descriptor.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use kvorum_base::events::EventClassSet;
use kvorum_base::eviction_policy::EvictionPolicy;
use kvorum_base::fsync::FsyncPolicy;
use kvorum_base::id::NodeId;
use kvorum_base::limits::{
    CLIENTS_MAX, MEMORY_MAX, QUERY_BUFFER_MAX, REPLICAS_MAX, VALUE_SIZE_MAX,
};
use kvorum_ring::contract::{ConsistencyLevel, Contract};
use kvorum_ring::layout::Layout;
use kvorum_ring::member::{Address, Member};
use kvorum_ring::region::Home;

use super::acl::{AclSettings, pubsub_default};
use super::bind::BindAddresses;
use super::descriptor::SettingDefault::{Described, Value};
use super::descriptor::SettingDescriptor;
use super::descriptor::find_setting;
use super::keywords::{
    LogFormat, event_classes, eviction_policy, fsync, layout, level, linear_fsync, log_filter,
    log_format, only_yes, vnode_count,
};
use super::members::{home, join, member_text, members, region};
use super::memory_limit::maxmemory;
use super::output_limit::OutputLimits;
use super::parse::{
    InvalidValue, address, count, file_mode, host, host_names, micros, name, period, port, size,
    socket_path, yes_no, yes_or_no,
};
use super::redis_conf::RedisFiles;
use super::secret::{Secret, read_secret_file, secret, secret_also};
use super::tls::{ClientAuth, PeerEncryption, TlsProtocols, TlsSettings, user_field};

/// The complete configuration of a node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Settings {
    /// This node's id.
    pub node: NodeId,
    /// The addresses that all ports are bound to.
    pub bind: BindAddresses,
    /// The port for clients. If it is closed, the TLS port or a nominal one stands in for it.
    pub port: u16,
    /// Whether the node accepts no clients on `port` (`port 0`).
    pub is_port_closed: bool,
    /// The path of the Unix socket for clients, if any.
    pub unixsocket: Option<PathBuf>,
    /// Its permissions; 0 leaves them to the umask.
    pub unixsocketperm: u32,
    /// Connections that may wait to be accepted, on each listening socket.
    pub tcp_backlog: i32,
    /// The port for peers.
    pub peer_port: u16,
    /// The host advertised to clients and peers, if configured.
    pub announce_host: Option<String>,
    /// The address advertised to clients, if different.
    pub announce_client: Option<Address>,
    /// The address advertised to peers, if different.
    pub announce_peer: Option<Address>,
    /// The data directory. It may not exist yet.
    pub data_dir: PathBuf,
    /// Worker threads of the runtime.
    pub threads: usize,
    /// The cluster's name.
    pub cluster: String,
    /// The initial members, including this node, sorted by id.
    pub members: Vec<Member>,
    /// Nodes of a running cluster to join through.
    pub join: Option<String>,
    /// Whether a removed node may delete its data and join again.
    pub rejoin: bool,
    /// This node's zone, if configured separately from `members`.
    pub zone: Option<String>,
    /// The weight with which it joins a cluster, if not the default.
    pub weight: Option<u32>,
    /// This node's region, if configured separately from `members`.
    pub region: Option<String>,
    /// The home of the default keyspace in a new cluster, if configured.
    pub home: Option<Home>,
    /// Shared secret for node-to-node authentication.
    pub secret: Option<Secret>,
    /// A second secret that is accepted during a rotation.
    pub secret_also: Option<Secret>,
    /// Whether the links between nodes are encrypted.
    pub peer_encryption: PeerEncryption,
    /// The number of vnodes, a power of two.
    pub vnodes: u16,
    /// Which nodes coordinate, unless the cluster has recorded a layout.
    pub layout: Layout,
    /// Whether the operator named the layout; otherwise it follows from the number of members.
    pub is_layout_given: bool,
    /// The level of the default keyspace, if the operator named it.
    pub level: Option<ConsistencyLevel>,
    /// The fsync policy of that keyspace at level `linear`.
    pub linear_fsync: FsyncPolicy,
    /// The replication factor; see [`Settings::contract`].
    pub n: usize,
    /// The read quorum.
    pub r: usize,
    /// The write quorum.
    pub w: usize,
    /// The second R during a change of R; 0 if unset.
    pub r_also: usize,
    /// The second W during a change of W; 0 if unset.
    pub w_also: usize,
    /// Interval of anti-entropy repair for each vnode; zero runs it only after failures.
    pub exchange_interval: Duration,
    /// Rate limit for repair traffic, in bytes per second; 0 means no limit.
    pub exchange_rate: u64,
    /// Maximum size of the hints held for unreachable nodes, in bytes.
    pub hints_max: u64,
    /// How long the keys that repair has dropped are kept.
    pub set_aside_days: u64,
    /// A member that is unreachable for this long is removed; zero disables that.
    pub remove_lost_after: Duration,
    /// Whether an upgrade stays open, so that it can be rolled back.
    pub hold_upgrade: bool,
    /// Memory limit for keys, values and tables, in bytes; 0 means no limit.
    pub maxmemory: u64,
    /// Which keys of the default keyspace may be evicted.
    pub maxmemory_policy: EvictionPolicy,
    /// The limit of disk space, in bytes; 0: none.
    pub maxdisk: u64,
    /// When the write-ahead log is synced to disk.
    pub fsync: FsyncPolicy,
    /// A disk call that takes this long is a stall; zero disables the detection.
    pub disk_stall_timeout: Duration,
    /// Bytes per second that the weekly scrub reads; 0 turns it off.
    pub scrub_rate: u64,
    /// Size at which a log segment is sealed, in bytes.
    pub segment_size: u32,
    /// Number of lanes of a new log. An existing log keeps its count.
    pub lanes: u16,
    /// Whether to serve vnodes that have permanently lost records.
    pub accept_damage: bool,
    /// How long a command waits for other nodes.
    pub request_timeout: Duration,
    /// Bytes of unacknowledged changes buffered for each peer.
    pub stream_backlog_size: usize,
    /// How long they are buffered for an unreachable peer.
    pub stream_backlog_age: Duration,
    /// The client password.
    pub requirepass: Option<Secret>,
    /// Where the first users come from, and how their rules are read.
    pub acl: AclSettings,
    /// The file of the audit log, if any.
    pub audit_log: Option<PathBuf>,
    /// Whether only clients on this machine are accepted while there is no password.
    pub protected_mode: bool,
    /// Number of logical databases.
    pub databases: u16,
    /// After a script has run this long, clients blocked by it get `-BUSY`; zero disables that.
    pub busy_reply_threshold: Duration,
    /// Whether to close a client's connection when the coordinator of its in-flight write fails.
    pub uncertain_closes: bool,
    /// Whether a cluster in the layout `together` answers CLUSTER.
    pub cluster_enabled: bool,
    /// Whether a request for another master's slot is answered with MOVED, and not forwarded.
    pub cluster_redirects: bool,
    /// Whether DBSIZE, KEYS, SCAN and RANDOMKEY cover only the keys that this node coordinates.
    pub scan_own_slots: bool,
    /// The keyspace events to publish, unless CONFIG SET overrides them.
    pub notify_keyspace_events: EventClassSet,
    /// How long a thread with many busy clients may wait to batch their requests.
    pub linger: Duration,
    /// The slow log's threshold; `None` disables it.
    pub slowlog_log_slower_than: Option<Duration>,
    /// Maximum number of slow log entries.
    pub slowlog_max_len: usize,
    /// Maximum number of keys tracked for client-side caching; 0: no limit.
    pub tracking_table_max_keys: usize,
    /// The latency monitor's threshold; zero disables it.
    pub latency_monitor_threshold: Duration,
    /// Maximum number of client connections.
    pub maxclients: usize,
    /// Idle connections are closed after this long.
    pub timeout: Option<Duration>,
    /// The TCP keepalive interval.
    pub tcp_keepalive: Option<Duration>,
    /// The largest argument, in bytes.
    pub proto_max_bulk_len: usize,
    /// Maximum unprocessed input per connection, in bytes.
    pub client_query_buffer_limit: usize,
    /// Maximum unread output per connection.
    pub client_output_buffer_limit: OutputLimits,
    /// TLS for clients.
    pub tls: TlsSettings,
    /// The name under which Sentinel clients ask for the master.
    pub sentinel_master_name: String,
    /// The port that speaks only Sentinel's protocol; 0 if there is none.
    pub sentinel_port: u16,
    /// The password of that port.
    pub sentinel_password: Option<Secret>,
    /// The port on which this node presents itself as a replica; 0 if there is none.
    pub replica_port: u16,
    /// The HTTP port for probes, metrics and the console; 0 if there is none.
    pub admin_port: u16,
    /// The addresses that it is bound to.
    pub admin_bind: BindAddresses,
    /// Further host names under which it may be addressed; `*` stands for all.
    pub admin_hosts: Vec<String>,
    /// The log's filter, in the syntax of `tracing_subscriber::EnvFilter`.
    pub log: String,
    /// The log's format.
    pub log_format: LogFormat,
    /// The configuration file, if any.
    pub config: Option<PathBuf>,
    /// Where the Redis that this node replaces kept its data.
    pub redis_files: RedisFiles,
    /// Warnings about input that has no effect, one log line each.
    pub without_effect: Vec<String>,
    /// The [tuning parameters](super::tuning) that CONFIG SET has set, by name.
    pub tuning: BTreeMap<&'static str, String>,
    /// The names of the settings that CONFIG SET has set, which CONFIG REWRITE writes.
    pub set_at_runtime: BTreeSet<&'static str>,
}

impl Settings {
    /// This node's entry in `members`.
    pub fn own_member(&self) -> &Member {
        let own = self.members.iter().find(|member| member.node == self.node);
        own.expect("this node is one of the members")
    }

    /// The client port as Redis reports it: 0 if it is closed.
    pub fn open_port(&self) -> u16 {
        if self.is_port_closed { 0 } else { self.port }
    }

    /// Whether any TCP port gives access to the data.
    pub fn has_tcp_clients(&self) -> bool {
        !self.is_port_closed || self.replica_port != 0 || self.tls.port != 0
    }

    /// Whether TLS replaces plain TCP: on the Sentinel and replica ports, and for all of `--join`.
    pub fn is_tls_only(&self) -> bool {
        self.is_port_closed && self.tls.port != 0
    }

    /// Whether protected mode turns away the clients of other machines.
    pub fn is_protected(&self) -> bool {
        self.protected_mode && self.requirepass.is_none()
    }

    /// Whether protected mode keeps the peer port from other machines, because nothing would
    /// authenticate them.
    pub(super) fn is_peer_port_protected(&self) -> bool {
        self.is_protected() && self.secret.is_none() && self.bind.exposed().is_some()
    }

    /// The addresses of the peer port, if it has any.
    pub fn peer_bind(&self) -> Option<BindAddresses> {
        match self.is_peer_port_protected() {
            true => self.bind.loopback_only(),
            false => Some(self.bind.clone()),
        }
    }

    /// Whether other machines can use the peer port without a secret. A peer reads and writes all
    /// keys, so that would undermine whatever guards the client ports.
    pub fn is_peer_port_open(&self) -> bool {
        let is_also_empty = self.secret_also.as_ref().is_some_and(|also| also.reveal().is_empty());
        (self.secret.is_none() || is_also_empty)
            && self.peer_bind().is_some_and(|bind| bind.exposed().is_some())
    }

    /// N, R and W as configured; the topology caps them by the number of members.
    pub fn contract(&self) -> Contract {
        let contract = match self.level {
            Some(ConsistencyLevel::Linear) => Contract::linear(self.n, self.linear_fsync),
            _ => Contract::new(self.n, self.r, self.w),
        };
        contract.expect("checked at the start")
    }

    /// The second contract during a change of R or W.
    pub fn contract_also(&self) -> Option<Contract> {
        let (r, w) = self.r_w_also();
        let is_changed = self.r_also + self.w_also > 0;
        is_changed.then(|| Contract::new(self.n, r, w).expect("checked at the start"))
    }

    /// The second contract's R and W. An unset one equals the first contract's.
    pub(super) fn r_w_also(&self) -> (usize, usize) {
        let or = |also, stays| if also == 0 { stays } else { also };
        (or(self.r_also, self.r), or(self.w_also, self.w))
    }
}

/// Stores a parsed value in `field`.
fn set<T, E: Into<InvalidValue>>(field: &mut T, value: Result<T, E>) -> Result<(), InvalidValue> {
    *field = value.map_err(Into::into)?;
    Ok(())
}

fn address_or_empty(address: &Option<Address>) -> String {
    address.as_ref().map(ToString::to_string).unwrap_or_default()
}

fn optional_path(text: &str) -> Option<PathBuf> {
    (!text.is_empty()).then(|| text.into())
}

fn path_or_empty(path: &Option<PathBuf>) -> String {
    path.as_ref().map(|path| path.display().to_string()).unwrap_or_default()
}

const MB: u64 = 1 << 20;
const GB: u64 = 1 << 30;
const DAY_S: u64 = 86_400;

/// Upper bound for sizes; more than any disk or link can use.
const SIZE_MAX: u64 = 1 << 40;

/// Maximum number of lanes; more than any disk can use.
pub(super) const LANES_MAX: u16 = 64;

/// Defaults for descriptors.
const BASE: SettingDescriptor = SettingDescriptor {
    name: "",
    alias: None,
    group: "",
    value: "",
    default: Described("none"),
    help: "",
    read: |_, _| Ok(()),
    print: |_| String::new(),
    is_mutable: false,
    secret: false,
};

const NODE: SettingDescriptor = SettingDescriptor { group: "This node", ..BASE };
const CLUSTER: SettingDescriptor = SettingDescriptor { group: "Cluster", ..BASE };
const REPLICATION: SettingDescriptor =
    SettingDescriptor { group: "Replication (the same on every node)", ..BASE };
const REPAIR: SettingDescriptor =
    SettingDescriptor { group: "Repair (anti-entropy and hinted handoff)", ..BASE };
const STORAGE: SettingDescriptor = SettingDescriptor { group: "Memory and disk", ..BASE };
const PEERS: SettingDescriptor = SettingDescriptor { group: "Peers", ..BASE };
const CLIENTS: SettingDescriptor = SettingDescriptor { group: "Clients", is_mutable: true, ..BASE };
const TLS: SettingDescriptor =
    SettingDescriptor { group: "TLS for clients", is_mutable: true, ..BASE };
const USERS: SettingDescriptor = SettingDescriptor { group: "Users and audit", ..BASE };
const SENTINEL: SettingDescriptor = SettingDescriptor { group: "Sentinel clients", ..BASE };
const ADMIN: SettingDescriptor = SettingDescriptor { group: "Admin port (HTTP)", ..BASE };
const LOG: SettingDescriptor =
    SettingDescriptor { group: "Logging and configuration file", ..BASE };

/// All settings, in the order of the help.
#[rustfmt::skip]
pub static SETTINGS: &[SettingDescriptor] = &[
    SettingDescriptor { name: "node-id", value: "ID", default: Described("looked up by address in --members; 1 without --members"),
        help: "This node's id, from 1 to 65535. Keep it even after the disk was wiped: the node \
             recovers its data from the other replicas",
        read: |to, text| set(&mut to.node, count(text, 1..=65_535).map(NodeId)),
        print: |of| of.node.0.to_string(), ..NODE },
    SettingDescriptor { name: "bind", value: "ADDRESSES", default: Value("127.0.0.1"),
        help: "The IP addresses to listen on, separated by spaces; 0.0.0.0 or :: listens on all. \
             One that starts with - is skipped if the machine does not have it",
        read: |to, text| set(&mut to.bind, BindAddresses::parse(text)),
        print: |of| of.bind.to_string(), ..NODE },
    SettingDescriptor { name: "port", value: "PORT", default: Described("6379"),
        help: "The port for Redis clients. If --members names this node, the port given there is \
             the default. 0 accepts clients only on --unixsocket and --tls-port",
        read: |to, text| {
            to.is_port_closed = text == "0";
            if to.is_port_closed { Ok(()) } else { set(&mut to.port, port(text)) }
        },
        print: |of| of.open_port().to_string(), ..NODE },
    SettingDescriptor { name: "unixsocket", value: "PATH",
        help: "A Unix socket on which clients are accepted too",
        read: |to, text| set(&mut to.unixsocket, socket_path(text)),
        print: |of| path_or_empty(&of.unixsocket), ..NODE },
    SettingDescriptor { name: "unixsocketperm", value: "OCTAL", default: Value("0"),
        help: "The permissions of the Unix socket, such as 770; 0 leaves them to the umask",
        read: |to, text| set(&mut to.unixsocketperm, file_mode(text)),
        print: |of| format!("{:o}", of.unixsocketperm), ..NODE },
    SettingDescriptor { name: "tcp-backlog", value: "COUNT", default: Value("1024"),
        help: "Connections that may wait to be accepted, on each port. The kernel lowers it to \
             its somaxconn",
        read: |to, text| set(&mut to.tcp_backlog, count(text, 0..=i32::MAX as u64)),
        print: |of| of.tcp_backlog.to_string(), ..NODE },
    SettingDescriptor { name: "peer-port", value: "PORT", default: Described("the client port + 10000"),
        help: "The port for node-to-node traffic",
        read: |to, text| set(&mut to.peer_port, port(text)),
        print: |of| of.peer_port.to_string(), ..NODE },
    SettingDescriptor { name: "announce-host", value: "HOST", default: Described("this node's host in --members, else the bind address"),
        help: "The host advertised to clients and other nodes, if it is not the bind address. A \
             node that knows only a loopback address of itself advertises the address that the \
             client connected to",
        read: |to, text| set(&mut to.announce_host, host(text).map(Some)),
        print: |of| of.announce_host.clone().unwrap_or_default(), ..NODE },
    SettingDescriptor { name: "announce-client", value: "HOST[:PORT]", default: Described("--announce-host and the client port"),
        help: "The address advertised to clients, if it differs from the one for other nodes. \
             Every node reports it to its clients",
        read: |to, text| set(&mut to.announce_client, address(text).map(Some)),
        print: |of| address_or_empty(&of.announce_client), ..NODE },
    SettingDescriptor { name: "announce-peer", value: "HOST[:PORT]", default: Described("--announce-host and the peer port"),
        help: "The address advertised to other nodes, if it differs from the one for clients. \
             They learn it when this node joins or when they do; their --members takes \
             precedence",
        read: |to, text| set(&mut to.announce_peer, address(text).map(Some)),
        print: |of| address_or_empty(&of.announce_peer), ..NODE },
    SettingDescriptor { name: "data-dir", value: "DIR", default: Described("kvorum-data/nID"),
        help: "The data directory; created if missing",
        read: |to, text| { to.data_dir = text.into(); Ok(()) },
        print: |of| of.data_dir.display().to_string(), ..NODE },
    SettingDescriptor { name: "threads", value: "COUNT", default: Described("the number of cores minus 1, at least 1"),
        help: "Threads that serve connections",
        read: |to, text| set(&mut to.threads, count(text, 1..=1_024)),
        print: |of| of.threads.to_string(), ..NODE },

    SettingDescriptor { name: "cluster", value: "NAME", default: Value("kvorum"),
        help: "The cluster's name; nodes with a different name are rejected",
        read: |to, text| set(&mut to.cluster, name(text)),
        print: |of| of.cluster.clone(), ..CLUSTER },
    SettingDescriptor { name: "members", value: "LIST", default: Described("only this node"),
        help: "The initial members, up to 250: 1=host:6379,2=host:6379 and so on. Each may end \
             with @PEERPORT, ';region=NAME', ';zone=NAME' and ';weight=NUMBER' (quote the \
               semicolons for the shell). A node whose --node-id is not among them joins them",
        read: |to, text| set(&mut to.members, members(text)),
        print: |of| of.members.iter().map(member_text).collect::<Vec<_>>().join(","), ..CLUSTER },
    SettingDescriptor { name: "join", value: "HOST:PORT", default: Described("the nodes in --members, if --node-id is not among them"),
        help: "Join a running cluster through this node, or through one of several separated by \
             commas. A member that cannot find its peers asks these for their addresses",
        read: |to, text| set(&mut to.join, join(text).map(Some)),
        print: |of| of.join.clone().unwrap_or_default(), ..CLUSTER },
    SettingDescriptor { name: "rejoin", value: "yes|no", default: Value("no"),
        help: "Whether a removed node that is restarted to join again may delete its old data. \
             For containers that come back with their old volumes",
        read: |to, text| set(&mut to.rejoin, yes_no(text)),
        print: |of| yes_or_no(of.rejoin), ..CLUSTER },
    SettingDescriptor { name: "zone", value: "NAME", default: Described("the zone that the cluster has recorded"),
        help: "This node's failure domain, such as a rack or data centre: a key's replicas are \
             spread over zones. If the cluster has recorded another zone for this node, it is \
             changed to this one",
        read: |to, text| set(&mut to.zone, name(text).map(Some)),
        print: |of| of.zone.clone().unwrap_or_default(), ..CLUSTER },
    SettingDescriptor { name: "weight", value: "NUMBER", default: Described("1"),
        help: "The share of the data that this node asks for when it joins, from 0 to 1000; with 0 \
             it stores none. Later, kvorum cluster commit weight changes it",
        read: |to, text| set(&mut to.weight, count(text, 0..=1_000).map(Some)),
        print: |of| of.weight.map(|weight| weight.to_string()).unwrap_or_default(), ..CLUSTER },
    SettingDescriptor { name: "region", value: "NAME", default: Described("the region that the cluster has recorded"),
        help: "This node's region, a site far from the others. A node can join only a region that \
               the cluster has: see kvorum cluster commit region add",
        read: |to, text| set(&mut to.region, region(text).map(Some)),
        print: |of| of.region.clone().unwrap_or_default(), ..CLUSTER },
    SettingDescriptor { name: "home", value: "REGION", default: Described("the first member's region"),
        help: "The region that coordinates the default keyspace of a new cluster. With any, every \
               region reads and writes locally, and their writes merge; that needs level eventual",
        read: |to, text| set(&mut to.home, home(text).map(Some)),
        print: |of| of.home.as_ref().map_or("", Home::name).to_owned(), ..CLUSTER },
    SettingDescriptor { name: "secret", value: "TEXT", secret: true,
        help: "Shared secret for node-to-node authentication. Other users can see flags, so \
             prefer KVORUM_SECRET or --secret-file",
        read: |to, text| set(&mut to.secret, secret(text).map(Some)), ..CLUSTER },
    SettingDescriptor { name: "secret-file", value: "FILE",
        help: "A file that holds the secret",
        read: |to, text| read_secret_file(text, "secret", &mut to.secret, secret), ..CLUSTER },
    SettingDescriptor { name: "secret-also", value: "TEXT", secret: true,
        help: "A second secret that is also accepted, for rotating the secret",
        read: |to, text| set(&mut to.secret_also, secret_also(text).map(Some)), ..CLUSTER },
    SettingDescriptor { name: "secret-also-file", value: "FILE",
        help: "A file that holds the second secret",
        read: |to, text| read_secret_file(text, "secret-also", &mut to.secret_also, secret_also), ..CLUSTER },
    SettingDescriptor { name: "peer-encryption", value: "off|prefer|require", default: Described("prefer; require with --tls-cluster"), is_mutable: true,
        help: "Whether the links between nodes use TLS, which the secret authenticates. prefer: \
             with every node that can, for a rolling change. require: other nodes are rejected",
        read: |to, text| set(&mut to.peer_encryption, PeerEncryption::parse(text)),
        print: |of| of.peer_encryption.name().to_owned(), ..CLUSTER },
    SettingDescriptor { name: "tls-cluster", value: "yes|no", default: Value("no"),
        help: "Whether those links use --tls-cert-file and --tls-ca-cert-file at both ends, \
             instead of temporary keys",
        read: |to, text| set(&mut to.tls.is_for_peers, yes_no(text)),
        print: |of| yes_or_no(of.tls.is_for_peers), ..CLUSTER },
    SettingDescriptor { name: "vnodes", value: "COUNT", default: Described("256, or 1024 for more than 16 initial members"),
        help: "Number of partitions of the keys, a power of two up to 4096. It cannot be changed \
             later",
        read: |to, text| set(&mut to.vnodes, vnode_count(text)),
        print: |of| of.vnodes.to_string(), ..CLUSTER },
    SettingDescriptor { name: "hold-upgrade", value: "yes|no", default: Value("no"), is_mutable: true,
        help: "Keep an upgrade open, so that it can be rolled back. It becomes final once every \
             member runs the new release and none has this setting",
        read: |to, text| set(&mut to.hold_upgrade, yes_no(text)),
        print: |of| yes_or_no(of.hold_upgrade), ..CLUSTER },

    SettingDescriptor { name: "layout", value: "HOW", default: Described("together for up to N members, else spread"),
        help: "together: a single coordinator, like standalone Redis; a transaction, script or \
             command may use any keys. spread: sharded, like Redis Cluster; the keys of a script \
             need a common {hash tag}, and below level linear those of a transaction too",
        read: |to, text| set(&mut to.layout, layout(text)),
        print: |of| of.layout.name().to_owned(), ..CLUSTER },

    SettingDescriptor { name: "level", value: "LEVEL", default: Described("follows from --r and --w"),
        help: "eventual: every side of a network partition serves. quorum: no stale reads. \
             linear: every command is strictly serializable, by Raft; it is chosen when a cluster \
             is created",
        read: |to, text| set(&mut to.level, level(text).map(Some)),
        print: |of| of.level.map(|level| level.name().to_owned()).unwrap_or_default(), ..REPLICATION },
    SettingDescriptor { name: "linear-fsync", value: "WHEN", default: Value("always"),
        help: "With --level linear, always: a write is synced on a majority before it is \
             acknowledged. everysec: faster, but the cluster stops if a majority loses power at once",
        read: |to, text| set(&mut to.linear_fsync, linear_fsync(text)),
        print: |of| of.linear_fsync.name().to_owned(), ..REPLICATION },
    SettingDescriptor { name: "n", value: "COUNT", default: Value("3"),
        help: "N, the replication factor: how many nodes hold a copy of a key (capped by the \
             number of nodes)",
        read: |to, text| set(&mut to.n, replica_count(text)),
        print: |of| of.n.to_string(), ..REPLICATION },
    SettingDescriptor { name: "r", value: "COUNT", default: Value("1"),
        help: "R, the read quorum: how many replicas a read consults",
        read: |to, text| set(&mut to.r, replica_count(text)),
        print: |of| of.r.to_string(), ..REPLICATION },
    SettingDescriptor { name: "w", value: "COUNT", default: Described("2"),
        help: "W, the write quorum: how many replicas must have a write before it is \
             acknowledged. With R + W > N no read is stale, but the minority side of a network \
             partition returns errors",
        read: |to, text| set(&mut to.w, replica_count(text)),
        print: |of| of.w.to_string(), ..REPLICATION },
    SettingDescriptor { name: "r-also", value: "COUNT",
        help: "The second R during a rolling change of R or W: this node then meets both the old \
             and the new quorums",
        read: |to, text| set(&mut to.r_also, replica_count(text)),
        print: |of| unless_zero(of.r_also), ..REPLICATION },
    SettingDescriptor { name: "w-also", value: "COUNT",
        help: "The second W during a rolling change of R or W",
        read: |to, text| set(&mut to.w_also, replica_count(text)),
        print: |of| unless_zero(of.w_also), ..REPLICATION },

    SettingDescriptor { name: "exchange-interval", value: "SECONDS", default: Value("10"),
        help: "Interval of anti-entropy repair for each vnode, in seconds; 0 repairs only after \
             failures",
        read: |to, text| set(&mut to.exchange_interval, period(text).map(Option::unwrap_or_default)),
        print: |of| of.exchange_interval.as_secs().to_string(), ..REPAIR },
    SettingDescriptor { name: "exchange-rate", value: "SIZE", default: Value("32mb"),
        help: "Maximum bytes per second that this node sends for repair, at least 1mb; 0 means \
             no limit",
        read: |to, text| set(&mut to.exchange_rate, size(text, 0..=SIZE_MAX).map(|rate| if rate == 0 { 0 } else { MB.max(rate) })),
        print: |of| of.exchange_rate.to_string(), ..REPAIR },
    SettingDescriptor { name: "hints-max", value: "SIZE", default: Value("256mb"),
        help: "Maximum size of the hints that this node holds for unreachable nodes (hinted \
             handoff), within an eighth of maxmemory and of maxdisk. Beyond it, writes that need \
             a sloppy quorum are rejected",
        read: |to, text| set(&mut to.hints_max, size(text, 0..=SIZE_MAX)),
        print: |of| of.hints_max.to_string(), ..REPAIR },
    SettingDescriptor { name: "set-aside-days", value: "DAYS", default: Value("7"),
        help: "How long a node keeps a copy of the keys that repair drops because the other \
             replicas lack them, within a twentieth of the disk or of maxdisk; 0 keeps none",
        read: |to, text| set(&mut to.set_aside_days, count(text, 0..=3_650)),
        print: |of| of.set_aside_days.to_string(), ..REPAIR },
    SettingDescriptor { name: "remove-lost-after", value: "SECONDS", default: Value("0"),
        help: "Remove a member that has been unreachable for this many seconds and re-replicate \
             its data, if at least N members remain; 0 never removes one automatically",
        read: |to, text| set(&mut to.remove_lost_after, period(text).map(Option::unwrap_or_default)),
        print: |of| of.remove_lost_after.as_secs().to_string(), ..REPAIR },

    SettingDescriptor { name: "maxmemory", value: "SIZE", default: Value("0"), is_mutable: true,
        help: "Memory limit for keys, values and their tables. Beyond it, values and keys that \
             were not used recently are kept on disk only, or keys are evicted by \
             --maxmemory-policy. 0 means no limit, and 60% that share of the container's or \
             machine's memory",
        read: |to, text| set(&mut to.maxmemory, maxmemory(text)),
        print: |of| of.maxmemory.to_string(), ..STORAGE },
    SettingDescriptor { name: "maxmemory-policy", value: "POLICY", default: Value("noeviction"), is_mutable: true,
        help: "Which keys are deleted to stay within --maxmemory, or within --maxdisk if that is \
             set: noeviction, allkeys-lru, allkeys-lfu, allkeys-random, volatile-lru, \
             volatile-lfu, volatile-random or volatile-ttl",
        read: |to, text| set(&mut to.maxmemory_policy, eviction_policy(text)),
        print: |of| of.maxmemory_policy.name().to_owned(), ..STORAGE },
    SettingDescriptor { name: "maxdisk", value: "SIZE", default: Value("0"), is_mutable: true,
        help: "Disk space for the write-ahead log, of which the data may fill a third. Beyond \
             that, keys are evicted by --maxmemory-policy, or writes fail with -OOM. 0 means no \
             limit",
        read: |to, text| set(&mut to.maxdisk, size(text, 0..=MEMORY_MAX)),
        print: |of| of.maxdisk.to_string(), ..STORAGE },
    SettingDescriptor { name: "appendonly", value: "yes", default: Value("yes"), is_mutable: true,
        help: "Only yes: the write-ahead log is the data store",
        read: |_, text| only_yes(text),
        print: |_| "yes".to_owned(), ..STORAGE },
    SettingDescriptor { name: "appendfsync", alias: Some("fsync"), value: "WHEN", default: Value("everysec"), is_mutable: true,
        help: "When writes are synced to disk: always (before they are acknowledged), everysec, \
             or no (left to the operating system). A killed process loses nothing with any of \
             them",
        read: |to, text| set(&mut to.fsync, fsync(text)),
        print: |of| of.fsync.name().to_owned(), ..STORAGE },
    SettingDescriptor { name: "disk-stall-timeout", value: "SECONDS", default: Value("5"), is_mutable: true,
        help: "A node whose disk does not answer for this many seconds steps down, if other nodes \
             can take over; 0 never steps down",
        read: |to, text| set(&mut to.disk_stall_timeout, period(text).map(Option::unwrap_or_default)),
        print: |of| of.disk_stall_timeout.as_secs().to_string(), ..STORAGE },
    SettingDescriptor { name: "scrub-rate", value: "SIZE", default: Value("16mb"), is_mutable: true,
        help: "Bytes per second at which the weekly scrub reads the write-ahead log to find damage; \
             at least 1mb. With 0, only kvorum repair --scrub starts one, at full speed",
        read: |to, text| set(&mut to.scrub_rate, size(text, 0..=SIZE_MAX).map(|rate| if rate == 0 { 0 } else { MB.max(rate) })),
        print: |of| of.scrub_rate.to_string(), ..STORAGE },
    SettingDescriptor { name: "segment-size", value: "SIZE", default: Value("64mb"),
        help: "Maximum size of the write-ahead log's segment files, from 1mb to 1gb",
        read: |to, text| set(&mut to.segment_size, size(text, MB..=GB)),
        print: |of| of.segment_size.to_string(), ..STORAGE },
    SettingDescriptor { name: "lanes", value: "COUNT", default: Described("1 if the layout is together, else half the threads"),
        help: "Number of parallel write-ahead logs. Applies only to a new --data-dir; an \
             existing one keeps its count",
        read: |to, text| set(&mut to.lanes, count(text, 1..=LANES_MAX.into())),
        print: |of| of.lanes.to_string(), ..STORAGE },
    SettingDescriptor { name: "accept-damage", value: "yes|no", default: Value("no"),
        help: "Serve vnodes whose log has lost records that no replica can restore",
        read: |to, text| set(&mut to.accept_damage, yes_no(text)),
        print: |of| yes_or_no(of.accept_damage), ..STORAGE },

    SettingDescriptor { name: "request-timeout-ms", value: "MS", default: Value("2000"),
        help: "How long a command waits for other nodes to respond, in milliseconds",
        read: |to, text| set(&mut to.request_timeout, count(text, 1..=600_000).map(Duration::from_millis)),
        print: |of| of.request_timeout.as_millis().to_string(), ..PEERS },
    SettingDescriptor { name: "stream-backlog-size", value: "SIZE", default: Value("64mb"),
        help: "Replication backlog for each peer: unacknowledged changes that are resent when it \
             reconnects. Beyond this size they are dropped, and the peer catches up by \
             anti-entropy repair",
        read: |to, text| set(&mut to.stream_backlog_size, size(text, MB..=SIZE_MAX)),
        print: |of| of.stream_backlog_size.to_string(), ..PEERS },
    SettingDescriptor { name: "stream-backlog-age", value: "SECONDS", default: Value("600"),
        help: "How long the replication backlog is kept for an unreachable peer",
        read: |to, text| set(&mut to.stream_backlog_age, count(text, 1..=7 * DAY_S).map(Duration::from_secs)),
        print: |of| of.stream_backlog_age.as_secs().to_string(), ..PEERS },

    SettingDescriptor { name: "requirepass", value: "PASSWORD", secret: true,
        help: "The password that clients must give with AUTH",
        read: |to, text| { to.requirepass = (!text.is_empty()).then(|| Secret::new(text)); Ok(()) },
        print: |of| of.requirepass.as_ref().map_or("", Secret::reveal).to_owned(), ..CLIENTS },
    SettingDescriptor { name: "protected-mode", value: "yes|no", default: Value("no"),
        help: "Whether clients on other machines are rejected while there is no password",
        read: |to, text| set(&mut to.protected_mode, yes_no(text)),
        print: |of| yes_or_no(of.protected_mode), ..CLIENTS },
    SettingDescriptor { name: "databases", value: "COUNT", default: Value("16"), is_mutable: false,
        help: "Number of databases for SELECT, up to 255",
        read: |to, text| set(&mut to.databases, count(text, 1..=255)),
        print: |of| of.databases.to_string(), ..CLIENTS },
    SettingDescriptor { name: "busy-reply-threshold", alias: Some("lua-time-limit"), value: "MS", default: Value("5000"),
        help: "Milliseconds a script may run before the clients that it blocks get -BUSY; 0 \
             disables that",
        read: |to, text| set(&mut to.busy_reply_threshold, count(text, 0..=u64::MAX >> 1).map(Duration::from_millis)),
        print: |of| of.busy_reply_threshold.as_millis().to_string(), ..CLIENTS },
    SettingDescriptor { name: "uncertain-closes", value: "yes|no", default: Described("yes if the layout is together, else no"), is_mutable: true,
        help: "What happens to in-flight writes when their coordinator fails: yes closes the \
             client's connection, as a Redis failure would, so that client libraries reconnect \
             and retry; no replies -UNCERTAIN",
        read: |to, text| set(&mut to.uncertain_closes, yes_no(text)),
        print: |of| yes_or_no(of.uncertain_closes), ..CLIENTS },
    SettingDescriptor { name: "cluster-enabled", value: "yes|no", default: Value("yes"), is_mutable: false,
        help: "With the layout together, no makes the cluster look like one standalone Redis: CLUSTER \
             is refused, so libraries that detect a cluster stay plain clients",
        read: |to, text| set(&mut to.cluster_enabled, yes_no(text)),
        print: |of| yes_or_no(of.cluster_enabled), ..CLIENTS },
    SettingDescriptor { name: "cluster-redirects", value: "yes|no", default: Value("no"),
        help: "Whether a request for another master's slot gets MOVED, as in Redis Cluster, so that \
             cluster clients reload their slot map. Plain clients then work only at the master",
        read: |to, text| set(&mut to.cluster_redirects, yes_no(text)),
        print: |of| yes_or_no(of.cluster_redirects), ..CLIENTS },
    SettingDescriptor { name: "scan-own-slots", value: "yes|no", default: Value("no"),
        help: "With the layout spread, whether DBSIZE, KEYS, SCAN and RANDOMKEY cover only the \
             keys that this node coordinates, as in Redis Cluster. For clients that ask every master",
        read: |to, text| set(&mut to.scan_own_slots, yes_no(text)),
        print: |of| yes_or_no(of.scan_own_slots), ..CLIENTS },
    SettingDescriptor { name: "notify-keyspace-events", value: "LETTERS",
        help: "Which keyspace events are published, in Redis's notation, such as KEA or Ex. \
             CONFIG SET changes it on all nodes",
        read: |to, text| set(&mut to.notify_keyspace_events, event_classes(text)),
        print: |of| of.notify_keyspace_events.to_string(), ..CLIENTS },
    SettingDescriptor { name: "linger-us", value: "MICROSECONDS", default: Value("0"),
        help: "How long a thread with dozens of busy clients may wait to batch their requests, \
             such as 100: saves CPU and adds latency",
        read: |to, text| set(&mut to.linger, count(text, 0..=1_000).map(Duration::from_micros)),
        print: |of| of.linger.as_micros().to_string(), ..CLIENTS },
    SettingDescriptor { name: "slowlog-log-slower-than", value: "MICROSECONDS", default: Value("10000"),
        help: "Commands that run for at least this long are recorded in the SLOWLOG of the \
             client's node; -1 disables it",
        read: |to, text| set(&mut to.slowlog_log_slower_than, micros(text)),
        print: |of| of.slowlog_log_slower_than.map_or("-1".to_owned(), |least| least.as_micros().to_string()), ..CLIENTS },
    SettingDescriptor { name: "slowlog-max-len", value: "COUNT", default: Value("128"),
        help: "Maximum number of SLOWLOG entries",
        read: |to, text| set(&mut to.slowlog_max_len, count(text, 0..=u64::MAX >> 1)),
        print: |of| of.slowlog_max_len.to_string(), ..CLIENTS },
    SettingDescriptor { name: "tracking-table-max-keys", value: "COUNT", default: Value("1000000"),
        help: "Maximum number of keys that this node tracks for client-side caching; 0 means no \
             limit",
        read: |to, text| set(&mut to.tracking_table_max_keys, count(text, 0..=u64::MAX >> 1)),
        print: |of| of.tracking_table_max_keys.to_string(), ..CLIENTS },
    SettingDescriptor { name: "latency-monitor-threshold", value: "MS", default: Value("0"),
        help: "Commands that take at least this long on this node are recorded for LATENCY; 0 \
             disables it",
        read: |to, text| set(&mut to.latency_monitor_threshold, count(text, 0..=u64::MAX >> 1).map(Duration::from_millis)),
        print: |of| of.latency_monitor_threshold.as_millis().to_string(), ..CLIENTS },
    SettingDescriptor { name: "maxclients", value: "COUNT", default: Value("10000"),
        help: "Maximum number of client connections",
        read: |to, text| set(&mut to.maxclients, count(text, 1..=CLIENTS_MAX as u64)),
        print: |of| of.maxclients.to_string(), ..CLIENTS },
    SettingDescriptor { name: "timeout", value: "SECONDS", default: Value("0"),
        help: "Close connections that have been idle for this long; 0 disables that",
        read: |to, text| set(&mut to.timeout, period(text)),
        print: |of| of.timeout.unwrap_or_default().as_secs().to_string(), ..CLIENTS },
    SettingDescriptor { name: "tcp-keepalive", value: "SECONDS", default: Value("300"),
        help: "Interval of TCP keepalive probes on idle connections; 0 disables them",
        read: |to, text| set(&mut to.tcp_keepalive, period(text)),
        print: |of| of.tcp_keepalive.unwrap_or_default().as_secs().to_string(), ..CLIENTS },
    SettingDescriptor { name: "proto-max-bulk-len", value: "SIZE", default: Value("512mb"),
        help: "Maximum size of a value or argument",
        read: |to, text| set(&mut to.proto_max_bulk_len, size(text, MB..=VALUE_SIZE_MAX as u64)),
        print: |of| of.proto_max_bulk_len.to_string(), ..CLIENTS },
    SettingDescriptor { name: "client-query-buffer-limit", value: "SIZE", default: Value("1gb"),
        help: "Maximum unprocessed input of a connection before it is closed",
        read: |to, text| set(&mut to.client_query_buffer_limit, size(text, MB..=QUERY_BUFFER_MAX as u64)),
        print: |of| of.client_query_buffer_limit.to_string(), ..CLIENTS },
    SettingDescriptor { name: "client-output-buffer-limit", value: "SIZE", default: Value("1gb"),
        help: "Maximum unread output of a connection before it is closed; 0 means no limit. Also \
             in Redis's form, 'normal HARD SOFT SECONDS', and 'pubsub HARD SOFT SECONDS' for \
             subscribers",
        read: |to, text| {
            let changed = to.client_output_buffer_limit.updated_from(text);
            set(&mut to.client_output_buffer_limit, changed)
        },
        print: |of| of.client_output_buffer_limit.to_string(), ..CLIENTS },

    SettingDescriptor { name: "tls-port", value: "PORT", default: Value("0"), is_mutable: false,
        help: "A port for clients that use TLS; 0 opens none. With --port 0 it is the only one",
        read: |to, text| set(&mut to.tls.port, count(text, 0..=65_535)),
        print: |of| of.tls.port.to_string(), ..TLS },
    SettingDescriptor { name: "tls-cert-file", value: "FILE",
        help: "The node's certificate and its issuers', in PEM form; reloaded when it changes",
        read: |to, text| { to.tls.cert_file = optional_path(text); Ok(()) },
        print: |of| path_or_empty(&of.tls.cert_file), ..TLS },
    SettingDescriptor { name: "tls-key-file", value: "FILE",
        help: "Its private key, not encrypted",
        read: |to, text| { to.tls.key_file = optional_path(text); Ok(()) },
        print: |of| path_or_empty(&of.tls.key_file), ..TLS },
    SettingDescriptor { name: "tls-ca-cert-file", value: "FILE",
        help: "The authorities that sign the certificates of clients and of other nodes",
        read: |to, text| { to.tls.ca_cert_file = optional_path(text); Ok(()) },
        print: |of| path_or_empty(&of.tls.ca_cert_file), ..TLS },
    SettingDescriptor { name: "tls-ca-cert-dir", value: "DIR",
        help: "A directory with more such files",
        read: |to, text| { to.tls.ca_cert_dir = optional_path(text); Ok(()) },
        print: |of| path_or_empty(&of.tls.ca_cert_dir), ..TLS },
    SettingDescriptor { name: "tls-auth-clients", value: "yes|no|optional", default: Value("yes"),
        help: "Whether clients must present a certificate",
        read: |to, text| set(&mut to.tls.auth_clients, ClientAuth::parse(text)),
        print: |of| of.tls.auth_clients.name().to_owned(), ..TLS },
    SettingDescriptor { name: "tls-auth-clients-user", value: "CN|off", default: Value("off"),
        help: "CN: a client is logged in as the user named by its certificate's common name",
        read: |to, text| set(&mut to.tls.is_user_from_certificate, user_field(text)),
        print: |of| if of.tls.is_user_from_certificate { "CN" } else { "off" }.to_owned(), ..TLS },
    SettingDescriptor { name: "tls-protocols", value: "VERSIONS", default: Value("TLSv1.2 TLSv1.3"),
        help: "The allowed versions of TLS",
        read: |to, text| set(&mut to.tls.protocols, TlsProtocols::parse(text)),
        print: |of| of.tls.protocols.name().to_owned(), ..TLS },
    SettingDescriptor { name: "tls-client-cert-file", value: "FILE", is_mutable: false,
        help: "The certificate that this node presents for --join and --tls-cluster, if not \
             --tls-cert-file",
        read: |to, text| { to.tls.client_cert_file = optional_path(text); Ok(()) },
        print: |of| path_or_empty(&of.tls.client_cert_file), ..TLS },
    SettingDescriptor { name: "tls-client-key-file", value: "FILE", is_mutable: false,
        help: "Its private key",
        read: |to, text| { to.tls.client_key_file = optional_path(text); Ok(()) },
        print: |of| path_or_empty(&of.tls.client_key_file), ..TLS },
    SettingDescriptor { name: "tls-handshake-timeout", value: "SECONDS", default: Value("10"),
        help: "How long a client's handshake may take",
        read: |to, text| set(&mut to.tls.handshake_timeout, count(text, 1..=3_600).map(Duration::from_secs)),
        print: |of| of.tls.handshake_timeout.as_secs().to_string(), ..TLS },
    SettingDescriptor { name: "tls-handshakes-max", value: "COUNT", default: Value("1024"), is_mutable: false,
        help: "Maximum number of unfinished handshakes; further connections are closed",
        read: |to, text| set(&mut to.tls.handshakes_max, count(text, 1..=CLIENTS_MAX as u64)),
        print: |of| of.tls.handshakes_max.to_string(), ..TLS },

    SettingDescriptor { name: "aclfile", value: "FILE",
        help: "A file with a line `user NAME RULE …` for each user, as in Redis. It gives a new \
             cluster its users; after that, ACL LOAD applies it and ACL SAVE writes it",
        read: |to, text| { to.acl.file = optional_path(text); Ok(()) },
        print: |of| path_or_empty(&of.acl.file), ..USERS },
    SettingDescriptor { name: "acl-users", value: "LINES", secret: true,
        help: "The lines of such a file, instead of --aclfile. Other users can see flags, so prefer \
             the variable or the configuration file",
        read: |to, text| { to.acl.lines = (!text.is_empty()).then(|| Secret::new(text)); Ok(()) },
        print: |of| of.acl.lines.as_ref().map_or("", Secret::reveal).to_owned(), ..USERS },
    SettingDescriptor { name: "acl-pubsub-default", value: "RULE", default: Value("resetchannels"), is_mutable: true,
        help: "The channels of a new user: resetchannels (none) or allchannels",
        read: |to, text| set(&mut to.acl.has_all_channels, pubsub_default(text)),
        print: |of| if of.acl.has_all_channels { "allchannels" } else { "resetchannels" }.to_owned(), ..USERS },
    SettingDescriptor { name: "acllog-max-len", value: "COUNT", default: Value("128"), is_mutable: true,
        help: "Entries that ACL LOG keeps",
        read: |to, text| set(&mut to.acl.log_len_max, count(text, 0..=u64::MAX >> 1)),
        print: |of| of.acl.log_len_max.to_string(), ..USERS },
    SettingDescriptor { name: "audit-log", value: "FILE",
        help: "A file that gets a JSON line for each failed login, denied command, and change of \
             users, settings or members",
        read: |to, text| { to.audit_log = optional_path(text); Ok(()) },
        print: |of| path_or_empty(&of.audit_log), ..USERS },
    SettingDescriptor { name: "sentinel-master-name", value: "NAME", default: Value("mymaster"),
        help: "The name under which Sentinel clients ask for the master",
        read: |to, text| set(&mut to.sentinel_master_name, name(text)),
        print: |of| of.sentinel_master_name.clone(), ..SENTINEL },
    SettingDescriptor { name: "sentinel-port", value: "PORT", default: Value("0"),
        help: "A port that speaks only Sentinel's protocol, such as 26379; 0 opens none. The \
             client port answers SENTINEL too",
        read: |to, text| set(&mut to.sentinel_port, count(text, 0..=65_535)),
        print: |of| of.sentinel_port.to_string(), ..SENTINEL },
    SettingDescriptor { name: "sentinel-password", value: "PASSWORD", secret: true,
        help: "The password of --sentinel-port, where --requirepass does not apply",
        read: |to, text| set(&mut to.sentinel_password, secret(text).map(Some)), ..SENTINEL },
    SettingDescriptor { name: "replica-port", value: "PORT", default: Value("0"),
        help: "A port whose connections start READONLY and see the role slave, for Sentinel \
             clients that read from replicas; 0 opens none",
        read: |to, text| set(&mut to.replica_port, count(text, 0..=65_535)),
        print: |of| of.replica_port.to_string(), ..SENTINEL },

    SettingDescriptor { name: "admin-port", value: "PORT", default: Value("0"),
        help: "An HTTP port, such as 8379, for the web console, /metrics, /healthz and /readyz; 0 \
             opens none. It speaks HTTPS if --tls-port is set",
        read: |to, text| set(&mut to.admin_port, count(text, 0..=65_535)),
        print: |of| of.admin_port.to_string(), ..ADMIN },
    SettingDescriptor { name: "admin-bind", value: "ADDRESSES", default: Value("127.0.0.1"),
        help: "The IP addresses of the admin port, written as for --bind",
        read: |to, text| set(&mut to.admin_bind, BindAddresses::parse(text)),
        print: |of| of.admin_bind.to_string(), ..ADMIN },
    SettingDescriptor { name: "admin-hosts", value: "NAMES",
        help: "Host names under which the admin port is reached, besides IP addresses, localhost \
             and this node's advertised host; * allows all. Others are rejected, against DNS \
             rebinding",
        read: |to, text| set(&mut to.admin_hosts, host_names(text)),
        print: |of| of.admin_hosts.join(" "), ..ADMIN },

    SettingDescriptor { name: "log", value: "FILTER", default: Value("info"),
        help: "What is logged to standard error: error, warn, info, debug, trace, or by module, \
             as in info,kvorum::peer=debug",
        read: |to, text| set(&mut to.log, log_filter(text)),
        print: |of| of.log.clone(), ..LOG },
    SettingDescriptor { name: "log-format", value: "FORMAT", default: Value("text"),
        help: "text for people, json for machines",
        read: |to, text| set(&mut to.log_format, log_format(text)),
        print: |of| of.log_format.name().to_owned(), ..LOG },
    SettingDescriptor { name: "config", value: "FILE",
        help: "A TOML file with settings, each under the name of its flag, or a redis.conf",
        read: |to, text| { to.config = Some(text.into()); Ok(()) },
        print: |of| path_or_empty(&of.config), ..LOG },
];

fn replica_count(text: &str) -> Result<usize, InvalidValue> {
    count(text, 1..=REPLICAS_MAX as u64)
}

fn unless_zero(number: usize) -> String {
    if number == 0 { String::new() } else { number.to_string() }
}

#[doc(hidden)]
#[deprecated(note = "renamed to `SETTINGS`")]
pub use self::SETTINGS as ROWS;

/// Passes settings to a child process: as flags, with secrets as environment variables.
impl Settings {
    /// The arguments that start `kvorum` as this node. Secrets go by
    /// [`Settings::server_environment`] instead. File settings are left out, because their contents
    /// are passed.
    pub fn server_arguments(&self) -> Vec<OsString> {
        let mut arguments = vec![OsString::from("server")];
        for descriptor in
            SETTINGS.iter().filter(|descriptor| !descriptor.secret && descriptor.name != "config")
        {
            let text = (descriptor.print)(self);
            // Naming the default layout would bind the cluster to it.
            if !text.is_empty() && (descriptor.name != "layout" || self.is_layout_given) {
                arguments.extend([format!("--{}", descriptor.name).into(), text.into()]);
            }
        }
        arguments
    }

    /// The environment variables that go with [`Settings::server_arguments`].
    pub fn server_environment(&self) -> Vec<(String, String)> {
        let pair = |(name, secret): (&str, &Option<Secret>)| {
            Some((find_setting(name)?.variable(), secret.as_ref()?.reveal().to_owned()))
        };
        self.secrets()
            .into_iter()
            .chain([("acl-users", &self.acl.lines)])
            .filter_map(pair)
            .collect()
    }

    /// All secrets, by setting name.
    pub(super) fn secrets(&self) -> [(&'static str, &Option<Secret>); 4] {
        [
            ("secret", &self.secret),
            ("secret-also", &self.secret_also),
            ("requirepass", &self.requirepass),
            ("sentinel-password", &self.sentinel_password),
        ]
    }
}

#[cfg(test)]
mod tests;
