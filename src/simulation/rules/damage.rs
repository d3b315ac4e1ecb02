//! Flipped bits and lost sectors cost no value, and are gone after their repair.

use std::path::PathBuf;
use std::time::Duration;

use crate::platform::{Instant, thread};
use crate::simulation::seeds::simulate;
use crate::support::client::Value;
use crate::support::cluster::Cluster;
use crate::support::hosts::Damage;
use crate::support::poll::until;

use super::memory_limits::info_field;
use super::{
    LEVELS, Level, SETUPS, WITHIN, await_equal, random_text, run, run_each, settle, try_run,
};

const KEYS: usize = 400;
const COLD: &str = "--maxmemory 200kb --segment-size 1mb";

/// A cluster with strings at even numbers and hashes at odd ones, and their values.
struct Data {
    cluster: Cluster,
    nodes: usize,
    level: Level,
    values: Vec<String>,
}

impl Data {
    fn new(nodes: usize, level: Level, args: &str) -> Data {
        let cluster = level.start(nodes, args);
        let values = Vec::from_iter((0..KEYS).map(|_| random_text(4_000)));
        for (nth, value) in values.iter().enumerate() {
            let write = [format!("SET key:{nth}"), format!("HSET key:{nth} field")];
            run(&cluster, 1, &format!("{} {value}", write[nth % 2]));
        }
        settle();
        Data { cluster, nodes, level, values }
    }

    fn read(nth: usize) -> String {
        [format!("GET key:{nth}"), format!("HGET key:{nth} field")][nth % 2].clone()
    }

    fn damage_value(&self, node: usize, nth: usize, damage: Damage) {
        self.cluster.damage_bytes(node, &self.values[nth].as_bytes()[..32], damage);
    }

    fn coordinator(&self) -> usize {
        self.level.coordinator(&self.cluster, 3)
    }

    fn assert_readable(&self) {
        for (nth, value) in self.values.iter().enumerate() {
            let reply = run(&self.cluster, nth % self.nodes + 1, &Data::read(nth));
            assert!(reply == Value::bulk(value), "key:{nth}: {reply:?}");
        }
    }

    fn scrub(&self) -> String {
        self.cluster.await_settled();
        let (status, output) = self.cluster.tool(1, &["repair", "--scrub"]);
        let count = format!("nodes scrubbed: {}", self.nodes);
        assert!(status.success() && output.contains(&count), "{output}");
        output
    }

    /// All values are intact on every node, and no file is damaged any more.
    fn assert_repaired(&mut self) {
        self.assert_readable();
        self.scrub();
        settle();
        let output = self.scrub();
        assert!(output.contains("damaged files: 0"), "{output}");
        let (_, status) = self.cluster.tool(1, &["status"]);
        assert!(status.contains("oldest scrub: n"), "{status}");
        if self.level != Level::Linear {
            await_equal(&self.cluster);
        }
        for node in 1..=3 {
            let stored = self.values.iter().map(|it| self.cluster.has_stored(node, it.as_bytes()));
            until("all values are stored", WITHIN, || match stored.clone().position(|it| !it) {
                None => Ok(()),
                Some(nth) => Err(format!("n{node} lacks key:{nth}")),
            });
        }
        self.cluster.rolling_restart();
        self.assert_readable();
    }
}

fn any_damage() -> Damage {
    [Damage::FlippedBit, Damage::LostSector][fastrand::usize(..2)]
}

#[test]
fn client_that_meets_a_damaged_value_gets_it_from_a_replica() {
    simulate(|| {
        for level in LEVELS {
            let mut data = Data::new(3, level, COLD);
            let node = data.coordinator();
            data.cluster.remove_parity(node);
            for nth in [0, 11] {
                data.damage_value(node, nth, any_damage());
                let reply = try_run(&data.cluster, node % 3 + 1, &Data::read(nth));
                assert!(reply == Value::bulk(&data.values[nth]), "{level:?}: {reply:?}");
            }
            data.damage_value(node, 20, any_damage());
            let script = "EVAL return#redis.call('get',KEYS[1]) 1 key:20";
            assert_eq!(try_run(&data.cluster, node, script), Value::Integer(4_000), "{level:?}");
            let problems = run(&data.cluster, 1, "KV.DIAGNOSE").text();
            assert!(problems.contains(&format!("Files of n{node} were")), "{problems}");
            until("the three values are restored", WITHIN, || {
                let restored = info_field(&data.cluster, node, "keys_restored");
                (restored >= 3).then_some(()).ok_or(format!("{level:?}: {restored}"))
            });
            data.assert_repaired();
        }
    });
}

