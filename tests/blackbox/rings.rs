//! Keyspaces with an N or a layout of their own.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, thread};

use crate::contracts::create;
use crate::linearizability::coordinator;
use crate::members::{WITHIN, await_change, check, commit, launch_joiner, write};
use crate::support::bank::Bank;
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options, free_ports};
use crate::support::poll::until;

const FEW: &str = "--vnodes 32";

const OCCUPIED: &str = "ERR there are keys with this prefix, and N or LAYOUT changes only where there are none: nothing was done";

/// What a node answers as soon as it does not ask for another try.
fn answer(client: &mut Client, words: &str) -> Value {
    until("it is answered", WITHIN, || match client.say(words).expect("an answer") {
        reply if reply.is_refusal() => Err(format!("{words}: {reply:?}")),
        reply => Ok(reply),
    })
}

fn patient(cluster: &Cluster, node: usize) -> Client {
    Client::connect_within(cluster.address(node), WITHIN).expect("the node is up")
}

/// Waits until so many of these nodes hold a key.
fn await_copies(cluster: &Cluster, nodes: &[usize], key: &str, copies: usize) {
    let holds = |node: &&usize| {
        let mut client = cluster.client(**node);
        let Value::Integer(slot) = answer(&mut client, &format!("CLUSTER KEYSLOT {key}")) else {
            panic!("no slot")
        };
        let held = answer(&mut client, &format!("CLUSTER GETKEYSINSLOT {slot} 100"));
        matches!(held, Value::Array(keys) if keys.contains(&Value::bulk(key)))
    };
    until("it has its copies", WITHIN, || match nodes.iter().filter(holds).count() {
        count if count == copies => Ok(()),
        count => Err(format!("{key}: {count}")),
    });
}

fn scanned(client: &mut Client) -> BTreeSet<String> {
    let (mut cursor, mut found) = ("0".to_owned(), BTreeSet::new());
    let text = |one: &Value| String::from_utf8_lossy(one.last_string().unwrap()).into_owned();
    loop {
        let Value::Array(page) = answer(client, &format!("SCAN {cursor}")) else {
            panic!("a page")
        };
        let Value::Array(keys) = &page[1] else { panic!("no keys") };
        found.extend(keys.iter().map(text));
        cursor = text(&page[0]);
        if cursor == "0" {
            return found;
        }
    }
}

#[test]
fn each_keyspace_has_its_own_number_of_copies() {
    let cluster = &mut Cluster::with(Options::new(5, 3, 1, 2).args(FEW));
    let all = [1, 2, 3, 4, 5];
    create(cluster, 1, "cache: N 1");
    create(cluster, 2, "key: N 5 LEVEL quorum");
    let client = &mut cluster.client(3);
    for (key, replicas) in [("key:a", 2), ("plain", 1), ("cache:a", 0)] {
        assert_eq!(answer(client, &format!("SET {key} 1")), Value::ok());
        assert_eq!(answer(client, "WAIT 0 0"), Value::Integer(replicas));
    }
    for (key, copies) in [("cache:a", 1), ("plain", 3), ("key:a", 5)] {
        await_copies(cluster, &all, key, copies);
    }
    assert_eq!(answer(client, "EXISTS cache:a plain key:a"), Value::Integer(3));
    assert_eq!(answer(client, "DBSIZE"), Value::Integer(3));
    assert_eq!(scanned(client), ["cache:a", "key:a", "plain"].map(str::to_owned).into());
    for words in ["RENAME cache:{a} {a}", "SORT {a} BY key:{a}*", "BLPOP key:{a} cache:{a} 0"] {
        assert_eq!(answer(client, words).error_code(), Some("CROSSSLOT"), "{words}");
    }
    assert_eq!(answer(client, "FLUSHALL"), Value::ok());
    for key in ["cache:a", "plain", "key:a"] {
        await_copies(cluster, &all, key, 0);
    }

    // Two disks of five: no majority of three copies would outlive that.
    write(cluster, 1, 1);
    for node in [1, 2] {
        cluster.kill(node);
        fs::remove_dir_all(cluster.data_dir(node)).expect("its folder");
    }
    check(cluster, 3, 1);
    write(cluster, 4, 2);
    cluster.launch(1);
    cluster.launch(2);
    cluster.await_all();
    await_copies(cluster, &all, "key:7", 5);
    all.into_iter().for_each(|node| cluster.kill(node));
    all.into_iter().for_each(|node| cluster.launch(node));
    cluster.await_all();
    check(cluster, 1, 2);
}

