//! Locks that block the thread. They are parking_lot's, but in tests a waiter can also let the
//! simulator run the holder.

use parking_lot::lock_api;

#[cfg(any(test, feature = "simulation"))]
use super::simulator::locks;
use super::time::Instant;

#[cfg(not(any(test, feature = "simulation")))]
type RawMutex = parking_lot::RawMutex;
#[cfg(not(any(test, feature = "simulation")))]
type RawRwLock = parking_lot::RawRwLock;
#[cfg(not(any(test, feature = "simulation")))]
type RawCondvar = parking_lot::Condvar;

#[cfg(any(test, feature = "simulation"))]
type RawMutex = locks::Yielding<parking_lot::RawMutex>;
#[cfg(any(test, feature = "simulation"))]
type RawRwLock = locks::Yielding<parking_lot::RawRwLock>;
#[cfg(any(test, feature = "simulation"))]
type RawCondvar = locks::YieldingCondvar;

pub type Mutex<T> = lock_api::Mutex<RawMutex, T>;
pub type MutexGuard<'a, T> = lock_api::MutexGuard<'a, RawMutex, T>;
pub type RwLock<T> = lock_api::RwLock<RawRwLock, T>;

/// A condition variable. A waiter must check its condition again.
#[derive(Debug, Default)]
pub struct Condvar(RawCondvar);

impl Condvar {
    pub fn notify_all(&self) {
        self.0.notify_all();
    }

    pub fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        self.0.wait(guard);
    }

    pub fn wait_until<T>(&self, guard: &mut MutexGuard<'_, T>, deadline: Instant) {
        self.0.wait_until(guard, deadline.0);
    }
}
