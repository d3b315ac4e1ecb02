//! Eviction and spilling under `maxmemory`.

use std::ops::Range;
use std::time::Duration;

use crate::platform::thread;
use crate::simulation::seeds::simulate;
use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use crate::support::filler::noise;

use super::{EVENTUAL, QUORUM, await_equal, run, run_each, settle, start};

const CACHE: &str = "--maxmemory 4mb --maxmemory-policy allkeys-lru";

/// The cache holds about 400 of them.
fn write_pages(cluster: &Cluster, node: usize, numbers: Range<u64>) {
    let page = |nth| vec![b"SET".to_vec(), format!("{{page}}{nth}").into(), noise(nth, 10_000)];
    cluster.client(node).pipeline(numbers.map(page)).expect("replies");
}

/// Overfills the cache through n1, while `reader` reads the used keys.
fn read_while_filling(cluster: &Cluster, reader: usize) {
    for first in (0..1_200).step_by(40) {
        run_each(cluster, reader, 0..20, "GET {page}used:#");
        write_pages(cluster, 1, first..first + 40);
        thread::sleep(Duration::from_millis(200));
    }
    assert_eq!(run(cluster, 1, "EXISTS {page}0 {page}1 {page}2"), Value::Integer(0));
}

fn assert_used_keys_are_left(cluster: &Cluster, node: usize) {
    // A key loses its access time when one with the same fingerprint is evicted.
    let is_lost = |nth: &usize| run(cluster, node, &format!("GET {{page}}used:{nth}")).is_nil();
    let lost = (0..20).filter(is_lost).count();
    assert!(lost <= 1, "{lost} of the used keys were evicted");
}

/// n3 forwards no request to n1, so nothing but its reads shows it that n1 answers again.
#[test]
fn coordinator_that_was_slow_evicts_no_key_that_is_read_elsewhere() {
    simulate(|| {
        let cluster = &start(3, QUORUM, CACHE);
        run_each(cluster, 1, 0..20, "SET {page}used:# 1");
        cluster.stall(&[1], &[3]);
        run(cluster, 3, "GET {page}used:0");
        cluster.heal();
        read_while_filling(cluster, 3);
        assert_used_keys_are_left(cluster, 2);
    });
}

#[test]
fn successor_evicts_no_key_that_was_read_before_the_failover() {
    simulate(|| {
        for (level, reader) in [(EVENTUAL, 1), (QUORUM, 3)] {
            let cluster = &mut start(3, level, CACHE);
            run_each(cluster, 1, 0..20, "SET {page}used:# 1");
            read_while_filling(cluster, reader);
            cluster.kill(1);
            settle();
            write_pages(cluster, 2, 1_200..1_260);
            assert_used_keys_are_left(cluster, 2);
        }
    });
}

/// Admitting a request spills values, perhaps those that were just loaded for it.
#[test]
fn request_runs_although_its_cold_values_displace_each_other() {
    simulate(|| {
        for level in [EVENTUAL, QUORUM] {
            let cluster = &start(3, level, "--maxmemory 1mb");
            let keys = String::from_iter((0..150).map(|nth| format!(" {{page}}{nth}")));
            write_pages(cluster, 1, 0..300);
            let script = "return(#redis.call('MGET',unpack(KEYS)))";
            assert_eq!(run(cluster, 1, &format!("EVAL {script} 150{keys}")), Value::Integer(150));
            write_pages(cluster, 1, 150..300);
            let stored = run(cluster, 1, &format!("BITOP OR {{page}}all{keys}"));
            assert_eq!(stored, Value::Integer(10_000));
        }
    });
}

pub(super) fn info_field(cluster: &Cluster, node: usize, field: &str) -> usize {
    cluster.client(node).info("all", field).expect("INFO").parse().expect("a number")
}

/// The coordinator spills between the requests, so the first values are cold again at the end.
#[test]
fn pipeline_of_short_requests_does_not_hold_all_its_cold_values() {
    simulate(|| {
        for (node, fsync) in [(1, "everysec"), (3, "everysec"), (3, "always")] {
            let cluster = &start(3, EVENTUAL, &format!("--maxmemory 2mb --appendfsync {fsync}"));
            let keys = Vec::from_iter((0..100).map(|nth| nth.to_string()));
            for key in &keys {
                let set = [b"SET", key.as_bytes(), &noise(1, 100_000)];
                assert_eq!(cluster.client(1).call(&set).expect("a reply"), Value::ok());
            }
            let before = info_field(cluster, 1, "cold_reads");
            let reads = keys.iter().chain(&keys).map(|key| vec!["GETBIT", key, "0"]);
            cluster.client(node).pipeline(reads).expect("replies");
            let count = info_field(cluster, 1, "cold_reads") - before;
            assert!(count > 120, "{count} loads through n{node}");
            let writes = keys.iter().map(|key| vec!["EXPIRE", key, "999"]);
            let replies = cluster.client(node).pipeline(writes).expect("replies");
            assert_eq!(replies, vec![Value::Integer(1); keys.len()]);
            await_equal(cluster);
        }
    });
}

#[test]
fn every_replica_of_an_idle_group_spills_when_it_gets_a_limit() {
    simulate(|| {
        let cluster = &Cluster::with(Options::new(3, 3, 2, 2).together().args("--level linear"));
        run(cluster, 1, "SET ready 1");
        write_pages(cluster, 1, 0..1_000);
        settle();
        (1..=3).for_each(|node| drop(run(cluster, node, "CONFIG SET maxmemory 2mb")));
        settle();
        let used = [1, 2, 3].map(|node| info_field(cluster, node, "used_memory"));
        assert!(used.iter().all(|&bytes| bytes <= 2 << 20), "{used:?}");
    });
}

#[test]
fn next_leader_evicts_no_key_that_was_read_before_the_failover() {
    simulate(|| {
        let args = format!("--level linear {CACHE}");
        let cluster = &mut Cluster::with(Options::new(3, 3, 2, 2).together().args(&args));
        run_each(cluster, 1, 0..20, "SET {page}used:# 1");
        read_while_filling(cluster, 1);
        let is_leader = |&node: &usize| info_field(cluster, node, "evicted_keys") > 0;
        let leader = (1..=3).find(is_leader).expect("a node has evicted");
        cluster.kill(leader);
        settle();
        write_pages(cluster, leader % 3 + 1, 1_200..1_260);
        assert_used_keys_are_left(cluster, leader % 3 + 1);
    });
}
