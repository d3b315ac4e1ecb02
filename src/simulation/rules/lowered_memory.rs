//! A restart under a lower `maxmemory` keeps within it, and loses nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::platform::thread;
use crate::simulation::seeds::simulate;
use crate::support::client::Value;
use crate::support::cluster::Cluster;
use crate::support::poll::until;

use super::{Level, SETUPS, WITHIN, random_text, run};

const KEYS: usize = 300;
const DEFERS: &str = "moving values to disk to stay within maxmemory";

/// Most names have one hash tag, so their vnode alone exceeds the limit.
fn name(key: usize) -> String {
    if key.is_multiple_of(4) { key.to_string() } else { format!("{{tag}}{key}") }
}

/// Changes, deletes and flushes hashes, and returns the fields that each has in the end.
fn write_hashes(cluster: &Cluster) -> BTreeMap<usize, BTreeMap<usize, String>> {
    let mut hashes = BTreeMap::<usize, BTreeMap<usize, String>>::new();
    for step in 0..6 * KEYS {
        let (key, field) = (fastrand::usize(..KEYS), fastrand::usize(..4));
        if step == 2 * KEYS {
            run(cluster, 1, "FLUSHDB");
            hashes.clear();
        } else if step % 20 == 0 {
            run(cluster, 1, &format!("DEL {}", name(key)));
            hashes.remove(&key);
        } else {
            let value = random_text(fastrand::usize(..3_000) + 1);
            run(cluster, 1, &format!("HSET {} {field} {value}", name(key)));
            hashes.entry(key).or_default().insert(field, value);
        }
    }
    hashes
}

fn restart_with_less_memory(cluster: &mut Cluster, nodes: usize, level: Level) {
    let linear = if level == Level::Linear { "--level linear" } else { "--layout together" };
    cluster.set_args(&format!("--vnodes 8 {linear} --maxmemory 300kb --segment-size 1mb"));
    (1..=nodes).for_each(|node| cluster.kill(node));
    (1..=nodes).for_each(|node| cluster.launch(node));
}

#[test]
fn changed_values_beyond_the_limit_are_replayed_also_if_that_is_interrupted() {
    simulate(|| {
        for (nodes, level) in SETUPS {
            let mut cluster = level.start(nodes, "--segment-size 1mb");
            let hashes = write_hashes(&cluster);
            cluster.set_sync_delay_ms(1, 5);
            restart_with_less_memory(&mut cluster, nodes, level);
            until("frames are deferred", WITHIN, || {
                cluster.log_text(1).contains(DEFERS).then_some(()).ok_or(format!("{level:?}"))
            });
            thread::sleep(Duration::from_millis(fastrand::u64(..20)));
            restart_with_less_memory(&mut cluster, nodes, level);
            cluster.await_all();
            for key in 0..KEYS {
                let value = |field| hashes.get(&key)?.get(&field).map(Value::bulk);
                let Value::Array(found) = run(&cluster, 1, &format!("HMGET {} 0 1 2 3", name(key)))
                else {
                    panic!()
                };
                let found = found.into_iter().map(|it| Some(it).filter(|it| !it.is_nil()));
                assert!(found.eq((0..4).map(value)), "{nodes} nodes, {level:?}: key {key}");
            }
        }
    });
}

#[test]
fn node_without_space_for_the_excess_says_so_and_starts_once_it_has_some() {
    simulate(|| {
        let mut cluster = Level::Eventual.start(1, "--segment-size 1mb");
        let hashes = write_hashes(&cluster);
        cluster.set_disk_full(1, true);
        restart_with_less_memory(&mut cluster, 1, Level::Eventual);
        until("the node gives up", WITHIN, || {
            let log = cluster.log_text(1);
            if log.contains("the disk has no space for the rest") { Ok(()) } else { Err(log) }
        });
        cluster.set_disk_full(1, false);
        restart_with_less_memory(&mut cluster, 1, Level::Eventual);
        assert_eq!(run(&cluster, 1, "DBSIZE"), Value::Integer(hashes.len() as i64));
    });
}
