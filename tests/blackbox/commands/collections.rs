//! Collections (CRDTs) in a real cluster:
//!
//! - Both sides of a network partition keep writing, and all acknowledged writes survive the merge.
//! - An add survives a concurrent remove (observed-remove semantics).
//! - A killed node has its collections after a restart.
//! - Quorum reads of a large collection do not transfer it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::divergence;
use crate::support::filler::noise;
use crate::support::poll::until;

const SOON: Duration = Duration::from_secs(60);

/// Number of writes of each kind on each side of the partition.
const WRITES_PER_SIDE: usize = 10;

/// Retries a write until the node's side has a coordinator for it. Returns the number of uncertain
/// attempts, each of which may also have been applied.
fn write(client: &mut Client, words: &str) -> usize {
    let mut uncertain = 0;
    until("the write is done", SOON, || match client.run(words).expect("the node is up") {
        Value::Simple(_) | Value::Integer(_) | Value::Bulk(_) => Ok(()),
        error if error.is_rejection() => Err(format!("{words}: {error:?}")),
        other => {
            uncertain += 1;
            Err(format!("{words}: {other:?}"))
        }
    });
    uncertain
}

/// A request forwarded for a long command does not time out, although the coordinator sends no
/// reply meanwhile.
#[test]
fn long_command_succeeds_through_any_node() {
    let options = Options::new(3, 3, 1, 2).together().args("--request-timeout-ms 300");
    let cluster = Cluster::with(options);
    let mut client = cluster.client(1);
    for from in (0..60_000).step_by(2_000) {
        let members = (from..from + 2_000).map(|nth| format!(" {nth} member-{nth}"));
        write(&mut client, &format!("ZADD z{}", members.collect::<String>()));
    }
    for node in 1..=3 {
        let reply = cluster.client(node).run("ZUNIONSTORE sum 2 z z").unwrap();
        assert_eq!(reply, Value::Integer(60_000), "asked through node {node}");
    }
}

/// Replicas report that they are busy with a long mutation, so they are not taken for unresponsive.
#[test]
fn long_write_does_not_time_out_while_replicas_apply_it() {
    let mut cluster = Cluster::with(Options::new(3, 3, 1, 3).together());
    let mut client = cluster.client(1);
    for from in (0..200_000).step_by(10_000) {
        let members = (from..from + 10_000).map(|nth| format!(" member-{nth}"));
        write(&mut client, &format!("SADD s{}", members.collect::<String>()));
    }
    cluster.set_args("--request-timeout-ms 150");
    cluster.rolling_restart();
    let mut client = Client::connect_within(cluster.address(1), SOON).expect("the node is up");
    for name in ["one", "two", "three"] {
        assert_eq!(write(&mut client, &format!("COPY s {name}")), 0, "{name} was uncertain");
        assert_eq!(read(&mut client, &format!("SCARD {name}")), Value::Integer(200_000));
    }
}

/// Retries a command until the reply is not an error.
fn read(client: &mut Client, words: &str) -> Value {
    until("the key is read", SOON, || match client.run(words).expect("the node is up") {
        error @ Value::Error(_) => Err(format!("{words}: {error:?}")),
        value => Ok(value),
    })
}

fn number(client: &mut Client, words: &str) -> f64 {
    match read(client, words) {
        Value::Integer(number) => number as f64,
        Value::Bulk(digits) => String::from_utf8_lossy(&digits).parse().expect("a number"),
        other => panic!("{words}: {other:?}"),
    }
}

fn items(client: &mut Client, words: &str) -> Vec<String> {
    let text = |value: &Value| String::from_utf8_lossy(value.last_string().unwrap()).into_owned();
    match read(client, words) {
        Value::Array(items) => items.iter().map(text).collect(),
        other => panic!("{words}: {other:?}"),
    }
}

/// Like `items`, but sorted.
fn members(client: &mut Client, words: &str) -> Vec<String> {
    let mut items = items(client, words);
    items.sort();
    items
}

