//! Replication, failover and repair.

mod anti_entropy;
mod contracts;
mod coordinator_handover;
mod documents;
mod frozen_nodes;
mod hinted_handoff;
mod linearizability;
mod node_failures;
mod replication_resume;
mod siblings;
