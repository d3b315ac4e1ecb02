//! The replica side of replication: applies the changes that other nodes coordinated.

use std::sync::{Arc, Weak};

use crate::cluster::Cluster;
use crate::engine::Engine;
use crate::replication::Replication;
use crate::request::local::LocalExecutor;
use kvorum_metrics::counters::Metrics;

use super::Executor;

pub(crate) mod dependent_record;
pub(crate) mod dispute_queue;
pub(crate) mod large_record;
pub(crate) mod merge;
mod orphans;
mod parallel_merge;
pub(crate) mod screening;
mod state_in_parts;
mod waiting_records;

/// Merges the records that peers send.
pub(crate) struct ReplicaReceiver {
    pub(super) engine: Arc<Engine>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) replication: Arc<Replication>,
    pub(super) local: Arc<LocalExecutor>,
    pub(super) executor: Weak<Executor>,
    pub(super) metrics: Arc<Metrics>,
    pub(crate) screen: screening::OmissionScreen,
    pub(super) has_replica_reads: parallel_merge::ReplicaReadFlag,
}
