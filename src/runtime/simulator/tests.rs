//! Tests of the scheduler.

use std::collections::HashSet;

use crate::lock::Condvar;
use crate::{task, thread, time};

use super::*;

const HOUR: Duration = Duration::from_secs(3_600);

/// The order in which tasks and threads run, and in which a hash set lists its items.
fn interleaving(seed: u64) -> ((Vec<u32>, Vec<u32>), Summary) {
    simulate(seed, || {
        let order = Arc::new(Mutex::new(Vec::new()));
        for number in 0..10 {
            let (of_task, of_thread) = (order.clone(), order.clone());
            task::spawn(async move { of_task.lock().push(number) });
            task::spawn_blocking(move || {
                let mut order = of_thread.lock();
                thread::sleep(Duration::from_millis(1));
                order.push(100 + number);
            });
        }
        thread::sleep(HOUR);
        (order.lock().clone(), Vec::from_iter(HashSet::<u32>::from_iter(0..20)))
    })
}

#[test]
fn seed_decides_the_order_of_jobs_and_of_hash_sets() {
    let (first, other) = (interleaving(1), interleaving(2));
    assert_eq!(first.0.0.len(), 20);
    assert_eq!(first, interleaving(1));
    assert!(first.0.0 != other.0.0 && first.0.1 != other.0.1 && first.1.digest != other.1.digest);
}

#[test]
fn paused_process_waits_and_killed_one_runs_no_destructor() {
    simulate(0, || {
        let ticks = Rc::new(Cell::new(0));
        let counted = ticks.clone();
        let process = start_process(Rc::default(), async move {
            loop {
                counted.set(counted.get() + 1);
                time::sleep(HOUR).await;
            }
        });
        for (is_paused, expected) in [(false, 3), (true, 3), (false, 6)] {
            process.set_paused(is_paused);
            thread::sleep(HOUR * 5 / 2);
            assert_eq!(ticks.get(), expected);
        }
        process.kill();
        thread::sleep(HOUR * 2);
        assert_eq!((ticks.get(), Rc::strong_count(&ticks)), (6, 2));
    });
}

#[test]
fn condition_variable_wakes_a_blocked_job_or_times_out() {
    simulate(0, || {
        let shared = Arc::new((Mutex::new(()), Condvar::default()));
        let notifier = shared.clone();
        task::spawn(async move {
            time::sleep(HOUR).await;
            notifier.1.notify_all();
        });
        for hours in [1, 3] {
            shared.1.wait_until(&mut shared.0.lock(), Instant::after(2 * HOUR));
            assert_eq!(elapsed().as_secs(), hours * HOUR.as_secs());
        }
    });
}

#[test]
#[should_panic = "waited a minute for a lock"]
fn lock_that_is_taken_twice_is_reported() {
    simulate(0, || {
        let mutex = Mutex::new(());
        drop((mutex.lock(), mutex.lock()));
    });
}