#[test]
fn script_that_meets_a_damaged_undeclared_key_is_undone() {
    const MOVE: &str = "EVAL redis.call('HSET','key:1','job',redis.call('LPOP',KEYS[1])) 1 queue";
    simulate(|| {
        for level in LEVELS {
            let data = Data::new(3, level, COLD);
            let (cluster, node) = (&data.cluster, data.coordinator());
            run(cluster, node, "RPUSH queue job");
            cluster.remove_parity(node);
            data.damage_value(node, 1, any_damage());
            let reply = try_run(cluster, node, MOVE).text();
            assert!(reply.contains("cannot be read") && reply.contains("undone"), "{reply}");
            assert_eq!(run(cluster, node, "LLEN queue"), Value::Integer(1), "{level:?}");
        }
    });
}

/// The other replicas have moved on, so none may have the state that was lost.
#[test]
fn write_that_meets_a_damaged_value_on_a_replica_reaches_it() {
    simulate(|| {
        for level in LEVELS {
            let mut data = Data::new(3, level, COLD);
            let (coordinator, is_compacted) = (data.coordinator(), fastrand::bool());
            let node = coordinator % 3 + 1;
            data.damage_value(node, 1, any_damage());
            if is_compacted {
                data.cluster.stall(&[coordinator], &[node]);
            }
            assert_eq!(run(&data.cluster, coordinator, "HSET key:1 more 1"), Value::Integer(1));
            for other in (1..=3).filter(|&it| is_compacted && it != node) {
                run(&data.cluster, other, "BGREWRITEAOF");
            }
            thread::sleep(Duration::from_millis(500));
            data.cluster.heal();
            settle();
            data.assert_repaired();
            data.cluster.kill(coordinator);
            assert_eq!(run(&data.cluster, node, "HLEN key:1"), Value::Integer(2));
        }
    });
}

#[test]
fn damage_anywhere_in_the_log_of_one_node_is_repaired() {
    simulate(|| {
        for level in LEVELS {
            let mut data = Data::new(3, level, [COLD, "--segment-size 1mb"][fastrand::usize(..2)]);
            let (node, is_stopped) = (fastrand::usize(1..=3), fastrand::bool());
            if is_stopped {
                assert!(data.cluster.terminate(node).success());
            }
            (0..3).for_each(|_| data.cluster.damage_log(node, any_damage()));
            if is_stopped {
                data.cluster.restart(node);
            }
            data.assert_repaired();
        }
    });
}

#[test]
fn valid_frames_in_the_place_of_others_cost_no_value() {
    simulate(|| {
        for level in LEVELS {
            let mut data = Data::new(3, level, COLD);
            let [from, to] = [140, 110].map(|nth| &data.values[nth].as_bytes()[..32]);
            data.cluster.misdirect_write(data.coordinator(), from, to, 30_000);
            data.scrub();
            settle();
            data.assert_repaired();
        }
    });
}

#[test]
fn damage_in_any_other_file_of_one_node_is_repaired() {
    simulate(|| {
        for level in LEVELS {
            let mut data = Data::new(3, level, COLD);
            run(&data.cluster, 1, "ACL SETUSER reader");
            let node = fastrand::usize(1..=3);
            settle();
            for path in data.cluster.metadata_files(node) {
                let is_running = fastrand::bool();
                if is_running {
                    data.cluster.damage_file(node, &path, any_damage());
                    data.cluster.kill(node);
                } else {
                    assert!(data.cluster.terminate(node).success());
                    data.cluster.damage_file(node, &path, any_damage());
                }
                data.cluster.restart(node);
                data.cluster.await_settled();
                assert!(run(&data.cluster, node, &Data::read(1)) == Value::bulk(&data.values[1]));
                until(&format!("{level:?}, {path:?}: the users are back"), WITHIN, || {
                    let users = try_run(&data.cluster, node, "ACL USERS").text();
                    if users.contains("reader") { Ok(()) } else { Err(users) }
                });
            }
            data.assert_repaired();
        }
    });
}

