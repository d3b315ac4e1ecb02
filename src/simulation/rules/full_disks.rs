//! Deleting frees a disk that the data has filled.

use std::time::Duration;

use crate::platform::thread;
use crate::simulation::seeds::simulate;
use crate::support::client::Value;
use crate::support::cluster::Cluster;

use super::memory_limits::info_field;
use super::{SETUPS, random_text, run, settle, try_run};

const ARGS: &str = "--maxmemory 1mb --segment-size 1mb --lanes 1";

const KEYS_PER_WRITE: usize = 20;

/// The keys of one write. They are long, so that they move to the page file.
fn keys(write: usize) -> impl Iterator<Item = String> {
    (0..KEYS_PER_WRITE).map(move |nth| format!(" {write}:{nth:0100}"))
}

fn write(nth: usize) -> String {
    let value = random_text(400);
    format!("MSET{}", String::from_iter(keys(nth).map(|key| format!("{key} {value}"))))
}

/// Writes until that is rejected, and returns the number of writes.
fn fill(cluster: &Cluster) -> usize {
    let mut replies = (0..20_000).map(|nth| try_run(cluster, 1, &write(nth)));
    replies.position(|reply| reply.error_code() == Some("MISCONF")).expect("a full disk")
}

#[test]
fn deletes_free_the_disks_that_writes_have_filled() {
    simulate(|| {
        for (nodes, level) in SETUPS {
            let (cluster, case) = (level.start(nodes, ARGS), format!("{nodes} nodes, {level:?}"));
            (1..=nodes)
                .for_each(|it| cluster.set_disk_space(it, Some(fastrand::u64(20..26) << 20)));
            let count = fill(&cluster);
            assert!(info_field(&cluster, 1, "page_file_size") > 4 << 20, "{case}");
            if fastrand::bool() {
                assert_eq!(run(&cluster, nodes, "FLUSHALL"), Value::ok(), "{case}");
            } else {
                for nth in (0..count).filter(|nth| nth % 4 > 0) {
                    let reply =
                        run(&cluster, nodes, &format!("DEL{}", String::from_iter(keys(nth))));
                    assert_eq!(
                        reply,
                        Value::Integer(KEYS_PER_WRITE as i64),
                        "{case}: {nth} of {count}"
                    );
                }
            }
            settle();
            (0..count / 8).for_each(|nth| drop(run(&cluster, 1, &write(count + nth))));
        }
    });
}

/// Compaction removes the oldest segment first, so it must be able to copy the list.
#[test]
fn deletes_free_a_disk_whose_oldest_key_is_larger_than_the_reserve() {
    simulate(|| {
        for (nodes, level) in SETUPS {
            let cluster = level.start(nodes, "--segment-size 1mb --lanes 1");
            (1..=nodes).for_each(|it| cluster.set_disk_space(it, Some(40 << 20)));
            (0..160).for_each(|_| {
                drop(run(&cluster, 1, &format!("RPUSH list {}", random_text(50_000))))
            });
            let count = fill(&cluster);
            for nth in 0..count {
                run(&cluster, nodes, &format!("DEL{}", String::from_iter(keys(nth))));
            }
            settle();
            (0..count / 2).for_each(|nth| drop(run(&cluster, 1, &write(nth))));
            assert_eq!(run(&cluster, 1, "LLEN list"), Value::Integer(160), "{nodes} {level:?}");
        }
    });
}

#[test]
fn expiry_of_all_keys_frees_full_disks() {
    simulate(|| {
        for (nodes, level) in SETUPS {
            let cluster = level.start(nodes, "--segment-size 1mb --lanes 1");
            (1..=nodes).for_each(|it| cluster.set_disk_space(it, Some(48 << 20)));
            let script = "for i = 1, 50 do \
                redis.call('SET', ARGV[1] .. i, 'v', 'PXAT', ARGV[2]) end";
            let now = run(&cluster, 1, "EVAL return(redis.call('TIME')[1]+0) 0");
            let Value::Integer(now) = now else { panic!("{now:?}") };
            let at = (now + 60) * 1_000;
            let mut client = cluster.client(1);
            let mut add =
                || client.call(&["EVAL", script, "0", &random_text(400), &at.to_string()]);
            (0..4_000).position(|_| add().unwrap().error_code().is_some()).expect("a full disk");
            thread::sleep(Duration::from_secs(90));
            (0..100).for_each(|nth| drop(run(&cluster, nodes, &write(nth))));
            assert!(cluster.tool(1, &["status"]).0.success(), "{nodes} nodes, {level:?}");
        }
    });
}

/// A tombstone is nearly as large as the value that it replaces, and no segment is mostly dead.
#[test]
fn scattered_deletes_of_long_keys_never_get_stuck() {
    simulate(|| {
        for (nodes, level) in SETUPS {
            let (cluster, case) = (level.start(nodes, ARGS), format!("{nodes} nodes, {level:?}"));
            (1..=nodes)
                .for_each(|it| cluster.set_disk_space(it, Some(fastrand::u64(20..26) << 20)));
            let key = |nth: usize| format!(" {nth:0300}");
            let pairs = |nth: usize| String::from_iter((0..20).map(|it| key(20 * nth + it) + " v"));
            let mut replies =
                (0..5_000).map(|nth| try_run(&cluster, 1, &format!("MSET{}", pairs(nth))));
            let count = replies.position(|reply| reply.error_code() == Some("MISCONF")).unwrap();
            let mut order = Vec::from_iter(0..20 * count);
            fastrand::shuffle(&mut order);
            // Some end with a flush, while deletes may be paused.
            let flush_at = fastrand::usize(..2 * count);
            let keys_per_delete = [20, 200, 2_000][fastrand::usize(..3)];
            for (nth, some) in order.chunks(keys_per_delete).enumerate() {
                if nth * keys_per_delete >= 20 * flush_at {
                    assert_eq!(run(&cluster, nodes, "FLUSHALL"), Value::ok(), "{case}");
                    break;
                }
                let names = String::from_iter(some.iter().copied().map(key));
                run(&cluster, nodes, &format!("DEL{names}"));
            }
            assert_eq!(run(&cluster, 1, "DBSIZE"), Value::Integer(0), "{case}");
            settle();
            run(&cluster, 1, &format!("MSET{}", pairs(0)));
        }
    });
}

#[test]
fn single_node_deletes_on_a_disk_that_something_else_has_filled() {
    simulate(|| {
        for (_, level) in &SETUPS[..2] {
            let cluster = level.start(1, ARGS);
            (0..500).for_each(|nth| drop(run(&cluster, 1, &write(20_000 + nth))));
            cluster.set_disk_full(1, true);
            fill(&cluster);
            settle();
            let status = run(&cluster, 1, "KV.DIAGNOSE").text();
            assert!(status.contains("and its page file"), "{status}");
            let events = run(&cluster, 1, "KV.REPORT EVENTS").text();
            assert!(events.contains("The disk of n1 is full"), "{events}");
            assert_eq!(try_run(&cluster, 1, "FLUSHALL"), Value::ok(), "{level:?}");
            (0..250).for_each(|nth| drop(run(&cluster, 1, &write(nth))));
        }
    });
}
