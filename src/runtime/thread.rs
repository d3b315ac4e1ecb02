//! Threads, for work that blocks for most of its life.

use std::cell::RefCell;
use std::io;
use std::thread::LocalKey;
use std::time::Duration;

#[cfg(any(test, feature = "simulation"))]
use super::simulator::{self, SimulatedTask};

/// A spawned thread, which goes on if this is dropped.
#[derive(Debug)]
pub enum Thread {
    System(std::thread::JoinHandle<()>),
    #[cfg(any(test, feature = "simulation"))]
    Simulated(SimulatedTask<()>),
}

impl Thread {
    pub fn is_finished(&self) -> bool {
        match self {
            Thread::System(thread) => thread.is_finished(),
            #[cfg(any(test, feature = "simulation"))]
            Thread::Simulated(thread) => thread.is_finished(),
        }
    }

    /// Waits for its end, unless it is the calling thread. A panic has already been reported.
    pub fn join(self) {
        match self {
            Thread::System(thread) if thread.thread().id() == std::thread::current().id() => {}
            Thread::System(thread) => drop(thread.join()),
            #[cfg(any(test, feature = "simulation"))]
            Thread::Simulated(thread) if thread.is_current() => {}
            #[cfg(any(test, feature = "simulation"))]
            Thread::Simulated(thread) => drop(simulator::block_on(thread)),
        }
    }
}

/// # Errors
/// The system has no room for another thread.
pub fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<Thread> {
    let work: Box<dyn FnOnce() + Send> = Box::new(work);
    if_simulated!(Ok(Thread::Simulated(simulator::spawn_thread(work))));
    std::thread::Builder::new().name(name.to_owned()).spawn(work).map(Thread::System)
}

/// Runs `part` for each number below `count`, on a thread each where the system has room for one.
pub fn run_parallel(count: usize, part: &(dyn Fn(usize) + Sync)) {
    if_simulated!((0..count).for_each(part));
    std::thread::scope(|scope| {
        for number in (0..count).rev() {
            let thread = || std::thread::Builder::new().spawn_scoped(scope, move || part(number));
            if number == 0 || thread().is_err() {
                part(number);
            }
        }
    });
}

pub fn sleep(duration: Duration) {
    if_simulated!(simulator::block_on(simulator::sleep_until(simulator::now() + duration)));
    std::thread::sleep(duration);
}

pub fn yield_now() {
    if_simulated!(simulator::block_on(super::task::yield_to_queue()));
    std::thread::yield_now();
}

/// Lends this thread's scratch buffers to `act`. Simulated threads share one real thread, and may
/// block in `act`, so each takes the buffers with it.
#[inline(always)]
pub fn with_scratch<S: Default, T>(
    buffers: &'static LocalKey<RefCell<S>>,
    act: impl FnOnce(&mut S) -> T,
) -> T {
    if_simulated!({
        let mut own = buffers.take();
        let result = act(&mut own);
        buffers.set(own);
        result
    });
    buffers.with_borrow_mut(act)
}