#[test]
fn scrub_restores_the_files_that_a_running_node_has_lost() {
    simulate(|| {
        for (nodes, level) in SETUPS {
            let mut data = Data::new(nodes, level, COLD);
            run(&data.cluster, 1, "ACL SETUSER reader");
            settle();
            for node in 1..=nodes {
                let is_checked = |path: &PathBuf| {
                    ["life", "met", "group", "users"].iter().any(|it| path.ends_with(it))
                };
                for path in data.cluster.metadata_files(node).into_iter().filter(is_checked) {
                    match fastrand::bool() {
                        true => data.cluster.remove_file(node, &path),
                        false => data.cluster.damage_file(node, &path, any_damage()),
                    }
                }
                let below = if level == Level::Linear { "linear" } else { "log" };
                data.cluster.remove_file(node, data.cluster.segments(node, below)[0].as_ref());
            }
            assert!(!data.scrub().contains("damaged files: 0"));
            settle();
            assert!(data.scrub().contains("damaged files: 0"));
            (1..=nodes).for_each(|node| data.cluster.kill(node));
            (1..=nodes).for_each(|node| data.cluster.launch(node));
            data.assert_readable();
            assert!(run(&data.cluster, nodes, "ACL USERS").text().contains("reader"));
            let problems = run(&data.cluster, 1, "KV.DIAGNOSE").text();
            assert!(!problems.contains("damaged"), "{nodes} nodes, {level:?}: {problems}");
        }
    });
}

#[test]
fn scrub_restores_the_state_of_a_group_on_all_its_replicas() {
    simulate(|| {
        let mut data = Data::new(3, Level::Linear, "");
        (1..=3).for_each(|node| data.cluster.write_file(node, "linear/0/state", b"damaged"));
        data.scrub();
        settle();
        (1..=3).for_each(|node| data.cluster.kill(node));
        (1..=3).for_each(|node| data.cluster.launch(node));
        data.cluster.await_all();
        data.assert_readable();
    });
}

#[test]
fn damage_at_different_places_on_all_nodes_loses_nothing() {
    simulate(|| {
        for level in LEVELS {
            let mut data = Data::new(3, level, COLD);
            for nth in 0..12 {
                data.damage_value(nth % 3 + 1, 5 * nth, any_damage());
            }
            (1..=3).for_each(|node| data.cluster.remove_parity(node));
            let output = data.scrub();
            assert!(!output.contains("keys restored: 0"), "{output}");
            data.assert_repaired();
        }
    });
}

#[test]
fn damage_at_different_places_on_all_stopped_nodes_loses_nothing() {
    simulate(|| {
        for level in LEVELS {
            let mut data = Data::new(3, level, [COLD, "--segment-size 1mb"][fastrand::usize(..2)]);
            (1..=3).for_each(|node| assert!(data.cluster.terminate(node).success()));
            (0..12).for_each(|nth| data.damage_value(nth % 3 + 1, 5 * nth, any_damage()));
            (1..=3).for_each(|node| data.cluster.launch(node));
            data.assert_repaired();
        }
    });
}

#[test]
fn leader_sends_no_damaged_copy() {
    simulate(|| {
        for args in [COLD, "--segment-size 1mb"] {
            let mut data = Data::new(3, Level::Linear, args);
            let leader = data.coordinator();
            let wiped = leader % 3 + 1;
            data.damage_value(leader, 0, any_damage());
            data.cluster.kill_and_wipe(wiped);
            data.cluster.restart(wiped);
            until("the copy is complete", WITHIN, || {
                let has_copy = data.cluster.has_stored(wiped, data.values[0].as_bytes());
                has_copy.then_some(()).ok_or_else(String::new)
            });
            assert!(!data.cluster.log_text(wiped).contains("corrupt"));
            data.assert_repaired();
        }
    });
}

#[test]
fn corrupt_linear_log_is_removed_once_the_leader_has_replaced_it() {
    simulate(|| {
        for has_space in [true, false] {
            let mut data = Data::new(3, Level::Linear, COLD);
            let node = data.coordinator() % 3 + 1;
            data.cluster.kill(node);
            data.cluster.remove_parity(node);
            data.damage_value(node, 0, Damage::FlippedBit);
            data.cluster.set_disk_space(node, (!has_space).then_some(1 << 20));
            data.cluster.restart(node);
            until("the copy has replaced the log", WITHIN, || {
                let segments = data.cluster.segments(node, "linear");
                let is_replaced = segments.iter().all(|name| name.contains("/log/"))
                    && data.cluster.has_stored(node, data.values[0].as_bytes());
                is_replaced.then_some(()).ok_or_else(|| format!("{segments:?}"))
            });
            assert!(data.cluster.log_text(node).contains("removed a corrupt log"));
            data.cluster.set_disk_space(node, None);
            data.assert_repaired();
        }
    });
}

