//! Large values change, travel and go to disk in parts.

use std::fs;
use std::time::Duration;

use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::divergence::await_equal;
use crate::support::filler::noise;
use crate::support::poll::until;

const WITHIN: Duration = Duration::from_secs(90);
const VNODES: i64 = 16;

/// Fields of the large hash, and elements of the large list, of 1,000 bytes each.
const LEN: usize = 12_000;

fn three_nodes(more: &str) -> Cluster {
    Cluster::with(Options::new(3, 3, 1, 2).args(&format!("--vnodes {VNODES} {more}")))
}

fn stat(cluster: &Cluster, node: usize, field: &str) -> u64 {
    cluster.client(node).info("all", field).expect("INFO").parse().expect("a number")
}

/// A connection that reads the node's own copy.
fn local_reader(cluster: &Cluster, node: usize) -> Client {
    let mut client = cluster.client(node);
    assert_eq!(client.run("READONLY").expect("an answer"), Value::ok());
    client
}

fn words(text: &str) -> Vec<Vec<u8>> {
    text.split(' ').map(Vec::from).collect()
}

fn element(nth: usize) -> Vec<u8> {
    noise(nth as u64 + 1, 1_000)
}

/// Runs a command until it is not rejected, because its coordinator may have just changed.
fn run_accepted(client: &mut Client, command: &[Vec<u8>]) -> Value {
    until("the command is accepted", WITHIN, || match client.call(command).expect("an answer") {
        reply if reply.is_rejection() => Err(format!("{reply:?}")),
        reply => Ok(reply),
    })
}

fn fill(client: &mut Client, range: std::ops::Range<usize>) {
    for from in range.step_by(100) {
        let (mut hset, mut rpush) = (words("HSET hash"), words("RPUSH list"));
        hset.extend((from..from + 100).flat_map(|nth| [nth.to_string().into(), element(nth)]));
        rpush.extend((from..from + 100).map(element));
        assert_eq!(run_accepted(client, &hset), Value::Integer(100));
        assert!(matches!(run_accepted(client, &rpush), Value::Integer(_)));
    }
}

/// Checks one node's copies, which have the elements from `first` to `end`.
fn check(cluster: &Cluster, node: usize, first: usize, end: usize) {
    let mut client = local_reader(cluster, node);
    let mut read = |command: String| run_accepted(&mut client, &words(&command));
    assert_eq!(read("HLEN hash".to_owned()), Value::Integer(end as i64));
    assert_eq!(read("LLEN list".to_owned()), Value::Integer((end - first) as i64));
    for nth in (first..end).step_by(97) {
        assert_eq!(read(format!("HGET hash {nth}")), Value::bulk(element(nth)));
        assert_eq!(read(format!("LINDEX list {}", nth - first)), Value::bulk(element(nth)));
    }
    assert!(stat(cluster, node, "paged_bytes") > 10 << 20);
}

#[test]
fn collections_larger_than_memory_are_repaired_compacted_and_recovered() {
    let mut cluster = three_nodes("--maxmemory 8mb --stream-backlog-size 1mb");
    fill(&mut cluster.client(1), 0..LEN);
    await_equal(&cluster, VNODES, WITHIN);
    // One replica misses too much for its backlog, and another loses its disk.
    cluster.kill(3);
    fill(&mut cluster.client(1), LEN..LEN + 2_000);
    cluster.restart(3);
    await_equal(&cluster, VNODES, WITHIN);
    cluster.kill(2);
    fs::remove_dir_all(cluster.data_dir(2)).expect("its directory");
    cluster.launch(2);
    let mut client = cluster.client(1);
    fill(&mut client, LEN + 2_000..LEN + 3_000);
    assert_eq!(run_accepted(&mut client, &words("LTRIM list 1500 -1")), Value::ok());
    cluster.await_all();
    await_equal(&cluster, VNODES, WITHIN);
    cluster.await_settled();
    for node in 1..=3 {
        check(&cluster, node, 1_500, LEN + 3_000);
        let mut client = cluster.client(node);
        assert_eq!(client.run("BGREWRITEAOF").expect("an answer").error_code(), None);
        until("the log is compacted", WITHIN, || {
            let running = client.info("persistence", "aof_rewrite_in_progress").expect("INFO");
            if running == "0" { Ok(()) } else { Err(running) }
        });
    }
    (1..=3).for_each(|node| cluster.kill_unnoticed(node));
    (1..=3).for_each(|node| cluster.launch(node));
    cluster.await_all();
    (1..=3).for_each(|node| check(&cluster, node, 1_500, LEN + 3_000));
    assert!(stat(&cluster, 2, "used_memory") <= 8 << 20);
}

