//! Tombstones reach every replica, and a GC watermark never passes a write that one lacks.

use std::time::Duration;

use crate::platform::thread;
use crate::simulation::seeds::simulate;
use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};
use crate::support::divergence;
use crate::support::filler::noise;
use kvorum_net::simulated as network;

use super::{
    EVENTUAL, FILLERS, WITHIN, assert_no_dispute, await_equal, drop_backlogs, fill_vnodes,
    replica_size, run, run_each, settle, start,
};

/// n3 keeps the values. Their author is gone before it reports them, so no watermark covers them.
#[test]
fn tombstones_pass_from_one_restored_disk_to_the_next() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        fill_vnodes(cluster);
        let keys: Vec<String> = (0..32).map(|nth| format!("gone:{nth}")).collect();
        run(cluster, 1, &format!("KV.QUORUM W 3 MSET {} 1", keys.join(" 1 ")));
        cluster.partition(&[3], &[1, 2]);
        run(cluster, 1, &format!("DEL {}", keys.join(" ")));
        for node in [1, 2] {
            cluster.kill_and_wipe(node);
            cluster.launch(node);
            settle();
        }
        cluster.kill_and_wipe(1);
        cluster.launch(1);
        settle();
        cluster.heal();
        await_equal(cluster);
        assert_eq!(run(cluster, 1, &format!("EXISTS {}", keys.join(" "))), Value::Integer(0));
        assert_eq!(replica_size(cluster, 1), Value::Integer(FILLERS as i64));
    });
}

#[test]
fn key_that_was_deleted_long_ago_does_not_return_with_a_member() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        fill_vnodes(cluster);
        cluster.partition(&[3], &[1, 2]);
        run_each(cluster, 1, 0..FILLERS, "DEL filler:#");
        drop_backlogs(cluster, 1);
        settle();
        cluster.heal();
        await_equal(cluster);
        assert_eq!(replica_size(cluster, 3), Value::Integer(0));
    });
}

/// n3 is compared with n1, which has only the tombstone, and then receives the value from n2.
#[test]
fn late_value_is_removed_before_its_tombstone_is_purged() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        fill_vnodes(cluster);
        cluster.partition(&[3], &[1, 2]);
        run(cluster, 1, "SET key deleted");
        cluster.partition(&[1], &[2]);
        run(cluster, 1, "KV.QUORUM W 1 DEL key");
        [1, 2].into_iter().for_each(|node| drop_backlogs(cluster, node));
        settle();
        for (one, other) in [([1], [2]), ([2], [1])] {
            cluster.heal();
            cluster.partition(&other, &[3]);
            cluster.partition(&one, &other);
            thread::sleep(Duration::from_millis(1_500));
        }
        cluster.heal();
        settle();
        await_equal(cluster);
        assert_eq!(run(cluster, 1, "EXISTS key"), Value::Integer(0));
    });
}

/// n2 has missed more than a backlog holds, and its exchange lasts for several rounds of GC.
fn check_slow_exchange_loses_nothing(is_third_away: bool) {
    const KEYS: u64 = 150;
    let cluster = &mut start(3, EVENTUAL, "--stream-backlog-size 1mb --exchange-rate 100kb");
    fill_vnodes(cluster);
    cluster.partition(&[2], &[1, 3]);
    settle();
    let mut client = cluster.client(1);
    for nth in 0..KEYS {
        let set = [b"SET".to_vec(), format!("kept:{nth}").into_bytes(), noise(nth, 10_000)];
        assert_eq!(client.call(&set).expect("a reply"), Value::ok());
    }
    if is_third_away {
        cluster.kill(3);
    }
    cluster.heal();
    run_each(cluster, 1, 0..FILLERS, "KV.QUORUM W 1 DEL filler:#");
    (0..3).for_each(|_| settle());
    if is_third_away {
        cluster.restart(3);
    }
    await_equal(cluster);
    assert_eq!(replica_size(cluster, 1), Value::Integer(KEYS as i64));
    assert_no_dispute(cluster);
}

#[test]
fn common_watermark_waits_for_a_slow_exchange() {
    simulate(|| check_slow_exchange_loses_nothing(false));
}

#[test]
fn author_watermark_waits_for_a_slow_exchange() {
    simulate(|| check_slow_exchange_loses_nothing(true));
}

/// Later writes and the rounds of GC overtake it.
#[test]
fn watermark_waits_for_a_large_record_on_a_slow_link() {
    simulate(|| {
        let cluster = &start(3, EVENTUAL, "");
        fill_vnodes(cluster);
        cluster.throttle(3, 500 << 10);
        let members = (0..700).map(|seed| noise(seed, 10_000));
        let add = Vec::from_iter([b"SADD".to_vec(), b"large".to_vec()].into_iter().chain(members));
        assert_eq!(cluster.client(1).call(&add).expect("a reply"), Value::Integer(700));
        run_each(cluster, 1, 0..FILLERS, "DEL filler:#");
        (0..3).for_each(|_| settle());
        await_equal(cluster);
        assert_eq!(run(cluster, 1, "EXISTS large"), Value::Integer(1));
    });
}

/// Most vnodes are not written between two rounds of GC, so their own clocks do not help.
#[test]
fn write_while_the_clock_is_set_back_is_above_the_watermark() {
    simulate(|| {
        let options = Options::new(3, 3, 1, 2).together().args("--exchange-interval 0");
        let (cluster, mut writes) = (&Cluster::with(options), 0);
        let set_clocks = |to_s| (1..=3).for_each(|node| cluster.set_clock_offset_s(node, to_s));
        network::set_round_trip(Duration::from_millis(400));
        // In some turn the time steps back after the promise, and before the watermark rises.
        for delay_ms in (0..800).step_by(100) {
            run(cluster, 1, "SET gone 1");
            run(cluster, 1, "KV.QUORUM W 1 DEL gone");
            thread::sleep(Duration::from_millis(delay_ms));
            set_clocks(-60);
            for _ in 0..30 {
                run(cluster, 1, &format!("KV.QUORUM W 1 SET kept:{writes} 1"));
                writes += 1;
                thread::sleep(Duration::from_millis(40));
            }
            set_clocks(0);
            thread::sleep(Duration::from_secs(4));
        }
        divergence::await_equal(cluster, 256, WITHIN);
        assert_eq!(replica_size(cluster, 2), Value::Integer(writes));
    });
}
