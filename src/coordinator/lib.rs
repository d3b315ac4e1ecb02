//! The quorum coordinator (Dynamo §4.5), sans-I/O: decides which node runs a request, which
//! replicas it contacts, and when the client gets its reply.

pub mod admission;
mod append_only_table;
pub mod blocked_queue;
pub mod context_check;
pub mod contract_table;
pub mod data_limits;
pub mod handover;
pub mod hedge_delay;
mod member_index;
pub mod member_set;
pub mod operation;
pub mod proofs;
pub mod quorum;
pub mod quorum_round;
pub mod reachability;
pub mod read;
pub mod read_race;
pub mod region_handover;
pub mod region_report;
mod replica_probe;
pub mod replica_set;
pub mod routing_table;
pub mod sloppy_quorum;
mod state_machine;
pub mod tally;
pub mod write;
pub mod write_targets;

#[cfg(test)]
mod tests;
