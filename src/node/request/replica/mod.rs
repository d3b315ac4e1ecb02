//! The replica side of replication: applies the changes that other nodes coordinated.

use std::sync::{Arc, Weak};

use crate::metrics::counters::Metrics;
use crate::node::cluster::Cluster;
use crate::node::engine::Engine;
use crate::node::replication::Replication;
use crate::node::request::local::LocalExecutor;

use super::Executor;

pub(in crate::node) mod dependent_record;
pub(in crate::node) mod large_record;
pub(in crate::node) mod merge;
mod orphans;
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
}
