//! Blocking commands (BLPOP and related commands) on one node and on several, with pushes through
//! any node.

use std::time::Duration;

use crate::platform::Instant;
use crate::simulation::seeds::simulate;
use crate::support::admin::key_coordinated_by;
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::poll::until;

const SOON: Duration = Duration::from_secs(20);

fn clients_info(cluster: &Cluster, node: usize, field: &str) -> usize {
    let reply = cluster.client(node).info("clients", field).expect("an answer");
    reply.parse().expect("a number")
}

/// Number of blocked clients of `node`.
fn blocked_clients(cluster: &Cluster, node: usize) -> usize {
    clients_info(cluster, node, "blocked_clients")
}

fn await_blocked(cluster: &Cluster, node: usize, count: usize) {
    until("clients are blocked", SOON, || match blocked_clients(cluster, node) {
        now if now == count => Ok(()),
        now => Err(format!("{now} of {count} wait at node {node}")),
    });
}

/// Returns a client of `node` that has sent this command and is blocked on it.
fn blocked_client(cluster: &Cluster, node: usize, words: &str) -> Client {
    blocked_client_at(cluster, node, node, words)
}

/// The same, with the request queued at the node `coordinator`.
fn blocked_client_at(cluster: &Cluster, coordinator: usize, node: usize, words: &str) -> Client {
    let before = clients_info(cluster, coordinator, "coordinated_waits");
    let mut client = cluster.client(node);
    client.send(&words.split(' ').collect::<Vec<_>>()).expect("open");
    until("the request waits", SOON, || {
        match clients_info(cluster, coordinator, "coordinated_waits") {
            now if now == before + 1 => Ok(()),
            now => Err(format!("{now} wait at node {coordinator}")),
        }
    });
    client
}

fn popped(key: &str, element: &str) -> Value {
    Value::Array(vec![Value::bulk(key), Value::bulk(element)])
}

fn run(client: &mut Client, words: &str) -> Value {
    client.run(words).expect("an answer")
}

/// Waits until the client's node has noticed a lost link and no longer forwards requests over it.
fn await_lost_link(client: &mut Client) {
    until("the link is seen to be lost", SOON, || {
        let reply = run(client, "KV.STATUS").text();
        if reply.contains("down") || reply.contains("awaited") { Ok(()) } else { Err(reply) }
    });
}

/// Retries the command until it is not rejected.
fn run_until_accepted(client: &mut Client, words: &str) -> Value {
    until("it is done", SOON, || match run(client, words) {
        reply if reply.is_rejection() => Err(format!("{reply:?}")),
        reply => Ok(reply),
    })
}

#[test]
fn push_serves_blocked_clients_in_fifo_order() {
    simulate(|| {
        let cluster = Cluster::start(1, 1, 1, 1);
        let mut pusher = cluster.client(1);
        let mut first = blocked_client(&cluster, 1, "BLPOP {t}q 0");
        let mut second = blocked_client(&cluster, 1, "BRPOP {t}none {t}q 0");
        let mut third = blocked_client(&cluster, 1, "BLMPOP 0 2 {t}q {t}none LEFT COUNT 9");
        let mut fourth = blocked_client(&cluster, 1, "BLMOVE {t}q {t}to LEFT RIGHT 0");
        // Elements that go to blocked clients are never visible, not even in the same pipeline.
        let requests =
            ["RPUSH {t}q a b c d", "LLEN {t}q"].map(|words| words.split(' ').collect::<Vec<_>>());
        let replies = pusher.pipeline(requests).expect("answers");
        assert_eq!(replies, [Value::Integer(4), Value::Integer(0)]);
        assert_eq!(first.receive().unwrap(), popped("{t}q", "a"));
        assert_eq!(second.receive().unwrap(), popped("{t}q", "d"));
        let both = Value::Array(vec![Value::bulk("b"), Value::bulk("c")]);
        assert_eq!(third.receive().unwrap(), Value::Array(vec![Value::bulk("{t}q"), both]));
        await_blocked(&cluster, 1, 1);
        // A moved element serves clients blocked on the destination list.
        let mut fifth = blocked_client(&cluster, 1, "BRPOPLPUSH {t}to {t}on 0");
        assert_eq!(run(&mut pusher, "LPUSH {t}q e"), Value::Integer(1));
        assert_eq!(fourth.receive().unwrap(), Value::bulk("e"));
        assert_eq!(fifth.receive().unwrap(), Value::bulk("e"));
        assert_eq!(run(&mut pusher, "EXISTS {t}q {t}to"), Value::Integer(0));
        assert_eq!(run(&mut pusher, "LRANGE {t}on 0 -1"), Value::Array(vec![Value::bulk("e")]));
        await_blocked(&cluster, 1, 0);
    });
}

