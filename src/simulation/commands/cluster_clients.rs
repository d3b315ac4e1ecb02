//! What Redis Cluster clients do that plain ones do not: they send some commands to every node.

use std::time::Duration;

use crate::simulation::seeds::simulate;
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
    simulate(|| {
        let cluster =
            Cluster::with(Options::new(3, 3, 1, 3).args("--vnodes 32 --scan-own-slots yes"));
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
        assert_eq!(run(&mut clients[2], "CLIENT SETNAME kvorum-console"), Value::ok());
        assert_eq!(scan(&mut clients[2]), all);
        assert_eq!(run(&mut clients[0], "CONFIG SET scan-own-slots no"), Value::ok());
        assert_eq!((all.len(), scan(&mut clients[0])), (100, all));
        assert_eq!(run(&mut clients[1], "FLUSHALL"), Value::ok());
        assert_eq!(run(&mut clients[0], "DBSIZE"), Value::Integer(0));
    });
}

#[test]
fn with_scan_own_slots_the_masters_report_a_keyspace_of_another_region() {
    simulate(|| {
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
    });
}

#[test]
fn function_command_succeeds_once_through_each_node() {
    simulate(|| {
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
            assert_eq!(
                call(3, &load).error_code(),
                Some("ERR"),
                "that change is no longer in effect"
            );
        }
    });
}

#[test]
fn replaced_function_runs_on_no_shard() {
    simulate(|| {
        let cluster = Cluster::with(Options::new(3, 3, 2, 2).args("--vnodes 32 --level linear"));
        cluster.await_settled();
        let mut clients = [1, 2, 3].map(|node| cluster.client(node));
        for number in 0..3 {
            let library = format!(
                "#!lua name=l\nredis.register_function('f', function() return {number} end)"
            );
            let loaded = clients[0].call(&["FUNCTION", "LOAD", "REPLACE", &library]);
            assert_eq!(loaded.expect("an answer"), Value::bulk("l"));
            for key in 0..12 {
                let reply = run(&mut clients[key % 3], &format!("FCALL f 1 k{key}"));
                assert_eq!(reply, Value::Integer(number), "k{key}");
            }
        }
    });
}

#[test]
fn replicas_report_an_offset_above_zero() {
    simulate(|| {
        let cluster = Cluster::with(Options::new(2, 2, 1, 2).together().args("--vnodes 32"));
        let mut client = cluster.client(2);
        assert_eq!(client.info("replication", "master_repl_offset").expect("INFO"), "1");
        let shards = run(&mut client, "CLUSTER SHARDS").lines();
        let offsets = shards.windows(2).filter(|pair| pair[0].contains("replication-offset"));
        assert_eq!(offsets.map(|pair| pair[1].trim()).collect::<Vec<_>>(), [":1", ":1"]);
    });
}

/// The error that sends a client to `node` for the key `k`, which is in slot 7629.
fn moved_to(cluster: &Cluster, node: usize) -> String {
    format!("MOVED 7629 {}", cluster.address(node))
}

#[test]
fn with_cluster_redirects_only_the_current_master_serves_a_key() {
    simulate(|| {
        let options =
            Options::new(3, 3, 1, 2).together().args("--vnodes 32 --cluster-redirects yes");
        let mut cluster = Cluster::with(options);
        cluster.await_settled();
        assert_eq!(run(&mut cluster.client(1), "KV.QUORUM W 3 SET k 1"), Value::ok());
        let (mut client, moved) = (cluster.client(3), moved_to(&cluster, 1));
        for line in
            ["GET k", "SET k 2", "MSET k 2 other 2", "EVAL return 1 k", "WATCH k", "BLPOP k 0"]
        {
            assert!(run(&mut client, line).text().contains(&moved), "{line}");
        }
        assert_eq!(run(&mut client, "MULTI"), Value::ok());
        assert!(run(&mut client, "SET k 2").text().contains(&moved));
        assert_eq!(run(&mut client, "EXEC").error_code(), Some("EXECABORT"));
        for line in ["PUBLISH k 1", "SPUBLISH k 1", "DBSIZE", "KV.GET k", "READONLY"] {
            assert_eq!(run(&mut client, line).error_code(), None, "{line}");
        }
        assert_eq!(run(&mut client, "GET k"), Value::bulk("1"));
        assert!(run(&mut client, "DEL k").text().contains(&moved));
        // These have no slot map to reload.
        for greeting in
            ["SETINFO LIB-NAME kvorum", "SETINFO LIB-NAME SE.Redis", "SETNAME kvorum-console"]
        {
            let mut client = cluster.client(3);
            assert_eq!(run(&mut client, &format!("CLIENT {greeting}")), Value::ok());
            assert_eq!(run(&mut client, "SET k 1"), Value::ok(), "{greeting}");
        }
        cluster.kill(1);
        until("n3 redirects to the successor", Duration::from_secs(30), || {
            let reply = format!("{:?}", cluster.client(3).run("SET k 3").map(|reply| reply.text()));
            reply.contains(&moved_to(&cluster, 2)).then_some(()).ok_or(reply)
        });
    });
}

#[test]
fn client_that_sees_one_master_gets_the_keys_of_any_slot_from_it() {
    simulate(|| {
        let cluster = Cluster::with(Options::new(2, 1, 1, 1).args("--vnodes 32"));
        cluster.await_settled();
        let mut own_counts = Vec::new();
        for node in [1, 2] {
            let mut client = cluster.client(node);
            for line in ["SET k 1", "SELECT 3", "MSET {k}a 1 {k}b 1"] {
                assert_eq!(run(&mut client, line), Value::ok());
            }
            own_counts.push(run(&mut client, "CLUSTER COUNTKEYSINSLOT 7629"));
            assert_eq!(run(&mut client, "CLIENT SETINFO LIB-NAME redis-py"), Value::ok());
            assert_eq!(run(&mut client, "CLUSTER COUNTKEYSINSLOT 7629"), Value::Integer(2));
            let mut list = |count| run(&mut client, &format!("CLUSTER GETKEYSINSLOT 7629 {count}"));
            assert_eq!([0, 1, 9].map(|count| sorted_texts(&list(count)).len()), [0, 1, 2]);
            for line in ["MULTI", "CLUSTER COUNTKEYSINSLOT 7629"] {
                assert_eq!(run(&mut client, line).error_code(), None);
            }
            assert_eq!(run(&mut client, "EXEC"), Value::Array(vec![own_counts[node - 1].clone()]));
        }
        assert!(own_counts.contains(&Value::Integer(0)), "one node has no copy: {own_counts:?}");
    });
}
