//! Cross-slot requests in the layout `together`, where one node coordinates all keys. Any keys can
//! share a transaction, through any node and across failures.

use std::thread;
use std::time::Duration;

use crate::support::admin::coordinator;
use crate::support::bank::Bank;
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::divergence::await_equal;
use crate::support::env::env_or;
use crate::support::filler::noise;
use crate::support::poll::until;

const WITHIN: Duration = Duration::from_secs(30);

fn run(client: &mut Client, words: &str) -> String {
    client.run(words).expect("an answer").text().trim_end().to_owned()
}

#[test]
fn every_node_accepts_cross_slot_requests() {
    let cluster = Cluster::with(Options::new(3, 3, 1, 2).together());
    for node in 1..=3 {
        let client = &mut cluster.client(node);
        for (words, reply) in [
            ("MSETNX a 1 b 2 c 3", ":1"),
            ("MSETEX 2 a 1 b 2 XX EX 1000", ":1"),
            ("MSETEX 2 none 1 b 9 NX", ":0"),
            ("GEOADD g1 1 1 x", ":1"),
            ("GEORADIUS g1 1 1 1 km STORE g2", ":1"),
            ("GEOSEARCHSTORE g3 g2 FROMMEMBER x BYRADIUS 1 km", ":1"),
            ("DEL g1 g2 g3 none", ":3"),
            ("RENAME a d", "+OK"),
            ("SADD s1 x y", ":2"),
            ("SADD s2 y z", ":2"),
            ("SUNIONSTORE s3 s1 s2", ":3"),
            ("RPUSH l2 q", ":1"),
            ("LMOVE l2 l1 LEFT RIGHT", "\"q\""),
            ("RPUSH l2 r", ":1"),
        ] {
            assert_eq!(run(client, words), reply, "{words} at n{node}");
        }
        let popped = client.call(&["BLPOP", "l0", "l2", "l1", "1"]).expect("an answer");
        assert_eq!(popped, Value::Array(vec![Value::bulk("l2"), Value::bulk("r")]));
        let script = "redis.call('INCR', 'd') return redis.call('INCR', ARGV[1])";
        let counted = client.call(&["EVAL", script, "0", "b"]).expect("an answer");
        assert_eq!(counted, Value::Integer(3), "undeclared keys are allowed");
        await_equal(&cluster, 256, WITHIN);
        assert_eq!(run(client, "DEL b c d s1 s2 s3 l1"), ":7", "n{node}");
        assert_eq!(client.info("server", "redis_mode").expect("a mode"), "standalone");
    }
}

/// Number of members that makes a set slow to process.
const LARGE_SET_SIZE: i64 = 30_000;

/// A one-node and a three-node cluster, each with its node count. The set `big` has
/// [`LARGE_SET_SIZE`] members.
fn clusters_with_large_set() -> [(Cluster, usize); 2] {
    [Options::new(1, 1, 1, 1), Options::new(3, 3, 1, 2).together()].map(|options| {
        let cluster = Cluster::with(options);
        let client = &mut cluster.client(1);
        for from in (0..LARGE_SET_SIZE).step_by(2_000) {
            let members =
                (from..from + 2_000).map(|nth| format!(" a:member:with:a:long:name:{nth}"));
            let added = run(client, &format!("SADD big{}", members.collect::<String>()));
            assert_eq!(added, ":2000");
        }
        let nodes = cluster.member_addresses().len();
        (cluster, nodes)
    })
}

/// The sizes of several sets, read atomically.
fn sizes<const N: usize>(client: &mut Client, keys: [&str; N]) -> [i64; N] {
    let script = "local all = {} for n, key in ipairs(KEYS) do all[n] = redis.call('SCARD', key) end return all";
    let count = N.to_string();
    let reply = client.call(&[&["EVAL", script, &count], &keys[..]].concat()).expect("an answer");
    let Value::Array(sizes) = &reply else { panic!("{reply:?}") };
    std::array::from_fn(|nth| match sizes[nth] {
        Value::Integer(size) => size,
        _ => panic!("{reply:?}"),
    })
}

/// One client keeps renaming a large set while another moves members out of it.
#[test]
fn large_set_is_renamed_while_another_client_changes_it() {
    const TAKEN: i64 = 60;
    for (cluster, nodes) in clusters_with_large_set() {
        thread::scope(|threads| {
            let taking = threads.spawn(|| {
                let client = &mut cluster.client(1);
                for nth in 0..TAKEN {
                    let mut take = |from: &str| {
                        let member = format!("a:member:with:a:long:name:{nth}");
                        run(client, &format!("SMOVE {from} taken {member}")) == ":1"
                    };
                    until("it is taken", WITHIN, || match take("big") || take("huge") {
                        true => Ok(()),
                        false => Err(format!("member {nth} is nowhere")),
                    });
                }
            });
            let client = &mut cluster.client(nodes);
            while !taking.is_finished() {
                for (words, from) in [("RENAME big huge", "big"), ("RENAME huge big", "huge")] {
                    assert_eq!(run(client, words), "+OK");
                    let [gone, all, taken] = match from {
                        "big" => sizes(client, ["big", "huge", "taken"]),
                        _ => sizes(client, ["huge", "big", "taken"]),
                    };
                    assert_eq!((gone, all + taken), (0, LARGE_SET_SIZE), "after {words}");
                }
            }
        });
        let left = sizes(&mut cluster.client(1), ["big", "huge", "taken"]);
        assert_eq!(left, [LARGE_SET_SIZE - TAKEN, 0, TAKEN]);
    }
}