/// Waits until all replicas of every vnode are reachable and have converged.
fn await_equal(cluster: &Cluster) {
    divergence::await_equal(cluster, 256, SOON);
}

const INITIAL_WRITES: [&str; 5] = [
    "HSET fields first 0 count 100",
    "SADD members first",
    "ZADD scores 1 first",
    "RPUSH items first",
    "SET number 10",
];

/// Returns a cluster in which every node has the initial data and node 1 is partitioned from the
/// other two.
fn partitioned_cluster() -> Cluster {
    let cluster = Cluster::with(Options::new(3, 3, 1, 1).cuttable());
    INITIAL_WRITES.iter().for_each(|words| assert_eq!(write(&mut cluster.client(1), words), 0));
    await_equal(&cluster);
    cluster.partition(&[1], &[2, 3]);
    cluster
}

#[test]
fn writes_of_both_sides_survive_a_partition() {
    let cluster = partitioned_cluster();
    let (mut counted, mut fielded, mut scored, mut pushed) = (0, 0, 0, 0);
    for side in [1, 2] {
        let mut client = cluster.client(side);
        for nth in 0..WRITES_PER_SIDE {
            write(&mut client, &format!("HSET fields f{side}:{nth} {nth}"));
            write(&mut client, &format!("SADD members m{side}:{nth}"));
            write(&mut client, &format!("ZADD scores {nth} m{side}:{nth}"));
            pushed += write(&mut client, &format!("LPUSH items e{side}:{nth}"));
            scored += write(&mut client, "ZINCRBY scores 2 first");
            fielded += write(&mut client, "HINCRBY fields count 1");
            counted += write(&mut client, "INCR number");
        }
    }
    cluster.heal();
    await_equal(&cluster);
    let both =
        || [1, 2].into_iter().flat_map(|side| (0..WRITES_PER_SIDE).map(move |nth| (side, nth)));
    let is_total = |total: f64, least: usize, uncertain: usize| {
        let most = (least + uncertain) as f64;
        assert!((least as f64..=most).contains(&total), "{total} is not {least}");
    };
    for node in 1..=3 {
        let mut client = cluster.client(node);
        assert_eq!(number(&mut client, "HLEN fields"), 22.0);
        for (side, nth) in both() {
            let value = read(&mut client, &format!("HGET fields f{side}:{nth}"));
            assert_eq!(value, Value::bulk(nth.to_string()));
            let score = number(&mut client, &format!("ZSCORE scores m{side}:{nth}"));
            assert_eq!(score, nth as f64);
        }
        let named = |prefix| both().map(move |(side, nth)| format!("{prefix}{side}:{nth}"));
        let mut all: Vec<String> = named("m").chain(["first".to_owned()]).collect();
        all.sort();
        assert_eq!(members(&mut client, "SMEMBERS members"), all);
        assert_eq!(members(&mut client, "ZRANGE scores 0 -1"), all);
        is_total(
            number(&mut client, "ZSCORE scores first"),
            1 + 2 * 2 * WRITES_PER_SIDE,
            2 * scored,
        );
        is_total(number(&mut client, "HGET fields count"), 100 + 2 * WRITES_PER_SIDE, fielded);
        is_total(number(&mut client, "GET number"), 10 + 2 * WRITES_PER_SIDE, counted);
        let list = items(&mut client, "LRANGE items 0 -1");
        is_total(list.len() as f64, 1 + 2 * WRITES_PER_SIDE, pushed);
        assert_eq!(list.last().map(String::as_str), Some("first"));
        for side in [1, 2] {
            // Each side's elements keep the order in which it pushed them.
            let mut own: Vec<&String> =
                list.iter().filter(|item| item.starts_with(&format!("e{side}:"))).collect();
            own.dedup();
            let expected: Vec<String> =
                (0..WRITES_PER_SIDE).rev().map(|nth| format!("e{side}:{nth}")).collect();
            assert!(own.into_iter().eq(&expected), "n{node}: {list:?}");
        }
    }
}

