//! Anti-entropy (Dynamo §4.7), sans-I/O: Merkle trees, and the exchange that compares two of them
//! to repair lasting differences.

pub mod debts;
pub mod effort;
pub mod exchange;
pub mod floors;
pub mod keys;
pub mod message;
pub mod parts;
pub mod recovery;
pub mod schedule;
pub mod share;
pub mod tree;
pub mod turns;