#[test]
fn a_keyspace_stays_together_while_members_come_and_go() {
    let cluster = &mut Cluster::with(Options::new(3, 3, 2, 2).joiners(1).args(FEW));
    create(cluster, 1, "account: LAYOUT together");
    create(cluster, 1, "key: N 4");
    let bank = Bank::open(&mut cluster.client(1), 20);
    let first = coordinator(&mut cluster.client(1), "account:0");
    let (stays, mut round) = ([first % 3 + 1, (first + 1) % 3 + 1, 4], 0);
    bank.trade(&[cluster.address(stays[0])], 2, |trades| {
        trades.go_on(50);
        launch_joiner(cluster, 2);
        cluster.await_all();
        await_change(cluster, stays[0], &mut round);
        await_copies(cluster, &[1, 2, 3, 4], "key:7", 4);
        trades.go_on(50);
        bank.check(cluster, &[1, 2, 3, 4], "with four members");
        commit(cluster, stays[0], &format!("REMOVE n{first}"));
        await_change(cluster, stays[0], &mut round);
        trades.go_on(50);
    });
    bank.await_sum(cluster, &stays, "without its first coordinator");
    await_copies(cluster, &stays, "account:0", 3);
    check(cluster, 4, round);

    let client = &mut cluster.client(4);
    assert_eq!(answer(client, "RENAME a b").error_code(), Some("CROSSSLOT"));
    assert_eq!(answer(client, "RPUSH account:in 7 8"), Value::Integer(2));
    assert_eq!(answer(client, "BLMOVE account:in account:out LEFT LEFT 0"), Value::bulk("7"));
    let seventh = answer(client, "GET account:7");
    assert_eq!(
        answer(client, "SORT account:out GET account:*"),
        Value::Array(vec![seventh.clone()])
    );
    let undeclared = |key: &str| format!("EVAL return(redis.call('GET','{key}')) 1 account:0");
    assert_eq!(answer(client, &undeclared("account:7")), seventh);
    assert!(answer(client, &undeclared("plain")).text().contains("another N or LAYOUT"));
}

#[test]
fn only_a_prefix_without_keys_gets_other_copies() {
    let cluster = &mut Cluster::with(Options::new(3, 3, 1, 2).together().args(FEW));
    let (client, waiter) = (&mut patient(cluster, 2), &mut patient(cluster, 3));
    let occupied = || Value::Error(OCCUPIED.to_owned());
    waiter.send(&["BLPOP", "c:queue", "0"]).expect("it is sent");
    for (words, expected) in [
        ("SELECT 3", Value::ok()),
        ("SET c:a 1", Value::ok()),
        ("KV.KEYSPACE CREATE c: N 1", occupied()),
        ("GETDEL c:a", Value::bulk("1")),
        ("KV.KEYSPACE CREATE c: N 1", Value::ok()),
        ("SET c:a 2", Value::ok()),
        ("KV.KEYSPACE DROP c:", occupied()),
        ("GETDEL c:a", Value::bulk("2")),
        ("KV.KEYSPACE DROP c:", Value::ok()),
        ("SELECT 0", Value::ok()),
        ("MSETNX c:a 3 other 4", Value::Integer(1)),
    ] {
        assert_eq!(answer(client, words), expected, "{words}");
    }
    assert_eq!(waiter.receive().expect("an answer").error_code(), Some("TRYAGAIN"));
    await_copies(cluster, &[1, 2, 3], "c:a", 3);

    // Nobody misses the only copy of a ring that is not used.
    cluster.kill(3);
    assert_eq!(answer(client, "DBSIZE"), Value::Integer(2));
    assert_eq!(scanned(client).len(), 2);
    until("who is missing is named", WITHIN, || {
        let reply = client.say("KV.KEYSPACE CREATE d: N 2").expect("an answer");
        assert_ne!(reply, Value::ok());
        if reply.text().contains("n3 is out of reach") { Ok(()) } else { Err(reply.text()) }
    });
    assert_eq!(answer(client, "SET d:a 1"), Value::ok());
}

