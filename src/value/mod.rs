//! The value CRDT: what a key stores, and how two replicas' states of it merge (a
//! join-semilattice). Sans-I/O.

pub mod apply;
mod body;
pub mod change;
pub mod digest;
mod edit;
pub mod element;
pub mod ended;
pub mod entry;
pub mod fields;
pub mod floor;
pub mod fragment;
pub mod number;
pub mod packed;
pub mod part;
pub mod plain;
pub mod record;
pub mod register;
mod short;
mod single;
pub mod step;
pub mod steps;
pub mod token;
pub mod view;

#[cfg(test)]
mod entry_tests;
#[cfg(test)]
mod merge_rules_tests;
#[cfg(test)]
mod siblings_tests;
#[cfg(test)]
mod simulation;
