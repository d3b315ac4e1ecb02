//! A node that has lost writes neither reuses their dots, nor answers without them.

use crate::simulation::seeds::simulate;
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::hosts::Backup;
use crate::support::poll::until;

use super::{
    EVENTUAL, FILLERS, QUORUM, WITHIN, assert_each_reply, assert_never_wrong, await_equal,
    random_text, replica_size, run, run_each, settle, slow_down_links, start, try_run,
};

fn await_log(cluster: &Cluster, node: usize, text: &str) {
    until(text, WITHIN, || {
        cluster.log_text(node).contains(text).then_some(()).ok_or_else(|| "not logged".to_owned())
    });
}

/// Copies the disk of n1 while it is shut down. The peers meet a later start of it.
fn back_up_first(cluster: &mut Cluster) -> Backup {
    assert!(cluster.terminate(1).success());
    let backup = cluster.back_up(1);
    cluster.restart(1);
    cluster.await_settled();
    backup
}

/// Asserts that n1 and n3 wait for n2, which has the only copy of `key`.
fn assert_key_waits_for_second(cluster: &mut Cluster) {
    let value = Value::bulk("kept");
    // A restart must not end the wait.
    for _ in 0..2 {
        cluster.launch(1);
        assert_never_wrong(cluster, 1, "GET key", &value);
        assert!(cluster.terminate(1).success());
    }
    [1, 2].into_iter().for_each(|node| cluster.launch(node));
    assert_eq!(run(cluster, 1, "GET key"), value);
}

#[test]
fn write_after_a_power_cut_does_not_remove_the_lost_ones() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "--appendfsync no");
        run(cluster, 1, "SADD set before");
        cluster.lose_unsynced(1);
        [2, 3].into_iter().for_each(|node| cluster.kill(node));
        cluster.launch(1);
        run(cluster, 1, "KV.QUORUM W 1 SADD set after");
        [2, 3].into_iter().for_each(|node| cluster.restart(node));
        await_equal(cluster);
        assert_eq!(run(cluster, 2, "SCARD set"), Value::Integer(2));
    });
}

#[test]
fn older_directory_waits_for_the_only_other_copy() {
    simulate(|| {
        let cluster = &mut start(3, QUORUM, "");
        let backup = back_up_first(cluster);
        cluster.partition(&[3], &[1, 2]);
        run(cluster, 1, "SET key kept");
        [1, 2].into_iter().for_each(|node| cluster.kill(node));
        cluster.restore(1, &backup);
        cluster.heal();
        assert_key_waits_for_second(cluster);
    });
}

/// No peer knows a later start of n1, so only the directory itself can tell.
#[test]
fn copy_of_a_running_node_waits_for_the_only_other_copy() {
    simulate(|| {
        let cluster = &mut start(3, QUORUM, "");
        run(cluster, 1, "KV.QUORUM W 3 SET key old");
        settle();
        let copy = cluster.copy_dir(1);
        cluster.partition(&[3], &[1, 2]);
        run(cluster, 1, "SET key kept");
        [1, 2].into_iter().for_each(|node| cluster.kill(node));
        cluster.put_dir(1, copy);
        cluster.heal();
        assert_key_waits_for_second(cluster);
    });
}

/// The directory is the node's own, so after a restart only its record of the recovery tells.
#[test]
fn node_after_a_power_cut_waits_for_the_only_other_copy() {
    simulate(|| {
        let cluster = &mut start(3, QUORUM, "--appendfsync no");
        cluster.partition(&[3], &[1, 2]);
        run(cluster, 1, "SET key kept");
        cluster.lose_unsynced(1);
        cluster.kill(2);
        cluster.heal();
        assert_key_waits_for_second(cluster);
    });
}

#[test]
fn volume_that_is_mounted_again_waits_for_the_only_other_copy() {
    simulate(|| {
        let cluster = &mut start(3, QUORUM, "--appendfsync no");
        cluster.partition(&[3], &[1, 2]);
        run(cluster, 1, "SET key kept");
        cluster.remount(1);
        cluster.kill(2);
        cluster.heal();
        assert_key_waits_for_second(cluster);
    });
}

