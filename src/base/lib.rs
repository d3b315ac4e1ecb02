//! Basic types shared by all modules: identifiers, hybrid logical clocks, limits, wire encoding,
//! keyed hashes and random numbers. Sans-I/O.

#[macro_use]
pub mod branch_hint;
pub mod cpu_features;
pub mod events;
pub mod eviction_policy;
pub mod fsync;
pub mod hash;
pub mod id;
pub mod invisible_chars;
pub mod journal;
pub mod limits;
pub mod prefetch;
pub mod relocation;
pub mod restore_marker;
pub mod rng;
pub mod shared_map;
pub mod shared_sort;
pub mod size;
pub mod threshold;
pub mod time;
pub mod wire;

#[cfg(any(test, feature = "simulation"))]
pub mod tests;
