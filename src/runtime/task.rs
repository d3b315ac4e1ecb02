//! Tasks, and work that blocks. Spawned code is boxed, because tokio's task machinery is otherwise
//! compiled again for each task.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::sync::OnceLock;
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::runtime::{Builder, Handle, RuntimeFlavor};

use super::time::Instant;
use tokio::sync::oneshot;

use super::busy_period;
use super::lock::Mutex;
#[cfg(any(test, feature = "simulation"))]
use super::simulator::{self, SimulatedTask};
use super::thread::{self, Thread};

type BoxedFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

thread_local! {
    static HAS_HANDED_OVER: Cell<bool> = const { Cell::new(false) };
}

static AFTER_HANDOVER: OnceLock<fn()> = OnceLock::new();

/// A spawned task, which goes on if this is dropped. Awaiting it fails if it has panicked or was
/// aborted.
#[derive(Debug)]
pub enum Task<T> {
    Tokio(tokio::task::JoinHandle<T>),
    #[cfg(any(test, feature = "simulation"))]
    Simulated(SimulatedTask<T>),
}

impl<T> Task<T> {
    /// Ends the task at its next await.
    pub fn abort(&self) {
        match self {
            Task::Tokio(task) => task.abort(),
            #[cfg(any(test, feature = "simulation"))]
            Task::Simulated(task) => task.abort(),
        }
    }

    pub fn is_finished(&self) -> bool {
        match self {
            Task::Tokio(task) => task.is_finished(),
            #[cfg(any(test, feature = "simulation"))]
            Task::Simulated(task) => task.is_finished(),
        }
    }
}

impl<T> Future for Task<T> {
    type Output = io::Result<T>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<T>> {
        match self.get_mut() {
            Task::Tokio(task) => Pin::new(task).poll(context).map_err(io::Error::other),
            #[cfg(any(test, feature = "simulation"))]
            Task::Simulated(task) => Pin::new(task).poll(context),
        }
    }
}

/// Runs a future in a new task.
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> Task<T> {
    if_simulated!(Task::Simulated(simulator::spawn(Box::pin(task))));
    spawn_boxed(Box::pin(task))
}

fn spawn_boxed<T: Send + 'static>(mut task: BoxedFuture<T>) -> Task<T> {
    Task::Tokio(tokio::spawn(poll_fn(move |context| {
        let polled = task.as_mut().poll(context);
        if HAS_HANDED_OVER.replace(false) {
            AFTER_HANDOVER.get().inspect(|hook| hook());
        }
        polled
    })))
}

/// Runs a future. Returns `None` if it has panicked, so that the calling task outlives that.
pub async fn catch_panic<T>(work: impl Future<Output = T>) -> Option<T> {
    let mut work = pin!(work);
    // A simulation must fail.
    if_simulated!(Some(work.await));
    poll_fn(|context| match catch_unwind(AssertUnwindSafe(|| work.as_mut().poll(context))) {
        Ok(polled) => polled.map(Some),
        Err(_) => Poll::Ready(None),
    })
    .await
}

/// Has `hook` called on a thread that may be idle for long from now on, because another has
/// [taken over](block_in_place) its tasks.
pub fn after_handover(hook: fn()) {
    AFTER_HANDOVER.get_or_init(|| hook);
}

/// Runs a function on a thread that may block.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Task<T> {
    if_simulated!(Task::Simulated(simulator::spawn_thread(Box::new(work))));
    Task::Tokio(tokio::task::spawn_blocking(Box::new(work) as Box<dyn FnOnce() -> T + Send>))
}

/// Runs `work`, which may block, while another thread takes over this one's tasks.
pub fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => {
            HAS_HANDED_OVER.set(true);
            tokio::task::block_in_place(work)
        }
        _ => work(),
    }
}

/// Upper bound on one wait for another thread to take over, however busy the machine is.
const TAKEOVER_WAIT_MAX: Duration = Duration::from_secs(1);

/// How often long work checks that it does not hold up other tasks.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);

/// Keeps the runtime's tasks running beside work that turns out to be long only after it has begun,
/// and so cannot be wrapped in [`block_in_place`].
///
/// One short call of that is not enough. At its end a thread takes its tasks back if no other
/// thread has them just then, as when its successor has blocked too. So a probe, an empty task,
/// shows whether they still run.
#[derive(Debug)]
pub struct RuntimeRelief {
    probe: Option<Receiver<()>>,
    due: Instant,
}

impl RuntimeRelief {
    /// For work that may keep its thread's tasks for `delay`.
    pub fn after(delay: Duration) -> RuntimeRelief {
        RuntimeRelief { probe: None, due: Instant::after(delay) }
    }

    fn is_due(&self) -> bool {
        if_simulated!(false);
        Instant::now() >= self.due
    }

    /// Hands this thread's tasks to another unless the probe has run. Call it until the work ends.
    pub fn poll(&mut self) {
        if !self.is_due() {
            return;
        }
        let spawn_probe = || {
            let (ran, has_run) = channel();
            spawn(async move { ran.send(()) });
            has_run
        };
        let probe = self.probe.take().unwrap_or_else(spawn_probe);
        if probe.try_recv() == Err(TryRecvError::Empty) {
            block_in_place(|| probe.recv_timeout(TAKEOVER_WAIT_MAX).ok());
        }
        (self.probe, self.due) = (Some(spawn_probe()), Instant::after(PROBE_INTERVAL));
    }

