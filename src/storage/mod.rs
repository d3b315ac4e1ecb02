//! The storage engine: the in-memory key store, and the write-ahead log (WAL) that it is rebuilt
//! from.

pub mod compaction;
pub mod load;
pub mod log;
pub mod node_state;
pub mod store;

#[cfg(test)]
mod tests;
