//! The storage engine: the in-memory key store, and the write-ahead log (WAL) that it is rebuilt
//! from.

pub mod compaction;
pub mod life;
pub mod load;
pub mod log;
pub mod store;

#[cfg(test)]
mod tests;
