//! Tombstone garbage collection: every node eventually drops its tombstones, and deleted keys are
//! never resurrected, whether a node was down during the delete, restarts from an old copy of its
//! directory, or restarts empty.

use crate::simulation::seeds::simulate;
use crate::support::client::{Value, pairs};
use crate::support::cluster::{Cluster, Options};
use crate::support::divergence;
use crate::support::hosts::Backup;
use crate::support::poll::until;

use super::status_reports::{
    HEAL_TIMEOUT, assert_stored_locally, await_equal, await_up, fill, peer_status, sum_counter,
    write,
};

const KEYS: usize = 400;

/// So few that each has some of the keys.
const FEW_VNODES: i64 = 32;

/// Deletes all keys with the prefix `name` through the first of `nodes`, and waits until each of
/// them stores only the `left` other keys, and no tombstone.
fn delete_and_await_gc(cluster: &Cluster, name: &str, nodes: &[usize], left: usize) {
    let mut client = cluster.client(nodes[0]);
    (0..KEYS).for_each(|i| write(&mut client, &["DEL", &format!("{name}:{i}")]));
    for &node in nodes {
        until("the tombstones are collected", HEAL_TIMEOUT, || {
            let counts = ["hot_keys", "removals_forgotten"];
            match counts.map(|counter| sum_counter(cluster, &[node], counter)) {
                [stored, collected] if stored == left as u64 && collected > 0 => Ok(()),
                counts => Err(format!("n{node} has stored and collected {counts:?}")),
            }
        });
    }
}

fn assert_gone(cluster: &Cluster, name: &str) {
    for node in 1..=3 {
        let mut client = cluster.client(node);
        assert_eq!(client.run("READONLY").expect("an answer"), Value::ok());
        for i in 0..KEYS {
            let reply = client.call(&["GET", &format!("{name}:{i}")]).expect("an answer");
            assert!(reply.is_nil(), "n{node} has {name}:{i} again: {reply:?}");
        }
    }
}

#[test]
fn deleted_keys_take_no_memory_after_gc() {
    simulate(|| {
        let cluster = Cluster::start(3, 3, 1, 2);
        let memory = |node| sum_counter(&cluster, &[node], "used_memory_dataset");
        let empty: Vec<u64> = (1..=3).map(memory).collect();
        fill(&mut cluster.client(1), "short", KEYS);
        delete_and_await_gc(&cluster, "short", &[1, 2, 3], 0);
        assert_eq!((1..=3).map(memory).collect::<Vec<_>>(), empty);
    });
}

/// By then the vnodes may be full and the nodes busy, and expired keys would wait a long time for
/// collection.
#[test]
fn first_gc_watermark_needs_no_extra_full_exchange() {
    simulate(|| {
        let cluster = Cluster::with(Options::new(3, 3, 1, 2).args("--exchange-interval 0"));
        cluster.await_settled();
        let before = sum_counter(&cluster, &[1, 2, 3], "exchanges");
        fill(&mut cluster.client(1), "short", KEYS);
        delete_and_await_gc(&cluster, "short", &[1, 2, 3], 0);
        let more = sum_counter(&cluster, &[1, 2, 3], "exchanges") - before;
        assert!(more < 256, "{more} exchanges");
    });
}

/// Returns a cluster that has collected some tombstones, its remaining data, and a copy of n3's
/// directory from before the deletes.
fn cluster_with_old_backup(w: usize) -> (Cluster, Vec<(String, String)>, Backup) {
    let mut cluster = Cluster::start(3, 3, 1, w);
    let kept = fill(&mut cluster.client(1), "kept", KEYS);
    fill(&mut cluster.client(1), "gone", KEYS);
    await_equal(&cluster);
    cluster.kill(3);
    let backup = cluster.back_up(3);
    cluster.restart(3);
    await_up(&cluster, &[1, 2], 3);
    delete_and_await_gc(&cluster, "gone", &[1, 2, 3], KEYS);
    (cluster, kept, backup)
}

#[test]
fn old_data_directory_resurrects_no_key() {
    simulate(|| {
        let (mut cluster, kept, backup) = cluster_with_old_backup(2);
        cluster.kill(3);
        cluster.restore(3, &backup);
        cluster.restart(3);
        await_up(&cluster, &[1, 2], 3);
        await_equal(&cluster);
        assert_gone(&cluster, "gone");
        assert_stored_locally(&cluster, 3, &kept);
    });
}

/// The nodes that collected the tombstones lose their disks, one after the other. Each passes the
/// GC watermark on to the next.
#[test]
fn old_data_directory_resurrects_no_key_after_peers_were_wiped() {
    simulate(|| {
        let (mut cluster, kept, backup) = cluster_with_old_backup(3);
        cluster.kill(3);
        cluster.restore(3, &backup);
        cluster.kill_and_wipe(1);
        until("n2 misses n1", HEAL_TIMEOUT, || match peer_status(&cluster, 2, 1)?.0 {
            state if state == "up" => Err(state),
            _ => Ok(()),
        });
        cluster.restart(1);
        await_up(&cluster, &[2], 1);
        cluster.kill_and_wipe(2);
        cluster.restart(3);
        cluster.restart(2);
        await_up(&cluster, &[1, 3], 2);
        await_up(&cluster, &[1, 2], 3);
        await_equal(&cluster);
        assert_gone(&cluster, "gone");
        assert_stored_locally(&cluster, 3, &kept);
    });
}

/// Three nodes that store the keys of each of `names`, and know that they do. Only the exchanges
/// that a failure makes pending run. Every vnode has purged a key, and so logged its watermark.
fn filled_cluster(options: Options, names: &[&str]) -> Cluster {
    let cluster =
        Cluster::with(options.args(&format!("--exchange-interval 0 --vnodes {FEW_VNODES}")));
    for name in names.iter().chain(&["last"]) {
        fill(&mut cluster.client(1), name, KEYS);
    }
    delete_and_await_gc(&cluster, "last", &[1, 2, 3], names.len() * KEYS);
    cluster
}

