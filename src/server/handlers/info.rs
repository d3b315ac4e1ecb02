//! INFO, LOLWUT, ROLE and TIME: this node's state in sections, under Redis's field names where they exist.
//!
//! Redis fields that have no meaning here are left out, except those that clients wait for
//! (`loading`, `role`, `maxmemory`) or dashboards read.

use std::collections::BTreeMap;
use std::fmt::{Display, Write};
use std::sync::atomic::Ordering;

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::time::UnixMs;
use kvorum_command::json;
use kvorum_command::server_specs::search;
use kvorum_command::spec::flags::Flag;
use kvorum_command::spec::handler::Info;
use kvorum_command::spec::parse::{is_keyword, parse_i64};
use kvorum_command::string::bloom;
use kvorum_command::table::lookup;
use kvorum_coordinator::quorum::Quorum;
use kvorum_metrics::commands::CommandStats;
use kvorum_metrics::counters::MetricSection;
use kvorum_node::common::clock;
use kvorum_node::common::publish_batch::ChannelKind;
use kvorum_node::engine::jobs::JobStats;
use kvorum_node::engine::loading::LoadingStats;
use kvorum_node::region_status::RegionStatus;
use kvorum_node::request::txn::script::REDIS_VERSION;
use kvorum_peer::protection::Protection;
use kvorum_peer::state::LinkState;
use kvorum_resp::reply::Reply;
use kvorum_ring::database::Database;
use kvorum_runtime::host;
use kvorum_runtime::time::Instant;
use kvorum_storage::allocator::HeapStats;
use kvorum_storage::store::key_counts::KeyCounts;

use super::kv_status;
use super::sentinel;
use crate::Server;
use crate::client_registry::ClientInfo;
use crate::identity::ServerIdentity;
use crate::identity::member_roles::MemberRoles;
use crate::identity::slot_map::replication_offset;
use crate::origin::ListenerRole;
use crate::stats::process;

/// Runs one of this module's commands.
pub(crate) fn run(
    server: &Server,
    client: &ClientInfo,
    what: Info,
    args: &[&[u8]],
    out: &mut Reply,
) {
    match what {
        Info::Time => time(out),
        Info::Role if client.role == ListenerRole::Client && !MemberRoles::is_cut_off(server) => {
            role(server, out)
        }
        Info::Role => sentinel::write_role(server, client, out),
        Info::Lolwut => lolwut(args, out),
        Info::Modules => write_module_list(out),
        Info::Info => out.verbatim(&report_for_client(server, client, &args[1..])),
    }
}

/// The text of INFO, in the role of the client's listener.
fn report_for_client(server: &Server, client: &ClientInfo, requested: &[&[u8]]) -> String {
    let identity = ServerIdentity::of(server, client);
    let as_master = || report(server, identity, |name| is_requested(name, requested));
    match identity.role {
        ListenerRole::Client if !MemberRoles::is_cut_off(server) => as_master(),
        ListenerRole::Client | ListenerRole::Replica => {
            as_master().replacen("role:master\r\n", &sentinel::replica_info(server, client), 1)
        }
        ListenerRole::Sentinel => sentinel::sentinel_info(server, client, requested),
    }
}

fn lolwut(args: &[&[u8]], out: &mut Reply) {
    if let [_, word, version, ..] = args
        && is_keyword(word, "version")
        && let Err(error) = parse_i64(version)
    {
        return out.error(error.line());
    }
    out.verbatim(&format!("Kvorum {}, as Redis ver. {REDIS_VERSION}\n", env!("CARGO_PKG_VERSION")));
}

fn time(out: &mut Reply) {
    let since = kvorum_runtime::node_time::now();
    out.array(2);
    out.bulk(since.as_secs().to_string().as_bytes());
    out.bulk(since.subsec_micros().to_string().as_bytes());
}

/// Runs ROLE, consistent with `INFO replication`. Every node is a master, because every node
/// accepts writes.
fn role(server: &Server, out: &mut Reply) {
    out.array(3);
    out.bulk(b"master");
    out.integer(replication_offset(&server.node.cluster.topology()));
    out.array(0);
}

/// The names and versions of the modules whose commands are built in.
const MODULES: [(&str, i64); 3] = [
    (json::MODULE_NAME, json::MODULE_VERSION),
    (search::MODULE_NAME, search::MODULE_VERSION),
    (bloom::MODULE_NAME, bloom::MODULE_VERSION),
];

