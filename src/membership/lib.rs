//! Cluster membership and failure detection (sans-I/O): gossip, generations and phi accrual
//! suspicion.
//!
//! [`gossip`] tracks which members are alive. [`peer_state`] combines that with link events into
//! the peer status that routing uses. [`majority_time`] derives this node's time from the members'
//! clocks, and [`clock_skew`] detects that its own is wrong.
//! Suspicion affects routing, never ownership. [`incarnation`] detects nodes that have lost their
//! data directory, [`lineage`] and [`resume_points`] those that return with a lost one, and
//! [`usage`] those that are running out of memory or disk. [`disk_stall`] decides when this node
//! steps down because its disk hangs. [`history`] tells the directory of another cluster, and
//! [`divergence`] that of a clone. [`upgrade`] decides when a rollback is ruled out.

pub mod actor_pool;
mod clock_skew;
pub mod cut_link;
pub mod disk_stall;
pub mod divergence;
pub mod gossip;
pub mod heartbeat;
pub mod history;
pub mod incarnation;
pub mod lineage;
pub mod lost_members;
pub mod majority_time;
pub mod member_settings;
pub mod peer_state;
pub mod phi;
pub mod resume_points;
pub mod upgrade;
pub mod usage;

#[cfg(test)]
mod tests;

#[doc(hidden)]
#[deprecated(note = "renamed to `usage`")]
pub mod fullness {
    pub use super::usage::MemberUsage as Fullness;
}
