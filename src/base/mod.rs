//! Basic types shared by all modules: identifiers, hybrid logical clocks, limits, wire encoding,
//! keyed hashes and random numbers. Sans-I/O.

#[macro_use]
pub(crate) mod branch_hint;
pub(crate) mod cpu_features;
pub(crate) mod events;
pub(crate) mod eviction_policy;
pub(crate) mod fsync;
pub(crate) mod hash;
pub mod id;
pub(crate) mod invisible_chars;
pub(crate) mod journal;
pub(crate) mod limits;
pub(crate) mod prefetch;
pub(crate) mod relocation;
pub(crate) mod restore_marker;
pub(crate) mod rng;
pub(crate) mod shared_map;
pub(crate) mod size;
pub mod time;
pub mod wire;

#[cfg(test)]
pub(crate) mod tests;