/// Its starts then outnumber those that the peers have met, and they have restarted too.
#[test]
fn older_directory_is_recognised_after_it_was_started_in_isolation() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        let backup = back_up_first(cluster);
        (1..=3).for_each(|node| assert!(cluster.terminate(node).success()));
        cluster.restore(1, &backup);
        for _ in 0..3 {
            cluster.launch(1);
            run(cluster, 1, "PING");
            assert!(cluster.terminate(1).success());
        }
        (1..=3).for_each(|node| cluster.launch(node));
        await_log(cluster, 1, "data directory is older than a peer's record");
    });
}

#[test]
fn peer_is_recorded_as_absent_only_when_its_writes_are_synced() {
    simulate(|| {
        let cluster = &mut start(3, QUORUM, "--appendfsync no");
        cluster.partition(&[3], &[1, 2]);
        settle();
        run(cluster, 1, "SET key kept");
        cluster.kill(2);
        settle();
        cluster.lose_unsynced(1);
        cluster.heal();
        cluster.launch(1);
        assert_eq!(run(cluster, 1, "GET key"), Value::bulk("kept"));
    });
}

#[test]
fn peer_that_has_returned_is_awaited_again_after_a_power_cut() {
    simulate(|| {
        let cluster = &mut start(3, QUORUM, "--appendfsync no");
        cluster.kill(2);
        settle();
        cluster.restart(2);
        cluster.await_settled();
        cluster.partition(&[3], &[1, 2]);
        settle();
        run(cluster, 1, "SET key kept");
        cluster.lose_unsynced(1);
        cluster.kill(2);
        cluster.heal();
        assert_key_waits_for_second(cluster);
    });
}

/// Fills the disk of `full` with writes through `writer`, until it notices.
pub(super) fn fill_disk(cluster: &Cluster, full: usize, writer: usize) {
    let value = (0..100).map(|_| fastrand::u128(..).to_string()).collect::<String>();
    run_each(cluster, writer, 0..8, &format!("KV.QUORUM W 1 SET filler:# {value}"));
    cluster.set_disk_full(full, true);
    let has_failed = |nth: usize| {
        let write = |words: String| try_run(cluster, writer, &format!("KV.QUORUM W 1 {words}"));
        if write(format!("SET filler:{} {value}", nth % 8)).error_code().is_some() {
            // It may use the reserve.
            write(format!("EXPIRE filler:{} {}", nth % 8, 100_000 + nth));
        }
        cluster.log_text(full).contains("WAL is not writable; rejecting")
    };
    assert!((0..10_000).any(has_failed), "n{full} still writes");
}

#[test]
fn writes_dropped_on_a_full_disk_are_restored_during_an_unfinished_recovery() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "--segment-size 1mb");
        cluster.kill(2);
        cluster.kill_and_wipe(3);
        cluster.restart(3);
        run(cluster, 1, "SET key acknowledged-by-n3");
        fill_disk(cluster, 3, 1);
        settle();
        run_each(cluster, 1, 0..20, "KV.QUORUM W 1 SADD dropped #");
        run_each(cluster, 1, 0..300, &format!("KV.QUORUM W 1 SET long:# {}", random_text(9_000)));
        let count = replica_size(cluster, 1);
        slow_down_links();
        cluster.throttle(3, 200_000);
        cluster.set_disk_full(3, false);
        run(cluster, 1, "SET key acknowledged-by-n3-again");
        cluster.kill(1);
        assert_eq!(run(cluster, 3, "SCARD dropped"), Value::Integer(20));
        assert_eq!(replica_size(cluster, 3), count);
    });
}

