//! INFO, ROLE and TIME: this node's state in sections, under Redis's names where Redis has them.
//!
//! A field that would be meaningless here (forks, scripts, replication backlogs) is left out
//! rather than told as 0, except where clients wait for it (`loading`, `role`, `maxmemory`).

use std::collections::BTreeMap;
use std::fmt::{Display, Write};
use std::sync::atomic::Ordering;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use crate::base::id::{NodeId, VnodeId};
use crate::base::time::UnixMs;
use crate::command::row::does::Info;
use crate::command::row::flags::Flag;
use crate::command::table::lookup;
use crate::coordinator::contract::Quorum;
use crate::coordinator::route::Reach;
use crate::metrics::commands::Cost;
use crate::metrics::counters::Section as Counted;
use crate::node::engine::Loading;
use crate::node::engine::jobs::Work;
use crate::node::task::posts::Kind;
use crate::peer::state::LinkState;
use crate::resp::reply::Reply;
use crate::ring::database::Database;
use crate::storage::store::Keys;

use super::Server;
use super::clients::Client;
use super::cluster;
use super::greeting::REDIS_VERSION;
use super::kv::level_of;
use super::process;
use super::status;

/// Runs one of this file's commands.
pub(super) fn run(server: &Server, what: Info, args: &[&[u8]], out: &mut Reply) {
    match what {
        Info::Time => time(out),
        Info::Role => role(out),
        // There are none, and none can be loaded.
        Info::Modules => out.array(0),
        Info::Info => out.verbatim(&report(server, &args[1..])),
    }
}

fn time(out: &mut Reply) {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    out.array(2);
    out.bulk(since.as_secs().to_string().as_bytes());
    out.bulk(since.subsec_micros().to_string().as_bytes());
}

/// What `INFO replication` says too. Clients that look for the one that takes writes find any node.
fn role(out: &mut Reply) {
    out.array(3);
    out.bulk(b"master");
    out.integer(0);
    out.array(0);
}

