//! What a reply says about the replicas is true.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use crate::platform::{Instant, thread};
use crate::simulation::seeds::simulate;
use crate::support::client::{Client, Value};
use crate::support::cluster::Cluster;
use crate::support::filler::noise;
use crate::support::poll::until;

use super::{
    EVENTUAL, QUORUM, ROUND_TRIP, WITHIN, assert_never_wrong, await_equal, drop_backlogs,
    fill_vnodes, random_text, run, run_each, settle, slow_down_links, split_coordinators, start,
    try_run,
};

#[test]
fn write_that_reaches_no_second_replica_is_not_acknowledged() {
    simulate(|| {
        let cluster = &start(3, EVENTUAL, "");
        cluster.stall(&[1], &[2, 3]);
        assert_eq!(try_run(cluster, 1, "SET key 1").error_code(), Some("UNCERTAIN"));
    });
}

/// n3 reaches both n1 and n2, and each of those takes the other for dead.
#[test]
fn two_coordinators_at_quorum_see_each_others_writes() {
    simulate(|| {
        let cluster = &start(4, QUORUM, "");
        split_coordinators(cluster);
        for count in 1..=6 {
            assert_eq!(run(cluster, count as usize % 2 + 1, "INCR counter"), Value::Integer(count));
        }
    });
}

/// Returns when n1 has run a write after its precheck, and no other replica has received it.
fn begin_write(cluster: &Cluster, words: &[&str]) -> Client {
    slow_down_links();
    let mut client = cluster.client(1);
    client.send(words).expect("it is sent");
    thread::sleep(ROUND_TRIP * 5 / 4);
    client
}

/// Only n1 and n2 of five have the write. A long value is compared by its summary.
fn check_read_of_an_unfinished_write(size: usize) {
    let cluster = &start(5, (5, 3, 3), "");
    let [old, new] = [1, 2].map(|seed| {
        noise(seed, size).iter().map(|byte| char::from(b'A' + byte % 26)).collect::<String>()
    });
    assert_eq!(cluster.client(1).call(&["SET", "key", &old]).expect("a reply"), Value::ok());
    await_equal(cluster);
    let _writer = begin_write(cluster, &["SET", "key", &new]);
    cluster.stall(&[1], &[3, 4, 5]);
    thread::sleep(ROUND_TRIP);
    assert!(run(cluster, 2, "GET key") == Value::bulk(&new));
    cluster.partition(&[1, 2], &[3, 4, 5]);
    assert!(run(cluster, 3, "GET key") == Value::bulk(&new), "a later read has the old value");
}

#[test]
fn value_that_a_quorum_read_has_returned_stays() {
    simulate(|| check_read_of_an_unfinished_write(10));
}

#[test]
fn long_value_that_a_quorum_read_has_returned_stays() {
    simulate(|| check_read_of_an_unfinished_write(40_000));
}

/// n1 has a tombstone, n2 the value, and n3 neither.
#[test]
fn deletion_that_a_quorum_read_has_shown_stays() {
    simulate(|| {
        let cluster = &mut start(3, QUORUM, "");
        fill_vnodes(cluster);
        cluster.partition(&[3], &[1, 2]);
        run(cluster, 1, "SET key deleted");
        let _writer = begin_write(cluster, &["DEL", "key"]);
        cluster.partition(&[2], &[1]);
        cluster.kill(1);
        cluster.launch(1);
        cluster.heal();
        cluster.partition(&[2], &[1, 3]);
        assert_eq!(run(cluster, 3, "GET key"), Value::Nil);
        cluster.kill(1);
        cluster.heal();
        assert_eq!(run(cluster, 3, "GET key"), Value::Nil);
    });
}

#[test]
fn returning_coordinator_reads_what_only_an_exchange_brings() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        run(cluster, 1, "KV.QUORUM W 3 SET key old");
        cluster.kill(1);
        run(cluster, 2, "SET key new");
        for node in [2, 3] {
            drop_backlogs(cluster, node);
            settle();
        }
        slow_down_links();
        cluster.launch(1);
        assert_never_wrong(cluster, 1, "GET key", &Value::bulk("new"));
        await_equal(cluster);
    });
}

