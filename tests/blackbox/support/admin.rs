//! What an operator does to a cluster: changes of its members and keyspaces, and checks of them.

use std::time::Duration;

use super::client::{Client, Value, quoted};
use super::cluster::Cluster;
use super::poll::until;

pub(crate) const WITHIN: Duration = Duration::from_secs(180);

/// How many keys [`write_keys`] writes.
pub(crate) const KEYS: usize = 400;

pub(crate) fn write_keys(cluster: &Cluster, at: usize, round: usize) {
    let mut client = cluster.client(at);
    for key in 0..KEYS {
        let (key, value) = (format!("key:{key}"), format!("{round}:{key}"));
        until("a write is accepted", WITHIN, || match client.call(&["SET", &key, &value]) {
            Ok(reply) if reply == Value::ok() => Ok(()),
            reply => Err(format!("{key} at n{at}: {reply:?}")),
        });
    }
}

pub(crate) fn check_keys(cluster: &Cluster, at: usize, round: usize) {
    let mut client = cluster.client(at);
    for key in 0..KEYS {
        let (name, value) = (format!("key:{key}"), format!("{round}:{key}"));
        until("a read is answered", WITHIN, || match client.call(&["GET", &name]) {
            Ok(Value::Error(why)) => Err(why),
            Ok(stored) => {
                assert_eq!(stored, Value::Bulk(value.clone().into_bytes()), "{name} at n{at}");
                Ok(())
            }
            Err(why) => Err(why.to_string()),
        });
    }
}

/// Deletes the keys that `write_keys` wrote.
pub(crate) fn delete_keys(cluster: &Cluster, at: usize) {
    let mut client = cluster.client(at);
    for key in 0..KEYS {
        let gone = client.call(&["DEL", &format!("key:{key}")]).expect("an answer");
        assert_eq!(gone, Value::Integer(1), "key:{key}");
    }
}

/// The lines of `KV.CLUSTER STATUS` at a node.
pub(crate) fn status(cluster: &Cluster, at: usize) -> Result<Vec<String>, String> {
    let status = cluster.client(at).run("KV.CLUSTER STATUS").map_err(|why| why.to_string())?;
    Ok(status.lines().iter().map(|line| line.trim().trim_matches('"').to_owned()).collect())
}

/// Waits until a status line matches the predicate.
pub(crate) fn await_status(cluster: &Cluster, at: usize, predicate: impl Fn(&str) -> bool) {
    until("a status line matches", WITHIN, || {
        let lines = status(cluster, at)?;
        if lines.iter().any(|line| predicate(line)) {
            Ok(())
        } else {
            Err(format!("n{at}: {lines:?}"))
        }
    });
}

/// Waits until no change is in progress. Keeps writing meanwhile, so that the caller can check that
/// no write was lost.
pub(crate) fn await_change(cluster: &Cluster, at: usize, round: &mut usize) {
    until("the change ends", WITHIN, || {
        *round += 1;
        write_keys(cluster, at, *round);
        let lines = status(cluster, at)?;
        match lines.iter().any(|line| line == "change none") {
            true => Ok(()),
            false => Err(format!("{lines:?}")),
        }
    });
}

/// Commits a topology change, retrying until there is a leader. Returns the epoch at which the
/// change starts.
pub(crate) fn commit(cluster: &Cluster, at: usize, operations: &str) -> u64 {
    let mut is_uncertain = false;
    until("a change begins", WITHIN, || {
        let reply = cluster.client(at).run(&format!("KV.CLUSTER COMMIT {operations}"));
        match reply.map_err(|why| why.to_string())? {
            Value::Integer(epoch) => Ok(epoch as u64),
            // An earlier attempt took effect without an answer, and the change is complete.
            Value::Error(why) if is_uncertain && why.contains("nothing would change") => {
                let epoch = cluster.client(at).info("quorum", "epoch").expect("INFO");
                Ok(epoch.parse::<u64>().expect("a number") - 1)
            }
            reply => {
                is_uncertain |=
                    matches!(&reply, Value::Error(why) if why.starts_with("ERR no answer"));
                Err(format!("{operations}: {reply:?}"))
            }
        }
    })
}

/// Formats a member as an argument of `ADD` and `REPLACE`.
pub(crate) fn member_spec(cluster: &Cluster, node: usize) -> String {
    let (client, peer) = cluster.member_addresses()[node - 1];
    format!("n{node}={client}@{}", peer.port())
}

/// Launches the next node, which joins through `host`.
pub(crate) fn launch_joiner(cluster: &mut Cluster, host: usize) -> usize {
    let host = cluster.address(host).to_string();
    cluster.add_args(&["--join", &host]);
    let joiner = cluster.join();
    cluster.launch(joiner);
    joiner
}

/// Creates a keyspace through `node`, retrying until the metadata group can commit.
pub(crate) fn create_keyspace(cluster: &Cluster, node: usize, words: &str) {
    until("the keyspace is made", WITHIN, || {
        let mut client = Client::connect_within(cluster.address(node), WITHIN).expect("it is up");
        let reply = client.run(&format!("KV.KEYSPACE CREATE {words}"));
        match reply.map_err(|why| why.to_string())? {
            reply if reply == Value::ok() => Ok(()),
            reply if reply.is_rejection() => Err(format!("{reply:?}")),
            reply => panic!("{words}: {reply:?}"),
        }
    });
}

/// Waits until each of `nodes` reports the guarantee of every keyspace as in effect.
pub(crate) fn await_keyspaces_active(cluster: &Cluster, nodes: &[usize], keyspaces: usize) {
    for &node in nodes {
        until("all keyspaces are active", WITHIN, || {
            let list =
                cluster.client(node).run("KV.KEYSPACE LIST").map_err(|why| why.to_string())?;
            let (text, count) = (list.text(), list.text().matches("holds").count());
            if count == keyspaces { Ok(()) } else { Err(format!("n{node}: {text}")) }
        });
    }
}

/// The coordinator of `key`, according to the node that `client` is connected to.
pub(crate) fn coordinator(client: &mut Client, key: &str) -> usize {
    let text = client.call(&["KV.EXPLAIN", key]).expect("an answer").text();
    let found = text.to_ascii_lowercase().split_once("coordinator").and_then(|(_, rest)| {
        let digits = rest.trim_start_matches(|c: char| !c.is_ascii_digit());
        digits.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
    });
    found.unwrap_or_else(|| panic!("KV.EXPLAIN names no coordinator: {text}"))
}

/// Returns a key with the prefix `name` that `node` coordinates while all nodes are up.
pub(crate) fn key_coordinated_by(cluster: &Cluster, node: usize, name: &str) -> String {
    let mut client = cluster.client(node);
    let is_first = |key: &String| {
        let reply = client.run(&format!("KV.EXPLAIN {key}")).expect("an answer").lines();
        let at = reply.iter().position(|line| line.trim() == "\"coordinator\"");
        at.and_then(|at| reply.get(at + 1))
            .is_some_and(|line| line.trim() == quoted(format!("n{node}").as_bytes()))
    };
    (0..1_000).map(|number| format!("{name}:{number}")).find(is_first).expect("one of them")
}
