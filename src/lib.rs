//! Kvorum: a Dynamo-style distributed key-value store that speaks the Redis protocol.
//!
//! Kvorum is a server, not a library. The items that are `pub` exist for `benches/` and `tests/`,
//! and everything else is internal.
//!
//! A module imports only from the layers below its own; `tests/architecture` enforces that.
//! Modules marked \* are sans-I/O: they own no socket, file, task, clock or source of randomness.
//!
//! | layer | modules |
//! |---|---|
//! | 11 | `simulation`: real nodes in simulated time, for tests |
//! | 10 | [`cli`]: the command line |
//! | 9 | [`admin`]: the HTTP port for probes, metrics and the console |
//! | 8 | [`server`]: the client listener, sessions and their command handlers |
//! | 7 | [`node`]: request execution, replication, repair and topology changes |
//! | 6 | [`peer`]: the framed protocol and the links between nodes · [`transfer`]: import from Redis, and export |
//! | 5 | [`command`]\*: Redis commands · [`coordinator`]\*: routing and quorums · [`handoff`]\*: hinted handoff · [`linear`]\*: strong consistency · [`storage`]: the write-ahead log and the store |
//! | 4 | [`value`]\*: the CRDTs · [`net`]: sockets and TLS |
//! | 3 | [`anti_entropy`]\*: Merkle repair · [`config`]: settings · [`diagnosis`]\*: the cluster's problems · [`meta`]\*: the metadata Raft group · [`script`]\*: Lua |
//! | 2 | [`causality`]\*: version vectors · [`membership`]\*: gossip · [`raft`]\* · [`rdb`]\*: Redis's serialization format · [`resp`]\* · [`ring`]\*: consistent hashing |
//! | 1 | [`base`]\*: ids, time, limits and encoding · [`metrics`]\*: counters · [`runtime`]: time, tasks, threads and locks |

#[macro_use]
pub mod base;
pub(crate) mod metrics;
#[macro_use]
pub(crate) mod runtime;

pub(crate) mod anti_entropy;
pub(crate) mod causality;
pub mod membership;
pub(crate) mod raft;
pub(crate) mod rdb;
pub mod resp;
pub mod ring;

pub mod config;
pub(crate) mod diagnosis;
pub(crate) mod meta;
pub mod script;

pub(crate) mod net;
pub(crate) mod value;

pub mod command;
pub(crate) mod coordinator;
pub(crate) mod handoff;
pub(crate) mod linear;
pub mod storage;

pub(crate) mod peer;
pub(crate) mod transfer;

pub mod node;

pub mod server;

pub(crate) mod admin;

pub mod cli;

#[cfg(test)]
mod simulation;
// The fault test, which the simulation shares, looks for these at the root of its crate.
#[cfg(test)]
use simulation::{harness, platform, support};
