//! A script or transaction that does not fit on the disk is undone whole.

use crate::simulation::seeds::simulate;
use crate::support::client::{Client, Value};
use crate::support::cluster::Cluster;

use super::{Level, SETUPS, await_equal, random_text, run, settle};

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
            (1..=nodes).for_each(|node| cluster.set_disk_space(node, Some(3 << 20)));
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
