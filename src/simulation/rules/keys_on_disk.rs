//! Clusters whose keys do not fit in memory.

use std::collections::BTreeSet;

use crate::simulation::seeds::simulate;
use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

use super::memory_limits::info_field;
use super::{
    EVENTUAL, QUORUM, WITHIN, await_equal, random_text, run, run_each, settle, start, try_run,
};

const LIMIT: &str = "--maxmemory 400kb";
const KEYS: usize = 8_000;

fn fill(cluster: &Cluster, options: &str) {
    run(cluster, 1, "DEL ready");
    for first in (0..KEYS).step_by(500) {
        let commands =
            Vec::from_iter((first..first + 500).map(|it| format!("SET key:{it:016} 1 {options}")));
        let commands = commands.iter().map(|it| Vec::from_iter(it.split_whitespace()));
        assert_eq!(cluster.client(1).pipeline(commands).unwrap(), vec![Value::ok(); 500]);
    }
    assert!(info_field(cluster, 1, "keys_on_disk") > 0);
}

fn stored_keys(cluster: &Cluster, node: usize) -> usize {
    info_field(cluster, node, "hot_keys") + info_field(cluster, node, "cold_keys")
}

fn await_stored(cluster: &Cluster, node: usize, count: usize) {
    until("the node has all keys, and no others", WITHIN, || match stored_keys(cluster, node) {
        stored if stored == count => Ok(()),
        stored => Err(format!("n{node} has {stored}")),
    });
}

fn linear() -> Cluster {
    let args = format!("--level linear --vnodes 8 {LIMIT}");
    Cluster::with(Options::new(3, 3, 2, 2).together().args(&args))
}

#[test]
fn wiped_node_gets_all_keys_within_its_memory() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, LIMIT);
        fill(cluster, "");
        cluster.kill_and_wipe(3);
        cluster.restart(3);
        await_stored(cluster, 3, KEYS);
        await_equal(cluster);
        assert!(info_field(cluster, 3, "used_memory") <= 400 << 10);
    });
}

#[test]
fn shards_move_keys_out_although_each_has_little_memory() {
    simulate(|| {
        let args = format!("--level linear --vnodes 16 {LIMIT}");
        let cluster = &Cluster::with(Options::new(3, 3, 2, 2).args(&args));
        run(cluster, 1, "DBSIZE");
        fill(cluster, "");
        assert_eq!(run(cluster, 1, "DBSIZE"), Value::Integer(KEYS as i64));
    });
}

/// The long values leave stubs, which only the scan finds.
#[test]
fn keys_survive_compaction_and_a_restart() {
    simulate(|| {
        let cluster = &mut start(1, (1, 1, 1), LIMIT);
        (0..100)
            .for_each(|nth| drop(run(cluster, 1, &format!("SET {nth} {}", random_text(2_000)))));
        fill(cluster, "");
        run(cluster, 1, "BGREWRITEAOF");
        settle();
        assert!(info_field(cluster, 1, "log_segments_compacted") > 0);
        cluster.kill(1);
        cluster.restart(1);
        assert_eq!(run(cluster, 1, "DBSIZE"), Value::Integer(KEYS as i64 + 100));
    });
}

#[test]
fn each_key_on_disk_expires_with_one_event() {
    simulate(|| {
        for start in [|| start(3, EVENTUAL, LIMIT), linear] {
            let cluster = &start();
            (1..=3)
                .for_each(|node| drop(run(cluster, node, "CONFIG SET notify-keyspace-events Ex")));
            let mut subscriber = cluster.client(2);
            subscriber.run("SUBSCRIBE __keyevent@0__:expired").unwrap();
            fill(cluster, "EX 8");
            let events = (0..KEYS).map(|_| format!("{:?}", subscriber.receive().unwrap()));
            assert_eq!(BTreeSet::from_iter(events).len(), KEYS);
            (1..=3).for_each(|node| await_stored(cluster, node, 0));
        }
    });
}

#[test]
fn flush_of_more_keys_than_fit_needs_all_replicas_at_level_quorum() {
    simulate(|| {
        let cluster = &mut start(3, QUORUM, LIMIT);
        fill(cluster, "");
        cluster.kill(3);
        settle();
        assert_eq!(try_run(cluster, 1, "FLUSHALL").error_code(), Some("NOQUORUM"));
        assert_eq!(run(cluster, 1, "DBSIZE"), Value::Integer(KEYS as i64));
        cluster.restart(3);
        run(cluster, 1, "FLUSHALL");
        assert!((1..=3).all(|node| stored_keys(cluster, node) < 20));
    });
}

