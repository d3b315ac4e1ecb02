//! The table of settings: all that a node is told at its start, and may be told while it runs.
//!
//! A setting is a field of [`Settings`] and a row of [`ROWS`]. Flag, environment variable, key in the
//! file, help, `CONFIG GET` and `CONFIG SET` follow from its row. So whoever adds one adds both here,
//! uses the field, and describes it in `docs/configuration.md`.
//!
//! Invariant of all [`Settings`] that [`super::start`] gives out: this node is one of the members,
//! member ids and addresses are distinct, and every value is one that its row allows.

use std::path::PathBuf;
use std::time::Duration;

use crate::base::events::Classes;
use crate::base::fsync::Fsync;
use crate::base::id::NodeId;
use crate::base::limits::{
    CLIENTS_MAX, MEMORY_MAX, QUERY_BUFFER_MAX, REPLICAS_MAX, VALUE_SIZE_MAX,
};
use crate::ring::contract::Contract;
use crate::ring::layout::Layout;
use crate::ring::member::{Address, Member};

use super::members::{join, member_text, members};
use super::output_limit::OutputLimits;
use super::row::Row;
use super::row::Unsaid::{Text, Words};
use super::secret::{Secret, secret, secret_also, secret_in};
use super::value::{
    Bind, Refusal, address, count, host, micros, name, period, port, size, yes_no, yes_or_no,
};
use super::word::{
    LogFormat, event_classes, fsync, layout, log_filter, log_format, only_noeviction, only_yes,
    vnode_count,
};

/// Everything that a node is told.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Settings {
    /// This node.
    pub node: NodeId,
    /// The address that both ports are bound to.
    pub bind: Bind,
    /// The port for clients.
    pub port: u16,
    /// The port for peers.
    pub peer_port: u16,
    /// Where clients and peers find this node, if it was told.
    pub announce_host: Option<String>,
    /// Where clients find it, if that is elsewhere.
    pub announce_client: Option<Address>,
    /// Where peers find it, if that is elsewhere.
    pub announce_peer: Option<Address>,
    /// The folder for this node's files. It may not exist yet.
    pub data_dir: PathBuf,
    /// Threads of the runtime.
    pub threads: usize,
    /// The cluster's name.
    pub cluster: String,
    /// Every node of the cluster, this one among them, in the order of ids.
    pub members: Vec<Member>,
    /// Nodes of a running cluster that this one is to join.
    pub join: Option<String>,
    /// Whether it joins again if it had left.
    pub rejoin: bool,
    /// Where this node stands, if it was told apart from `members`.
    pub zone: Option<String>,
    /// What peers prove to each other; without it anybody is a peer.
    pub secret: Option<Secret>,
    /// Another one that is accepted while it is changed.
    pub secret_also: Option<Secret>,
    /// The number of vnodes, a power of two.
    pub vnodes: u16,
    /// Which nodes coordinate, unless the cluster has recorded a layout.
    pub layout: Layout,
    /// Whether the operator named the layout; otherwise it follows from the number of members.
    pub is_layout_given: bool,
    /// How many nodes hold a copy of a key; see [`Settings::contract`].
    pub n: usize,
    /// How many copies a read asks.
    pub r: usize,
    /// How many copies a write must reach.
    pub w: usize,
    /// The R that it is changed to or from; 0: none.
    pub r_also: usize,
    /// The W that it is changed to or from; 0: none.
    pub w_also: usize,
    /// In how long each vnode's copies are compared once; zero: only after failures.
    pub exchange_interval: Duration,
    /// The most bytes a second that mending other copies may send; 0: no limit.
    pub exchange_rate: u64,
    /// The most bytes held for nodes that are away.
    pub hints_max: u64,
    /// After so long a lost member is removed; zero: only by people.
    pub remove_lost_after: Duration,
    /// The most bytes for keys, values and tables; 0: no limit.
    pub maxmemory: u64,
    /// When what was written is made durable.
    pub fsync: Fsync,
    /// Bytes after which a segment of the log is sealed.
    pub segment_size: u32,
    /// Lanes of a log that is made; one that is there keeps its own.
    pub lanes: u16,
    /// Whether vnodes are served although they lost records for good.
    pub accept_damage: bool,
    /// How long a command waits for other nodes.
    pub request_timeout: Duration,
    /// Bytes of unconfirmed changes kept for each peer.
    pub stream_backlog_size: usize,
    /// How long they are kept for a peer that is away.
    pub stream_backlog_age: Duration,
    /// The password of clients.
    pub requirepass: Option<Secret>,
    /// How many databases clients may choose from.
    pub databases: u16,
    /// After so long a script's keys are refused to others; zero: never.
    pub busy_reply_threshold: Duration,
    /// Whether a client's connection ends where nobody knows what became of its write at a lost node.
    pub uncertain_closes: bool,
    /// Which keyspace events the cluster tells of, if no client says otherwise.
    pub notify_keyspace_events: Classes,
    /// The longest that a thread which serves a crowd lets requests collect.
    pub linger: Duration,
    /// Commands that take as long are remembered; none: no command is.
    pub slowlog_log_slower_than: Option<Duration>,
    /// How many of them are.
    pub slowlog_max_len: usize,
    /// Delays as long are remembered; zero: no delay is.
    pub latency_monitor_threshold: Duration,
    /// The most clients at a time.
    pub maxclients: usize,
    /// Idle connections are closed after so long.
    pub timeout: Option<Duration>,
    /// Silent connections are probed so often.
    pub tcp_keepalive: Option<Duration>,
    /// The largest argument, in bytes.
    pub proto_max_bulk_len: usize,
    /// The most unfinished input of a connection, in bytes.
    pub client_query_buffer_limit: usize,
    /// The most unread replies of a connection.
    pub client_output_buffer_limit: OutputLimits,
    /// The log's filter, in the syntax of `tracing_subscriber::EnvFilter`.
    pub log: String,
    /// The log's format.
    pub log_format: LogFormat,
    /// The file that some of these settings come from.
    pub config: Option<PathBuf>,
    /// What was said to no effect: one line each, for the log.
    pub without_effect: Vec<String>,
}

