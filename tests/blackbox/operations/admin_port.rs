//! The admin port: probes, metrics, and its limits.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::process::{Child, Stdio};

use regex::Regex;
use tempfile::TempDir;

use crate::support::client::Client;
use crate::support::cluster::Cluster;
use crate::support::hosts::{free_ports, program};
use crate::support::http::{connect, exchange, get};
use crate::support::poll::until;
use crate::support::single_node::{SingleNode, WITHIN};

/// A single node with an admin port.
pub(crate) struct AdminNode {
    _node: SingleNode,
    _dir: TempDir,
    client_port: u16,
    pub(crate) port: u16,
}

impl AdminNode {
    pub(crate) fn start(more: &str) -> AdminNode {
        let (dir, ports) = (tempfile::tempdir().unwrap(), free_ports(3));
        let [client_port, peer, port] = ports[..] else { unreachable!() };
        let args = format!("--port {client_port} --peer-port {peer} --admin-port {port} {more}");
        let node = SingleNode::start(dir.path(), &args.split_whitespace().collect::<Vec<_>>());
        AdminNode { _node: node.unwrap(), _dir: dir, client_port, port }
    }

    pub(crate) fn client(&self) -> Client {
        Client::connect(([127, 0, 0, 1], self.client_port).into()).unwrap()
    }
}

fn await_status(port: u16, path: &str, status: u16) {
    until(&format!("{path} answers {status}"), WITHIN, || match get(port, path) {
        Ok(response) if response.status == status => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

#[test]
fn metrics_match_info_and_reveal_no_keys() {
    let node = AdminNode::start("--requirepass word");
    let mut client = node.client();
    for command in ["AUTH word", "SET private:1 x", "SET private:2 y EX 1000", "GET private:1"] {
        assert_eq!(client.run(command).unwrap().error_code(), None);
    }
    let made_up = client.call(&["EVAL", "return redis.error_reply('PRIVATE x')", "0"]).unwrap();
    assert_eq!(made_up.error_code(), Some("PRIVATE"));
    let metrics = get(node.port, "/metrics").unwrap();
    assert!(metrics.head.contains("content-type: text/plain; version=0.0.4"), "{metrics:?}");
    assert!(!metrics.body.to_lowercase().contains("private"), "{}", metrics.body);
    let used = client.info("memory", "used_memory").unwrap().parse().unwrap();
    for (series, value) in [
        ("kvorum_ready", 1.0),
        ("kvorum_keys", 2.0),
        ("kvorum_expiring_keys", 1.0),
        ("kvorum_data_memory_bytes", used),
        ("kvorum_keyspace_hits_total", 1.0),
        ("kvorum_connections_received_total", 1.0),
        ("kvorum_errors_total{code=\"other\"}", 1.0),
        ("kvorum_command_calls_total{command=\"set\"}", 2.0),
        ("kvorum_command_duration_seconds_bucket{command=\"set\",le=\"+Inf\"}", 2.0),
    ] {
        assert_eq!(metrics.metric(series), Some(value), "{series}");
    }
}

#[test]
fn node_that_loses_its_peer_is_alive_but_not_ready() {
    let (mut cluster, port) = (Cluster::start(2, 2, 1, 2), free_ports(1)[0]);
    cluster.terminate(1);
    cluster.set_args(&format!("--admin-port {port}"));
    cluster.restart(1);
    await_status(port, "/readyz", 200);
    await_status(port, "/readyz/coordinator", 200);
    assert_eq!(get(port, "/metrics").unwrap().metric("kvorum_member_up{member=\"n2\"}"), Some(1.0));
    cluster.kill(2);
    await_status(port, "/readyz", 503);
    assert_eq!(get(port, "/readyz/coordinator").unwrap().status, 503);
    assert_eq!(get(port, "/healthz").unwrap().status, 200);
    let metrics = get(port, "/metrics").unwrap();
    let values = ["kvorum_ready", "kvorum_member_up{member=\"n2\"}", "kvorum_reachable_voters"];
    assert_eq!(values.map(|series| metrics.metric(series)), [0.0, 0.0, 1.0].map(Some));
}

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn node_that_waits_to_join_is_alive_but_not_ready() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), free_ports(4));
    let [client, peer, port, absent] = ports[..] else { unreachable!() };
    let args = format!(
        "server --node-id 2 --port {client} --peer-port {peer} --admin-port {port} \
         --join 127.0.0.1:{absent}"
    );
    let mut command = program();
    command.args(args.split(' ')).current_dir(&dir).stderr(Stdio::null());
    let _node = KillOnDrop(command.spawn().unwrap());
    await_status(port, "/healthz", 200);
    assert_eq!(get(port, "/readyz").unwrap().status, 503);
    assert_eq!(get(port, "/metrics").unwrap().metric("kvorum_ready"), Some(0.0));
}

