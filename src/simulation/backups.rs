//! Backups under transfers between accounts, while nodes fail: one that succeeds has every write that
//! was acknowledged before, and no part of a transaction.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::platform::thread;
use crate::simulation::seeds::simulate;
use crate::support::bank::Bank;
use crate::support::client::{Client, Value, pairs};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;
use kvorum_transfer::backup::fixtures::strings_in;

const WITHIN: Duration = Duration::from_secs(60);
const ACCOUNTS: u64 = 60;

pub(super) fn call(client: &mut Client, words: &str) -> Result<Value, String> {
    match client.run(words).map_err(|why| why.to_string())? {
        Value::Error(text) => Err(text),
        reply => Ok(reply),
    }
}

pub(super) fn connect(cluster: &Cluster, node: usize) -> Client {
    Client::connect_within(cluster.address(node), WITHIN).expect("the node is up")
}

fn read_rest(client: &mut Client) -> Result<BTreeMap<String, String>, String> {
    let mut blocks = Vec::new();
    loop {
        let Value::Array(items) = call(client, "KV.BACKUP NEXT")? else { panic!("no array") };
        match &items[..] {
            [Value::Integer(keys), Value::Bulk(block)] => {
                blocks.push((*keys as u64, block.clone()))
            }
            _ => return Ok(strings_in(&blocks)),
        }
    }
}

pub(super) fn back_up(cluster: &Cluster, node: usize) -> BTreeMap<String, String> {
    until("a backup succeeds", WITHIN, || {
        let mut client = connect(cluster, node);
        call(&mut client, "KV.BACKUP START")?;
        read_rest(&mut client)
    })
}

fn write_through(cluster: &Cluster, node: usize, keys: impl Iterator<Item = String>) {
    let mut client = connect(cluster, node);
    for key in keys {
        until("a write is acknowledged", WITHIN, || call(&mut client, &format!("SET {key} x")));
    }
}

/// Each round fails or brings back a node, and begins a backup at once.
fn check_backups_while_nodes_fail(options: Options) {
    let mut cluster = Cluster::with(options.together().args("--uncertain-closes no --vnodes 16"));
    cluster.await_settled();
    until("the cluster serves", WITHIN, || call(&mut connect(&cluster, 1), "DEL none"));
    let bank = Bank::open(&mut cluster.client(1), ACCOUNTS).by_increments();
    let addresses = [1, 2, 3].map(|node| cluster.address(node));
    bank.run_transfers(&addresses, 3, |transfers| {
        let (mut away, mut kills) = (None, false);
        for round in 0..6 {
            transfers.await_progress(20);
            let mut nodes: Vec<usize> = (1..=3).filter(|node| Some(*node) != away).collect();
            fastrand::shuffle(&mut nodes);
            write_through(&cluster, nodes[0], [format!("round:{round}")].into_iter());
            kills = if away.is_none() { fastrand::bool() } else { kills };
            match away.take() {
                Some(_) if !kills => cluster.heal(),
                Some(node) => cluster.restart(node),
                None if kills => cluster.kill(*away.insert(nodes[2])),
                None => cluster.partition(&nodes[..2], &[*away.insert(nodes[2])]),
            }
            thread::sleep(Duration::from_millis(fastrand::u64(..3).pow(10)));
            let asked = (1..=3).filter(|node| Some(*node) != away).collect::<Vec<_>>();
            let keys = back_up(&cluster, fastrand::choice(asked).expect("two are up"));
            let accounts = keys.iter().filter(|(key, _)| key.starts_with("account:"));
            let sum: i64 = accounts.map(|(_, balance)| balance.parse::<i64>().unwrap()).sum();
            assert_eq!((sum, keys.len() as u64), (100 * ACCOUNTS as i64, ACCOUNTS + round + 1));
        }
    });
}

#[test]
fn backup_at_level_eventual_is_whole_while_nodes_fail() {
    simulate(|| check_backups_while_nodes_fail(Options::new(3, 3, 1, 2)));
}

#[test]
fn backup_at_level_linear_is_whole_while_nodes_fail() {
    simulate(|| check_backups_while_nodes_fail(Options::new(3, 3, 2, 2).args("--level linear")));
}

