//! A key has one coordinator at a time, and it knows every acknowledged write.

use std::time::Duration;

use rustix::process::Signal;

use crate::platform::{Instant, thread};
use crate::simulation::seeds::simulate;
use crate::support::client::Value;
use crate::support::cluster::Cluster;

use super::data_loss::fill_disk;
use super::memory_limits::info_field;
use super::{EVENTUAL, QUORUM, random_text, run, run_each, settle, slow_down_links, start};

/// n1 grants a lock that only n3 learns of, and fails. n2 must not grant it again.
fn check_lock_survives(fail: impl FnOnce(&mut Cluster)) {
    let cluster = &mut start(3, EVENTUAL, "");
    slow_down_links();
    cluster.stall(&[1], &[2]);
    assert_eq!(run(cluster, 1, "SETNX lock first"), Value::Integer(1));
    fail(cluster);
    assert_eq!(run(cluster, 2, "SETNX lock second"), Value::Integer(0));
}

#[test]
fn successor_of_a_dead_coordinator_knows_its_last_write() {
    simulate(|| {
        check_lock_survives(|cluster| {
            cluster.partition(&[1], &[2]);
            cluster.kill(1);
            cluster.heal();
        });
    });
}

/// n2 never finds the port of n1 closed.
#[test]
fn successor_of_a_coordinator_that_restarts_at_once_knows_its_last_write() {
    simulate(|| {
        check_lock_survives(|cluster| {
            cluster.partition(&[1], &[2]);
            cluster.kill(1);
            cluster.launch(1);
            run(cluster, 1, "PING");
            cluster.heal();
        });
    });
}

/// n2 has acted for n1, and fails before it has heard that it should step back.
#[test]
fn returning_coordinator_knows_the_last_write_of_one_that_fails_in_the_handover() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        cluster.kill(1);
        settle();
        slow_down_links();
        let returns = |cluster: &Cluster| cluster.log_text(1).matches("counts again").count();
        let (before, began) = (returns(cluster), Instant::now());
        cluster.launch(1);
        while returns(cluster) == before {
            assert!(began.elapsed() < Duration::from_secs(20));
            thread::sleep(Duration::from_micros(100));
        }
        cluster.stall(&[1], &[2]);
        cluster.stall(&[2], &[1]);
        assert_eq!(run(cluster, 2, "SETNX lock first"), Value::Integer(1));
        cluster.partition(&[1], &[2]);
        cluster.kill(2);
        cluster.heal();
        assert_eq!(run(cluster, 1, "SETNX lock second"), Value::Integer(0));
    });
}

/// Leaves n3 in a repair of 30 MB that it has missed behind a cut link.
fn begin_long_repair(cluster: &Cluster) {
    cluster.partition(&[3], &[1, 2]);
    settle();
    let ballast = random_text(20_000);
    run_each(cluster, 1, 0..1_500, &format!("SET ballast:# {ballast}"));
    cluster.heal();
    thread::sleep(Duration::from_secs(4));
}

/// Only n3 gets the last writes. It is far behind, and its repair takes half a minute.
#[test]
fn successor_gets_the_last_writes_ahead_of_a_long_repair() {
    simulate(|| {
        for node in [2, 3] {
            let cluster = &mut start(3, EVENTUAL, "--stream-backlog-size 1mb --exchange-rate 1mb");
            run_each(cluster, 1, 0..20, "KV.QUORUM W 3 SET released:# 1");
            begin_long_repair(cluster);
            cluster.stall(&[1], &[2]);
            run_each(cluster, 1, 0..20, "KV.QUORUM W 1 SET held:# 1");
            run_each(cluster, 1, 0..20, "KV.QUORUM W 1 DEL released:#");
            thread::sleep(Duration::from_millis(100));
            cluster.partition(&[1], &[2]);
            cluster.kill(1);
            cluster.heal();
            let killed_at = Instant::now();
            for nth in 0..20 {
                let take =
                    |lock| run(cluster, node, &format!("KV.QUORUM W 1 SETNX {lock}:{nth} 2"));
                assert_eq!(["held", "released"].map(take), [0, 1].map(Value::Integer));
                assert!(nth > 0 || killed_at.elapsed().as_secs() < 3, "{:?}", killed_at.elapsed());
            }
            let problems = run(cluster, 3, "KV.DIAGNOSE").lines().concat();
            assert!(problems.contains("n3 is catching up"), "{problems}");
        }
    });
}