impl Settings {
    /// This node as the roster knows it.
    pub fn own_member(&self) -> &Member {
        let own = self.members.iter().find(|member| member.node == self.node);
        own.expect("this node is one of the members")
    }

    /// N, R and W as asked for; the topology caps them by the number of members.
    pub fn contract(&self) -> Contract {
        Contract::new(self.n, self.r, self.w).expect("checked at the start")
    }

    /// The contract that it is changed to or from, if it is.
    pub fn contract_also(&self) -> Option<Contract> {
        let (r, w) = self.r_w_also();
        let is_changed = self.r_also + self.w_also > 0;
        is_changed.then(|| Contract::new(self.n, r, w).expect("checked at the start"))
    }

    /// Its R and W: what is not said of them stays.
    pub(super) fn r_w_also(&self) -> (usize, usize) {
        let or = |also, stays| if also == 0 { stays } else { also };
        (or(self.r_also, self.r), or(self.w_also, self.w))
    }
}

/// Puts what was read where it belongs.
fn set<T, E: Into<Refusal>>(field: &mut T, value: Result<T, E>) -> Result<(), Refusal> {
    *field = value.map_err(Into::into)?;
    Ok(())
}

fn shown(address: &Option<Address>) -> String {
    address.as_ref().map(ToString::to_string).unwrap_or_default()
}

const MB: u64 = 1 << 20;
const GB: u64 = 1 << 30;
const DAY_S: u64 = 86_400;

/// More than any disk or link has use for.
const SIZE_MAX: u64 = 1 << 40;

/// The most lanes: more than any disk has use for.
pub(super) const LANES_MAX: u16 = 64;

/// What rows have in common.
const ROW: Row = Row {
    name: "",
    alias: None,
    group: "",
    value: "",
    default: Words("none"),
    help: "",
    read: |_, _| Ok(()),
    print: |_| String::new(),
    live: false,
    secret: false,
};

