//! Anti-entropy (Dynamo §4.7), sans-I/O: Merkle trees, and the exchange that compares two of them
//! to repair lasting differences.

pub mod author_progress;
pub mod cpu_budget;
pub mod exchange;
pub mod exchange_lock;
pub mod expiry_proof;
pub mod gc_watermark;
pub mod holder_poll;
pub mod key_copy;
pub mod key_list;
pub mod known_writes;
pub mod merkle;
pub mod message;
pub mod ownership;
pub mod pending_sync;
pub mod range_sync;
pub mod recovery;
pub mod schedule;
