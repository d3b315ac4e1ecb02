//! MGET, MSET, DEL and related commands are atomic if one node coordinates all keys: against other
//! threads, at the limits, and with cold values.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use fastrand::Rng;

use crate::harness::StopOnDrop;
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

const WITHIN: Duration = Duration::from_secs(60);

/// A reader goes on until the keys have changed so often.
const CHANGES_MIN: usize = 40;

fn start(nodes: usize, r: usize, args: &str) -> Cluster {
    let args = format!("--threads 4 --exchange-interval 1 --request-timeout-ms 30000 {args}");
    Cluster::with(Options::new(nodes, nodes, r, nodes.min(2)).together().args(&args))
}

fn keys(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|nth| format!("{prefix}{nth}")).collect()
}

fn on_keys(name: &str, keys: &[String]) -> Vec<String> {
    [&[name.to_owned()], keys].concat()
}

fn mset(keys: &[String], value: &str) -> Vec<String> {
    on_keys("MSET", &Vec::from_iter(keys.iter().flat_map(|key| [key.clone(), value.to_owned()])))
}

fn call(client: &mut Client, command: &[String]) -> Value {
    client.call(command).expect("an answer")
}

fn incompressible(size: usize) -> String {
    let mut rng = Rng::with_seed(1);
    (0..size).map(|_| rng.alphanumeric()).collect()
}

/// Sends a pipeline, of which each command must find all `count` keys alike.
fn run_whole(client: &mut Client, commands: &[Vec<String>], count: usize) -> Vec<Value> {
    let replies = client.pipeline(commands.to_vec()).expect("answers");
    for (command, reply) in commands.iter().zip(&replies) {
        let is_whole = match reply {
            Value::Array(values) => *values == vec![values[0].clone(); count],
            Value::Integer(found) => [0, count as i64].contains(found),
            _ => *reply == Value::ok(),
        };
        assert!(is_whole, "{}: {reply:?}", command[0]);
    }
    replies
}

/// Writes the keys at the first and the last node, and reads them at all.
fn assert_isolated(cluster: &Cluster, nodes: usize, keys: &[String]) {
    let is_over = &AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopOnDrop(is_over);
        for (node, delete) in [(1, "DEL"), (nodes, "UNLINK")] {
            let mut client = cluster.client(node);
            let writes = [mset(keys, "1"), on_keys(delete, keys), mset(keys, delete)];
            scope.spawn(move || {
                while !is_over.load(Ordering::SeqCst) {
                    run_whole(&mut client, &writes, keys.len());
                }
            });
        }
        let reads = ["MGET", "EXISTS", "TOUCH"].map(|name| on_keys(name, keys));
        for node in 1..=nodes {
            let (mut client, began) = (cluster.client(node), Instant::now());
            if node == 3 {
                assert_eq!(client.run("READONLY").expect("an answer"), Value::ok());
            }
            let (mut changes, mut last) = (0, Vec::new());
            while changes < CHANGES_MIN {
                assert!(began.elapsed() < WITHIN, "n{node} saw {changes} changes");
                let replies = run_whole(&mut client, &reads, keys.len());
                changes += usize::from(replies != last);
                last = replies;
            }
        }
    });
}

#[test]
fn reader_sees_no_part_of_a_write_at_any_node() {
    for (nodes, r) in [(1, 1), (3, 1), (3, 2)] {
        assert_isolated(&start(nodes, r, ""), nodes, &keys("key:", 40));
    }
}

#[test]
fn replica_shows_no_part_of_a_flush() {
    let (cluster, keys, is_over) = (start(3, 1, ""), keys("key:", 40), &AtomicBool::new(false));
    let (mut writer, mut reader) = (cluster.client(1), cluster.client(3));
    assert_eq!(reader.run("READONLY").expect("an answer"), Value::ok());
    thread::scope(|scope| {
        let _stop = StopOnDrop(is_over);
        scope.spawn(|| {
            for flush in ["FLUSHALL", "FLUSHDB"].into_iter().cycle() {
                run_whole(&mut writer, &[mset(&keys, flush)], keys.len());
                run_whole(&mut writer, &[on_keys(flush, &[])], keys.len());
                if is_over.load(Ordering::SeqCst) {
                    return;
                }
            }
        });
        let (reads, began) = (vec![on_keys("EXISTS", &keys); 8], Instant::now());
        let (mut changes, mut last) = (0, Vec::new());
        while changes < 10 * CHANGES_MIN {
            assert!(began.elapsed() < WITHIN, "n3 saw {changes} changes");
            let replies = run_whole(&mut reader, &reads, keys.len());
            changes += usize::from(replies != last);
            last = replies;
        }
    });
}

#[test]
fn keys_of_several_keyspaces_are_one_write() {
    for (nodes, contract) in [(1, "N 2"), (3, "LEVEL quorum")] {
        let cluster = start(nodes, 1, "");
        let created = cluster.client(1).run(&format!("KV.KEYSPACE CREATE other: {contract}"));
        assert_eq!(created.expect("an answer"), Value::ok());
        cluster.await_settled();
        assert_isolated(&cluster, nodes, &[keys("key:", 20), keys("other:", 20)].concat());
    }
}

