//! The figures of INFO as metrics, in seconds and bytes.
//!
//! Invariants: collecting walks no keys and asks no peer. No label holds a key, a key prefix or
//! other text that a client has chosen.

use std::time::Duration;

use kvorum_coordinator::reachability::Reachability;
use kvorum_membership::usage::MemberUsage;
use kvorum_metrics::commands::CommandTotals;
use kvorum_metrics::counters::MetricKind::{Counter, Gauge};
use kvorum_metrics::exposition::MetricSet;
use kvorum_node::Node;
use kvorum_node::cluster::disk_state::DiskStatus;
use kvorum_node::common::clock;
use kvorum_node::linear::view::GroupView;
use kvorum_node::status::MemberStatus;
use kvorum_resp::reply::Reply;
use kvorum_transfer::feed::FollowerKind;

use super::{info, kv_status};
use crate::Server;
use crate::stats::process;

/// The error codes that get a series of their own. Scripts can make up others from any data.
const ERROR_CODES: [&str; 16] = [
    "BUSY",
    "CLUSTERDOWN",
    "CROSSSLOT",
    "ERR",
    "EXECABORT",
    "LOADING",
    "MISCONF",
    "NOAUTH",
    "NOPERM",
    "NOQUORUM",
    "NOSCRIPT",
    "OOM",
    "TRYAGAIN",
    "UNCERTAIN",
    "WRONGPASS",
    "WRONGTYPE",
];

/// The answer of KV.READY.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Readiness {
    /// The node serves requests.
    Ready,
    /// It is replaying its log.
    Loading,
    /// It is not ready for another reason.
    NotReady,
    /// It is ready, but was asked whether it coordinates, and does not.
    Forwarding,
}

impl Readiness {
    /// What KV.READY COORDINATOR answers now.
    pub fn of_coordinator(server: &Server) -> Readiness {
        Readiness::asked_by(server, kv_status::ready_to_coordinate)
    }

    /// What KV.READY answers now.
    pub fn of(server: &Server) -> Readiness {
        Readiness::asked_by(server, kv_status::ready)
    }

    fn asked_by(server: &Server, command: fn(&Server, bool, &mut Reply)) -> Readiness {
        let mut reply = Reply::default();
        command(server, false, &mut reply);
        match &reply.bytes[..] {
            [b'+', ..] => Readiness::Ready,
            error if error.starts_with(b"-LOADING") => Readiness::Loading,
            error if error[1..].starts_with(kv_status::NOT_COORDINATOR.as_bytes()) => {
                Readiness::Forwarding
            }
            _ => Readiness::NotReady,
        }
    }
}

/// Adds all metrics of a node. Blocks while a script holds the lock of a vnode.
pub fn collect_all(server: &Server, set: &mut MetricSet) {
    collect_own(server, set);
    add_members(&server.node, set);
    add_groups(&server.node.linear.views(), set);
    add_commands(&server.node, set);
}

/// Adds the metrics of which a node has a fixed number.
pub(super) fn collect_own(server: &Server, set: &mut MetricSet) {
    add_readiness(Readiness::of(server), set);
    add_process(server, set);
    add_storage(server, set);
    add_disk(server.node.cluster.disk.status(), set);
    add_replication(server, set);
    add_topology(&server.node, set);
    info::update_peer_gauges(server);
    for row in server.node.metrics().rows() {
        let name = row.name.strip_prefix("total_").unwrap_or(row.name);
        set.family(name, row.kind, row.meaning).add(&[], row.value);
    }
}

/// Adds the metrics that exist even before a node has a cluster.
pub fn add_readiness(readiness: Readiness, set: &mut MetricSet) {
    set.gauge("ready", "1 if the node serves reads and writes.", readiness == Readiness::Ready);
    set.gauge("loading", "1 while the node loads its data.", readiness == Readiness::Loading);
}