    /// The same for work that ends by itself. The other thread may be stuck behind its locks, so it
    /// spends at most a fifth of its time waiting for that one.
    pub fn poll_with_backoff(&mut self) {
        if self.is_due() {
            let began = Instant::now();
            self.poll();
            self.due = self.due.max(Instant::after(4 * began.elapsed()));
        }
    }
}

/// The number of threads that run tasks. The simulator interleaves any number.
pub fn worker_count() -> usize {
    if_simulated!(8);
    Handle::try_current().map_or(1, |runtime| runtime.metrics().num_workers())
}

/// Moves the task to the back of this thread's run queue. `yield_now` first polls the
/// system for new events, which costs a system call.
pub async fn yield_to_queue() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if has_yielded {
            return Poll::Ready(());
        }
        has_yielded = true;
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Yields like [`yield_to_queue`], if other connections [may be ready](super::busy_period) on this
/// thread. Each yield makes tokio wake a parked thread, which a lone client would pay for in vain.
pub async fn yield_to_connections() {
    if_simulated!(yield_to_queue().await);
    if busy_period::is_shared() {
        yield_to_queue().await;
    }
}

/// Lets other tasks run, and the runtime look for I/O.
pub async fn yield_now() {
    if_simulated!(yield_to_queue().await);
    tokio::task::yield_now().await;
}

/// Yields if the task has run for long.
pub async fn consume_budget() {
    if_simulated!(yield_to_queue().await);
    tokio::task::consume_budget().await;
}

/// The runtime, for a thread that waits for its tasks or timers.
#[derive(Clone, Debug)]
pub struct RuntimeHandle(Option<Handle>);

impl RuntimeHandle {
    pub fn current() -> RuntimeHandle {
        if_simulated!(RuntimeHandle(None));
        RuntimeHandle(Some(Handle::current()))
    }

    /// Runs `act`, which may spawn tasks.
    pub fn enter<T>(&self, act: impl FnOnce() -> T) -> T {
        let _entered = self.0.as_ref().map(Handle::enter);
        act()
    }

    /// Blocks this thread until `work` is done.
    pub fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        if_simulated!(simulator::block_on(work));
        self.0.as_ref().expect("only a simulation has no runtime").block_on(work)
    }
}

/// Tasks that are aborted when the set is dropped.
#[derive(Debug, Default)]
pub struct TaskSet(Vec<Task<()>>);

impl TaskSet {
    pub fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.retain(|task| !task.is_finished());
        self.0.push(spawn(task));
    }

    /// Waits until at most `count` tasks run.
    pub async fn wait_for_at_most(&mut self, count: usize) {
        poll_fn(|context| {
            self.0.retain_mut(|task| Pin::new(task).poll(context).is_pending());
            if self.0.len() <= count { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Aborts the tasks, and waits until they have ended.
    pub async fn shutdown(mut self) {
        self.0.iter().for_each(Task::abort);
        self.wait_for_at_most(0).await;
    }
}

impl Drop for TaskSet {
    fn drop(&mut self) {
        self.0.iter().for_each(Task::abort);
    }
}

/// A thread with a runtime of its own, for tasks that must not wait behind others. They end when
/// this is dropped.
#[derive(Debug)]
pub struct TaskThread {
    runtime: RuntimeHandle,
    running: Mutex<Option<(Thread, oneshot::Sender<()>)>>,
    #[cfg(any(test, feature = "simulation"))]
    simulated_tasks: simulator::TaskGroup,
}

impl TaskThread {
    /// # Errors
    /// The thread or its runtime could not be created.
    pub fn start(name: &str) -> io::Result<TaskThread> {
        let new = |runtime, running| TaskThread {
            runtime: RuntimeHandle(runtime),
            running: Mutex::new(running),
            #[cfg(any(test, feature = "simulation"))]
            simulated_tasks: simulator::TaskGroup::default(),
        };
        if_simulated!(Ok(new(None, None)));
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let (handle, (stop, stopped)) = (runtime.handle().clone(), oneshot::channel());
        let thread = thread::spawn(name, move || {
            let _ = runtime.block_on(stopped);
            // Dropping the runtime would wait for a name lookup, which cannot be cancelled.
            runtime.shutdown_background();
        })?;
        Ok(new(Some(handle), Some((thread, stop))))
    }

    pub fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Task<T> {
        if_simulated!(Task::Simulated(self.simulated_tasks.spawn(Box::pin(task))));
        self.runtime.enter(|| spawn(task))
    }

    /// Runs `act`, whose sockets belong to this thread.
    pub fn enter<T>(&self, act: impl FnOnce() -> T) -> T {
        self.runtime.enter(act)
    }

    /// Ends the tasks, and waits for the thread. A second call does nothing.
    pub async fn shutdown(&self) {
        if_simulated!(self.simulated_tasks.abort());
        let running = self.running.lock().take();
        if let Some((thread, stop)) = running {
            drop(stop);
            let _ = spawn_blocking(move || thread.join()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn task_outlives_a_panic_that_it_catches() {
        let divide = async |by: u8| {
            yield_now().await;
            6 / by
        };
        assert_eq!((catch_panic(divide(0)).await, catch_panic(divide(2)).await), (None, Some(3)));
    }
}
