//! Which requests cross the WAN, and which do not.

use std::time::Duration;

use crate::harness::nodes::WAN_ROUND_TRIP;
use crate::platform::{Instant, thread};
use crate::simulation::seeds::simulate;
use crate::support::admin::{WITHIN, await_keyspaces_active, coordinator, create_keyspace};
use crate::support::client::{Client, Value};
use crate::support::cluster::Cluster;
use crate::support::env::env_or;
use crate::support::filler::noise;
use crate::support::poll::until;

use super::*;

fn time(cluster: &Cluster, at: usize, command: &str) -> Duration {
    let (mut client, start) = (cluster.client(at), Instant::now());
    let reply = client.run(command).expect("an answer");
    assert_eq!(reply.error_code(), None, "{command} at n{at}: {reply:?}");
    start.elapsed()
}

/// A write and a read of keys that all clients share.
fn write_and_read(client: &mut Client, nth: usize) {
    let key = format!("shared:{}", nth % 50);
    let replies = client.pipeline([vec!["INCR", &key], vec!["GET", &key]]).expect("answers");
    assert!(matches!(replies[..], [Value::Integer(_), Value::Bulk(_)]), "{replies:?}");
}

#[test]
fn home_any_takes_no_round_trip_while_replicas_differ_or_a_node_restarts() {
    simulate(|| {
        let cluster = &mut Cluster::with(two_regions("--home any --stream-backlog-size 1mb"));
        let slowest = under_load(cluster, &[2, 3, 5, 6], write_and_read, |cluster| {
            // More than the backlog holds, so that only exchanges can repair it.
            cluster.partition(&EU, &US);
            for nth in 0..40 {
                let args = [b"SET".to_vec(), format!("large:{nth}").into(), noise(nth, 40_000)];
                assert_eq!(cluster.client(2).call(&args).unwrap(), Value::ok());
            }
            cluster.heal();
            for node in [1, 4] {
                assert!(cluster.terminate(node).success());
                cluster.restart(node);
                cluster.await_settled();
            }
        });
        assert!(slowest < WAN_ROUND_TRIP, "a request took {slowest:?}");
        await_convergence(cluster);
    });
}

#[test]
fn home_region_coordinates_and_other_regions_take_one_round_trip() {
    simulate(|| {
        let cluster = &Cluster::with(two_regions("--home us"));
        // The other region may have been ready first.
        for node in EU.into_iter().chain(US) {
            until("the home has taken over", WITHIN, || {
                await_reply(cluster, node, "EXISTS key", &Value::Integer(0));
                let found = coordinator(&mut cluster.client(node), "key");
                US.contains(&found).then_some(()).ok_or(format!("n{found}"))
            });
        }
        for node in EU.into_iter().chain(US) {
            assert!(US.contains(&coordinator(&mut cluster.client(node), "key")));
            let round_trips = time(cluster, node, "INCR key").div_duration_f32(WAN_ROUND_TRIP);
            assert_eq!(round_trips as u32, u32::from(EU.contains(&node)), "n{node}");
        }
        await_convergence(cluster);
        let (mut client, start) = (cluster.client(1), Instant::now());
        client.run("READONLY").unwrap();
        assert_eq!(client.run("GET key").unwrap(), Value::bulk("6"));
        assert!(start.elapsed() < WAN_ROUND_TRIP);
    });
}

#[test]
fn strong_keyspaces_are_led_from_their_home() {
    simulate(|| {
        let cluster = &Cluster::with(options(6, "eu eu us us ap ap", ""));
        create_keyspace(cluster, 1, "q: LEVEL quorum HOME us");
        create_keyspace(cluster, 1, "l: LEVEL linear HOME ap");
        await_keyspaces_active(cluster, &[1, 2, 3, 4, 5, 6], 3);
        // A write at level `quorum` reads first.
        for (key, home, expected) in [("q:key", [3, 4], 2), ("l:key", [5, 6], 1)] {
            until("it is led from its home", WITHIN, || {
                let leader = coordinator(&mut cluster.client(home[0]), key);
                if home.contains(&leader) { Ok(()) } else { Err(format!("{key}: n{leader}")) }
            });
            await_reply(cluster, home[0], &format!("SET {key} 1"), &Value::ok());
            let round_trips =
                time(cluster, home[0], &format!("SET {key} 2")).div_duration_f32(WAN_ROUND_TRIP);
            assert_eq!(round_trips as u32, expected, "{key}");
        }
    });
}

