//! A counter does not grow with the crashes of its writers, and keeps its sum whichever disk returns.

use std::time::Duration;

use crate::platform::thread;
use crate::simulation::seeds::simulate;
use crate::support::client::Value;
use crate::support::cluster::Cluster;
use crate::support::env::env_or;

use super::{EVENTUAL, Level, await_equal, run, settle, start, try_run};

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
    /// A snapshot is mounted, which is from before a client first asked for W=1.
    BeforeLoweredW,
}

#[test]
fn increments_return_with_their_disk_after_further_crashes() {
    simulate(|| {
        for rollback in [Rollback::OfTwo, Rollback::AtW1, Rollback::BeforeLoweredW] {
            let contract = if rollback == Rollback::AtW1 { (3, 1, 1) } else { EVENTUAL };
            let (cluster, counter) = (&mut start(3, contract, ""), &mut Counter::default());
            counter.crash_first(cluster);
            let lost: &[usize] = if rollback == Rollback::OfTwo { &[1, 2] } else { &[1] };
            let snapshots = Vec::from_iter(lost.iter().map(|&node| cluster.back_up(node)));
            cluster.partition(lost, &[2, 3][lost.len() - 1..]);
            settle();
            let w = lost.len();
            (0..50)
                .for_each(|_| counter.add_by(cluster, 1, &format!("KV.QUORUM W {w} INCR counter")));
            lost.iter().for_each(|&node| cluster.kill(node));
            let original = cluster.back_up(1);
            lost.iter().zip(&snapshots).for_each(|(&node, disk)| cluster.restore(node, disk));
            if rollback == Rollback::BeforeLoweredW {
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