/// Its links break at that moment, and it does not store what arrives on the new ones. Which of
/// the two nodes dials decides which one sees the new link first.
#[test]
fn replica_whose_disk_fills_up_acknowledges_only_what_it_stores() {
    simulate(|| {
        for (full, writer) in [(2, 3), (3, 2)] {
            let args = "--vnodes 8 --segment-size 1mb --uncertain-closes no";
            let cluster = &mut Cluster::with(Options::new(3, 3, 1, 2).args(args));
            cluster.kill(1);
            settle();
            slow_down_links();
            fill_disk(cluster, full, writer);
            let send = |nth: usize| {
                let mut client = cluster.client(writer);
                client.send(&["SET", &format!("key:{nth}"), "1"]).expect("it is sent");
                client
            };
            for (nth, mut client) in Vec::from_iter((0..500).map(send)).into_iter().enumerate() {
                assert_ne!(client.receive().expect("a reply"), Value::ok(), "key:{nth}");
            }
        }
    });
}

/// New nodes of level `quorum` announce in their handshakes that they do not count yet.
#[test]
fn large_write_to_full_disks_is_not_acknowledged_on_links_from_a_recovery() {
    simulate(|| {
        for commands in ["HSET hash field LONG", "MULTI;HSET hash field LONG;SET key 1;EXEC"] {
            let cluster = &start(3, QUORUM, "--segment-size 1mb");
            // With less, they would report that only their reserve is left.
            [2, 3].into_iter().for_each(|node| cluster.set_disk_space(node, Some(1 << 20)));
            let (mut client, long) = (cluster.client(1), random_text(3 << 20));
            let send = |words: &str| client.run(&words.replace("LONG", &long)).expect("a reply");
            let reply = Vec::from_iter(commands.split(';').map(send)).pop().unwrap();
            assert_eq!(reply.error_code(), Some("UNCERTAIN"), "{commands}: {reply:?}");
        }
    });
}

/// Only the coordinator's memory has it, from which the replicas are repaired.
#[test]
fn transaction_that_overruns_the_disk_stays_whole_when_its_coordinator_crashes() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "--segment-size 1mb");
        let script = "for i = 1, 60 do redis.call('SET', i, ARGV[1]) end";
        run(cluster, 1, "SET other 1");
        settle();
        slow_down_links();
        cluster.exhaust_quota(1);
        let reply = cluster.client(1).call(&["EVAL", script, "0", &random_text(50_000)]);
        assert!(reply.is_err(), "the connection closes: {reply:?}");
        until("a replica has a key", WITHIN, || {
            let has_any = |node| replica_size(cluster, node) != Value::Integer(1);
            [2, 3].into_iter().any(has_any).then_some(()).ok_or_else(String::new)
        });
        cluster.kill(1);
        cluster.set_disk_full(1, false);
        cluster.restart(1);
        await_equal(cluster);
        assert_eq!(replica_size(cluster, 1), Value::Integer(61));
    });
}

#[test]
fn exchange_sends_no_entries_to_a_full_disk() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "--segment-size 1mb");
        let count = |cluster: &Cluster, field| -> u64 {
            cluster.client(2).info("peers", field).expect("INFO").parse().expect("a number")
        };
        fill_disk(cluster, 3, 1);
        settle();
        run_each(cluster, 1, 0..FILLERS, "SET key:# 1");
        let before = ["exchanges", "exchange_entries_sent"].map(|field| count(cluster, field));
        cluster.kill(1);
        settle();
        assert!(count(cluster, "exchanges") > before[0], "n3 may have the last writes of n1");
        assert_eq!(count(cluster, "exchange_entries_sent"), before[1]);
        cluster.set_disk_full(3, false);
        cluster.restart(1);
        await_equal(cluster);
    });
}

#[test]
fn watermark_does_not_pass_writes_that_a_full_disk_has_dropped() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "--segment-size 1mb");
        fill_disk(cluster, 3, 1);
        settle();
        run_each(cluster, 1, 0..40, "MSET kept:# 1 gone:# 1");
        run_each(cluster, 1, 0..40, "DEL gone:#");
        settle();
        cluster.set_disk_full(3, false);
        await_equal(cluster);
        assert_eq!(replica_size(cluster, 1), Value::Integer(48));
    });
}