#[test]
fn isolated_leader_gives_no_backup() {
    simulate(|| {
        let cluster = Cluster::with(Options::new(3, 3, 2, 2).together().args("--level linear"));
        write_through(&cluster, 1, ["key".to_owned()].into_iter());
        let view = cluster.client(1).info("linear", "linear_group0").unwrap();
        let leader = (1..=3).find(|node| view.contains(&format!("leader=n{node}"))).unwrap();
        let others: Vec<usize> = (1..=3).filter(|node| *node != leader).collect();
        cluster.partition(&[leader], &others);
        let started = call(&mut connect(&cluster, leader), "KV.BACKUP START STALE");
        assert!(started.as_ref().is_err_and(|why| why.starts_with("TRYAGAIN")), "{started:?}");
    });
}

#[test]
fn sharded_cluster_is_read_whole_or_not_at_all() {
    simulate(|| {
        let mut cluster = Cluster::with(Options::new(5, 3, 1, 2).args("--vnodes 32"));
        cluster.await_settled();
        write_through(&cluster, 1, (0..200).map(|number| format!("key:{number}")));
        let mut client = connect(&cluster, 1);
        call(&mut client, "KV.BACKUP START").unwrap();
        cluster.kill(5);
        assert!(read_rest(&mut client).is_err_and(|why| why.starts_with("ERR n5")));
        assert!(call(&mut client, "KV.BACKUP NEXT").is_err(), "it has ended");
        assert_eq!(back_up(&cluster, 1).len(), 200);
        cluster.kill(4);
        until("the missing majority is named", WITHIN, || {
            match call(&mut client, "KV.BACKUP START").expect_err("writes may be missing") {
                why if why.contains("only on n4, n5; --allow-stale") => Ok(()),
                why => Err(why),
            }
        });
        let started = until("it is allowed", WITHIN, || call(&mut client, "KV.BACKUP START STALE"));
        assert!(pairs(&started)["warnings"].text().contains("n4, n5"));
        assert_eq!(read_rest(&mut client).unwrap().len(), 200);
    });
}

/// Starts a backup with `tolerance`, and returns its description and its strings.
fn back_up_with(
    cluster: &Cluster,
    node: usize,
    tolerance: &str,
) -> (BTreeMap<String, Value>, BTreeMap<String, String>) {
    until("a backup succeeds", WITHIN, || {
        let mut client = connect(cluster, node);
        let started = call(&mut client, &format!("KV.BACKUP START {tolerance}"))?;
        Ok((pairs(&started), read_rest(&mut client)?))
    })
}