/// A key is there for a part of the time, so shifts fail in any phase, or are done.
#[test]
fn no_write_is_lost_to_a_shift() {
    let cluster = &Cluster::with(Options::new(3, 3, 2, 2).args(FEW));
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            let client = &mut patient(cluster, 1);
            let shifts = ["CREATE c: N 2", "DROP c:", "CREATE c: LAYOUT together", "DROP c:"];
            for words in shifts {
                until("it is done", WITHIN, || {
                    match answer(client, &format!("KV.KEYSPACE {words}")) {
                        reply if reply == Value::ok() => Ok(()),
                        reply => Err(format!("{words}: {reply:?}")),
                    }
                });
            }
            is_over.store(true, Ordering::SeqCst);
        });
        let (writer, reader) = (&mut cluster.client(2), &mut cluster.client(3));
        let mut count = 0;
        until("all shifts are done", WITHIN, || {
            count += 1;
            assert_eq!(answer(writer, &format!("SET c:{count} v")), Value::ok());
            assert_eq!(answer(reader, &format!("GETDEL c:{count}")), Value::bulk("v"));
            if is_over.load(Ordering::SeqCst) { Ok(()) } else { Err(format!("{count} keys")) }
        });
    });
    // DBSIZE counts what the asked node holds, which may hear of the last deletion later.
    until("no key is left in any ring", WITHIN, || {
        match answer(&mut cluster.client(1), "DBSIZE") {
            Value::Integer(0) => Ok(()),
            reply => Err(format!("{reply:?}")),
        }
    });
}

#[test]
fn quorum_keyspace_of_five_copies_on_three_nodes_outlives_one() {
    let cluster = &mut Cluster::with(Options::new(3, 3, 1, 2).args(FEW));
    let mut client = patient(cluster, 1);
    assert_eq!(answer(&mut client, "KV.KEYSPACE CREATE ledger: N 5 LEVEL quorum"), Value::ok());
    assert_eq!(answer(&mut client, "SET ledger:1 a"), Value::ok());
    assert!(cluster.terminate(3).success());
    let serves = |client: &mut Client, value: &str| {
        for key in 2..20 {
            assert_eq!(answer(client, &format!("SET ledger:{key} {value}")), Value::ok());
            assert_eq!(answer(client, &format!("GET ledger:{key}")), Value::bulk(value));
        }
        assert_eq!(answer(client, "GET ledger:1"), Value::bulk("a"));
    };
    serves(&mut client, "b");
    // With more members N is 5, while every vnode still has its three old replicas.
    let ports = free_ports(4);
    let add = |node, at: usize| format!("ADD n{node}=127.0.0.1:{}@{}", ports[at], ports[at + 1]);
    let since = commit(cluster, 1, &format!("{} {}", add(4, 0), add(5, 2)));
    until("n1 applies the change", WITHIN, || {
        let epoch = client.info("quorum", "epoch").expect("INFO");
        if epoch.parse::<u64>().is_ok_and(|epoch| epoch >= since) { Ok(()) } else { Err(epoch) }
    });
    serves(&mut client, "c");
}
