//! A deterministic scheduler with simulated time (tests only). It runs the tasks and threads of
//! many processes on one thread, in an order that it draws from a seed.
//!
//! ```text
//!  ready jobs ──draw──► poll on a stack of its own ──► finished
//!      ▲                  │ Pending: the stack is reused
//!      │                  │ blocks: the stack is kept, and resumed later
//!      └── wakers ◄───────┴── timers: when no job is ready, the clock jumps to the next
//! ```
//!
//! A thread is a task that blocks in its first poll. Jobs switch only where they wait, and one that
//! blocks holds up no other. So data races and a runtime short of threads are out of reach.
//!
//! A killed process is forgotten, not dropped, because `kill -9` runs no destructor. A simulation
//! therefore leaks its memory, and long ones get a process each.

mod entropy;
pub mod locks;
mod stacks;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use tokio::sync::{Notify, oneshot};

use super::lock::Mutex;
use super::node_time::NodeTime;
use super::time::Instant;
use stacks::{Poller, StackPool};

/// The wall clock at the start, since 1970.
const START_TIME: Duration = Duration::from_secs(1_800_000_000);

/// The resolution of tokio's timers.
const TICK_NS: u128 = 1_000_000;

/// A step takes up to this long, so that a loop that only yields still sees the time pass.
const STEP_NS_MAX: u64 = 10_000;

type LocalFuture<T> = Pin<Box<dyn Future<Output = T>>>;

