//! A model of whole clusters, run in one thread from one seed (tests only). It is much faster than
//! the simulation of real nodes, and sees inside the replicas.
//!
//! The state machines are the real ones: the CRDT values and their store, quorum coordination,
//! anti-entropy and its scheduling, and quorum eligibility. The driver around them is thin. The
//! network, disks, clocks, clients and faults all draw from one random number generator. So the
//! seed determines the run, and a failure can be replayed step by step with a trace.
//!
//! ```text
//!   seed ─► RNG ─► workload ─► driver (coordinate, operations, exchanges) ─► check
//!            └───► faults ───► net · disk · clock ──────────┘                  │
//!                                                        violation + trace ◄───┘
//! ```
//!
//! Next to every replica runs an oracle that only accumulates facts and never merges anything
//! ([`oracle`]); the replica's data must match its oracle. The invariants are in [`invariants`].
//! The rules that are disabled to show that the checks detect it are in [`mutants`].
//!
//! `scripts/sim.sh --of model 17` replays one seed and prints its trace.

mod absent_peers;
mod author_progress;
mod coordinate;
mod disk;
mod driver;
mod exchanges;
mod faults;
mod frame;
mod gc_watermark;
mod handoff;
mod handover;
mod history;
mod invariants;
mod mutants;
mod net;
mod node;
mod operations;
mod oracle;
mod plan;
mod run;
mod streams;
mod workload;

#[cfg(test)]
mod tests;
