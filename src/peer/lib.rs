//! The node-to-node transport: frames and links.
//!
//! From the bottom up:
//!
//! - [`message`]: the peer protocol's messages; [`frame`]: their framing on the wire.
//! - [`hello`]: mutual authentication, with [`identity`], [`keyring`], [`packet`] and
//!   [`handshake_error`].
//! - [`protection`]: which encryption two nodes agree on; [`encryption`]: this node's policy;
//!   [`socket`] and [`negotiation`]: connections with and without TLS.
//! - [`stream`]: the outgoing replication stream, which outlives links; [`stream_receiver`]: the
//!   receiving side; [`rate_limiter`]: the rate limit for catching up.
//! - [`outbox`]: the send queue; [`inbox`]: the node's callbacks for incoming traffic.
//! - [`reader`] and [`writer`]: the two halves of a connection.
//! - [`link_slot`]: the slot for one peer's link; [`address_book`]: its addresses; [`link`]: all
//!   links together.
//! - [`gossip_link`]: a second, smaller connection in each direction, for heartbeats only.

pub mod address_book;
pub mod counters;
pub mod encryption;
pub mod format;
pub mod frame;
mod gossip_delta;
mod gossip_link;
pub mod handshake;
mod handshake_error;
pub mod hello;
pub mod identity;
pub mod inbox;
pub mod keyring;
pub mod link;
mod link_slot;
mod local_identity;
pub mod message;
mod negotiation;
pub mod options;
pub mod outbox;
mod packet;
pub mod protection;
pub mod queue_depth;
pub mod rate_limiter;
pub mod reader;
mod send_window;
pub mod socket;
pub mod state;
pub mod stream;
pub mod stream_receiver;
pub mod writer;
