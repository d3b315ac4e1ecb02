//! Self-healing: the cluster recovers from partitions, crashes and lost disks without an operator.
//!
//! | module | subject |
//! |---|---|
//! | `partitions` | both sides keep serving, and merge when the partition heals |
//! | `outages` | after a power cut, a missing node blocks the others no longer than necessary |
//! | `catch_up` | a returning node catches up by stream backlog, anti-entropy or a full resync |
//! | `tombstone_gc` | tombstones are purged, even while a member is away; deleted keys never return |
//! | `partitioned_migration` | writes of a partitioned replica survive a migration of its vnodes |
//! | `failure_detection` | a silent node is suspected, and readmitted when it responds |

mod catch_up;
mod failure_detection;
mod outages;
mod partitioned_migration;
mod partitions;
mod status_reports;
mod tombstone_gc;
