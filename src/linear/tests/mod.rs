//! Deterministic simulation of one group: the real [`Replica`](super::replica::Replica) on every
//! member, over an in-memory lane with two lists and a lock.
//!
//! ```text
//!  empty disks ─► faults ─► calm ─┬─► every replica is level, and the group serves
//!                   ▲             └─► the majority is lost ─► the operator recovers ─┐
//!                   └────────────────────────────────────────────────────────────────┘
//! ```
//!
//! | module | purpose |
//! |---|---|
//! | `store` | commands, frames and the data |
//! | `memory_lane` | a lane on a disk that loses what is not synced |
//! | `profile` | the parameters that a seed chooses |
//! | `cluster` | nodes, events and the network |
//! | `driver` | what a node does with the effects of its replica |
//! | `requests` | clients, forwarding and batches of commands |
//! | `faults` | fault injection |
//! | `liveness` | what must happen after the faults end |
//! | `invariants` | checks on the logs of all replicas |
//! | `history` | the checker for strict serializability |
//! | `simulation` | the tests: seeds and mutants |
//! | `backpressure` | a scripted test, since the simulation's entries are small |
//! | `vacancy` | a scripted test, since a vacant replica's vote rarely decides |

mod backpressure;
mod cluster;
mod driver;
mod faults;
mod history;
mod invariants;
mod liveness;
mod memory_lane;
mod profile;
mod requests;
mod simulation;
mod store;
mod vacancy;
