//! Backups: one file with a cluster's keys, functions, users, keyspaces and layout.
//!
//! ```text
//!  entries ─► records ─► blocks ─► KV.BACKUP ─► create ─► file ─► restore ─► loader ─► a cluster
//!  └──── on each coordinator ────┘
//! ```
//!
//! The file holds values as clients see them, without dots, so it fits any cluster. A second file
//! may hold its later [changes], from which any [moment] is restored.

pub mod blocks;
pub mod catalog;
pub mod changes;
#[cfg(test)]
mod changes_tests;
pub mod create;
#[cfg(any(test, feature = "simulation"))]
pub mod fixtures;
pub mod growing;
pub mod history;
mod input;
mod keyspaces;
pub(super) mod marker;
pub mod moment;
pub(crate) mod reader;
pub mod records;
pub mod restore;
#[cfg(test)]
mod tests;
