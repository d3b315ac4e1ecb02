//! Raft consensus (Ongaro and Ousterhout), with pre-vote, joint consensus and ReadIndex reads.
//!
//! ```text
//!           election timeout           pre-vote majority           vote majority
//!  follower ────────────────► pre-candidate ──────────► candidate ──────────────► leader
//!     ▲                            │                        │                        │
//!     └────────────────────────────┴────────────────────────┴────────────────────────┘
//!             a newer term or a leader; as leader, also when no majority responds
//! ```
//!
//! [`state_machine::Raft`] is sans-I/O: it takes time, messages and proposals, and returns effects.
//! Log entries are opaque to it. They carry the topology document in the metadata group, and WAL
//! frames in a group of level `linear`.
//!
//! | module | purpose |
//! |---|---|
//! | [`config`] | voters and learners, joint consensus |
//! | [`log`] | a snapshot and the entries after it |
//! | [`message`] | messages and their wire format |
//! | [`progress`] | the leader's replication state for each follower |
//! | [`state_machine`] | the state machine; its leader half is in `leader` |

pub mod config;
mod leader;
pub mod log;
pub mod message;
pub mod progress;
pub mod state_machine;

#[cfg(test)]
mod tests;
