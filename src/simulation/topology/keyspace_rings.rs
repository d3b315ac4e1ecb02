//! Keyspace rings: keyspaces with their own replication factor (N) or layout.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::platform::thread;
use crate::simulation::seeds::simulate;
use crate::support::admin::{
    WITHIN, await_change, await_status, check_keys, commit, coordinator, create_keyspace,
    launch_joiner, write_keys,
};
use crate::support::bank::Bank;
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::hosts::free_ports;
use crate::support::poll::until;

const FEW_VNODES: &str = "--vnodes 32";

const OCCUPIED: &str = "ERR there are keys with this prefix, and N or LAYOUT can change only for an empty prefix: \
     nothing was done";

/// Retries a command until it is not rejected, and returns the reply.
fn run_until_accepted(client: &mut Client, words: &str) -> Value {
    until("it is answered", WITHIN, || match client.run(words).expect("an answer") {
        reply if reply.is_rejection() => Err(format!("{words}: {reply:?}")),
        reply => Ok(reply),
    })
}

fn long_timeout_client(cluster: &Cluster, node: usize) -> Client {
    Client::connect_within(cluster.address(node), WITHIN).expect("the node is up")
}

/// Waits until exactly `copies` of `nodes` store `key`.
fn await_copies(cluster: &Cluster, nodes: &[usize], key: &str, copies: usize) {
    let stores_key = |node: &&usize| {
        let mut client = cluster.client(**node);
        let Value::Integer(slot) =
            run_until_accepted(&mut client, &format!("CLUSTER KEYSLOT {key}"))
        else {
            panic!("no slot")
        };
        let slot_keys =
            run_until_accepted(&mut client, &format!("CLUSTER GETKEYSINSLOT {slot} 100"));
        matches!(slot_keys, Value::Array(keys) if keys.contains(&Value::bulk(key)))
    };
    until("it has its copies", WITHIN, || match nodes.iter().filter(stores_key).count() {
        count if count == copies => Ok(()),
        count => Err(format!("{key}: {count}")),
    });
}

fn scan_all(client: &mut Client) -> BTreeSet<String> {
    let (mut cursor, mut found) = ("0".to_owned(), BTreeSet::new());
    let text = |one: &Value| String::from_utf8_lossy(one.last_string().unwrap()).into_owned();
    loop {
        let Value::Array(page) = run_until_accepted(client, &format!("SCAN {cursor}")) else {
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
fn each_keyspace_has_its_own_replication_factor() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(5, 3, 1, 2).args(FEW_VNODES));
        let all = [1, 2, 3, 4, 5];
        create_keyspace(cluster, 1, "cache: N 1");
        create_keyspace(cluster, 2, "key: N 5 LEVEL quorum");
        let client = &mut cluster.client(3);
        for (key, replicas) in [("key:a", 2), ("plain", 1), ("cache:a", 0)] {
            assert_eq!(run_until_accepted(client, &format!("SET {key} 1")), Value::ok());
            assert_eq!(run_until_accepted(client, "WAIT 0 0"), Value::Integer(replicas));
        }
        for (key, copies) in [("cache:a", 1), ("plain", 3), ("key:a", 5)] {
            await_copies(cluster, &all, key, copies);
        }
        assert_eq!(run_until_accepted(client, "EXISTS cache:a plain key:a"), Value::Integer(3));
        assert_eq!(run_until_accepted(client, "DBSIZE"), Value::Integer(3));
        assert_eq!(scan_all(client), ["cache:a", "key:a", "plain"].map(str::to_owned).into());
        for words in ["RENAME cache:{a} {a}", "SORT {a} BY key:{a}*", "BLPOP key:{a} cache:{a} 0"] {
            assert_eq!(
                run_until_accepted(client, words).error_code(),
                Some("CROSSSLOT"),
                "{words}"
            );
        }
        assert_eq!(run_until_accepted(client, "FLUSHALL"), Value::ok());
        for key in ["cache:a", "plain", "key:a"] {
            await_copies(cluster, &all, key, 0);
        }

        // Loses two disks of five. With three copies, some keys would lose their majority.
        write_keys(cluster, 1, 1);
        for node in [1, 2] {
            cluster.kill(node);
            cluster.wipe(node);
        }
        check_keys(cluster, 3, 1);
        write_keys(cluster, 4, 2);
        cluster.launch(1);
        cluster.launch(2);
        cluster.await_all();
        await_copies(cluster, &all, "key:7", 5);
        all.into_iter().for_each(|node| cluster.kill(node));
        all.into_iter().for_each(|node| cluster.launch(node));
        cluster.await_all();
        check_keys(cluster, 1, 2);
    });
}

