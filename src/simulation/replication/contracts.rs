//! Changing R and W (the consistency level) of a running cluster: for all keys by flags, and for
//! some by keyspaces.

use std::time::Duration;

use crate::simulation::seeds::simulate;
use crate::support::admin::{await_keyspaces_active, await_status, create_keyspace, launch_joiner};
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

const SOON: Duration = Duration::from_secs(60);

fn field(cluster: &Cluster, node: usize, field: &str) -> String {
    cluster.client(node).info("quorum", field).expect("an answer")
}

/// Waits until each of `nodes` uses this R and W and no other contract.
fn await_contract(cluster: &Cluster, nodes: &[usize], r: &str, w: &str) {
    for &node in nodes {
        until("the contract is the new one", SOON, || {
            let shown = ["r", "w", "contracts"].map(|name| field(cluster, node, name));
            if shown == [r, w, ""] { Ok(()) } else { Err(format!("n{node}: {shown:?}")) }
        });
    }
}

/// Follows the manual from R=1 W=2 to R=2 W=2, in a cluster whose topology has already changed.
#[test]
fn flags_change_r_and_w_after_a_membership_change() {
    simulate(|| {
        let mut cluster = Cluster::with(Options::new(3, 3, 1, 2).joiners(1));
        launch_joiner(&mut cluster, 1);
        cluster.await_all();
        await_status(&cluster, 1, |line| line == "change none");

        cluster.set_contract(1, 2, "--r-also 2 --w-also 2");
        cluster.rolling_restart();
        let unknown = (1..=4).map(|node| field(&cluster, node, "contract_also_unknown_to"));
        assert_eq!(unknown.collect::<String>(), "");
        cluster.set_contract(2, 2, "");
        cluster.rolling_restart();
        await_contract(&cluster, &[1, 2, 3, 4], "2", "2");

        let committed = cluster.client(1).run("KV.CLUSTER COMMIT REMOVE n2").expect("an answer");
        assert!(matches!(committed, Value::Integer(_)), "{committed:?}");
        await_status(&cluster, 1, |line| line == "change none");
        await_contract(&cluster, &[1, 3, 4], "2", "2");
    });
}

fn run(client: &mut Client, words: &str) -> Value {
    client.run(words).expect("an answer")
}

/// With two of three nodes unreachable, keys with the prefix `q:` get an error and all others are
/// served.
fn check_minority_node(cluster: &Cluster, node: usize) {
    until("the node no longer waits for its peers", SOON, || {
        let mut client = cluster.client(node);
        // A request with keys of both keyspaces uses the stricter contract.
        let both = ["EVAL", "return redis.call('SET', KEYS[1], 'lost')", "2", "e:{a}", "q:{a}"];
        for words in [&["GET", "q:a"][..], &["SET", "q:a", "lost"], &both] {
            match client.call(words) {
                Ok(reply) if reply.error_code() == Some("NOQUORUM") => {}
                reply => return Err(format!("{words:?}: {reply:?}")),
            }
        }
        let is_ready = ("KV.READY", Value::Simple("READY".to_owned()));
        for (words, expected) in
            [("SET e:a 2", Value::ok()), ("GET e:a", Value::bulk("2")), is_ready]
        {
            match client.run(words) {
                Ok(reply) if reply == expected => {}
                reply => return Err(format!("{words}: {reply:?}")),
            }
        }
        Ok(())
    });
}

/// A partitioned node returns an error for keys with the prefix instead of a stale value, and still
/// serves all other keys.
#[test]
fn partition_blocks_only_the_quorum_keyspace_on_the_minority_side() {
    simulate(|| {
        let cluster = Cluster::with(Options::new(3, 3, 1, 1));
        create_keyspace(&cluster, 2, "q: LEVEL quorum");
        await_keyspaces_active(&cluster, &[1, 2, 3], 2);
        assert_eq!(run(&mut cluster.client(3), "SET q:a old"), Value::ok());
        cluster.partition(&[3], &[1, 2]);
        until("the majority side accepts writes", SOON, || {
            match cluster.client(1).run("SET q:a new") {
                Ok(reply) if reply == Value::ok() => Ok(()),
                reply => Err(format!("{reply:?}")),
            }
        });
        check_minority_node(&cluster, 3);
        assert_eq!(run(&mut cluster.client(2), "GET q:a"), Value::bulk("new"));
        cluster.heal();
        until("the minority side serves reads again", SOON, || {
            match cluster.client(3).run("GET q:a") {
                Ok(reply) if reply == Value::bulk("new") => Ok(()),
                Ok(reply) if reply.is_rejection() => Err(format!("{reply:?}")),
                reply => panic!("{reply:?}"),
            }
        });
    });
}