#[test]
fn concurrent_add_wins_over_remove() {
    let cluster = partitioned_cluster();
    for key in ["fields", "members", "scores", "items"] {
        write(&mut cluster.client(1), &format!("DEL {key}"));
        assert_eq!(number(&mut cluster.client(1), &format!("EXISTS {key}")), 0.0);
    }
    let adds = [
        "HSET fields new 1",
        "HSET fields first again",
        "SADD members new first",
        "ZADD scores 5 new",
        "LPUSH items new",
    ];
    adds.iter().for_each(|words| assert_eq!(write(&mut cluster.client(2), words), 0));
    cluster.heal();
    await_equal(&cluster);
    for node in 1..=3 {
        let mut client = cluster.client(node);
        // Untouched elements are deleted; concurrently written ones survive.
        assert_eq!(members(&mut client, "HGETALL fields"), ["1", "again", "first", "new"]);
        // SADD of an existing member changes nothing on one node, but still counts as a write.
        assert_eq!(members(&mut client, "SMEMBERS members"), ["first", "new"]);
        assert_eq!(items(&mut client, "ZRANGE scores 0 -1 WITHSCORES"), ["new", "5"]);
        assert_eq!(items(&mut client, "LRANGE items 0 -1"), ["new"]);
    }
}

/// Returns the contents of every collection, read through `client`.
fn read_all_collections(client: &mut Client) -> Vec<Vec<String>> {
    let mut all: Vec<_> =
        ["HGETALL fields", "SMEMBERS members"].iter().map(|words| members(client, words)).collect();
    for words in ["ZRANGE scores 0 -1 WITHSCORES", "LRANGE items 0 -1"] {
        all.push(items(client, words));
    }
    all
}

#[test]
fn collections_survive_a_kill() {
    let mut cluster = Cluster::start(1, 1, 1, 1);
    let mut client = cluster.client(1);
    INITIAL_WRITES.iter().for_each(|words| assert_eq!(write(&mut client, words), 0));
    for nth in 0..300 {
        write(&mut client, &format!("HSET fields f{nth} {nth} g{nth} x"));
        write(&mut client, &format!("SADD members m{nth}"));
        write(&mut client, &format!("ZADD scores {nth} m{nth}"));
        write(&mut client, &format!("RPUSH items e{nth}"));
        write(&mut client, "HINCRBY fields count 2");
        write(&mut client, "ZINCRBY scores 0.5 first");
    }
    for words in ["HDEL fields f7", "SREM members m7", "ZREM scores m7", "LPOP items"] {
        write(&mut client, words);
    }
    let before = read_all_collections(&mut client);
    for _ in 0..2 {
        cluster.kill(1);
        cluster.restart(1);
        let mut client = cluster.client(1);
        assert!(read_all_collections(&mut client) == before, "a kill changed what was there");
        assert_eq!(number(&mut client, "HGET fields count"), 700.0);
        assert_eq!(number(&mut client, "ZSCORE scores first"), 151.0);
        assert_eq!(number(&mut client, "LLEN items"), 300.0);
    }
}

#[test]
fn killed_replica_catches_up_on_collections() {
    let mut cluster = Cluster::start(3, 3, 1, 1);
    INITIAL_WRITES.iter().for_each(|words| assert_eq!(write(&mut cluster.client(1), words), 0));
    await_equal(&cluster);
    cluster.kill(2);
    for words in
        ["HSET fields late 1", "SADD members late", "ZADD scores 9 late", "LPUSH items late"]
    {
        write(&mut cluster.client(1), words);
    }
    write(&mut cluster.client(3), "SREM members first");
    cluster.restart(2);
    await_equal(&cluster);
    let expected = read_all_collections(&mut cluster.client(1));
    assert_eq!(expected[1], ["late"]);
    assert_eq!(expected[3], ["late", "first"]);
    for node in [2, 3] {
        assert_eq!(read_all_collections(&mut cluster.client(node)), expected, "n{node}");
    }
}

