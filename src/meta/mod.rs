//! How the topology document changes while the cluster runs (Dynamo §4.2 and §6.2). The reasons are in
//! `docs/design/topology.md`.
//!
//! ```text
//!  wishes ──plan──► change ──steps──► versions of the document ──group──► every node
//!  add n4           who holds what    each one a little further,          adopts it, and says so:
//!  remove n2        then              as soon as enough nodes know         the next step may follow
//! ```
//!
//! | room | what |
//! |---|---|
//! | [`wish`] | what people want, and what becomes of it |
//! | [`document`] | the topology, and the change that is under way |
//! | [`steps`] | the next version |
//! | [`layout`] | whether the main ring stays `together` through a change |
//! | [`bound`] | by which contracts the members go, and when an earlier one is over |
//! | [`shifting`] | how keyspaces are made and dropped |
//! | [`filling`] | what a member must still take over, and from whom |
//! | [`voters`] | who decides |
//! | [`abandon`] | what becomes of a cluster whose majority is lost |
//! | [`memory`] | whether a member remembers what it has promised |
//! | [`group`] | all of it together: a member that decides, learns and leads |
//! | [`kept`], [`word`] | what is on disk, what members say to each other |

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
