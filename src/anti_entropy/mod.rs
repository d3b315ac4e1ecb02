//! Repair of lasting differences (Dynamo §4.7): hash trees and the exchange that walks two of them (pure).

pub mod debts;
pub mod effort;
pub mod exchange;
pub mod floors;
pub mod keys;
pub mod message;
pub mod parts;
pub mod recovery;
pub mod schedule;
pub mod share;
pub mod tree;
pub mod turns;
