//! The storage engine: the in-memory key store, and the write-ahead log (WAL) that it is rebuilt
//! from.

pub(crate) mod allocator;
pub(crate) mod compaction;
pub(crate) mod load;
pub(crate) mod log;
pub mod node_state;
pub(crate) mod store;

#[doc(hidden)]
#[deprecated(note = "renamed to `node_state`")]
pub use node_state as life;

#[cfg(test)]
mod tests;
