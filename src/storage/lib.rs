//! The storage engine: the in-memory key store, and the write-ahead log (WAL) that it is rebuilt
//! from.

pub mod allocator;
pub mod compaction;
pub mod load;
pub mod log;
pub mod node_state;
pub mod scrub;
pub mod store;

#[doc(hidden)]
#[deprecated(note = "renamed to `node_state`")]
pub use node_state as life;

#[cfg(test)]
mod tests;
