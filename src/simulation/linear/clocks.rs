//! Paused machines and jumping clocks. Aerospike lost writes after both.

use crate::simulation::seeds::simulate;
use crate::support::client::Value;
use crate::support::cluster::Cluster;
use crate::support::group_view::GroupView;
use crate::support::poll::until;

use super::group::{
    ALL, WITHIN, await_health, call, connect, make_leader, options, others, run, start,
};
use super::traffic::Traffic;

#[test]
fn clock_jumps_lose_no_write_shorten_no_ttl_and_revive_no_key() {
    simulate(|| {
        const HOURS: i64 = 5 * 3_600;
        let (mut cluster, leader) = start(options(3, ""));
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
        cluster.set_clock_offset_s(leader, HOURS);
        check(&cluster, "the leader's clock is ahead");
        make_leader(&mut cluster, &ALL, others(leader)[0]);
        check(&cluster, "a follower's clock is ahead");
        make_leader(&mut cluster, &ALL, leader);
        check(&cluster, "a node whose clock is ahead was elected");
        ALL.iter().for_each(|&node| cluster.set_clock_offset_s(node, -HOURS));
        assert_eq!(run(&cluster, await_health(&cluster, &ALL), "KV.LINEAR TRANSFER"), Value::ok());
        check(&cluster, "all clocks are behind");
        // The group follows a majority of the clocks.
        ALL.iter().for_each(|&node| cluster.set_clock_offset_s(node, HOURS));
        until("the lock expires", WITHIN, || match run(&cluster, 1, "GET lock") {
            Value::Nil => Ok(()),
            reply => Err(format!("{reply:?}")),
        });
        traffic.finish(&cluster, 1);
    });
}

/// While the group clock is ahead of the wall clocks, an election sets it back to the last seal.
#[test]
fn leader_that_is_elected_again_shortens_no_ttl() {
    simulate(|| {
        let (mut cluster, _) = start(options(3, ""));
        ALL.iter().for_each(|&node| cluster.set_clock_offset_s(node, 3_600));
        assert_eq!(run(&cluster, 1, "SET mark set EX 600"), Value::ok());
        ALL.iter().for_each(|&node| cluster.set_clock_offset_s(node, 7_200));
        until("the group clock has followed", WITHIN, || match run(&cluster, 1, "GET mark") {
            Value::Nil => Ok(()),
            reply => Err(format!("{reply:?}")),
        });
        ALL.iter().for_each(|&node| cluster.set_clock_offset_s(node, 0));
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
        let script =
            "redis.call('SET', KEYS[1], 'held', 'PX', 1) return redis.call('GET', KEYS[1])";
        let reply = call(&mut connect(&cluster, leader), &["EVAL", script, "1", "lock"]);
        assert_eq!(reply, Value::bulk("held"));
    });
}
