//! Secondary indexes of hashes and JSON documents, and the queries of `FT.*` (sans-I/O).

pub mod aggregate;
pub mod document;
pub mod error;
pub mod scope;
mod vector;
