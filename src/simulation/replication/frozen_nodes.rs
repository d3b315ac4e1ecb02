//! Hedged requests and read failover: a frozen node delays no request that other replicas can
//! serve.

use crate::simulation::seeds::simulate;
use crate::support::client::{Client, Value};
use crate::support::cluster::Cluster;

/// The preference list of `key`, coordinator first.
fn replicas(client: &mut Client, key: &str) -> Vec<usize> {
    let text = client.call(&["KV.EXPLAIN", key]).expect("an answer").text();
    let list = text.split_once("replicas").and_then(|(_, rest)| rest.split_once("coordinator"));
    let (list, _) = list.unwrap_or_else(|| panic!("KV.EXPLAIN names no replicas: {text}"));
    list.lines()
        .filter_map(|line| line.strip_prefix("\"n")?.strip_suffix('"')?.parse().ok())
        .collect()
}

/// Returns `count` keys whose preference list is `order`.
fn keys(client: &mut Client, order: &[usize], count: usize) -> Vec<String> {
    let all = (0..1_000).map(|i| format!("frozen:{i}"));
    let found: Vec<String> = all.filter(|key| replicas(client, key) == order).take(count).collect();
    assert_eq!(found.len(), count, "keys whose replicas are {order:?}");
    found
}

/// Runs commands that each need a second replica.
fn run_quorum_commands(client: &mut Client, key: &str) -> Result<(), String> {
    check_replies(
        client,
        &[
            (vec!["SET", key, "1"], Value::ok()),
            (vec!["GET", key], Value::bulk("1")),
            (vec!["INCR", key], Value::Integer(2)),
            (vec!["SETNX", key, "3"], Value::Integer(0)),
        ],
    )
}

fn check_replies(client: &mut Client, all: &[(Vec<&str>, Value)]) -> Result<(), String> {
    for (words, answer) in all {
        match client.call(words) {
            Ok(reply) if reply == *answer => {}
            reply => return Err(format!("{words:?}: {reply:?}")),
        }
    }
    Ok(())
}

/// Freezes node 3 while node 1 sends it requests. All must complete before node 3 is declared dead,
/// which takes over a second.
fn assert_served_while_frozen(
    cluster: &mut Cluster,
    client: &mut Client,
    keys: &[String],
    ask: impl Fn(&mut Client, &str) -> Result<(), String>,
) {
    cluster.await_settled();
    cluster.freeze(3);
    assert_eq!(keys.iter().try_for_each(|key| ask(client, key)), Ok(()));
    assert_eq!(client.info("peers", "connected_peers").expect("node 1 answers"), "2");
}

#[test]
fn frozen_replica_delays_no_quorum_request() {
    simulate(|| {
        let mut cluster = Cluster::start(3, 3, 2, 2);
        let mut client = cluster.client(1);
        let keys = keys(&mut client, &[1, 3, 2], 10);
        assert_served_while_frozen(&mut cluster, &mut client, &keys, run_quorum_commands);
    });
}

#[test]
fn quorum_reads_fail_over_from_a_frozen_coordinator() {
    simulate(|| {
        let mut cluster = Cluster::start(3, 3, 2, 2);
        let mut client = cluster.client(1);
        let keys = keys(&mut client, &[3, 1, 2], 10);
        for key in &keys {
            check_replies(&mut client, &[(vec!["SET", key, "1"], Value::ok())])
                .expect("all nodes are healthy");
        }
        assert_served_while_frozen(&mut cluster, &mut client, &keys, |client, key| {
            let one = Value::bulk("1");
            check_replies(
                client,
                &[(vec!["GET", key], one.clone()), (vec!["MGET", key], Value::Array(vec![one]))],
            )
        });
    });
}
