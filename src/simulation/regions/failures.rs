//! A region is cut off, killed, or has lost its disks.

use std::time::Duration;

use crate::platform::{Instant, thread};
use crate::simulation::seeds::simulate;
use crate::support::admin::{KEYS, WITHIN, check_keys, coordinator, delete_keys, write_keys};
use crate::support::client::{Client, Value};
use crate::support::cluster::Cluster;
use crate::support::poll::until;

use super::*;

const FAILOVER_WITHIN: Duration = Duration::from_secs(3);

/// Reads a key that [`write_keys`] wrote in round 0. It may be refused, but is never missing.
pub(super) fn read_old_key(client: &mut Client, nth: usize) {
    let key = nth % KEYS;
    let reply = client.run(&format!("GET key:{key}")).expect("an answer");
    assert!(
        reply == Value::bulk(format!("0:{key}")) || reply.is_rejection(),
        "key:{key}: {reply:?}"
    );
}

#[test]
fn increments_and_pushes_of_three_regions_add_up_across_cuts() {
    simulate(|| {
        let cluster = &Cluster::with(options(6, "eu eu us us ap ap", "--home any"));
        let write = |round: usize| {
            for (node, nth) in
                [1, 3, 5].into_iter().flat_map(|node| (0..20).map(move |nth| (node, nth)))
            {
                let item = format!("{round}.{node}.{nth}");
                for command in [
                    "INCR count".to_owned(),
                    format!("SADD set {item}"),
                    format!("LPUSH list {item}"),
                ] {
                    assert!(matches!(run(cluster, node, &command), Value::Integer(_)), "{command}");
                }
            }
        };
        write(0);
        cluster.partition(&[1, 2], &[3, 4, 5, 6]);
        write(1);
        cluster.partition(&[3, 4], &[5, 6]);
        write(2);
        cluster.heal();
        write(3);
        await_convergence(cluster);
        for node in 1..=6 {
            assert_eq!(run(cluster, node, "GET count"), Value::bulk("240"));
            assert_eq!(run(cluster, node, "SCARD set"), Value::Integer(240));
            assert_eq!(run(cluster, node, "LLEN list"), Value::Integer(240));
        }
    });
}

#[test]
fn delete_during_a_long_cut_stays_deleted_and_leaves_no_tombstone() {
    simulate(|| {
        let cluster = &Cluster::with(two_regions("--home any"));
        write_keys(cluster, 4, 0);
        await_convergence(cluster);
        // A delete needs no tombstone once the key's author has reported the write.
        thread::sleep(Duration::from_secs(5));
        cluster.partition(&EU, &US);
        delete_keys(cluster, 1);
        assert_eq!(run(cluster, 4, "SET lone write"), Value::ok());
        until("the tombstones are collected", WITHIN, || {
            match EU.map(|node| number(cluster, node, "memory", "hot_keys")) {
                [0, 0, 0] => Ok(()),
                counts => Err(format!("{counts:?}")),
            }
        });
        thread::sleep(Duration::from_secs(60));
        assert!(lag_ms(cluster, 1, "us") >= 60_000);
        cluster.heal();
        await_convergence(cluster);
        for node in EU.into_iter().chain(US) {
            assert_eq!(run(cluster, node, "KEYS *"), Value::Array(vec![Value::bulk("lone")]));
        }
    });
}

#[test]
fn repair_of_a_key_that_all_regions_write_comes_to_an_end() {
    simulate(|| {
        let cluster = &mut Cluster::with(two_regions("--home any"));
        // The GC watermark stalls below a write whose author has ended.
        cluster.kill(6);
        await_reply(cluster, 1, "HSET hash orphan write", &Value::Integer(1));
        cluster.kill_and_wipe(1);
        cluster.restart(1);
        let write = |client: &mut Client, nth: usize| {
            client.run(&format!("HSET hash {} {nth}", fastrand::u8(..50))).expect("an answer");
        };
        under_load(cluster, &[2, 5], write, |cluster| {
            // From now on, every exchange brings n2 writes of n4.
            cluster.partition(&[2], &[4]);
            cluster.kill(3);
            cluster.restart(3);
            thread::sleep(Duration::from_secs(10));
            let differing =
                || (1..=5).map(|node| number(cluster, node, "everything", "exchanges_differing"));
            let before: u64 = differing().sum();
            thread::sleep(Duration::from_secs(5));
            let more = differing().sum::<u64>() - before;

            assert!(more < 10, "{more} exchanges have found differences");
        });
    });
}

