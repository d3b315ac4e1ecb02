//! How well a link is protected, and which protection two nodes agree on. Sans-I/O.
//!
//! An initiator tries the best protection that it offers, and a lesser one if the acceptor closes
//! the connection. An attacker can close connections too. So each hello states its sender's best
//! offer, the proofs cover the hellos, and a link with less than both ends offer is rejected.

use kvorum_config::tls::PeerEncryption;

use super::handshake_error::HandshakeError;

/// What protects a link, weakest first. The value is its code in a hello.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Protection {
    /// Only the handshake is authenticated.
    #[default]
    Plain = 0,
    /// TLS with a temporary key.
    TemporaryKey = 1,
    /// TLS with the operator's certificates at both ends.
    Certificate = 2,
}

impl Protection {
    /// Its name in INFO and in the log.
    pub const fn name(self) -> &'static str {
        match self {
            Protection::Plain => "none",
            Protection::TemporaryKey => "temporary-key",
            Protection::Certificate => "certificate",
        }
    }

    /// A later release that offers more also offers the best that this one knows.
    pub(super) const fn from_code(code: u8) -> Protection {
        match code {
            0 => Protection::Plain,
            1 => Protection::TemporaryKey,
            _ => Protection::Certificate,
        }
    }
}

/// The protections that a node allows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ProtectionPolicy {
    /// The least that it accepts.
    pub required: Protection,
    /// The best that it offers.
    pub offered: Protection,
}

impl ProtectionPolicy {
    /// The policy that the settings describe.
    pub fn new(mode: PeerEncryption, has_certificates: bool) -> ProtectionPolicy {
        let offered = match mode {
            PeerEncryption::Off => Protection::Plain,
            _ if has_certificates => Protection::Certificate,
            _ => Protection::TemporaryKey,
        };
        let required = if mode == PeerEncryption::Require { offered } else { Protection::Plain };
        ProtectionPolicy { required, offered }
    }

    /// What an initiator tries after the acceptor has declined `declined`.
    pub(super) fn fallback_from(self, declined: Protection) -> Option<Protection> {
        (declined > self.required).then(|| Protection::from_code(declined as u8 - 1))
    }
}

/// The protection of one connection, as one end sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ChannelBinding {
    /// This end's policy when the connection was made.
    pub policy: ProtectionPolicy,
    /// What the connection has.
    pub protection: Protection,
    /// Keying material that only the two ends of its TLS session know; zeros without TLS.
    pub exporter: [u8; 32],
}

impl ChannelBinding {
    /// Checks the connection against this end's policy and the other end's offer.
    pub(super) fn check(&self, remote_offer: Protection) -> Result<(), HandshakeError> {
        if self.protection < self.policy.offered.min(remote_offer) {
            Err(HandshakeError::Downgraded)
        } else if self.protection < self.policy.required {
            Err(HandshakeError::Unprotected(self.policy.required))
        } else {
            Ok(())
        }
    }

    /// Whether the connection must be made again, now that this end's policy is `current`.
    pub(super) fn is_outdated(&self, current: ProtectionPolicy) -> bool {
        self.protection < current.required
            || current.offered != self.policy.offered && current.offered != self.protection
    }
}