/// A refilled node serves some round trips before it votes.
#[test]
fn diagnosis_is_clean_only_when_a_refilled_node_votes_again() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        run(cluster, 1, "KV.KEYSPACE CREATE bank: LEVEL linear");
        let mut rng = fastrand::Rng::with_seed(1);
        let value = String::from_iter((0..10_000).map(|_| rng.alphanumeric()));
        run_each(cluster, 1, 0..100, &format!("SET bank:# {value}"));
        cluster.kill_and_wipe(1);
        settle();
        slow_down_links();
        cluster.launch(1);
        until("no problem is left", WITHIN, || match try_run(cluster, 1, "KV.DIAGNOSE") {
            Value::Array(problems) if problems.is_empty() => Ok(()),
            other => Err(other.text()),
        });
        cluster.kill(2);
        assert_eq!(run(cluster, 1, "GET bank:0"), Value::bulk(&value));
        run(cluster, 1, "ACL SETUSER reader");
    });
}

#[test]
fn write_beyond_the_preallocated_space_is_rejected_and_reads_continue() {
    simulate(|| {
        for level in ["quorum", "linear"] {
            let (cluster, long) =
                (&start(1, (1, 1, 1), "--segment-size 1mb"), random_text(3 << 20));
            run(cluster, 1, &format!("KV.KEYSPACE CREATE k: LEVEL {level}"));
            for command in ["SET k:string", "HSET k:hash field", "RPUSH k:list"] {
                run(cluster, 1, &format!("{command} {long}"));
            }
            run(cluster, 1, "SET k:key old");
            settle();
            cluster.set_disk_full(1, true);
            for command in [
                "SET k:key LONG",
                "MSET k:key new k:other LONG",
                "APPEND k:string LONG",
                "COPY k:string k:key REPLACE",
                "RENAME k:string k:key",
                "RENAME k:hash k:key",
                "EXPIRE k:string 1000",
                "BITOP NOT k:key k:string",
                "LMOVE k:list k:other LEFT LEFT",
                "EVAL redis.call('set',KEYS[1],redis.call('get',KEYS[2])) 2 k:key k:string",
            ] {
                let reply = try_run(cluster, 1, &command.replace("LONG", &long));
                assert_eq!(reply.error_code(), Some("MISCONF"), "{level}: {command}");
                assert_eq!(try_run(cluster, 1, "GET k:key"), Value::bulk("old"), "{command}");
                let left = try_run(cluster, 1, "EXISTS k:string k:hash k:list k:other");
                assert_eq!(left, Value::Integer(3), "{command}");
            }
        }
    });
}