#[test]
fn transaction_refuses_to_flush_more_keys_than_fit() {
    simulate(|| {
        let cluster = &start(3, EVENTUAL, LIMIT);
        fill(cluster, "");
        let reply = try_run(cluster, 1, "EVAL return(redis.call('FLUSHALL')) 0");
        assert!(reply.text().contains("would change too much"), "{reply:?}");
        assert_eq!(run(cluster, 1, "DBSIZE"), Value::Integer(KEYS as i64));
    });
}

#[test]
fn flush_of_one_database_spares_the_keys_of_another() {
    simulate(|| {
        for (nodes, level) in [(1, (1, 1, 1)), (3, EVENTUAL)] {
            let cluster = &start(nodes, level, LIMIT);
            let mut other = cluster.client(1);
            other.run("SELECT 1").unwrap();
            (0..100).for_each(|nth| {
                assert_eq!(other.run(&format!("SET {nth} 1")).unwrap(), Value::ok())
            });
            fill(cluster, "");
            run(cluster, 1, "FLUSHDB");
            await_stored(cluster, nodes, 100);
            assert_eq!(other.run("DBSIZE").unwrap(), Value::Integer(100));
        }
    });
}

#[test]
fn key_on_an_unreadable_page_gets_an_error_and_is_not_missing() {
    simulate(|| {
        let (cluster, key) = (&start(1, (1, 1, 1), LIMIT), format!("key:{:016}", 0));
        fill(cluster, "");
        cluster.set_reads_failing(1, true);
        let undeclared = "EVAL return(redis.call('EXISTS',ARGV[1])) 0 #";
        for command in
            ["GET #", "EXISTS #", "SETNX # 2", "DEL # other", "INCR #", "SCAN 0", undeclared]
        {
            let reply = try_run(cluster, 1, &command.replace('#', &key));
            assert!(reply.text().contains("cannot be read"), "{command}: {reply:?}");
        }
        settle();
        cluster.set_reads_failing(1, false);
        assert_eq!(run(cluster, 1, &format!("GET {key}")), Value::bulk("1"));
    });
}

#[test]
fn node_with_keys_on_disk_deletes_no_key_whose_ttl_another_has_extended() {
    simulate(|| {
        let cluster = &mut start(3, (3, 1, 1), LIMIT);
        fill(cluster, "");
        run_each(cluster, 1, 0..16, "SET kept:# v EX 15");
        await_equal(cluster);
        cluster.partition(&[1, 2], &[3]);
        run_each(cluster, 3, 0..16, "PERSIST kept:#");
        (0..4).for_each(|_| settle());
        cluster.heal();
        await_equal(cluster);
        for nth in 0..16 {
            assert_eq!(run(cluster, 1, &format!("GET kept:{nth}")), Value::bulk("v"));
        }
    });
}

#[test]
fn coordinator_that_cannot_write_its_page_file_evicts_no_key() {
    simulate(|| {
        let cluster =
            start(3, EVENTUAL, "--maxmemory 1mb --maxdisk 200mb --maxmemory-policy allkeys-lru");
        cluster.fail_page_writes(1);
        let write = |batch: &usize| {
            let pairs = String::from_iter((0..50).map(|nth| format!(" {batch}:{nth:0200} 1")));
            try_run(&cluster, 1, &format!("MSET{pairs}")) == Value::ok()
        };
        let written = 50 * (0..200).filter(write).count() as i64;
        settle();
        assert!(cluster.log_text(1).contains("cannot move keys to the page file"));
        assert_eq!(run(&cluster, 2, "DBSIZE"), Value::Integer(written));
    });
}

/// A marker that several actors have written is an entry, and the absent member keeps it one.
#[test]
fn flush_replaces_a_marker_that_has_moved_to_disk() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "--maxmemory 300kb");
        cluster.kill(3);
        for _ in 0..3 {
            run_each(cluster, 1, 0..50, "SET small:# 1");
            run(cluster, 1, "FLUSHALL");
            assert!(cluster.terminate(1).success());
            cluster.launch(1);
            settle();
        }
        run_each(cluster, 1, 0..1_000, &format!("SET key:# {}", random_text(2_000)));
        settle();
        run(cluster, 1, "FLUSHALL");
        assert_eq!(run(cluster, 2, "DBSIZE"), Value::Integer(0));
    });
}