thread_local! {
    static WORLD: RefCell<Option<World>> = const { RefCell::new(None) };
    static NOW: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// A computer. It outlives its processes.
#[derive(Default)]
pub struct Machine {
    /// 0 for the test's own.
    pub id: usize,
    /// How far its wall clock is off.
    pub clock_offset_s: Cell<i64>,
    pub reboots: Cell<u64>,
    /// What tells its data directory from a copy of the files.
    pub dir_stamp: Cell<u64>,
    /// The [mark](crate::inode_mark) of that directory, until its volume is unmounted.
    pub inode_mark: Cell<Option<bool>>,
    /// Whether its node has only the capabilities of the previous release.
    pub is_previous_release: Cell<bool>,
    /// What its processes have printed.
    pub output: RefCell<Vec<u8>>,
    /// Its file system, whose type belongs to a higher layer.
    pub disk: RefCell<Option<Box<dyn Any>>>,
}

impl Machine {
    pub fn boot_id(&self) -> String {
        format!("boot-{}-{}", self.id, self.reboots.get())
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ProcessId(pub u32);

struct Process {
    machine: Rc<Machine>,
    is_paused: bool,
    stop_request: Arc<Notify>,
    time: Rc<NodeTime>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
struct JobId(u64);

/// A task or a thread.
struct Job {
    process: ProcessId,
    waker: Waker,
    /// `None` while it runs.
    state: Option<JobState>,
    is_woken: bool,
    is_aborted: bool,
}

enum JobState {
    Pending(LocalFuture<()>),
    Blocked(Poller),
}

struct World {
    rng: fastrand::Rng,
    started_at: Instant,
    processes: Vec<Process>,
    jobs: BTreeMap<JobId, Job>,
    last_job: JobId,
    current: (JobId, ProcessId),
    /// Sorted, because tokio's `watch` wakes its receivers in a random order.
    ready: Vec<JobId>,
    timers: BTreeSet<(Instant, JobId)>,
    steps: u64,
    history: DefaultHasher,
}

/// What a simulation has done.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Summary {
    pub duration: Duration,
    pub steps: u64,
    /// A hash of every step with its time, and of all that was [recorded](record).
    pub digest: u64,
}

fn with_world<T>(act: impl FnOnce(&mut World) -> T) -> T {
    WORLD.with_borrow_mut(|world| act(world.as_mut().expect("this thread runs a simulation")))
}

/// Runs `main` in a process of a new world, and stops that world when it returns. A panic in any
/// process ends the simulation.
pub fn simulate<T: Send + 'static>(
    seed: u64,
    main: impl FnOnce() -> T + Send + 'static,
) -> (T, Summary) {
    // A new thread has no thread-local state of an earlier run.
    let run = move || {
        entropy::seed(seed);
        let started_at = Instant::now();
        NOW.set(Some(started_at));
        WORLD.set(Some(World::new(started_at)));
        let (result, mut stacks) = (Rc::new(Cell::new(None)), StackPool::default());
        let _end = WorldGuard;
        let to_result = result.clone();
        start_process(Rc::default(), async move { to_result.set(Some(main())) });
        loop {
            step(&mut stacks);
            if let Some(result) = result.take() {
                return (result, summary());
            }
        }
    };
    std::thread::spawn(run).join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Kills all processes when the simulation ends, also by a panic.
struct WorldGuard;

impl Drop for WorldGuard {
    fn drop(&mut self) {
        NOW.set(None);
        std::mem::forget(WORLD.take());
    }
}

/// Polls or resumes one job.
fn step(stacks: &mut StackPool) {
    let (id, state, waker, is_aborted) = with_world(World::take_next);
    let was_blocked = matches!(state, JobState::Blocked(_));
    let mut poller = match state {
        JobState::Blocked(poller) => poller,
        JobState::Pending(future) => stacks.poller(future, (!is_aborted).then_some(waker)),
    };
    let state = match poller.resume() {
        None => Some(JobState::Blocked(poller)),
        Some(pending) => {
            stacks.reuse(poller);
            pending.map(JobState::Pending)
        }
    };
    with_world(|world| match (world.jobs.get_mut(&id), state) {
        // It has killed its own process.
        (None, state) => std::mem::forget(state),
        (Some(_), None) => {
            world.jobs.remove(&id);
            world.ready.retain(|other| *other != id);
        }
        (Some(job), Some(state)) => {
            // While it was blocked, it may have used up a wake-up that was meant for its future.
            let polls_again = was_blocked && matches!(state, JobState::Pending(_));
            job.state = Some(state);
            if polls_again {
                world.wake(id);
            }
        }
    });
}

impl World {
    fn new(started_at: Instant) -> World {
        World {
            rng: fastrand::Rng::new(),
            started_at,
            processes: Vec::new(),
            jobs: BTreeMap::new(),
            last_job: JobId(0),
            current: (JobId(0), ProcessId(0)),
            ready: Vec::new(),
            timers: BTreeSet::new(),
            steps: 0,
            history: DefaultHasher::new(),
        }
    }

    fn process(&mut self, id: ProcessId) -> &mut Process {
        &mut self.processes[id.0 as usize]
    }

    fn add_job(&mut self, process: ProcessId, future: LocalFuture<()>) -> JobId {
        self.last_job.0 += 1;
        let (id, state) = (self.last_job, Some(JobState::Pending(future)));
        let waker = Waker::from(Arc::new(id));
        self.jobs.insert(id, Job { process, waker, state, is_woken: false, is_aborted: false });
        self.wake(id);
        id
    }

    fn wake(&mut self, id: JobId) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        job.is_woken = true;
        if !self.processes[job.process.0 as usize].is_paused
            && let Err(position) = self.ready.binary_search(&id)
        {
            self.ready.insert(position, id);
        }
    }

    /// Advances the clock, and draws a job that is ready.
    fn take_next(&mut self) -> (JobId, JobState, Waker, bool) {
        let mut time = now() + Duration::from_nanos(self.rng.u64(1..=STEP_NS_MAX));
        while let Some(&(due, id)) = self.timers.first()
            && (due <= time || self.ready.is_empty())
        {
            self.timers.pop_first();
            time = time.max(due);
            self.wake(id);
        }
        NOW.set(Some(time));
        assert!(!self.ready.is_empty(), "deadlock: every job waits, and none for a timer");
        let id = self.ready.remove(self.rng.usize(..self.ready.len()));
        self.steps += 1;
        (id, time - self.started_at).hash(&mut self.history);
        let job = self.jobs.get_mut(&id).expect("a job that is ready exists");
        (self.current, job.is_woken) = ((id, job.process), false);
        (id, job.state.take().expect("no job runs"), job.waker.clone(), job.is_aborted)
    }
}

impl Wake for JobId {
    fn wake(self: Arc<JobId>) {
        if is_running() {
            with_world(|world| world.wake(*self));
        }
    }
}

/// Whether this thread runs a simulation.
pub fn is_running() -> bool {
    NOW.get().is_some()
}

pub fn now() -> Instant {
    NOW.get().expect("this thread runs a simulation")
}

/// The time since the start of the simulation.
pub fn elapsed() -> Duration {
    with_world(|world| now() - world.started_at)
}

/// The wall clock of the current machine.
pub fn unix_time() -> Duration {
    let offset_s = machine().clock_offset_s.get();
    Duration::from_secs(START_TIME.as_secs().saturating_add_signed(offset_s)) + elapsed()
}

/// The time of the node that the current process runs.
pub(crate) fn node_time() -> Rc<NodeTime> {
    with_world(|world| world.process(world.current.1).time.clone())
}

/// When a timer of tokio that is set to `deadline` fires.
pub fn next_tick(deadline: Instant) -> Instant {
    let since_start = deadline - with_world(|world| world.started_at);
    let early_ns = since_start.as_nanos().next_multiple_of(TICK_NS) - since_start.as_nanos();
    deadline + Duration::from_nanos(early_ns as u64)
}

/// Adds to the digest of the history.
pub fn record(event: impl Hash) {
    with_world(|world| event.hash(&mut world.history));
}

pub fn summary() -> Summary {
    let duration = elapsed();
    with_world(|world| Summary { duration, steps: world.steps, digest: world.history.finish() })
}

/// Wakes the current job at `time`.
pub fn wake_at(time: Instant) {
    with_world(|world| world.timers.insert((time, world.current.0)));
}

pub async fn sleep_until(deadline: Instant) {
    poll_fn(|_| {
        if now() >= deadline {
            return Poll::Ready(());
        }
        wake_at(deadline);
        Poll::Pending
    })
    .await;
}

/// Blocks the current job until `work` is done.
pub fn block_on<T>(work: impl Future<Output = T>) -> T {
    let (waker, mut work) = (Waker::from(Arc::new(current_job())), pin!(work));
    loop {
        match work.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(done) => return done,
            Poll::Pending => stacks::suspend(),
        }
    }
}

fn current_job() -> JobId {
    with_world(|world| world.current.0)
}

pub fn current_process() -> ProcessId {
    with_world(|world| world.current.1)
}

/// The machine of the current process.
pub fn machine() -> Rc<Machine> {
    current_process().machine()
}

pub fn start_process(machine: Rc<Machine>, main: impl Future<Output = ()> + 'static) -> ProcessId {
    with_world(|world| {
        let id = ProcessId(world.processes.len() as u32);
        let (stop_request, time) = Default::default();
        world.processes.push(Process { machine, is_paused: false, stop_request, time });
        world.add_job(id, Box::pin(main));
        id
    })
}

impl ProcessId {
    pub fn machine(self) -> Rc<Machine> {
        with_world(|world| world.process(self).machine.clone())
    }

    /// Notified like SIGTERM.
    pub fn stop_request(self) -> Arc<Notify> {
        with_world(|world| world.process(self).stop_request.clone())
    }

    /// SIGSTOP or SIGCONT.
    pub fn set_paused(self, is_paused: bool) {
        with_world(|world| {
            world.process(self).is_paused = is_paused;
            world.ready.retain(|id| world.jobs[id].process != self);
            let woken = world.jobs.iter().filter(|(_, job)| job.process == self && job.is_woken);
            Vec::from_iter(woken.map(|(&id, _)| id)).into_iter().for_each(|id| world.wake(id));
        });
    }

    /// SIGKILL. Its sockets and files are left to the caller.
    pub fn kill(self) {
        self.set_paused(true);
        with_world(|world| {
            let own = world.jobs.iter().filter(|(_, job)| job.process == self);
            for id in Vec::from_iter(own.map(|(&id, _)| id)) {
                std::mem::forget(world.jobs.remove(&id));
            }
        });
    }
}

/// A task or thread, and its result.
#[derive(Debug)]
pub struct SimulatedTask<T> {
    job: JobId,
    result: oneshot::Receiver<T>,
}

pub fn spawn<T: 'static>(task: LocalFuture<T>) -> SimulatedTask<T> {
    let (sender, result) = oneshot::channel();
    let task = Box::pin(async move { drop(sender.send(task.await)) });
    SimulatedTask { job: with_world(|world| world.add_job(world.current.1, task)), result }
}

