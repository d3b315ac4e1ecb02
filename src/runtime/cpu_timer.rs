//! A timer that interrupts a thread at intervals of its own CPU time.
//!
//! It needs no other thread, costs the timed code nothing between ticks, and stands still while the
//! thread is idle. Only Linux has it; elsewhere, with the feature `portable` and in a simulation, it
//! never ticks.
#![allow(unsafe_code)]

use std::io;
use std::time::Duration;

/// Ticks on the thread that has started it, until it is dropped.
#[derive(Debug)]
pub struct CpuTimer {
    _timer: Option<system::Timer>,
}

impl CpuTimer {
    /// Calls `on_tick` each time this thread has used `interval` of CPU time. All timers of a thread
    /// call the function that was given last.
    ///
    /// # Safety
    /// `on_tick` runs in a signal handler. It must be async-signal-safe, and keep `errno`.
    ///
    /// # Errors
    /// The system has no room for another timer, or forbids it.
    pub unsafe fn start(interval: Duration, on_tick: fn()) -> io::Result<CpuTimer> {
        if_simulated!(Ok(CpuTimer { _timer: None }));
        Ok(CpuTimer { _timer: system::start(interval, on_tick)? })
    }
}

#[cfg(all(target_os = "linux", not(feature = "portable")))]
mod system {
    use std::cell::Cell;
    use std::ffi::c_int;
    use std::io;
    use std::mem::zeroed;
    use std::ptr::null_mut;
    use std::time::Duration;

    /// Nothing else here uses it, debuggers pass it on, and a stray one does no harm.
    const SIGNAL: c_int = libc::SIGURG;

    thread_local! {
        /// The handler may read it, because it needs neither initialization nor a drop.
        static ON_TICK: Cell<Option<fn()>> = const { Cell::new(None) };
    }

    #[derive(Debug)]
    pub(super) struct Timer(libc::timer_t);

    impl Drop for Timer {
        fn drop(&mut self) {
            // SAFETY: the timer exists, and is deleted once.
            unsafe { libc::timer_delete(self.0) };
        }
    }

    extern "C" fn handle_signal(_: c_int) {
        if let Some(on_tick) = ON_TICK.get() {
            on_tick();
        }
    }

    pub(super) fn start(interval: Duration, on_tick: fn()) -> io::Result<Option<Timer>> {
        let check = |result| if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) };
        ON_TICK.set(Some(on_tick));
        // SAFETY: zeros are valid for these C structures, and each pointer is to a local or may be
        // null.
        unsafe {
            let mut action: libc::sigaction = zeroed();
            action.sa_sigaction = handle_signal as extern "C" fn(c_int) as libc::sighandler_t;
            action.sa_flags = libc::SA_RESTART | libc::SA_ONSTACK;
            check(libc::sigaction(SIGNAL, &action, null_mut()))?;

            // A process inherits the blocked signals of its parent.
            let mut signals: libc::sigset_t = zeroed();
            libc::sigaddset(&mut signals, SIGNAL);
            libc::pthread_sigmask(libc::SIG_UNBLOCK, &signals, null_mut());

            let mut event: libc::sigevent = zeroed();
            event.sigev_notify = libc::SIGEV_THREAD_ID;
            event.sigev_signo = SIGNAL;
            event.sigev_notify_thread_id = rustix::thread::gettid().as_raw_nonzero().get();
            let mut id = null_mut();
            check(libc::timer_create(libc::CLOCK_THREAD_CPUTIME_ID, &mut event, &mut id))?;
            let timer = Timer(id);

            let mut times: libc::itimerspec = zeroed();
            times.it_interval.tv_sec = interval.as_secs() as _;
            times.it_interval.tv_nsec = interval.subsec_nanos() as _;
            times.it_value = times.it_interval;
            check(libc::timer_settime(timer.0, 0, &times, null_mut()))?;
            Ok(Some(timer))
        }
    }
}

#[cfg(not(all(target_os = "linux", not(feature = "portable"))))]
mod system {
    use std::io;
    use std::time::Duration;

    pub(super) type Timer = std::convert::Infallible;

    pub(super) fn start(_: Duration, _: fn()) -> io::Result<Option<Timer>> {
        Ok(None)
    }
}

#[cfg(all(test, target_os = "linux", not(feature = "portable")))]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;
    use crate::host::thread_cpu_time;

    const INTERVAL: Duration = Duration::from_millis(5);

    thread_local!(static TICKS: AtomicU32 = const { AtomicU32::new(0) });

    fn start() -> CpuTimer {
        let count = || _ = TICKS.with(|ticks| ticks.fetch_add(1, Ordering::Relaxed));
        // SAFETY: it only changes an atomic.
        unsafe { CpuTimer::start(INTERVAL, count) }.unwrap()
    }

    fn take_ticks() -> u32 {
        TICKS.with(|ticks| ticks.swap(0, Ordering::Relaxed))
    }

    /// Uses the CPU for 40 intervals.
    fn work() {
        let end = thread_cpu_time() + 40 * INTERVAL;
        while thread_cpu_time() < end {}
    }

    #[test]
    fn timer_ticks_only_while_its_thread_works_and_until_it_is_dropped() {
        let timer = start();
        std::thread::spawn(work).join().unwrap();
        assert_eq!(take_ticks(), 0);
        work();
        drop(timer);
        assert!(take_ticks() > 1);
        work();
        assert_eq!(take_ticks(), 0);
    }
}
