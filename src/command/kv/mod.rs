//! Kvorum-specific commands (`KV.*`).

pub mod keyspace;
pub mod rows;
pub mod siblings;
