//! Membership and topology changes: the metadata Raft driver, the admin commands, and applying a
//! new topology to the running node.

pub(super) mod abandon;
pub mod apply;
pub mod commands;
pub mod keyspaces;
mod linear;
pub mod meta_driver;
pub mod prefix_move;
pub mod progress;