/// One section: its name, and what fills it.
type Section = (&'static str, fn(&Server, &mut Text));

/// All sections, in the order in which they are shown.
const SECTIONS: &[Section] = &[
    ("Server", about_server),
    ("Clients", about_clients),
    ("Memory", about_memory),
    ("Persistence", about_persistence),
    ("Stats", about_stats),
    ("Replication", about_replication),
    ("CPU", about_cpu),
    ("Modules", |_, _| {}),
    ("Commandstats", about_commands),
    ("Errorstats", about_errors),
    ("Latencystats", about_latencies),
    ("Quorum", about_quorum),
    ("Peers", about_peers),
    ("Cluster", about_cluster),
    ("Keyspace", about_keyspace),
];

/// What dashboards read, and what never happens here: nothing is forked, moved in memory or freed later,
/// there are no modules and no replicas of whole nodes.
const NEVER: [(&str, &[&str]); 4] = [
    (
        "Memory",
        &[
            "mem_clients_slaves",
            "mem_not_counted_for_evict",
            "active_defrag_running",
            "lazyfree_pending_objects",
        ],
    ),
    (
        "Persistence",
        &[
            "rdb_last_cow_size",
            "aof_last_cow_size",
            "module_fork_in_progress",
            "module_fork_last_cow_size",
        ],
    ),
    (
        "Stats",
        &[
            "sync_full",
            "sync_partial_ok",
            "sync_partial_err",
            "expired_stale_perc",
            "expired_time_cap_reached_count",
            "total_forks",
            "latest_fork_usec",
            "migrate_cached_sockets",
            "slave_expires_tracked_keys",
            "active_defrag_hits",
            "active_defrag_misses",
            "active_defrag_key_hits",
            "active_defrag_key_misses",
            "unexpected_error_replies",
            "dump_payload_sanitizations",
            "io_threaded_reads_processed",
            "io_threaded_writes_processed",
        ],
    ),
    (
        "Replication",
        &[
            "repl_backlog_active",
            "repl_backlog_size",
            "repl_backlog_first_byte_offset",
            "repl_backlog_histlen",
        ],
    ),
];

/// The part of a log that counts as read when it is estimated how long the rest will take.
const HEAD_START_PART: u64 = 16;

/// Words that ask for every section.
const ALL: [&[u8]; 2] = [b"all", b"everything"];

/// Sections with a line for each command, which are shown only to who asks.
const LONG: [&str; 2] = ["Commandstats", "Latencystats"];

/// The parts of a command's runs whose longest time is told, and their names.
const PARTS: [(f64, &str); 3] = [(0.5, "p50"), (0.99, "p99"), (0.999, "p99.9")];

fn report(server: &Server, asked: &[&[u8]]) -> String {
    let mut text = Text::default();
    for (name, fill) in SECTIONS.iter().filter(|(name, _)| is_asked(name, asked)) {
        if !text.0.is_empty() {
            text.0.push_str("\r\n");
        }
        text.0.push_str("# ");
        text.0.push_str(name);
        text.0.push_str("\r\n");
        fill(server, &mut text);
        let never = NEVER.iter().filter(|(section, _)| section == name).flat_map(|(_, rows)| *rows);
        never.for_each(|row| text.row(row, 0));
    }
    text.0
}

fn is_asked(name: &str, asked: &[&[u8]]) -> bool {
    let names = |word: &&[u8]| {
        word.eq_ignore_ascii_case(name.as_bytes())
            || ALL.iter().any(|all| word.eq_ignore_ascii_case(all))
    };
    let is_default =
        asked.is_empty() || asked.iter().any(|word| word.eq_ignore_ascii_case(b"default"));
    is_default && !LONG.contains(&name) || asked.iter().any(names)
}

/// Lines `name:value`.
#[derive(Default)]
struct Text(String);

impl Text {
    fn row(&mut self, name: &str, value: impl Display) {
        // Writing to a string cannot fail.
        let _ = write!(self.0, "{name}:{value}\r\n");
    }

    /// A number of bytes, and again for people.
    fn size(&mut self, name: &str, bytes: u64) {
        self.row(name, bytes);
        self.row(&format!("{name}_human"), human(bytes));
    }

    /// How far the log has been read, in Redis's words.
    fn progress(&mut self, loading: &Loading) {
        let Loading { done, total, started, took } = *loading;
        // What is left takes as long as what is done took; 1 while nothing is known. The first bytes come
        // slowly and would promise too much, and who waits for too short a time may ask again: so
        // a part counts as done from the beginning.
        let eta_s = match done {
            0 => 1.0,
            done => {
                let left = total.saturating_sub(done) as f64;
                took.as_secs_f64() * left / (done + total / HEAD_START_PART) as f64
            }
        };
        self.row("loading_start_time", started.0 / 1_000);
        self.row("loading_total_bytes", total);
        self.row("loading_loaded_bytes", done);
        let share = done as f64 * 100.0 / total.max(1) as f64;
        self.row("loading_loaded_perc", format_args!("{share:.2}"));
        self.row("loading_eta_seconds", eta_s as u64);
    }

    fn counters(&mut self, server: &Server, section: Counted) {
        for row in server.node.metrics().rows().iter().filter(|row| row.section == section) {
            self.row(row.name, row.value);
        }
    }
}

/// A number of bytes as Redis writes it for people.
fn human(bytes: u64) -> String {
    const UNITS: [char; 5] = ['K', 'M', 'G', 'T', 'P'];
    if bytes < 1_024 {
        return format!("{bytes}B");
    }
    let (mut size, mut unit) = (bytes as f64 / 1_024.0, 0);
    while size >= 1_024.0 && unit + 1 < UNITS.len() {
        size /= 1_024.0;
        unit += 1;
    }
    format!("{size:.2}{}", UNITS[unit])
}

/// Forty hexadecimal digits that name this process among all others.
fn run_id(server: &Server) -> String {
    let node = &server.node;
    let process = format!(
        "{} {} {} {}",
        node.cluster.topology().redis_id(node.cluster.id()),
        node.engine.boot().0,
        node.engine.started().0,
        std::process::id()
    );
    blake3::hash(process.as_bytes()).to_hex()[..40].to_owned()
}

fn about_cluster(server: &Server, text: &mut Text) {
    // Cluster clients are answered in either layout.
    text.row("cluster_enabled", 1);
    text.row("cluster_layout", server.node.cluster.layout().name());
    // For who decides how many nodes there are to be, and asks any one.
    for (what, fullest) in ["memory", "disk"].into_iter().zip(server.node.fullest()) {
        let (node, part) = fullest.unzip();
        let part = part.unwrap_or_default();
        let mut row =
            |name, value: &dyn Display| text.row(&format!("fullest_{what}_{name}"), value);
        row("node", &node.map_or(String::new(), |node| node.to_string()));
        row("used", &part.used);
        row("limit", &part.limit);
        row("perc", &format_args!("{:.2}", part.percent()));
    }
}

fn about_server(server: &Server, text: &mut Text) {
    let settings = server.settings();
    let now = crate::node::now();
    let uptime_s = now.0.saturating_sub(server.node.engine.started().0) / 1_000;
    text.row("redis_version", REDIS_VERSION);
    text.row("kvorum_version", env!("CARGO_PKG_VERSION"));
    text.row("redis_mode", cluster::mode(server));
    text.row("os", process::system());
    text.row("arch_bits", usize::BITS);
    text.row("multiplexing_api", "epoll");
    text.row("process_id", std::process::id());
    text.row("run_id", run_id(server));
    text.row("tcp_port", settings.port);
    text.row("server_time_usec", now.0 * 1_000);
    text.row("uptime_in_seconds", uptime_s);
    text.row("uptime_in_days", uptime_s / 86_400);
    let executable = std::env::current_exe().unwrap_or_default();
    text.row("executable", executable.display());
    text.row("config_file", settings.config.clone().unwrap_or_default().display());
}

fn about_clients(server: &Server, text: &mut Text) {
    text.counters(server, Counted::Clients);
    let (waits, keys) = server.node.requests.waits();
    text.row("blocked_clients", server.clients.blocked());
    text.row("total_blocking_keys", keys);
    text.row("tracking_clients", server.node.channels.kept().clients);
    text.row("pubsub_clients", server.clients.listening());
    text.row("coordinated_waits", waits);
    text.row("cluster_connections", peers_up(server));
    text.row("maxclients", server.settings().maxclients);
    let clients = server.clients.all();
    let most =
        |bytes: fn(&Client) -> u64| clients.iter().map(|client| bytes(client)).max().unwrap_or(0);
    let input = |client: &Client| client.input.load(Ordering::Relaxed);
    text.row("client_recent_max_input_buffer", most(input));
    text.row("client_recent_max_output_buffer", most(Client::unread));
    text.row("clients_in_timeout_table", server.clients.blocked());
}

fn about_memory(server: &Server, text: &mut Text) {
    let memory = server.node.engine.memory();
    let resident = process::resident();
    text.size("used_memory", memory.used);
    text.size("used_memory_rss", resident);
    text.size("used_memory_rss_peak", process::resident_peak());
    text.size("used_memory_peak", memory.peak);
    text.row("used_memory_peak_perc", percent(memory.used, memory.peak));
    text.row("used_memory_overhead", memory.tables);
    text.row("used_memory_dataset", memory.blocks);
    text.row("used_memory_dataset_perc", percent(memory.blocks, memory.used));
    text.size("total_system_memory", process::machine_memory());
    text.size("maxmemory", memory.budget);
    text.row("maxmemory_policy", "noeviction");
    text.row("mem_fragmentation_ratio", ratio(resident, memory.used));
    text.row("mem_fragmentation_bytes", resident as i64 - memory.used as i64);
    text.row("mem_aof_buffer", server.node.engine.persistence().pending_bytes);
    let clients = server.clients.all();
    text.row("mem_clients_normal", clients.iter().map(|client| client.memory()).sum::<u64>());
    text.row("number_of_cached_scripts", server.node.requests.scripts.count());
    text.row("mem_allocator", "jemalloc");
    text.row("hot_keys", memory.hot_keys);
    text.row("cold_keys", memory.cold_keys);
    text.counters(server, Counted::Memory);
}

fn about_stats(server: &Server, text: &mut Text) {
    text.counters(server, Counted::Stats);
    let rate = server.rates.now();
    text.row("instantaneous_ops_per_sec", rate.commands.round());
    text.row("instantaneous_input_kbps", format_args!("{:.2}", rate.input_bytes / 1_024.0));
    text.row("instantaneous_output_kbps", format_args!("{:.2}", rate.output_bytes / 1_024.0));
    let channels = &server.node.channels;
    let kept = channels.kept();
    text.row("tracking_total_keys", kept.keys);
    text.row("tracking_total_items", kept.items);
    text.row("tracking_total_prefixes", kept.prefixes);
    text.row("pubsub_channels", channels.names_here(Kind::Channel));
    text.row("pubsub_patterns", channels.names_here(Kind::Pattern));
    text.row("pubsubshard_channels", channels.names_here(Kind::Shard));
}

fn about_commands(server: &Server, text: &mut Text) {
    for (command, cost) in server.node.metrics().commands.all() {
        let Cost { calls, rejected, failed, took, .. } = cost;
        let each = took.as_secs_f64() * 1e6 / calls.max(1) as f64;
        text.row(
            &format!("cmdstat_{command}"),
            format_args!(
                "calls={calls},usec={},usec_per_call={each:.2},rejected_calls={rejected},failed_calls={failed}",
                took.as_micros()
            ),
        );
    }
}

fn about_latencies(server: &Server, text: &mut Text) {
    for (command, cost) in server.node.metrics().commands.all() {
        if cost.times.is_empty() {
            continue;
        }
        let longest = |(part, name): (f64, &str)| {
            format!("{name}={:.3}", cost.times.value_at_quantile(part) as f64 / 1e3)
        };
        let parts = PARTS.map(longest).join(",");
        text.row(&format!("latency_percentiles_usec_{command}"), parts);
    }
}

fn about_errors(server: &Server, text: &mut Text) {
    for (word, count) in server.node.metrics().errors.all() {
        text.row(&format!("errorstat_{word}"), format_args!("count={count}"));
    }
}

/// How many commands that write have been run.
pub(super) fn writes(server: &Server) -> u64 {
    let writes =
        |name: &str| lookup(name.as_bytes()).is_some_and(|spec| spec.flags.has(Flag::Write));
    let all = server.node.metrics().commands.all();
    all.iter().filter(|(name, _)| writes(name)).map(|(_, cost)| cost.calls).sum()
}

/// Without data nothing is in fragments.
fn ratio(resident: u64, used: u64) -> String {
    match used {
        0 => "0.00".to_owned(),
        used => format!("{:.2}", resident as f64 / used as f64),
    }
}

fn percent(part: u64, whole: u64) -> String {
    format!("{:.2}%", part as f64 * 100.0 / whole.max(1) as f64)
}

/// What dashboards and clients ask before they trust a node. Redis's `aof_` fields tell of the
/// log, its `rdb_` fields of snapshots.
fn about_persistence(server: &Server, text: &mut Text) {
    let node = &server.node;
    let (now, log) = (crate::node::now(), node.engine.persistence());
    text.row("loading", u8::from(log.loading.is_some()));
    text.row("async_loading", 0);
    let saved = server.saved_writes.load(Ordering::Relaxed);
    text.row("rdb_changes_since_last_save", (writes(server) as i64 - saved).max(0));
    text.row("rdb_bgsave_in_progress", u8::from(log.snapshot.since.is_some()));
    text.row("rdb_last_save_time", node.engine.last_save().0 / 1_000);
    text.row("rdb_last_bgsave_status", verdict(log.snapshot.last.is_none_or(|(_, good)| good)));
    text.row("rdb_last_bgsave_time_sec", last_seconds(&log.snapshot));
    text.row("rdb_current_bgsave_time_sec", seconds_under_way(&log.snapshot, now));
    text.row("rdb_saves", log.snapshot.done);
    text.row("aof_enabled", 1);
    text.row("aof_rewrite_in_progress", u8::from(log.rewrite.since.is_some()));
    text.row("aof_rewrite_scheduled", 0);
    text.row("aof_last_rewrite_time_sec", last_seconds(&log.rewrite));
    text.row("aof_current_rewrite_time_sec", seconds_under_way(&log.rewrite, now));
    text.row("aof_last_bgrewrite_status", verdict(log.rewrite.last.is_none_or(|(_, good)| good)));
    text.row("aof_rewrites", log.rewrite.done);
    let error = log.last_write_error.as_ref().or(log.last_sync_error.as_ref());
    text.row("aof_last_write_status", verdict(error.is_none()));
    text.row("aof_current_size", log.log_bytes);
    text.row("aof_buffer_length", log.pending_bytes);
    text.row("aof_pending_bio_fsync", log.syncs);
    text.row("aof_delayed_fsync", log.syncs_delayed);
    text.row("log_fsync", log.fsync.name());
    text.row("log_lanes", log.lanes);
    text.row("log_segments", log.segments);
    text.row("log_live_bytes", log.live_bytes);
    text.row("log_unsynced_bytes", log.unsynced_bytes);
    for (name, why) in [
        ("log_last_write_error", &log.last_write_error),
        ("log_last_fsync_error", &log.last_sync_error),
        ("log_compaction_error", &log.compaction_error),
    ] {
        // A line end would begin a field of its own.
        text.row(name, why.as_deref().unwrap_or_default().replace(['\r', '\n'], " "));
    }
    text.counters(server, Counted::Persistence);
    if let Some(loading) = &log.loading {
        text.progress(loading);
    }
}

fn verdict(good: bool) -> &'static str {
    if good { "ok" } else { "err" }
}