#[test]
fn foreign_hosts_and_malformed_requests_are_rejected() {
    let node = AdminNode::start("--bind 127.0.0.1,127.0.0.2 --admin-hosts db.example");
    assert!(connect(([127, 0, 0, 2], node.port)).is_err(), "--bind applies to the admin port");
    let open = || connect(([127, 0, 0, 1], node.port)).unwrap();
    let long = format!("GET /healthz HTTP/1.1\r\nCookie: {}", "x".repeat(40_000));
    for (head, status) in [
        ("GET /metrics HTTP/1.1\r\nHost: db.example:1", 200),
        ("GET /metrics HTTP/1.1\r\nHost: other.example", 421),
        ("GET /metrics HTTP/1.0", 421),
        ("GET /readyz HTTP/1.1\r\nHost: other.example", 200),
        ("GET /../Cargo.toml HTTP/1.1\r\nHost: localhost", 404),
        ("PUT /metrics HTTP/1.1\r\nHost: localhost", 405),
        ("*1\r\n$4\r\nPING", 400),
        (&long, 431),
    ] {
        assert_eq!(exchange(open(), head, "").unwrap().status, status, "{head:.60}");
    }
}

#[test]
fn stalled_connections_are_closed_and_make_room() {
    let node = AdminNode::start("");
    let open = || connect(([127, 0, 0, 1], node.port)).unwrap();
    let mut stalled: Vec<_> = (0..80).map(|_| open()).collect();
    stalled[61].write_all(b"GET /healthz HTTP/1.1\r\nHo").unwrap();
    assert_eq!(get(node.port, "/healthz").unwrap().status, 200);
    // It has not waited for a timeout, which would have closed this one too.
    stalled[60].write_all(b"GET /healthz HTTP/1.0\r\n\r\n").unwrap();
    let mut response = String::new();
    stalled[60].read_to_string(&mut response).unwrap();
    assert!(response.ends_with("alive\n"), "{response}");
    stalled[61].read_to_end(&mut Vec::new()).expect("the node closes it");
}

/// `scripts/monitoring.sh` runs them in Prometheus; this catches a renamed metric at once.
#[test]
fn alerts_and_dashboard_use_only_existing_metrics() {
    let source = include_str!("../../../src/server/handlers/info_metrics.rs");
    let node = AdminNode::start("");
    node.client().run("PING").unwrap();
    let metrics = get(node.port, "/metrics").unwrap().body;
    let pattern = Regex::new("kvorum_[a-z_]+").unwrap();
    let names = |text| pattern.find_iter(text).map(|name| name.as_str()).collect::<BTreeSet<_>>();
    let used = concat!(
        include_str!("../../../scripts/package/prometheus-alerts.yml"),
        include_str!("../../../scripts/package/grafana-dashboard.json"),
    );
    assert!(names(used).len() > 30);
    for name in names(used).difference(&names(&metrics)) {
        // A single node has no peers, no groups and no certificate.
        let short = name.trim_start_matches("kvorum_").trim_end_matches("_total");
        assert!(source.contains(&format!("\"{short}\"")), "{name} does not exist");
    }
}
