//! KV.REPORT: one report from every reachable member, as a map from its id to the report.
//!
//! Invariant: a node writes one report of each kind at a time, on a blocking thread. Requests that
//! have waited for the same one share it, so many consoles cost no more than one.
//!
//! A request between nodes has a subject: the stored key for KEY, and for BIGKEYS and HOTKEYS the
//! user whose keys are to be listed, unless it may read all.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::shared_sort::SharedSort;
use kvorum_command::spec::handler::Report;
use kvorum_metrics::exposition::MetricSet;
use kvorum_metrics::latency_buckets::BOUNDS_NS;
use kvorum_node::common::reply_queue::ReplyBytes;
use kvorum_node::common::{Submitted, clock, health_reply};
use kvorum_node::topology::failover::{LINKS_REPORT_KIND, TRANSFER_REPORT_KIND};
use kvorum_node::{backup, search};
use kvorum_resp::decode::decode;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_resp::value::{self, RespValue};
use kvorum_ring::database::{Database, name_of};
use kvorum_runtime::task::{spawn, spawn_blocking};
use kvorum_runtime::time::Instant;

use super::key_visibility::{limited_reader, redact_report};
use super::stats_sampler::{application_calls, error_counts};
use super::{info_metrics, kv_diagnose};
use crate::Server;
use crate::session::Session;
use crate::session::flow_control::ExpectedReply;
use crate::stats::history::{PeerSample, SAMPLED_METRICS};

/// Each report, its name between nodes, and how many seconds a peer has for it.
const REPORTS: [(Report, &str, u64); 7] = [
    (Report::BigKeys, "bigkeys", 25),
    (Report::Events, "events", 1),
    (Report::History, "history", 1),
    (Report::HotKeys, "hotkeys", 3),
    (Report::Key, "key", 3),
    (Report::Slowlog, "slowlog", 1),
    (Report::Stats, "stats", 1),
];

/// The length of a member's list of keys or slow commands.
const LIST_LEN: usize = 20;

const HOT_KEYS_SAMPLE: Duration = Duration::from_secs(1);

/// Precedes the name in the subject that names a user, since a name may be empty.
const USER_SUBJECT: &[u8] = b"user ";

#[derive(Debug)]
struct FinishedReport {
    finished: Instant,
    subject: Vec<u8>,
    bytes: Vec<u8>,
}

/// Writes the reports of this node, and keeps the last one of each kind.
#[derive(Debug)]
struct ReportWriter {
    server: Arc<Server>,
    latest: [tokio::sync::Mutex<Option<FinishedReport>>; REPORTS.len()],
}

/// Makes the node answer requests for its reports, until the process ends.
pub(crate) fn install(server: &Arc<Server>) {
    let writer = Arc::new(ReportWriter { server: server.clone(), latest: Default::default() });
    server.node.executor.set_report_source(move |kind, key| {
        if kind == backup::REPORT_KIND {
            return Box::pin(
                writer.server.node.backups.clone().answer_backup_request(key.to_vec()),
            );
        }
        if kind == search::REPORT_KIND {
            return Box::pin(writer.server.node.search.clone().answer_search_request(key.to_vec()));
        }
        if kind == LINKS_REPORT_KIND {
            return Box::pin(std::future::ready(writer.server.node.topology.reachable_members()));
        }
        if kind == TRANSFER_REPORT_KIND {
            return Box::pin(writer.server.node.topology.clone().answer_transfer_request());
        }
        if kind == health_reply::REPORT_KIND {
            return Box::pin(kv_diagnose::write_report(writer.server.clone()));
        }
        let at = REPORTS.iter().position(|(_, name, _)| name.as_bytes() == kind);
        Box::pin(writer.clone().write(at, key.to_vec()))
    });
}

impl ReportWriter {
    /// Encodes the node's id and its report number `at`, in RESP3.
    async fn write(self: Arc<Self>, at: Option<usize>, subject: Vec<u8>) -> Vec<u8> {
        let Some(at) = at else { return b"-ERR no such report\r\n".to_vec() };
        let (report, server, asked) = (REPORTS[at].0, self.server.clone(), Instant::now());
        let mut latest = self.latest[at].lock().await;
        if let Some(one) = latest.as_ref().filter(|it| it.finished > asked && it.subject == subject)
        {
            return one.bytes.clone();
        }
        let about = subject.clone();
        let written = spawn_blocking(move || {
            let mut out = Reply::new(Protocol::Resp3);
            out.array(2);
            out.bulk(server.node.cluster.id().to_string().as_bytes());
            match report {
                Report::BigKeys => value::encode(&big_keys(&server, &about), &mut out),
                Report::Events => value::encode(&events(&server), &mut out),
                Report::History => value::encode(&history(&server), &mut out),
                Report::HotKeys => value::encode(&hot_keys(&server, &about), &mut out),
                Report::Key => value::encode(&key_state(&server, &about), &mut out),
                Report::Slowlog => server.slowlog.get_for_console(LIST_LEN, &mut out),
                Report::Stats => value::encode(&stats(&server), &mut out),
            }
            out.bytes.to_vec()
        });
        let bytes = written.await.unwrap_or_else(|_| b"-ERR the report failed\r\n".to_vec());
        *latest = (report != Report::Key).then(|| FinishedReport {
            finished: Instant::now(),
            subject,
            bytes: bytes.clone(),
        });
        bytes
    }
}

