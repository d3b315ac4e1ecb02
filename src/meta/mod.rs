//! Cluster metadata: how the topology document changes while the cluster runs (Dynamo §4.2 and
//! §6.2). The rationale is in `docs/design/topology.md`.
//!
//! ```text
//!  operations ─plan─► change ─steps─► document versions ─Raft group─► every node applies
//!  add n4             target          each one step further, once     each and reports it;
//!  remove n2          placement       enough nodes have the last      then the next follows
//! ```
//!
//! | module | purpose |
//! |---|---|
//! | [`wish`] | operator requests and the change they produce |
//! | [`document`] | the topology and the change in progress |
//! | [`steps`] | vnode migration: computes the next version |
//! | [`layout`] | whether the main ring stays `together` during a change |
//! | [`bound`] | the members' contracts, and retiring old ones |
//! | [`shifting`] | creating and dropping keyspaces |
//! | [`filling`] | vnodes that a member must still fetch, and their sources |
//! | [`voters`] | voter selection |
//! | [`abandon`] | recovery from the loss of the voter majority |
//! | [`memory`] | voting safety after a member has lost its disk |
//! | [`group`] | one member of the metadata Raft group |
//! | [`kept`], [`word`] | disk format and wire format |

pub mod abandon;
pub mod bound;
#[cfg(test)]
mod deaths_tests;
pub mod document;
pub mod filling;
pub mod group;
#[cfg(test)]
mod group_tests;
pub mod kept;
pub mod layout;
pub mod memory;
mod shifting;
pub mod steps;
#[cfg(test)]
mod steps_tests;
pub mod voters;
pub mod wish;
pub mod word;