/// Whole seconds that the last job of its kind took; -1: there was none.
fn last_seconds(work: &Work) -> i64 {
    work.last.map_or(-1, |(ms, _)| (ms / 1_000) as i64)
}

/// Whole seconds since a job began; -1: none is under way.
fn seconds_under_way(work: &Work, now: UnixMs) -> i64 {
    work.since.map_or(-1, |since| (now.0.saturating_sub(since.0) / 1_000) as i64)
}

fn about_replication(server: &Server, text: &mut Text) {
    text.row("role", "master");
    text.row("connected_slaves", 0);
    text.row("master_failover_state", "no-failover");
    text.row("master_replid", run_id(server));
    text.row("master_repl_offset", 0);
    text.row("second_repl_offset", -1);
    text.row("connected_members", peers_up(server));
    for status in server.node.member_statuses() {
        let (name, fields) = status::line(&status);
        text.row(&name, fields);
    }
}

fn about_cpu(_: &Server, text: &mut Text) {
    let (system, user) = process::processor_time();
    text.row("used_cpu_sys", format_args!("{system:.6}"));
    text.row("used_cpu_user", format_args!("{user:.6}"));
}

fn about_quorum(server: &Server, text: &mut Text) {
    let node = &server.node;
    let (topology, quorum) = (node.cluster.topology(), node.cluster.quorum());
    text.row("node", node.cluster.id());
    text.row("boot", node.engine.boot().0);
    text.row("cluster", topology.cluster());
    text.row("epoch", topology.epoch().0);
    text.row("n", quorum.n);
    text.row("r", quorum.r);
    text.row("w", quorum.w);
    text.row("level", level_of(quorum));
    let contracts = node.cluster.contracts();
    if contracts.len() > 1 {
        let contracts: Vec<String> = contracts.iter().map(ToString::to_string).collect();
        text.row("contracts", contracts.join(", "));
    }
    if node.cluster.contract_also().is_some() {
        text.row("contract_also_unknown_to", names(&node.cluster.peers_without_contract_also()));
    }
    let keyspaces = node.keyspaces();
    text.row("keyspaces", keyspaces.len());
    for (number, one) in keyspaces.iter().enumerate().skip(1) {
        let (prefix, level, state) = (one.prefix.escape_ascii(), one.level(), one.state);
        let Quorum { n, r, w, .. } = one.quorum;
        text.row(
            &format!("keyspace{number}"),
            format_args!("prefix=\"{prefix}\",level={level},n={n},r={r},w={w},state={state}"),
        );
    }
    let coordinated =
        all_vnodes(server).filter(|&v| node.cluster.coordinator(v) == Some(node.cluster.id()));
    text.row("vnodes", topology.main_vnodes());
    text.row("vnodes_of_keyspaces", topology.vnodes() - topology.main_vnodes());
    text.row("vnodes_held", topology.vnodes_of(node.cluster.id()).count());
    text.row("vnodes_to_take_over", node.cluster.vnodes_to_take_over());
    text.row("fenced_epoch", node.cluster.fenced().0);
    let change = node.change_progress();
    let way = change.map_or("none", |change| if change.is_back { "back" } else { "forth" });
    let change = change.unwrap_or_default();
    text.row("change", way);
    text.row("change_vnodes", change.vnodes);
    text.row("change_vnodes_done", change.vnodes_done);
    text.row("change_bytes", change.bytes);
    text.row("change_bytes_done", change.bytes_done);
    text.row("change_eta_seconds", change.left_s.map_or(-1, |left| left as i64));
    text.row("vnodes_coordinated", coordinated.count());
    text.row("vnodes_unsettled", node.cluster.vnodes_unsettled());
    let waits_for = node.mend.waits_for();
    text.row("ready", u8::from(waits_for.is_none()));
    text.row("waits_for", status::one_line(&waits_for.unwrap_or_default()));
    let remembered = node.mend.remembered();
    text.row("deletes_remembered", remembered.as_ref().map_or(0, |remembered| remembered.keys));
    text.row("deletes_remembered_ms", remembered.as_ref().map_or(0, |remembered| remembered.ms));
    let until = remembered.iter().flat_map(|remembered| &remembered.waits_for);
    text.row(
        "deletes_remembered_for",
        until.map(ToString::to_string).collect::<Vec<_>>().join(","),
    );
    let given_up: Vec<String> = node.mend.given_up().iter().map(ToString::to_string).collect();
    text.row("given_up", given_up.join(","));
    text.counters(server, Counted::Quorum);
}