/// The stream brings n3 later writes of the same actor before an exchange brings the earlier ones.
#[test]
fn write_that_overtakes_a_missed_one_does_not_remove_it() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        run(cluster, 1, "KV.QUORUM W 3 SADD set first");
        cluster.kill(3);
        run_each(cluster, 1, 0..5, "SADD set missed:#");
        drop_backlogs(cluster, 1);
        settle();
        slow_down_links();
        cluster.launch(3);
        for nth in 0..200 {
            run(cluster, 1, &format!("KV.QUORUM W 1 SADD set later:{nth}"));
            thread::sleep(Duration::from_millis(5));
        }
        await_equal(cluster);
        assert_eq!(run(cluster, 1, "SCARD set"), Value::Integer(206));
    });
}

/// All streams share the frame of a large write. n3 gets the second round from its backlog.
#[test]
fn large_writes_keep_their_place_among_small_ones_in_every_stream() {
    simulate(|| {
        let cluster = &start(3, EVENTUAL, "");
        for round in 0..2 {
            let set = |(nth, size)| {
                vec![b"SET".to_vec(), format!("key:{round}:{nth}").into(), noise(nth, size)]
            };
            let writes = (0..).zip([10, 5 << 20, 10, 17 << 20, 5 << 20, 10]).map(set);
            assert_eq!(cluster.client(1).pipeline(writes).expect("replies"), vec![Value::ok(); 6]);
            cluster.heal();
            await_equal(cluster);
            cluster.partition(&[1], &[3]);
        }
        assert!(!cluster.log_text(3).contains("sequence mismatch"));
    });
}

/// The request is short, so n2 cannot know that its record takes seconds to reach n3.
#[test]
fn forwarded_write_with_a_large_record_does_not_time_out() {
    simulate(|| {
        for level in [EVENTUAL, QUORUM] {
            let cluster = &start(3, level, "");
            let stored = cluster.client(1).call(&[b"SET", b"key", &noise(1, 12 << 20)[..]]);
            assert_eq!(stored.expect("a reply"), Value::ok());
            settle();
            cluster.throttle(3, 3 << 20);
            let began = Instant::now();
            assert_eq!(try_run(cluster, 2, "KV.QUORUM W 3 EXPIRE key 100"), Value::Integer(1));
            assert!(began.elapsed() > Duration::from_secs(3), "the record was small");
        }
    });
}

#[test]
fn forwarded_read_does_not_time_out_while_its_reply_arrives() {
    simulate(|| {
        let (cluster, value) = (&start(3, EVENTUAL, ""), noise(1, 12 << 20));
        let stored = cluster.client(1).call(&[b"SET", b"key", &value[..]]);
        assert_eq!(stored.expect("a reply"), Value::ok());
        settle();
        cluster.throttle(1, 3 << 20);
        let began = Instant::now();
        assert!(try_run(cluster, 2, "GET key") == Value::bulk(&value));
        assert!(began.elapsed() > Duration::from_secs(3), "the link was fast");
    });
}

#[test]
fn overrides_apply_to_scripts_functions_and_reads_of_several_slots() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        let library = "#!lua name=l\nredis.register_function('f', function() return 7 end)";
        cluster.client(1).call(&["FUNCTION", "LOAD", library]).expect("a reply");
        assert_eq!(try_run(cluster, 2, "KV.QUORUM W 3 FCALL f 1 a"), Value::Integer(7));
        run(cluster, 1, "SADD a member");
        assert_eq!(
            try_run(cluster, 1, "KV.QUORUM R 3 SUNION a b"),
            Value::Array(vec![Value::bulk("member")])
        );
        cluster.kill(3);
        settle();
        let client = &mut cluster.client(1);
        let mut code_of =
            |words| client.run(words).expect("a reply").error_code().map(str::to_owned);
        let no_quorum = Some("NOQUORUM".to_owned());
        assert_eq!(code_of("KV.QUORUM W 3 EVAL redis.call('del',KEYS[1]) 1 a"), no_quorum);
        assert_eq!(code_of("KV.QUORUM R 3 SUNION a b"), no_quorum);
        assert_eq!(code_of("KV.QUORUM R 3 EVAL redis.call('scard',KEYS[1]) 1 a"), no_quorum);
        assert_eq!(code_of("KV.QUORUM R 2 EVAL redis.call('incr',KEYS[1]) 1 c"), None);
        for words in ["KV.QUORUM R 2 SUNION a b", "DEL b", "KV.QUORUM R 3", "MULTI", "SCARD a"] {
            assert_eq!(code_of(words), None, "{words}");
        }
        assert_eq!(code_of("EXEC"), no_quorum);
    });
}

