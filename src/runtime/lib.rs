//! The one source of time, tasks, threads, locks and facts about the machine.
//!
//! In the product these are thin wrappers over std, tokio and parking_lot. In a test that runs the
//! `simulator` on its thread, they lead there instead, so whole nodes run in simulated time.
//! `tests/architecture` keeps other sources out of the code that a node runs.
//!
//! Two things need no wrapper. tokio's channels and `Notify` work without its runtime, and
//! `fastrand`'s generator belongs to the thread, which the simulator seeds.

#![allow(missing_docs, reason = "the root package does not re-export this crate")]

/// Returns the value from the enclosing function if this thread runs a simulation.
#[macro_export]
macro_rules! if_simulated {
    ($value:expr) => {
        #[cfg(any(test, feature = "simulation"))]
        if $crate::simulator::is_running() {
            return $value;
        }
    };
}

pub mod busy_period;
pub mod cpu_timer;
pub mod host;
pub mod inode_mark;
pub mod lock;
pub mod log_target;
pub mod node_time;
#[cfg(any(test, feature = "simulation"))]
pub mod simulator;
pub mod task;
pub mod thread;
pub mod time;
