//! Fast paths: shorter routes for common requests, with the results of the general route.

mod leader_run;
pub(super) mod same_key;
pub(super) mod single_node;
pub mod write_group;