/// Sets the bits in `range` of a bitmap, over several connections and nodes at once.
fn set_bits(cluster: &Cluster, nodes: &[usize], range: std::ops::Range<usize>) {
    std::thread::scope(|scope| {
        for nth in 0..4 {
            let (mut client, range) = (cluster.client(nodes[nth % nodes.len()]), range.clone());
            scope.spawn(move || {
                for bit in range.skip(nth).step_by(4) {
                    let reply = run_accepted(&mut client, &words(&format!("SETBIT bits {bit} 1")));
                    assert_eq!(reply, Value::Integer(0));
                }
            });
        }
    });
}

#[test]
fn small_changes_of_a_long_string_are_logged_small_and_reach_a_replica_without_it() {
    let mut cluster = three_nodes("");
    let mut set = words("SET bits");
    set.push([vec![0; 1_000], noise(1, 1 << 20)].concat());
    assert_eq!(run_accepted(&mut cluster.client(1), &set), Value::ok());
    set_bits(&cluster, &[1, 2, 3], 0..1_000);
    let script = ["EVAL", "return redis.call('APPEND', KEYS[1], 'x')", "1", "bits"];
    assert_eq!(cluster.client(2).call(&script).expect("an answer"), Value::Integer(1_049_577));
    await_equal(&cluster, VNODES, WITHIN);
    for node in 1..=3 {
        assert!(stat(&cluster, node, "aof_current_size") < 50 << 20, "not 1,000 copies");
    }
    cluster.kill(3);
    fs::remove_dir_all(cluster.data_dir(3)).expect("its directory");
    cluster.launch(3);
    set_bits(&cluster, &[1, 2], 1_000..4_000);
    cluster.await_all();
    await_equal(&cluster, VNODES, WITHIN);
    for node in 1..=3 {
        let count = run_accepted(&mut local_reader(&cluster, node), &words("BITCOUNT bits 0 999"));
        assert_eq!(count, Value::Integer(4_000));
    }
}

#[test]
fn patches_and_trims_from_both_sides_of_a_partition_converge() {
    let args = format!("--vnodes {VNODES} --exchange-interval 0");
    let cluster = Cluster::with(Options::new(2, 2, 1, 1).cuttable().args(&args));
    let mut push = words("RPUSH list");
    push.extend((0..1_000).map(|nth| nth.to_string().into_bytes()));
    let mut clients = [cluster.client(1), cluster.client(2)];
    run_accepted(&mut clients[0], &push);
    run_accepted(&mut clients[0], &words("SETRANGE text 9000 base"));
    await_equal(&cluster, VNODES, WITHIN);
    cluster.partition(&[1], &[2]);
    for (client, (word, trim)) in clients.iter_mut().zip([("one", 100), ("two", 300)]) {
        until("each side writes", WITHIN, || {
            let reply = client.run(&format!("SETRANGE text 0 {word}")).expect("an answer");
            if reply == Value::Integer(9_004) { Ok(()) } else { Err(format!("{reply:?}")) }
        });
        let reply = run_accepted(client, &words(&format!("LTRIM list {trim} -1")));
        assert_eq!(reply, Value::ok());
    }
    cluster.heal();
    await_equal(&cluster, VNODES, WITHIN);
    for node in 1..=2 {
        let mut client = local_reader(&cluster, node);
        assert_eq!(run_accepted(&mut client, &words("GETRANGE text 0 2")), Value::bulk("two"));
        assert_eq!(run_accepted(&mut client, &words("LINDEX list 0")), Value::bulk("300"));
    }
}
