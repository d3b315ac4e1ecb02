//! Maps a request of the admin port to its response.

use std::time::Duration;

use hyper::body::Incoming;
use hyper::header::{ALLOW, HOST, HeaderValue};
use hyper::{Method, Request, StatusCode};

use crate::metrics::exposition::{MEDIA_TYPE, MetricSet};
use crate::runtime::task::spawn_blocking;
use crate::runtime::time::timeout;
use crate::server::Server;
use crate::server::handlers::info_metrics::{self, Readiness};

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
    let is_probe = matches!(path, "/healthz" | "/readyz");
    let host = request.headers().get(HOST);
    if !is_probe && !host.is_some_and(|host| admin.hosts.allows(host.as_bytes())) {
        return with_line(StatusCode::MISDIRECTED_REQUEST, UNKNOWN_HOST);
    }
    if path == "/api/commands" {
        let unavailable = |why| with_line(StatusCode::SERVICE_UNAVAILABLE, why);
        return match admin.phase() {
            _ if request.method() != Method::POST => method_not_allowed("POST"),
            NodePhase::Starting => unavailable("the node is starting, or waits to join a cluster"),
            NodePhase::Running(server) => api.respond(&server, request).await,
            NodePhase::Stopping => unavailable("the node is shutting down"),
        };
    }
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return method_not_allowed("GET, HEAD");
    }
    match path {
        "/healthz" => with_line(StatusCode::OK, "alive"),
        "/readyz" => readiness(admin.phase()),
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

/// As KV.READY does, it withholds the details from a client that has not logged in.
fn readiness(phase: NodePhase) -> HttpResponse {
    let of_running = |server: &Server| match Readiness::of(server) {
        Readiness::Ready => None,
        Readiness::Loading => Some("loading its data"),
        Readiness::NotReady => Some("kvorum health --ready gives the reason"),
    };
    let why = match &phase {
        NodePhase::Starting => Some("starting, or waiting to join a cluster"),
        NodePhase::Running(server) => of_running(server),
        NodePhase::Stopping => Some("shutting down"),
    };
    match why {
        None => with_line(StatusCode::OK, "ready"),
        Some(why) => with_line(StatusCode::SERVICE_UNAVAILABLE, &format!("not ready: {why}")),
    }
}

async fn metrics(phase: NodePhase) -> HttpResponse {
    let collect = move || {
        let mut set = MetricSet::default();
        match phase {
            NodePhase::Running(server) => info_metrics::collect_all(&server, &mut set),
            NodePhase::Starting | NodePhase::Stopping => {
                info_metrics::add_readiness(Readiness::NotReady, &mut set);
            }
        }
        set.to_string()
    };
    // A long script holds locks that the key counts need.
    match spawn_blocking(collect).await {
        Ok(text) => with_body(StatusCode::OK, MEDIA_TYPE, text),
        Err(_) => with_line(StatusCode::INTERNAL_SERVER_ERROR, "collecting the metrics failed"),
    }
}