fn add_process(server: &Server, set: &mut MetricSet) {
    let (node, topology) = (&server.node, server.node.cluster.topology());
    let labels = [
        ("cluster", topology.cluster()),
        ("node", &node.cluster.id().to_string()),
        ("zone", topology.member(node.cluster.id()).map_or("", |member| &member.zone)),
        ("level", node.default_level().name()),
        ("layout", node.cluster.layout().name()),
        ("version", env!("CARGO_PKG_VERSION")),
    ];
    set.family("node_info", Gauge, "Always 1; its labels describe the node.").add(&labels, true);
    let uptime = Duration::from_millis(clock::now().0.saturating_sub(node.engine.started().0));
    set.gauge("uptime_seconds", "Time since the node started.", uptime);
    let (system_s, user_s) = process::cpu_time();
    set.counter("cpu_seconds", "CPU time of the process.", system_s + user_s);
    set.gauge("resident_memory_bytes", "Resident memory of the process.", process::resident());
    set.gauge("max_clients", "The setting maxclients.", server.settings().maxclients);
    set.gauge("blocked_clients", "Clients in a blocking command.", server.clients.blocked());
    if let Some(tls) = &server.tls {
        let help = "Time until the TLS certificate expires; negative afterwards.";
        set.gauge("tls_certificate_expires_in_seconds", help, tls.expires_in_s());
    }
}

fn add_storage(server: &Server, set: &mut MetricSet) {
    let engine = &server.node.engine;
    let keys = info::keys_by_database(server);
    let (live, expiring) =
        keys.values().fold((0, 0), |sum, keys| (sum.0 + keys.live, sum.1 + keys.expiring));
    set.gauge("keys", "Keys of which this node is a replica, in all databases.", live);
    set.gauge("expiring_keys", "Keys with a TTL.", expiring);
    let help = "When the last good backup began, in Unix time; 0 if the node knows of none.";
    set.gauge("last_backup_timestamp_seconds", help, server.node.backups.last().0 / 1_000);
    let [backup_s, export_s] = FollowerKind::ALL
        .map(|kind| server.node.backups.last_round(kind).map_or(0, |it| it.0 / 1_000));
    let help = "When the last round of `backup --follow` began, in Unix time; 0 if none is due.";
    set.gauge("last_backup_round_timestamp_seconds", help, backup_s);
    let help = "When the last round of `export --follow` began, in Unix time; 0 if none is due.";
    set.gauge("last_export_round_timestamp_seconds", help, export_s);
    let (followers, names_size) = server.node.backups.feed_usage();
    set.gauge("followers", "Backups and exports for which the node collects changes.", followers);
    set.gauge(
        "follower_names_bytes",
        "Memory of the names of the keys that have changed for them.",
        names_size,
    );
    let search = server.node.search.usage();
    set.gauge("search_indexes", "Search indexes of the cluster.", search.indexes);
    set.gauge("search_index_bytes", "Memory of the node's search indexes.", search.memory);
    let help = "Search indexes that the node has freed because they exceed maxmemory.";
    set.gauge("search_indexes_too_large", help, search.too_large);
    let help = "Waits of writing connections for the search indexes.";
    set.counter("search_write_delays", help, search.write_delays);
    let help = "When the last scrub ended, in Unix time; 0 if none has.";
    set.gauge("last_scrub_timestamp_seconds", help, engine.scrubber.stats().last_ended.0 / 1_000);
    let stats = engine.memory();
    set.gauge("hot_keys", "Keys and tombstones that are entirely in memory.", stats.hot_keys);
    set.gauge("cold_keys", "Keys whose value is only on disk.", stats.cold_keys);
    set.gauge("keys_on_disk", "Cold keys that have left memory themselves.", stats.keys_on_disk);
    set.gauge("data_memory_bytes", "Memory of keys, values and tables.", stats.used);
    set.gauge("maxmemory_bytes", "The setting maxmemory; 0 if there is no limit.", stats.budget);
    set.gauge("paged_bytes", "Parts of large collections that are on disk.", stats.paged);
    let MemberUsage { memory, disk } = engine.usage();
    set.gauge("memory_used_bytes", "Memory that counts against the limit.", memory.used);
    let help = "maxmemory, or else the memory of the container or machine.";
    set.gauge("memory_limit_bytes", help, memory.limit);
    set.gauge("disk_used_bytes", "Disk space that counts against the limit.", disk.used);
    set.gauge("disk_limit_bytes", "maxdisk, or else the size of the disk.", disk.limit);
    let log = engine.persistence();
    set.gauge(
        "page_file_bytes",
        "Size of the page files, which have no name.",
        log.page_file_bytes,
    );
    set.gauge("log_bytes", "Size of the write-ahead log.", log.log_bytes);
    set.gauge("log_live_bytes", "The part of the log that is still needed.", log.live_bytes);
    set.gauge("log_unsynced_bytes", "The part of the log that awaits fsync.", log.unsynced_bytes);
    let is_failing = log.last_write_error.is_some() || log.last_sync_error.is_some();
    set.gauge("log_write_failing", "1 if the log's last write or fsync failed.", is_failing);
    let is_blocked = log.compaction_error.is_some();
    set.gauge("log_compaction_blocked", "1 if the log cannot be compacted.", is_blocked);
    let has_failed = log.snapshot.last.is_some_and(|(_, is_good)| !is_good);
    set.gauge("snapshot_failed", "1 if the last SAVE or BGSAVE failed.", has_failed);
}

