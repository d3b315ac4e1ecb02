//! Level `linear` where it needs real processes; `src/simulation/linear` has the rest.
//!
//! Many scenarios are bugs that were found in other systems; a comment names each.

mod disk_space;
#[allow(dead_code, reason = "the simulation uses more of it")]
mod group;
mod stalls;
mod storage;
#[allow(dead_code, reason = "the simulation uses more of it")]
mod traffic;
mod transcripts;