/// Clusters for running with all keys in one slot and in several, each with the text that replaces
/// `{k}` in key names.
fn single_and_cross_slot_clusters(
    r: usize,
    w: usize,
) -> impl Iterator<Item = (Cluster, &'static str)> {
    let options = [(Options::new(3, 3, r, w), "{k}"), (Options::new(3, 3, r, w).together(), "")];
    options.into_iter().map(|(options, tag)| (Cluster::with(options), tag))
}

/// Commands on a large collection finish in time on all replicas, while another client's writes
/// continue.
#[test]
fn large_collection_is_copied_while_other_clients_write() {
    single_and_cross_slot_clusters(1, 2)
        .for_each(|(cluster, tag)| copy_large_collections(&cluster, tag));
}

fn copy_large_collections(cluster: &Cluster, tag: &str) {
    const ELEMENTS: usize = 60_000;
    let mut client = cluster.client(1);
    for first in (0..ELEMENTS).step_by(2_000) {
        let all = |sort: fn(usize) -> String| (first..first + 2_000).map(sort).collect::<String>();
        write(&mut client, &format!("SADD {tag}set{}", all(|nth| format!(" member:{nth}"))));
        write(&mut client, &format!("HSET {tag}hash{}", all(|nth| format!(" field:{nth} {nth}"))));
        write(&mut client, &format!("ZADD {tag}zset{}", all(|nth| format!(" {nth} member:{nth}"))));
        write(&mut client, &format!("RPUSH {tag}list{}", all(|nth| format!(" item:{nth}"))));
    }
    let done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            let mut other = cluster.client(2);
            let mut nth = 0;
            while !done.load(Ordering::Relaxed) {
                nth += 1;
                let reply = other.run(&format!("SET other:{} {nth}", nth % 50));
                assert_eq!(reply.expect("the node is up"), Value::Simple("OK".to_owned()));
            }
        });
        let stored = Value::Integer(ELEMENTS as i64);
        for (words, expected) in [
            ("COPY {k}set {k}copy", Value::Integer(1)),
            ("RENAME {k}copy {k}set2", Value::Simple("OK".to_owned())),
            ("SUNIONSTORE {k}union {k}set {k}set2", stored.clone()),
            ("SINTERSTORE {k}union {k}set {k}set2", stored.clone()),
            ("ZRANGESTORE {k}range {k}zset 0 -1", stored),
            ("COPY {k}hash {k}hash2", Value::Integer(1)),
            ("COPY {k}list {k}list2", Value::Integer(1)),
            ("LTRIM {k}list2 -3 -1", Value::Simple("OK".to_owned())),
        ] {
            let reply = client.run(&words.replace("{k}", tag)).expect("the node is up");
            if reply != expected {
                done.store(true, Ordering::Relaxed);
            }
            assert_eq!(reply, expected, "{words}");
        }
        done.store(true, Ordering::Relaxed);
    });
    await_equal(cluster);
    for node in 1..=3 {
        let mut client = cluster.client(node);
        for words in ["SCARD {k}set2", "ZCARD {k}range", "HLEN {k}hash2", "SCARD {k}union"] {
            let size = number(&mut client, &words.replace("{k}", tag));
            assert_eq!(size, ELEMENTS as f64, "n{node}: {words}");
        }
        let last: Vec<String> = (ELEMENTS - 3..ELEMENTS).map(|nth| format!("item:{nth}")).collect();
        assert_eq!(items(&mut client, &format!("LRANGE {tag}list2 0 -1")), last, "n{node}");
    }
}

