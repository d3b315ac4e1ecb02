//! Membership and topology changes: the metadata Raft driver, the admin commands, applying a
//! new topology to the running node, and the replication of the users.

pub(super) mod abandon;
pub mod apply;
pub mod commands;
pub mod join_settings;
pub mod keyspaces;
mod linear;
pub(crate) mod meta_driver;
pub mod prefix_move;
pub mod progress;
pub(super) mod users;