/// Restarts nodes, which drops the deletes that wait in their streams.
fn drop_backlogs(cluster: &mut Cluster, nodes: &[usize]) {
    for &node in nodes {
        cluster.kill(node);
        cluster.restart(node);
    }
}

#[test]
fn tombstones_are_purged_while_a_member_is_dead_and_no_key_returns_with_it() {
    simulate(|| {
        let mut cluster = filled_cluster(Options::new(3, 3, 1, 2), &["gone"]);
        let kept = fill(&mut cluster.client(1), "kept", KEYS);
        cluster.kill(3);
        // The new processes have never seen n3.
        drop_backlogs(&mut cluster, &[1, 2]);
        delete_and_await_gc(&cluster, "gone", &[1, 2], KEYS);
        drop_backlogs(&mut cluster, &[1, 2]);
        cluster.restart(3);
        await_up(&cluster, &[1, 2], 3);
        assert_gone(&cluster, "gone");
        divergence::await_equal(&cluster, FEW_VNODES, HEAL_TIMEOUT);
        assert_stored_locally(&cluster, 3, &kept);
    });
}

#[test]
fn both_sides_of_a_partition_purge_and_keep_each_others_writes() {
    simulate(|| {
        let mut cluster = filled_cluster(Options::new(3, 3, 1, 1), &["left", "right"]);
        write(&mut cluster.client(1), &["SADD", "set", "old"]);
        // The tombstone of a value that n3 has only just written would wait for it.
        fill(&mut cluster.client(1), "later", KEYS);
        delete_and_await_gc(&cluster, "later", &[1, 2, 3], 2 * KEYS + 1);
        divergence::await_equal(&cluster, FEW_VNODES, HEAL_TIMEOUT);
        cluster.partition(&[1, 2], &[3]);
        let mut kept = fill(&mut cluster.client(3), "of n3", KEYS);
        kept.extend(fill(&mut cluster.client(1), "of n1", KEYS));
        write(&mut cluster.client(3), &["SADD", "set", "concurrent"]);
        write(&mut cluster.client(1), &["DEL", "set"]);
        delete_and_await_gc(&cluster, "left", &[1, 2], 2 * KEYS);
        delete_and_await_gc(&cluster, "right", &[3], 2 * KEYS + 1);
        drop_backlogs(&mut cluster, &[1, 2, 3]);
        cluster.heal();
        divergence::await_equal(&cluster, FEW_VNODES, HEAL_TIMEOUT);
        assert_gone(&cluster, "left");
        assert_gone(&cluster, "right");
        (1..=3).for_each(|node| assert_stored_locally(&cluster, node, &kept));
        let members = cluster.client(2).run("SMEMBERS set").expect("an answer");
        assert_eq!(members, Value::Array(vec![Value::bulk("concurrent")]));
    });
}

#[test]
fn returning_member_reads_no_purged_key_at_quorum() {
    simulate(|| {
        let mut cluster = filled_cluster(Options::new(3, 3, 2, 2), &["gone"]);
        cluster.partition(&[1, 2], &[3]);
        delete_and_await_gc(&cluster, "gone", &[1, 2], 0);
        drop_backlogs(&mut cluster, &[1, 2]);
        cluster.heal();
        let mut client = cluster.client(3);
        for key in (0..KEYS).map(|i| format!("gone:{i}")) {
            let reply = until("the key is read", HEAL_TIMEOUT, || {
                match client.call(&["GET", &key]).expect("an answer") {
                    Value::Error(error) => Err(error),
                    reply => Ok(reply),
                }
            });
            assert!(reply.is_nil(), "{key} is {reply:?}");
        }
    });
}

/// One flush marker per vnode records the flush, even for a node that returns after all stream
/// backlogs are gone.
#[test]
fn flushall_reaches_a_node_that_was_down() {
    simulate(|| {
        const MANY: usize = 4 * 256;
        let mut cluster = Cluster::start(3, 3, 1, 2);
        fill(&mut cluster.client(1), "gone", MANY);
        await_equal(&cluster);
        cluster.kill(3);
        let mut client = cluster.client(1);
        write(&mut client, &["FLUSHALL"]);
        assert_eq!(client.run("DBSIZE").expect("an answer"), Value::Integer(0));
        let kept = fill(&mut client, "kept", KEYS);
        until("INFO names the node that delays GC", HEAL_TIMEOUT, || {
            let shown = client.info("quorum", "deletes_remembered_for").expect("INFO");
            if shown == "n3" { Ok(()) } else { Err(shown) }
        });
        assert!(cluster.tool(1, &["status"]).1.contains("tombstones that wait for n3;"));
        let shown = pairs(&client.run("KV.DIVERGENCE").expect("an answer"));
        assert_eq!(shown["deletes-remembered-for"], Value::Array(vec![Value::bulk("n3")]));
        let remembered = sum_counter(&cluster, &[1], "deletes_remembered");
        assert!(remembered <= 256, "{remembered} tombstones remain");
        for node in [1, 2] {
            cluster.kill(node);
            cluster.restart(node);
        }
        cluster.restart(3);
        await_up(&cluster, &[1, 2], 3);
        await_equal(&cluster);
        assert_gone(&cluster, "gone");
        (1..=3).for_each(|node| assert_stored_locally(&cluster, node, &kept));
        until("n3 collects tombstones", HEAL_TIMEOUT, || {
            (sum_counter(&cluster, &[3], "removals_forgotten") > 0)
                .then_some(())
                .ok_or("none".into())
        });
    });
}
