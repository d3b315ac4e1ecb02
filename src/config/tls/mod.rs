//! The `tls-*` settings, and the rustls configurations that they describe.

pub mod certificate;
pub mod connector;
pub mod explain;
pub mod files;
pub mod peer;
mod unsupported;

use std::path::PathBuf;
use std::time::Duration;

use rustls::SupportedProtocolVersion;
use rustls::version::{TLS12, TLS13};

/// How a node serves TLS clients, and how it or a tool connects to a TLS port.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TlsSettings {
    /// The TLS port; 0 if there is none.
    pub port: u16,
    /// Whether the links between nodes use the certificates too.
    pub is_for_peers: bool,
    /// The node's certificate chain.
    pub cert_file: Option<PathBuf>,
    /// Its private key.
    pub key_file: Option<PathBuf>,
    /// The certificate chain to present as a client.
    pub client_cert_file: Option<PathBuf>,
    /// Its private key.
    pub client_key_file: Option<PathBuf>,
    /// The trusted certificate authorities.
    pub ca_cert_file: Option<PathBuf>,
    /// A directory with more of them.
    pub ca_cert_dir: Option<PathBuf>,
    /// Whether clients must present a certificate.
    pub auth_clients: ClientAuth,
    /// Whether a client certificate's common name is the user to log in.
    pub is_user_from_certificate: bool,
    /// The allowed protocol versions.
    pub protocols: TlsProtocols,
    /// How long a handshake may take.
    pub handshake_timeout: Duration,
    /// Maximum number of unfinished handshakes.
    pub handshakes_max: usize,
}

impl TlsSettings {
    /// Whether the node uses its certificate.
    pub fn is_enabled(&self) -> bool {
        self.port != 0 || self.is_for_peers
    }
}

/// The values of `peer-encryption`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum PeerEncryption {
    /// No link is encrypted.
    Off,
    /// Each link has the best protection that both its ends offer.
    #[default]
    Prefer,
    /// A peer that offers less than this node is rejected.
    Require,
}

impl PeerEncryption {
    /// The keyword in the settings.
    pub fn name(self) -> &'static str {
        match self {
            PeerEncryption::Off => "off",
            PeerEncryption::Prefer => "prefer",
            PeerEncryption::Require => "require",
        }
    }

    pub(super) fn parse(text: &str) -> Result<PeerEncryption, String> {
        let all = [PeerEncryption::Off, PeerEncryption::Prefer, PeerEncryption::Require];
        let found = all.into_iter().find(|mode| text.eq_ignore_ascii_case(mode.name()));
        found.ok_or_else(|| "must be off, prefer or require".to_owned())
    }
}

/// The values of `tls-auth-clients`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ClientAuth {
    /// Every client needs a valid certificate.
    #[default]
    Required,
    /// A client needs none, but one that it presents must be valid.
    Optional,
    /// No certificate is requested.
    Off,
}

impl ClientAuth {
    pub(super) fn name(self) -> &'static str {
        match self {
            ClientAuth::Required => "yes",
            ClientAuth::Optional => "optional",
            ClientAuth::Off => "no",
        }
    }

    pub(super) fn parse(text: &str) -> Result<ClientAuth, String> {
        match super::parse::yes_no(text) {
            Ok(true) => Ok(ClientAuth::Required),
            Ok(false) => Ok(ClientAuth::Off),
            Err(_) if text.eq_ignore_ascii_case("optional") => Ok(ClientAuth::Optional),
            Err(_) => Err("must be yes, no or optional".to_owned()),
        }
    }
}

/// Parses `tls-auth-clients-user`.
pub(super) fn user_field(text: &str) -> Result<bool, String> {
    match &*text.to_ascii_lowercase() {
        "cn" => Ok(true),
        "off" => Ok(false),
        _ => Err("must be CN or off".to_owned()),
    }
}

/// The values of `tls-protocols`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum TlsProtocols {
    /// TLS 1.2 and 1.3.
    #[default]
    Both,
    /// TLS 1.2.
    Only12,
    /// TLS 1.3.
    Only13,
}

impl TlsProtocols {
    pub(super) fn name(self) -> &'static str {
        match self {
            TlsProtocols::Both => "TLSv1.2 TLSv1.3",
            TlsProtocols::Only12 => "TLSv1.2",
            TlsProtocols::Only13 => "TLSv1.3",
        }
    }

    /// Older versions may be listed, as in Redis, but are never offered.
    pub(super) fn parse(text: &str) -> Result<TlsProtocols, String> {
        let text = text.to_ascii_lowercase();
        let words: Vec<&str> = text.split_whitespace().collect();
        let is_known = |word: &&str| ["tlsv1", "tlsv1.1", "tlsv1.2", "tlsv1.3"].contains(word);
        match (words.iter().all(is_known), words.contains(&"tlsv1.2"), words.contains(&"tlsv1.3")) {
            _ if words.is_empty() => Ok(TlsProtocols::Both),
            (true, true, true) => Ok(TlsProtocols::Both),
            (true, true, false) => Ok(TlsProtocols::Only12),
            (true, false, true) => Ok(TlsProtocols::Only13),
            _ => Err("must name TLSv1.2, TLSv1.3 or both".to_owned()),
        }
    }

    fn versions(self) -> Vec<&'static SupportedProtocolVersion> {
        match self {
            TlsProtocols::Both => vec![&TLS13, &TLS12],
            TlsProtocols::Only12 => vec![&TLS12],
            TlsProtocols::Only13 => vec![&TLS13],
        }
    }
}