#[test]
fn transaction_that_overruns_the_disk_stays_whole_and_reads_continue() {
    const SCRIPT: &str = "EVAL for\ti=1,60\tdo\tredis.call('set',KEYS[1]..i,ARGV[1])end 1 k: SHORT";
    const TRANSACTIONS: [&str; 3] = [
        SCRIPT,
        "MULTI;SET k:1 new;COPY k:long k:60;EXEC",
        "MULTI;COPY k:long k:1;SET k:60 new;EXEC",
    ];
    let check = |nodes: usize, level: &str, transaction: &str| {
        let quorum = if nodes == 1 { (1, 1, 1) } else { EVENTUAL };
        let cluster = &mut start(nodes, quorum, "--segment-size 1mb");
        let case = format!("{nodes} nodes, {level}, {transaction}");
        run(cluster, 1, &format!("KV.KEYSPACE CREATE k: LEVEL {level}"));
        run(cluster, 1, &format!("SET k:long {}", random_text(3 << 20)));
        run_each(cluster, 1, 0..FILLERS, "SET k:other# old");
        settle();
        (1..=nodes).for_each(|node| cluster.set_disk_full(node, true));
        // Otherwise it would be undone, like the others.
        if transaction == SCRIPT {
            (1..=nodes).for_each(|node| cluster.exhaust_quota(node));
        }
        let mut client = Client::connect(cluster.address(1)).unwrap();
        let commands = transaction.replace("SHORT", &random_text(50_000));
        let send = |words: &str| client.call(&Vec::from_iter(words.split(' ')));
        let reply = Vec::from_iter(commands.split(';').map(send)).pop().unwrap();
        assert!(matches!(reply, Err(_) | Ok(Value::Error(_))), "{case}: {reply:?}");
        (1..=nodes).for_each(|node| cluster.set_disk_full(node, true));
        for nth in 0..FILLERS {
            assert_eq!(run(cluster, 1, &format!("GET k:other{nth}")), Value::bulk("old"), "{case}");
            run(cluster, 1, &format!("EXISTS k:long k:other{nth}"));
            run(cluster, 1, &format!("TTL k:other{nth}"));
            run(cluster, 1, &format!("LCS k:other0 k:other{nth}"));
        }
        // What is not in the WAL must not be seen. A coordinator closes the connection instead, or
        // answers a forwarded read with UNCERTAIN.
        for (words, expected) in [
            ("EXISTS k:1 k:60", Value::Integer(0)),
            ("KEYS k:60", Value::Array(Vec::new())),
            ("DBSIZE", Value::Integer(FILLERS as i64 + 1)),
        ] {
            assert_each_reply(cluster, 1, words, &|reply| {
                *reply == expected
                    || reply.is_rejection()
                    || reply.error_code() == Some("UNCERTAIN")
            });
        }
        (1..=nodes).for_each(|node| cluster.set_disk_full(node, false));
        run(cluster, 1, "SET k:other0 new");
        settle();
        let found = run(cluster, 1, "EXISTS k:1 k:60");
        assert!(matches!(found, Value::Integer(0 | 2)), "{case}: {found:?}");
    };
    simulate(move || {
        for (nodes, level) in [(1, "quorum"), (3, "eventual"), (1, "linear"), (3, "linear")] {
            TRANSACTIONS.iter().for_each(|transaction| check(nodes, level, transaction));
        }
    });
}

#[test]
fn scripts_and_reads_across_shards_continue_on_a_full_disk() {
    simulate(|| {
        for level in ["quorum", "linear LAYOUT spread"] {
            let cluster = &start(1, (1, 1, 1), "--segment-size 1mb");
            run(cluster, 1, &format!("KV.KEYSPACE CREATE k: LEVEL {level}"));
            run(cluster, 1, "MSET k:{a} 1 k:{b} 2");
            cluster.set_disk_full(1, true);
            let write =
                |nth| try_run(cluster, 1, &format!("SET k:{{a}}{nth} {}", random_text(9_000)));
            assert!((0..1_000).any(|nth| write(nth).error_code() == Some("MISCONF")));
            assert_eq!(try_run(cluster, 1, "EXISTS k:{a} k:{b}"), Value::Integer(2), "{level}");
            let eval = |name| {
                try_run(cluster, 1, &format!("EVAL return(redis.call('{name}',KEYS[1])) 1 k:{{a}}"))
            };
            assert_eq!(eval("incr").error_code(), Some("MISCONF"), "{level}");
            assert_eq!(eval("get"), Value::bulk("1"), "{level}");
            assert_eq!(eval("del"), Value::Integer(1), "{level}");
        }
    });
}

#[test]
fn reads_continue_while_most_disks_are_full() {
    let check = |nodes: usize, level: &str, spared: usize| {
        let cluster = &start(nodes, EVENTUAL, "--segment-size 1mb");
        let case = format!("{nodes} nodes, {level}, all but n{spared}");
        run(cluster, 1, &format!("KV.KEYSPACE CREATE k: LEVEL {level}"));
        run(cluster, 1, "MSET k:{a}x 1 k:{a}y 2");
        settle();
        (1..=nodes).for_each(|node| cluster.set_disk_full(node, node != spared));
        let is_rejected = |nth: &usize| {
            let write = format!("MSET k:{{a}}{nth} {} k:{{a}}last {nth}", random_text(60_000));
            try_run(cluster, nth % nodes + 1, &write) != Value::ok()
        };
        assert!((0..1_000).filter(is_rejected).nth(12).is_some(), "{case}");
        settle();
        for node in 1..=nodes {
            let read = |words| try_run(cluster, node, words);
            assert_eq!(read("GET k:{a}x"), Value::bulk("1"), "{case}, at n{node}");
            assert_eq!(read("EXISTS k:{a}x k:{a}y"), Value::Integer(2), "{case}, at n{node}");
            let listed = Value::Array(vec![Value::bulk("k:{a}x")]);
            assert_eq!(read("KEYS *x"), listed, "{case}, at n{node}");
            let script = read("EVAL_RO return(redis.call('get',KEYS[1])) 1 k:{a}y");
            assert_eq!(script, Value::bulk("2"), "{case}, at n{node}");
        }
        (1..=nodes).for_each(|node| cluster.set_disk_full(node, false));
        run(cluster, 1, "SET k:{a}x new");
    };
    simulate(move || {
        for level in ["eventual", "quorum", "linear"] {
            [(3, 0), (3, 1), (3, 2), (4, 0)]
                .into_iter()
                .for_each(|(n, spared)| check(n, level, spared));
        }
    });
}