/// The repair of n3 takes half a minute. It was only cut off, so it has never said that it lacks data.
#[test]
fn replica_that_was_cut_off_counts_during_its_repair() {
    simulate(|| {
        for contract in [EVENTUAL, QUORUM] {
            let cluster = &mut start(3, contract, "--stream-backlog-size 1mb --exchange-rate 1mb");
            begin_long_repair(cluster);
            cluster.kill(2);
            let killed_at = Instant::now();
            assert_eq!(run(cluster, 3, "INCR count"), Value::Integer(1));
            assert_eq!(run(cluster, 3, "STRLEN ballast:1499"), Value::Integer(20_000));
            assert!(killed_at.elapsed().as_secs() < 3, "{:?}", killed_at.elapsed());
            let problems = run(cluster, 3, "KV.DIAGNOSE").lines().concat();
            assert!(problems.contains("n3 is catching up"), "{problems}");
        }
    });
}

/// Its backlog takes 24 seconds, and new writes would wait behind it.
#[test]
fn replica_behind_a_narrow_link_counts_before_it_has_its_backlog() {
    simulate(|| {
        for case in 0..8 {
            let (is_restarted, killed) = (case & 1 == 1, 1 + (case >> 1 & 1));
            let cluster = &mut start(3, [EVENTUAL, QUORUM][case >> 2], "");
            cluster.partition(&[3], &[1, 2]);
            settle();
            let ballast = random_text(20_000);
            run_each(cluster, 1, 0..600, &format!("SET ballast:# {ballast}"));
            cluster.throttle(3, 500_000);
            if is_restarted {
                cluster.kill(3);
                cluster.launch(3);
            }
            cluster.heal();
            thread::sleep(Duration::from_secs(4));
            cluster.kill(killed);
            let (survivor, killed_at) = (3 - killed, Instant::now());
            run_each(cluster, survivor, 0..6, "SET price #");
            assert_eq!(run(cluster, survivor, "STRLEN ballast:599"), Value::Integer(20_000));
            assert!(killed_at.elapsed().as_secs() < 10, "case {case}: {:?}", killed_at.elapsed());
        }
    });
}

/// An operator restarts the replicas in turn, without waiting until they are ready.
#[test]
fn counter_does_not_start_again_while_its_replicas_catch_up() {
    simulate(|| {
        let cluster = &mut start(5, EVENTUAL, "--stream-backlog-size 1mb --exchange-rate 1mb");
        run(cluster, 1, "KV.QUORUM W 3 INCRBY counter 1000");
        cluster.kill(1);
        let ballast = random_text(20_000);
        run_each(cluster, 2, 0..1_000, &format!("SET ballast:# {ballast}"));
        cluster.kill(2);
        [1, 2].into_iter().for_each(|node| cluster.launch(node));
        thread::sleep(Duration::from_secs(2));
        cluster.kill(3);
        assert_eq!(run(cluster, 4, "INCR counter"), Value::Integer(1001));
    });
}

/// Neither n1 nor n2 ever sees the other run again.
#[test]
fn thawed_coordinator_knows_the_writes_of_one_that_it_still_believes_dead() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        slow_down_links();
        cluster.signal(1, Signal::STOP);
        settle();
        for (count, [running, frozen]) in (1..).zip([[2, 1], [1, 2], [2, 1]]) {
            assert_eq!(run(cluster, running, "INCR counter"), Value::Integer(count));
            settle();
            cluster.signal(running, Signal::STOP);
            cluster.signal(frozen, Signal::CONT);
        }
        cluster.signal(2, Signal::CONT);
    });
}

