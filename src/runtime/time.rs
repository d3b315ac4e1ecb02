//! Clocks and timers.

use std::future::poll_fn;
use std::io;
use std::ops::{Add, AddAssign, Sub};
use std::pin::{Pin, pin};
use std::sync::OnceLock;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Sleep;

#[cfg(any(test, feature = "simulation"))]
use super::simulator;

/// Stands for any longer wait, which could overflow the clock.
const WAIT_MAX: Duration = Duration::from_secs(30 * 365 * 86_400);

/// A point on the monotonic clock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Instant(pub(super) std::time::Instant);

impl Instant {
    #[inline]
    pub fn now() -> Instant {
        if_simulated!(simulator::now());
        Instant(std::time::Instant::now())
    }

    /// The end of a wait that starts now.
    pub fn after(wait: Duration) -> Instant {
        Instant::now() + wait.min(WAIT_MAX)
    }

    #[inline]
    pub fn elapsed(&self) -> Duration {
        Instant::now() - *self
    }

    /// Zero if `earlier` is later.
    #[inline]
    pub fn duration_since(&self, earlier: Instant) -> Duration {
        self.0.saturating_duration_since(earlier.0)
    }

    pub fn checked_add(&self, duration: Duration) -> Option<Instant> {
        self.0.checked_add(duration).map(Instant)
    }
}

impl Add<Duration> for Instant {
    type Output = Instant;

    #[inline]
    fn add(self, duration: Duration) -> Instant {
        Instant(self.0 + duration)
    }
}

impl AddAssign<Duration> for Instant {
    fn add_assign(&mut self, duration: Duration) {
        self.0 += duration;
    }
}

impl Sub<Duration> for Instant {
    type Output = Instant;

    fn sub(self, duration: Duration) -> Instant {
        Instant(self.0 - duration)
    }
}

impl Sub for Instant {
    type Output = Duration;

    #[inline]
    fn sub(self, earlier: Instant) -> Duration {
        self.duration_since(earlier)
    }
}

/// The wall clock, since 1970.
#[inline]
pub fn unix_time() -> Duration {
    if_simulated!(simulator::unix_time());
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Waits until `deadline`, or up to a millisecond longer.
pub async fn sleep_until(deadline: Instant) {
    if_simulated!(simulator::sleep_until(simulator::next_tick(deadline)).await);
    tokio::time::sleep_until(deadline.0.into()).await;
}

/// Waits for `duration`, counted from this call.
pub fn sleep(duration: Duration) -> impl Future<Output = ()> {
    sleep_until(Instant::after(duration))
}

/// A future has not finished in time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TimeoutError;

impl From<TimeoutError> for io::Error {
    fn from(_: TimeoutError) -> io::Error {
        io::ErrorKind::TimedOut.into()
    }
}

/// Runs `work` until `deadline`. It is polled at least once.
pub async fn timeout_at<T>(
    deadline: Instant,
    work: impl Future<Output = T>,
) -> Result<T, TimeoutError> {
    // The timer must fire even if the work always uses up the task's budget.
    let timer = pin!(tokio::task::unconstrained(sleep_until(deadline)));
    race(pin!(work), timer).await
}

async fn race<T>(
    mut work: Pin<&mut impl Future<Output = T>>,
    mut timer: Pin<&mut impl Future<Output = ()>>,
) -> Result<T, TimeoutError> {
    poll_fn(|context| match work.as_mut().poll(context) {
        Poll::Ready(done) => Poll::Ready(Ok(done)),
        Poll::Pending => timer.as_mut().poll(context).map(|()| Err(TimeoutError)),
    })
    .await
}

/// Runs `work` for at most `limit`, counted from this call.
pub fn timeout<T>(
    limit: Duration,
    work: impl Future<Output = T>,
) -> impl Future<Output = Result<T, TimeoutError>> {
    timeout_at(Instant::after(limit), work)
}

/// The tickers whose period is a multiple of one of these tick together, so their thread wakes once
/// for all.
const TICK_GRIDS_NS: [u128; 2] = [100_000_000, 50_000_000];

/// The point of that grid which is nearest to `due`, for such a `period`.
fn align(due: Instant, period: Duration) -> Instant {
    static ORIGIN: OnceLock<Instant> = OnceLock::new();
    // Simulated nodes share the process, and must not tick in step.
    if_simulated!(due);
    let grid = TICK_GRIDS_NS.into_iter().find(|&grid| period.as_nanos().is_multiple_of(grid));
    let Some(grid) = grid else { return due };
    let origin = *ORIGIN.get_or_init(Instant::now);
    let steps = ((due - origin).as_nanos() + grid / 2) / grid;
    origin + Duration::from_nanos((steps * grid) as u64)
}

/// Ticks at a fixed period, the first time at once. Ticks that are missed are left out.
pub struct Ticker {
    period: Duration,
    due: Instant,
    /// Kept between calls, so that a `select!` in a loop does not register it again and again.
    timer: Pin<Box<dyn Future<Output = ()> + Send>>,
    /// A timer for the tick after that. Tokio interrupts its own poller when a new timer is the
    /// earliest, which would double the wake-ups of an idle thread.
    ahead: Option<Pin<Box<Sleep>>>,
}

impl Ticker {
    pub fn new(period: Duration) -> Ticker {
        let due = Instant::now();
        Ticker { period, due, timer: Box::pin(sleep_until(due)), ahead: None }
    }

    /// Changes the period after the next tick.
    pub fn set_period(&mut self, period: Duration) {
        self.period = period;
    }

    /// Waits for the next tick. Cancel-safe.
    pub async fn tick(&mut self) {
        self.timer.as_mut().await;
        let (now, next) = (Instant::now(), self.due + self.period);
        self.due = align(if next > now { next } else { now + self.period }, self.period);
        self.timer = Box::pin(sleep_until(self.due));
        self.ahead = register_timer(self.due + self.period);
    }
}

/// A timer that wakes no task.
fn register_timer(deadline: Instant) -> Option<Pin<Box<Sleep>>> {
    if_simulated!(None);
    let mut timer = Box::pin(tokio::time::sleep_until(deadline.0.into()));
    let _ = timer.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    Some(timer)
}