/// Runs one of KV.REPORT's subcommands.
pub(crate) fn run(server: &Server, session: &mut Session, what: Report, args: &[&[u8]]) {
    let &(_, name, timeout_s) = REPORTS.iter().find(|one| one.0 == what).expect("all are listed");
    let reader = limited_reader(session);
    let subject = match (what, &reader) {
        (Report::BigKeys | Report::HotKeys, Some(user)) => [USER_SUBJECT, &user.name[..]].concat(),
        _ => args.get(2).copied().unwrap_or_default().to_vec(),
    };
    let (executor, replies) = (server.node.executor.clone(), session.replies.clone());
    let (position, protocol) = (replies.reserve(), session.protocol);
    spawn(async move {
        let (own, others) = tokio::join!(
            executor.own_report(name.as_bytes(), &subject),
            executor.query_reports(name.as_bytes(), &subject, Duration::from_secs(timeout_s)),
        );
        let mut reports: Vec<(RespValue, RespValue)> = Vec::new();
        for bytes in others.iter().map(|bytes| &bytes[..]).chain([&own[..]]) {
            if let Ok(Some((RespValue::Array(pair), _))) = decode(bytes, Protocol::Resp3)
                && let Ok([node @ RespValue::Bulk(_), report]) = <[RespValue; 2]>::try_from(pair)
                && reports.iter().all(|(known, _)| *known != node)
            {
                reports.push((node, report));
            }
        }
        if let Some(user) = &reader {
            reports.iter_mut().for_each(|(_, report)| redact_report(user, what, report));
        }
        reports.shared_sort_by_key(|(node, _)| {
            node.as_bytes().map(|name| (name.len(), name.to_vec()))
        });
        let mut out = Reply::new(protocol);
        value::encode(&RespValue::Map(reports), &mut out);
        if replies.fill(position, ReplyBytes::from(&out.bytes[..])) {
            replies.wake();
        }
    });
    session.track_pending(Submitted::Pending, ExpectedReply::Read);
}

