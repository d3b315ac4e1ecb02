//! Level `linear`, one scenario at a time. `faults::linear` draws faults at random instead.
//!
//! Many scenarios are bugs that were found in other systems; a comment names each.

mod clocks;
mod disk_space;
mod failover;
mod group;
mod keyspaces;
mod lost_data;
mod members;
mod storage;
mod traffic;
mod transcripts;
