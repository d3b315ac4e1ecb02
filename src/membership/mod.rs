//! Cluster membership and failure detection (sans-I/O): gossip, generations and phi accrual
//! suspicion.
//!
//! [`gossip`] tracks which members are alive. [`steering`] combines that with link events into the
//! peer status that routing uses. [`clock`] detects skew of this node's own clock. Suspicion
//! affects routing, never ownership. [`lives`] detects nodes that have lost their data directory,
//! and [`fullness`] those that are running out of memory or disk.

pub mod clock;
pub mod fullness;
pub mod gossip;
pub mod heartbeat;
pub mod lives;
pub mod phi;
pub mod steering;

#[cfg(test)]
mod gossip_tests;