#[test]
fn script_that_locks_in_any_order_causes_no_deadlock() {
    let (cluster, is_over) = (start(1, 1, ""), AtomicBool::new(false));
    let script = "for nth = 0, 39 do redis.call('SET', 'key:' .. nth, 'script') end return 1";
    let mut client = cluster.client(1);
    thread::scope(|scope| {
        let _stop = StopOnDrop(&is_over);
        scope.spawn(|| {
            while !is_over.load(Ordering::SeqCst) {
                assert_eq!(client.call(&["EVAL", script, "0"]).unwrap(), Value::Integer(1));
            }
        });
        assert_isolated(&cluster, 1, &keys("key:", 40));
    });
}

#[test]
fn mset_at_the_memory_or_disk_limit_writes_nothing() {
    for (limits, size) in [("--maxmemory 250kb", 20), ("--maxdisk 36mb --segment-size 1mb", 2_000)]
    {
        let cluster = start(1, 1, limits);
        let (client, value) = (&mut cluster.client(1), incompressible(size));
        let mut writes = (0..2_000).map(|nth| {
            let keys = keys(&format!("{nth:040}:"), 500);
            (call(client, &mset(&keys, &value)), keys)
        });
        let (reply, keys) = writes.find(|(reply, _)| *reply != Value::ok()).expect("a limit");
        assert_eq!(reply.error_code(), Some("OOM"), "{limits}: {reply:?}");
        assert_eq!(call(client, &on_keys("EXISTS", &keys)), Value::Integer(0), "{limits}");
    }
}

#[test]
fn values_that_exceed_the_memory_together_are_read_and_deleted() {
    for r in [1, 2] {
        let cluster = start(3, r, "--maxmemory 8mb");
        // A test build takes seconds of CPU time for the MSET.
        let client = &mut Client::connect_within(cluster.address(2), WITHIN).expect("a connection");
        let value = incompressible(100_000);
        let (strings, hashes) = (keys("string:", 200), keys("hash:", 300));
        for key in &hashes {
            assert_eq!(client.call(&["HSET", key, "f", &value]).unwrap(), Value::Integer(1));
        }
        assert_eq!(call(client, &mset(&strings, &value)), Value::ok());
        let expected = Value::Array(vec![Value::bulk(&value); strings.len()]);
        until("most values are cold", WITHIN, || {
            let cold = cluster.client(1).info("memory", "cold_keys").expect("a field");
            if cold.parse::<usize>().expect("a number") > 400 { Ok(()) } else { Err(cold) }
        });
        assert_eq!(call(client, &on_keys("DEL", &hashes[..10])), Value::Integer(10));
        assert_eq!(call(client, &on_keys("DEL", &hashes)), Value::Integer(290));
        assert!(call(client, &on_keys("MGET", &strings)) == expected);
    }
}

#[test]
fn request_with_very_many_keys_is_forwarded() {
    let (cluster, keys) = (start(3, 1, ""), keys("", 40_000));
    let client = &mut cluster.client(2);
    assert_eq!(call(client, &mset(&keys[..20_000], "1")), Value::ok());
    assert_eq!(call(client, &on_keys("DEL", &keys)), Value::Integer(20_000));
}

#[test]
fn flush_beside_a_transaction_leaves_all_of_its_keys_or_none() {
    for (nodes, r, w) in [(1, 1, 1), (3, 1, 2), (3, 2, 2)] {
        let cluster =
            Cluster::with(Options::new(nodes, nodes, r, w).together().args("--threads 4"));
        let [mut flusher, mut writer] = [(); 2].map(|()| cluster.client(1));
        for round in 0..200 {
            flusher.send(&[["FLUSHALL", "FLUSHDB"][round % 2]]).expect("it is sent");
            (0..round % 5).for_each(|_| drop(writer.run("PING")));
            let txn = ["MULTI", "MSET a 1 b 1 c 1", "MSET d 1 e 1 f 1", "EXEC"];
            writer.pipeline(txn.map(|words| Vec::from_iter(words.split(' ')))).expect("answers");
            assert_eq!(flusher.receive().expect("an answer"), Value::ok());
            let left = writer.run("EXISTS a b c d e f").expect("an answer");
            assert!(matches!(left, Value::Integer(0 | 6)), "{nodes} nodes, R={r}: {left:?}");
        }
    }
}

/// The simulation never pauses a thread between two vnodes.
#[test]
fn keys_and_dbsize_see_no_part_of_a_rename() {
    let cluster = start(1, 1, "");
    let (mut reader, mut writer) = (cluster.client(1), cluster.client(1));
    assert_eq!(writer.run("SET 0 1").unwrap(), Value::ok());
    let (is_over, mut seen) = (&AtomicBool::new(false), BTreeSet::new());
    thread::scope(|scope| {
        let _stop = StopOnDrop(is_over);
        let renames = scope.spawn(move || {
            for first in (0..).step_by(100).take_while(|_| !is_over.load(Ordering::SeqCst)) {
                let rename =
                    |nth: usize| vec!["RENAME".into(), nth.to_string(), (nth + 1).to_string()];
                let replies = writer.pipeline((first..first + 100).map(rename)).unwrap();
                assert_eq!(replies, vec![Value::ok(); 100]);
            }
        });
        while seen.len() < 10 * CHANGES_MIN && !renames.is_finished() {
            let Value::Array(keys) = reader.run("KEYS *").unwrap() else { panic!("no list") };
            assert_eq!((keys.len(), reader.run("DBSIZE").unwrap()), (1, Value::Integer(1)));
            seen.insert(keys[0].text());
        }
    });
}