const NODE: Row = Row { group: "This node", ..ROW };
const CLUSTER: Row = Row { group: "The cluster (the same on every node)", ..ROW };
const COPIES: Row = Row { group: "Copies of a key (the same on every node)", ..ROW };
const REPAIR: Row = Row { group: "Repair of copies that differ", ..ROW };
const STORAGE: Row = Row { group: "Memory and disk", ..ROW };
const PEERS: Row = Row { group: "Other nodes", ..ROW };
const CLIENTS: Row = Row { group: "Clients", live: true, ..ROW };
const LOG: Row = Row { group: "Log and file", ..ROW };

/// All settings, in the order of the help.
#[rustfmt::skip]
pub static ROWS: &[Row] = &[
    Row { name: "node-id", value: "ID", default: Words("found by its own address in --members, else 1"),
        help: "This node's number, from 1 to 65535. It never changes, not even when the disk was wiped: the other nodes fill it again",
        read: |to, text| set(&mut to.node, count(text, 1..=65_535).map(NodeId)),
        print: |of| of.node.0.to_string(), ..NODE },
    Row { name: "bind", value: "ADDRESS", default: Text("127.0.0.1"),
        help: "The IP address to listen on; 0.0.0.0 or :: listens on all",
        read: |to, text| set(&mut to.bind, Bind::read(text)),
        print: |of| of.bind.0.to_string(), ..NODE },
    Row { name: "port", value: "PORT", default: Words("6379"),
        help: "The port for Redis clients. If --members names this node, the port given there is the default",
        read: |to, text| set(&mut to.port, port(text)),
        print: |of| of.port.to_string(), ..NODE },
    Row { name: "peer-port", value: "PORT", default: Words("the client port + 10000"),
        help: "The port for the other nodes",
        read: |to, text| set(&mut to.peer_port, port(text)),
        print: |of| of.peer_port.to_string(), ..NODE },
    Row { name: "announce-host", value: "HOST", default: Words("the host in --members, else the bind address"),
        help: "Where clients and other nodes find this node, if that is not the address it binds. Clients of a node that knows only a loopback address of itself are sent to the one they came by",
        read: |to, text| set(&mut to.announce_host, host(text).map(Some)),
        print: |of| of.announce_host.clone().unwrap_or_default(), ..NODE },
    Row { name: "announce-client", value: "HOST[:PORT]", default: Words("--announce-host and the client port"),
        help: "Where clients find this node, if that is elsewhere than for the other nodes. All nodes tell it to them",
        read: |to, text| set(&mut to.announce_client, address(text).map(Some)),
        print: |of| shown(&of.announce_client), ..NODE },
    Row { name: "announce-peer", value: "HOST[:PORT]", default: Words("--announce-host and the peer port"),
        help: "Where the other nodes find this one, if that is elsewhere than for clients. They are told it when it joins, or when they do; --members goes before it",
        read: |to, text| set(&mut to.announce_peer, address(text).map(Some)),
        print: |of| shown(&of.announce_peer), ..NODE },
    Row { name: "data-dir", value: "DIR", default: Words("kvorum-data/nID"),
        help: "The folder for this node's files; made if it is not there",
        read: |to, text| { to.data_dir = text.into(); Ok(()) },
        print: |of| of.data_dir.display().to_string(), ..NODE },
    Row { name: "threads", value: "COUNT", default: Words("one per core but one"),
        help: "Threads that serve connections",
        read: |to, text| set(&mut to.threads, count(text, 1..=1_024)),
        print: |of| of.threads.to_string(), ..NODE },

    Row { name: "cluster", value: "NAME", default: Text("kvorum"),
        help: "The cluster's name; nodes of another name are turned away",
        read: |to, text| set(&mut to.cluster, name(text)),
        print: |of| of.cluster.clone(), ..CLUSTER },
    Row { name: "members", value: "LIST", default: Words("this node alone"),
        help: "The nodes that found the cluster, up to 250: 1=host:6379,2=host:6379 and so on. Each may end with @PEERPORT, ';zone=NAME' and ';weight=NUMBER' (quote the semicolons for the shell). A node whose --node-id is not among them joins them",
        read: |to, text| set(&mut to.members, members(text)),
        print: |of| of.members.iter().map(member_text).collect::<Vec<_>>().join(","), ..CLUSTER },
    Row { name: "join", value: "HOST:PORT", default: Words("those in --members, if this node is none of them"),
        help: "A node of a running cluster that this new one joins, or several to try, separated by commas. Only a node with an empty folder asks to be let in, with a --node-id that nobody has",
        read: |to, text| set(&mut to.join, join(text).map(Some)),
        print: |of| of.join.clone().unwrap_or_default(), ..CLUSTER },
    Row { name: "rejoin", value: "yes|no", default: Text("no"),
        help: "Whether a node that has left the cluster, and is started again to join it, may delete what it held. For containers that come back with their old volumes",
        read: |to, text| set(&mut to.rejoin, yes_no(text)),
        print: |of| yes_or_no(of.rejoin), ..CLUSTER },
    Row { name: "zone", value: "NAME", default: Words("as the cluster knows it"),
        help: "Where this node stands, for example in which data centre: the copies of a key are spread over zones. If the cluster knows it in another zone, it is moved to this one",
        read: |to, text| set(&mut to.zone, name(text).map(Some)),
        print: |of| of.zone.clone().unwrap_or_default(), ..CLUSTER },
    Row { name: "secret", value: "TEXT", secret: true,
        help: "What nodes prove to each other before they talk. Others can read a flag: better use the environment or --secret-file",
        read: |to, text| set(&mut to.secret, secret(text).map(Some)), ..CLUSTER },
    Row { name: "secret-file", value: "FILE",
        help: "A file that holds the secret",
        read: |to, text| secret_in(text, "secret", &mut to.secret, secret), ..CLUSTER },
    Row { name: "secret-also", value: "TEXT", secret: true,
        help: "Another secret that is accepted, too, while the secret is changed",
        read: |to, text| set(&mut to.secret_also, secret_also(text).map(Some)), ..CLUSTER },
    Row { name: "secret-also-file", value: "FILE",
        help: "A file that holds the other secret",
        read: |to, text| secret_in(text, "secret-also", &mut to.secret_also, secret_also), ..CLUSTER },
    Row { name: "vnodes", value: "COUNT", default: Words("256, or 1024 for more than 16 nodes"),
        help: "Pieces that the keys are divided into, a power of two up to 4096. It can never be changed",
        read: |to, text| set(&mut to.vnodes, vnode_count(text)),
        print: |of| of.vnodes.to_string(), ..CLUSTER },

    Row { name: "layout", value: "HOW", default: Words("together where every node holds every key, else spread"),
        help: "together: one node does all the work on keys while the others keep copies, and any keys go into one transaction, script or command. spread: all nodes share the work, and such keys need a common {hash tag}",
        read: |to, text| set(&mut to.layout, layout(text)),
        print: |of| of.layout.name().to_owned(), ..CLUSTER },

    Row { name: "n", value: "COUNT", default: Text("3"),
        help: "N: how many nodes hold a copy of a key (at most as many as there are)",
        read: |to, text| set(&mut to.n, copies(text)),
        print: |of| of.n.to_string(), ..COPIES },
    Row { name: "r", value: "COUNT", default: Text("1"),
        help: "R: how many copies a read asks",
        read: |to, text| set(&mut to.r, copies(text)),
        print: |of| of.r.to_string(), ..COPIES },
    Row { name: "w", value: "COUNT", default: Words("2"),
        help: "W: how many copies a write must reach before it is acknowledged. With R + W > N no read is stale, but a minority cut off from the rest answers errors",
        read: |to, text| set(&mut to.w, copies(text)),
        print: |of| of.w.to_string(), ..COPIES },
    Row { name: "r-also", value: "COUNT",
        help: "The R to change to, or from, while R or W is changed: until then this node does what both ask",
        read: |to, text| set(&mut to.r_also, copies(text)),
        print: |of| unless_zero(of.r_also), ..COPIES },
    Row { name: "w-also", value: "COUNT",
        help: "The W to change to, or from",
        read: |to, text| set(&mut to.w_also, copies(text)),
        print: |of| unless_zero(of.w_also), ..COPIES },

    Row { name: "exchange-interval", value: "SECONDS", default: Text("10"),
        help: "In how many seconds each vnode's copies are compared once, so that what differs is found and mended; 0 compares them only after failures",
        read: |to, text| set(&mut to.exchange_interval, period(text).map(Option::unwrap_or_default)),
        print: |of| of.exchange_interval.as_secs().to_string(), ..REPAIR },
    Row { name: "exchange-rate", value: "SIZE", default: Text("32mb"),
        help: "The most bytes a second that this node sends to mend other copies, from 1mb; 0 means no limit",
        read: |to, text| set(&mut to.exchange_rate, size(text, 0..=SIZE_MAX).map(|rate| if rate == 0 { 0 } else { MB.max(rate) })),
        print: |of| of.exchange_rate.to_string(), ..REPAIR },
    Row { name: "hints-max", value: "SIZE", default: Text("256mb"),
        help: "The most that this node holds for other nodes while they are away. Beyond it, writes that need a stand-in are refused",
        read: |to, text| set(&mut to.hints_max, size(text, 0..=SIZE_MAX)),
        print: |of| of.hints_max.to_string(), ..REPAIR },
    Row { name: "remove-lost-after", value: "SECONDS", default: Text("0"),
        help: "A member that was out of reach for so many seconds is removed, and what it held is made anew on the others if they are enough; 0: only people remove members",
        read: |to, text| set(&mut to.remove_lost_after, period(text).map(Option::unwrap_or_default)),
        print: |of| of.remove_lost_after.as_secs().to_string(), ..REPAIR },

    Row { name: "maxmemory", value: "SIZE", default: Text("0"), live: true,
        help: "The most memory for keys, values and the tables that find them. Beyond it the values that were not used for long stay on disk only; nothing is deleted. 0 means no limit",
        read: |to, text| set(&mut to.maxmemory, size(text, 0..=MEMORY_MAX)),
        print: |of| of.maxmemory.to_string(), ..STORAGE },
    Row { name: "maxmemory-policy", value: "POLICY", default: Text("noeviction"), live: true,
        help: "Only noeviction: when not even keys fit into memory, writes answer -OOM",
        read: |_, text| only_noeviction(text),
        print: |_| "noeviction".to_owned(), ..STORAGE },
    Row { name: "appendonly", value: "yes", default: Text("yes"), live: true,
        help: "Only yes: the log is where the data is",
        read: |_, text| only_yes(text),
        print: |_| "yes".to_owned(), ..STORAGE },
    Row { name: "appendfsync", alias: Some("fsync"), value: "WHEN", default: Text("everysec"), live: true,
        help: "When a write survives the loss of the machine: always (before it is acknowledged), everysec, or no (when the system likes). A killed process loses nothing in any case",
        read: |to, text| set(&mut to.fsync, fsync(text)),
        print: |of| of.fsync.name().to_owned(), ..STORAGE },
    Row { name: "segment-size", value: "SIZE", default: Text("64mb"),
        help: "The size of the log's files, from 1mb to 1gb",
        read: |to, text| set(&mut to.segment_size, size(text, MB..=GB)),
        print: |of| of.segment_size.to_string(), ..STORAGE },
    Row { name: "lanes", value: "COUNT", default: Words("1 if the layout is together, else half the threads"),
        help: "Logs that are written side by side. Only for a fresh --data-dir: the count stays with it",
        read: |to, text| set(&mut to.lanes, count(text, 1..=LANES_MAX.into())),
        print: |of| of.lanes.to_string(), ..STORAGE },
    Row { name: "accept-damage", value: "yes|no", default: Text("no"),
        help: "Serves vnodes whose log lost records although no replica can restore them",
        read: |to, text| set(&mut to.accept_damage, yes_no(text)),
        print: |of| yes_or_no(of.accept_damage), ..STORAGE },

    Row { name: "request-timeout-ms", value: "MS", default: Text("2000"),
        help: "How long a command waits for other nodes that are silent",
        read: |to, text| set(&mut to.request_timeout, count(text, 1..=600_000).map(Duration::from_millis)),
        print: |of| of.request_timeout.as_millis().to_string(), ..PEERS },
    Row { name: "stream-backlog-size", value: "SIZE", default: Text("64mb"),
        help: "The most that is kept, for each other node, of changes it has not confirmed: a node that comes back is sent them. Beyond it they are dropped, and that node compares everything instead",
        read: |to, text| set(&mut to.stream_backlog_size, size(text, MB..=SIZE_MAX)),
        print: |of| of.stream_backlog_size.to_string(), ..PEERS },
    Row { name: "stream-backlog-age", value: "SECONDS", default: Text("600"),
        help: "How long such changes are kept for a node that is away",
        read: |to, text| set(&mut to.stream_backlog_age, count(text, 1..=7 * DAY_S).map(Duration::from_secs)),
        print: |of| of.stream_backlog_age.as_secs().to_string(), ..PEERS },

    Row { name: "requirepass", value: "PASSWORD", secret: true,
        help: "The password that clients must give with AUTH",
        read: |to, text| { to.requirepass = (!text.is_empty()).then(|| Secret::new(text)); Ok(()) },
        print: |of| of.requirepass.as_ref().map_or("", Secret::reveal).to_owned(), ..CLIENTS },
    Row { name: "databases", value: "COUNT", default: Text("16"), live: false,
        help: "How many databases clients may choose from with SELECT, up to 255",
        read: |to, text| set(&mut to.databases, count(text, 1..=255)),
        print: |of| of.databases.to_string(), ..CLIENTS },
    Row { name: "busy-reply-threshold", alias: Some("lua-time-limit"), value: "MS", default: Text("5000"),
        help: "After how long who wants the keys of a running script is answered -BUSY; 0 never does",
        read: |to, text| set(&mut to.busy_reply_threshold, count(text, 0..=u64::MAX >> 1).map(Duration::from_millis)),
        print: |of| of.busy_reply_threshold.as_millis().to_string(), ..CLIENTS },
    Row { name: "uncertain-closes", value: "yes|no", default: Words("yes if the layout is together, else no"), live: true,
        help: "What a client gets whose write was under way at a node that is lost: yes closes its connection, as Redis does when it fails, so that client libraries connect and try again; no answers -UNCERTAIN",
        read: |to, text| set(&mut to.uncertain_closes, yes_no(text)),
        print: |of| yes_or_no(of.uncertain_closes), ..CLIENTS },
    Row { name: "notify-keyspace-events", value: "LETTERS",
        help: "Which changes of keys are published on channels, in Redis's letters, such as KEA or Ex. CONFIG SET changes it at all nodes",
        read: |to, text| set(&mut to.notify_keyspace_events, event_classes(text)),
        print: |of| of.notify_keyspace_events.to_string(), ..CLIENTS },
    Row { name: "linger-us", value: "MICROSECONDS", default: Text("0"),
        help: "The longest that a thread which serves dozens of busy clients lets their requests collect, such as 100: it spares the processor, and replies come later",
        read: |to, text| set(&mut to.linger, count(text, 0..=1_000).map(Duration::from_micros)),
        print: |of| of.linger.as_micros().to_string(), ..CLIENTS },
    Row { name: "slowlog-log-slower-than", value: "MICROSECONDS", default: Text("10000"),
        help: "Commands that keep a node busy as long are remembered for SLOWLOG at their client's node; -1: none",
        read: |to, text| set(&mut to.slowlog_log_slower_than, micros(text)),
        print: |of| of.slowlog_log_slower_than.map_or("-1".to_owned(), |least| least.as_micros().to_string()), ..CLIENTS },
    Row { name: "slowlog-max-len", value: "COUNT", default: Text("128"),
        help: "How many of them are remembered",
        read: |to, text| set(&mut to.slowlog_max_len, count(text, 0..=u64::MAX >> 1)),
        print: |of| of.slowlog_max_len.to_string(), ..CLIENTS },
    Row { name: "latency-monitor-threshold", value: "MS", default: Text("0"),
        help: "Commands that take this node as long are remembered for LATENCY; 0 remembers none",
        read: |to, text| set(&mut to.latency_monitor_threshold, count(text, 0..=u64::MAX >> 1).map(Duration::from_millis)),
        print: |of| of.latency_monitor_threshold.as_millis().to_string(), ..CLIENTS },
    Row { name: "maxclients", value: "COUNT", default: Text("10000"),
        help: "The most clients at a time",
        read: |to, text| set(&mut to.maxclients, count(text, 1..=CLIENTS_MAX as u64)),
        print: |of| of.maxclients.to_string(), ..CLIENTS },
    Row { name: "timeout", value: "SECONDS", default: Text("0"),
        help: "Closes connections that were idle for so long; 0 never does",
        read: |to, text| set(&mut to.timeout, period(text)),
        print: |of| of.timeout.unwrap_or_default().as_secs().to_string(), ..CLIENTS },
    Row { name: "tcp-keepalive", value: "SECONDS", default: Text("300"),
        help: "How often silent connections are probed; 0 never does",
        read: |to, text| set(&mut to.tcp_keepalive, period(text)),
        print: |of| of.tcp_keepalive.unwrap_or_default().as_secs().to_string(), ..CLIENTS },
    Row { name: "proto-max-bulk-len", value: "SIZE", default: Text("512mb"),
        help: "The largest value or argument",
        read: |to, text| set(&mut to.proto_max_bulk_len, size(text, MB..=VALUE_SIZE_MAX as u64)),
        print: |of| of.proto_max_bulk_len.to_string(), ..CLIENTS },
    Row { name: "client-query-buffer-limit", value: "SIZE", default: Text("1gb"),
        help: "The most unfinished input a connection may hold before it is closed",
        read: |to, text| set(&mut to.client_query_buffer_limit, size(text, MB..=QUERY_BUFFER_MAX as u64)),
        print: |of| of.client_query_buffer_limit.to_string(), ..CLIENTS },
    Row { name: "client-output-buffer-limit", value: "SIZE", default: Text("1gb"),
        help: "The most unread replies a connection may hold before it is closed; 0 means no limit. Also in Redis's form, 'normal HARD SOFT SECONDS', and 'pubsub HARD SOFT SECONDS' for those that listen to channels",
        read: |to, text| {
            let changed = to.client_output_buffer_limit.changed_by(text);
            set(&mut to.client_output_buffer_limit, changed)
        },
        print: |of| of.client_output_buffer_limit.to_string(), ..CLIENTS },

    Row { name: "log", value: "FILTER", default: Text("info"),
        help: "What is logged to standard error: error, warn, info, debug, trace, or by part, as in info,kvorum::peer=debug",
        read: |to, text| set(&mut to.log, log_filter(text)),
        print: |of| of.log.clone(), ..LOG },
    Row { name: "log-format", value: "FORMAT", default: Text("text"),
        help: "text for people, json for machines",
        read: |to, text| set(&mut to.log_format, log_format(text)),
        print: |of| of.log_format.name().to_owned(), ..LOG },
    Row { name: "config", value: "FILE",
        help: "A TOML file with settings, each under the name of its flag",
        read: |to, text| { to.config = Some(text.into()); Ok(()) },
        print: |of| of.config.as_ref().map_or(String::new(), |file| file.display().to_string()), ..LOG },
];

fn copies(text: &str) -> Result<usize, Refusal> {
    count(text, 1..=REPLICAS_MAX as u64)
}

fn unless_zero(number: usize) -> String {
    if number == 0 { String::new() } else { number.to_string() }
}

#[cfg(test)]
mod tests;
