//! Tests that span several modules of the storage engine.

mod cooling;
mod crash;
mod floors;
mod recovery;
mod tiers;
mod trouble;
