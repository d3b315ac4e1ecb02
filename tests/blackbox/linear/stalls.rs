//! Nodes that are short of threads, busy or paused, which only real processes show.

use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Instant;

use crate::support::client::Value;
use crate::support::filler::noise;
use crate::support::permits;
use crate::support::poll::until;

use super::group::{
    ALL, WITHIN, await_health, await_leader, call, connect, number, options, others, run, start,
};
use super::traffic::Traffic;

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
            [leader]
                .into_iter()
                .chain(others(leader))
                .for_each(|node| cluster.freeze_unnoticed(node));
            cluster.kill(leader);
            others(leader).into_iter().for_each(|node| cluster.resume(node));
            is_over.store(true, Ordering::SeqCst);
        });
        cluster.restart(leader);
    }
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

/// A leader that relied on a lease would believe that it still holds.
#[test]
fn leader_that_was_paused_with_its_clocks_serves_no_stale_read() {
    let (mut cluster, leader) = start(options(3, "").cuttable().on_machines());
    assert_eq!(run(&cluster, leader, "SET key old"), Value::ok());
    let mut clients = ["GET key", "SET key lost NX", "INCR counter"]
        .map(|words| (words, connect(&cluster, leader)));
    cluster.freeze_unnoticed(leader);
    let frozen_at = Instant::now();
    cluster.partition_unnoticed(&[leader], &others(leader));
    let successor = await_leader(&cluster, &others(leader));
    assert_eq!(run(&cluster, successor, "DEL key"), Value::Integer(1));
    for (words, client) in &mut clients {
        client.send(&words.split(' ').collect::<Vec<_>>()).expect("sent");
    }
    // The clocks can be set back only by whole seconds.
    let pause_s = until("a second is full", WITHIN, || match frozen_at.elapsed() {
        pause if pause.as_secs() > 0 && pause.subsec_millis() < 100 => Ok(pause.as_secs() as i64),
        pause => Err(format!("{pause:?}")),
    });
    cluster.machine(leader).set_monotonic_lag_s(pause_s);
    cluster.machine(leader).set_clock_offset_s(-pause_s);
    cluster.resume(leader);
    for (words, client) in &mut clients {
        let reply = client.receive().expect("a reply");
        assert!(reply.error_code().is_some(), "{words}: {reply:?}");
    }
    cluster.heal();
    assert_eq!(run(&cluster, leader, "EXISTS key counter"), Value::Integer(0));
}
