//! Polls a future on a stack of its own, so that it can block without blocking the thread.

use std::cell::Cell;
use std::ptr::NonNull;
use std::task::{Context, Waker};

use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, Yielder};

use super::LocalFuture;

/// Enough for Lua in a build without optimisation. Only the pages that are used cost memory.
const STACK_SIZE: usize = 16 << 20;

thread_local! {
    /// The way back from the poller that is running.
    static YIELDER: Cell<Option<NonNull<Yielder<(), ()>>>> = const { Cell::new(None) };
}

/// One poll of a future.
pub(super) struct Poller(Coroutine<(), (), Option<LocalFuture<()>>>);

impl Poller {
    /// Runs until the poll ends or blocks. `None` if it blocks, and otherwise the future unless that
    /// is finished.
    pub(super) fn resume(&mut self) -> Option<Option<LocalFuture<()>>> {
        self.0.resume(()).as_return()
    }
}

#[derive(Default)]
pub(super) struct StackPool(Vec<DefaultStack>);

impl StackPool {
    /// Prepares a poll. Without a waker the future is dropped instead, which may block too.
    pub(super) fn poller(&mut self, mut future: LocalFuture<()>, waker: Option<Waker>) -> Poller {
        let stack = self.0.pop().unwrap_or_else(|| DefaultStack::new(STACK_SIZE).expect("a stack"));
        Poller(Coroutine::with_stack(stack, move |yielder, ()| {
            YIELDER.set(Some(NonNull::from(yielder)));
            let _running = YielderGuard;
            let is_pending = waker.is_some_and(|waker| {
                future.as_mut().poll(&mut Context::from_waker(&waker)).is_pending()
            });
            if is_pending {
                return Some(future);
            }
            drop(future);
            None
        }))
    }

    /// Takes the stack of a poll that has ended.
    pub(super) fn reuse(&mut self, poller: Poller) {
        self.0.push(poller.0.into_stack());
    }
}

struct YielderGuard;

impl Drop for YielderGuard {
    fn drop(&mut self) {
        YIELDER.set(None);
    }
}

/// Returns to the scheduler until it resumes the current poll.
#[allow(unsafe_code)]
pub(super) fn suspend() {
    let yielder = YIELDER.take().expect("only a job can block");
    // SAFETY: the pointer is set only while its coroutine runs, which keeps the yielder alive: it is
    // cleared here before another one can run, and by the guard at the end.
    unsafe { yielder.as_ref() }.suspend(());
    YIELDER.set(Some(yielder));
}