/// The reply of MODULE LIST, which HELLO has too.
pub(super) fn write_module_list(out: &mut Reply) {
    out.array(MODULES.len());
    for (name, version) in MODULES {
        out.map(4);
        ["name", name, "ver"].iter().for_each(|word| out.bulk(word.as_bytes()));
        out.integer(version);
        ["path", "", "args"].iter().for_each(|word| out.bulk(word.as_bytes()));
        out.array(0);
    }
}

fn write_modules(server: &Server, info: &mut InfoWriter) {
    const REST: &str = "api=1,filters=0,usedby=[],using=[],options=[]";
    for (name, version) in MODULES {
        info.field("module", format_args!("name={name},ver={version},{REST}"));
    }
    let usage = server.node.search.usage();
    info.field("search_number_of_indexes", usage.indexes);
    info.field("search_indexes_building", usage.building);
    info.field("search_indexes_too_large", usage.too_large);
    info.field("search_used_memory_indexes", usage.memory);
    info.field("search_write_delays", usage.write_delays);
}

/// A section's name and the function that writes it.
type InfoSection = (&'static str, fn(&Server, &mut InfoWriter));

/// All sections, in the order in which they are shown.
const SECTIONS: &[InfoSection] = &[
    ("Server", write_server),
    ("Clients", write_clients),
    ("Memory", write_memory),
    ("Persistence", write_persistence),
    ("Stats", write_stats),
    ("Replication", write_replication),
    ("CPU", write_cpu),
    ("Modules", write_modules),
    ("Commandstats", write_commandstats),
    ("Errorstats", write_errorstats),
    ("Latencystats", write_latencystats),
    ("Quorum", write_quorum),
    ("Linear", write_linear),
    ("Peers", write_peers),
    ("Cluster", write_cluster),
    ("Keyspace", write_keyspace),
];

/// Fields that dashboards read and that are always 0 here, such as those for forks, modules and
/// Redis replicas.
const ZERO_FIELDS: [(&str, &[&str]); 4] = [
    ("Memory", &["mem_clients_slaves", "mem_not_counted_for_evict", "lazyfree_pending_objects"]),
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

/// Arguments that select every section.
const ALL: [&[u8]; 2] = [b"all", b"everything"];

/// Sections with a line per command, which are shown only on request.
const NON_DEFAULT_SECTIONS: [&str; 2] = ["Commandstats", "Latencystats"];

/// The reported latency percentiles and their names.
const PERCENTILES: [(f64, &str); 3] = [(0.5, "p50"), (0.99, "p99"), (0.999, "p99.9")];

/// Kvorum's own sections. They take locks of tasks that may be waiting for a script's keys.
const NON_SCRIPT_SECTIONS: [&str; 3] = ["Quorum", "Linear", "Peers"];

/// The text of INFO for a script, which holds its keys' locks meanwhile.
pub(crate) fn report_for_script(server: &Server, requested: &[&[u8]]) -> String {
    report(server, ServerIdentity::for_script(server), |name| {
        is_requested(name, requested) && !NON_SCRIPT_SECTIONS.contains(&name)
    })
}

fn report(server: &Server, identity: ServerIdentity, is_wanted: impl Fn(&str) -> bool) -> String {
    let mut text = InfoWriter::default();
    for (name, fill) in SECTIONS.iter().filter(|(name, _)| is_wanted(name)) {
        if !text.0.is_empty() {
            text.0.push_str("\r\n");
        }
        text.0.push_str("# ");
        text.0.push_str(name);
        text.0.push_str("\r\n");
        write_identity(name, identity, &mut text);
        fill(server, &mut text);
        let never =
            ZERO_FIELDS.iter().filter(|(section, _)| section == name).flat_map(|(_, rows)| *rows);
        never.for_each(|row| text.field(row, 0));
    }
    text.0
}

fn is_requested(name: &str, requested: &[&[u8]]) -> bool {
    let names = |word: &&[u8]| {
        word.eq_ignore_ascii_case(name.as_bytes())
            || ALL.iter().any(|all| word.eq_ignore_ascii_case(all))
    };
    let is_default =
        requested.is_empty() || requested.iter().any(|word| word.eq_ignore_ascii_case(b"default"));
    is_default && !NON_DEFAULT_SECTIONS.contains(&name) || requested.iter().any(names)
}

/// Builds lines of the form `name:value`.
#[derive(Default)]
struct InfoWriter(String);

impl InfoWriter {
    fn field(&mut self, name: &str, value: impl Display) {
        // Writing to a string cannot fail.
        let _ = write!(self.0, "{name}:{value}\r\n");
    }

    /// Writes a byte count and its `_human` form.
    fn size(&mut self, name: &str, bytes: u64) {
        self.field(name, bytes);
        self.field(&format!("{name}_human"), human(bytes));
    }

    /// Writes the progress of log replay in Redis's fields.
    fn progress(&mut self, loading: &LoadingStats) {
        let LoadingStats { done, total, started, .. } = *loading;
        self.field("loading_start_time", started.0 / 1_000);
        self.field("loading_total_bytes", total);
        self.field("loading_loaded_bytes", done);
        let share = done as f64 * 100.0 / total.max(1) as f64;
        self.field("loading_loaded_perc", format_args!("{share:.2}"));
        self.field("loading_eta_seconds", loading.seconds_left() as u64);
    }

    fn counters(&mut self, server: &Server, section: MetricSection) {
        for row in server.node.metrics().rows().iter().filter(|row| row.section == section) {
            self.field(row.name, row.value);
        }
    }
}

/// Formats a byte count as in Redis's `_human` fields.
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

/// Forty hexadecimal digits that identify this process.
fn run_id(server: &Server) -> String {
    let node = &server.node;
    let process = format!(
        "{} {} {} {}",
        node.cluster.topology().redis_id(node.cluster.id()),
        node.engine.boot().0,
        node.engine.started().0,
        host::process_id()
    );
    blake3::hash(process.as_bytes()).to_hex()[..40].to_owned()
}

/// The first fields of a section, if they say what kind of server this is.
fn write_identity(section: &str, identity: ServerIdentity, text: &mut InfoWriter) {
    match section {
        "Server" => {
            text.field("redis_version", REDIS_VERSION);
            text.field("kvorum_version", env!("CARGO_PKG_VERSION"));
            text.field("redis_mode", identity.mode_name());
        }
        "Cluster" => text.field("cluster_enabled", u8::from(identity.is_cluster_enabled())),
        _ => {}
    }
}

fn write_cluster(server: &Server, text: &mut InfoWriter) {
    let (layout, settings) = (server.node.cluster.layout(), server.settings());
    text.field("cluster_layout", layout.name());
    let is_given = settings.is_layout_given && settings.layout == layout;
    text.field("cluster_layout_given", u8::from(is_given));
    text.field("acl_users", server.node.access.table().count());
    text.field("acl_version", server.node.access.document().version);
    // Lets an autoscaler query any one node.
    for (what, fullest) in ["memory", "disk"].into_iter().zip(server.node.highest_usage()) {
        let (node, part) = fullest.unzip();
        let part = part.unwrap_or_default();
        let mut row =
            |name, value: &dyn Display| text.field(&format!("fullest_{what}_{name}"), value);
        row("node", &node.map_or(String::new(), |node| node.to_string()));
        row("used", &part.used);
        row("limit", &part.limit);
        row("perc", &format_args!("{:.2}", part.percent()));
    }
}

fn write_server(server: &Server, text: &mut InfoWriter) {
    let settings = server.settings();
    let now = clock::now();
    let uptime_s = now.0.saturating_sub(server.node.engine.started().0) / 1_000;
    text.field("os", process::system());
    text.field("arch_bits", usize::BITS);
    text.field("multiplexing_api", "epoll");
    text.field("process_id", host::process_id());
    text.field("run_id", run_id(server));
    text.field("tcp_port", settings.open_port());
    if let Some(tls) = &server.tls {
        text.field("tls_port", settings.tls.port);
        text.field("tls_server_cert_expires_in_seconds", tls.expires_in_s());
    }
    text.field("server_time_usec", now.0 * 1_000);
    text.field("uptime_in_seconds", uptime_s);
    text.field("uptime_in_days", uptime_s / 86_400);
    let executable = std::env::current_exe().unwrap_or_default();
    text.field("executable", executable.display());
    text.field("config_file", settings.config.clone().unwrap_or_default().display());
}

fn write_clients(server: &Server, text: &mut InfoWriter) {
    text.counters(server, MetricSection::Clients);
    let (waits, keys) = server.node.executor.blocked_counts();
    text.field("blocked_clients", server.clients.blocked());
    text.field("total_blocking_keys", keys);
    text.field("tracking_clients", server.node.pubsub.tracking_stats().clients);
    text.field("pubsub_clients", server.clients.subscribers());
    text.field("coordinated_waits", waits);
    text.field("cluster_connections", peers_up(server));
    text.field("maxclients", server.settings().maxclients);
    let clients = server.clients.all();
    let most = |bytes: fn(&ClientInfo) -> u64| {
        clients.iter().map(|client| bytes(client)).max().unwrap_or(0)
    };
    let input = |client: &ClientInfo| client.input.load(Ordering::Relaxed);
    text.field("client_recent_max_input_buffer", most(input));
    text.field("client_recent_max_output_buffer", most(ClientInfo::unread));
    text.field("clients_in_timeout_table", server.clients.blocked());
    let watching = clients.iter().filter(|client| client.watched.load(Ordering::Relaxed) > 0);
    text.field("watching_clients", watching.count());
}

fn write_memory(server: &Server, text: &mut InfoWriter) {
    let memory = server.node.engine.memory();
    let resident = process::resident();
    text.size("used_memory", memory.used);
    text.size("used_memory_rss", resident);
    text.size("used_memory_rss_peak", process::resident_peak());
    text.size("used_memory_peak", memory.peak);
    text.field("used_memory_peak_perc", percent(memory.used, memory.peak));
    text.field("used_memory_overhead", memory.tables);
    text.field("used_memory_dataset", memory.blocks);
    text.field("used_memory_dataset_perc", percent(memory.blocks, memory.used));
    text.size("total_system_memory", process::machine_memory());
    text.size("maxmemory", memory.budget);
    text.field("maxmemory_policy", server.node.engine.eviction_policy().name());
    let heap = HeapStats::read().unwrap_or_default();
    text.field("allocator_allocated", heap.allocated);
    text.field("allocator_active", heap.active);
    text.field("allocator_resident", heap.resident);
    text.field("allocator_frag_ratio", ratio(heap.active, heap.allocated));
    text.field("allocator_frag_bytes", heap.fragmented());
    text.field("active_defrag_running", memory.defrag_percent);
    text.field("mem_fragmentation_ratio", ratio(resident, memory.used));
    text.field("mem_fragmentation_bytes", resident as i64 - memory.used as i64);
    text.field("mem_aof_buffer", server.node.engine.persistence().pending_bytes);
    let clients = server.clients.all();
    text.field("mem_clients_normal", clients.iter().map(|client| client.memory()).sum::<u64>());
    text.size("used_memory_lua", process::lua_memory());
    text.field("number_of_cached_scripts", server.node.executor.local.scripting.scripts.count());
    text.field("mem_allocator", "jemalloc");
    text.field("keys_on_disk", memory.keys_on_disk);
    text.field("hot_keys", memory.hot_keys);
    text.field("cold_keys", memory.cold_keys);
    text.counters(server, MetricSection::Memory);
    text.field("paged_bytes", memory.paged);
}

fn write_stats(server: &Server, text: &mut InfoWriter) {
    text.counters(server, MetricSection::Stats);
    let rate = server.rates.current();
    text.field("instantaneous_ops_per_sec", rate.commands.round());
    text.field("instantaneous_input_kbps", format_args!("{:.2}", rate.input_bytes / 1_024.0));
    text.field("instantaneous_output_kbps", format_args!("{:.2}", rate.output_bytes / 1_024.0));
    text.field("evicted_scripts", server.node.executor.local.scripting.scripts.evicted_count());
    let pubsub = &server.node.pubsub;
    let tracking = pubsub.tracking_stats();
    text.field("tracking_total_keys", tracking.keys);
    text.field("tracking_total_items", tracking.items);
    text.field("tracking_total_prefixes", tracking.prefixes);
    text.field("pubsub_channels", pubsub.local_name_count(ChannelKind::Channel));
    text.field("pubsub_patterns", pubsub.local_name_count(ChannelKind::Pattern));
    text.field("pubsubshard_channels", pubsub.local_name_count(ChannelKind::Shard));
}

fn write_commandstats(server: &Server, text: &mut InfoWriter) {
    for (command, cost) in server.node.metrics().commands.snapshot() {
        let CommandStats { calls, rejected, failed, total_time, .. } = cost;
        let each = total_time.as_secs_f64() * 1e6 / calls.max(1) as f64;
        text.field(
            &format!("cmdstat_{command}"),
            format_args!(
                "calls={calls},usec={},usec_per_call={each:.2},rejected_calls={rejected},failed_calls={failed}",
                total_time.as_micros()
            ),
        );
    }
}

fn write_latencystats(server: &Server, text: &mut InfoWriter) {
    for (command, cost) in server.node.metrics().commands.snapshot() {
        if cost.latencies.is_empty() {
            continue;
        }
        let longest = |(part, name): (f64, &str)| {
            format!("{name}={:.3}", cost.latencies.value_at_quantile(part) as f64 / 1e3)
        };
        let parts = PERCENTILES.map(longest).join(",");
        text.field(&format!("latency_percentiles_usec_{command}"), parts);
    }
}

fn write_errorstats(server: &Server, text: &mut InfoWriter) {
    for (word, count) in server.node.metrics().errors.snapshot() {
        text.field(&format!("errorstat_{word}"), format_args!("count={count}"));
    }
}

/// The number of write commands run so far.
pub(crate) fn write_count(server: &Server) -> u64 {
    let writes =
        |name: &str| lookup(name.as_bytes()).is_some_and(|spec| spec.flags.has(Flag::Write));
    let all = server.node.metrics().commands.snapshot();
    all.iter().filter(|(name, _)| writes(name)).map(|(_, cost)| cost.calls).sum()
}

/// The fragmentation ratio; 0 without data.
fn ratio(resident: u64, used: u64) -> String {
    match used {
        0 => "0.00".to_owned(),
        used => format!("{:.2}", resident as f64 / used as f64),
    }
}

fn percent(part: u64, whole: u64) -> String {
    format!("{:.2}%", part as f64 * 100.0 / whole.max(1) as f64)
}

/// Redis's `aof_` fields describe the write-ahead log, and its `rdb_` fields the snapshots.
fn write_persistence(server: &Server, text: &mut InfoWriter) {
    let node = &server.node;
    let (now, log) = (clock::now(), node.engine.persistence());
    text.field("loading", u8::from(log.loading.is_some()));
    text.field("async_loading", 0);
    let saved = server.saved_writes.load(Ordering::Relaxed);
    text.field("rdb_changes_since_last_save", (write_count(server) as i64 - saved).max(0));
    text.field("rdb_bgsave_in_progress", u8::from(log.snapshot.running_since.is_some()));
    text.field("rdb_last_save_time", node.engine.last_save().0 / 1_000);
    text.field("rdb_last_bgsave_status", ok_or_err(log.snapshot.last.is_none_or(|(_, good)| good)));
    text.field("rdb_last_bgsave_time_sec", last_seconds(&log.snapshot));
    text.field("rdb_current_bgsave_time_sec", seconds_running(&log.snapshot, now));
    text.field("rdb_saves", log.snapshot.succeeded);
    text.field("last_backup_time", node.backups.last().0 / 1_000);
    let scrub = node.engine.scrubber.stats();
    text.field("scrub_in_progress", u8::from(scrub.is_running));
    text.field("last_scrub_time", scrub.last_ended.0 / 1_000);
    text.field("aof_enabled", 1);
    text.field("aof_rewrite_in_progress", u8::from(log.rewrite.running_since.is_some()));
    text.field("aof_rewrite_scheduled", 0);
    text.field("aof_last_rewrite_time_sec", last_seconds(&log.rewrite));
    text.field("aof_current_rewrite_time_sec", seconds_running(&log.rewrite, now));
    text.field(
        "aof_last_bgrewrite_status",
        ok_or_err(log.rewrite.last.is_none_or(|(_, good)| good)),
    );
    text.field("aof_rewrites", log.rewrite.succeeded);
    let error = log.last_write_error.as_ref().or(log.last_sync_error.as_ref());
    text.field("aof_last_write_status", ok_or_err(error.is_none()));
    text.field("aof_current_size", log.log_bytes);
    text.field("aof_buffer_length", log.pending_bytes);
    text.field("aof_pending_bio_fsync", log.syncs);
    text.field("aof_delayed_fsync", log.syncs_delayed);
    let fsync = node.cluster.topology().contract().linear_fsync().unwrap_or(log.fsync);
    text.field("page_file_size", log.page_file_bytes);
    text.field("checkpoint_size", log.checkpoint_bytes);
    text.field("checkpoints_written", log.checkpoints_written);
    text.field("checkpoints_restored", log.checkpoints_restored);
    text.field("log_fsync", fsync.name());
    text.field("log_lanes", log.lanes);
    text.field("log_segments", log.segments);
    text.field("log_live_bytes", log.live_bytes);
    text.field("log_unsynced_bytes", log.unsynced_bytes);
    for (name, why) in [
        ("log_last_write_error", &log.last_write_error),
        ("log_last_fsync_error", &log.last_sync_error),
        ("log_compaction_error", &log.compaction_error),
    ] {
        // A line break would start a new field.
        text.field(name, why.as_deref().unwrap_or_default().replace(['\r', '\n'], " "));
    }
    write_disk(server, text);
    text.counters(server, MetricSection::Persistence);
    if let Some(loading) = &node.engine.loading_with_groups() {
        text.progress(loading);
    }
}

fn write_disk(server: &Server, text: &mut InfoWriter) {
    let disk = server.node.cluster.disk.status();
    text.field("disk_stalled", u8::from(disk.verdict.is_stalled));
    text.field("disk_stepped_down", u8::from(disk.has_stepped_down()));
    text.field("disk_wait_ms", disk.verdict.wait_ms);
    text.field("disk_stalls", disk.stalls);
}

/// The text of INFO if its other fields wait for a stalled disk.
pub(super) fn report_of_stall(server: &Server) -> String {
    let mut text = InfoWriter("# Persistence\r\n".to_owned());
    write_disk(server, &mut text);
    text.0 + "\r\n# Quorum\r\nready:0\r\n"
}

fn ok_or_err(good: bool) -> &'static str {
    if good { "ok" } else { "err" }
}

/// Whole seconds that the last job of its kind took; -1: there was none.
fn last_seconds(work: &JobStats) -> i64 {
    work.last.map_or(-1, |(ms, _)| (ms / 1_000) as i64)
}

/// Whole seconds since the running job started; -1 if none is running.
fn seconds_running(work: &JobStats, now: UnixMs) -> i64 {
    work.running_since.map_or(-1, |since| (now.0.saturating_sub(since.0) / 1_000) as i64)
}

fn write_replication(server: &Server, text: &mut InfoWriter) {
    text.field("role", "master");
    text.field("connected_slaves", 0);
    text.field("master_failover_state", "no-failover");
    text.field("master_replid", run_id(server));
    text.field("master_repl_offset", replication_offset(&server.node.cluster.topology()));
    text.field("second_repl_offset", -1);
    text.field("connected_members", peers_up(server));
    let (statuses, topology) = (server.node.member_statuses(), server.node.cluster.topology());
    for status in &statuses {
        let (name, fields) = kv_status::info_line(status);
        text.field(&name, fields);
    }
    if let Some(main) = topology.scope_of(None) {
        text.field("region", topology.region_of(server.node.cluster.id()));
        text.field("home", main.home.name());
    }
    for RegionStatus { name, members, reachable, lag_ms } in server.node.region_statuses(&statuses)
    {
        text.field(
            &format!("region_{name}"),
            format!("members={members},reachable={reachable},lag_ms={lag_ms}"),
        );
    }
}

fn write_cpu(_: &Server, text: &mut InfoWriter) {
    let (system, user) = process::cpu_time();
    text.field("used_cpu_sys", format_args!("{system:.6}"));
    text.field("used_cpu_user", format_args!("{user:.6}"));
    // Redis forks to save. A node starts no child process.
    text.field("used_cpu_sys_children", "0.000000");
    text.field("used_cpu_user_children", "0.000000");
}

fn write_quorum(server: &Server, text: &mut InfoWriter) {
    let node = &server.node;
    let (topology, quorum) = (node.cluster.topology(), node.cluster.quorum());
    text.field("node", node.cluster.id());
    text.field("boot", node.engine.boot().0);
    text.field("cluster", topology.cluster());
    text.field("epoch", topology.epoch().0);
    text.field("n", quorum.n);
    text.field("r", quorum.r);
    text.field("w", quorum.w);
    text.field("level", node.default_level());
    let contracts = node.cluster.contracts();
    if contracts.len() > 1 {
        let contracts: Vec<String> = contracts.iter().map(ToString::to_string).collect();
        text.field("contracts", contracts.join(", "));
    }
    if node.cluster.transition_contract().is_some() {
        text.field(
            "contract_also_unknown_to",
            names(&node.cluster.peers_without_transition_contract()),
        );
    }
    let keyspaces = node.topology.keyspaces();
    text.field("keyspaces", keyspaces.len());
    for (number, one) in keyspaces.iter().enumerate().skip(1) {
        let (prefix, level, state) = (one.prefix.escape_ascii(), one.level(), one.state);
        let Quorum { n, r, w, .. } = one.quorum;
        text.field(
            &format!("keyspace{number}"),
            format_args!("prefix=\"{prefix}\",level={level},n={n},r={r},w={w},state={state}"),
        );
    }
    let coordinated = all_vnodes(server).filter(|&v| {
        node.executor.router.locator.leader_or_coordinator(v) == Some(node.cluster.id())
    });
    text.field("vnodes", topology.main_vnodes());
    text.field("vnodes_of_keyspaces", topology.vnodes() - topology.main_vnodes());
    text.field("vnodes_held", topology.vnodes_of(node.cluster.id()).count());
    text.field("vnodes_to_take_over", node.cluster.vnodes_to_transfer());
    text.field("fenced_epoch", node.cluster.fenced().0);
    let change = node.topology.change_progress();
    let way = change.map_or("none", |change| if change.is_rollback { "back" } else { "forth" });
    let change = change.unwrap_or_default();
    text.field("change", way);
    text.field("change_vnodes", change.vnodes);
    text.field("change_vnodes_done", change.vnodes_done);
    text.field("change_bytes", change.bytes);
    text.field("change_bytes_done", change.bytes_done);
    text.field("change_eta_seconds", change.remaining_s.map_or(-1, |left| left as i64));
    text.field("vnodes_coordinated", coordinated.count());
    text.field("vnodes_unsettled", node.cluster.vnodes_unsettled());
    let waits_for = node.repair.unready_reason();
    text.field("ready", u8::from(waits_for.is_none()));
    text.field("waits_for", kv_status::one_line(&waits_for.unwrap_or_default()));
    let remembered = node.repair.gc.tombstone_backlog();
    text.field("deletes_remembered", remembered.as_ref().map_or(0, |remembered| remembered.keys));
    text.field(
        "deletes_remembered_ms",
        remembered.as_ref().map_or(0, |remembered| remembered.age_ms),
    );
    let until = remembered.iter().flat_map(|remembered| &remembered.waits_for);
    text.field(
        "deletes_remembered_for",
        until.map(ToString::to_string).collect::<Vec<_>>().join(","),
    );
    let declared_dead: Vec<String> =
        node.repair.given_up().iter().map(ToString::to_string).collect();
    text.field("given_up", declared_dead.join(","));
    text.counters(server, MetricSection::Quorum);
}

fn write_linear(server: &Server, text: &mut InfoWriter) {
    let groups = server.node.linear.views();
    text.field("linear_groups", groups.len());
    for (number, group) in groups.iter().enumerate() {
        text.field(&format!("linear_group{number}"), group);
    }
}

fn all_vnodes(server: &Server) -> impl Iterator<Item = VnodeId> + use<> {
    (0..server.node.cluster.topology().vnodes()).map(VnodeId)
}

fn peers_up(server: &Server) -> usize {
    let links = server.node.replication.running();
    links.map_or(0, |links| links.peers().filter(|&peer| links.is_up(peer)).count())
}

fn names(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(",")
}

/// Updates the gauges that nothing else keeps current.
pub(super) fn update_peer_gauges(server: &Server) {
    let node = &server.node;
    let metrics = node.metrics();
    metrics.connected_peers.set(peers_up(server) as u64);
    metrics.recovering_vnodes.set(node.cluster.vnodes_recovering() as u64);
    metrics.streams_with_gap.set(node.replication.streams_with_gap() as u64);
}

fn write_peers(server: &Server, text: &mut InfoWriter) {
    let node = &server.node;
    update_peer_gauges(server);
    text.counters(server, MetricSection::Peers);
    text.field("settings_differ_from", names(&node.cluster.differing_peers()));
    if node.cluster.has_secondary_secret() {
        text.field("secret_also_unknown_to", names(&node.cluster.peers_without_secondary_secret()));
        text.field("secret_also_used_by", names(&node.cluster.peers_using_secondary_secret()));
    }
    let topology = node.cluster.topology();
    let mut unproved = node.cluster.keyring.peers_on_previous_key();
    unproved.retain(|peer| topology.member(*peer).is_some());
    text.field("password_unproved_by", names(&unproved));
    let open = |protection| node.cluster.encryption.open_connections(protection);
    text.field("links_encrypted", open(Protection::TemporaryKey) + open(Protection::Certificate));
    text.field("links_plain", open(Protection::Plain));
    let Some(links) = node.replication.running() else { return };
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
                let encryption = links.protection(peer).unwrap_or_default().name();
                format!(
                    "link=up,age_s={age_s},boot={boot},rtt_us={rtt_us},queued_bytes={queued},\
                     encryption={encryption}"
                )
            }
            LinkState::Down { reason, since } => {
                // A comma would end the field.
                let why = reason.to_string().replace([',', '\r', '\n'], ";");
                format!("link=down,age_s={},why={why}", seconds(since))
            }
        };
        let (rate, us, quiet_us) = node.replication.rate_limit_of(peer);
        text.field(
            &format!("pace_{peer}"),
            format_args!("rate={rate},latency_us={us},quiet_us={quiet_us}"),
        );
        let (keys, bytes) = node.repair.hints.hints_for(peer);
        text.field(&format!("hints_for_{peer}"), format_args!("keys={keys},bytes={bytes}"));
        let state = node.cluster.reachability(peer).name();
        let (received, sent) = (counters.bytes_in.read(), counters.bytes_out.read());
        text.field(
            &format!("peer_{peer}"),
            format_args!(
                "host={},port={},state={state},{link},bytes_in={received},bytes_out={sent}",
                member.host, member.peer_port
            ),
        );
    }
}