fn all_vnodes(server: &Server) -> impl Iterator<Item = VnodeId> + use<> {
    (0..server.node.cluster.topology().vnodes()).map(VnodeId)
}

fn peers_up(server: &Server) -> usize {
    let links = server.node.links.running();
    links.map_or(0, |links| links.peers().filter(|&peer| links.is_up(peer)).count())
}

fn names(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(",")
}

fn about_peers(server: &Server, text: &mut Text) {
    let node = &server.node;
    let metrics = node.metrics();
    metrics.connected_peers.set(peers_up(server) as u64);
    metrics.recovering_vnodes.set(node.cluster.vnodes_recovering() as u64);
    metrics.streams_with_gap.set(node.links.streams_with_gap() as u64);
    text.counters(server, Counted::Peers);
    text.row("settings_differ_from", names(&node.cluster.differing_peers()));
    if node.cluster.knows_secret_also() {
        text.row("secret_also_unknown_to", names(&node.cluster.peers_without_secret_also()));
        text.row("secret_also_used_by", names(&node.cluster.peers_on_secret_also()));
    }
    let topology = node.cluster.topology();
    let mut unproved = node.cluster.keyring.peers_on_previous_key();
    unproved.retain(|peer| topology.member(*peer).is_some());
    text.row("password_unproved_by", names(&unproved));
    let Some(links) = node.links.running() else { return };
    for peer in links.peers() {
        let (Some(member), Some(counters), Some(state)) =
            (topology.member(peer), links.counters(peer), links.state(peer))
        else {
            continue;
        };
        let link = match state {
            LinkState::Up { boot, since } => {
                let queued = links.outbox(peer).map_or(0, |outbox| outbox.queued_bytes());
                let rtt_us = counters.round_trip_us.read();
                let (boot, age_s) = (boot.0, seconds(since));
                format!("link=up,age_s={age_s},boot={boot},rtt_us={rtt_us},queued_bytes={queued}")
            }
            LinkState::Down { reason, since } => {
                // A comma would end the field.
                let why = reason.to_string().replace([',', '\r', '\n'], ";");
                format!("link=down,age_s={},why={why}", seconds(since))
            }
        };
        let (rate, us, quiet_us) = node.links.pace_of(peer);
        text.row(
            &format!("pace_{peer}"),
            format_args!("rate={rate},latency_us={us},quiet_us={quiet_us}"),
        );
        let (keys, bytes) = node.mend.hints_for(peer);
        text.row(&format!("hints_for_{peer}"), format_args!("keys={keys},bytes={bytes}"));
        let state = reach_name(node.cluster.reach(peer));
        let (received, sent) = (counters.bytes_in.read(), counters.bytes_out.read());
        text.row(
            &format!("peer_{peer}"),
            format_args!(
                "host={},port={},state={state},{link},bytes_in={received},bytes_out={sent}",
                member.host, member.peer_port
            ),
        );
    }
}

