//! Limits how much the tests run at once, so that nodes do not starve each other's timers.
//!
//! Every [`Cluster`](super::cluster::Cluster) holds a shared [`Permit`]. A test that asserts a
//! tight deadline or saturates the processors first takes the whole machine with [`exclusive`].
//! Exclusive tests wait until the machine falls idle and then run one after another, so the
//! machine is drained once for many of them.
//!
//! | variable | |
//! |---|---|
//! | `KVORUM_TEST_CLUSTERS` | most clusters at once |
//! | `KVORUM_TEST_NODES` | most nodes at once |
//! | `KVORUM_TEST_WAITS` | a file to which each wait is appended: test name and seconds |

use std::fs::OpenOptions;
use std::io::Write;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

const CLUSTERS_MAX: usize = 6;
const NODES_MAX: usize = 15;

/// The right to run nodes, until it is dropped.
#[derive(Debug)]
#[must_use = "the permit ends when it is dropped"]
pub(crate) struct Permit(Claim);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Claim {
    thread: ThreadId,
    /// `None` claims the whole machine.
    nodes: Option<usize>,
}

#[derive(Debug)]
struct State {
    granted: Vec<Claim>,
    exclusive_waiters: usize,
}

static STATE: Mutex<State> = Mutex::new(State { granted: Vec::new(), exclusive_waiters: 0 });
static RELEASED: Condvar = Condvar::new();

/// Waits until no other test runs nodes, and keeps it so. Call it first in a test, and start the
/// test's clusters on the same thread: they then need no further permit, whatever their size.
pub(crate) fn exclusive() -> Permit {
    acquire(None)
}

/// Waits until there is capacity for a cluster of `nodes` nodes.
pub(crate) fn shared(nodes: usize) -> Permit {
    acquire(Some(nodes))
}

/// Whether the calling test is [exclusive].
pub(crate) fn has_whole_machine() -> bool {
    lock().granted.contains(&Claim { thread: thread::current().id(), nodes: None })
}

fn acquire(nodes: Option<usize>) -> Permit {
    let (claim, start) = (Claim { thread: thread::current().id(), nodes }, Instant::now());
    let waiter = usize::from(nodes.is_none());
    let mut state = lock();
    state.exclusive_waiters += waiter;
    while !state.can_grant(claim) {
        state = RELEASED.wait(state).unwrap_or_else(PoisonError::into_inner);
    }
    state.exclusive_waiters -= waiter;
    state.granted.push(claim);
    drop(state);
    // An idle machine may have held shared claims back for this one.
    RELEASED.notify_all();
    record_wait(start.elapsed());
    Permit(claim)
}

impl State {
    fn can_grant(&self, claim: Claim) -> bool {
        // A test that waited while holding a permit could deadlock with another such test.
        if self.granted.iter().any(|granted_claim| granted_claim.thread == claim.thread) {
            return true;
        }
        let Some(nodes) = claim.nodes else { return self.granted.is_empty() };
        if self.granted.is_empty() {
            return self.exclusive_waiters == 0;
        }
        let running: Option<usize> =
            self.granted.iter().map(|granted_claim| granted_claim.nodes).sum();
        running.is_some_and(|running| running + nodes <= limit("KVORUM_TEST_NODES", NODES_MAX))
            && self.granted.len() < limit("KVORUM_TEST_CLUSTERS", CLUSTERS_MAX)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = lock();
        if let Some(index) = state.granted.iter().position(|granted_claim| *granted_claim == self.0)
        {
            state.granted.swap_remove(index);
        }
        RELEASED.notify_all();
    }
}

fn lock() -> MutexGuard<'static, State> {
    STATE.lock().unwrap_or_else(PoisonError::into_inner)
}

fn limit(variable: &str, default: usize) -> usize {
    let parse = |text: String| text.parse().unwrap_or_else(|_| panic!("{variable} is no number"));
    std::env::var(variable).map_or(default, parse)
}

/// Lets `scripts/test.sh` subtract the time in the queue from a test's duration.
fn record_wait(wait: Duration) {
    let Some(path) = std::env::var_os("KVORUM_TEST_WAITS") else { return };
    let line = format!("{} {:.3}\n", thread::current().name().unwrap_or("-"), wait.as_secs_f64());
    let file = OpenOptions::new().create(true).append(true).open(path);
    file.and_then(|mut file| file.write_all(line.as_bytes()))
        .expect("KVORUM_TEST_WAITS is writable");
}
