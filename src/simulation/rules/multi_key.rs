//! In the layout `together`, a multi-key command is one request and one record.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::harness::StopOnDrop;
use crate::platform::thread;
use crate::simulation::seeds::simulate;
use crate::support::client::Value;
use crate::support::cluster::{Cluster, Options};

use super::{EVENTUAL, QUORUM, await_equal, run, settle, start, try_run};

const KEYS: usize = 100;

/// A command on all keys, each followed by `value`. Long names take their time on a slow link.
fn on_keys(name: &str, value: &str) -> String {
    let pairs = (0..KEYS).map(|nth| format!(" {nth:0500} {value}").trim_end().to_owned());
    name.to_owned() + &pairs.collect::<String>()
}

/// The value that all keys have in the reply of an MGET.
fn common_value(reply: Value) -> Value {
    let Value::Array(mut values) = reply else { panic!("{reply:?}") };
    assert_eq!(values.len(), KEYS);
    values.dedup();
    assert!(values.len() == 1, "{} different values", values.len());
    values.remove(0)
}

/// The node that has the client dies while it forwards or replicates the write.
#[test]
fn mset_is_whole_or_absent_after_its_link_is_cut() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        for (node, others) in [(3, [1, 2]), (1, [2, 3])] {
            run(cluster, 1, &on_keys("KV.QUORUM W 3 MSET", "old"));
            (1..=3).for_each(|node| cluster.throttle(node, 1_000_000));
            let mut rng = fastrand::Rng::with_seed(1);
            let mset = on_keys("MSET", &String::from_iter((0..10_000).map(|_| rng.alphanumeric())));
            let mut client = cluster.client(node);
            client.send(&Vec::from_iter(mset.split(' '))).expect("it is sent");
            thread::sleep(Duration::from_millis(500));
            cluster.partition(&[node], &others);
            cluster.kill(node);
            cluster.heal();
            common_value(run(cluster, 2, &on_keys("MGET", "")));
            cluster.restart(node);
            await_equal(cluster);
        }
    });
}

#[test]
fn mget_at_a_lagging_replica_sees_no_part_of_an_mset() {
    simulate(|| {
        let (cluster, is_over) = (&start(3, QUORUM, ""), AtomicBool::new(false));
        cluster.throttle(3, 1_000_000);
        thread::scope(|scope| {
            let _stop = StopOnDrop(&is_over);
            scope.spawn(|| {
                for value in (0..).take_while(|_| !is_over.load(Ordering::SeqCst)) {
                    run(cluster, 1, &on_keys("MSET", &value.to_string()));
                    thread::sleep(Duration::from_millis(70));
                }
            });
            let seen = [(); 20].map(|()| common_value(run(cluster, 3, &on_keys("MGET", ""))));
            assert_ne!(seen.first(), seen.last());
            let forwarded = cluster.client(3).info("quorum", "forwarded").expect("INFO");
            assert!(forwarded.parse::<usize>().unwrap() >= seen.len(), "n3 reads by itself");
        });
    });
}

/// n2 has the write before n3, and they compare all vnodes in a second.
#[test]
fn periodic_exchange_shows_a_replica_no_part_of_an_mset() {
    simulate(|| {
        let args = "--vnodes 64 --layout together --exchange-interval 1";
        let cluster = &Cluster::with(Options::new(3, 3, 1, 2).together().args(args));
        let mut reader = cluster.client(3);
        assert_eq!(reader.run("READONLY").expect("a reply"), Value::ok());
        for (old, new) in [("a", "b"), ("c", "d"), ("e", "f")] {
            settle();
            run(cluster, 1, &on_keys("KV.QUORUM W 3 MSET", old));
            cluster.stall(&[1], &[3]);
            run(cluster, 1, &on_keys("MSET", new));
            thread::sleep(Duration::from_millis(150));
            let reply = reader.run(&on_keys("MGET", "")).expect("a reply");
            assert_eq!(common_value(reply), Value::bulk(old));
            cluster.heal();
        }
    });
}

#[test]
fn successor_reads_all_of_an_mset_that_it_has_missed() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        cluster.stall(&[1], &[2]);
        run(cluster, 1, &on_keys("MSET", "new"));
        cluster.partition(&[1], &[2]);
        cluster.kill(1);
        cluster.heal();
        assert_eq!(common_value(run(cluster, 3, &on_keys("MGET", ""))), Value::bulk("new"));
    });
}

#[test]
fn mget_needs_no_write_quorum() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        run(cluster, 1, &on_keys("MSET", "old"));
        [2, 3].into_iter().for_each(|node| cluster.kill(node));
        settle();
        assert_eq!(try_run(cluster, 1, &on_keys("MSET", "new")).error_code(), Some("NOQUORUM"));
        assert_eq!(common_value(try_run(cluster, 1, &on_keys("MGET", ""))), Value::bulk("old"));
    });
}

#[test]
fn fallback_replicas_take_an_mset_and_hand_it_off() {
    simulate(|| {
        let cluster = &mut start(5, EVENTUAL, "");
        cluster.partition(&[1, 2, 3], &[4, 5]);
        settle();
        assert_eq!(try_run(cluster, 5, &on_keys("MGET", "")).error_code(), Some("CLUSTERDOWN"));
        assert_eq!(try_run(cluster, 5, &on_keys("MSET", "new")), Value::ok());
        cluster.heal();
        settle();
        assert_eq!(common_value(run(cluster, 1, &on_keys("MGET", ""))), Value::bulk("new"));
    });
}
