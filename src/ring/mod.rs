//! Consistent hashing (Dynamo §4.2–4.3): slots, vnodes, the placement planner and the topology.
//! Sans-I/O.
//!
//! ```text
//!  key ──CRC16──▶ slot ──slot range──▶ vnode ──preference list──▶ replicas
//!                                                     │
//!                the planner computes the lists ──────┘ the topology stores them
//! ```

pub mod contract;
pub(crate) mod database;
mod fair_share;
pub(crate) mod key_placement;
pub(crate) mod keyspace_ring;
pub(crate) mod keyspaces;
pub(crate) mod layout;
pub mod member;
mod min_cost_flow;
pub mod planner;
pub(crate) mod prefix_move;
pub mod region;
pub(crate) mod slot;
mod token_ring;
pub mod topology;
