//! Changes of the leader: by a crash, a network partition, a restart or an operator.

use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Instant;

use crate::support::client::{Value, text};
use crate::support::filler::noise;
use crate::support::permits;

use super::group::{
    ALL, await_down, await_field, await_health, await_leader, call, connect, make_leader, number,
    options, others, run, start,
};
use super::traffic::Traffic;

/// RedisRaft #14 and #13: data was gone after a failover, and a forwarded write was repeated.
#[test]
fn appends_through_every_node_survive_failovers_exactly_once() {
    let (mut cluster, _) = start(options(3, ""));
    let traffic = Traffic::start(&cluster, &ALL);
    for _ in 0..3 {
        let leader = await_health(&cluster, &ALL);
        cluster.kill(leader);
        traffic.await_progress(&others(leader));
        cluster.restart(leader);
        traffic.await_progress(&ALL);
    }
    traffic.finish(&cluster, 1);
}

/// RedisRaft #18, #19 and #30: reads were stale or empty after an election or a start.
#[test]
fn first_reads_after_a_restart_of_all_nodes_are_current() {
    let (mut cluster, leader) = start(options(3, ""));
    // The longer the log, the more reads arrive while it is loaded.
    let fill = (0..5_000).map(|i| vec!["SET".to_owned(), format!("filler:{i}"), i.to_string()]);
    connect(&cluster, leader).pipeline(fill).expect("replies");
    for round in 1..=2 {
        assert_eq!(run(&cluster, round, "INCR key"), Value::Integer(round as i64));
        ALL.iter().for_each(|&node| cluster.kill(node));
        ALL.iter().for_each(|&node| cluster.launch(node));
        thread::scope(|scope| {
            for node in ALL {
                let (cluster, expected) = (&cluster, Value::bulk(round.to_string()));
                scope.spawn(move || assert_eq!(run(cluster, node, "GET key"), expected, "n{node}"));
            }
        });
    }
}

/// A read that meets the broken link is queued again. That must not keep the only worker thread
/// from noticing that the link is down.
#[test]
fn followers_that_forward_reads_survive_the_death_of_the_leader() {
    let (mut cluster, _) = start(options(3, "--threads 1"));
    for _ in 0..6 {
        let (leader, is_over) = (await_health(&cluster, &ALL), &AtomicBool::new(false));
        let clients = others(leader).repeat(8).into_iter().map(|node| connect(&cluster, node));
        let (clients, started) = (clients.collect::<Vec<_>>(), &Barrier::new(17));
        thread::scope(|scope| {
            for mut client in clients {
                scope.spawn(move || {
                    started.wait();
                    while !is_over.load(Ordering::SeqCst) {
                        client.run("GET key").expect("a reply");
                    }
                    assert!(call(&mut client, &["GET", "key"]).is_nil());
                });
            }
            started.wait();
            // The followers go on in the middle of their work, and write to the link before they
            // read from it.
            [leader].into_iter().chain(others(leader)).for_each(|node| cluster.freeze(node));
            cluster.kill(leader);
            others(leader).into_iter().for_each(|node| cluster.resume(node));
            is_over.store(true, Ordering::SeqCst);
        });
        cluster.restart(leader);
    }
}

/// RedisRaft #23, and Aerospike's proxy retries: writes that had "failed" took effect.
#[test]
fn rejected_writes_never_take_effect_when_links_break() {
    let (cluster, _) = start(options(3, "").cuttable());
    let traffic = Traffic::start(&cluster, &ALL);
    for cut_off in [1, 2] {
        let leader = await_health(&cluster, &ALL);
        // Forwarded writes are in flight, and the slow links keep their replies in flight too.
        cluster.throttle(leader, 50_000);
        traffic.await_progress(&ALL);
        let followers = others(leader);
        cluster.partition(&[leader], &followers[..cut_off]);
        cluster.throttle(leader, 0);
        traffic.await_progress(&followers[1..]);
        if cut_off == 2 {
            traffic.await_error();
        }
        cluster.heal();
        traffic.await_progress(&ALL);
    }
    traffic.finish(&cluster, 1);
}

