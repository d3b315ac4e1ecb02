//! Maps a request of the admin port to its response.

use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::header::{ALLOW, HOST, HeaderValue};
use hyper::{Method, Request, StatusCode};

use kvorum_metrics::exposition::{MEDIA_TYPE, MetricSet};
use kvorum_runtime::task::spawn_blocking;
use kvorum_runtime::time::timeout;
use kvorum_server::Server;
use kvorum_server::handlers::info_metrics::{self, Readiness};
use kvorum_server::handlers::stall_responder::try_report;

use super::command_api::CommandApi;
use super::response::{HttpResponse, with_body, with_line};
use super::{AdminPort, NodePhase, assets};

/// How long the node may take to answer a request.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

const UNKNOWN_HOST: &str = "this node is not known under the name in the Host header: use its IP \
    address, or add the name to --admin-hosts";

/// Answers one request.
pub(super) async fn respond(
    admin: &AdminPort,
    api: &CommandApi,
    request: Request<Incoming>,
) -> HttpResponse {
    let late = |_| with_line(StatusCode::GATEWAY_TIMEOUT, "the node did not answer in time");
    timeout(REQUEST_TIMEOUT, route(admin, api, request)).await.unwrap_or_else(late)
}

async fn route(admin: &AdminPort, api: &CommandApi, request: Request<Incoming>) -> HttpResponse {
    let path = request.uri().path();
    // Load balancers send any name, and a probe reveals nothing.
    let is_probe = matches!(path, "/healthz" | "/readyz" | "/readyz/coordinator");
    let host = request.headers().get(HOST);
    if !is_probe && !host.is_some_and(|host| admin.hosts.allows(host.as_bytes())) {
        return with_line(StatusCode::MISDIRECTED_REQUEST, UNKNOWN_HOST);
    }
    if path == "/api/commands" {
        let unavailable = |why| with_line(StatusCode::SERVICE_UNAVAILABLE, why);
        return match admin.phase() {
            _ if request.method() != Method::POST => method_not_allowed("POST"),
            NodePhase::Starting(_) => {
                unavailable("the node is starting, or waits to join a cluster")
            }
            NodePhase::Running(server) => api.respond(&server, request).await,
            NodePhase::Stopping => unavailable("the node is shutting down"),
        };
    }
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return method_not_allowed("GET, HEAD");
    }
    match path {
        "/healthz" => with_line(StatusCode::OK, "alive"),
        "/readyz" => readiness(admin.phase(), Readiness::of).await,
        "/readyz/coordinator" => readiness(admin.phase(), Readiness::of_coordinator).await,
        "/metrics" => metrics(admin.phase()).await,
        _ => match assets::find(path) {
            Some((media_type, text)) => with_body(StatusCode::OK, media_type, text),
            None => {
                with_line(StatusCode::NOT_FOUND, "not found; try /, /metrics, /healthz or /readyz")
            }
        },
    }
}

fn method_not_allowed(allowed: &'static str) -> HttpResponse {
    let mut response = with_line(StatusCode::METHOD_NOT_ALLOWED, "method not allowed");
    response.headers_mut().insert(ALLOW, HeaderValue::from_static(allowed));
    response
}

/// Runs `report` on another thread, since a long script or the disk may hold the locks that it
/// needs. `None` if it is stuck while the disk has stalled, or has panicked.
async fn report_on<T: Send + 'static>(server: &Arc<Server>, report: fn(&Server) -> T) -> Option<T> {
    let reported = server.clone();
    tokio::select! {
        biased;
        () = server.node.cluster.disk.wait_for(|status| status.verdict.is_stalled) => {
            try_report(server, report).await
        }
        done = async { spawn_blocking(move || report(&reported)).await } => done.ok(),
    }
}

/// As KV.READY does, it withholds the details from a client that has not logged in.
async fn readiness(phase: NodePhase, probe: fn(&Server) -> Readiness) -> HttpResponse {
    let why = match &phase {
        NodePhase::Starting(_) => Some("starting, or waiting to join a cluster"),
        NodePhase::Running(server) => match report_on(server, probe).await {
            Some(Readiness::Ready) => None,
            Some(Readiness::Loading) => Some("loading its data"),
            Some(Readiness::Forwarding) => Some("another node coordinates"),
            Some(Readiness::NotReady) | None => Some("kvorum health --ready gives the reason"),
        },
        NodePhase::Stopping => Some("shutting down"),
    };
    match why {
        None => with_line(StatusCode::OK, "ready"),
        Some(why) => with_line(StatusCode::SERVICE_UNAVAILABLE, &format!("not ready: {why}")),
    }
}

async fn metrics(phase: NodePhase) -> HttpResponse {
    let collect_all = |server: &Server| {
        let mut set = MetricSet::default();
        info_metrics::collect_all(server, &mut set);
        set.to_string()
    };
    let mut set = MetricSet::default();
    match phase {
        NodePhase::Starting(disk) => info_metrics::add_disk(disk.status(), &mut set),
        NodePhase::Running(server) => match report_on(&server, collect_all).await {
            Some(text) => return with_body(StatusCode::OK, MEDIA_TYPE, text),
            None => info_metrics::add_disk(server.node.cluster.disk.status(), &mut set),
        },
        NodePhase::Stopping => {}
    }
    info_metrics::add_readiness(Readiness::NotReady, &mut set);
    with_body(StatusCode::OK, MEDIA_TYPE, set.to_string())
}