#[test]
fn script_that_asks_for_r_still_writes_to_a_fallback_replica() {
    simulate(|| {
        let cluster = &mut start(4, EVENTUAL, "");
        cluster.kill(2);
        settle();
        for key in 0..8 {
            let script =
                format!("KV.QUORUM R 2 W 3 EVAL return(redis.call('incr',KEYS[1])) 1 {key}");
            assert_eq!(try_run(cluster, 1, &script), Value::Integer(1));
        }
    });
}

#[test]
fn reads_of_all_keys_at_a_lagging_replica_see_acknowledged_writes() {
    simulate(|| {
        let cluster = &start(3, QUORUM, "");
        for (nth, words) in ["DBSIZE", "KEYS *", "SCAN 0 COUNT 100"].into_iter().enumerate() {
            let mut reader = cluster.client(3);
            cluster.stall(&[1], &[3]);
            run(cluster, 1, &format!("SET {nth} 1"));
            reader.send(&Vec::from_iter(words.split(' '))).unwrap();
            thread::sleep(Duration::from_millis(10));
            cluster.heal();
            assert_eq!(reader.receive().unwrap(), run(cluster, 1, words));
        }
    });
}

/// The repair of n3 takes about half a minute.
#[test]
fn replica_that_is_far_behind_counts_when_another_fails() {
    simulate(|| {
        for (contract, failing) in [(EVENTUAL, 1), (QUORUM, 1), (QUORUM, 2)] {
            let cluster = &mut start(3, contract, "--stream-backlog-age 1");
            cluster.kill(3);
            settle();
            run_each(cluster, 1, 0..600, &format!("SET page:# {}", random_text(100_000)));
            settle();
            cluster.throttle(3, 2_000_000);
            cluster.launch(3);
            thread::sleep(Duration::from_secs(3));
            cluster.kill(failing);
            let began = Instant::now();
            assert_eq!(run(cluster, 3 - failing, "SET key 1"), Value::ok());
            assert_eq!(run(cluster, 3, "STRLEN page:599"), Value::Integer(100_000));
            assert!(began.elapsed() < Duration::from_secs(8), "{:?}", began.elapsed());
            let began = Instant::now();
            assert_eq!(try_run(cluster, 3, "STRLEN page:598"), Value::Integer(100_000));
            assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
            cluster.launch(failing);
            await_equal(cluster);
        }
    });
}

#[test]
fn repeated_write_that_changes_nothing_waits_for_its_first_attempt() {
    simulate(|| {
        let writes =
            ["SREM set a", "DEL key", "PERSIST ttl", "EVAL redis.call('del',KEYS[1]) 1 key"];
        for (words, node) in writes.into_iter().flat_map(|it| [(it, 1), (it, 2)]) {
            let cluster = &start(3, EVENTUAL, "--request-timeout-ms 200");
            for words in ["SADD set a b", "SET key 1", "SET ttl 1 EX 1000"] {
                run(cluster, 1, words);
            }
            settle();
            cluster.stall(&[1], &[2, 3]);
            assert_eq!(try_run(cluster, 1, words).error_code(), Some("UNCERTAIN"));
            assert_eq!(try_run(cluster, node, words).error_code(), Some("UNCERTAIN"), "{words}");
            cluster.heal();
            run(cluster, node, words);
            // With nothing outstanding, it needs no other node.
            settle();
            cluster.stall(&[1], &[2, 3]);
            assert_eq!(try_run(cluster, 1, words).error_code(), None, "{words}");
        }
    });
}

