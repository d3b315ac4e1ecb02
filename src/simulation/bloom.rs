//! Bloom filters under partitions and crashes: no replica or copy lacks an acknowledged item.

use std::time::Duration;

use super::backups::{call, connect};
use crate::platform::thread;
use crate::simulation::seeds::simulate;
use crate::support::admin::coordinator;
use crate::support::client::{Client, Value};
use crate::support::cluster::{Cluster, Options};
use crate::support::divergence::await_equal;
use crate::support::poll::until;

const WITHIN: Duration = Duration::from_secs(120);
const VNODES: i64 = 8;

/// The first is rewritten whole, and the second is patched.
const FILTERS: [(&str, u32); 2] = [("{f}small", 4), ("{f}large", 3_000)];

/// The acknowledged items of each filter.
type Acknowledged = [Vec<String>; 2];

/// Each node would create the filters with other parameters.
fn add_through(cluster: &Cluster, node: usize, acknowledged: &mut Acknowledged, is_weak: bool) {
    let client = &mut connect(cluster, node);
    if is_weak {
        call(client, "KV.QUORUM W 1").unwrap();
    }
    for _ in 0..20 {
        let (nth, item) = (fastrand::usize(..2), fastrand::u32(..2_000).to_string());
        let (key, capacity) = (FILTERS[nth].0, FILTERS[nth].1 + node as u32 / 2 * 7);
        let insert = format!("BF.INSERT {key} CAPACITY {capacity} ERROR 1e-9 ITEMS {item}");
        if let Ok(Value::Array(replies)) = call(client, &insert) {
            assert!(matches!(replies[..], [Value::Integer(0 | 1)]), "{replies:?}");
            acknowledged[nth].push(item);
        }
    }
}

fn assert_has_all(client: &mut Client, key: &str, items: &[String]) {
    let words = format!("BF.MEXISTS {key} absent {}", items.join(" "));
    let Value::Array(found) = until(key, WITHIN, || call(client, &words)) else { panic!() };
    let missing = items.iter().zip(&found[1..]).find(|(_, found)| **found != Value::Integer(1));
    assert_eq!(missing, None, "{key}");
    // A union overfills the layers of a small filter, which then has false positives.
    if key == FILTERS[1].0 {
        assert_eq!(found[0], Value::Integer(0));
    }
}

/// Returns how many of the checks have met siblings.
fn check_filters_under_faults(options: Options, is_weak: bool) -> usize {
    let args = format!("--uncertain-closes no --vnodes {VNODES}");
    let cluster = &mut Cluster::with(options.args(&args));
    cluster.await_settled();
    let is_linear = !cluster.client(1).info("linear", "linear_group0").unwrap().is_empty();
    let (mut acknowledged, mut with_siblings) = (Acknowledged::default(), 0);
    for round in 0..6 {
        let (victim, kills) = (round % 3 + 1, round >= 3 && fastrand::bool());
        let others = [victim % 3 + 1, (victim + 1) % 3 + 1];
        if kills {
            cluster.kill(victim)
        } else {
            cluster.partition(&[victim], &others)
        }
        thread::sleep(Duration::from_secs(10));
        for node in (1..=3).filter(|&node| !kills || node != victim) {
            add_through(cluster, node, &mut acknowledged, is_weak);
        }
        if kills {
            cluster.restart(victim)
        } else {
            cluster.heal()
        }
        cluster.await_settled();
        if !is_linear {
            await_equal(cluster, VNODES, WITHIN);
        }
        for ((key, _), items) in FILTERS.iter().zip(&acknowledged) {
            for node in 1..=3 {
                let client = &mut connect(cluster, node);
                call(client, "READONLY").unwrap();
                assert_has_all(client, key, items);
            }
            let client = &mut connect(cluster, victim);
            until("a copy", WITHIN, || call(client, &format!("COPY {key} {{f}}copy REPLACE")));
            assert_has_all(client, "{f}copy", items);
            let [visible, union] = [*key, "{f}copy"].map(|key| call(client, &format!("GET {key}")));
            with_siblings += usize::from(visible != union);
        }
    }
    with_siblings
}

#[test]
fn filters_keep_the_items_of_both_sides_of_a_partition() {
    simulate(|| assert!(check_filters_under_faults(Options::new(3, 3, 1, 2).together(), true) > 0));
}

#[test]
fn filters_at_level_quorum_keep_their_items_while_nodes_fail() {
    simulate(|| _ = check_filters_under_faults(Options::new(3, 3, 2, 2), false));
}

#[test]
fn filters_at_level_linear_keep_their_items_while_nodes_fail() {
    simulate(|| {
        let options = Options::new(3, 3, 2, 2).args("--level linear");
        assert_eq!(check_filters_under_faults(options, false), 0);
    });
}

#[test]
fn add_of_a_present_item_is_a_write_too() {
    simulate(|| {
        let cluster = &start("");
        let client = &mut connect(cluster, 1);
        call(client, "BF.RESERVE f 0.001 10000").unwrap();
        assert_eq!(call(client, "BF.ADD f a"), Ok(Value::Integer(1)));
        let before = call(client, "KV.GET f").unwrap();
        assert_eq!(call(client, "BF.ADD f a"), Ok(Value::Integer(0)));
        assert_ne!(call(client, "KV.GET f").unwrap(), before);
    });
}