#[test]
fn timeout_and_client_unblock_end_the_wait() {
    simulate(|| {
        let cluster = Cluster::start(1, 1, 1, 1);
        let mut other = cluster.client(1);
        let mut client = cluster.client(1);
        for words in
            ["BLPOP {t}q 0.05", "BLMOVE {t}q {t}to LEFT LEFT 0.05", "BLMPOP 0.05 1 {t}q LEFT"]
        {
            let start = Instant::now();
            assert_eq!(run(&mut client, words), Value::NilArray, "{words}");
            assert!(start.elapsed() >= Duration::from_millis(50), "{words}");
        }
        let Value::Integer(id) = run(&mut client, "CLIENT ID") else { panic!("no number") };
        assert_eq!(run(&mut other, &format!("CLIENT UNBLOCK {id}")), Value::Integer(0));
        for (how, expected) in [
            ("", Value::NilArray),
            (" TIMEOUT", Value::NilArray),
            (" error", Value::Error("UNBLOCKED client unblocked via CLIENT UNBLOCK".to_owned())),
        ] {
            client.send(&["BLPOP", "{t}q", "{t}r", "0"]).expect("open");
            await_blocked(&cluster, 1, 1);
            let flags = run(&mut other, "CLIENT LIST").text();
            assert!(flags.contains("flags=b "), "{flags}");
            assert_eq!(run(&mut other, &format!("CLIENT UNBLOCK {id}{how}")), Value::Integer(1));
            assert_eq!(client.receive().unwrap(), expected);
            await_blocked(&cluster, 1, 0);
        }
        // A client that is no longer blocked pops nothing.
        assert_eq!(run(&mut other, "RPUSH {t}q a"), Value::Integer(1));
        assert_eq!(run(&mut other, "LLEN {t}q"), Value::Integer(1));
        let mut resp3 = cluster.client(1);
        run(&mut resp3, "HELLO 3");
        assert_eq!(run(&mut resp3, "BLPOP {t}r 0.01"), Value::Null);
        assert_eq!(run(&mut resp3, "BLPOP {t}r {t}q 0"), popped("{t}q", "a"));
    });
}

#[test]
fn blocked_connection_keeps_request_order_and_blocks_no_other_client() {
    simulate(|| {
        let cluster = Cluster::start(1, 1, 1, 1);
        let mut client = cluster.client(1);
        let pipeline = b"SET a 1\r\nBLPOP q 0\r\nGET a\r\nBLPOP q 0\r\nINCR a\r\n";
        client.send_raw(pipeline).expect("open");
        await_blocked(&cluster, 1, 1);
        assert_eq!(client.receive().unwrap(), Value::ok());
        // Requests that arrive while the client is blocked are buffered.
        client.send_raw(b"INCR a\r\n").expect("open");
        let mut other = cluster.client(1);
        assert_eq!(run(&mut other, "SET a 7"), Value::ok());
        assert_eq!(run(&mut other, "RPUSH q x"), Value::Integer(1));
        assert_eq!(client.receive().unwrap(), popped("q", "x"));
        assert_eq!(client.receive().unwrap(), Value::bulk("7"));
        await_blocked(&cluster, 1, 1);
        assert_eq!(run(&mut other, "GET a"), Value::bulk("7"), "it waits for the second time");
        assert_eq!(run(&mut other, "RPUSH q y"), Value::Integer(1));
        assert_eq!(client.receive().unwrap(), popped("q", "y"));
        assert_eq!(client.receive().unwrap(), Value::Integer(8));
        assert_eq!(client.receive().unwrap(), Value::Integer(9));
    });
}

