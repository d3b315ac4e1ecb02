//! Replication, failover and repair.

pub(crate) mod anti_entropy;
pub(crate) mod contracts;
pub(crate) mod coordinator_handover;
pub(crate) mod frozen_nodes;
pub(crate) mod healing;
pub(crate) mod hinted_handoff;
pub(crate) mod large_values;
pub(crate) mod linearizability;
pub(crate) mod node_failures;
pub(crate) mod replication_resume;
pub(crate) mod siblings;