/// Runs each command on its own side of a partition, the second one later.
fn run_concurrently(cluster: &mut Cluster, commands: [&[&[u8]]; 2]) {
    cluster.partition(&[1, 2], &[3]);
    for (node, command) in [1, 3].into_iter().zip(commands) {
        thread::sleep(Duration::from_secs(8));
        let client = &mut connect(cluster, node);
        call(client, "KV.QUORUM W 1").unwrap();
        until("a write", WITHIN, || match client.call(command).unwrap() {
            Value::Error(why) => Err(why),
            _ => Ok(()),
        });
    }
    cluster.heal();
    cluster.await_settled();
    await_equal(cluster, VNODES, WITHIN);
}

fn start(args: &str) -> Cluster {
    let options = Options::new(3, 3, 1, 2).together();
    let cluster = Cluster::with(options.args(&format!("--vnodes {VNODES} {args}")));
    cluster.await_settled();
    until("it serves", WITHIN, || call(&mut connect(&cluster, 1), "DEL none"));
    cluster
}

#[test]
fn concurrent_add_does_not_undo_the_extension_of_a_ttl() {
    simulate(|| {
        let cluster = &mut start("");
        for words in ["BF.INSERT f CAPACITY 5000 ITEMS a", "EXPIRE f 100"] {
            call(&mut connect(cluster, 1), words).unwrap();
        }
        run_concurrently(cluster, [&[b"PERSIST", b"f"], &[b"BF.ADD", b"f", b"b"]]);
        assert_eq!(call(&mut connect(cluster, 1), "TTL f"), Ok(Value::Integer(-1)));
        thread::sleep(Duration::from_secs(200));
        cluster.kill_and_wipe(3);
        cluster.restart(3);
        await_equal(cluster, VNODES, WITHIN);
        assert_has_all(&mut connect(cluster, 3), "f", &["a".into(), "b".into()]);
    });
}

#[test]
fn siblings_that_exceed_a_record_are_restored_to_a_lost_disk_and_merged() {
    simulate(|| {
        let cluster = &mut start("--maxmemory 24mb");
        call(&mut connect(cluster, 1), "BF.RESERVE f 0.01 3500000").unwrap();
        run_concurrently(cluster, [&[b"BF.ADD", b"f", b"a"], &[b"BF.ADD", b"f", b"b"]]);
        cluster.kill_and_wipe(1);
        cluster.restart(1);
        await_equal(cluster, VNODES, WITHIN);
        cluster.terminate(1);
        cluster.restart(1);
        until("an add", WITHIN, || call(&mut connect(cluster, 1), "BF.ADD f c"));
        assert_has_all(&mut connect(cluster, 1), "f", &["a", "b", "c"].map(String::from));
    });
}

#[test]
fn coordinator_that_cannot_hold_a_filter_leaves_it_to_the_others() {
    simulate(|| {
        let cluster = &mut start("--maxmemory 64mb");
        let first = coordinator(&mut cluster.client(1), "f");
        cluster.terminate(first);
        cluster.set_args(&format!("--vnodes {VNODES} --maxmemory 4mb"));
        cluster.restart(first);
        until("it coordinates again", WITHIN, || {
            match coordinator(&mut cluster.client(first), "f") {
                node if node == first => Ok(()),
                node => Err(format!("n{node}")),
            }
        });
        for words in ["BF.RESERVE f 0.01 5000000", "BF.ADD f a", "BF.ADD f b"] {
            until(words, WITHIN, || call(&mut connect(cluster, first), words));
        }
    });
}

/// After the cut, each region receives patches whose base it lacks, for filters that go cold again.
#[test]
fn cold_filters_keep_the_items_of_both_regions() {
    simulate(|| {
        let options = Options::new(4, 2, 1, 1).together().regions("eu eu us us");
        let cluster = &Cluster::with(options.args("--vnodes 8 --home any --maxmemory 512kb"));
        cluster.await_settled();
        let mut clients = [1, 3].map(|node| cluster.client(node));
        for filter in 0..16 {
            clients[0].run(&format!("BF.RESERVE {filter} 0.000001 20000")).unwrap();
        }
        thread::sleep(Duration::from_secs(2));
        let mut items = vec![Vec::new(); 16];
        for nth in 0..900 {
            match nth {
                200 => cluster.partition(&[1, 2], &[3, 4]),
                600 => cluster.heal(),
                _ => thread::sleep(Duration::from_millis(20)),
            }
            let filter = fastrand::usize(..items.len());
            if let Ok(Value::Integer(_)) = clients[nth % 2].run(&format!("BF.ADD {filter} {nth}")) {
                items[filter].push(nth.to_string());
            }
        }
        thread::sleep(Duration::from_secs(20));
        for (filter, items) in items.iter().enumerate() {
            clients.iter_mut().for_each(|it| assert_has_all(it, &filter.to_string(), items));
        }
        assert_ne!(clients[0].info("memory", "cold_keys").unwrap(), "0");
    });
}