#[test]
fn keyspace_stays_together_through_membership_changes() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(3, 3, 2, 2).joiners(1).args(FEW_VNODES));
        create_keyspace(cluster, 1, "account: LAYOUT together");
        create_keyspace(cluster, 1, "key: N 4");
        let bank = Bank::open(&mut cluster.client(1), 20);
        let first = coordinator(&mut cluster.client(1), "account:0");
        let (remaining, mut round) = ([first % 3 + 1, (first + 1) % 3 + 1, 4], 0);
        bank.run_transfers(&[cluster.address(remaining[0])], 2, |transfers| {
            transfers.await_progress(50);
            launch_joiner(cluster, 2);
            cluster.await_all();
            await_change(cluster, remaining[0], &mut round);
            await_copies(cluster, &[1, 2, 3, 4], "key:7", 4);
            transfers.await_progress(50);
            bank.check(cluster, &[1, 2, 3, 4], "with four members");
            commit(cluster, remaining[0], &format!("REMOVE n{first}"));
            await_change(cluster, remaining[0], &mut round);
            transfers.await_progress(50);
        });
        bank.await_sum(cluster, &remaining, "without its first coordinator");
        await_copies(cluster, &remaining, "account:0", 3);
        check_keys(cluster, 4, round);

        let client = &mut cluster.client(4);
        assert_eq!(run_until_accepted(client, "RENAME a b").error_code(), Some("CROSSSLOT"));
        assert_eq!(run_until_accepted(client, "RPUSH account:in 7 8"), Value::Integer(2));
        assert_eq!(
            run_until_accepted(client, "BLMOVE account:in account:out LEFT LEFT 0"),
            Value::bulk("7")
        );
        let seventh = run_until_accepted(client, "GET account:7");
        assert_eq!(
            run_until_accepted(client, "SORT account:out GET account:*"),
            Value::Array(vec![seventh.clone()])
        );
        let undeclared = |key: &str| format!("EVAL return(redis.call('GET','{key}')) 1 account:0");
        assert_eq!(run_until_accepted(client, &undeclared("account:7")), seventh);
        assert!(
            run_until_accepted(client, &undeclared("plain")).text().contains("another N or LAYOUT")
        );
    });
}

#[test]
fn only_an_empty_prefix_can_change_its_ring() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(3, 3, 1, 2).together().args(FEW_VNODES));
        let (client, waiter) =
            (&mut long_timeout_client(cluster, 2), &mut long_timeout_client(cluster, 3));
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
            assert_eq!(run_until_accepted(client, words), expected, "{words}");
        }
        assert_eq!(waiter.receive().expect("an answer").error_code(), Some("TRYAGAIN"));
        await_copies(cluster, &[1, 2, 3], "c:a", 3);

        // Losing the only replica of an unused ring affects no request.
        cluster.kill(3);
        assert_eq!(run_until_accepted(client, "DBSIZE"), Value::Integer(2));
        assert_eq!(scan_all(client).len(), 2);
        until("the error names the unreachable node", WITHIN, || {
            let reply = client.run("KV.KEYSPACE CREATE d: N 2").expect("an answer");
            assert_ne!(reply, Value::ok());
            if reply.text().contains("n3 is unreachable") { Ok(()) } else { Err(reply.text()) }
        });
        assert_eq!(run_until_accepted(client, "SET d:a 1"), Value::ok());
    });
}

/// A new leader learns only from their next reports that the members are up.
#[test]
fn keyspace_is_created_right_after_an_election() {
    simulate(|| {
        let cluster = &Cluster::with(Options::new(4, 3, 1, 2).args(FEW_VNODES));
        let client = &mut long_timeout_client(cluster, 1);
        await_status(cluster, 1, |line| line.starts_with("leader n") && line != "leader none");
        assert_eq!(client.run("KV.KEYSPACE CREATE a: N 2").expect("an answer"), Value::ok());
    });
}