/// Requests for the keys of a long command wait for it, and a client's requests run in the order
/// sent.
#[test]
fn commands_pipelined_after_a_long_one_see_its_result() {
    const ELEMENTS: usize = 20_000;
    let all = [1, 2].into_iter().flat_map(|r| single_and_cross_slot_clusters(r, 2));
    for (cluster, tag) in all {
        for node in 1..=3 {
            let mut client = cluster.client(node);
            for first in (0..ELEMENTS).step_by(2_000) {
                let all = (first..first + 2_000).map(|nth| format!(" member:{nth}"));
                write(&mut client, &format!("SADD {tag}set{}", all.collect::<String>()));
            }
            let all = ELEMENTS as i64;
            let steps = [
                ("COPY {k}set {k}copy", 1),
                ("SADD {k}copy more", 1),
                ("SCARD {k}copy", all + 1),
                ("RENAMENX {k}copy {k}other", 1),
                ("EXISTS {k}copy", 0),
                ("SREM {k}other more", 1),
                ("SDIFFSTORE {k}few {k}other {k}set", 0),
                ("SUNIONSTORE {k}set {k}other {k}few", all),
                ("SADD {k}set more", 1),
                ("SINTERSTORE {k}few {k}set {k}other", all),
                ("SCARD {k}few", all),
                ("DEL {k}other", 1),
                ("DEL {k}few", 1),
                ("SCARD {k}set", all + 1),
                ("DEL {k}set", 1),
            ];
            let commands = steps.map(|(words, _)| words.replace("{k}", tag));
            let commands = commands.iter().map(|words| words.split(' ').collect::<Vec<_>>());
            let replies = client.pipeline(commands).expect("the node is up");
            for ((words, expected), reply) in steps.iter().zip(replies) {
                assert_eq!(reply, Value::Integer(*expected), "n{node}, {tag:?}: {words}");
            }
        }
        await_equal(&cluster);
    }
}

/// A collection has exactly one name, the same on every node, whichever node dies during RENAME.
#[test]
fn large_rename_is_atomic_when_any_node_dies() {
    single_and_cross_slot_clusters(1, 2)
        .for_each(|(cluster, tag)| rename_while_one_dies(cluster, tag));
    rename_while_one_dies(Cluster::start(1, 1, 1, 1), "");
}

fn rename_while_one_dies(mut cluster: Cluster, tag: &str) {
    const ELEMENTS: usize = 40_000;
    let nodes = cluster.member_addresses().len();
    for first in (0..ELEMENTS).step_by(2_000) {
        let all = (first..first + 2_000).map(|nth| format!(" a:member:with:a:long:name:{nth}"));
        write(&mut cluster.client(1), &format!("SADD {tag}a{}", all.collect::<String>()));
    }
    let (mut name, mut other) = (&*format!("{tag}a"), &*format!("{tag}b"));
    for (victim, after) in (1..=nodes).cycle().zip([0, 100, 200]) {
        let mut client = cluster.client(victim % nodes + 1);
        let words = format!("RENAME {name} {other}");
        let renaming = thread::spawn(move || client.run(&words));
        thread::sleep(Duration::from_millis(after));
        cluster.kill(victim);
        let reply = renaming.join().expect("no panic");
        cluster.restart(victim);
        if nodes > 1 {
            await_equal(&cluster);
        }
        let sizes = |node: usize| {
            [name, other].map(|name| number(&mut cluster.client(node), &format!("SCARD {name}")))
        };
        let (all, found) = (ELEMENTS as f64, sizes(1));
        assert!(found == [all, 0.0] || found == [0.0, all], "n{victim} died: {found:?}");
        assert!((2..=nodes).all(|node| sizes(node) == found), "n{victim} died");
        if matches!(reply, Ok(Value::Simple(_))) {
            assert_eq!(found, [0.0, all], "n{victim} died, and it was acknowledged");
        }
        if found[1] > 0.0 {
            (name, other) = (other, name);
        }
    }
}

/// Waits until DBSIZE at `node` is `count`, without accessing any key.
fn await_keys(cluster: &Cluster, node: usize, count: i64) {
    until("expired fields are collected", SOON, || {
        match read(&mut cluster.client(node), "DBSIZE") {
            Value::Integer(now) if now == count => Ok(()),
            now => Err(format!("{now:?} keys of {count}")),
        }
    });
}