/// Adds the metrics of disk stalls. It never waits for the disk.
pub fn add_disk(disk: DiskStatus, set: &mut MetricSet) {
    set.gauge("disk_stalled", "1 while the disk does not answer in time.", disk.verdict.is_stalled);
    let help = "1 while the node leaves its work to others because of its disk.";
    set.gauge("disk_stepped_down", help, disk.has_stepped_down());
    let help = "Duration of the running or last slow disk call; 0 for a healthy disk.";
    set.gauge("disk_wait_seconds", help, Duration::from_millis(disk.verdict.wait_ms));
    set.counter("disk_stalls", "Times that the disk has stalled.", disk.stalls);
}

fn add_replication(server: &Server, set: &mut MetricSet) {
    let node = &server.node;
    let help = "Vnodes of this node that may have missed writes.";
    set.gauge("unsettled_vnodes", help, node.cluster.vnodes_unsettled());
    let help = "The limit on hints: hints-max, or less under maxmemory and maxdisk.";
    set.gauge("hints_max_bytes", help, node.repair.hints.hints_limit());
    let backlog = node.repair.gc.tombstone_backlog();
    let (keys, age_ms) = backlog.map_or((0, 0), |backlog| (backlog.keys, backlog.age_ms));
    set.gauge("overdue_tombstones", "Tombstones whose garbage collection is overdue.", keys);
    let age = Duration::from_millis(age_ms);
    set.gauge("overdue_tombstones_age_seconds", "Age of the oldest of them.", age);
    let help = "Expired keys that wait, because a member may have extended their TTLs.";
    set.gauge("expired_keys_waiting_bytes", help, node.repair.expiry.held_size());
    let differences = node.limiter.settings.differences();
    let own = differences.iter().filter(|difference| difference.node == node.cluster.id());
    let help = "Settings that can delete data, and in which this node differs from the others.";
    set.gauge("differing_settings", help, own.count());
}

fn add_topology(node: &Node, set: &mut MetricSet) {
    let topology = node.cluster.topology();
    set.gauge("epoch", "The version of the topology that this node uses.", topology.epoch().0);
    set.gauge("members", "Members of the cluster.", topology.members().len());
    let held = topology.vnodes_of(node.cluster.id()).count();
    set.gauge("held_vnodes", "Vnodes of which this node is a replica.", held);
    let voters = node.topology.topology_view().map(|view| view.voters).unwrap_or_default();
    set.gauge("voters", "Members that vote on changes of the topology.", voters.len());
    let reachable = voters.iter().filter(|voter| is_reachable(node.cluster.reachability(**voter)));
    set.gauge("reachable_voters", "Voters that this node reaches.", reachable.count());
    let change = node.topology.change_progress().unwrap_or_default();
    let help = "Vnodes that the running change of members has yet to move.";
    set.gauge("change_remaining_vnodes", help, change.vnodes.saturating_sub(change.vnodes_done));
    let help = "Estimated data that the running change has yet to send.";
    set.gauge("change_remaining_bytes", help, change.bytes.saturating_sub(change.bytes_done));
}

fn is_reachable(reachability: Reachability) -> bool {
    !matches!(reachability, Reachability::Down | Reachability::Reconnecting)
}