fn await_refusal(cluster: &Cluster, node: usize, tolerance: &str, reason: &str) {
    until("the backup is refused", WITHIN, || {
        match call(&mut connect(cluster, node), format!("KV.BACKUP START {tolerance}").trim()) {
            Err(why) if why.contains(reason) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

/// Leaves one of three nodes, which may also restart, and expects all keys and functions of it.
fn check_stale_backup_of_last_node(options: Options, keyspace: Option<&str>) {
    let mut cluster = Cluster::with(options);
    cluster.await_settled();
    if let Some(words) = keyspace {
        let create = format!("KV.KEYSPACE CREATE bank: {words}");
        until("the keyspace is created", WITHIN, || call(&mut connect(&cluster, 1), &create));
    }
    write_through(&cluster, 1, (0..20).flat_map(|it| [format!("bank:{it}"), format!("cart:{it}")]));
    let library = "#!lua name=greet\nredis.register_function('hi', function() return 1 end)";
    let loaded = connect(&cluster, 1).call(&["FUNCTION", "LOAD", library]).unwrap();
    assert_eq!(loaded, Value::bulk("greet"));
    // Nothing tells when the third replica of every group has the writes.
    thread::sleep(Duration::from_secs(3));
    let last = fastrand::usize(1..=3);
    (1..=3).filter(|node| *node != last).for_each(|node| cluster.kill(node));
    for restarts in [false, true] {
        if restarts {
            cluster.kill(last);
            cluster.launch(last);
            until("it listens", WITHIN, || {
                Client::connect(cluster.address(last)).map_err(|why| why.to_string())
            });
        }
        await_refusal(&cluster, last, "", "--allow-stale");
        let (started, keys) = back_up_with(&cluster, last, "STALE");
        assert_eq!(keys.len(), 40);
        assert_eq!(started["libraries"], Value::Array(vec![Value::bulk(library)]));
    }
}

fn at_level(r: usize, level: &str) -> Options {
    Options::new(3, 3, r, 2).args(&format!("--level {level} --vnodes 4"))
}

#[test]
fn last_node_gives_a_stale_backup_at_level_eventual() {
    simulate(|| check_stale_backup_of_last_node(at_level(1, "eventual"), None));
}

#[test]
fn last_node_gives_a_stale_backup_at_level_quorum() {
    simulate(|| check_stale_backup_of_last_node(at_level(2, "quorum").together(), None));
}

#[test]
fn last_node_gives_a_stale_backup_at_level_linear() {
    simulate(|| check_stale_backup_of_last_node(at_level(2, "linear").together(), None));
}

#[test]
fn last_node_gives_a_stale_backup_of_shards() {
    simulate(|| check_stale_backup_of_last_node(at_level(2, "linear"), None));
}

#[test]
fn last_node_gives_a_stale_backup_of_a_linear_keyspace() {
    simulate(|| {
        check_stale_backup_of_last_node(at_level(1, "eventual").together(), Some("LEVEL linear"))
    });
}

#[test]
fn stale_backup_reads_the_replica_with_the_newest_log() {
    simulate(|| {
        let mut cluster = Cluster::with(Options::new(5, 5, 3, 3).together().args("--level linear"));
        write_through(&cluster, 1, ["old".to_owned()].into_iter());
        cluster.partition(&[5], &[1, 2, 3, 4]);
        write_through(&cluster, 1, ["new".to_owned()].into_iter());
        thread::sleep(Duration::from_secs(1));
        (2..=4).for_each(|node| cluster.kill(node));
        await_refusal(&cluster, 1, "", "--allow-stale");
        cluster.heal();
        until("the newer replica is read", WITHIN, || match back_up_with(&cluster, 5, "STALE") {
            (started, keys) if keys.len() == 2 => Ok(started),
            other => Err(format!("{other:?}")),
        });
    });
}

#[test]
fn keys_without_a_replica_are_left_out_only_of_a_partial_backup() {
    simulate(|| {
        let mut cluster = Cluster::with(Options::new(2, 1, 1, 1).args("--vnodes 8"));
        cluster.await_settled();
        write_through(&cluster, 1, (0..100).map(|number| format!("key:{number}")));
        cluster.kill(2);
        await_refusal(&cluster, 1, "STALE", "without n2; --allow-partial");
        let (started, keys) = back_up_with(&cluster, 1, "PARTIAL");
        assert!((20..80).contains(&keys.len()), "{}", keys.len());
        assert!(started["warnings"].text().contains("lacks keys that cannot be read without n2"));
    });
}

#[test]
fn backup_warns_of_a_member_that_serves_behind_a_cut_link() {
    simulate(|| {
        let cluster =
            Cluster::with(Options::new(4, 3, 2, 2).together().args("--vnodes 4 --layout together"));
        cluster.await_settled();
        super::rules::split_coordinators(&cluster);
        write_through(&cluster, 2, ["key".to_owned()].into_iter());
        for node in [1, 3] {
            let (started, _) = back_up_with(&cluster, node, "");
            assert!(started["warnings"].text().contains("a link to n2 is cut"), "{started:?}");
        }
    });
}

#[test]
fn backup_warns_if_a_replica_and_a_fallback_are_absent() {
    simulate(|| {
        let options = Options::new(5, 3, 1, 2).together().args("--vnodes 4 --layout together");
        let mut cluster = Cluster::with(options);
        cluster.await_settled();
        [1, 4].into_iter().for_each(|node| cluster.kill(node));
        thread::sleep(Duration::from_secs(10));
        let (started, _) = back_up_with(&cluster, 2, "");
        let warnings = started["warnings"].text();
        assert!(warnings.contains("may be only on n1") && warnings.contains("n4"), "{started:?}");
    });
}

#[test]
fn backup_warns_if_a_refilled_replica_still_waits_for_the_absent_one() {
    simulate(|| {
        let mut cluster = Cluster::with(Options::new(3, 3, 1, 2).together().args("--vnodes 4"));
        cluster.await_settled();
        assert!(cluster.terminate(1).success());
        write_through(&cluster, 2, ["key".to_owned()].into_iter());
        assert!(cluster.terminate(2).success());
        cluster.kill_and_wipe(3);
        [1, 3].into_iter().for_each(|node| cluster.launch(node));
        thread::sleep(Duration::from_secs(20));
        let (started, _) = back_up_with(&cluster, 1, "");
        assert!(started["warnings"].text().contains("may be only on n2"), "{started:?}");
    });
}
