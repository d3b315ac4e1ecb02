//! What crosses from one region to another follows the writes before it.

use std::time::Duration;

use crate::platform::{Instant, thread};
use crate::simulation::seeds::simulate;
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};

use super::{WITHIN, random_text, run, run_each, settle, try_run};

fn start(args: &str) -> Cluster {
    let options = Options::new(6, 3, 1, 2).together().regions("eu eu eu us us us");
    Cluster::with(options.args(&format!("--vnodes 16 --exchange-interval 0 {args}")))
}

fn take_lock_behind_ballast(cluster: &Cluster, node: usize) {
    let ballast = random_text(20_000);
    run_each(cluster, node, 0..50, &format!("SET ballast:# {ballast}"));
    assert_eq!(run(cluster, node, "SETNX lock 1"), Value::Integer(1));
}

/// `node` may wait, but must not grant the lock. The ballast takes about a minute on a throttled link.
fn assert_lock_is_held(cluster: &Cluster, node: usize) {
    let began = Instant::now();
    loop {
        let reply = try_run(cluster, node, "SETNX lock 2");
        if reply == Value::Integer(0) {
            break;
        }
        assert!(reply.error_code().is_some() && began.elapsed() < 2 * WITHIN, "{reply:?}");
        thread::sleep(Duration::from_millis(20));
    }
}

/// Heals a cut around the home, during which both sides have written and `node` has taken the lock.
fn begin_slow_merge(cluster: &Cluster, others: &[usize], node: usize) {
    cluster.partition(&[1, 2, 3], others);
    settle();
    run(cluster, 1, "SET other 1");
    take_lock_behind_ballast(cluster, node);
    settle();
    (1..=3).for_each(|node| cluster.throttle(node, 60_000));
    cluster.heal();
    thread::sleep(Duration::from_secs(3));
}

#[test]
fn side_that_restarts_during_a_merge_forwards_its_clients_only_behind_their_writes() {
    simulate(|| {
        for restarted in [&[4, 5][..], &[4, 5, 6]] {
            let cluster = &mut start("--home eu");
            begin_slow_merge(cluster, &[4, 5, 6], 5);
            restarted.iter().for_each(|&node| cluster.kill(node));
            restarted.iter().for_each(|&node| cluster.launch(node));
            assert_lock_is_held(cluster, 5);
            (1..=3).for_each(|node| cluster.throttle(node, 0));
        }
    });
}

#[test]
fn third_region_changes_sides_only_behind_its_clients_writes() {
    simulate(|| {
        let options = Options::new(9, 3, 1, 2).together().regions("eu eu eu us us us ap ap ap");
        let cluster = &mut Cluster::with(options.args("--vnodes 16 --exchange-interval 0"));
        begin_slow_merge(cluster, &[4, 5, 6, 7, 8, 9], 8);
        (4..=6).for_each(|node| cluster.kill(node));
        assert_lock_is_held(cluster, 8);
    });
}

/// Both regions have served during a cut, and only n1 is left of the home when it heals.
#[test]
fn side_without_a_quorum_forwards_its_clients_only_behind_their_writes() {
    simulate(|| {
        let cluster = &mut start("--home eu");
        cluster.partition(&[1, 2, 3], &[4, 5, 6]);
        settle();
        run(cluster, 4, "SET other 1");
        take_lock_behind_ballast(cluster, 1);
        [2, 3].into_iter().for_each(|node| cluster.kill(node));
        settle();
        cluster.throttle(1, 200_000);
        cluster.heal();
        assert_lock_is_held(cluster, 1);
    });
}

/// n1 coordinates in `eu` and n4 in `us`. Only repair brings the writes, and no periodic one runs.
#[test]
fn message_follows_its_write_while_the_link_to_the_coordinator_is_cut() {
    simulate(|| {
        for cut_off in [&[4][..], &[4, 5, 6]] {
            let cluster = &start("--home any");
            let mut subscriber = cluster.client(5);
            subscriber.run("SUBSCRIBE news").expect("a reply");
            cluster.partition(&[1], cut_off);
            settle();
            for value in ["a", "b", "c"] {
                run(cluster, 2, &format!("SET key {value}"));
                run(cluster, 2, &format!("PUBLISH news {value}"));
                let message = subscriber.receive().expect("a message");
                assert_eq!(message.last_string(), Some(value.as_bytes()));
                assert_eq!(run(cluster, 5, "GET key"), Value::bulk(value));
            }
        }
    });
}