#[test]
fn recovery_does_not_empty_a_group_whose_logs_are_all_corrupt() {
    simulate(|| {
        let mut data = Data::new(3, Level::Linear, "");
        (1..=3).for_each(|node| data.cluster.kill(node));
        for node in 1..=3 {
            data.cluster.remove_parity(node);
            data.damage_value(node, node, Damage::FlippedBit);
            data.cluster.launch(node);
        }
        settle();
        let reply = try_run(&data.cluster, 1, "KV.LINEAR RECOVER");
        assert!(reply.text().contains("all keys would be lost"), "{reply:?}");
    });
}

/// The next leader must read its log to tell whether the write has run.
#[test]
fn write_in_flight_at_a_failover_is_answered_although_the_next_leader_has_damage() {
    simulate(|| {
        for has_parity in [true, false] {
            let cluster = &Level::Linear.start(3, "");
            run(cluster, 1, "SET count 0");
            settle();
            let leader = Level::Linear.coordinator(cluster, 3);
            let others = [leader % 3 + 1, (leader + 1) % 3 + 1];
            for node in others {
                if !has_parity {
                    cluster.remove_parity(node);
                }
                cluster.damage_first_frame(node, "linear");
            }
            let mut client = cluster.client(others[0]);
            cluster.stall(&[leader], &others);
            let began = Instant::now();
            assert_eq!(client.run("INCR count").unwrap(), Value::Integer(1), "{has_parity}");
            assert!(began.elapsed() < Duration::from_secs(6), "{has_parity}");
        }
    });
}

#[test]
fn value_stays_unreadable_until_an_intact_replica_returns() {
    simulate(|| {
        let mut data = Data::new(3, Level::Eventual, COLD);
        assert!(data.cluster.terminate(3).success());
        [1, 2].into_iter().for_each(|node| data.damage_value(node, 0, Damage::FlippedBit));
        settle();
        assert_eq!(try_run(&data.cluster, 1, "GET key:0").error_code(), Some("TRYAGAIN"));
        settle();
        assert_eq!(run(&data.cluster, 1, "GET key:2"), Value::bulk(&data.values[2]));
        data.cluster.restart(3);
        data.assert_repaired();
    });
}

#[test]
fn single_node_repairs_a_bad_block_anywhere_in_its_log() {
    simulate(|| {
        for level in [Level::Eventual, Level::Linear] {
            let lanes = format!("{COLD} --lanes {}", fastrand::usize(1..=2));
            let mut data =
                Data::new(1, level, [&lanes, "--segment-size 1mb"][fastrand::usize(..2)]);
            for round in 0..12 {
                match round % 3 {
                    0 => assert!(data.cluster.terminate(1).success()),
                    1 => data.cluster.kill(1),
                    _ => {}
                }
                data.cluster.damage_log(1, any_damage());
                if round % 3 < 2 {
                    data.cluster.restart(1);
                }
                data.scrub();
                data.assert_readable();
                settle();
            }
            assert!(data.scrub().contains("damaged files: 0"));
        }
    });
}

#[test]
fn scrub_writes_damaged_or_missing_parity_again() {
    simulate(|| {
        for level in [Level::Eventual, Level::Linear] {
            let mut data = Data::new(1, level, "--segment-size 1mb");
            let below = if level == Level::Linear { "linear" } else { "log" };
            let is_removed = fastrand::bool();
            for segment in data.cluster.segments(1, below) {
                let parity = PathBuf::from(segment).with_extension("par");
                match data.cluster.read_file(1, parity.to_str().unwrap()) {
                    Some(_) if is_removed => data.cluster.remove_file(1, &parity),
                    Some(mut bytes) => {
                        bytes.iter_mut().skip(8).for_each(|byte| *byte ^= 1);
                        data.cluster.write_file(1, parity.to_str().unwrap(), &bytes);
                    }
                    None => {}
                }
            }
            assert_eq!(data.scrub().contains("damaged files: 0"), is_removed, "{level:?}");
            settle();
            assert!(data.scrub().contains("damaged files: 0"), "{level:?}");
            data.cluster.kill(1);
            data.damage_value(1, 0, any_damage());
            data.cluster.restart(1);
            data.assert_readable();
        }
    });
}

