//! Level `linear`, one situation at a time. Many are bugs that were found in other systems; a
//! comment names each.

mod clocks;
mod disk_space;
mod failover;
#[path = "../../../tests/blackbox/linear/group.rs"]
mod group;
mod keyspaces;
mod lost_data;
mod members;
mod receipts;
#[path = "../../../tests/blackbox/linear/traffic.rs"]
mod traffic;
