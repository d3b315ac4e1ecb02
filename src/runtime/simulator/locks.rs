//! The locks of the test binary. A simulated job that finds one taken sleeps and tries again,
//! because its holder needs the same thread. Other threads wait as usual.

use std::cell::Cell;
use std::pin::pin;
use std::time::Duration;

use parking_lot::lock_api::{RawMutex, RawMutexTimed, RawRwLock};
use tokio::sync::Notify;

use crate::lock::MutexGuard;
use crate::thread;
use crate::time::Instant;

use super::{block_on, is_running, sleep_until};

const RETRY_INTERVAL: Duration = Duration::from_micros(200);

/// After so many retries the holder probably waits for a stalled disk, and they become rarer.
const QUICK_RETRIES: u32 = 500;
const SLOW_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// A minute, not counting the time for which the process is paused.
const RETRIES_MAX: u32 = QUICK_RETRIES + 3_000;

thread_local! {
    static PREEMPTION_MAX: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Runs `act` while jobs sometimes lose their core before a shared lock, for up to `pause_max`.
pub fn with_preemption<T>(pause_max: Duration, act: impl FnOnce() -> T) -> T {
    struct Reset;
    impl Drop for Reset {
        fn drop(&mut self) {
            PREEMPTION_MAX.take();
        }
    }
    let _reset = Reset;
    PREEMPTION_MAX.set(pause_max);
    act()
}

/// Repeats `attempt` until it succeeds, while other jobs run.
pub fn retry<T>(mut attempt: impl FnMut() -> Option<T>) -> T {
    for nth in 0..RETRIES_MAX {
        match attempt() {
            Some(taken) => return taken,
            None if nth < QUICK_RETRIES => thread::sleep(RETRY_INTERVAL),
            None => thread::sleep(SLOW_RETRY_INTERVAL),
        }
    }
    panic!("deadlock: this job has waited a minute for a lock");
}

/// A lock of parking_lot that a simulated job can wait for.
pub struct Yielding<L>(L);

// SAFETY: the lock is only ever taken and released by the methods of the wrapped one.
#[allow(unsafe_code)]
unsafe impl<L: RawMutex> RawMutex for Yielding<L> {
    const INIT: Self = Yielding(L::INIT);
    type Guard = L::Guard;

    fn lock(&self) -> L::Guard {
        self.0.try_lock().unwrap_or_else(|| {
            if_simulated!(retry(|| self.0.try_lock()));
            self.0.lock()
        })
    }

    fn try_lock(&self) -> Option<L::Guard> {
        self.0.try_lock()
    }

    unsafe fn unlock(&self, guard: L::Guard) {
        // SAFETY: the caller holds it.
        unsafe { self.0.unlock(guard) }
    }

    fn is_locked(&self) -> bool {
        self.0.is_locked()
    }
}

// SAFETY: as above.
#[allow(unsafe_code)]
unsafe impl RawMutexTimed for Yielding<parking_lot::RawMutex> {
    type Duration = Duration;
    type Instant = Instant;

    fn try_lock_for(&self, limit: Duration) -> Option<Self::Guard> {
        self.try_lock_until(Instant::after(limit))
    }

    fn try_lock_until(&self, deadline: Instant) -> Option<Self::Guard> {
        if_simulated!(retry(|| match self.0.try_lock() {
            Some(guard) => Some(Some(guard)),
            None => (Instant::now() >= deadline).then_some(None),
        }));
        self.0.try_lock_until(deadline.0)
    }
}

// SAFETY: as above.
#[allow(unsafe_code)]
unsafe impl<L: RawRwLock> RawRwLock for Yielding<L> {
    const INIT: Self = Yielding(L::INIT);
    type SharedGuard = L::SharedGuard;
    type ExclusiveGuard = L::ExclusiveGuard;

    fn lock_shared(&self) -> L::SharedGuard {
        if !PREEMPTION_MAX.get().is_zero() && fastrand::u8(..16) == 0 {
            thread::sleep(PREEMPTION_MAX.get().mul_f32(fastrand::f32()));
        }
        self.0.try_lock_shared().unwrap_or_else(|| {
            if_simulated!(retry(|| self.0.try_lock_shared()));
            self.0.lock_shared()
        })
    }

    fn try_lock_shared(&self) -> Option<L::SharedGuard> {
        self.0.try_lock_shared()
    }

    unsafe fn unlock_shared(&self, guard: L::SharedGuard) {
        // SAFETY: the caller holds it.
        unsafe { self.0.unlock_shared(guard) }
    }

    fn lock_exclusive(&self) -> L::ExclusiveGuard {
        self.0.try_lock_exclusive().unwrap_or_else(|| {
            if_simulated!(retry(|| self.0.try_lock_exclusive()));
            self.0.lock_exclusive()
        })
    }

    fn try_lock_exclusive(&self) -> Option<L::ExclusiveGuard> {
        self.0.try_lock_exclusive()
    }

    unsafe fn unlock_exclusive(&self, guard: L::ExclusiveGuard) {
        // SAFETY: the caller holds it.
        unsafe { self.0.unlock_exclusive(guard) }
    }

    fn is_locked(&self) -> bool {
        self.0.is_locked()
    }

    fn is_locked_exclusive(&self) -> bool {
        self.0.is_locked_exclusive()
    }
}

/// A condition variable for those locks.
#[derive(Debug, Default)]
pub struct YieldingCondvar {
    jobs: Notify,
    /// Held from before a thread releases its lock until it waits, so that it misses no wake-up.
    order: parking_lot::Mutex<()>,
    threads: parking_lot::Condvar,
}

impl YieldingCondvar {
    pub fn notify_all(&self) {
        if_simulated!(self.jobs.notify_waiters());
        drop(self.order.lock());
        self.threads.notify_all();
    }

    pub fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        self.wait_until(guard, Instant::after(Duration::MAX).0);
    }

    pub fn wait_until<T>(&self, guard: &mut MutexGuard<'_, T>, deadline: std::time::Instant) {
        if is_running() {
            let notified = pin!(self.jobs.notified());
            let woken = async {
                tokio::select! {
                    biased;
                    () = notified => {}
                    () = sleep_until(Instant(deadline)) => {}
                }
            };
            return MutexGuard::unlocked(guard, || block_on(woken));
        }
        let mut order = self.order.lock();
        MutexGuard::unlocked(guard, move || self.threads.wait_until(&mut order, deadline));
    }
}
