//! The console's API, and the commands behind it. `scripts/console.sh` tests the page in a browser.

use serde_json::{Value, json};

use super::admin_port::AdminNode;
use super::listeners::own_external_ip;
use crate::support::cluster::{Cluster, Options};
use crate::support::hosts::free_ports;
use crate::support::http::{HttpResponse, connect, exchange, get};
use crate::support::poll::until;
use crate::support::single_node::WITHIN;

const HEAD: &str =
    "POST /api/commands HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json";

fn post(port: u16, body: &Value) -> HttpResponse {
    exchange(connect(([127, 0, 0, 1], port)).unwrap(), HEAD, &body.to_string()).unwrap()
}

fn run(port: u16, command: &[&str]) -> Value {
    let response = post(port, &json!({ "commands": [command] }));
    let replies: Value = serde_json::from_str(&response.body).expect(&response.body);
    replies[0].get("value").expect(&response.body).clone()
}

#[test]
fn api_needs_the_password_and_runs_only_reads() {
    let node = AdminNode::start("--requirepass word");
    assert!(get(node.port, "/").unwrap().head.contains("policy: default-src 'none';"));
    let login = json!(["default", "word"]);
    for (login, command, status) in [
        (Value::Null, json!(["KV.STATUS"]), 401),
        (json!(["default", "wrong"]), json!(["KV.STATUS"]), 401),
        (login.clone(), json!(["KV.STATUS"]), 200),
        (login.clone(), json!(["SET", "k", "v"]), 403),
        (login.clone(), json!(["KV.KEYSPACE", "DROP", "k"]), 403),
        (login.clone(), json!([]), 403),
        (login, json!(["TYPE", 1]), 400),
    ] {
        let response = post(node.port, &json!({ "login": login, "commands": [command] }));
        assert_eq!(response.status, status, "{command}: {response:?}");
    }
    let form = HEAD.replace("application/json", "text/plain");
    let stream = connect(([127, 0, 0, 1], node.port)).unwrap();
    assert_eq!(exchange(stream, &form, "{}").unwrap().status, 415);
}

#[test]
fn protected_mode_keeps_data_from_other_addresses() {
    let node = AdminNode::start("--protected-mode yes --admin-bind 0.0.0.0");
    let body = json!({ "commands": [["KV.STATUS"]] });
    let external = connect((own_external_ip(), node.port)).unwrap();
    assert_eq!(exchange(external, HEAD, &body.to_string()).unwrap().status, 403);
    assert_eq!(post(node.port, &body).status, 200);
}

#[test]
fn one_node_reports_on_all_members() {
    let (mut cluster, port) = (Cluster::start(3, 3, 1, 3), free_ports(1)[0]);
    cluster.terminate(1);
    cluster.set_args(&format!("--admin-port {port}"));
    cluster.restart(1);
    cluster.await_settled();
    let mut client = cluster.client(2);
    client.call(&[&b"SET"[..], b"big\xff", &[b'x'; 5_000]]).unwrap();
    for command in ["KV.SET two A", "KV.SET two B", "CONFIG SET slowlog-log-slower-than 0", "PING"]
    {
        assert_eq!(client.run(command).unwrap().error_code(), None);
    }
    assert_eq!(run(port, &["KV.REPORT", "STATS"])["n3"]["metrics"]["keys"], 2.0);
    assert_eq!(run(port, &["KV.REPORT", "SLOWLOG"])["n2"][0][3], json!(["PING"]));
    let key = run(port, &["KV.REPORT", "KEY", "two"]);
    assert_eq!(key["n3"]["siblings"].as_array().map(Vec::len), Some(2), "{key}");
    assert_eq!(run(port, &["STRLEN", "big\u{ff}"]), 5_000);
    let big = json!({ "key": "big\u{ff}", "db": 0, "type": "string", "bytes": 5_000 });
    let lists = run(port, &["KV.REPORT", "BIGKEYS"]);
    assert!(lists.as_object().unwrap().values().any(|list| list[0] == big), "{lists}");
    assert_eq!(run(port, &["KV.RING"])["vnodes"][0]["replicas"].as_array().unwrap().len(), 3);

    let sample = std::thread::spawn(move || run(port, &["KV.REPORT", "HOTKEYS"]));
    until("the sample ends", WITHIN, || {
        client.run("GET two").unwrap();
        sample.is_finished().then_some(()).ok_or_else(String::new)
    });
    assert_eq!(sample.join().unwrap()["n2"][0]["key"], "two");
    cluster.kill(3);
    assert_eq!(run(port, &["KV.REPORT", "STATS"]).as_object().unwrap().len(), 2);
    until("the failure is an event on both", WITHIN, || {
        let events = run(port, &["KV.REPORT", "EVENTS"]).to_string();
        if events.matches("n3 is unreachable").count() == 2 { Ok(()) } else { Err(events) }
    });
    let history = run(port, &["KV.REPORT", "HISTORY"]);
    assert!(history["n2"][0]["metrics"]["log_bytes"].is_number(), "{history}");
}

fn await_event(cluster: &Cluster, text: &str) {
    until(text, WITHIN, || {
        let events = cluster.client(1).run("KV.REPORT EVENTS").unwrap().text();
        if events.contains(text) { Ok(()) } else { Err(events) }
    });
}

#[test]
fn flush_is_an_event_on_every_route() {
    for level in ["quorum", "linear"] {
        let options = Options::new(3, 3, 2, 2).together().args(&format!("--level {level}"));
        let cluster = Cluster::with(options);
        let mut client = cluster.client(2);
        for (commands, text) in [
            ("FLUSHALL", "FLUSHALL was run"),
            ("SELECT 1,FLUSHDB", "FLUSHDB was run on database 1"),
            ("SELECT 2,MULTI,FLUSHDB,EXEC", "FLUSHDB was run on database 2"),
            ("SELECT 3,EVAL redis.call('flushdb') 0", "FLUSHDB was run on database 3"),
        ] {
            for command in commands.split(',') {
                assert_eq!(client.run(command).unwrap().error_code(), None, "{command}");
            }
            await_event(&cluster, text);
        }
    }
}

#[test]
fn restore_is_an_event() {
    let (cluster, dir) = (Cluster::start(1, 1, 1, 1), tempfile::tempdir().unwrap());
    let (mut client, path) = (cluster.client(1), dir.path().join("one.backup"));
    client.run("SET k v").unwrap();
    for tool in ["backup", "restore"] {
        let (status, output) = cluster.tool(1, &[tool, path.to_str().unwrap()]);
        assert!(status.success(), "{output}");
        client.run("DEL k").unwrap();
    }
    await_event(&cluster, "A restore or an import has begun to write keys");
}

#[test]
fn scan_lists_only_keys_that_the_user_may_read() {
    let node = AdminNode::start("");
    let mut client = node.client();
    for command in ["ACL SETUSER shop on >word ~shop:* %W~log:* +@all", "MSET shop:1 x log:1 y"] {
        assert_eq!(client.run(command).unwrap().error_code(), None);
    }
    let scan = ["scan", "0", "COUNT", "1000"];
    assert_eq!(run(node.port, &scan)[1].as_array().map(Vec::len), Some(2));
    let response = post(node.port, &json!({ "login": ["shop", "word"], "commands": [scan] }));
    assert_eq!(response.body, r#"[{"value":["0",["shop:1"]]}]"#);
}