fn seconds(since: Instant) -> u64 {
    Instant::now().duration_since(since).as_secs()
}

/// The counts of the keys that this node holds as a replica, whichever node coordinates them.
pub(crate) fn keys_by_database(server: &Server) -> BTreeMap<Database, KeyCounts> {
    let mut all: BTreeMap<Database, KeyCounts> = BTreeMap::new();
    for vnode in server.node.cluster.topology().vnodes_of(server.node.cluster.id()) {
        for (database, keys) in
            server.node.executor.router.locator.engine_of(vnode).store().databases(vnode)
        {
            let sum = all.entry(database).or_default();
            *sum = sum.plus(keys);
        }
    }
    all.remove(&Database::INTERNAL);
    all.retain(|_, keys| keys.live > 0);
    all
}

fn write_keyspace(server: &Server, text: &mut InfoWriter) {
    for (database, KeyCounts { live, expiring, with_expiring_fields }) in keys_by_database(server) {
        text.field(
            &format!("db{database}"),
            format_args!(
                "keys={live},expires={expiring},avg_ttl=0,subexpiry={with_expiring_fields}"
            ),
        );
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn sections_are_selected_by_name_in_any_case() {
        assert!(is_requested("CPU", &[]) && is_requested("CPU", &[b"cpu"]));
        assert!(is_requested("CPU", &[b"foo", b"ALL"]) && is_requested("CPU", &[b"Everything"]));
        assert!(!is_requested("CPU", &[b"server", b"foo"]));
        assert!(!is_requested("Commandstats", &[]) && !is_requested("Latencystats", &[b"default"]));
        assert!(
            is_requested("Commandstats", &[b"commandstats"])
                && is_requested("Latencystats", &[b"all"])
        );
    }

    #[test]
    fn loading_progress_uses_redis_fields() {
        let (started, elapsed) = (UnixMs(7_000), Duration::from_millis(2_500));
        let mut text = InfoWriter::default();
        text.progress(&LoadingStats { done: 250, total: 1_000, started, elapsed });
        assert_eq!(
            text.0,
            "loading_start_time:7\r\nloading_total_bytes:1000\r\nloading_loaded_bytes:250\r\n\
             loading_loaded_perc:25.00\r\nloading_eta_seconds:6\r\n"
        );
        let mut text = InfoWriter::default();
        text.progress(&LoadingStats { done: 0, total: 0, started, elapsed });
        assert!(text.0.ends_with("loading_loaded_perc:0.00\r\nloading_eta_seconds:1\r\n"));
    }

    #[test]
    fn job_times_are_whole_seconds() {
        let none = JobStats::default();
        assert_eq!((last_seconds(&none), seconds_running(&none, UnixMs(9))), (-1, -1));
        let some =
            JobStats { running_since: Some(UnixMs(1_000)), last: Some((2_900, true)), ..none };
        assert_eq!((last_seconds(&some), seconds_running(&some, UnixMs(4_999))), (2, 3));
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