#[test]
fn expired_fields_are_removed_after_coordinator_failover() {
    let mut cluster = Cluster::start(3, 3, 1, 1);
    let mut client = cluster.client(1);
    for nth in 0..60 {
        write(&mut client, &format!("HSET h{nth} f v"));
        read(&mut client, &format!("HPEXPIRE h{nth} 1500 FIELDS 1 f"));
    }
    let fields = |of: &str| (0..1_000).map(|nth| format!(" {of}{nth}")).collect::<String>();
    let pairs = |of: &str| (0..1_000).map(|nth| format!(" {of}{nth} v")).collect::<String>();
    write(&mut client, &format!("HSET large{}{}", pairs("a"), pairs("b")));
    write(&mut client, "HSET kept a 1 b 2 c 3");
    read(&mut client, &format!("HPEXPIRE large 1500 FIELDS 1000{}", fields("a")));
    read(&mut client, "HPEXPIRE kept 1500 FIELDS 3 a b c");
    read(&mut client, "HPERSIST kept FIELDS 1 a");
    read(&mut client, "HPEXPIRE kept 100000000 FIELDS 1 b");
    cluster.kill(2);
    for node in [1, 3] {
        await_keys(&cluster, node, 2);
    }
    cluster.restart(2);
    await_equal(&cluster);
    for node in 1..=3 {
        let mut client = cluster.client(node);
        await_keys(&cluster, node, 2);
        assert_eq!(members(&mut client, "HGETALL kept"), ["1", "2", "a", "b"], "n{node}");
        assert_eq!(number(&mut client, "HLEN large"), 1_000.0, "n{node}");
    }
}

#[test]
fn expired_fields_are_removed_from_cold_hashes_and_after_restart() {
    const HASHES: usize = 200;
    let options = Options::new(1, 1, 1, 1).args("--maxmemory 2mb");
    let mut cluster = Cluster::with(options);
    for restarts in [false, true] {
        let mut client = cluster.client(1);
        for nth in 0..HASHES {
            let (key, value) = (format!("h{nth}").into_bytes(), noise(nth as u64, 30_000));
            let written = client.call(&[&b"HSET"[..], &key, b"f", &value]).expect("an answer");
            assert_eq!(written, Value::Integer(1));
            read(&mut client, &format!("HPEXPIRE h{nth} 3000 FIELDS 1 f"));
        }
        let cold = client.info("memory", "cold_keys").expect("an answer");
        assert_ne!(cold, "0", "some are on disk");
        if restarts {
            cluster.kill(1);
            cluster.restart(1);
        }
        await_keys(&cluster, 1, 0);
    }
}

/// Total bytes that the nodes have sent to each other.
fn peer_bytes_sent(cluster: &Cluster) -> u64 {
    let of = |(node, peer): (usize, usize)| {
        let line = cluster.client(node).info("peers", &format!("peer_n{peer}")).expect("INFO");
        let bytes = line.split(',').find_map(|pair| pair.strip_prefix("bytes_out="));
        bytes.and_then(|digits| digits.parse::<u64>().ok()).expect("a number of bytes")
    };
    [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)].into_iter().map(of).sum()
}

