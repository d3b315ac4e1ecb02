//! A node whose disk hangs is replaced like one that died, where that helps.

use std::time::Duration;

use crate::platform::{Instant, thread};
use crate::simulation::seeds::simulate;
use crate::support::client::{Client, Value, text};
use crate::support::cluster::Cluster;
use crate::support::disk_delay::{ALL_CALLS, DiskDelay, READS, RENAMES, SYNCS, WRITES};
use crate::support::filler::noise;
use crate::support::poll::until;

use super::{
    EVENTUAL, QUORUM, WITHIN, assert_never_wrong, await_equal, run, run_each, settle, start,
    try_run,
};

/// The timeout, and a failover.
const REPLACED_WITHIN: Duration = Duration::from_secs(8);

/// Sends a request without waiting for its reply.
fn send(cluster: &Cluster, node: usize, words: &str) -> Client {
    let mut client = cluster.client(node);
    client.send(&Vec::from_iter(words.split(' '))).unwrap();
    client
}

fn step_downs(cluster: &Cluster, node: usize) -> usize {
    cluster.log_text(node).matches("stepping down so that").count()
}

/// Call when a disk call of `node` has just begun to hang. Returns another node.
fn assert_replaced(cluster: &Cluster, node: usize) -> usize {
    let other = node % 3 + 1;
    thread::sleep(REPLACED_WITHIN);
    assert_eq!(try_run(cluster, other, "SET price new"), Value::ok());
    assert_eq!(try_run(cluster, node, "GET price").error_code(), Some("CLUSTERDOWN"));
    assert_eq!(try_run(cluster, node, "KV.READY").error_code(), Some("NOTREADY"));
    assert_eq!(cluster.client(node).info("persistence", "disk_stepped_down").unwrap(), "1");
    assert!(cluster.tool(node, &["health"]).0.success());
    let (status, output) = cluster.tool(other, &["status", "--wide"]);
    assert!(!status.success() && output.contains("down (disk stalled)"), "{output}");
    other
}

fn assert_returns(cluster: &Cluster, node: usize) {
    cluster.set_disk_delay(node, DiskDelay::default());
    let (began, new) = (Instant::now(), Value::bulk("new"));
    while began.elapsed() < REPLACED_WITHIN {
        let reply = try_run(cluster, node, "GET price");
        assert!(reply == new || reply.is_rejection(), "{reply:?}");
        thread::sleep(Duration::from_millis(20));
    }
    assert_eq!(try_run(cluster, node, "KV.READY").error_code(), None);
    assert_eq!(try_run(cluster, node, "GET price"), new);
    assert_eq!(step_downs(cluster, node), 1);
}

#[test]
fn coordinator_or_replica_whose_log_hangs_is_replaced_and_returns() {
    simulate(|| {
        let forms = [("always", SYNCS), ("everysec", SYNCS), ("no", WRITES), ("always", ALL_CALLS)];
        for ((policy, calls), node) in forms.into_iter().zip([1, 1, 1, 2]) {
            let cluster = &start(3, EVENTUAL, &format!("--appendfsync {policy}"));
            run(cluster, 1, "SET price old");
            let mut subscriber = cluster.client(node);
            subscriber.run("SUBSCRIBE news").unwrap();
            cluster.set_disk_delay(node, DiskDelay::hang(calls));
            let _writer = send(cluster, 3, "INCR orders");
            assert_replaced(cluster, node);
            assert_eq!(subscriber.receive_until_closed().unwrap(), b"");
            assert_returns(cluster, node);
            await_equal(cluster);
        }
    });
}

#[test]
fn coordinator_that_cannot_read_is_replaced_until_it_can() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "--maxmemory 1mb");
        let set = |nth| vec![b"SET".to_vec(), format!("cold:{nth}").into(), noise(nth, 10_000)];
        cluster.client(1).pipeline((0..300).map(set)).expect("replies");
        await_equal(cluster);
        cluster.set_reads_failing(1, true);
        let append = || try_run(cluster, 3, "APPEND cold:0 x");
        assert_eq!(append().error_code(), Some("TRYAGAIN"));
        thread::sleep(REPLACED_WITHIN);
        assert_eq!(append(), Value::Integer(10_001));
        let assert_named = |cluster: &Cluster| {
            let problems = run(cluster, 2, "KV.DIAGNOSE").text();
            assert!(problems.contains("The disk of n1 cannot be read"), "{problems}");
        };
        settle();
        assert_named(cluster);
        assert_eq!(step_downs(cluster, 1), 1);

        cluster.kill(3);
        settle();
        assert_eq!(cluster.client(1).info("persistence", "disk_stepped_down").unwrap(), "0");
        assert_named(cluster);
        cluster.set_reads_failing(1, false);
        cluster.launch(3);
        assert_eq!(run(cluster, 1, "STRLEN cold:0"), Value::Integer(10_001));
        await_equal(cluster);
    });
}

#[test]
fn node_whose_links_return_late_serves_no_stale_value() {
    simulate(|| {
        let cluster = &start(3, EVENTUAL, "--appendfsync always");
        run(cluster, 1, "SET price old");
        cluster.set_disk_delay(1, DiskDelay::hang(SYNCS));
        let mut writer = send(cluster, 1, "INCR orders");
        assert_replaced(cluster, 1);
        assert_eq!(writer.receive_until_closed().unwrap(), b"");
        cluster.partition(&[1], &[2, 3]);
        cluster.set_disk_delay(1, DiskDelay::default());
        thread::sleep(Duration::from_secs(6));
        assert!(try_run(cluster, 1, "GET price").is_rejection());
        cluster.heal();
        assert_never_wrong(cluster, 1, "GET price", &Value::bulk("new"));
    });
}

