//! A node with keys on disk starts from its checkpoint. In a simulation, each such start is also
//! compared with a full replay.

use std::collections::BTreeMap;

use crate::simulation::seeds::simulate;
use crate::support::client::Value;
use crate::support::cluster::Cluster;
use crate::support::hosts::Damage;
use crate::support::poll::until;

use super::memory_limits::info_field;
use super::{Level, SETUPS, WITHIN, random_text, run, settle, try_run};

const ARGS: &str = "--maxmemory 300kb --segment-size 1mb";
const KEYS: usize = 4_000;
const KEYS_PER_WRITE: usize = 25;

fn key(nth: usize) -> String {
    format!("{nth:060}")
}

/// The strings that a cluster should have.
#[derive(Default)]
struct Model(BTreeMap<usize, String>);

impl Model {
    fn filled(cluster: &Cluster) -> Model {
        let mut model = Model::default();
        (0..KEYS).step_by(KEYS_PER_WRITE).for_each(|first| model.set(cluster, first));
        model
    }

    fn set(&mut self, cluster: &Cluster, first: usize) {
        let value = random_text(fastrand::choice([5, 100, 100, 700]).expect("a size"));
        let pairs = (first..first + KEYS_PER_WRITE).map(|nth| format!(" {} {value}", key(nth)));
        run(cluster, 1, &format!("MSET{}", String::from_iter(pairs)));
        self.0.extend((first..first + KEYS_PER_WRITE).map(|nth| (nth, value.clone())));
    }

    /// Changes these strings, and keys of other types that only the comparison checks.
    fn churn(&mut self, cluster: &Cluster, steps: usize) {
        for _ in 0..steps {
            let (first, text) = (fastrand::usize(..=KEYS - KEYS_PER_WRITE), random_text(300));
            let other = match fastrand::u8(..9) {
                0..3 => {
                    self.set(cluster, first);
                    continue;
                }
                3 => {
                    self.0.retain(|nth, _| !(first..first + KEYS_PER_WRITE).contains(nth));
                    let keys = (first..first + KEYS_PER_WRITE).map(|nth| format!(" {}", key(nth)));
                    format!("DEL{}", String::from_iter(keys))
                }
                4 => format!("SET brief:{} {text} PX {}", first % 50, fastrand::u32(1..20_000)),
                5 => format!("HSET hash:{} {} {text}", first % 7, first % 100),
                6 => format!("RPUSH list {text} {text} {text} {text}"),
                7 => format!("APPEND text:{} {text}", first % 3),
                _ => format!("INCR counter:{}", first % 50),
            };
            run(cluster, 1, &other);
        }
    }

    fn assert_at(&self, cluster: &Cluster, node: usize) {
        for first in (0..KEYS).step_by(100) {
            let keys = String::from_iter((first..first + 100).map(|nth| format!(" {}", key(nth))));
            let values =
                (first..first + 100).map(|nth| self.0.get(&nth).map_or(Value::Nil, Value::bulk));
            let reply = run(cluster, node, &format!("MGET{keys}"));
            assert!(reply == Value::Array(values.collect()), "n{node}, from key {first} on");
        }
    }
}

fn await_checkpoint(cluster: &Cluster, node: usize) {
    until("a checkpoint", WITHIN, || match info_field(cluster, node, "checkpoint_size") {
        0 => Err(format!("n{node} has none")),
        _ => Ok(()),
    });
}

fn has_restored(cluster: &Cluster, node: usize) -> bool {
    info_field(cluster, node, "checkpoints_restored") > 0
}

#[test]
fn node_starts_from_its_checkpoint_after_any_stop() {
    simulate(|| {
        for (nodes, level) in SETUPS {
            let cluster = &mut level.start(nodes, &format!("{ARGS} --appendfsync always"));
            let (mut model, mut restored) = (Model::filled(cluster), 0);
            for round in 0..4 {
                let node = fastrand::usize(1..=nodes);
                if fastrand::bool() {
                    let _ = try_run(cluster, node, "BGREWRITEAOF");
                }
                model.churn(cluster, 100);
                // Compaction of so short a log may have removed it.
                while info_field(cluster, node, "checkpoint_size") == 0 {
                    model.churn(cluster, 20);
                }
                match round % 3 {
                    0 => cluster.kill(node),
                    1 => cluster.cut_power(&[node]),
                    _ => assert!(cluster.terminate(node).success()),
                }
                cluster.restart(node);
                settle();
                restored += usize::from(has_restored(cluster, node));
            }
            assert!(restored >= 3, "{nodes} nodes, {level:?}: {restored}");
            model.assert_at(cluster, nodes);
        }
    });
}

#[test]
fn flushed_keys_do_not_return_with_a_checkpoint() {
    simulate(|| {
        for (nodes, level) in SETUPS {
            let cluster = &mut level.start(nodes, ARGS);
            Model::filled(cluster);
            await_checkpoint(cluster, 1);
            run(cluster, 1, "FLUSHALL");
            cluster.kill(1);
            cluster.restart(1);
            settle();
            Model::default().assert_at(cluster, 1);
            assert_eq!(info_field(cluster, 1, "checkpoint_size"), 0, "{level:?}");
        }
    });
}