#[test]
fn counter_that_was_huge_takes_small_increments() {
    simulate(|| {
        let cluster = &start(3, EVENTUAL, "");
        for (set, add, get) in [
            ("SET key", "INCRBYFLOAT key", "GET key"),
            ("HSET hash field", "HINCRBYFLOAT hash field", "HGET hash field"),
        ] {
            for huge in ["1e17", "1e25", "1e30", "3.4e38", "1e300"] {
                run(cluster, 1, &format!("{set} {huge}"));
                assert_eq!(run(cluster, 1, &format!("{add} -{huge}")), Value::bulk("0"));
                run(cluster, 1, &format!("{add} 0.1"));
                assert_eq!(run(cluster, 2, get), Value::bulk("0.1"), "{set} {huge}");
            }
        }
    });
}

#[test]
fn exec_after_a_watch_that_has_failed_is_aborted() {
    simulate(|| {
        let cluster = &start(3, QUORUM, "");
        let mut client = cluster.client(3);
        let exec = |client: &mut Client| {
            ["MULTI", "SET key 1", "EXEC"].map(|words| client.run(words).unwrap())[2].clone()
        };
        for watches_again in [false, true] {
            cluster.partition(&[3], &[1, 2]);
            settle();
            assert!(client.run("WATCH key").unwrap().is_rejection());
            cluster.heal();
            settle();
            if watches_again {
                assert_eq!(client.run("WATCH key").unwrap(), Value::ok());
            }
            assert_eq!(exec(&mut client) == Value::Array(vec![Value::ok()]), watches_again);
            assert_eq!(exec(&mut client), Value::Array(vec![Value::ok()]));
        }
    });
}

#[test]
fn no_node_calls_a_replaced_function_at_quorum() {
    simulate(|| {
        let cluster = &start(4, QUORUM, "");
        let mut number = 0;
        let mut replace_and_call = || {
            number += 1;
            let code = format!("redis.register_function('f', function() return {number} end)");
            let load = ["FUNCTION", "LOAD", "REPLACE", &format!("#!lua name=lib\n{code}")];
            until("the library is replaced", WITHIN, || match cluster.client(1).call(&load) {
                Ok(Value::Bulk(_)) => Ok(()),
                other => Err(format!("{other:?}")),
            });
            for node in [2, 3, 4] {
                let reply = until("the function runs", WITHIN, || {
                    let reply = try_run(cluster, node, "FCALL f 1 key");
                    if reply.error_code().is_none() { Ok(reply) } else { Err(format!("{reply:?}")) }
                });
                assert_eq!(reply, Value::Integer(number), "n{node}");
            }
        };
        (0..3).for_each(|_| replace_and_call());
        cluster.partition(&[1], &[2]);
        (0..3).for_each(|_| replace_and_call());
        settle();
        (0..3).for_each(|_| replace_and_call());
    });
}

/// Its first write finds the others' backlog still on its way. It was not alone, so it does not yield.
#[test]
fn coordinator_that_returns_from_an_outage_edits_no_stale_value() {
    simulate(|| {
        let script = "EVAL redis.call('APPEND',KEYS[1],1) 1 log";
        for (command, is_stalled) in [("APPEND log 1", true), (script, false)] {
            let cluster = &start(4, EVENTUAL, "");
            run(cluster, 1, "SET log 0");
            settle();
            slow_down_links();
            match is_stalled {
                true => cluster.stall(&[1, 4], &[2, 3]),
                false => cluster.partition(&[1, 4], &[2, 3]),
            }
            settle();
            run_each(cluster, 2, 0..200, &format!("SET pad:# {}", random_text(50_000)));
            run(cluster, 2, "APPEND log 2");
            run(cluster, 2, "SET other new");
            cluster.heal();
            until("n1 counts a peer of the other side", WITHIN, || {
                let reply = try_run(cluster, 1, "KV.QUORUM R 2 GET other");
                (reply == Value::bulk("new")).then_some(()).ok_or_else(|| reply.text())
            });
            until("n1 runs the edit", WITHIN, || match try_run(cluster, 1, command).error_code() {
                None | Some("UNCERTAIN") => Ok(()),
                Some(code) => Err(code.to_owned()),
            });
            await_equal(cluster);
            assert_eq!(run(cluster, 3, "GET log"), Value::bulk("021"), "{command}");
        }
    });
}

/// n3 reaches both n1 and n2, and each of those coordinates for its own clients.
#[test]
fn two_coordinators_keep_each_others_edits() {
    simulate(|| {
        let cluster = &start(4, EVENTUAL, "");
        split_coordinators(cluster);
        for len in 1..=6 {
            assert_eq!(run(cluster, len as usize % 2 + 1, "APPEND log x"), Value::Integer(len));
        }
    });
}

