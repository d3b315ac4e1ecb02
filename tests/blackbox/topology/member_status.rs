//! Failure detection and gossip: members go silent, leave and return, and the status commands
//! report it.

use std::time::{Duration, Instant};

use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options, SECRET};
use crate::support::hosts::tool_at;
use crate::support::permits;
use crate::support::poll::until;

/// A silent member must be declared dead within this time, even on a busy machine.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(6);

/// A returned member must be up again within this time.
const RETURN_TIMEOUT: Duration = Duration::from_secs(15);

/// The string fields of `member` in the KV.STATUS reply to `client`.
fn status_fields(client: &mut Client, member: usize) -> Vec<(String, String)> {
    let Ok(Value::Array(rows)) = client.run("KV.STATUS") else { panic!("KV.STATUS is an array") };
    let Value::Array(fields) = &rows[member - 1] else { panic!("a member is a map") };
    let text = |value: &Value| {
        String::from_utf8_lossy(value.last_string().unwrap_or_default()).into_owned()
    };
    fields.as_chunks::<2>().0.iter().map(|pair| (text(&pair[0]), text(&pair[1]))).collect()
}

fn field(client: &mut Client, member: usize, name: &str) -> String {
    let fields = status_fields(client, member);
    let found = fields.into_iter().find(|(field, _)| field == name);
    found.unwrap_or_else(|| panic!("KV.STATUS has no {name}")).1
}

