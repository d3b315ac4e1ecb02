//! Changes of the leader: by a crash, a network partition, a restart or an operator.

use crate::platform::thread;
use crate::simulation::seeds::simulate;
use crate::support::client::{Value, text};

use super::group::{
    ALL, await_down, await_field, await_health, await_leader, call, connect, make_leader, options,
    others, run, start,
};
use super::traffic::Traffic;

/// RedisRaft #14 and #13: data was gone after a failover, and a forwarded write was repeated.
#[test]
fn appends_through_every_node_survive_failovers_exactly_once() {
    simulate(|| {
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
    });
}

/// RedisRaft #18, #19 and #30: reads were stale or empty after an election or a start.
#[test]
fn first_reads_after_a_restart_of_all_nodes_are_current() {
    simulate(|| {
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
                    scope.spawn(move || {
                        assert_eq!(run(cluster, node, "GET key"), expected, "n{node}")
                    });
                }
            });
        }
    });
}

/// RedisRaft #23, and Aerospike's proxy retries: writes that had "failed" took effect.
#[test]
fn rejected_writes_never_take_effect_when_links_break() {
    simulate(|| {
        let (cluster, _) = start(options(3, ""));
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
    });
}

/// A deposed leader has run a write that no other replica has, and must undo it.
#[test]
fn uncommitted_write_of_a_deposed_leader_is_never_read() {
    simulate(|| {
        let (mut cluster, leader) = start(options(3, ""));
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
    });
}

/// RedisRaft #25 and #26: after errors, MULTI state and replies were crossed.
#[test]
fn pipelined_transactions_keep_their_replies_during_elections() {
    simulate(|| {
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
    });
}

#[test]
fn minority_answers_clusterdown_to_every_kind_of_request() {
    simulate(|| {
        let (mut cluster, leader) = start(options(3, ""));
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
    });
}

#[test]
fn rolling_restart_causes_no_error_at_the_other_nodes() {
    simulate(|| {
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
    });
}

#[test]
fn watch_and_scan_cursor_survive_a_failover() {
    simulate(|| {
        let (mut cluster, leader) = start(options(3, ""));
        let follower = others(leader)[0];
        let keys: Vec<String> = (0..100).map(|i| format!("key:{i}")).collect();
        assert_eq!(run(&cluster, leader, &format!("MSET {} 0", keys.join(" 0 "))), Value::ok());
        let [mut unchanged, mut changed, mut scanner] =
            [(); 3].map(|()| connect(&cluster, follower));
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
    });
}