/// `us` comes first, but has not caught up after a cut when the home dies.
#[test]
fn region_that_has_kept_up_succeeds_before_one_that_is_behind() {
    simulate(|| {
        let options = Options::new(9, 3, 1, 2).together().regions("eu eu eu us us us ap ap ap");
        let args = "--vnodes 8 --exchange-interval 0 --stream-backlog-size 1mb --exchange-rate 1mb";
        let cluster = &mut Cluster::with(options.args(args));
        cluster.partition(&[4, 5, 6], &[1, 2, 3, 7, 8, 9]);
        settle();
        let ballast = random_text(20_000);
        run_each(cluster, 1, 0..1_000, &format!("SET lock:# {ballast}"));
        settle();
        cluster.heal();
        thread::sleep(Duration::from_secs(4));
        (1..=3).for_each(|node| cluster.kill(node));
        let killed_at = Instant::now();
        run(cluster, 8, "SET other 1");
        assert!(killed_at.elapsed().as_secs() < 3, "{:?}", killed_at.elapsed());
        for nth in 0..300 {
            assert_eq!(run(cluster, 5, &format!("SETNX lock:{nth} 2")), Value::Integer(0));
        }
    });
}

/// The streams to `us` have dropped the locks, so only exchanges bring them.
#[test]
fn new_home_waits_for_the_repair_of_a_dropped_backlog() {
    simulate(|| {
        let cluster = &mut start("--home eu --stream-backlog-size 1mb --exchange-rate 1mb");
        let ballast = random_text(20_000);
        cluster.stall(&[1, 2, 3], &[4, 5, 6]);
        run_each(cluster, 1, 0..200, &format!("SET lock:# {ballast}"));
        cluster.heal();
        run(cluster, 1, "KV.CLUSTER COMMIT HOME us");
        for nth in 0..200 {
            assert_eq!(run(cluster, 5, &format!("SETNX lock:{nth} 2")), Value::Integer(0));
        }
    });
}

/// The votes of `eu` on the crash of n4 arrive when it is back.
#[test]
fn restarted_node_is_not_declared_dead_on_the_late_word_of_another_region() {
    simulate(|| {
        let cluster = &mut start("--home any");
        cluster.kill(4);
        cluster.stall(&[1, 2, 3], &[5, 6]);
        // Its neighbours then miss its heartbeats.
        thread::sleep(Duration::from_millis(500));
        cluster.launch(4);
        thread::sleep(Duration::from_millis(fastrand::u64(20..60)));
        cluster.heal();
        settle();
        for node in [5, 6] {
            assert_eq!(cluster.log_text(node).matches("link down peer=n4").count(), 1, "n{node}");
        }
    });
}

fn wait_for(client: &mut Client, replicas: i64) -> i64 {
    match client.run(&format!("WAIT {replicas} 3000")) {
        Ok(Value::Integer(count)) => count,
        other => panic!("{other:?}"),
    }
}

#[test]
fn wait_counts_another_region_only_with_the_writes_of_a_dead_coordinator() {
    simulate(|| {
        let cluster = &mut start("");
        let mut client = cluster.client(3);
        cluster.throttle_wan(Some(100_000));
        take_lock_behind_ballast(cluster, 3);
        assert_eq!(client.run("SET order 1").unwrap(), Value::ok());
        cluster.kill(1);
        let began = Instant::now();
        while wait_for(&mut client, 3) < 3 {
            assert!(began.elapsed() < 3 * WITHIN, "WAIT never counts the other region");
        }
        [2, 3].into_iter().for_each(|node| cluster.kill(node));
        settle();
        assert_eq!(run(cluster, 4, "GET order"), Value::bulk("1"));
        assert_lock_is_held(cluster, 4);
    });
}

#[test]
fn wait_counts_no_replica_for_a_write_that_may_be_lost_with_the_home() {
    simulate(|| {
        let cluster = &mut start("");
        let mut client = cluster.client(4);
        assert_eq!(client.run("SET order 1").unwrap(), Value::ok());
        [1, 2, 3].into_iter().for_each(|node| cluster.kill(node));
        settle();
        assert_eq!(wait_for(&mut client, 2), 1);
        assert_eq!(client.run("SET order 2").unwrap(), Value::ok());
        assert_eq!(wait_for(&mut client, 2), 2);
    });
}

#[test]
fn wait_counts_no_replica_that_has_returned_without_the_write() {
    simulate(|| {
        let cluster = &mut start("");
        let mut client = cluster.client(4);
        assert!(cluster.terminate(1).success());
        settle();
        assert_eq!(client.run("SET order 1").unwrap(), Value::ok());
        [2, 3].into_iter().for_each(|node| cluster.kill(node));
        cluster.launch(1);
        settle();
        settle();
        assert_eq!(wait_for(&mut client, 2), 1);
    });
}

#[test]
fn wait_counts_no_replica_for_a_write_that_the_home_may_have_lost_in_a_restart() {
    simulate(|| {
        let cluster = &mut start("");
        let mut client = cluster.client(4);
        assert_eq!(client.run("SET order 1").unwrap(), Value::ok());
        [1, 2, 3].into_iter().for_each(|node| cluster.lose_unsynced(node));
        [1, 2, 3].into_iter().for_each(|node| cluster.launch(node));
        settle();
        cluster.await_settled();
        assert_eq!(wait_for(&mut client, 2), 1);
    });
}
