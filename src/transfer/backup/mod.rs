//! Backups: one file with a cluster's keys, functions, users, keyspaces and layout.
//!
//! ```text
//!  entries ─► records ─► blocks ─► KV.BACKUP ─► create ─► file ─► restore ─► loader ─► a cluster
//!  └──── on each coordinator ────┘
//! ```
//!
//! The file holds values as clients see them, without dots, so it fits any cluster.

pub mod blocks;
mod catalog;
pub mod create;
#[cfg(any(test, feature = "simulation"))]
pub mod fixtures;
pub mod growing;
mod input;
mod keyspaces;
pub(super) mod marker;
mod reader;
pub mod records;
pub mod restore;
#[cfg(test)]
mod tests;
