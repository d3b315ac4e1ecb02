//! The crate of the simulations. It has nothing but tests.

#![cfg(test)]

// So the name of each test starts with `simulation::`, which selects them among those of all crates.
#[path = "mod.rs"]
mod simulation;

// The fault test, which the simulation shares, looks for these at the root of its crate.
use simulation::{harness, platform, support};
