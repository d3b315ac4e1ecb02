//! Sloppy quorum and hinted handoff: writes continue on fallback replicas while replicas are
//! unreachable, and the hints are delivered when they return.

use std::time::Duration;

use crate::simulation::seeds::simulate;
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

/// Longest time until all nodes have detected a crash.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(20);

/// Longest time until all hints for restarted nodes have been delivered.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(40);

/// The items of an array, or the keys and values of a map.
fn items(value: &Value) -> Vec<Value> {
    match value {
        Value::Array(items) => items.clone(),
        Value::Map(pairs) => pairs.iter().flat_map(|(k, v)| [k.clone(), v.clone()]).collect(),
        other => panic!("no items: {other:?}"),
    }
}

/// The item that follows `name` in `items`.
fn value_after(items: &[Value], name: &str) -> Value {
    let index = items.iter().position(|item| *item == Value::bulk(name)).expect(name);
    items[index + 1].clone()
}

/// Parses a node name such as `n3`.
fn node_number(name: &Value) -> usize {
    name.text().trim().trim_matches(['"', 'n']).parse().expect("the name of a node")
}

fn replicas_of(client: &mut Client, key: &str) -> Vec<usize> {
    let explained = items(&client.call(&["KV.EXPLAIN", key]).expect("an answer"));
    let replicas = items(&value_after(&explained, "replicas"));
    replicas.iter().map(|one| node_number(&value_after(&items(one), "node"))).collect()
}

/// The replicas whose copy of `key` equals that of `node`.
fn confirmed(cluster: &Cluster, node: usize, key: &str) -> Vec<usize> {
    let explained = cluster.client(node).call(&["KV.EXPLAIN", key]).expect("an answer");
    match value_after(&items(&explained), "confirmed") {
        Value::Array(nodes) => nodes.iter().map(node_number).collect(),
        _ => Vec::new(),
    }
}

/// Retries until the expected reply arrives. Rejections and UNCERTAIN errors are retried; any other
/// reply panics.
fn await_reply(client: &mut Client, words: &str, expected: &Value) {
    until(words, DETECTION_TIMEOUT, || match client.run(words).expect("an answer") {
        reply if reply == *expected => Ok(()),
        reply if reply.is_rejection() || reply.error_code() == Some("UNCERTAIN") => {
            Err(format!("{reply:?}"))
        }
        reply => panic!("{words}: {reply:?}, not {expected:?}"),
    });
}

fn await_error(client: &mut Client, words: &str, code: &str) {
    until(words, DETECTION_TIMEOUT, || {
        let reply = client.run(words).expect("an answer");
        if reply.error_code() == Some(code) { Ok(()) } else { Err(format!("{reply:?}")) }
    });
}

fn hints(cluster: &Cluster, node: usize) -> u64 {
    let text = cluster.client(node).info("peers", "hints_keys").expect("an answer");
    text.parse().expect("a number")
}

fn await_hints_delivered(cluster: &Cluster, nodes: &[usize]) {
    until("all hints are delivered", DELIVERY_TIMEOUT, || {
        let held: Vec<u64> = nodes.iter().map(|&node| hints(cluster, node)).collect();
        if held.iter().all(|&keys| keys == 0) { Ok(()) } else { Err(format!("{held:?}")) }
    });
}

/// Asserts that all replicas of `key` converge and that each returns `value`.
fn assert_everywhere(cluster: &Cluster, replicas: &[usize], key: &str, value: &str) {
    until("all replicas converge", DELIVERY_TIMEOUT, || {
        let same = confirmed(cluster, replicas[0], key);
        if same.len() == replicas.len() { Ok(()) } else { Err(format!("{key}: {same:?}")) }
    });
    for &node in replicas {
        let mut client = cluster.client(node);
        assert_eq!(client.run("READONLY").expect("an answer"), Value::ok());
        let reply = client.call(&["GET", key]).expect("an answer");
        assert_eq!(reply, Value::bulk(value), "{key} at node {node}");
    }
}