/// Has a client of each node edit one string all the time, while `take_step` is called with 0, 1 and 2.
/// Asserts that all acknowledged edits remain.
fn check_overlapping_edits(cluster: &Cluster, take_step: impl Fn(usize)) {
    settle();
    let is_stopped = AtomicBool::new(false);
    let edit_through = |node: usize| {
        let (mut client, mut acknowledged) = (cluster.client(node), Vec::new());
        for edit in (0..).map(|nth| format!("<{node}-{nth}>")) {
            match client.call(&["APPEND", "log", &edit]) {
                _ if is_stopped.load(Relaxed) => break,
                Ok(reply) => acknowledged.extend(reply.error_code().is_none().then_some(edit)),
                Err(_) => client = cluster.client(node),
            }
            thread::sleep(Duration::from_millis(20));
        }
        acknowledged
    };
    let acknowledged = thread::scope(|scope| {
        let editors = [1, 2, 3].map(|node| scope.spawn(move || edit_through(node)));
        for step in 0..3 {
            take_step(step);
            settle();
        }
        is_stopped.store(true, Relaxed);
        editors.map(|it| it.join().unwrap())
    });
    await_equal(cluster);
    let log = run(cluster, 3, "GET log").text();
    for mut edits in acknowledged {
        assert!(edits.len() > 50, "{}", edits.len());
        edits.retain(|edit| !log.contains(edit));
        assert_eq!(edits, [""; 0]);
    }
}

/// n3 reaches both n1 and n2.
#[test]
fn overlapping_edits_at_both_ends_of_a_cut_link_are_all_kept() {
    simulate(|| {
        for (level, is_silent) in
            [EVENTUAL, QUORUM].into_iter().flat_map(|it| [(it, false), (it, true)])
        {
            let cluster = &start(3, level, "");
            slow_down_links();
            check_overlapping_edits(cluster, |step| match (step, is_silent) {
                (1, false) => cluster.partition(&[1], &[2]),
                (1, true) => {
                    [(1, 2), (2, 1)].into_iter().for_each(|(a, b)| cluster.stall(&[a], &[b]))
                }
                _ => cluster.heal(),
            });
        }
    });
}

/// The backlog of its successor takes seconds to arrive.
#[test]
fn coordinator_that_returns_from_isolation_does_not_edit_beside_its_successor() {
    simulate(|| {
        for level in [EVENTUAL, QUORUM] {
            let cluster = &start(3, level, "");
            slow_down_links();
            check_overlapping_edits(cluster, |step| {
                if step == 1 {
                    cluster.partition(&[1], &[2, 3]);
                    settle();
                    run_each(cluster, 2, 0..100, &format!("SET pad:# {}", random_text(50_000)));
                } else {
                    cluster.heal();
                }
            });
        }
    });
}

/// Clients send an edit to n1 every 20 ms, while it has yet to notice that it is cut off.
#[test]
fn isolated_coordinator_stops_writing_before_it_can_have_a_successor() {
    simulate(|| {
        for (delay_ms, still_hears) in [(0, false), (70, false), (140, false), (0, true)] {
            let cluster = &start(3, EVENTUAL, "");
            run_each(cluster, 1, 0..150, "SET log:# 0");
            settle();
            thread::sleep(Duration::from_millis(delay_ms));
            cluster.stall(&[1], &[2, 3]);
            if !still_hears {
                cluster.stall(&[2, 3], &[1]);
            }
            // A failover takes over a second.
            thread::sleep(Duration::from_millis(if still_hears { 1_000 } else { 800 }));
            let mut clients = Vec::from_iter((0..150).map(|_| cluster.client(1)));
            for (nth, client) in clients.iter_mut().enumerate() {
                client.send(&["APPEND", &format!("log:{nth}"), "1"]).unwrap();
                thread::sleep(Duration::from_millis(20));
            }
            for client in &mut clients {
                let reply = client.receive().expect("a reply");
                assert!(matches!(reply.error_code(), Some("TRYAGAIN" | "NOQUORUM")), "{reply:?}");
            }
        }
    });
}