/// A deposed leader has run a write that no other replica has, and must undo it.
#[test]
fn uncommitted_write_of_a_deposed_leader_is_never_read() {
    let (mut cluster, leader) = start(options(3, "").cuttable());
    assert_eq!(run(&cluster, leader, "SET key committed"), Value::ok());
    let mut client = connect(&cluster, leader);
    cluster.partition(&[leader], &others(leader));
    let replies = client.pipeline([vec!["APPEND", "key", "+lost"], vec!["GET", "key"]]);
    let replies = replies.expect("replies");
    assert!(replies.iter().all(|reply| reply.error_code().is_some()), "{replies:?}");
    let successor = await_leader(&cluster, &others(leader));
    assert_eq!(run(&cluster, successor, "SET other 1"), Value::ok());
    cluster.heal();
    assert_eq!(run(&cluster, leader, "GET key"), Value::bulk("committed"));
    make_leader(&mut cluster, &ALL, leader);
    assert_eq!(run(&cluster, leader, "GET key"), Value::bulk("committed"));
    assert_eq!(run(&cluster, leader, "GET other"), Value::bulk("1"));
}

/// RedisRaft #25 and #26: after errors, MULTI state and replies were crossed.
#[test]
fn pipelined_transactions_keep_their_replies_during_elections() {
    let (mut cluster, _) = start(options(3, ""));
    let traffic = Traffic::start(&cluster, &[1, 1, 2, 2, 3, 3]);
    for _ in 0..2 {
        let leader = await_health(&cluster, &ALL);
        cluster.freeze(leader);
        traffic.await_progress(&others(leader));
        cluster.resume(leader);
        let leader = await_health(&cluster, &ALL);
        assert_eq!(run(&cluster, leader, "KV.LINEAR TRANSFER"), Value::ok());
        traffic.await_progress(&ALL);
    }
    traffic.finish(&cluster, 1);
}

/// RedisRaft #21: a busy leader was taken for dead.
#[test]
fn long_script_and_large_value_cause_no_election() {
    const SPIN: &str = "local sum = 0 for i = 1, tonumber(ARGV[1]) do sum = sum + i end \
        return redis.call('INCR', KEYS[1])";
    let _machine = permits::exclusive();
    let (cluster, leader) =
        start(options(3, "--request-timeout-ms 30000 --busy-reply-threshold 30000"));
    let (term, traffic) = (number(&cluster, leader, "term"), Traffic::start(&cluster, &ALL));
    let mut client = connect(&cluster, others(leader)[0]);
    // Time stands still within a script, so its length is found by trial.
    for iterations in (22..).map(|exponent| 1u64 << exponent) {
        let began = Instant::now();
        let reply = call(&mut client, &["EVAL", SPIN, "1", "runs", &iterations.to_string()]);
        assert!(matches!(reply, Value::Integer(_)), "{reply:?}");
        // More than the longest election timeout.
        if began.elapsed().as_millis() > 1_300 {
            break;
        }
    }
    // More than one message between nodes carries.
    let value = noise(1, 17 << 20);
    assert_eq!(call(&mut client, &[b"SET", &b"large"[..], &value]), Value::ok());
    assert!(call(&mut client, &["GET", "large"]) == Value::bulk(&value));
    assert_eq!(traffic.finish(&cluster, leader).errors, [""; 0]);
    assert_eq!(ALL.map(|node| number(&cluster, node, "term")), [term; 3]);
}

