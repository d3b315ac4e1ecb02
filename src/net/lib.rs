//! The one transport: byte streams over TCP or Unix sockets, in the clear or over TLS, for clients,
//! peers, the admin port and the command-line tools.
//!
//! ```text
//!  tasks:    listener ─► stream ───┬─► socket: TCP · Unix · simulated
//!                                  ├─ tls_session (sans-I/O)
//!  threads:  resp_connection ─► blocking
//! ```

#![allow(missing_docs, reason = "the root package does not re-export this crate")]

pub mod blocking;
pub mod listener;
pub mod resolver;
pub mod resp_connection;
#[cfg(any(test, feature = "simulation"))]
pub mod simulated;
mod socket;
pub mod stream;
pub mod tls_session;
