//! KV.DIAGNOSE: collects the members' health reports, and replies with the cluster's
//! [problems](kvorum_diagnosis).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kvorum_base::id::NodeId;
use kvorum_command::acl::user::User;
use kvorum_config::environment::SYSTEMD_UNIT;
use kvorum_config::settings::Settings;
use kvorum_diagnosis::diagnose;
use kvorum_diagnosis::health_report::HealthReport;
use kvorum_diagnosis::problem::Problem;
use kvorum_node::Node;
use kvorum_node::common::Submitted;
use kvorum_node::common::clock;
use kvorum_node::common::health_reply::{REPORT_KIND, read_report};
use kvorum_node::common::reply_queue::ReplyBytes;
use kvorum_node::health::HealthProbe;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_resp::value::{self, RespValue};
use kvorum_ring::layout::Layout;
use kvorum_runtime::task::spawn;
use kvorum_storage::log::disk::local_disk;
use kvorum_transfer::feed::FollowerKind;

use super::key_visibility::{limited_reader, redact_health};
use super::stall_responder::try_report;
use crate::Server;
use crate::session::Session;
use crate::session::flow_control::ExpectedReply;

/// How long a peer has for its report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

const DAY_S: i64 = 86_400;

/// Runs KV.DIAGNOSE.
pub(super) fn run(server: &Server, session: &mut Session) {
    let (node, replies) = (server.node.clone(), session.replies.clone());
    let (position, protocol) = (replies.reserve(), session.protocol);
    let reader = limited_reader(session);
    spawn(async move {
        let (own, others) = tokio::join!(
            node.executor.own_report(REPORT_KIND, b""),
            node.executor.query_reports(REPORT_KIND, b"", REPORT_TIMEOUT),
        );
        let reports = others.iter().map(|bytes| &bytes[..]).chain([&own[..]]);
        let mut out = Reply::new(protocol);
        write_problems(
            &node,
            reports.filter_map(read_report).collect(),
            reader.as_deref(),
            &mut out,
        );
        if replies.fill(position, ReplyBytes::from(&out.bytes[..])) {
            replies.wake();
        }
    });
    session.track_pending(Submitted::Pending, ExpectedReply::Read);
}

/// Runs KV.DIAGNOSE without the peers' reports, for a node whose runtime may wait for its disk.
pub(super) fn run_alone(server: &Server, reader: Option<&User>, out: &mut Reply) {
    let reports = [(server.node.cluster.id(), own_report(server))].into();
    write_problems(&server.node, reports, reader, out);
}

/// This node's report, as it is sent. It is an error while a script or the disk holds it up.
pub(super) async fn write_report(server: Arc<Server>) -> Vec<u8> {
    let mut out = Reply::new(Protocol::Resp3);
    match try_report(&server, own_report).await {
        Some(report) => {
            out.array(2);
            out.integer(server.node.cluster.id().0.into());
            out.bulk(&report.to_bytes());
        }
        None => out.error("TRYAGAIN the node is busy"),
    }
    out.bytes.to_vec()
}

fn own_report(server: &Server) -> HealthReport {
    let days = server.tls.as_ref().map(|tls| (tls.expires_in_s() / DAY_S).max(0));
    let (settings, report) = (server.settings(), HealthProbe::new(&server.node).report());
    let has_password = !server.node.access.table().is_default_nopass();
    let search = server.node.search.usage();
    HealthReport {
        certificate_days: days.and_then(|days| days.try_into().ok()),
        is_client_port_open: !has_password && settings.exposed_client_address().is_some(),
        is_peer_port_open: server.is_peer_port_open && settings.admits_any_peer(),
        looks_like_cluster: settings.cluster_enabled
            && settings.layout != Layout::Spread
            && !settings.cluster_redirects,
        // A node that is not ready may be loading the file, or have a disk that does not answer.
        redis_dump: report.unready.is_none().then(|| redis_dump(&settings)).flatten(),
        systemd_unit: std::env::var(SYSTEMD_UNIT).ok().filter(|unit| !unit.is_empty()),
        round_ages_s: FollowerKind::ALL.map(|kind| {
            Some(clock::now().0.saturating_sub(server.node.backups.last_round(kind)?.0) / 1_000)
        }),
        freed_indexes: search.too_large as u64,
        index_bytes: search.memory as u64,
        is_at_maxclients: server.clients.len() >= settings.maxclients,
        client_settings: client_settings(&settings),
        ..report
    }
}

fn client_settings(settings: &Settings) -> Vec<String> {
    let password = settings.requirepass.as_ref().map_or("", |password| password.reveal());
    let digest =
        blake3::derive_key("kvorum 2027-01 members compare passwords", password.as_bytes());
    vec![
        format!("databases {}", settings.databases),
        // Enough to tell two apart, and too little to confirm a guess.
        format!("requirepass {:02x?}", &digest[..2]),
        format!("sentinel-master-name {}", settings.sentinel_master_name),
    ]
}

/// The path of the RDB file that Redis has written where this node runs, if there is one.
fn redis_dump(settings: &Settings) -> Option<String> {
    let files = &settings.redis_files;
    let mut paths =
        files.dir.iter().chain([&settings.data_dir]).map(|it| it.join(&files.dbfilename));
    Some(paths.find(|path| local_disk().exists(path).unwrap_or(false))?.display().to_string())
}

/// `reader` is the client's user, unless it may read all keys.
fn write_problems(
    node: &Node,
    mut reports: BTreeMap<NodeId, HealthReport>,
    reader: Option<&User>,
    out: &mut Reply,
) {
    if let Some(user) = reader {
        reports.values_mut().for_each(|report| redact_health(user, report));
    }
    let problems = diagnose(&HealthProbe::new(node).facts(reports));
    value::encode(&RespValue::array(problems.iter().map(Problem::to_resp)), out);
}