#[test]
fn quorum_read_does_not_transfer_a_large_collection() {
    const FIELDS: usize = 20_000;
    const WRITERS: usize = 24;
    const CHANGES: usize = 50;
    let cluster = Cluster::with(Options::new(3, 3, 2, 2).args("--threads 4"));
    let mut client = cluster.client(1);
    for first in (0..FIELDS).step_by(1_000) {
        let field = |nth| format!(" field:{nth} the-value-of-field-{nth}");
        let fields: String = (first..first + 1_000).map(field).collect();
        write(&mut client, &format!("HSET large{fields}"));
    }
    await_equal(&cluster);
    let round = || {
        let before = peer_bytes_sent(&cluster);
        // All nodes write and read the hash at once, so two replicas are rarely equal.
        thread::scope(|scope| {
            for writer in 0..WRITERS {
                let mut client = cluster.client(writer % 3 + 1);
                scope.spawn(move || {
                    for nth in 0..CHANGES {
                        write(&mut client, &format!("HSET large own:{writer} {nth}"));
                        let own = read(&mut client, &format!("HGET large own:{writer}"));
                        assert_eq!(own, Value::bulk(nth.to_string()), "a stale read");
                    }
                });
            }
        });
        let sent = (peer_bytes_sent(&cluster) - before) as usize;
        println!("{} bytes for each of the writes and reads", sent / (2 * WRITERS * CHANGES));
        sent
    };
    // The whole hash is about 1 MB. A replica that lags for long is sent all of it, once per
    // waiting request. On a busy machine this may happen in one of the rounds.
    let rounds: Vec<usize> = (0..3).map(|_| round()).collect();
    assert!(rounds.iter().any(|&sent| sent < 2 * WRITERS * CHANGES * 10_000), "{rounds:?} bytes");
    await_equal(&cluster);
    assert_eq!(number(&mut client, "HLEN large"), (FIELDS + WRITERS) as f64);
}

#[test]
fn long_list_is_compressed_and_keeps_its_order_from_both_ends() {
    const JOBS: usize = 60_000;
    let mut cluster = Cluster::start(1, 1, 1, 1);
    let mut client = cluster.client(1);
    let job = |nth: usize| format!("{nth:06}:{}", "p".repeat(100));
    let push = |hundred: usize| {
        let jobs = (100 * hundred..100 * (hundred + 1)).map(job);
        ["LPUSH", "jobs"].map(str::to_owned).into_iter().chain(jobs).collect::<Vec<_>>()
    };
    client.pipeline((0..JOBS / 100).map(push)).expect("answers");
    until("the list is compressed", SOON, || {
        match client.info("memory", "used_memory").unwrap().parse::<usize>().unwrap() {
            bytes if bytes < JOBS * 40 => Ok(()),
            bytes => Err(format!("{bytes} bytes")),
        }
    });
    // No job takes less than its number's last digit and a match.
    assert!(number(&mut client, "MEMORY USAGE jobs") > 4.0 * JOBS as f64);
    assert_eq!(number(&mut client, &format!("LPOS jobs {} RANK -1", job(9_999))), 50_000.0);
    assert_eq!(number(&mut client, &format!("LREM jobs 1 {}", job(30_000))), 1.0);
    assert_eq!(items(&mut client, "RPOP jobs 20000"), (0..20_000).map(job).collect::<Vec<_>>());
    let left: Vec<_> = (20_000..JOBS).rev().filter(|&nth| nth != 30_000).map(job).collect();
    assert!(items(&mut client, "LRANGE jobs 0 -1") == left);
    cluster.kill(1);
    cluster.restart(1);
    assert!(items(&mut cluster.client(1), "LRANGE jobs 0 -1") == left);
}

#[test]
fn expired_fields_are_counted_unless_their_key_has_expired() {
    for args in ["", "--level linear"] {
        let cluster = Cluster::with(Options::new(1, 1, 1, 1).together().args(args));
        let mut client = cluster.client(1);
        for (key, expiry) in [
            ("whole", "PEXPIRE whole 1"),
            ("part", "HPEXPIRE part 1 FIELDS 2 a b"),
            ("all", "HPEXPIRE all 1 FIELDS 3 a b c"),
        ] {
            assert_eq!(client.run(&format!("HSET {key} a 1 b 2 c 3")).unwrap(), Value::Integer(3));
            assert_eq!(client.run(expiry).unwrap().error_code(), None);
        }
        until("five fields are counted", SOON, || {
            let counts =
                ["expired_keys", "expired_subkeys"].map(|it| client.info("stats", it).unwrap());
            if counts == ["2", "5"] { Ok(()) } else { Err(format!("{counts:?}")) }
        });
    }
}
