//! Who is believed to be there: members are seen to go silent, to leave and to come back, and the
//! commands that tell of it.

use std::time::{Duration, Instant};

use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options, SECRET, tool_at};
use crate::support::permits;
use crate::support::poll::until;

/// A silent member must be given up within this, on a machine that has other things to do.
const GIVEN_UP_WITHIN: Duration = Duration::from_secs(6);

/// A member that is back must be up again within this.
const BACK_WITHIN: Duration = Duration::from_secs(15);

/// The fields of `member` that are text, as KV.STATUS tells them to `client`.
fn told(client: &mut Client, member: usize) -> Vec<(String, String)> {
    let Ok(Value::Array(rows)) = client.say("KV.STATUS") else { panic!("KV.STATUS is an array") };
    let Value::Array(fields) = &rows[member - 1] else { panic!("a member is a map") };
    let text = |value: &Value| {
        String::from_utf8_lossy(value.last_string().unwrap_or_default()).into_owned()
    };
    fields.chunks_exact(2).map(|pair| (text(&pair[0]), text(&pair[1]))).collect()
}

fn field(client: &mut Client, member: usize, name: &str) -> String {
    let fields = told(client, member);
    let found = fields.into_iter().find(|(field, _)| field == name);
    found.unwrap_or_else(|| panic!("KV.STATUS tells no {name}")).1
}

/// Waits until `name` of `member` is `expected` at node `at`; how long that took.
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
        let said = field(&mut client, member, name);
        if said == expected {
            return start.elapsed();
        }
        assert!(start.elapsed() < within, "{name} of {member} is {said}, not {expected}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn await_all_up(cluster: &Cluster, nodes: usize) {
    for at in 1..=nodes {
        for member in 1..=nodes {
            await_field(cluster, at, member, "state", "up", BACK_WITHIN);
            await_field(cluster, at, member, "gossip", "alive", BACK_WITHIN);
        }
    }
}

#[test]
fn a_frozen_member_is_given_up_and_comes_back_by_itself() {
    let _machine = permits::exclusive();
    let cluster = &mut Cluster::start(3, 3, 1, 2);
    await_all_up(cluster, 3);
    cluster.stop(3);
    for at in [1, 2] {
        await_field(cluster, at, 3, "state", "down", GIVEN_UP_WITHIN);
        await_field(cluster, at, 3, "gossip", "confirmed", GIVEN_UP_WITHIN);
        assert_eq!(field(&mut cluster.client(at), 3 - at, "state"), "up");
    }
    let mut client = cluster.client(1);
    for key in 0..50 {
        let reply = client.call(&["SET", &format!("key:{key}"), "value"]).expect("an answer");
        assert_eq!(reply, Value::ok(), "two of three are enough");
    }
    cluster.resume(3);
    await_all_up(cluster, 3);
    assert!(cluster.log_text(3).contains("this node slept"));
    for (at, member) in [(1, 2), (2, 1), (3, 1), (3, 2)] {
        let says = format!("a peer's standing changed peer=n{member} standing=Down");
        assert!(!cluster.log_text(at).contains(&says), "node {at} gave up {member}");
    }
}

#[test]
fn a_killed_member_is_given_up_at_once_and_a_leaving_one_says_so() {
    let _machine = permits::exclusive();
    let cluster = &mut Cluster::start(3, 3, 1, 2);
    await_all_up(cluster, 3);
    cluster.kill(3);
    for at in [1, 2] {
        let took = await_field(cluster, at, 3, "state", "down", GIVEN_UP_WITHIN);
        assert!(took < Duration::from_secs(2), "refused connections say it: {took:?}");
    }
    cluster.restart(3);
    await_all_up(cluster, 3);
    assert!(cluster.terminate(2).success());
    for at in [1, 3] {
        await_field(cluster, at, 2, "state", "down", GIVEN_UP_WITHIN);
        await_field(cluster, at, 2, "gossip", "left", GIVEN_UP_WITHIN);
    }
    cluster.restart(2);
    await_all_up(cluster, 3);
}

#[test]
fn status_is_told_to_people_programs_and_info() {
    let cluster = &mut Cluster::start(3, 3, 1, 2);
    await_all_up(cluster, 3);
    let port = cluster.address(1).port().to_string();
    let (exit, table) = tool_at(&["status", "--port", &port]);
    assert!(exit.success(), "{table}");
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
    await_field(cluster, 1, 3, "state", "down", GIVEN_UP_WITHIN);
    let (exit, table) = tool_at(&["status", "--port", &port]);
    assert!(!exit.success() && table.contains("down"), "{table}");
    cluster.kill(1);
    let (exit, said) = tool_at(&["status", "--port", &port]);
    assert!(!exit.success() && said.contains("refused"), "{said}");
}

#[test]
fn any_node_names_the_fullest_one() {
    let cluster = Cluster::with(Options::new(3, 3, 1, 2).args("--maxmemory 1gb"));
    let limit = 64 << 20;
    assert_eq!(cluster.client(1).say("SET k v").expect("an answer"), Value::ok());
    let set = format!("CONFIG SET maxmemory {limit}");
    assert_eq!(cluster.client(2).say(&set).expect("an answer"), Value::ok());
    for node in [1, 2, 3] {
        let mut client = cluster.client(node);
        until("it has heard of it", GIVEN_UP_WITHIN, || {
            let mut told = |field: &str| {
                client.info("cluster", &format!("fullest_{field}")).map_err(|why| why.to_string())
            };
            let number = |text: String| text.parse::<f64>().map_err(|why| why.to_string());
            let memory = (told("memory_node")?, told("memory_limit")?);
            let [percent, used] = [number(told("memory_perc")?)?, number(told("memory_used")?)?];
            let [disk, size] = [number(told("disk_used")?)?, number(told("disk_limit")?)?];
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
    assert!(table.contains("\nn2 has the fullest memory: ") && table.contains("mem %"), "{table}");
}

/// A node that was told of other vnodes would take writes where nobody looks for them.
#[test]
fn a_member_that_was_started_with_another_placement_is_turned_away() {
    let mut cluster = Cluster::start(3, 3, 1, 2);
    cluster.kill(3);
    let members: Vec<String> = (1..)
        .zip(cluster.roster())
        .map(|(id, (client, peer))| format!("{id}={client}@{}", peer.port()))
        .collect();
    let members = members.join(",");
    let wrong = ["--node-id", "3", "--members", &members, "--secret", SECRET, "--vnodes", "64"];
    let _wrong = cluster.stranger(&wrong.map(str::to_owned));
    until("it says why it has no peers", GIVEN_UP_WITHIN, || {
        let log = cluster.stranger_log();
        let told = log.contains("started with --vnodes 256, n3 with --vnodes 64");
        if told { Ok(()) } else { Err(log) }
    });
    // Its port answers, but its word is not taken.
    await_field(&cluster, 1, 3, "state", "down", GIVEN_UP_WITHIN);
    let mut client = Client::connect(cluster.address(3)).expect("it serves clients");
    let refused = client.say("SET somewhere 1").expect("an answer");
    assert!(refused.is_refusal(), "{refused:?}");
}