#[test]
fn new_member_learns_keyspaces_and_invalid_ones_are_rejected() {
    simulate(|| {
        let mut cluster = Cluster::with(Options::new(3, 3, 1, 2).joiners(1));
        create_keyspace(&cluster, 1, "q: LEVEL quorum");
        create_keyspace(&cluster, 2, "q:cache: R 1 W 1");
        let mut client = cluster.client(3);
        for (words, expected) in [
            (
                "CREATE q: LEVEL quorum",
                "ERR the keyspace already exists with N=3 R=2 W=2 (quorum): drop it first",
            ),
            ("CREATE x N 17 R 1 W 1", "ERR n = 17: the number of copies must be from 1 to 16"),
            ("DROP x", "ERR there is no keyspace with this prefix"),
        ] {
            let reply = run(&mut client, &format!("KV.KEYSPACE {words}"));
            assert_eq!(reply, Value::Error(expected.to_owned()), "{words}");
        }
        await_keyspaces_active(&cluster, &[1, 2, 3], 3);
        let reply = client.call(&["EVAL", "return redis.call('GET', 'q:{a}')", "1", "q:cache:{a}"]);
        let why = reply.expect("an answer").text();
        assert!(why.contains("an undeclared key of a keyspace"), "{why}");
        let (status, shown) = cluster.tool(1, &["keyspace", "list"]);
        assert!(status.success() && shown.contains("q:cache:"), "{shown}");
        launch_joiner(&mut cluster, 1);
        cluster.await_all();
        await_status(&cluster, 1, |line| line == "change none");
        await_keyspaces_active(&cluster, &[1, 2, 3, 4], 3);
        for (key, level) in [("q:a", "q:"), ("q:cache:a", "q:cache:"), ("a", "")] {
            let shown = cluster.client(4).call(&["KV.EXPLAIN", key]).expect("an answer").lines();
            let at = shown.iter().position(|line| line.trim() == "\"keyspace\"").expect("a field");
            assert_eq!(shown[at + 1].trim(), format!("{level:?}"));
        }
        until("the keyspace is dropped", SOON, || {
            match cluster.client(4).run("KV.KEYSPACE DROP q:") {
                Ok(reply) if reply == Value::ok() => Ok(()),
                reply => Err(format!("{reply:?}")),
            }
        });
        until("its keys use only the other contract", SOON, || {
            let count = field(&cluster, 2, "keyspaces");
            if count == "2" { Ok(()) } else { Err(count) }
        });
    });
}

#[test]
fn quorum_keyspace_stays_consistent_while_other_keys_stay_available() {
    simulate(|| {
        let mut cluster = Cluster::with(Options::new(3, 3, 1, 1));
        let mut client = cluster.client(1);
        assert_eq!(run(&mut client, "SET q:a 1"), Value::ok());
        create_keyspace(&cluster, 1, "q: LEVEL quorum");
        await_keyspaces_active(&cluster, &[1, 2, 3], 2);
        for node in 1..=3 {
            assert_eq!(run(&mut cluster.client(node), "GET q:a"), Value::bulk("1"));
        }
        assert_eq!(run(&mut client, "SET q:a 2"), Value::ok());
        cluster.kill(1);
        cluster.kill(2);
        check_minority_node(&cluster, 3);
        cluster.restart(1);
        cluster.restart(2);
        cluster.await_settled();
        for node in 1..=3 {
            assert_eq!(run(&mut cluster.client(node), "GET q:a"), Value::bulk("2"), "n{node}");
            assert_eq!(field(&cluster, node, "keyspaces"), "2");
        }
        cluster.kill(3);
        cluster.kill(2);
        check_minority_node(&cluster, 1);
    });
}