#[test]
fn only_lists_wake_clients_blocked_on_lists() {
    simulate(|| {
        let cluster = Cluster::start(1, 1, 1, 1);
        let mut client = cluster.client(1);
        let mut waiter = blocked_client(&cluster, 1, "BLPOP {q}q {q}other 0");
        for words in ["SET {q}q string", "DEL {q}q"] {
            run(&mut client, words);
            assert_eq!(blocked_clients(&cluster, 1), 1, "{words}");
        }
        // SORT ... STORE also creates a list.
        assert_eq!(run(&mut client, "RPUSH {q}from b a"), Value::Integer(2));
        assert_eq!(run(&mut client, "SORT {q}from ALPHA STORE {q}q"), Value::Integer(2));
        assert_eq!(waiter.receive().unwrap(), popped("{q}q", "a"));
        let mut waiter = blocked_client(&cluster, 1, "BLMOVE {q}none {q}q LEFT LEFT 0");
        run(&mut client, "SET {q}q string");
        assert_eq!(run(&mut client, "RPUSH {q}none a"), Value::Integer(1));
        assert_eq!(waiter.receive().unwrap().error_code(), Some("WRONGTYPE"));
        assert_eq!(run(&mut client, "LLEN {q}none"), Value::Integer(1), "nothing was taken");
    });
}

#[test]
fn wrong_type_is_rejected_even_behind_a_blocked_client() {
    simulate(|| {
        for (nodes, r, w) in [(1, 1, 1), (3, 1, 2), (3, 2, 2)] {
            let cluster = Cluster::start(nodes, nodes, r, w);
            let key = key_coordinated_by(&cluster, 1, "q");
            let mut client = cluster.client(nodes);
            for words in ["BLPOP Q 0", "BRPOP {Q}none Q 0", "BLMPOP 0 1 Q LEFT", "BZPOPMIN Q 0"] {
                let words = words.replace('Q', &key);
                run(&mut client, &format!("DEL {key}"));
                let mut first = blocked_client_at(&cluster, 1, 1, &words);
                assert_eq!(run(&mut client, &format!("SET {key} text")), Value::ok());
                let refused = run(&mut client, &words);
                assert_eq!(
                    refused.error_code(),
                    Some("WRONGTYPE"),
                    "{words} at {nodes} nodes, R={r}"
                );
                // The earlier client is still served once there is an element.
                let push = if words.starts_with("BZ") { "ZADD" } else { "RPUSH" };
                let what = if push == "ZADD" { "1 a" } else { "a" };
                run(&mut client, &format!("DEL {key}"));
                assert_eq!(run(&mut client, &format!("{push} {key} {what}")), Value::Integer(1));
                assert!(!first.receive().unwrap().is_rejection());
            }
        }
    });
}

#[test]
fn disconnected_client_pops_nothing() {
    simulate(|| {
        let cluster = Cluster::start(1, 1, 1, 1);
        let disconnected = blocked_client(&cluster, 1, "BLPOP q 0");
        let mut killed = blocked_client(&cluster, 1, "BLPOP q 0");
        let mut last = blocked_client(&cluster, 1, "BLPOP q 0");
        drop(disconnected);
        await_blocked(&cluster, 1, 2);
        let mut client = cluster.client(1);
        let list = run(&mut client, "CLIENT LIST");
        let list = String::from_utf8_lossy(list.last_string().expect("a text")).into_owned();
        let waits = list.lines().find(|line| line.contains("flags=b ")).expect("one that waits");
        let id =
            waits.split(' ').next().and_then(|field| field.strip_prefix("id=")).expect("a number");
        assert_eq!(run(&mut client, &format!("CLIENT KILL ID {id}")), Value::Integer(1));
        await_blocked(&cluster, 1, 1);
        assert_eq!(killed.receive_until_closed().unwrap(), b"");
        assert_eq!(run(&mut client, "RPUSH q a"), Value::Integer(1));
        assert_eq!(last.receive().unwrap(), popped("q", "a"));
    });
}

