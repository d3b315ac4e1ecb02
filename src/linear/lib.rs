//! Level `linear`: Raft whose log is the store's own write-ahead log (sans-I/O).
//!
//! ```text
//!  leader:    run the command ─► frames ─► seal ─► send, fsync ─► commit ─► release the reply
//!  follower:                      append the same frames and seal, apply at once, fsync, ack
//!  conflict:  truncate the lane and reload the store from it
//! ```
//!
//! A *group* has one WAL lane on each replica. The frames between two *seals* are one Raft entry.
//! Every replica applies an entry when it appends it, so memory always equals the replay of the
//! lane: there is no undo log and no applied index.
//!
//! Invariants: nothing that depends on an uncommitted entry reaches a client. Replicas at the same
//! term and index hold the same data. The group clock never goes back.
//!
//! | module | purpose |
//! |---|---|
//! | [`lane`] | seals, and what the state machine needs from a lane |
//! | [`message`] | messages between replicas, and their wire format |
//! | [`replica`] | the state machine |
//! | [`rules`] | the safety rules by name, for the simulation's mutants |
//! | `clock` | the group clock |
//! | [`held`] | replies that wait for a commit |
//! | [`receipts`] | what became of forwarded writes whose leader has failed |
//! | [`txn`] | atomic requests across groups |

mod clock;
pub mod held;
pub mod lane;
pub mod message;
pub mod receipts;
pub mod replica;
pub mod rules;
pub mod txn;

#[cfg(test)]
mod tests;