#[test]
fn wait_counts_replicas_in_other_regions() {
    simulate(|| {
        let cluster = &Cluster::with(two_regions("--home any"));
        let wait = |command| {
            let mut client = cluster.client(2);
            assert_eq!(client.run("SET key value").unwrap(), Value::ok());
            let Ok(Value::Integer(count)) = client.run(command) else { panic!("{command} fails") };
            count
        };
        assert!(wait("WAIT 3 0") >= 3);
        assert_eq!(run(cluster, 5, "GET key"), Value::bulk("value"));
        cluster.stall(&EU, &US);
        assert!(wait("WAIT 3 3000") < 3);
    });
}

#[test]
fn wait_counts_only_the_rings_that_its_connection_has_written() {
    simulate(|| {
        let cluster = &Cluster::with(two_regions(""));
        for keyspace in ["cart: HOME any", "user: REGIONS eu"] {
            await_reply(cluster, 1, &format!("KV.KEYSPACE CREATE {keyspace}"), &Value::ok());
        }
        ["cart:a", "user:a"]
            .into_iter()
            .for_each(|key| await_reply(cluster, 1, &format!("SET {key} 1"), &Value::ok()));
        let mut client = cluster.client(1);
        for (key, replicas) in [("cart:a", 5), ("user:a", 2)] {
            assert_eq!(client.run(&format!("SET {key} 2")).unwrap(), Value::ok());
            assert_eq!(client.run("WAIT 5 8000").unwrap(), Value::Integer(replicas), "{key}");
        }
    });
}

#[test]
fn home_any_refuses_to_hand_out_a_job_in_each_region() {
    simulate(|| {
        let cluster = &Cluster::with(two_regions("--home any"));
        create_keyspace(cluster, 1, "queue: HOME eu");
        await_keyspaces_active(cluster, &[1, 4], 2);
        for command in ["BLPOP list 1", "BZPOPMIN set 1", "XREADGROUP GROUP g c STREAMS s >"] {
            assert_refused(cluster, 4, command, "HOME");
        }
        let mut worker = cluster.client(4);
        worker.send(&["BLPOP", "queue:jobs", "0"]).unwrap();
        assert_eq!(run(cluster, 1, "RPUSH queue:jobs one"), Value::Integer(1));
        assert_eq!(worker.receive().unwrap().last_string(), Some(&b"one"[..]));
    });
}

#[test]
fn slow_wan_slows_no_client_and_shows_as_lag() {
    simulate(|| {
        let cluster = &mut Cluster::with(two_regions("--home any"));
        cluster.throttle_wan(Some(15_000));
        let write = |client: &mut Client, nth: usize| {
            let args =
                [b"SET".to_vec(), format!("key:{}", nth % 200).into(), noise(nth as u64, 4_000)];
            assert_eq!(client.call(&args).unwrap(), Value::ok());
        };
        let slowest = under_load(cluster, &[2], write, |_| thread::sleep(Duration::from_secs(20)));
        assert!(slowest < WAN_ROUND_TRIP / 2, "a write took {slowest:?}");
        assert!(lag_ms(cluster, 3, "eu") > 5_000);
        cluster.throttle_wan(None);
        await_convergence(cluster);
        until("the lag is gone", WITHIN, || match lag_ms(cluster, 5, "eu") {
            0 => Ok(()),
            lag_ms => Err(format!("{lag_ms} ms")),
        });
    });
}

#[test]
fn keys_that_expire_behind_a_slow_wan_leave_no_growing_tombstones() {
    simulate(|| {
        let cluster = &mut Cluster::with(two_regions("--home any"));
        cluster.throttle_wan(Some(10_000));
        // 100 keys a second in each region, four times what the link carries.
        let write = |client: &mut Client, nth: usize| {
            let set = |_| {
                let (key, value) = (format!("key:{}", fastrand::u64(..)), noise(nth as u64, 400));
                vec![b"SET".to_vec(), key.into(), value, b"EX".into(), b"10".into()]
            };
            let replies = client.pipeline((0..10).map(set)).unwrap();
            assert!(replies.iter().all(|reply| *reply == Value::ok()), "{replies:?}");
            thread::sleep(Duration::from_millis(90));
        };
        under_load(cluster, &[1, 4], write, |cluster| {
            for _ in 0..env_or("WAN_SECONDS", 600) / 20 {
                thread::sleep(Duration::from_secs(20));
                let stored = [1, 2, 4, 5].map(|node| number(cluster, node, "memory", "hot_keys"));

                // A pass over all vnodes takes up to three minutes: it also carries the expired keys
                // that wait for a proof. Without it, each region would keep 100 more every second.
                assert!(stored.iter().all(|count| *count < 32_000), "{stored:?}");
            }
        });
    });
}
