//! Basic types shared by all modules: identifiers, hybrid logical clocks, limits, wire encoding,
//! keyed hashes and random numbers. Sans-I/O.

pub mod events;
pub mod fsync;
pub mod hash;
pub mod id;
pub mod invisible_chars;
pub mod limits;
pub mod prefetch;
pub mod rng;
pub mod size;
pub mod time;
pub mod wire;

#[cfg(test)]
pub(crate) mod tests;
