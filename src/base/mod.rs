//! Words every room shares: identities, hybrid logical time, limits, wire cursors, keyed hashes and chance (pure).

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
