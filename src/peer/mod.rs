//! The node-to-node transport: frames and links.
//!
//! From the bottom up:
//!
//! - [`message`]: the peer protocol's messages; [`frame`]: their framing on the wire.
//! - [`hello`]: mutual authentication, with [`identity`], [`keyring`], [`packet`] and [`refusal`].
//! - [`stream`]: the outgoing replication stream, which outlives links; [`incoming`]: the receiving
//!   side; [`paced`]: the rate limit for catching up.
//! - [`outbox`]: the send queue; [`inbox`]: the node's callbacks for incoming traffic.
//! - [`reader`] and [`writer`]: the two halves of a connection.
//! - [`seat`]: the slot for one peer's link; [`address_book`]: its addresses; [`link`]: all links
//!   together.
//! - [`gossip_link`]: a second, smaller connection in each direction, for heartbeats only.

pub mod address_book;
pub mod burden;
pub mod counters;
pub mod frame;
pub mod gossip_link;
pub mod handshake;
pub mod hello;
pub mod identity;
pub mod inbox;
pub mod incoming;
pub mod keyring;
pub mod link;
pub mod message;
pub mod options;
pub mod outbox;
pub mod own;
pub mod paced;
pub mod packet;
pub mod reader;
pub mod refusal;
pub mod seat;
pub mod state;
pub mod stream;
pub mod writer;