#[test]
fn client_blocked_on_several_slots_is_served_by_any_key() {
    let cluster = Cluster::with(Options::new(3, 3, 1, 2).together());
    for (node, key) in [(1, "w:1"), (2, "w:2"), (3, "w:3"), (2, "w:1")] {
        let mut waiting = cluster.client(node);
        waiting.send(&["BRPOP", "w:1", "w:2", "w:3", "0"]).expect("a connection");
        let mut other = cluster.client(node % 3 + 1);
        until("a client is blocked", WITHIN, || {
            let waits = |node| cluster.client(node).info("clients", "blocked_clients");
            let waits = waits(node).map_err(|error| error.to_string())?;
            if waits == "1" { Ok(()) } else { Err(waits) }
        });
        assert_eq!(other.call(&["RPUSH", key, "v"]).expect("an answer"), Value::Integer(1));
        let served = waiting.receive().expect("an answer");
        assert_eq!(served, Value::Array(vec![Value::bulk(key), Value::bulk("v")]), "n{node}");
    }
}

#[test]
fn transactions_read_cold_values() {
    let options = Options::new(3, 3, 1, 2).together().args("--maxmemory 3mb");
    let cluster = Cluster::with(options);
    let value = |nth: usize| noise(nth as u64, 10_000);
    for nth in 0..600 {
        let key = format!("cold:{nth}").into_bytes();
        let set = cluster.client(1).call(&[&b"SET"[..], &key, &value(nth)]);
        assert_eq!(set.expect("an answer"), Value::ok());
    }
    let client = &mut cluster.client(2);
    let cold = client.info("memory", "cold_keys").expect("an answer");
    assert_ne!(cold, "0", "some are on disk");
    let both = "return {redis.call('GET', KEYS[1]), redis.call('GET', ARGV[1])}";
    for nth in (0..600).step_by(40) {
        let keys = [nth, nth + 7].map(|nth| format!("cold:{nth}"));
        let found = Value::Array([nth, nth + 7].map(|nth| Value::bulk(value(nth))).into());
        client.call(&["MULTI"]).expect("an answer");
        client.call(&["MGET", &keys[0], &keys[1]]).expect("an answer");
        assert_eq!(client.call(&["EXEC"]).expect("an answer"), Value::Array(vec![found.clone()]));
        let replied = client.call(&["EVAL", both, "1", &keys[0], &keys[1]]);
        assert_eq!(replied.expect("an answer"), found);
    }
}

#[test]
fn money_is_neither_made_nor_lost_when_any_node_is_killed_or_frozen() {
    for (r, w) in [(1, 2), (2, 2)] {
        let mut cluster = Cluster::with(Options::new(3, 3, r, w).together());
        let bank = Bank::open(&mut cluster.client(1), env_or("BANK_ACCOUNTS", 50));
        let addresses = [1, 2, 3].map(|node| cluster.address(node));
        let all = [1, 2, 3];
        let clients = env_or("BANK_CLIENTS", 6);
        bank.run_transfers(&addresses, clients, |transfers| {
            transfers.await_progress(100);
            bank.await_sum(&cluster, &all, "with WATCH on a healthy cluster");
        });
        bank.by_increments().run_transfers(&addresses, clients, |transfers| {
            let first = coordinator(&mut cluster.client(1), "account:1");
            for node in [first, first % 3 + 1] {
                transfers.await_progress(100);
                bank.await_sum(&cluster, &all, "while money is moved");
                cluster.kill(node);
                transfers.await_progress(100);
                cluster.restart(node);
                bank.await_sum(&cluster, &all, "after a kill");
                cluster.freeze_unnoticed(node);
                transfers.await_progress(100);
                cluster.resume(node);
                bank.await_sum(&cluster, &all, "after a node was frozen");
            }
        });
        cluster.await_settled();
        cluster.rolling_restart();
        bank.check(&cluster, &all, "after all were restarted");
    }
}

#[test]
fn layout_is_changed_by_rolling_restart() {
    let mut cluster = Cluster::with(Options::new(3, 3, 1, 2));
    let client = &mut cluster.client(1);
    assert_eq!(client.info("cluster", "cluster_layout").expect("a layout"), "spread");
    assert!(run(client, "MSETNX a 1 b 2 c 3").contains("CROSSSLOT"));
    assert!(run(client, "MSETEX 2 a 1 b 2").contains("CROSSSLOT"));
    assert_eq!(run(client, "MSET a 1 b 2 c 3"), "+OK");
    for (is_together, layout) in [(true, "together"), (false, "spread")] {
        cluster.set_together(is_together);
        for node in 1..=3 {
            cluster.terminate(node);
            cluster.restart(node);
            cluster.await_settled();
            let all_agree = if is_together { node == 3 } else { false };
            for node in 1..=3 {
                let shown = cluster.client(node).info("cluster", "cluster_layout");
                let expected = if all_agree { "together" } else { "spread" };
                assert_eq!(shown.expect("a layout"), expected, "n{node}, on the way to {layout}");
            }
            assert_eq!(run(&mut cluster.client(node), "INCR a"), format!(":{}", node + 1));
        }
        assert_eq!(run(&mut cluster.client(1), "SET a 1"), "+OK");
    }
}