/// The writes are enough for a checkpoint to be due, and must not enter one.
#[test]
fn deposed_leader_reloads_from_a_checkpoint_without_its_uncommitted_writes() {
    simulate(|| {
        let cluster = &Level::Linear.start(3, ARGS);
        let (model, leader) = (Model::filled(cluster), Level::Linear.coordinator(cluster, 3));
        settle();
        await_checkpoint(cluster, leader);
        let others = Vec::from_iter((1..=3).filter(|&node| node != leader));
        cluster.partition(&[leader], &others);
        let pairs = (0..KEYS / 2).map(|nth| format!(" {} {}", key(nth), random_text(150)));
        let reply = try_run(cluster, leader, &format!("MSET{}", String::from_iter(pairs)));
        assert!(reply.error_code().is_some(), "{reply:?}");
        settle();
        run(cluster, others[0], "SET other 1");
        cluster.heal();
        settle();
        assert!(has_restored(cluster, leader), "{}", cluster.log_text(leader));
        assert!(!cluster.log_text(leader).contains("cannot use the checkpoint"));
        model.assert_at(cluster, leader);
    });
}

#[test]
fn page_file_that_is_ruined_at_rest_costs_one_full_replay() {
    simulate(|| {
        for (nodes, level) in SETUPS {
            let cluster = &mut level.start(nodes, ARGS);
            let mut model = Model::filled(cluster);
            await_checkpoint(cluster, 1);
            model.churn(cluster, 10);
            cluster.kill(1);
            cluster.damage_pages(1, 1_000, Damage::FlippedBit);
            cluster.restart(1);
            settle();
            model.assert_at(cluster, 1);
            assert!(!has_restored(cluster, 1), "{level:?}");
            assert!(cluster.log_text(1).matches("restarting").count() <= 1, "{level:?}");
        }
    });
}

/// A later change of the hash needs its old frame, which the start has not verified.
#[test]
fn flipped_bit_before_the_checkpoint_is_repaired_and_costs_no_write() {
    simulate(|| {
        for level in [Level::Eventual, Level::Linear] {
            let cluster = &mut level.start(1, &format!("{ARGS} --lanes 1"));
            let old = random_text(1_500);
            run(cluster, 1, &format!("HSET cold old {old}"));
            let model = Model::filled(cluster);
            settle();
            assert!(cluster.terminate(1).success());
            cluster.restart(1);
            run(cluster, 1, "HSET cold new 1");
            cluster.kill(1);
            let dir = if level == Level::Linear { "linear/0/log" } else { "log" };
            let name =
                format!("{dir}/lane-00/000000000{}.seg", 1 + u8::from(level == Level::Linear));
            let mut bytes = cluster.read_file(1, &name).expect("the first segment with keys");
            let at =
                bytes.windows(40).position(|it| it == &old.as_bytes()[..40]).expect("the frame");
            bytes[at + 100] ^= 1;
            cluster.write_file(1, &name, &bytes);
            cluster.restart(1);
            let both = Value::Array(vec![Value::bulk(&old), Value::bulk("1")]);
            assert_eq!(run(cluster, 1, "HMGET cold old new"), both, "{level:?}");
            assert!(cluster.log_text(1).contains("cannot start from the checkpoint"), "{level:?}");
            model.assert_at(cluster, 1);
        }
    });
}

/// The list's pages must be written again, for which only the checkpoint's space is left.
#[test]
fn node_on_a_full_disk_gives_its_checkpoint_up_in_order_to_start() {
    simulate(|| {
        for level in [Level::Eventual, Level::Linear] {
            let cluster = &mut level.start(1, ARGS);
            let model = Model::filled(cluster);
            (0..300).for_each(|_| {
                drop(run(cluster, 1, &format!("RPUSH list {}", random_text(10_000))))
            });
            settle();
            assert!(cluster.terminate(1).success());
            cluster.set_disk_space(1, Some(100 << 10));
            cluster.restart(1);
            assert_eq!(run(cluster, 1, "LLEN list"), Value::Integer(300));
            // The group's page file happens to have enough free extents.
            let has_given_up = cluster.log_text(1).contains("cannot start from the checkpoint");
            assert!(has_given_up || level == Level::Linear);
            model.assert_at(cluster, 1);
        }
    });
}

#[test]
fn checkpoint_gives_way_to_the_data_under_maxdisk() {
    simulate(|| {
        let cluster = &Level::Eventual.start(1, ARGS);
        let mut model = Model::filled(cluster);
        await_checkpoint(cluster, 1);
        let [live, pages] = ["log_live_bytes", "paged_bytes"].map(|it| info_field(cluster, 1, it));
        run(cluster, 1, &format!("CONFIG SET maxdisk {}", 3 * live + pages * 3 / 2));
        settle();
        assert_eq!(info_field(cluster, 1, "checkpoint_size"), 0);
        run(cluster, 1, "CONFIG SET maxdisk 0");
        model.churn(cluster, 300);
        await_checkpoint(cluster, 1);
    });
}
