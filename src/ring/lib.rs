//! Consistent hashing (Dynamo §4.2–4.3): slots, vnodes, the placement planner and the topology.
//! Sans-I/O.
//!
//! ```text
//!  key ──CRC16──▶ slot ──slot range──▶ vnode ──preference list──▶ replicas
//!                                                     │
//!                the planner computes the lists ──────┘ the topology stores them
//! ```

pub mod contract;
pub mod database;
mod fair_share;
pub mod key_placement;
pub mod keyspace_ring;
pub mod keyspaces;
pub mod layout;
pub mod member;
mod min_cost_flow;
pub mod planner;
pub mod prefix_move;
pub mod region;
pub mod slot;
mod token_ring;
pub mod topology;
