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
mod flow;
pub mod homes;
pub mod keyspaces;
pub mod layout;
pub mod member;
pub mod planner;
mod share;
pub mod shift;
pub mod side;
pub mod slot;
pub mod topology;
mod walk;
