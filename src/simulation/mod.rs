//! Deterministic simulation of real nodes (tests only).
//!
//! Each node is `kvorum server` from its command line on, with simulated time, sockets and disk.
//! [`scenario`] draws faults at random, with the clients and checks of the fault test. The other
//! tests each set up one situation, and the seed decides only its timing.
//!
//! ```text
//!  seed ─► scenario ─► harness: clients, faults, checks       tests/blackbox/harness
//!      └─► healing, rules, topology … ─► Cluster               tests/blackbox/support
//!                         │ RESP, signals, cuts               platform, support
//!                         ▼
//!                      cli::serve ─► runtime::simulator · net::simulated · SimDisk
//! ```
//!
//! `scripts/sim.sh FROM TO` runs many seeds, and `scripts/sim.sh SEED` repeats one.

mod backups;
mod bloom;
mod checkers;
mod commands;
mod deadlines;
mod feeds;
#[path = "../../tests/blackbox/harness/mod.rs"]
#[allow(dead_code, reason = "the fault test uses more of it")]
pub(crate) mod harness;
mod healing;
mod linear;
mod log;
mod lost_disks;
mod one_node;
mod oracle;
pub(crate) mod platform;
mod pubsub;
mod regions;
mod replication;
mod restores;
mod rules;
mod scenario;
mod search;
mod seeds;
mod shards;
mod stalls;
pub(crate) mod support;
mod topology;
mod users;
mod whole_reads;