#[test]
fn writes_continue_on_fallbacks_and_reach_every_replica() {
    simulate(|| {
        let mut cluster = Cluster::start(5, 3, 1, 2);
        let replicas = replicas_of(&mut cluster.client(1), "{tag}a");
        let others: Vec<usize> = (1..=5).filter(|node| !replicas.contains(node)).collect();
        let mut client = cluster.client(others[0]);
        assert_eq!(client.run("SET {tag}a before").expect("an answer"), Value::ok());
        assert_eq!(client.run("SET {tag}n 100").expect("an answer"), Value::ok());

        // One replica is left. Together with a fallback, two nodes store each write.
        cluster.kill(replicas[1]);
        cluster.kill(replicas[2]);
        await_reply(&mut client, "SET {tag}a two-away", &Value::ok());
        await_reply(&mut client, "GET {tag}a", &Value::bulk("two-away"));
        await_reply(&mut client, "INCR {tag}n", &Value::Integer(101));
        until("a fallback stores the writes", DETECTION_TIMEOUT, || {
            let held: Vec<u64> = others.iter().map(|&node| hints(&cluster, node)).collect();
            if held.iter().any(|&keys| keys > 0) { Ok(()) } else { Err(format!("{held:?}")) }
        });

        // No replica is left. Two fallbacks accept only blind writes, which do not depend on the key's
        // value.
        cluster.kill(replicas[0]);
        await_reply(&mut client, "SET {tag}a all-away", &Value::ok());
        await_reply(&mut client, "SET {tag}b fresh", &Value::ok());
        for command in ["GET {tag}a", "APPEND {tag}a x", "SET {tag}a x NX", "DEL {tag}a"] {
            await_error(&mut client, command, "CLUSTERDOWN");
        }
        let mut second = cluster.client(others[1]);
        for _ in 0..5 {
            until("INCR", DETECTION_TIMEOUT, || {
                match second.run("INCR {tag}n").expect("an answer") {
                    Value::Integer(_) => Ok(()),
                    reply if reply.is_rejection() => Err(format!("{reply:?}")),
                    reply => panic!("INCR: {reply:?}"),
                }
            });
        }
        let blind: u64 = others
            .iter()
            .map(|&node| cluster.client(node).info("quorum", "blind_writes").expect("an answer"))
            .map(|text| text.parse::<u64>().expect("a number"))
            .sum();
        assert!(blind >= 7, "{blind} writes by fallbacks");

        // A write that a fallback acknowledged is in its WAL.
        cluster.kill(others[1]);
        cluster.launch(others[1]);
        replicas.iter().for_each(|&node| cluster.launch(node));
        cluster.await_all();
        await_hints_delivered(&cluster, &[1, 2, 3, 4, 5]);
        for (key, value) in [("{tag}a", "all-away"), ("{tag}b", "fresh"), ("{tag}n", "106")] {
            assert_everywhere(&cluster, &replicas, key, value);
        }
    });
}

#[test]
fn hints_are_bounded_and_w_is_never_lowered() {
    simulate(|| {
        let mut cluster = Cluster::with(Options::new(5, 3, 1, 2).args("--hints-max 200kb"));
        let replicas = replicas_of(&mut cluster.client(1), "{tag}");
        let others: Vec<usize> = (1..=5).filter(|node| !replicas.contains(node)).collect();
        replicas.iter().for_each(|&node| cluster.kill(node));
        let mut client = cluster.client(others[0]);
        await_reply(&mut client, "SET {tag}0 small", &Value::ok());
        // Use long keys, because a value like this would be compressed.
        let long = "x".repeat(2_000);
        let mut round = 0;
        until("the fallbacks reach the hint limit", DETECTION_TIMEOUT, || {
            round += 1;
            let key = |at: usize| format!("{{tag}}{round}:{at}:{long}");
            let set = |at: usize| vec!["SET".to_owned(), key(at), "value".to_owned()];
            let replies = client.pipeline((0..50).map(set)).expect("answers");
            let is_rejected = |reply: &&Value| reply.error_code() == Some("NOQUORUM");
            let count = replies.iter().filter(is_rejected).count();
            let held = cluster.client(others[0]).info("peers", "hints_bytes").expect("an answer");
            let held: u64 = held.parse().expect("a number");
            let full = count == 50 && held >= 200 << 10;
            if full { Ok(()) } else { Err(format!("{count} refused, {held} bytes are held")) }
        });

        // W=2 is never lowered: a single node accepts no write.
        cluster.kill(others[1]);
        await_error(&mut client, "SET {tag}0 alone", "NOQUORUM");
        cluster.launch(others[1]);
        replicas.iter().for_each(|&node| cluster.launch(node));
        cluster.await_all();
        await_hints_delivered(&cluster, &[1, 2, 3, 4, 5]);
        assert_everywhere(&cluster, &replicas, "{tag}0", "small");
    });
}

#[test]
fn quorum_keyspace_uses_no_fallbacks() {
    simulate(|| {
        let mut cluster = Cluster::start(5, 3, 2, 2);
        let replicas = replicas_of(&mut cluster.client(1), "key");
        let others: Vec<usize> = (1..=5).filter(|node| !replicas.contains(node)).collect();
        let mut client = cluster.client(others[0]);
        assert_eq!(client.run("SET key value").expect("an answer"), Value::ok());
        cluster.kill(replicas[0]);
        cluster.kill(replicas[1]);
        await_error(&mut client, "SET key other", "NOQUORUM");
        cluster.kill(replicas[2]);
        await_error(&mut client, "SET key other", "CLUSTERDOWN");
        assert!(others.iter().all(|&node| hints(&cluster, node) == 0));
    });
}
