//! Scalable Bloom filters (Almeida et al., 2007), stored as strings. Sans-I/O.
//!
//! A filter is a list of layers. An item goes to the last one, and a full one is followed by a larger
//! one with half its error rate. The hashes and sizes are those of Redis, so a filter can move
//! between the two.
//!
//! Invariant: no operation clears a bit or drops a layer, so an item that was added stays present.

pub mod editor;
pub mod filter;
pub mod murmur;
pub mod shape;
#[cfg(test)]
mod tests;
pub mod union;
