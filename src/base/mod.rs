//! Basic types shared by all modules: identifiers, hybrid logical clocks, limits, wire encoding,
//! keyed hashes and random numbers. Sans-I/O.

pub mod chance;
pub mod events;
pub mod fetch;
pub mod fsync;
pub mod hash;
pub mod id;
pub mod limits;
pub mod margin;
#[cfg(test)]
pub(crate) mod seed_tests;
pub mod size;
pub mod time;
pub mod wire;