/// Waits until field `name` of `member` is `expected` at node `at`. Returns how long that took.
fn await_field(
    cluster: &Cluster,
    at: usize,
    member: usize,
    name: &str,
    expected: &str,
    within: Duration,
) -> Duration {
    let (mut client, start) = (cluster.client(at), Instant::now());
    loop {
        let actual = field(&mut client, member, name);
        if actual == expected {
            return start.elapsed();
        }
        assert!(start.elapsed() < within, "{name} of {member} is {actual}, not {expected}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn await_all_up(cluster: &Cluster, nodes: usize) {
    for at in 1..=nodes {
        for member in 1..=nodes {
            await_field(cluster, at, member, "state", "up", RETURN_TIMEOUT);
            await_field(cluster, at, member, "gossip", "alive", RETURN_TIMEOUT);
        }
    }
}

#[test]
fn frozen_member_is_declared_dead_and_returns_automatically() {
    let _machine = permits::exclusive();
    let cluster = &mut Cluster::start(3, 3, 1, 2);
    await_all_up(cluster, 3);
    cluster.freeze_unnoticed(3);
    for at in [1, 2] {
        await_field(cluster, at, 3, "state", "down", DETECTION_TIMEOUT);
        await_field(cluster, at, 3, "gossip", "confirmed", DETECTION_TIMEOUT);
        assert_eq!(field(&mut cluster.client(at), 3 - at, "state"), "up");
    }
    let mut client = cluster.client(1);
    for key in 0..50 {
        let reply = client.call(&["SET", &format!("key:{key}"), "value"]).expect("an answer");
        assert_eq!(reply, Value::ok(), "two of three are enough");
    }
    cluster.resume(3);
    await_all_up(cluster, 3);
    assert!(cluster.log_text(3).contains("process was paused"));
    for (at, member) in [(1, 2), (2, 1), (3, 1), (3, 2)] {
        let log_line = format!("peer status changed peer=n{member} standing=Down");
        assert!(!cluster.log_text(at).contains(&log_line), "node {at} declared {member} dead");
    }
}

#[test]
fn killed_member_is_down_at_once_and_stopped_member_has_left() {
    let _machine = permits::exclusive();
    let cluster = &mut Cluster::start(3, 3, 1, 2);
    await_all_up(cluster, 3);
    cluster.kill_unnoticed(3);
    for at in [1, 2] {
        let took = await_field(cluster, at, 3, "state", "down", DETECTION_TIMEOUT);
        assert!(took < Duration::from_secs(2), "refused connections reveal the crash: {took:?}");
    }
    cluster.restart(3);
    await_all_up(cluster, 3);
    assert!(cluster.terminate(2).success());
    for at in [1, 3] {
        await_field(cluster, at, 2, "state", "down", DETECTION_TIMEOUT);
        await_field(cluster, at, 2, "gossip", "left", DETECTION_TIMEOUT);
    }
    cluster.restart(2);
    await_all_up(cluster, 3);
}

#[test]
fn status_is_reported_as_table_json_and_info() {
    let cluster = &mut Cluster::start(3, 3, 1, 2);
    await_all_up(cluster, 3);
    let port = cluster.address(1).port().to_string();
    let (exit, table) = tool_at(&["status", "--port", &port]);
    assert!(exit.success(), "{table}");
    let first = "cluster kvorum, level eventual (N=3 R=1 W=2), layout spread, keys 0\n";
    assert!(table.starts_with(first), "{table}");
    assert!(table.lines().all(|line| line.chars().count() <= 100), "{table}");
    let (_, table) = tool_at(&["status", "--port", &port, "--wide"]);
    for shown in ["node", "state", "phi", "lag", "hints", "last exchange", "n1 *", "n2", "n3"] {
        assert!(table.contains(shown), "{shown} is not in\n{table}");
    }
    let (exit, json) = tool_at(&["status", "--port", &port, "--json"]);
    assert!(exit.success(), "{json}");
    assert!(json.starts_with("[{\"node\":\"n1\",\"host\":\"127.0.0.1\",\"port\":"), "{json}");
    assert_eq!(json.matches("\"state\":\"up\"").count(), 3, "{json}");

    let mut client = cluster.client(1);
    let line = client.info("replication", "member_n2").expect("INFO");
    assert!(line.starts_with("state=up,gossip=alive,phi=0."), "{line}");
    assert_eq!(client.info("replication", "connected_members").expect("INFO"), "2");

    cluster.kill(3);
    await_field(cluster, 1, 3, "state", "down", DETECTION_TIMEOUT);
    let (exit, table) = tool_at(&["status", "--port", &port]);
    assert!(!exit.success() && table.contains("down"), "{table}");
    cluster.kill(1);
    let (exit, output) = tool_at(&["status", "--port", &port]);
    assert!(!exit.success() && output.contains("refused"), "{output}");
}

#[test]
fn any_node_reports_the_fullest_node() {
    let cluster = Cluster::with(Options::new(3, 3, 1, 2).args("--maxmemory 1gb"));
    let limit = 64 << 20;
    assert_eq!(cluster.client(1).run("SET k v").expect("an answer"), Value::ok());
    let set = format!("CONFIG SET maxmemory {limit}");
    assert_eq!(cluster.client(2).run(&set).expect("an answer"), Value::ok());
    for node in [1, 2, 3] {
        let mut client = cluster.client(node);
        until("the node has received the usage report", DETECTION_TIMEOUT, || {
            let mut fullest = |field: &str| {
                client.info("cluster", &format!("fullest_{field}")).map_err(|why| why.to_string())
            };
            let number = |text: String| text.parse::<f64>().map_err(|why| why.to_string());
            let memory = (fullest("memory_node")?, fullest("memory_limit")?);
            let [percent, used] =
                [number(fullest("memory_perc")?)?, number(fullest("memory_used")?)?];
            let [disk, size] = [number(fullest("disk_used")?)?, number(fullest("disk_limit")?)?];
            let is_right = memory == ("n2".to_owned(), limit.to_string())
                && (percent - used * 100.0 / limit as f64).abs() < 0.01
                && 0.0 < used
                && 0.0 < disk
                && disk <= size;
            if is_right {
                Ok(())
            } else {
                Err(format!("{memory:?} {percent} {used} {disk} {size}"))
            }
        });
    }
    let (_, table) = cluster.tool(3, &["status"]);
    assert!(table.contains("\nhighest memory use: n2, ") && table.contains("mem %"), "{table}");
}

/// A node with a different vnode count would store writes where no other node reads them.
#[test]
fn member_with_different_vnode_count_is_rejected() {
    let mut cluster = Cluster::start(3, 3, 1, 2);
    cluster.kill(3);
    let members: Vec<String> = (1..)
        .zip(cluster.member_addresses())
        .map(|(id, (client, peer))| format!("{id}={client}@{}", peer.port()))
        .collect();
    let members = members.join(",");
    let wrong = ["--node-id", "3", "--members", &members, "--secret", SECRET, "--vnodes", "64"];
    let _wrong = cluster.spawn_outsider(&wrong.map(str::to_owned));
    until("it says why it has no peers", DETECTION_TIMEOUT, || {
        let log = cluster.outsider_log();
        let is_logged = log.contains("started with --vnodes 256, n3 with --vnodes 64");
        if is_logged { Ok(()) } else { Err(log) }
    });
    // Its port accepts connections, but its handshake is rejected.
    await_field(&cluster, 1, 3, "state", "down", DETECTION_TIMEOUT);
    let mut client = Client::connect(cluster.address(3)).expect("it serves clients");
    let reply = client.run("SET somewhere 1").expect("an answer");
    assert!(reply.is_rejection(), "{reply:?}");
}
