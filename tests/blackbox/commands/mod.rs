//! Redis commands, on one node and across a cluster.

pub(crate) mod blocking;
pub(crate) mod clients;
pub(crate) mod collections;
pub(crate) mod cross_slot;
mod identity;
pub(crate) mod multi_key;
mod pipeline_runs;
pub(crate) mod pipelines;
pub(crate) mod pubsub;
pub(crate) mod scripts;
mod search;
pub(crate) mod transactions;
pub(crate) mod transcripts;
