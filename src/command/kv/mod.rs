//! Kvorum-specific commands (`KV.*`).

pub mod backup;
pub mod keyspace;
pub mod linear;
pub mod report;
pub mod restore;
pub mod siblings;
pub mod specs;