#[test]
fn coordinator_whose_reads_hang_is_replaced() {
    simulate(|| {
        let cluster = &start(3, EVENTUAL, "--maxmemory 4mb");
        let value: String = std::iter::repeat_with(fastrand::alphanumeric).take(100_000).collect();
        run_each(cluster, 1, 0..80, &format!("SET cold:# {value}"));
        cluster.set_disk_delay(1, DiskDelay::hang(READS));
        let _readers =
            Vec::from_iter((0..20).map(|nth| send(cluster, 2, &format!("GET cold:{nth}"))));
        assert_replaced(cluster, 1);
        assert_eq!(try_run(cluster, 2, "GET cold:0"), Value::bulk(value));
        assert_returns(cluster, 1);
    });
}

#[test]
fn coordinator_whose_state_file_hangs_is_replaced() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        cluster.set_disk_delay(1, DiskDelay::hang(RENAMES));
        // n1 must record the new incarnation.
        cluster.kill(3);
        cluster.launch(3);
        settle();
        assert_replaced(cluster, 1);
        assert_returns(cluster, 1);
    });
}

/// One of the three is the leader.
#[test]
fn linear_and_metadata_groups_outlast_the_disk_of_any_member() {
    simulate(|| {
        for calls in [SYNCS, WRITES] {
            let cluster = &start(3, QUORUM, "--level linear");
            for node in 1..=3 {
                run(cluster, node, "SET price old");
                cluster.set_disk_delay(node, DiskDelay::hang(calls));
                let _writers = ["INCR orders", &format!("ACL SETUSER before{node}")]
                    .map(|words| send(cluster, node, words));
                let other = assert_replaced(cluster, node);
                run(cluster, other, &format!("ACL SETUSER during{node}"));
                assert_returns(cluster, node);
                assert!(run(cluster, node, "ACL USERS").text().contains(&format!("during{node}")));
            }
        }
    });
}

/// Writes through n2 for a minute. Returns when the last write failed.
fn last_failure(cluster: &Cluster) -> Duration {
    let (began, mut last) = (Instant::now(), Duration::ZERO);
    while began.elapsed() < WITHIN {
        if try_run(cluster, 2, "INCR orders").error_code().is_some() {
            last = began.elapsed();
        }
        thread::sleep(Duration::from_millis(200));
    }
    last
}

#[test]
fn slow_disk_causes_at_most_one_failover() {
    simulate(|| {
        for (policy, ms, expected) in [
            ("always", 500, 0),
            ("everysec", 4_000, 0),
            ("always", 4_000, 1),
            ("everysec", 6_000, 1),
        ] {
            let cluster = &start(3, EVENTUAL, &format!("--appendfsync {policy}"));
            cluster.set_disk_delay(1, DiskDelay { calls: SYNCS, ms });
            assert!(
                last_failure(cluster) <= Duration::from_secs(15 * expected as u64),
                "{policy} {ms}"
            );
            assert_eq!(step_downs(cluster, 1), expected, "{policy} {ms}");
        }
    });
}

#[test]
fn equally_slow_disks_cost_no_node_and_no_link() {
    simulate(|| {
        for policy in ["everysec", "always --request-timeout-ms 60000"] {
            let cluster = &start(3, EVENTUAL, &format!("--appendfsync {policy}"));
            settle();
            let links_lost = || cluster.log_text(2).matches("link down").count();
            let before = links_lost();
            (1..=3).for_each(|node| {
                cluster.set_disk_delay(node, DiskDelay { calls: SYNCS, ms: 7_000 })
            });
            let mut client = Client::connect_within(cluster.address(2), WITHIN).unwrap();
            for count in 1..=4 {
                assert_eq!(client.run("INCR orders").unwrap(), Value::Integer(count));
                thread::sleep(Duration::from_secs(5));
                assert_eq!(try_run(cluster, 1, "KV.READY").error_code(), None);
            }
            assert_ne!(cluster.client(1).info("persistence", "disk_stalls").unwrap(), "0");
            assert_eq!(links_lost(), before);
        }
    });
}

#[test]
fn node_with_a_slow_disk_returns_when_a_quorum_needs_it() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        cluster.set_disk_delay(1, DiskDelay { calls: SYNCS, ms: 6_000 });
        run(cluster, 1, "SET price old");
        assert_replaced(cluster, 1);
        cluster.kill(3);
        run(cluster, 2, "INCR orders");
        assert_eq!(step_downs(cluster, 1), 1);
    });
}

#[test]
fn single_node_whose_sync_hangs_is_not_ready_but_serves() {
    simulate(|| {
        let cluster = &start(1, (1, 1, 1), "");
        cluster.set_disk_delay(1, DiskDelay::hang(SYNCS));
        run(cluster, 1, "SET price new");
        until("the node is not ready", 2 * REPLACED_WITHIN, || {
            match try_run(cluster, 1, "KV.READY") {
                Value::Error(why) if why.contains("disk") => Ok(()),
                reply => Err(reply.text()),
            }
        });
        assert_eq!(text(&try_run(cluster, 1, "GET price")), "new");
        cluster.set_disk_delay(1, DiskDelay::default());
        run(cluster, 1, "KV.READY");
    });
}