fn seconds(since: Instant) -> u64 {
    Instant::now().saturating_duration_since(since).as_secs()
}

/// What is believed of a member, in a word.
pub(super) fn reach_name(reach: Reach) -> &'static str {
    match reach {
        Reach::Up => "up",
        Reach::Down => "down",
        Reach::Recovering => "recovering",
        Reach::Awaited => "awaited",
        Reach::Skewed => "skewed",
    }
}

/// The keys that this node holds as a replica, whoever coordinates them.
pub(super) fn keys_by_database(server: &Server) -> BTreeMap<Database, Keys> {
    let mut all: BTreeMap<Database, Keys> = BTreeMap::new();
    for vnode in server.node.cluster.topology().vnodes_of(server.node.cluster.id()) {
        for (database, keys) in server.node.engine.store().databases(vnode) {
            let sum = all.entry(database).or_default();
            (sum.live, sum.expiring) = (sum.live + keys.live, sum.expiring + keys.expiring);
        }
    }
    all.remove(&Database::OWN);
    all.retain(|_, keys| keys.live > 0);
    all
}

fn about_keyspace(server: &Server, text: &mut Text) {
    for (database, Keys { live, expiring }) in keys_by_database(server) {
        text.row(
            &format!("db{database}"),
            format_args!("keys={live},expires={expiring},avg_ttl=0"),
        );
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn sections_are_asked_for_by_name_in_any_case() {
        assert!(is_asked("CPU", &[]) && is_asked("CPU", &[b"cpu"]));
        assert!(is_asked("CPU", &[b"foo", b"ALL"]) && is_asked("CPU", &[b"Everything"]));
        assert!(!is_asked("CPU", &[b"server", b"foo"]));
        assert!(!is_asked("Commandstats", &[]) && !is_asked("Latencystats", &[b"default"]));
        assert!(
            is_asked("Commandstats", &[b"commandstats"]) && is_asked("Latencystats", &[b"all"])
        );
    }

    #[test]
    fn progress_is_told_in_the_words_of_redis() {
        let (started, took) = (UnixMs(7_000), Duration::from_millis(2_500));
        let mut text = Text::default();
        text.progress(&Loading { done: 250, total: 1_000, started, took });
        assert_eq!(
            text.0,
            "loading_start_time:7\r\nloading_total_bytes:1000\r\nloading_loaded_bytes:250\r\n\
             loading_loaded_perc:25.00\r\nloading_eta_seconds:6\r\n"
        );
        let mut text = Text::default();
        text.progress(&Loading { done: 0, total: 0, started, took });
        assert!(text.0.ends_with("loading_loaded_perc:0.00\r\nloading_eta_seconds:1\r\n"));
    }

    #[test]
    fn jobs_are_told_in_whole_seconds() {
        let none = Work::default();
        assert_eq!((last_seconds(&none), seconds_under_way(&none, UnixMs(9))), (-1, -1));
        let some = Work { since: Some(UnixMs(1_000)), last: Some((2_900, true)), ..none };
        assert_eq!((last_seconds(&some), seconds_under_way(&some, UnixMs(4_999))), (2, 3));
    }

    #[test]
    fn sizes_are_written_as_redis_writes_them() {
        for (bytes, expected) in [
            (0, "0B"),
            (1_023, "1023B"),
            (1_024, "1.00K"),
            (1_665_424, "1.59M"),
            (25_276_510_208, "23.54G"),
            (u64::MAX, "16384.00P"),
        ] {
            assert_eq!(human(bytes), expected);
        }
    }
}
