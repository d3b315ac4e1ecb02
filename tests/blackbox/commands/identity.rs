//! What client libraries conclude about a server from the replies to their greetings.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::support::admin::commit;
use crate::support::client::{Client, Value, pairs, text};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

const DISABLED: &str = "ERR This instance has cluster support disabled";

fn run(client: &mut Client, line: &str) -> Value {
    client.run(line).expect("an answer")
}

fn greet(cluster: &Cluster, node: usize, library: &str) -> Client {
    let mut client = cluster.client(node);
    assert_eq!(run(&mut client, &format!("CLIENT SETINFO LIB-NAME {library}")), Value::ok());
    client
}

/// Whether CLUSTER is answered. All other replies must agree with that, and with `mode`.
fn is_cluster_enabled(client: &mut Client, mode: &str) -> bool {
    let is_enabled = client.info("cluster", "cluster_enabled").expect("INFO") == "1";
    let setting = pairs(&run(client, "CONFIG GET cluster-enabled"))["cluster-enabled"].clone();
    assert_eq!(setting, Value::bulk(if is_enabled { "yes" } else { "no" }));
    for line in ["CLUSTER SLOTS", "CLUSTER SHARDS", "CLUSTER NODES", "CLUSTER INFO", "ASKING"] {
        let reply = run(client, line);
        assert_eq!(reply.error_code().is_none(), is_enabled, "{line}: {reply:?}");
        assert!(is_enabled || reply.text().contains(DISABLED), "{line}: {reply:?}");
    }
    let hello = pairs(&run(client, "HELLO"));
    assert_eq!([text(&hello["mode"]), text(&hello["role"])], [mode, "master"]);
    assert_eq!(client.info("server", "redis_mode").expect("INFO"), mode);
    assert_eq!(client.info("replication", "role").expect("INFO"), "master");
    is_enabled
}

/// The ports of the masters and of the replicas in CLUSTER SLOTS. No node may be both.
fn roles(client: &mut Client) -> [BTreeSet<i64>; 2] {
    let Value::Array(ranges) = run(client, "CLUSTER SLOTS") else { panic!("a slot map") };
    let mut roles = [BTreeSet::new(), BTreeSet::new()];
    for range in ranges {
        let Value::Array(range) = range else { panic!("{range:?}") };
        for (place, node) in range[2..].iter().enumerate() {
            let Value::Array(node) = node else { panic!("{node:?}") };
            let Value::Integer(port) = node[1] else { panic!("{node:?}") };
            roles[place.min(1)].insert(port);
        }
    }
    assert!(roles[0].is_disjoint(&roles[1]), "{roles:?}");
    roles
}

/// StackExchange.Redis must not get CLUSTER NODES. rueidis and valkey-go must not get CLUSTER SLOTS
/// if they have one address, and need it if they have several.
#[test]
fn libraries_that_detect_a_cluster_stay_plain_clients_where_none_of_their_programs_breaks() {
    for nodes in [1, 3] {
        let cluster =
            Cluster::with(Options::new(nodes, nodes, 1, 1).together().args("--vnodes 32"));
        for (library, sees_slots) in [
            ("SE.Redis", false),
            ("SE.Redis-aspnet-DC", false),
            ("rueidis", nodes > 1),
            ("valkey", nodes > 1),
            ("valkey-py", true),
            ("redis-py", true),
            ("go-redis(,go1.24)", true),
            ("jedis", true),
            ("Lettuce", true),
            ("GlidePy", true),
        ] {
            let client = &mut greet(&cluster, nodes, library);
            assert_eq!(is_cluster_enabled(client, "standalone"), sees_slots, "{library}, {nodes}");
        }
        let [masters, replicas] = roles(&mut cluster.client(nodes));
        assert_eq!((masters.len(), replicas.len()), (1, nodes - 1));
    }
}

#[test]
fn with_cluster_enabled_no_each_node_is_a_standalone_server_and_the_tools_work() {
    let options = Options::new(3, 3, 1, 2).together().args("--vnodes 32 --cluster-enabled no");
    let (cluster, dir) = (Cluster::with(options), tempfile::tempdir().unwrap());
    for node in 1..=3 {
        for mut client in [cluster.client(node), greet(&cluster, node, "rueidis")] {
            assert!(!is_cluster_enabled(&mut client, "standalone"));
            assert_eq!(run(&mut client, "READONLY"), Value::ok());
        }
    }
    let client = &mut cluster.client(2);
    let info = client.call(&["EVAL", "return redis.call('INFO', 'cluster')", "0"]).unwrap();
    assert!(info.text().contains("cluster_enabled:0"), "{info:?}");
    assert!(matches!(run(client, "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster"), Value::Array(_)));
    assert_eq!(run(client, "MSET a 1 b 2"), Value::ok());
    let file = dir.path().join("all.backup");
    for tool in ["backup", "restore"] {
        let (exit, output) = cluster.tool(2, &[tool, file.to_str().unwrap()]);
        assert!(exit.success(), "{tool}: {output}");
        assert_eq!(run(client, "DEL a b"), Value::Integer(2));
    }
}

/// A client that believed it would forget all other nodes.
#[test]
fn removed_node_does_not_name_itself_as_the_only_master() {
    let cluster = Cluster::with(Options::new(4, 3, 1, 2).args("--vnodes 32"));
    cluster.await_settled();
    commit(&cluster, 1, "REMOVE n4");
    let port = i64::from(cluster.address(4).port());
    until("n4 knows that it is removed", Duration::from_secs(60), || {
        let reply = run(&mut cluster.client(4), "GET key").text();
        if reply.contains("no longer a member") { Ok(()) } else { Err(reply) }
    });
    let [masters, _] = roles(&mut greet(&cluster, 4, "redis-py"));
    assert!(masters.iter().any(|&master| master != port), "{masters:?}");
}

#[test]
fn sharded_cluster_has_masters_whose_counts_add_up() {
    let cluster = Cluster::with(Options::new(3, 3, 1, 3).args("--vnodes 32 --cluster-enabled no"));
    cluster.await_settled();
    assert!(cluster.log_text(1).contains("cluster-enabled no has no effect"));
    for key in 0..100 {
        assert_eq!(run(&mut cluster.client(1), &format!("SET k{key} 1")), Value::ok());
    }
    // The number of masters that a library sees, and the sum of their DBSIZE.
    let count = |library| {
        let client = &mut greet(&cluster, 2, library);
        assert!(is_cluster_enabled(client, "cluster"), "{library}");
        let [masters, replicas] = roles(client);
        assert_eq!(masters.len() + replicas.len(), 3, "{library}");
        let is_master = |node: &usize| masters.contains(&cluster.address(*node).port().into());
        let size = |node| match run(&mut greet(&cluster, node, library), "DBSIZE") {
            Value::Integer(size) => size,
            other => panic!("{other:?}"),
        };
        (masters.len(), (1..=3).filter(is_master).map(size).sum::<i64>())
    };
    assert_eq!(count("redis-py(django-redis_v6)"), (1, 100));
    assert_eq!(count("jedis").0, 3);
    for node in 1..=3 {
        assert_eq!(run(&mut cluster.client(node), "CONFIG SET scan-own-slots yes"), Value::ok());
    }
    for library in ["redis-py", "jedis", "SE.Redis", "rueidis"] {
        assert_eq!(count(library), (3, 100), "{library}");
    }
}
