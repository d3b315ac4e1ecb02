//! The versions of the peer protocol.

/// The peer protocol format of this version.
///
/// - 2: hellos name a channel, and streams outlive links.
/// - 3: handshake payloads identify incarnations by their marks.
/// - 4: digest checks of large entries are answered with a summary.
/// - 5: heartbeats may report the sender's resource usage.
pub const FORMAT: u16 = 5;

/// The first format in which heartbeats may report the sender's resource usage.
pub const FORMAT_WITH_USAGE: u16 = 5;

/// The oldest format that this version supports.
pub(crate) const FORMAT_MIN: u16 = 4;