/// Bee-Queue's workers request two jobs at a time.
#[test]
fn disconnected_client_pops_nothing_through_pipelined_requests() {
    simulate(|| {
        let cluster = Cluster::with(Options::new(3, 3, 1, 2).together());
        for node in [1, 2] {
            let mut client = blocked_client_at(&cluster, 1, node, "BRPOPLPUSH q taken 0");
            client.send(&["BRPOPLPUSH", "q", "taken", "0"]).expect("open");
            drop(client);
            until("no client is blocked", SOON, || {
                match clients_info(&cluster, node, "connected_clients") {
                    1 => Ok(()),
                    now => Err(format!("{now} clients at node {node}")),
                }
            });
            let mut client = cluster.client(node);
            assert_eq!(run(&mut client, "LPUSH q job"), Value::Integer(1));
            assert_eq!(run(&mut client, "RPOP q"), Value::bulk("job"));
        }
    });
}

#[test]
fn clients_blocked_through_different_nodes_are_served_in_order() {
    simulate(|| {
        for (r, w) in [(1, 2), (2, 2)] {
            let cluster = Cluster::start(3, 3, r, w);
            for node in 1..=3 {
                let key = key_coordinated_by(&cluster, node, "queue");
                let mut clients: Vec<Client> = [1, 2, 3, 1, 2, 3]
                    .map(|at| blocked_client_at(&cluster, node, at, &format!("BLPOP {key} 0")))
                    .into_iter()
                    .collect();
                for (nth, client) in clients.iter_mut().enumerate() {
                    let mut pusher = cluster.client(nth % 3 + 1);
                    let pushed = run_until_accepted(&mut pusher, &format!("RPUSH {key} {nth}"));
                    assert_eq!(pushed, Value::Integer(1));
                    assert_eq!(client.receive().unwrap(), popped(&key, &nth.to_string()));
                }
                for at in 1..=3 {
                    await_blocked(&cluster, at, 0);
                }
                assert_eq!(
                    run(&mut cluster.client(1), &format!("EXISTS {key}")),
                    Value::Integer(0)
                );
            }
        }
    });
}

#[test]
fn forwarded_wait_ends_like_a_local_one() {
    simulate(|| {
        let cluster = Cluster::start(3, 3, 1, 2);
        let key = key_coordinated_by(&cluster, 1, "queue");
        let mut client = cluster.client(2);
        assert_eq!(run(&mut client, &format!("BLPOP {key} 0.05")), Value::NilArray);
        let Value::Integer(id) = run(&mut client, "CLIENT ID") else { panic!("no number") };
        let unblocked = Value::Error("UNBLOCKED client unblocked via CLIENT UNBLOCK".to_owned());
        for (how, expected) in [("TIMEOUT", Value::NilArray), ("ERROR", unblocked)] {
            client.send(&["BLPOP", &key, "0"]).expect("open");
            await_blocked(&cluster, 2, 1);
            let unblock = format!("CLIENT UNBLOCK {id} {how}");
            assert_eq!(run(&mut cluster.client(2), &unblock), Value::Integer(1));
            assert_eq!(client.receive().unwrap(), expected);
        }
        let disconnected = blocked_client_at(&cluster, 1, 3, &format!("BLPOP {key} 0"));
        drop(disconnected);
        await_blocked(&cluster, 3, 0);
        // Its node has notified the coordinator over the same link that this push takes.
        let mut pusher = cluster.client(3);
        assert_eq!(run(&mut pusher, &format!("RPUSH {key} a")), Value::Integer(1));
        assert_eq!(
            run(&mut pusher, &format!("LRANGE {key} 0 -1")),
            Value::Array(vec![Value::bulk("a")])
        );
    });
}

