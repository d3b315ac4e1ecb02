//! Per-node counters and gauges: plain atomics that any higher layer may update. Sans-I/O.

pub mod commands;
pub mod counters;
pub mod errors;
pub mod exposition;
pub mod latency_buckets;
pub mod thread_slot;