fn add_members(node: &Node, set: &mut MetricSet) {
    let statuses = node.member_statuses();
    let own = statuses.iter().find(|status| status.is_me);
    let is_skewed = own.is_some_and(|own| own.is_clock_skewed);
    set.gauge("clock_skewed", "1 if this node's clock is far from the members' time.", is_skewed);
    let help = "Age of the region's oldest write that no other region has.";
    let family = set.family("region_lag_seconds", Gauge, help);
    for region in node.region_statuses(&statuses) {
        family.add(&[("region", &region.name)], Duration::from_millis(region.lag_ms));
    }
    let mut add = |name, help, value: fn(&MemberStatus) -> f64| {
        let family = set.family(name, Gauge, help);
        for status in statuses.iter().filter(|status| !status.is_me) {
            family.add(&[("member", &status.node.to_string())], value(status));
        }
    };
    add("member_up", "1 if this node reaches the member.", |status| {
        u8::from(is_reachable(status.reachability)).into()
    });
    add("member_disk_stalled", "1 if the member last reported a stalled disk.", |status| {
        u8::from(status.is_disk_stalled()).into()
    });
    add("member_foreign", "1 if the member runs on a data directory of another history.", {
        |status| u8::from(status.is_foreign).into()
    });
    add("member_lag_seconds", "Age of the oldest write that the member has yet to acknowledge.", {
        |status| status.lag_ms as f64 / 1e3
    });
    add("member_hints_keys", "Keys that this node stores as hints for the member.", |status| {
        status.hints as f64
    });
    add("member_clock_offset_seconds", "How far the member's clock is ahead.", |status| {
        status.clock_offset_ms.unwrap_or(0) as f64 / 1e3
    });
}

/// A group is labelled by its number in INFO, because its prefix is a part of key names.
fn add_groups(groups: &[GroupView], set: &mut MetricSet) {
    let mut add = |name, kind, help, value: fn(&GroupView) -> u64| {
        let family = set.family(name, kind, help);
        for (number, group) in groups.iter().enumerate() {
            family.add(&[("group", &number.to_string())], value(group));
        }
    };
    add("linear_has_leader", Gauge, "1 if this node knows a leader of the group.", |group| {
        group.leader.is_some().into()
    });
    add("linear_is_leader", Gauge, "1 if this node leads the group.", |group| {
        (group.role == "leader").into()
    });
    let help = "Entries by which this replica is behind; on the leader, the slowest replica.";
    add("linear_lag_entries", Gauge, help, |group| group.lag);
    add("linear_elections", Counter, "Leaders that this node has seen.", |group| group.elections);
    let help = "On a shard's leader, requests across shards whose node has left them unfinished.";
    add("linear_requests_in_doubt", Gauge, help, |group| group.requests.in_doubt as u64);
}

/// The number of error replies for each of [`ERROR_CODES`], and for all `other` codes.
pub(super) fn errors_by_code(node: &Node) -> Vec<(&'static str, u64)> {
    let errors = node.metrics().errors.snapshot();
    let count = |code| errors.iter().find(|(other, _)| other == code).map_or(0, |one| one.1);
    let others = errors.iter().filter(|(code, _)| !ERROR_CODES.contains(&code.as_str()));
    let others: u64 = others.map(|(_, count)| count).sum();
    ERROR_CODES.into_iter().map(|code| (code, count(code))).chain([("other", others)]).collect()
}

fn add_commands(node: &Node, set: &mut MetricSet) {
    let family = set.family("errors", Counter, "Error replies by error code.");
    for (code, count) in errors_by_code(node) {
        family.add(&[("code", code)], count);
    }

    let commands = node.metrics().commands.totals();
    let mut add = |name, help, value: fn(&CommandTotals) -> u64| {
        let family = set.family(name, Counter, help);
        for (command, totals) in &commands {
            family.add(&[("command", command)], value(totals));
        }
    };
    add("command_calls", "Calls by this node's clients.", |totals| totals.calls);
    add("command_rejections", "Calls that were rejected and not run.", |totals| totals.rejected);
    add("command_failures", "Calls that ran and returned an error.", |totals| totals.failed);
    let help = "Time that a command took on this node, without waiting for other nodes.";
    let family = set.histograms("command_duration_seconds", help);
    for (command, totals) in &commands {
        family.add_buckets(&[("command", command)], &totals.latencies, totals.total_time);
    }
}
