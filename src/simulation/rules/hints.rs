//! A fallback replica keeps a hint until every replica has it, and knows nothing once it has gone.

use crate::simulation::seeds::simulate;
use crate::support::client::Value;
use crate::support::cluster::Cluster;
use crate::support::poll::until;

use super::{EVENTUAL, WITHIN, drop_backlogs, random_text, run, run_each, settle, start};

/// Beside them, n4 and n5 are fallback replicas.
const REPLICAS: [usize; 3] = [1, 2, 3];

fn await_hints(cluster: &Cluster, count: &str) {
    until("the fallback replicas have so many hints", WITHIN, || {
        let hints = [4, 5].map(|node| cluster.client(node).info("peers", "hints_keys"));
        let hints = hints.map(|count| count.expect("INFO"));
        if hints == [count; 2] { Ok(()) } else { Err(format!("{hints:?}")) }
    });
}

#[test]
fn hint_outlives_the_first_replica_that_has_received_it() {
    simulate(|| {
        let cluster = &mut start(5, EVENTUAL, "");
        REPLICAS.into_iter().for_each(|node| cluster.kill(node));
        run(cluster, 4, "SET key kept");
        cluster.launch(1);
        settle();
        cluster.kill(1);
        // Their streams must not bring it either.
        [4, 5].into_iter().for_each(|node| drop_backlogs(cluster, node));
        [2, 3].into_iter().for_each(|node| cluster.launch(node));
        settle();
        assert_eq!(run(cluster, 2, "GET key"), Value::bulk("kept"));
    });
}

#[test]
fn second_increment_on_a_fallback_keeps_the_first() {
    simulate(|| {
        let cluster = &mut start(5, EVENTUAL, "");
        for count in ["1", "2", "3"] {
            // After two crashes, each has its first actor again.
            for node in [4, 5, 4, 5].into_iter().filter(|_| count == "3") {
                cluster.kill(node);
                cluster.restart(node);
                settle();
            }
            REPLICAS.into_iter().for_each(|node| cluster.kill(node));
            settle();
            run(cluster, 4, "INCR counter");
            // They are counted at intervals, so the first zero would prove nothing.
            await_hints(cluster, "1");
            REPLICAS.into_iter().for_each(|node| cluster.launch(node));
            cluster.await_all();
            await_hints(cluster, "0");
            assert_eq!(run(cluster, 1, "GET counter"), Value::bulk(count));
        }
    });
}

/// n1 dies while it repairs the other replicas. Only fallback replicas have the rest.
#[test]
fn successor_that_was_catching_up_awaits_its_hints() {
    simulate(|| {
        let cluster = &mut start(5, EVENTUAL, "--stream-backlog-size 1mb --exchange-rate 1mb");
        [2, 3].into_iter().for_each(|node| cluster.kill(node));
        let ballast = random_text(20_000);
        run_each(cluster, 1, 0..200, &format!("SET lock:# {ballast}"));
        [4, 5].into_iter().for_each(|node| cluster.throttle(node, 500_000));
        [2, 3].into_iter().for_each(|node| cluster.launch(node));
        [2, 3].into_iter().for_each(|node| drop(run(cluster, node, "EXISTS lock:0")));
        cluster.kill(1);
        for nth in 0..200 {
            assert_eq!(run(cluster, 2, &format!("SETNX lock:{nth} 2")), Value::Integer(0));
        }
    });
}

#[test]
fn pushes_on_a_fallback_land_at_the_ends_of_the_list() {
    simulate(|| {
        let cluster = &mut start(5, EVENTUAL, "");
        run(cluster, 1, "KV.QUORUM W 3 RPUSH list 4 5 6");
        run(cluster, 1, "KV.QUORUM W 3 LPUSH list 3");
        for [left, right] in [["2", "7"], ["1 0", "8 9"]] {
            REPLICAS.into_iter().for_each(|node| cluster.kill(node));
            settle();
            run(cluster, 4, &format!("LPUSH list {left}"));
            run(cluster, 4, &format!("RPUSH list {right}"));
            REPLICAS.into_iter().for_each(|node| cluster.launch(node));
            settle();
            await_hints(cluster, "0");
        }
        let expected = (0..10).map(|nth| Value::bulk(nth.to_string())).collect();
        assert_eq!(run(cluster, 1, "LRANGE list 0 -1"), Value::Array(expected));
    });
}

#[test]
fn value_set_on_a_fallback_replaces_a_counter() {
    simulate(|| {
        for has_backlog in [true, false] {
            let cluster = &mut start(5, EVENTUAL, "");
            for write in [
                "INCRBY hits 500",
                "HINCRBY hash f 500",
                "HINCRBY hash g 500",
                "ZINCRBY zset 500 m",
            ] {
                run(cluster, 1, &format!("KV.QUORUM W 3 {write}"));
            }
            cluster.partition(&REPLICAS, &[4, 5]);
            settle();
            for write in
                ["SET hits 7", "INCR hits", "HSET hash f 7", "HINCRBY hash g 7", "ZADD zset 7 m"]
            {
                run(cluster, 4, write);
            }
            [4, 5]
                .into_iter()
                .filter(|_| !has_backlog)
                .for_each(|node| drop_backlogs(cluster, node));
            cluster.heal();
            settle();
            await_hints(cluster, "0");
            let reads = ["GET hits", "HGET hash f", "HGET hash g", "ZSCORE zset m"];
            let found = reads.map(|read| run(cluster, 1, &format!("KV.QUORUM R 3 {read}")));
            assert_eq!(found, ["8", "7", "507", "7"].map(Value::bulk), "{has_backlog}");
        }
    });
}