#[test]
fn node_that_has_space_again_does_not_wait_for_an_absent_one() {
    simulate(|| {
        let cluster = &mut start(3, QUORUM, "--segment-size 1mb");
        cluster.set_disk_full(3, true);
        run_each(cluster, 1, 0..60, &format!("SET filler:# {}", random_text(60_000)));
        await_log(cluster, 3, "WAL is not writable; rejecting");
        run(cluster, 1, "SET key missed");
        assert_eq!(run(cluster, 3, "GET key"), Value::bulk("missed"));
        cluster.kill(1);
        cluster.set_disk_full(3, false);
        assert_eq!(run(cluster, 3, "SET key new GET"), Value::bulk("missed"));
    });
}

#[test]
fn cluster_that_starts_on_full_disks_serves_reads() {
    simulate(|| {
        for quorum in [EVENTUAL, QUORUM] {
            let cluster = &mut start(3, quorum, "--segment-size 1mb");
            run(cluster, 1, "KV.QUORUM W 3 SET key old");
            (1..=3).for_each(|node| assert!(cluster.terminate(node).success()));
            (1..=3).for_each(|node| cluster.power_off(node));
            (1..=3).for_each(|node| cluster.set_disk_space(node, Some(4 << 10)));
            (1..=3).for_each(|node| cluster.launch(node));
            (1..=3).for_each(|node| await_log(cluster, node, "WAL is not writable; rejecting"));
            settle();
            (1..=3).for_each(|node| assert_eq!(run(cluster, node, "GET key"), Value::bulk("old")));
        }
    });
}

#[test]
fn disks_that_fill_while_the_cluster_is_stopped_leave_linear_reads() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "--segment-size 1mb");
        run(cluster, 1, "KV.KEYSPACE CREATE k: LEVEL linear");
        run(cluster, 1, "SET k:a old");
        settle();
        (1..=3).for_each(|node| assert!(cluster.terminate(node).success()));
        (1..=3).for_each(|node| cluster.set_disk_space(node, Some(16 << 10)));
        (1..=3).for_each(|node| cluster.launch(node));
        settle();
        (1..=3).for_each(|node| assert_eq!(run(cluster, node, "GET k:a"), Value::bulk("old")));
    });
}

#[test]
fn compaction_on_a_full_disk_leaves_space_for_linear_reads() {
    simulate(|| {
        let cluster = &start(1, (1, 1, 1), "--segment-size 1mb");
        run(cluster, 1, "KV.KEYSPACE CREATE k: LEVEL linear");
        let value = random_text(20_000);
        run_each(cluster, 1, 0..200, &format!("SET k:# {value}"));
        run_each(cluster, 1, 100..200, &format!("SET k:# {value}"));
        // Another program takes whatever compaction frees.
        let has_failed = |_| {
            cluster.set_disk_full(1, true);
            try_run(cluster, 1, &format!("SET k:199 {value}"));
            cluster.log_text(1).contains("compaction failed")
        };
        assert!((0..20_000).any(has_failed));
        settle();
        assert!(try_run(cluster, 1, "GET k:0") == Value::bulk(&value));
    });
}