#[test]
fn blocked_clients_follow_coordinator_shutdown_and_return() {
    simulate(|| {
        let mut cluster = Cluster::start(3, 3, 1, 2);
        let key = key_coordinated_by(&cluster, 1, "queue");
        let mut waiter = blocked_client_at(&cluster, 1, 2, &format!("BLPOP {key} 0"));
        assert!(cluster.terminate(1).success());
        let mut pusher = cluster.client(3);
        assert_eq!(run_until_accepted(&mut pusher, &format!("RPUSH {key} a")), Value::Integer(1));
        assert_eq!(waiter.receive().unwrap(), popped(&key, "a"));
        // Blocked clients move back when the coordinator returns.
        waiter.send(&["BLPOP", &key, "0"]).expect("open");
        await_blocked(&cluster, 2, 1);
        cluster.restart(1);
        let explain = format!("KV.EXPLAIN {key}");
        until("it coordinates again", SOON, || {
            let lines = run(&mut cluster.client(2), &explain).lines();
            let at = lines.iter().position(|line| line.trim() == "\"coordinator\"");
            let name = at.and_then(|at| lines.get(at + 1)).map(|line| line.trim().to_owned());
            if name.as_deref() == Some("\"n1\"") { Ok(()) } else { Err(format!("{name:?}")) }
        });
        assert_eq!(
            run_until_accepted(&mut cluster.client(1), &format!("RPUSH {key} b")),
            Value::Integer(1)
        );
        assert_eq!(waiter.receive().unwrap(), popped(&key, "b"));
    });
}

#[test]
fn client_stays_blocked_when_coordinator_dies() {
    simulate(|| {
        let mut cluster = Cluster::start(3, 3, 1, 2);
        let key = key_coordinated_by(&cluster, 1, "queue");
        let mut waiter = blocked_client_at(&cluster, 1, 2, &format!("BLPOP {key} 0"));
        cluster.kill(1);
        // A push sent before its node has noticed the failure would be UNCERTAIN.
        let mut pusher = cluster.client(3);
        await_lost_link(&mut pusher);
        assert_eq!(run_until_accepted(&mut pusher, &format!("RPUSH {key} a")), Value::Integer(1));
        assert_eq!(waiter.receive().unwrap(), popped(&key, "a"));
    });
}

#[test]
fn nothing_is_popped_for_clients_behind_a_lost_link() {
    simulate(|| {
        let cluster = Cluster::with(Options::new(3, 3, 1, 1).cuttable());
        let key = key_coordinated_by(&cluster, 1, "queue");
        let mut waiter = blocked_client_at(&cluster, 1, 2, &format!("BLPOP {key} 0"));
        cluster.partition(&[1, 3], &[2]);
        let mut pusher = cluster.client(1);
        await_lost_link(&mut pusher);
        assert_eq!(run_until_accepted(&mut pusher, &format!("RPUSH {key} a")), Value::Integer(1));
        assert_eq!(run(&mut pusher, &format!("LLEN {key}")), Value::Integer(1));
        cluster.heal();
        assert_eq!(waiter.receive().unwrap(), popped(&key, "a"));
    });
}

#[test]
fn sorted_set_and_list_waiters_share_a_key() {
    simulate(|| {
        let cluster = Cluster::start(3, 3, 1, 2);
        let key = key_coordinated_by(&cluster, 2, "scores");
        let mut low = blocked_client_at(&cluster, 2, 1, &format!("BZPOPMIN {key} 0"));
        let mut list = blocked_client_at(&cluster, 2, 3, &format!("BLPOP {key} 0"));
        let mut high = blocked_client_at(&cluster, 2, 3, &format!("BZMPOP 0 1 {key} MAX COUNT 5"));
        let mut client = cluster.client(1);
        let added = run_until_accepted(&mut client, &format!("ZADD {key} 1 a 2 b 3 c"));
        assert_eq!(added, Value::Integer(3));
        let lowest = Value::Array(vec![Value::bulk(&key), Value::bulk("a"), Value::bulk("1")]);
        assert_eq!(low.receive().unwrap(), lowest);
        let pair = |member, score| Value::Array(vec![Value::bulk(member), Value::bulk(score)]);
        let both = Value::Array(vec![pair("c", "3"), pair("b", "2")]);
        assert_eq!(high.receive().unwrap(), Value::Array(vec![Value::bulk(&key), both]));
        assert_eq!(run(&mut client, &format!("RPUSH {key} x")), Value::Integer(1));
        assert_eq!(list.receive().unwrap(), popped(&key, "x"));
        assert_eq!(run(&mut client, &format!("BZPOPMAX {key} 0.01")), Value::NilArray);
    });
}
