//! Follows a cluster: a backup, called the *base*, and then *rounds* of the keys that have changed.
//!
//! ```text
//!  KV.BACKUP ─► connection ─► follower ─┬─► a backup and its changes, in a directory
//!                                       └─► a Redis, a Valkey or a Redis Cluster
//! ```
//!
//! A round carries states, not commands, so it can be stored twice. Any doubt about what a sink
//! holds is a *break*, which a new base ends.

pub mod connection;
pub mod follower;
pub(crate) mod watched_connection;

use std::{error, fmt, io};

/// What a node's error says while a restore or an import keeps it from being followed.
pub const UNFINISHED_COPY: &str = "the cluster is being filled";

/// How a node's error ends if more keys have changed within a round than it can remember.
pub const NAMES_OVERFLOW: &str = "has no memory left for the names of the changed keys";

/// What a follower does with its rounds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FollowerKind {
    Backup = 0,
    Export = 1,
}

impl FollowerKind {
    /// In the order of their numbers.
    pub const ALL: [FollowerKind; 2] = [FollowerKind::Backup, FollowerKind::Export];

    pub const fn name(self) -> &'static str {
        match self {
            FollowerKind::Backup => "backup",
            FollowerKind::Export => "export",
        }
    }
}

/// A failure that a follower outlasts. It travels as an [`io::Error`]; any other ends the follower.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Setback {
    /// The node has rejected a round for the moment. Another node may not.
    Unavailable(String),
    /// The round is to be repeated, with the keys that have changed since.
    Retry(String),
    /// The connection to the node is lost, which is a break. Another node is tried first.
    NodeLost(String),
    /// Only a new base is certain to be right.
    Break(String),
}

impl Setback {
    pub(crate) fn of(error: &io::Error) -> Option<&Setback> {
        error.get_ref()?.downcast_ref()
    }
}

impl fmt::Display for Setback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Setback::NodeLost(why) => write!(f, "the connection to the node is lost: {why}"),
            Setback::Unavailable(why) | Setback::Retry(why) | Setback::Break(why) => {
                f.write_str(why)
            }
        }
    }
}

impl error::Error for Setback {}

impl From<Setback> for io::Error {
    fn from(setback: Setback) -> io::Error {
        io::Error::other(setback)
    }
}