/// A map with these field names.
pub(super) fn fields<const N: usize>(rows: [(&'static str, RespValue); N]) -> RespValue {
    RespValue::Map(rows.map(|(name, value)| (RespValue::bulk(name), value)).into())
}

/// An integer, clamped to the range of RESP.
pub(super) fn integer(number: impl TryInto<i64>) -> RespValue {
    RespValue::Integer(number.try_into().unwrap_or(i64::MAX))
}

fn error_map(errors: &[(&'static str, u64)]) -> RespValue {
    RespValue::Map(
        errors.iter().map(|&(code, count)| (RespValue::bulk(code), integer(count))).collect(),
    )
}

fn stats(server: &Server) -> RespValue {
    let (node, mut set) = (&server.node, MetricSet::default());
    info_metrics::collect_own(server, &mut set);
    let metrics = set
        .unlabelled()
        .map(|(name, value)| (RespValue::bulk(name.to_owned()), RespValue::Double(value)));
    let (calls, latencies) = application_calls(node);
    let keys_in = |vnode: VnodeId| {
        let databases =
            node.executor.router.locator.engine_of(vnode).store().databases(vnode).into_iter();
        let visible = databases.filter(|(database, _)| *database != Database::INTERNAL);
        let keys: usize = visible.map(|(_, keys)| keys.live).sum();
        (keys > 0).then(|| (RespValue::bulk(vnode.0.to_string()), integer(keys)))
    };
    let topology = node.cluster.topology();
    let vnode_keys = topology.vnodes_of(node.cluster.id()).filter_map(keys_in).collect();
    let in_doubt: usize = node.linear.views().iter().map(|group| group.requests.in_doubt).sum();
    let waits_for = node.repair.unready_reason().map_or(RespValue::Null, RespValue::bulk);
    fields([
        ("version", RespValue::bulk(env!("CARGO_PKG_VERSION"))),
        ("waits-for", waits_for),
        ("in-doubt", integer(in_doubt)),
        ("calls", integer(calls)),
        ("latency-bounds-ns", RespValue::array(BOUNDS_NS.map(integer))),
        ("latency-counts", RespValue::array(latencies.0.map(integer))),
        ("unsettled", RespValue::array(node.cluster.unsettled_vnodes().map(|one| integer(one.0)))),
        ("metrics", RespValue::Map(metrics.collect())),
        ("vnode-keys", RespValue::Map(vnode_keys)),
        ("maxmemory-policy", RespValue::bulk(server.node.engine.eviction_policy().name())),
        ("errors", error_map(&error_counts(node))),
    ])
}

/// The samples, oldest first, with the fields that they have in [`stats`]. A member that has been
/// unreachable may have lost its own, so what its heartbeats said is added.
fn history(server: &Server) -> RespValue {
    let samples = server.history.samples();
    let is_lost = |node: &NodeId| {
        !server.node.cluster.reachability(*node).is_linked()
            || samples
                .windows(2)
                .any(|two| two[0].peers.contains_key(node) && !two[1].peers.contains_key(node))
    };
    let known: BTreeSet<NodeId> =
        samples.iter().flat_map(|one| one.peers.keys().copied()).collect();
    let lost: Vec<NodeId> = known.into_iter().filter(is_lost).collect();
    let samples = samples.iter().map(|sample| {
        let lost = lost.iter().filter_map(|node| {
            let PeerSample { commands_per_s, memory, is_memory_resident } =
                *sample.peers.get(node)?;
            let figures = fields([
                ("calls", integer(commands_per_s)),
                ("memory", integer(memory)),
                ("resident", if is_memory_resident { integer(memory) } else { RespValue::Null }),
            ]);
            Some((RespValue::bulk(node.to_string()), figures))
        });
        let metrics = SAMPLED_METRICS.into_iter().zip(sample.metrics);
        let metrics =
            metrics.map(|(name, value)| (RespValue::bulk(name), RespValue::Double(value)));
        fields([
            ("age-ms", integer(sample.taken.elapsed().as_millis())),
            ("calls", integer(sample.calls)),
            ("latency-counts", RespValue::array(sample.latencies.0.map(integer))),
            ("metrics", RespValue::Map(metrics.collect())),
            ("lost-members", RespValue::Map(lost.collect())),
            ("errors", error_map(&sample.errors)),
        ])
    });
    RespValue::array(samples)
}

fn events(server: &Server) -> RespValue {
    RespValue::array(server.events.recent().into_iter().map(|(time, event)| {
        fields([
            ("time-ms", integer(time.0)),
            ("kind", RespValue::bulk(event.kind)),
            ("text", RespValue::bulk(event.text)),
        ])
    }))
}

/// Whether a list of keys with this subject may have a name. A user that this node does not know
/// yet sees none.
fn key_filter(server: &Server, subject: &[u8]) -> impl Fn(&[u8]) -> bool + use<> {
    let name = subject.strip_prefix(USER_SUBJECT);
    let user = name.map(|name| server.node.access.table().find(name).cloned());
    move |key| user.as_ref().is_none_or(|user| user.as_ref().is_some_and(|it| it.can_read(key)))
}

fn hot_keys(server: &Server, subject: &[u8]) -> RespValue {
    let (sample, is_listed) =
        (server.hot_keys.sample(HOT_KEYS_SAMPLE), key_filter(server, subject));
    let listed = sample.into_iter().filter(|((_, key), _)| is_listed(key));
    RespValue::array(listed.take(LIST_LEN).map(|((database, key), calls)| {
        fields([
            ("key", RespValue::bulk(key)),
            ("db", integer(database.0)),
            ("calls", integer(calls)),
        ])
    }))
}

fn big_keys(server: &Server, subject: &[u8]) -> RespValue {
    let is_listed = key_filter(server, subject);
    let (executor, me, mut largest) = (&server.node.executor, server.node.cluster.id(), Vec::new());
    let vnodes = (0..server.node.cluster.topology().vnodes()).map(VnodeId);
    for vnode in
        vnodes.filter(|&vnode| executor.router.locator.leader_or_coordinator(vnode) == Some(me))
    {
        let now = executor.router.locator.read_time_of(vnode, clock::now());
        executor.router.locator.engine_of(vnode).store().collect_largest(
            vnode,
            now,
            LIST_LEN,
            &is_listed,
            &mut largest,
        );
    }
    RespValue::array(largest.iter().map(|one| {
        fields([
            ("key", RespValue::bulk(name_of(&one.key).to_vec())),
            ("db", integer(Database::of(&one.key).0)),
            ("type", RespValue::bulk(one.kind.name())),
            ("bytes", integer(one.bytes)),
        ])
    }))
}

/// Null if this node is no replica of the key.
fn key_state(server: &Server, key: &[u8]) -> RespValue {
    let local = (!server.node.engine.is_loading()).then(|| server.node.executor.explain(key).local);
    let Some(local) = local.flatten() else { return RespValue::Null };
    let writes = local.dots.iter().map(|dot| {
        let node = RespValue::bulk(server.node.engine.store().node_of(dot.actor).to_string());
        fields([("node", node), ("time-ms", integer(dot.hlc.ms().0))])
    });
    fields([
        ("clock", RespValue::bulk(local.context.clone())),
        ("tier", RespValue::bulk(local.tier)),
        ("siblings", RespValue::array(writes)),
    ])
}
