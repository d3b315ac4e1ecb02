//! Paused machines and jumping clocks. Aerospike lost writes after both.

use std::time::Instant;

use crate::support::client::Value;
use crate::support::cluster::Cluster;
use crate::support::group_view::GroupView;
use crate::support::poll::until;

use super::group::{
    ALL, WITHIN, await_health, await_leader, call, connect, make_leader, options, others, run,
    start,
};
use super::traffic::Traffic;

/// A leader that relied on a lease would believe that it still holds.
#[test]
fn leader_that_was_paused_with_its_clocks_serves_no_stale_read() {
    let (mut cluster, leader) = start(options(3, "").cuttable().on_machines());
    assert_eq!(run(&cluster, leader, "SET key old"), Value::ok());
    let mut clients = ["GET key", "SET key lost NX", "INCR counter"]
        .map(|words| (words, connect(&cluster, leader)));
    cluster.freeze(leader);
    let frozen_at = Instant::now();
    cluster.partition(&[leader], &others(leader));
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

#[test]
fn clock_jumps_lose_no_write_shorten_no_ttl_and_revive_no_key() {
    const HOURS: i64 = 5 * 3_600;
    let (mut cluster, leader) = start(options(3, "").on_machines());
    let traffic = Traffic::start(&cluster, &ALL);
    assert_eq!(run(&cluster, leader, "SET lock held EX 3600"), Value::ok());
    assert_eq!(run(&cluster, leader, "SET brief held PX 20"), Value::ok());
    until("the key expires", WITHIN, || match run(&cluster, leader, "GET brief") {
        Value::Nil => Ok(()),
        reply => Err(format!("{reply:?}")),
    });
    let check = |cluster: &Cluster, when: &str| {
        traffic.await_progress(&ALL);
        let ttl = run(cluster, 1, "TTL lock");
        assert!(matches!(ttl, Value::Integer(3_000..=3_600)), "{when}: {ttl:?}");
        assert_eq!(run(cluster, 1, "GET brief"), Value::Nil, "{when}");
    };
    cluster.machine(leader).set_clock_offset_s(HOURS);
    check(&cluster, "the leader's clock is ahead");
    make_leader(&mut cluster, &ALL, others(leader)[0]);
    check(&cluster, "a follower's clock is ahead");
    make_leader(&mut cluster, &ALL, leader);
    check(&cluster, "a node whose clock is ahead was elected");
    ALL.iter().for_each(|&node| cluster.machine(node).set_clock_offset_s(-HOURS));
    assert_eq!(run(&cluster, await_health(&cluster, &ALL), "KV.LINEAR TRANSFER"), Value::ok());
    check(&cluster, "all clocks are behind");
    // The group follows a majority of the clocks.
    ALL.iter().for_each(|&node| cluster.machine(node).set_clock_offset_s(HOURS));
    until("the lock expires", WITHIN, || match run(&cluster, 1, "GET lock") {
        Value::Nil => Ok(()),
        reply => Err(format!("{reply:?}")),
    });
    traffic.finish(&cluster, 1);
}

/// While the group clock is ahead of the wall clocks, an election sets it back to the last seal.
#[test]
fn leader_that_is_elected_again_shortens_no_ttl() {
    let (mut cluster, _) = start(options(3, "").on_machines());
    ALL.iter().for_each(|&node| cluster.machine(node).set_clock_offset_s(3_600));
    assert_eq!(run(&cluster, 1, "SET mark set EX 600"), Value::ok());
    ALL.iter().for_each(|&node| cluster.machine(node).set_clock_offset_s(7_200));
    until("the group clock has followed", WITHIN, || match run(&cluster, 1, "GET mark") {
        Value::Nil => Ok(()),
        reply => Err(format!("{reply:?}")),
    });
    ALL.iter().for_each(|&node| cluster.machine(node).set_clock_offset_s(0));
    let leader = await_health(&cluster, &ALL);
    let mut reader = connect(&cluster, leader);
    others(leader).into_iter().for_each(|node| cluster.kill(node));
    // These reads run at times that no seal will cover.
    until("the leader steps down", WITHIN, || {
        reader.send(&["GET", "mark"]).expect("sent");
        let view = GroupView::of(&cluster, leader)?;
        if view.text("role") == "leader" { Err(format!("{view:?}")) } else { Ok(()) }
    });
    // Its log is the longest, so it wins.
    cluster.restart(others(leader)[0]);
    let script = "redis.call('SET', KEYS[1], 'held', 'PX', 1) return redis.call('GET', KEYS[1])";
    let reply = call(&mut connect(&cluster, leader), &["EVAL", script, "1", "lock"]);
    assert_eq!(reply, Value::bulk("held"));
}