pub fn spawn_thread<T: 'static>(work: Box<dyn FnOnce() -> T>) -> SimulatedTask<T> {
    spawn(Box::pin(async move { work() }))
}

impl JobId {
    fn abort(self) {
        with_world(|world| {
            world.jobs.entry(self).and_modify(|job| job.is_aborted = true);
            world.wake(self);
        });
    }
}

impl<T> SimulatedTask<T> {
    pub fn abort(&self) {
        self.job.abort();
    }

    pub fn is_finished(&self) -> bool {
        with_world(|world| !world.jobs.contains_key(&self.job))
    }

    pub fn is_current(&self) -> bool {
        self.job == current_job()
    }
}

impl<T> Future for SimulatedTask<T> {
    type Output = io::Result<T>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<T>> {
        Pin::new(&mut self.result).poll(context).map_err(|_| io::Error::other("it was aborted"))
    }
}

/// Tasks that end together, like those of one runtime.
#[derive(Debug, Default)]
pub struct TaskGroup(Mutex<Vec<JobId>>);

impl TaskGroup {
    pub fn spawn<T: 'static>(&self, task: LocalFuture<T>) -> SimulatedTask<T> {
        let task = spawn(task);
        self.0.lock().push(task.job);
        task
    }

    pub fn abort(&self) {
        self.0.lock().drain(..).for_each(JobId::abort);
    }
}