#[test]
fn key_with_one_replica_is_repaired_from_parity() {
    simulate(|| {
        let mut cluster = Level::Eventual.start(3, "--segment-size 1mb");
        let value = random_text(4_000);
        run(&cluster, 1, "KV.KEYSPACE CREATE one: N 1");
        // With little else in the log, its parity would have the same bytes, and be damaged too.
        run_each(&cluster, 1, 0..100, &format!("SET one:{{key}}:# {}", random_text(4_000)));
        run(&cluster, 1, &format!("SET one:{{key}} {value}"));
        settle();
        let node = (1..=3).find(|&it| cluster.has_stored(it, value.as_bytes())).unwrap();
        cluster.kill(node);
        cluster.damage_bytes(node, &value.as_bytes()[..32], any_damage());
        cluster.restart(node);
        assert!(run(&cluster, 1, "GET one:{key}") == Value::bulk(&value));
    });
}

#[test]
fn client_of_a_single_node_gets_a_damaged_value_from_the_parity() {
    simulate(|| {
        for level in [Level::Eventual, Level::Linear] {
            let data = Data::new(1, level, COLD);
            data.damage_value(1, 0, any_damage());
            assert!(try_run(&data.cluster, 1, "GET key:0") == Value::bulk(&data.values[0]));
            let problems = run(&data.cluster, 1, "KV.DIAGNOSE").text();
            assert!(problems.contains("Files of n1 were"), "{problems}");
            until("the damage is an event", Duration::from_secs(5), || {
                let events = run(&data.cluster, 1, "KV.REPORT EVENTS").text();
                if events.contains("n1 has found the file") { Ok(()) } else { Err(events) }
            });
        }
    });
}

#[test]
fn single_node_names_its_unreadable_keys_and_serves_the_others() {
    simulate(|| {
        let mut data = Data::new(1, Level::Eventual, COLD);
        data.cluster.remove_parity(1);
        [0, 1, KEYS - 1].into_iter().for_each(|nth| data.damage_value(1, nth, Damage::FlippedBit));
        let (status, output) = data.cluster.tool(1, &["repair", "--scrub"]);
        assert!(!status.success() && output.contains("unreadable keys: 2"), "{output}");
        let problems = run(&data.cluster, 1, "KV.DIAGNOSE").text();
        assert!(problems.contains("key:0") && problems.contains("key:1"), "{problems}");
        assert_eq!(try_run(&data.cluster, 1, "GET key:0").error_code(), Some("ERR"));
        assert_eq!(run(&data.cluster, 1, "DEL key:0 key:1"), Value::Integer(2));
        settle();
        data.cluster.kill(1);
        data.cluster.restart(1);
        for (nth, value) in data.values.iter().enumerate().skip(2) {
            assert!(run(&data.cluster, 1, &Data::read(nth)) == Value::bulk(value), "key:{nth}");
        }
    });
}

#[test]
fn single_node_repairs_the_last_sector_after_a_clean_stop() {
    simulate(|| {
        for level in [Level::Eventual, Level::Linear] {
            let mut data = Data::new(1, level, "");
            // The second start has to cut the mark that the first stop has written.
            for _ in 0..2 {
                run(&data.cluster, 1, "INCR count");
                assert!(data.cluster.terminate(1).success());
                let below = if level == Level::Linear { "linear" } else { "log" };
                let is_begun = |it: &String| {
                    data.cluster.read_file(1, it).is_some_and(|bytes| !bytes.is_empty())
                };
                let segments = data.cluster.segments(1, below).into_iter().filter(is_begun);
                let newest = segments.max().expect("a log");
                let mut bytes = data.cluster.read_file(1, &newest).expect("a segment");
                bytes.iter_mut().rev().take(512).for_each(|byte| *byte = 0);
                data.cluster.write_file(1, &newest, &bytes);
                data.cluster.restart(1);
                data.assert_readable();
            }
            assert_eq!(run(&data.cluster, 1, "GET count"), Value::bulk("2"));
            settle();
            assert!(data.scrub().contains("damaged files: 0"));
        }
    });
}
