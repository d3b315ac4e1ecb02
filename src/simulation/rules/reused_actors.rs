//! A counter does not grow with the crashes of its writers, and keeps its sum whichever disk returns.

use std::time::Duration;

use crate::platform::thread;
use crate::simulation::seeds::simulate;
use crate::support::client::Value;
use crate::support::cluster::Cluster;
use crate::support::env::env_or;

use super::{EVENTUAL, Level, await_equal, random_text, run, run_each, settle, start, try_run};

/// Increments of one counter. One that fails may have been applied.
#[derive(Default)]
struct Counter {
    acknowledged: i64,
    uncertain: i64,
}

impl Counter {
    fn add_by(&mut self, cluster: &Cluster, node: usize, words: &str) {
        loop {
            run(cluster, node, "GET counter");
            let Value::Integer(_) = try_run(cluster, node, words) else {
                self.uncertain += 1;
                thread::sleep(Duration::from_millis(100));
                continue;
            };
            return self.acknowledged += 1;
        }
    }

    fn add_at(&mut self, cluster: &Cluster, node: usize) {
        self.add_by(cluster, node, "INCR counter");
    }

    /// Crashes n1 and increments under its next actor, several times.
    fn crash_first(&mut self, cluster: &mut Cluster) {
        for _ in 0..3 {
            cluster.kill(1);
            cluster.restart(1);
            settle();
            self.add_at(cluster, 1);
        }
    }

    fn assert_sum(&self, cluster: &Cluster) {
        settle();
        await_equal(cluster);
        let Value::Integer(sum) = run(cluster, 3, "INCRBY counter 0") else { panic!("no sum") };
        let possible = self.acknowledged..=self.acknowledged + self.uncertain;
        assert!(possible.contains(&sum), "{sum} is not in {possible:?}");
    }
}

fn size(cluster: &Cluster, key: &str) -> i64 {
    let usage = run(cluster, 1, &format!("MEMORY USAGE {key}"));
    let Value::Integer(size) = usage else { panic!("no size: {usage:?}") };
    size
}

/// `SIM_CRASHES` makes it longer.
#[test]
fn busy_counter_stays_small_through_crashes() {
    simulate(|| {
        for level in [Level::Eventual, Level::Quorum] {
            let (cluster, counter) = (&mut level.start(3, ""), &mut Counter::default());
            let mut add_at = |cluster: &Cluster, node| {
                counter.add_at(cluster, node);
                try_run(cluster, node, "HINCRBY hash field 1");
            };
            add_at(cluster, 1);
            let first = ["counter", "hash"].map(|key| size(cluster, key));
            for _ in 0..env_or("SIM_CRASHES", 24) {
                let node = fastrand::choice([1, 1, 2, 3]).expect("a node");
                cluster.kill(node);
                add_at(cluster, node % 3 + 1);
                cluster.restart(node);
                add_at(cluster, node);
                cluster.await_settled();
                thread::sleep(Duration::from_secs(1));
                add_at(cluster, node);
            }
            let last = ["counter", "hash"].map(|key| size(cluster, key));
            println!("{level:?}: from {first:?} to {last:?} bytes");
            assert!((0..2).all(|nth| last[nth] <= 3 * first[nth]), "from {first:?} to {last:?}");
            counter.assert_sum(cluster);
        }
    });
}

/// How n1 may lose increments that no running disk has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Rollback {
    /// It is rolled back in place with n2, while n3 is away.
    OfTwo,
    /// It is rolled back in place, and W is 1.
    AtW1,
    /// It is rolled back in place, to before a client first asked for W=1.
    BeforeLoweredW,
    /// A snapshot of that time is mounted.
    ToMountedSnapshot,
}

#[test]
fn increments_return_with_their_disk_after_further_crashes() {
    simulate(|| {
        use Rollback::{AtW1, BeforeLoweredW, OfTwo, ToMountedSnapshot};
        for rollback in [OfTwo, AtW1, BeforeLoweredW, ToMountedSnapshot] {
            let contract = if rollback == AtW1 { (3, 1, 1) } else { EVENTUAL };
            let (cluster, counter) = (&mut start(3, contract, ""), &mut Counter::default());
            counter.crash_first(cluster);
            let lost: &[usize] = if rollback == OfTwo { &[1, 2] } else { &[1] };
            let snapshots = Vec::from_iter(lost.iter().map(|&node| cluster.back_up(node)));
            cluster.partition(lost, &[2, 3][lost.len() - 1..]);
            settle();
            let w = lost.len();
            (0..50)
                .for_each(|_| counter.add_by(cluster, 1, &format!("KV.QUORUM W {w} INCR counter")));
            lost.iter().for_each(|&node| cluster.kill(node));
            let original = cluster.back_up(1);
            lost.iter().zip(&snapshots).for_each(|(&node, disk)| cluster.restore(node, disk));
            if rollback == ToMountedSnapshot {
                cluster.mount_again(1);
            }
            cluster.heal();
            lost.iter().for_each(|&node| cluster.launch(node));
            settle();
            counter.crash_first(cluster);
            cluster.kill(1);
            cluster.restore(1, &original);
            cluster.launch(1);
            println!("{rollback:?}");
            counter.assert_sum(cluster);
        }
    });
}

/// The disk drops writes without a trace, and the node crashes again before it meets a replica.
#[test]
fn actor_whose_writes_the_log_lacks_waits_for_a_comparison() {
    simulate(|| {
        let (cluster, counter) = (&mut start(3, EVENTUAL, ""), &mut Counter::default());
        counter.add_at(cluster, 1);
        settle();
        let older = cluster.back_up(1);
        cluster.partition(&[1, 2], &[3]);
        settle();
        (0..50).for_each(|_| counter.add_at(cluster, 1));
        cluster.kill(1);
        cluster.restore(1, &older);
        cluster.heal();
        cluster.partition(&[1, 3], &[2]);
        cluster.restart(1);
        counter.crash_first(cluster);
        cluster.heal();
        counter.crash_first(cluster);
        counter.assert_sum(cluster);
    });
}

/// Only the log is older, so `life` offers an actor whose writes it lacks. Repair is so slow that
/// the node serves before it has compared.
#[test]
fn actor_is_not_resumed_on_an_uncompared_log() {
    simulate(|| {
        for is_clean in [false, true] {
            let cluster = &mut start(3, EVENTUAL, "--exchange-rate 1mb");
            run_each(cluster, 1, 0..40, "SADD cart:# first");
            settle();
            let older = cluster.back_up(1);
            run_each(cluster, 1, 0..40, "SADD cart:# second");
            run_each(cluster, 1, 0..400, &format!("SET blob:# {}", random_text(20_000)));
            if is_clean {
                assert!(cluster.terminate(1).success());
            } else {
                cluster.kill(1);
                cluster.restart(1);
                settle();
                cluster.kill(1);
            }
            let life = cluster.read_file(1, "life").expect("the state file");
            cluster.restore(1, &older);
            cluster.write_file(1, "life", &life);
            cluster.throttle(1, 100_000);
            cluster.launch(1);
            settle();
            run_each(cluster, 1, 0..40, "SADD cart:# third");
            cluster.throttle(1, 10_000_000);
            cluster.await_settled();
            await_equal(cluster);
            for nth in 0..40 {
                assert_eq!(run(cluster, 2, &format!("SCARD cart:{nth}")), Value::Integer(3));
            }
        }
    });
}