/// As in a set-up script: each change is sent while the one before is still settling.
#[test]
fn consecutive_changes_need_no_retry_while_all_members_are_up() {
    simulate(|| {
        let cluster = &Cluster::with(Options::new(3, 3, 1, 2).args(FEW_VNODES));
        let client = &mut long_timeout_client(cluster, 2);
        for words in [
            "KV.KEYSPACE CREATE a: LEVEL quorum POLICY noeviction",
            "KV.KEYSPACE CREATE b: LEVEL linear",
            "KV.KEYSPACE DROP a:",
            "KV.KEYSPACE DROP b:",
            "KV.CLUSTER COMMIT WEIGHT n1 2",
            "KV.KEYSPACE CREATE c: N 2",
        ] {
            let reply = client.run(words).expect("an answer");
            assert_eq!(reply.error_code(), None, "{words}: {reply:?}");
        }
    });
}

/// A key exists part of the time, so a prefix move may fail in any phase, or succeed.
#[test]
fn prefix_move_loses_no_write() {
    simulate(|| {
        let cluster = &Cluster::with(Options::new(3, 3, 2, 2).args(FEW_VNODES));
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| {
                let client = &mut long_timeout_client(cluster, 1);
                let prefix_moves =
                    ["CREATE c: N 2", "DROP c:", "CREATE c: LAYOUT together", "DROP c:"];
                for words in prefix_moves {
                    until("it is done", WITHIN, || {
                        match run_until_accepted(client, &format!("KV.KEYSPACE {words}")) {
                            reply if reply == Value::ok() => Ok(()),
                            reply => Err(format!("{words}: {reply:?}")),
                        }
                    });
                }
                is_over.store(true, Ordering::SeqCst);
            });
            let (writer, reader) = (&mut cluster.client(2), &mut cluster.client(3));
            let mut count = 0;
            until("all prefix moves are done", WITHIN, || {
                count += 1;
                assert_eq!(run_until_accepted(writer, &format!("SET c:{count} v")), Value::ok());
                assert_eq!(
                    run_until_accepted(reader, &format!("GETDEL c:{count}")),
                    Value::bulk("v")
                );
                if is_over.load(Ordering::SeqCst) { Ok(()) } else { Err(format!("{count} keys")) }
            });
        });
        // DBSIZE counts the keys at the queried node, which may receive the last deletion later.
        until("no key is left in any ring", WITHIN, || {
            match run_until_accepted(&mut cluster.client(1), "DBSIZE") {
                Value::Integer(0) => Ok(()),
                reply => Err(format!("{reply:?}")),
            }
        });
    });
}

#[test]
fn quorum_keyspace_with_n5_on_three_nodes_survives_one_failure() {
    simulate(|| {
        let cluster = &mut Cluster::with(Options::new(3, 3, 1, 2).args(FEW_VNODES));
        let mut client = long_timeout_client(cluster, 1);
        assert_eq!(
            run_until_accepted(&mut client, "KV.KEYSPACE CREATE ledger: N 5 LEVEL quorum"),
            Value::ok()
        );
        assert_eq!(run_until_accepted(&mut client, "SET ledger:1 a"), Value::ok());
        assert!(cluster.terminate(3).success());
        let serves = |client: &mut Client, value: &str| {
            for key in 2..20 {
                assert_eq!(
                    run_until_accepted(client, &format!("SET ledger:{key} {value}")),
                    Value::ok()
                );
                assert_eq!(
                    run_until_accepted(client, &format!("GET ledger:{key}")),
                    Value::bulk(value)
                );
            }
            assert_eq!(run_until_accepted(client, "GET ledger:1"), Value::bulk("a"));
        };
        serves(&mut client, "b");
        // With more members N is 5, while every vnode still has its three old replicas.
        let ports = free_ports(4);
        let add =
            |node, at: usize| format!("ADD n{node}=127.0.0.1:{}@{}", ports[at], ports[at + 1]);
        let since = commit(cluster, 1, &format!("{} {}", add(4, 0), add(5, 2)));
        until("n1 applies the change", WITHIN, || {
            let epoch = client.info("quorum", "epoch").expect("INFO");
            if epoch.parse::<u64>().is_ok_and(|epoch| epoch >= since) { Ok(()) } else { Err(epoch) }
        });
        serves(&mut client, "c");
    });
}
