//! Kvorum-specific commands (`KV.*`).

pub mod keyspace;
pub mod siblings;
pub mod specs;
