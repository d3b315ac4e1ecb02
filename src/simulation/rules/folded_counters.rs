//! A counter keeps its sum, and does not grow with the crashes of its writers.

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
    weeks: i64,
}

impl Counter {
    fn add_at(&mut self, cluster: &Cluster, node: usize) {
        loop {
            run(cluster, node, "GET counter");
            let Value::Integer(_) = try_run(cluster, node, "INCR counter") else {
                self.uncertain += 1;
                thread::sleep(Duration::from_millis(100));
                continue;
            };
            return self.acknowledged += 1;
        }
    }

    /// Writes through some rounds of GC, so that the key never rests.
    fn keep_busy(&mut self, cluster: &Cluster, node: usize) {
        for _ in 0..40 {
            self.add_at(cluster, node);
            thread::sleep(Duration::from_millis(300));
        }
    }

    /// Makes all increments so far old enough to be folded.
    fn skip_week(&mut self, cluster: &Cluster) {
        self.weeks += 1;
        (1..=3).for_each(|node| cluster.set_clock_offset_s(node, self.weeks * 8 * 86_400));
        settle();
    }

    /// Gives the counter a new actor of n1, and increments of n2.
    fn crash_first(&mut self, cluster: &mut Cluster) {
        cluster.kill(1);
        self.add_at(cluster, 2);
        cluster.restart(1);
        settle();
        self.add_at(cluster, 1);
    }

    fn assert_sum(&self, cluster: &Cluster) {
        settle();
        await_equal(cluster);
        let Value::Integer(sum) = run(cluster, 3, "INCRBY counter 0") else { panic!("no sum") };
        let possible = self.acknowledged..=self.acknowledged + self.uncertain;
        assert!(possible.contains(&sum), "{sum} is not in {possible:?}");
    }
}

fn size(cluster: &Cluster) -> i64 {
    let Value::Integer(size) = run(cluster, 1, "MEMORY USAGE counter") else { panic!("no size") };
    size
}

/// `SIM_CRASHES` makes it longer.
#[test]
fn busy_counter_stays_small_through_crashes_and_wipes() {
    simulate(|| {
        for level in [Level::Eventual, Level::Quorum] {
            let (cluster, counter) = (&mut level.start(3, ""), &mut Counter::default());
            counter.add_at(cluster, 1);
            let first = size(cluster);
            for _ in 0..env_or("SIM_CRASHES", 24) {
                let node = fastrand::choice([1, 1, 2, 3]).expect("a node");
                match fastrand::u8(..4) {
                    0 => cluster.kill_and_wipe(node),
                    1 => cluster.cut_power(&[node]),
                    _ => cluster.kill(node),
                }
                counter.add_at(cluster, node % 3 + 1);
                cluster.restart(node);
                cluster.await_settled();
                counter.add_at(cluster, node);
                if fastrand::u8(..12) == 0 {
                    counter.skip_week(cluster);
                }
            }
            counter.skip_week(cluster);
            counter.keep_busy(cluster, 1);
            let last = size(cluster);
            println!("{level:?}: from {first} to {last} bytes");
            assert!(last <= 4 * first, "{level:?}: from {first} to {last} bytes");
            counter.assert_sum(cluster);
        }
    });
}

#[test]
fn both_sides_of_a_partition_fold_and_keep_all_increments() {
    simulate(|| {
        let (cluster, counter) = (&mut start(3, (3, 1, 1), ""), &mut Counter::default());
        for _ in 0..3 {
            counter.crash_first(cluster);
            cluster.kill(2);
            cluster.restart(2);
            settle();
        }
        counter.crash_first(cluster);
        counter.skip_week(cluster);
        for _ in 0..3 {
            run(cluster, 1, "SET garbage 1");
            run(cluster, 1, "DEL garbage");
            settle();
        }
        cluster.partition(&[2], &[1, 3]);
        settle();
        [1, 2, 1, 2].into_iter().for_each(|node| counter.add_at(cluster, node));
        cluster.heal();
        counter.assert_sum(cluster);
    });
}

#[test]
fn increments_on_two_lost_disks_return_with_them() {
    simulate(|| {
        let (cluster, counter) = (&mut start(3, EVENTUAL, ""), &mut Counter::default());
        counter.add_at(cluster, 1);
        (0..2).for_each(|_| counter.crash_first(cluster));
        counter.skip_week(cluster);
        cluster.kill(3);
        (0..50).for_each(|_| counter.add_at(cluster, 1));
        [1, 2].into_iter().for_each(|node| cluster.kill(node));
        let disk = cluster.back_up(2);
        [1, 2].into_iter().for_each(|node| cluster.wipe(node));
        [3, 1, 2].into_iter().for_each(|node| cluster.launch(node));
        settle();
        (0..2).for_each(|_| counter.crash_first(cluster));
        counter.keep_busy(cluster, 1);
        cluster.kill(2);
        cluster.restore(2, &disk);
        cluster.launch(2);
        counter.assert_sum(cluster);
    });
}

#[test]
fn nothing_is_folded_before_the_last_member_is_upgraded() {
    simulate(|| {
        let (cluster, counter) = (&mut start(3, EVENTUAL, ""), &mut Counter::default());
        (1..=3).for_each(|node| cluster.kill_and_wipe(node));
        cluster.set_previous_release(3, true);
        (1..=3).for_each(|node| cluster.launch(node));
        (0..10).for_each(|_| counter.crash_first(cluster));
        counter.skip_week(cluster);
        counter.keep_busy(cluster, 1);
        let mixed = size(cluster);
        cluster.kill(3);
        cluster.set_previous_release(3, false);
        cluster.restart(3);
        counter.keep_busy(cluster, 1);
        assert!(size(cluster) < mixed - 100, "from {mixed} to {}", size(cluster));
        counter.assert_sum(cluster);
    });
}
