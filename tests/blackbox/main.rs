//! End-to-end tests of Kvorum, with real processes, sockets and crashes.
//!
//! They are one binary, so that they link once and share one limit on how many nodes run at a time.

mod commands;
mod durability;
mod faults;
mod harness;
mod linear;
mod moving;
mod operations;
mod platform;
mod released;
mod replication;
mod support;
mod topology;
