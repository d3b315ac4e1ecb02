//! Deterministic simulation of real nodes (tests only).
//!
//! Each node is `kvorum server` from its command line on, with simulated time, sockets and disk.
//! Clients, faults and checks are those of the fault test, whose files are shared.
//!
//! ```text
//!  seed ─► scenario ─► harness: clients, faults, checks       tests/blackbox/harness
//!                         │ RESP, signals, cuts               platform, support
//!                         ▼
//!                      cli::serve ─► runtime::simulator · net::simulated · SimDisk
//! ```
//!
//! `scripts/sim.sh FROM TO` runs many seeds, and `scripts/sim.sh SEED` repeats one.

mod checkers;
mod deadlines;
#[path = "../../tests/blackbox/harness/mod.rs"]
#[allow(dead_code, reason = "the fault test uses more of it")]
pub(crate) mod harness;
mod log;
pub(crate) mod platform;
mod scenario;
mod seeds;
pub(crate) mod support;
mod users;

use crate::runtime::simulator::{self, Summary};

/// Runs `test` as the clients' process of a new simulation.
fn simulate<T: Send + 'static>(
    seed: u64,
    test: impl FnOnce() -> T + Send + 'static,
) -> (T, Summary) {
    simulator::simulate(seed, || {
        let _log = log::capture();
        test()
    })
}