#[test]
fn minority_answers_clusterdown_to_every_kind_of_request() {
    let (mut cluster, leader) = start(options(3, "").cuttable());
    let [follower, third] = others(leader);
    assert_eq!(run(&cluster, leader, "SET key 1"), Value::ok());
    let mut blocked = [leader, follower].map(|node| connect(&cluster, node));
    blocked.iter_mut().for_each(|client| client.send(&["BLPOP", "queue", "0"]).expect("sent"));
    // One node is silent and the other refuses connections.
    cluster.freeze(third);
    cluster.partition(&[leader], &[follower]);
    for (node, mut blocked) in [leader, follower].into_iter().zip(blocked) {
        await_field(&cluster, node, "leader", "none");
        await_down(&cluster, node);
        let reply = blocked.receive().expect("a reply");
        assert!(reply.error_code().is_some(), "n{node}, BLPOP: {reply:?}");
        let mut client = connect(&cluster, node);
        for words in [
            "MGET key other",
            "MSET key 2 other 2",
            "DEL key",
            "BLPOP queue 0",
            "WATCH key",
            "EVAL return(1) 1 key",
            "DBSIZE",
            "KEYS *",
            "SCAN 0",
            "RANDOMKEY",
            "FLUSHALL",
        ] {
            let reply = client.run(words).expect("a reply");
            assert_eq!(reply.error_code(), Some("CLUSTERDOWN"), "n{node}, {words}: {reply:?}");
        }
        let words = [
            vec!["READONLY"],
            vec!["GET", "key"],
            vec!["MULTI"],
            vec!["INCR", "key"],
            vec!["EXEC"],
        ];
        let replies = connect(&cluster, node).pipeline(words).expect("replies");
        assert_eq!([&replies[1], &replies[4]].map(Value::error_code), [Some("CLUSTERDOWN"); 2]);
        assert_eq!(client.run("PING").expect("a reply").text(), "+PONG\n");
    }
    cluster.heal();
    assert_eq!(run(&cluster, follower, "GET key"), Value::bulk("1"));
}

#[test]
fn rolling_restart_causes_no_error_at_the_other_nodes() {
    let _machine = permits::exclusive();
    let (mut cluster, _) = start(options(3, "--request-timeout-ms 20000"));
    for round in 0..3 {
        let leader = await_health(&cluster, &ALL);
        let node = if round == 0 { others(leader)[0] } else { leader };
        let (traffic, [one, other]) = (Traffic::start(&cluster, &others(node)), others(node));
        let mut blocked = connect(&cluster, one);
        blocked.send(&["BLPOP", "queue", "0"]).expect("sent");
        assert!(cluster.terminate(node).success());
        traffic.await_progress(&[one, other]);
        cluster.restart(node);
        await_health(&cluster, &ALL);
        assert_eq!(run(&cluster, other, "RPUSH queue job"), Value::Integer(1));
        assert_eq!(blocked.receive().expect("a reply").last_string(), Some(&b"job"[..]));
        assert_eq!(traffic.finish(&cluster, node).errors, [""; 0], "round {round}");
    }
}

#[test]
fn watch_and_scan_cursor_survive_a_failover() {
    let (mut cluster, leader) = start(options(3, ""));
    let follower = others(leader)[0];
    let keys: Vec<String> = (0..100).map(|i| format!("key:{i}")).collect();
    assert_eq!(run(&cluster, leader, &format!("MSET {} 0", keys.join(" 0 "))), Value::ok());
    let [mut unchanged, mut changed, mut scanner] = [(); 3].map(|()| connect(&cluster, follower));
    assert_eq!(call(&mut unchanged, &["WATCH", "key:0"]), Value::ok());
    assert_eq!(call(&mut changed, &["WATCH", "key:1"]), Value::ok());
    let mut found = Vec::new();
    let mut scan = |cursor: &str| {
        let reply = call(&mut scanner, &["SCAN", cursor]);
        let Value::Array(page) = &reply else { panic!("SCAN answers {reply:?}") };
        found.extend(page[1].lines());
        text(&page[0])
    };
    let mut cursor = scan("0");
    assert_ne!(cursor, "0");
    cluster.kill(leader);
    await_leader(&cluster, &others(leader));
    assert_eq!(run(&cluster, follower, "SET key:1 0"), Value::ok());
    let exec = [vec!["MULTI"], vec!["INCR", "key:2"], vec!["EXEC"]];
    assert_eq!(changed.pipeline(exec.clone()).expect("replies")[2], Value::NilArray);
    assert_eq!(
        unchanged.pipeline(exec).expect("replies")[2],
        Value::Array(vec![Value::Integer(1)])
    );
    while cursor != "0" {
        cursor = scan(&cursor);
    }
    keys.iter().for_each(|key| assert!(found.contains(&format!("  \"{key}\"")), "{key}"));
}
