//! What Redis Cluster clients do that plain ones do not: they send some commands to every node.

use std::time::Duration;

use crate::support::admin::{await_keyspaces_active, create_keyspace};
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

fn run(client: &mut Client, line: &str) -> Value {
    client.run(line).expect("an answer")
}

/// The keys of a whole SCAN.
fn scan(client: &mut Client) -> Vec<String> {
    let (mut cursor, mut keys) = ("0".to_owned(), Vec::new());
    loop {
        let Value::Array(page) = run(client, &format!("SCAN {cursor}")) else { panic!("a page") };
        cursor = String::from_utf8_lossy(page[0].last_string().expect("a cursor")).into_owned();
        keys.extend(sorted_texts(&page[1]));
        if cursor == "0" {
            keys.sort();
            return keys;
        }
    }
}

fn sorted_texts(array: &Value) -> Vec<String> {
    let Value::Array(items) = array else { panic!("no array: {array:?}") };
    let mut texts: Vec<String> = items.iter().map(Value::text).collect();
    texts.sort();
    texts
}

#[test]
fn with_scan_own_slots_each_key_is_reported_by_one_node() {
    let cluster = Cluster::with(Options::new(3, 3, 1, 3).args("--vnodes 32 --scan-own-slots yes"));
    cluster.await_settled();
    let mut clients = [1, 2, 3].map(|node| cluster.client(node));
    for key in 0..100 {
        assert_eq!(run(&mut clients[0], &format!("SET k{key} 1")), Value::ok());
    }
    let mut all = Vec::new();
    for client in &mut clients {
        let own = scan(client);
        assert_eq!(run(client, "DBSIZE"), Value::Integer(own.len() as i64));
        assert_eq!(sorted_texts(&run(client, "KEYS *")), own);
        assert!(own.contains(&run(client, "RANDOMKEY").text()));
        all.extend(own);
    }
    all.sort();
    assert_eq!(run(&mut clients[0], "CONFIG SET scan-own-slots no"), Value::ok());
    assert_eq!((all.len(), scan(&mut clients[0])), (100, all));
    assert_eq!(run(&mut clients[1], "FLUSHALL"), Value::ok());
    assert_eq!(run(&mut clients[0], "DBSIZE"), Value::Integer(0));
}

#[test]
fn with_scan_own_slots_the_masters_report_a_keyspace_of_another_region() {
    let options = Options::new(2, 1, 1, 1).regions("eu us");
    let cluster = Cluster::with(options.args("--vnodes 32 --scan-own-slots yes --home eu"));
    cluster.await_settled();
    create_keyspace(&cluster, 1, "us: HOME us");
    await_keyspaces_active(&cluster, &[1, 2], 2);
    let mut master = cluster.client(1);
    for key in ["a", "us:b", "us:c"] {
        until("the key is written", Duration::from_secs(60), || {
            let reply = run(&mut master, &format!("SET {key} 1"));
            if reply == Value::ok() { Ok(()) } else { Err(format!("{reply:?}")) }
        });
    }
    assert_eq!(scan(&mut master).len(), 3);
}

#[test]
fn function_command_succeeds_once_through_each_node() {
    let library = |number| {
        format!("#!lua name=l\nredis.register_function('f', function() return {number} end)")
    };
    for options in [
        Options::new(3, 3, 1, 2).args("--vnodes 32"),
        Options::new(3, 3, 2, 2).together().args("--vnodes 32"),
        Options::new(3, 3, 2, 2).args("--vnodes 32 --level linear"),
    ] {
        let cluster = Cluster::with(options);
        cluster.await_settled();
        let call = |node, args: &[&str]| cluster.client(node).call(args).expect("an answer");
        let (first, second) = (library(1), library(2));
        let (load, delete) = (["FUNCTION", "LOAD", &first], ["FUNCTION", "DELETE", "l"]);
        for (args, reply) in [(&load, Value::bulk("l")), (&delete, Value::ok())] {
            for node in [2, 1, 3] {
                assert_eq!(call(node, args), reply, "n{node}");
                assert_eq!(call(node, args).error_code(), Some("ERR"), "again at n{node}");
            }
        }
        assert_eq!(call(1, &load), Value::bulk("l"));
        assert_eq!(call(2, &["FUNCTION", "LOAD", &second]).error_code(), Some("ERR"));
        assert_eq!(call(2, &["FUNCTION", "LOAD", "REPLACE", &second]), Value::bulk("l"));
        assert_eq!(call(3, &load).error_code(), Some("ERR"), "that change is no longer in effect");
    }
}

#[test]
fn replaced_function_runs_on_no_shard() {
    let cluster = Cluster::with(Options::new(3, 3, 2, 2).args("--vnodes 32 --level linear"));
    cluster.await_settled();
    let mut clients = [1, 2, 3].map(|node| cluster.client(node));
    for number in 0..3 {
        let library =
            format!("#!lua name=l\nredis.register_function('f', function() return {number} end)");
        let loaded = clients[0].call(&["FUNCTION", "LOAD", "REPLACE", &library]);
        assert_eq!(loaded.expect("an answer"), Value::bulk("l"));
        for key in 0..12 {
            let reply = run(&mut clients[key % 3], &format!("FCALL f 1 k{key}"));
            assert_eq!(reply, Value::Integer(number), "k{key}");
        }
    }
}

#[test]
fn replicas_report_an_offset_above_zero() {
    let cluster = Cluster::with(Options::new(2, 2, 1, 2).together().args("--vnodes 32"));
    let mut client = cluster.client(2);
    assert_eq!(client.info("replication", "master_repl_offset").expect("INFO"), "1");
    let shards = run(&mut client, "CLUSTER SHARDS").lines();
    let offsets = shards.windows(2).filter(|pair| pair[0].contains("replication-offset"));
    assert_eq!(offsets.map(|pair| pair[1].trim()).collect::<Vec<_>>(), [":1", ":1"]);
}