/// Only n3 has acknowledged the last writes, and takes over ten seconds to pass them on.
fn check_slow_failover(nodes: usize, before_kill: fn(&Cluster), after_kill: fn(&Cluster)) {
    let cluster = &mut start(nodes, EVENTUAL, "--exchange-rate 1mb");
    let ballast = random_text(100_000);
    cluster.stall(&[1], &[2]);
    run_each(cluster, 1, 0..120, &format!("SET lock:# {ballast}"));
    before_kill(cluster);
    cluster.partition(&[1], &[2]);
    cluster.kill(1);
    cluster.heal();
    thread::sleep(Duration::from_secs(1));
    after_kill(cluster);
    for nth in 0..120 {
        assert_eq!(run(cluster, 2, &format!("SETNX lock:{nth} 2")), Value::Integer(0));
    }
}

#[test]
fn successor_awaits_acknowledged_writes_however_long_they_take() {
    simulate(|| check_slow_failover(3, |_| {}, |_| {}));
}

#[test]
fn successor_awaits_a_replica_whose_link_breaks_for_a_moment() {
    simulate(|| {
        check_slow_failover(3, |cluster| cluster.partition(&[2], &[3]), |_| {});
        check_slow_failover(
            3,
            |_| {},
            |cluster| {
                cluster.partition(&[2], &[3]);
                thread::sleep(Duration::from_millis(50));
                cluster.heal();
            },
        );
    });
}

#[test]
fn successor_catches_up_although_the_dead_coordinator_is_removed() {
    simulate(|| {
        check_slow_failover(
            3,
            |_| {},
            |cluster| drop(run(cluster, 3, "KV.CLUSTER COMMIT remove n1")),
        )
    });
}

#[test]
fn successor_awaits_a_replica_with_a_full_disk_while_it_delivers() {
    // n3 renews its links when its disk fills, and is declared dead until they are back.
    let fill = |cluster: &Cluster| {
        fill_disk(cluster, 3, 1);
        thread::sleep(Duration::from_millis([0, 0, 10, 30, 200][fastrand::usize(..5)]));
    };
    simulate(move || check_slow_failover(5, fill, |_| {}));
}

/// Each has acknowledged the locks that the other has missed.
#[test]
fn successor_knows_all_locks_although_both_survivors_are_far_behind() {
    simulate(|| {
        for contract in [EVENTUAL, QUORUM] {
            let cluster = &mut start(3, contract, "--stream-backlog-size 1mb --exchange-rate 1mb");
            let ballast = random_text(100_000);
            for (lagging, locks) in [(3, 0..200), (2, 200..400)] {
                cluster.stall(&[1], &[lagging]);
                run_each(cluster, 1, locks, &format!("SET lock:# {ballast}"));
                cluster.heal();
                thread::sleep(Duration::from_secs(1));
            }
            for node in [2, 3] {
                let problems = run(cluster, node, "KV.DIAGNOSE").lines().concat();
                assert!(problems.contains(&format!("n{node} is catching up")), "{problems}");
            }
            cluster.kill(1);
            for nth in (0..400).rev() {
                assert_eq!(run(cluster, 2, &format!("SETNX lock:{nth} 2")), Value::Integer(0));
            }
        }
    });
}

#[test]
fn coordinator_without_enough_replicas_says_that_it_lacks_the_proof() {
    simulate(|| {
        let cluster = &mut start(3, EVENTUAL, "");
        let waivers = |cluster: &Cluster| cluster.log_text(3).matches("without proof").count();
        cluster.kill(1);
        settle();
        assert_eq!(waivers(cluster), 0);
        cluster.kill(2);
        settle();
        assert_eq!(waivers(cluster), info_field(cluster, 3, "proofs_waived"));
        assert!(cluster.log_text(3).contains("it reaches too few replicas"));
    });
}
