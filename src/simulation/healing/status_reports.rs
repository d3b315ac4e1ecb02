//! Helpers for the healing tests: they write keys, and read what nodes report in KV.STATUS,
//! KV.DIVERGENCE and INFO.

use std::time::Duration;

use crate::support::client::{Client, Value, pairs, text};
use crate::support::cluster::Cluster;
use crate::support::divergence;
use crate::support::poll::until;

/// Longest time from the end of a failure until the replicas have converged or a node is
/// quorum-eligible again.
pub(super) const HEAL_TIMEOUT: Duration = Duration::from_secs(30);

/// Vnodes of every cluster here.
const VNODES: i64 = 256;

/// How one node sees another: `state` (whether it gets requests) and `gossip` (whether it is
/// alive).
pub(super) fn peer_status(
    cluster: &Cluster,
    observer: usize,
    peer: usize,
) -> Result<(String, String), String> {
    let reply = cluster.client(observer).run("KV.STATUS").map_err(|error| error.to_string())?;
    let Value::Array(rows) = &reply else { return Err(format!("KV.STATUS: {reply:?}")) };
    let row = rows.iter().map(pairs).find(|row| text(&row["node"]) == format!("n{peer}"));
    let row = row.ok_or_else(|| format!("no row of n{peer}: {reply:?}"))?;
    Ok((text(&row["state"]), text(&row["gossip"])))
}

/// Waits until all the observing nodes see the peer as up and alive.
pub(super) fn await_up(cluster: &Cluster, observers: &[usize], peer: usize) {
    for &node in observers {
        until("the node is up again", HEAL_TIMEOUT, || match peer_status(cluster, node, peer)? {
            (state, gossip) if state == "up" && gossip == "alive" => Ok(()),
            other => Err(format!("n{node} sees n{peer} as {other:?}")),
        });
    }
}

/// Waits until all replicas of every vnode are reachable and have converged.
pub(super) fn await_equal(cluster: &Cluster) {
    divergence::await_equal(cluster, VNODES, HEAL_TIMEOUT);
}

/// A counter of `INFO`, summed over nodes.
pub(super) fn sum_counter(cluster: &Cluster, nodes: &[usize], field: &str) -> u64 {
    let counter_of = |node: &usize| {
        let value = cluster.client(*node).info("everything", field).expect("INFO");
        value.parse::<u64>().expect("a number")
    };
    nodes.iter().map(counter_of).sum()
}

/// Writes `count` keys from `name:0` on, retrying each until it is acknowledged.
pub(super) fn fill(client: &mut Client, name: &str, count: usize) -> Vec<(String, String)> {
    fill_with(client, name, count, |i| format!("value {i} of {name}"))
}

/// The same with values chosen by the caller.
pub(super) fn fill_with(
    client: &mut Client,
    name: &str,
    count: usize,
    value: impl Fn(usize) -> String,
) -> Vec<(String, String)> {
    let pair = |i: usize| (format!("{name}:{i}"), value(i));
    let pairs: Vec<_> = (0..count).map(pair).collect();
    for (key, value) in &pairs {
        write(client, &["SET", key, value]);
    }
    pairs
}

/// Retries one write until it succeeds. The write must be idempotent.
pub(super) fn write(client: &mut Client, args: &[&str]) {
    until("the write is done", HEAL_TIMEOUT, || match client.call(args).expect("the node is up") {
        Value::Error(error) => Err(format!("{args:?}: {error}")),
        _ => Ok(()),
    });
}

/// Asserts that the local replica of `node` eventually has all of `pairs`.
pub(super) fn assert_stored_locally(cluster: &Cluster, node: usize, pairs: &[(String, String)]) {
    let mut client = cluster.client(node);
    assert_eq!(client.run("READONLY").expect("an answer"), Value::ok());
    for (key, value) in pairs {
        until("the replica holds the key", HEAL_TIMEOUT, || {
            match client.call(&["GET", key]).expect("an answer") {
                reply if reply == Value::bulk(value) => Ok(()),
                reply => Err(format!("n{node}: {key} is {reply:?}")),
            }
        });
    }
}
