//! The one transport: byte streams over TCP or Unix sockets, in the clear or over TLS, for clients,
//! peers, the admin port and the command-line tools.
//!
//! ```text
//!  tasks:    listener ─► stream ───┬─► socket: TCP · Unix · simulated
//!                                  ├─ tls_session (sans-I/O)
//!  threads:  resp_connection ─► blocking
//! ```

pub mod blocking;
pub mod listener;
pub mod resolver;
pub mod resp_connection;
#[cfg(test)]
pub mod simulated;
mod socket;
pub mod stream;
pub mod tls_session;
