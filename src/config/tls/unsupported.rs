//! Certificates that OpenSSL accepts and rustls does not: the reason, and the command that makes a
//! good one. Nothing here verifies a certificate.

use std::fmt;

use rustls::CertificateError;
use rustls::crypto::CryptoProvider;

use super::certificate::CertificateInfo;

const ISSUE_COMMAND: &str = "openssl req -x509 -new -key NAME.key -subj /CN=NAME -days 365 -sha256 \
    -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:HOST -CA ca.crt -CAkey ca.key \
    -out NAME.crt";

const AUTHORITY_COMMAND: &str = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-384 \
    -nodes -subj /CN=authority -days 3650 -keyout ca.key -out ca.crt";

const ECDSA_SHA512: &[u8] = b"\x06\x08\x2a\x86\x48\xce\x3d\x04\x03\x04";

/// The object ids, in DER, of unsupported algorithms that are in use.
const ALGORITHM_NAMES: [(&[u8], &str); 6] = [
    (ECDSA_SHA512, "ECDSA with SHA-512"),
    (b"\x06\x07\x2a\x86\x48\xce\x3d\x04\x01", "ECDSA with SHA-1"),
    (b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x05", "RSA with SHA-1"),
    (b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0a", "a variant of RSA-PSS"),
    (b"\x06\x05\x2b\x81\x04\x00\x23", "P-521"),
    (b"\x06\x03\x2b\x65\x71", "Ed448"),
];

fn algorithm_name(identifier: &[u8]) -> &'static str {
    let mut known = ALGORITHM_NAMES.into_iter();
    let found = known.find(|(id, _)| memchr::memmem::find(identifier, id).is_some());
    found.map_or("see openssl x509 -text", |(_, name)| name)
}

/// Why rustls cannot accept a certificate. Its text continues a sentence about that certificate.
#[derive(Clone, Copy, Debug)]
pub(super) enum UnsupportedCertificate {
    Version1,
    /// A node or a client presents the certificate of an authority.
    Authority,
    /// The algorithm of its signature.
    Signature(&'static str),
    /// The algorithm of its issuer's key.
    IssuerKey(&'static str),
}

impl UnsupportedCertificate {
    /// `None` if rustls has rejected the certificate for another reason.
    pub(super) fn from_error(why: &CertificateError) -> Option<Self> {
        // webpki's own errors are only available as text.
        let is_webpki = |name: &str| format!("{why:?}").contains(name);
        match why {
            CertificateError::UnsupportedSignatureAlgorithmContext {
                signature_algorithm_id: id,
                ..
            } => Some(Self::Signature(algorithm_name(id))),
            CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext {
                public_key_algorithm_id: id,
                ..
            } => Some(Self::IssuerKey(algorithm_name(id))),
            _ if is_webpki("UnsupportedCertVersion") => Some(Self::Version1),
            _ if is_webpki("CaUsedAsEndEntity") => Some(Self::Authority),
            _ => None,
        }
    }

    /// What to expect of the certificates that `authority` issues. Its key decides for all of
    /// them; its own signature only suggests how it signs others.
    pub(super) fn issued_by(
        authority: &CertificateInfo,
        provider: &CryptoProvider,
    ) -> Option<Self> {
        let mut supported = provider.signature_verification_algorithms.all.iter();
        if !supported.any(|one| *one.public_key_alg_id() == *authority.key_algorithm) {
            return Some(Self::IssuerKey(algorithm_name(&authority.key_algorithm)));
        }
        (authority.signature_algorithm == ECDSA_SHA512)
            .then(|| Self::Signature(algorithm_name(ECDSA_SHA512)))
    }
}

impl fmt::Display for UnsupportedCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Version1 => f.write_str("is of X.509 version 1, which is not supported")?,
            Self::Authority => f.write_str(
                "is that of an authority (CA:TRUE), which no client or peer may present",
            )?,
            Self::Signature(name) => write!(f, "is signed by an unsupported algorithm ({name})")?,
            Self::IssuerKey(name) => write!(
                f,
                "is signed by an unsupported kind of key ({name}); make another authority with \
                 `{AUTHORITY_COMMAND}`"
            )?,
        }
        write!(
            f,
            "; issue a new certificate with `{ISSUE_COMMAND}` (a self-signed one without -CA and \
             -CAkey)"
        )
    }
}
