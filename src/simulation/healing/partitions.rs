//! At level `eventual`, both sides of a network partition keep serving, and merge automatically
//! when it heals.

use crate::simulation::seeds::simulate;
use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

use super::status_reports::{HEAL_TIMEOUT, assert_stored_locally, await_equal, fill, sum_counter};

/// Increments one counter through `node` until `times` increments were acknowledged. Returns the
/// number of uncertain ones, which may also have been applied.
fn increment(cluster: &Cluster, node: usize, times: usize) -> usize {
    let mut client = cluster.client(node);
    let (mut done, mut uncertain) = (0, 0);
    until("the increments are done", HEAL_TIMEOUT, || {
        while done < times {
            match client.run("INCR shared").expect("the node is up") {
                Value::Integer(_) => done += 1,
                error if error.is_rejection() => return Err(format!("{error:?}")),
                Value::Error(_) => uncertain += 1,
                other => panic!("INCR answered {other:?}"),
            }
        }
        Ok(())
    });
    uncertain
}

fn total(cluster: &Cluster, node: usize) -> usize {
    let mut client = cluster.client(node);
    until("the counter is read", HEAL_TIMEOUT, || match client.run("GET shared").expect("up") {
        Value::Bulk(digits) => {
            Ok(String::from_utf8_lossy(&digits).parse().expect("a counter is a number"))
        }
        other => Err(format!("{other:?}")),
    })
}

/// Partitions the cluster, writes on both sides and heals it. Every node must then return every
/// write.
fn partition_and_heal(cluster: &Cluster, one: &[usize], other: &[usize]) {
    let nodes: Vec<usize> = one.iter().chain(other).copied().collect();
    let mut uncertain = increment(cluster, one[0], 10);
    cluster.partition(one, other);
    let mut pairs = Vec::new();
    for node in [one[0], other[0]] {
        pairs.extend(fill(&mut cluster.client(node), &format!("side{node}"), 60));
        uncertain += increment(cluster, node, 30);
    }
    cluster.heal();
    await_equal(cluster);
    for &node in &nodes {
        let mut client = cluster.client(node);
        for (key, value) in &pairs {
            until("the key is read", HEAL_TIMEOUT, || {
                match client.call(&["GET", key]).expect("an answer") {
                    reply if reply == Value::bulk(value) => Ok(()),
                    reply => Err(format!("n{node}: {key} is {reply:?}")),
                }
            });
        }
        let total = total(cluster, node);
        assert!((70..=70 + uncertain).contains(&total), "{total}, {uncertain} uncertain");
    }
    if nodes.len() == 3 {
        nodes.iter().for_each(|&node| assert_stored_locally(cluster, node, &pairs));
    }
}

#[test]
fn sides_of_one_and_two_nodes_keep_writing_and_merge() {
    simulate(|| {
        let cluster = Cluster::with(Options::new(3, 3, 1, 1));
        partition_and_heal(&cluster, &[1], &[2, 3]);
    });
}

/// Some keys have fewer than two replicas on a side, so other nodes there act as fallback replicas.
#[test]
fn sides_of_two_and_three_nodes_keep_writing_at_w2_and_merge() {
    simulate(|| {
        let cluster = Cluster::with(Options::new(5, 3, 1, 2));
        partition_and_heal(&cluster, &[1, 2], &[3, 4, 5]);
        until("all hints are delivered", HEAL_TIMEOUT, || {
            match sum_counter(&cluster, &[1, 2, 3, 4, 5], "hints_keys") {
                0 => Ok(()),
                left => Err(format!("{left} keys")),
            }
        });
    });
}

#[test]
fn opposite_moves_in_a_partition_keep_the_member() {
    simulate(|| {
        let cluster = Cluster::with(Options::new(3, 3, 1, 1).together());
        let run = |node, command: &str| {
            until(command, HEAL_TIMEOUT, || match cluster.client(node).run(command).expect("up") {
                Value::Error(error) => Err(error),
                reply => Ok(reply),
            })
        };
        run(1, "SADD a m");
        run(1, "SADD b m");
        await_equal(&cluster);
        cluster.partition(&[1], &[2, 3]);
        assert_eq!(run(1, "SMOVE a b m"), Value::Integer(1));
        assert_eq!(run(2, "SMOVE b a m"), Value::Integer(1));
        cluster.heal();
        await_equal(&cluster);
        assert_eq!(run(3, "SUNION a b"), Value::Array(vec![Value::bulk("m")]));
    });
}
