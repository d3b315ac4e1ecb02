//! What the tests need of `std::thread`, in simulated time.

use std::cell::RefCell;
use std::convert::Infallible;
use std::marker::PhantomData;
use std::time::Duration;

use tokio::sync::oneshot;

use kvorum_runtime::simulator::{self, SimulatedTask};

pub(crate) fn sleep(duration: Duration) {
    kvorum_runtime::thread::sleep(duration);
}

pub(crate) fn spawn<T: 'static>(work: impl FnOnce() -> T + 'static) -> JoinHandle<T> {
    let (sender, result) = oneshot::channel();
    simulator::spawn_thread(Box::new(move || drop(sender.send(work()))));
    JoinHandle(result)
}

/// Threads that may borrow from their caller. Both lifetimes are invariant, as in std.
pub(crate) struct Scope<'scope, 'env: 'scope> {
    threads: RefCell<Vec<SimulatedTask<()>>>,
    lifetimes: PhantomData<(&'scope mut &'scope (), &'env mut &'env ())>,
}

pub(crate) struct JoinHandle<T>(oneshot::Receiver<T>);

impl<T> JoinHandle<T> {
    pub(crate) fn is_finished(&self) -> bool {
        !self.0.is_empty()
    }

    /// A panic ends the whole simulation, so this cannot fail.
    pub(crate) fn join(self) -> Result<T, Infallible> {
        Ok(simulator::block_on(self.0).expect("nothing aborts a thread"))
    }
}

impl<'scope> Scope<'scope, '_> {
    #[allow(unsafe_code)]
    pub(crate) fn spawn<T: 'scope>(
        &'scope self,
        work: impl FnOnce() -> T + 'scope,
    ) -> JoinHandle<T> {
        let (sender, result) = oneshot::channel();
        let work: Box<dyn FnOnce() + 'scope> = Box::new(move || drop(sender.send(work())));
        // SAFETY: `scope` returns only when the thread has ended. If it unwinds instead, that ends
        // the simulation, and the thread is neither resumed nor dropped.
        let work =
            unsafe { std::mem::transmute::<Box<dyn FnOnce() + 'scope>, Box<dyn FnOnce()>>(work) };
        self.threads.borrow_mut().push(simulator::spawn_thread(work));
        JoinHandle(result)
    }
}

/// Runs `act`, and waits for the threads that it has spawned.
pub(crate) fn scope<'env, T>(act: impl for<'scope> FnOnce(&'scope Scope<'scope, 'env>) -> T) -> T {
    let scope = Scope { threads: RefCell::default(), lifetimes: PhantomData };
    let done = act(&scope);
    let next = || scope.threads.borrow_mut().pop();
    while let Some(thread) = next() {
        simulator::block_on(thread).expect("nothing aborts a thread");
    }
    done
}
