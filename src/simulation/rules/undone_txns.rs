//! A script or transaction that does not fit on the disk is undone whole.

use crate::simulation::seeds::simulate;
use crate::support::client::{Client, Value};
use crate::support::cluster::Cluster;

use super::{LEVELS, Level, SETUPS, await_equal, random_text, run, settle};

/// Its first writes are small and of each kind. Then it writes 8 MB.
const SCRIPT: &str = "redis.call('INCR', 'count') redis.call('HSET', 'hash', 'f', 'new') \
    redis.call('DEL', 'long') redis.call('RPUSH', 'queue', 'job') redis.call('PUBLISH', 'news', 'x') \
    if ARGV[2] == 'flush' then redis.call('FLUSHALL') end \
    for i = 1, 80 do redis.pcall('SET', 'new:' .. i, ARGV[1]) end return 'done'";

fn assert_unchanged(cluster: &Cluster, node: usize, long: &str, case: &str) {
    let found = ["GET count", "HGET hash f", "GET long", "DBSIZE"].map(|it| run(cluster, node, it));
    let expected = [Value::bulk("5"), Value::bulk("old"), Value::bulk(long), Value::Integer(3)];
    assert!(found == expected, "{case}");
}

/// The next message must be the one that is published now.
fn assert_no_message(cluster: &Cluster, subscriber: &mut Client, case: &str) {
    run(cluster, 1, "PUBLISH news last");
    assert_eq!(subscriber.receive().unwrap().last_string(), Some(&b"last"[..]), "{case}");
}

#[test]
fn script_that_overruns_the_disk_changes_nothing() {
    simulate(|| {
        for (nodes, level) in SETUPS {
            let limit = ["", "--maxmemory 64mb"][fastrand::usize(..2)];
            let args = format!("--segment-size 1mb --notify-keyspace-events KA {limit}");
            let (mut cluster, long) = (level.start(nodes, &args), random_text(100_000));
            for words in ["INCRBY count 5", "HSET hash f old", &format!("SET long {long}")] {
                run(&cluster, 1, words);
            }
            settle();
            let (mut subscriber, mut worker) = (cluster.client(nodes), cluster.client(1));
            subscriber.run("PSUBSCRIBE *").unwrap();
            worker.send(&["BLPOP", "queue", "0"]).unwrap();
            // The coordinator's own disk may have space.
            let spared =
                (nodes > 1 && fastrand::bool()).then(|| level.coordinator(&cluster, nodes));
            for node in (1..=nodes).filter(|&node| Some(node) != spared) {
                cluster.set_disk_space(node, Some(3 << 20));
            }
            settle();
            for (node, flush) in [(1, ""), (nodes, "flush")] {
                let case = &format!("{nodes} nodes, {level:?} {limit} {flush}");
                let eval = ["EVAL", SCRIPT, "0", &long, flush];
                let reply = cluster.client(node).call(&eval).unwrap();
                assert_eq!(reply.error_code(), Some("MISCONF"), "{case}: {reply:?}");
                assert!(reply.text().contains("the script was undone"), "{case}: {reply:?}");
                let mut client = cluster.client(node);
                client.run("MULTI").unwrap();
                client.call(&eval).unwrap();
                assert_eq!(client.run("EXEC").unwrap().error_code(), Some("EXECABORT"), "{case}");
                assert_unchanged(&cluster, node, &long, case);
                assert_no_message(&cluster, &mut subscriber, case);
            }
            run(&cluster, 1, "RPUSH queue later");
            assert_eq!(worker.receive().unwrap().last_string(), Some(&b"later"[..]));
            if level != Level::Linear {
                await_equal(&cluster);
            }
            (1..=nodes).for_each(|node| cluster.kill(node));
            (1..=nodes).for_each(|node| cluster.set_disk_space(node, None));
            (1..=nodes).for_each(|node| cluster.launch(node));
            cluster.await_all();
            assert_unchanged(&cluster, nodes, &long, "after a restart");
            let reply = cluster.client(1).call(&["EVAL", SCRIPT, "0", &long]).unwrap();
            assert_eq!(reply, Value::bulk("done"));
        }
    });
}

#[test]
fn script_that_fits_only_on_an_absent_replica_changes_nothing() {
    simulate(|| {
        for level in LEVELS {
            let mut cluster = level.start(3, "--segment-size 1mb");
            let coordinator = level.coordinator(&cluster, 3);
            let (small, absent) = (coordinator % 3 + 1, (coordinator + 1) % 3 + 1);
            cluster.set_disk_space(small, Some(3 << 20));
            cluster.kill(absent);
            settle();
            let eval = ["EVAL", SCRIPT, "0", &random_text(100_000)];
            let reply = cluster.client(small).call(&eval).unwrap();
            assert!(reply.text().contains("the script was undone"), "{level:?}: {reply:?}");
            assert_eq!(run(&cluster, small, "INCR count"), Value::Integer(1), "{level:?}");
        }
    });
}

#[test]
fn script_that_reaches_its_share_of_maxmemory_on_a_small_disk_changes_nothing() {
    simulate(|| {
        let cluster = Level::Eventual.start(1, "--maxmemory 16mb");
        cluster.set_disk_space(1, Some(100 << 20));
        settle();
        let reply = cluster.client(1).call(&["EVAL", SCRIPT, "0", &random_text(300_000)]).unwrap();
        assert!(reply.text().contains("too much: the script was undone"), "{reply:?}");
        assert_eq!(run(&cluster, 1, "DBSIZE"), Value::Integer(0));
    });
}

#[test]
fn script_or_multi_beyond_maxdisk_changes_nothing() {
    simulate(|| {
        for (nodes, level) in SETUPS {
            let (cluster, long) = (level.start(nodes, "--maxdisk 16mb"), random_text(100_000));
            let mut client = cluster.client(nodes);
            let reply = client.call(&["EVAL", SCRIPT, "0", &long]).unwrap();
            assert_eq!(reply.error_code(), Some("OOM"), "{nodes} nodes, {level:?}: {reply:?}");
            client.run("MULTI").unwrap();
            (0..80).for_each(|nth| drop(client.run(&format!("SET {nth} {long}")).unwrap()));
            assert!(client.run("EXEC").unwrap().error_code().is_some(), "{nodes} nodes, {level:?}");
            assert_eq!(run(&cluster, 1, "DBSIZE"), Value::Integer(0));
        }
    });
}