#[test]
fn death_in_another_region_unsettles_no_vnode_with_home_any() {
    simulate(|| {
        let cluster = &mut Cluster::with(two_regions("--home any"));
        let read = |client: &mut Client, _| {
            assert_eq!(client.info("quorum", "vnodes_unsettled").expect("INFO"), "0");
        };
        under_load(cluster, &[1, 2], read, |cluster| {
            // Exchanges between n1 and n2 take long enough to be seen.
            cluster.throttle(2, 20_000);
            cluster.kill(4);
            thread::sleep(Duration::from_secs(5));
        });
    });
}

#[test]
fn other_region_serves_within_three_seconds_when_the_home_is_killed() {
    simulate(|| {
        for (r, level) in [(1, "eventual"), (2, "quorum"), (2, "linear")] {
            let options = options(6, "eu eu us us ap ap", &format!("--level {level}"));
            let cluster = &mut Cluster::with(Options { r, ..options });
            (0..20).for_each(|nth| {
                await_reply(cluster, 1, &format!("SET key:{nth} old"), &Value::ok())
            });
            if level == "eventual" {
                await_convergence(cluster);
            }
            let start = Instant::now();
            [1, 2].into_iter().for_each(|node| cluster.kill(node));
            await_reply(cluster, 3, "SET after kill", &Value::ok());
            await_reply(cluster, 5, "SET after kill", &Value::ok());
            assert!(start.elapsed() < FAILOVER_WITHIN, "{level}: {:?}", start.elapsed());
            (0..20).for_each(|nth| {
                await_reply(cluster, 6, &format!("GET key:{nth}"), &Value::bulk("old"))
            });

            [1, 2].into_iter().for_each(|node| cluster.launch(node));
            until("the home coordinates again", WITHIN, || {
                match coordinator(&mut cluster.client(3), "after") {
                    1 | 2 => Ok(()),
                    node => Err(format!("n{node}")),
                }
            });
            await_reply(cluster, 1, "GET after", &Value::bulk("kill"));
        }
    });
}

#[test]
fn region_with_too_few_nodes_for_w_is_served_by_the_next() {
    simulate(|| {
        let cluster = &mut Cluster::with(two_regions("--home any"));
        [1, 2].into_iter().for_each(|node| cluster.kill(node));
        write_keys(cluster, 3, 0);
        check_keys(cluster, 4, 0);
    });
}

#[test]
fn region_that_lost_all_its_disks_never_misses_an_old_key() {
    simulate(|| {
        let cluster = &mut Cluster::with(two_regions("--home any"));
        write_keys(cluster, 4, 0);
        await_convergence(cluster);
        US.into_iter().for_each(|node| cluster.kill_and_wipe(node));
        US.into_iter().for_each(|node| cluster.launch(node));
        for node in US {
            until("it listens", WITHIN, || {
                Client::connect(cluster.address(node)).map(drop).map_err(|why| why.to_string())
            });
        }
        under_load(cluster, &US, read_old_key, |cluster| await_convergence(cluster));
        cluster.await_settled();
        cluster.partition(&EU, &US);
        check_keys(cluster, 5, 0);
    });
}

#[test]
fn restarted_home_waits_for_links_that_come_up_late() {
    simulate(|| {
        let cluster = &mut Cluster::with(two_regions(""));
        EU.into_iter().for_each(|node| cluster.kill(node));
        await_reply(cluster, 4, "SET lock us", &Value::ok());
        cluster.stall(&US, &EU);
        EU.into_iter().for_each(|node| cluster.launch(node));
        thread::sleep(Duration::from_secs(4));
        let reply = run(cluster, 1, "SET lock eu NX");
        assert!(reply.is_rejection(), "{reply:?}");
        cluster.heal();
        await_reply(cluster, 1, "GET lock", &Value::bulk("us"));
    });
}
