//! Shared code of the black-box tests: process control, a RESP client, transcripts and a
//! linearizability checker.
//!
//! Nothing here uses the crate. Kvorum is only a program, with its ports and its exit status.

#[allow(dead_code, reason = "the simulation uses more of it")]
pub(crate) mod admin;
pub(crate) mod bank;
pub(crate) mod client;
pub(crate) mod cluster;
mod detection;
pub(crate) mod dev_cluster;
pub(crate) mod disk_delay;
pub(crate) mod divergence;
pub(crate) mod env;
pub(crate) mod filler;
pub(crate) mod group_view;
pub(crate) mod hosts;
pub(crate) mod http;
pub(crate) mod linearizable;
pub(crate) mod links;
pub(crate) mod load;
pub(crate) mod machine;
pub(crate) mod permits;
pub(crate) mod poll;
pub(crate) mod pubsub_load;
pub(crate) mod redis;
pub(crate) mod single_node;
pub(crate) mod transcript;
pub(crate) mod volume;

use std::net::TcpStream;
