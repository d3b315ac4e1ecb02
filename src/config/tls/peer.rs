//! The rustls configurations of the links between nodes: TLS 1.3, either with a temporary raw
//! public key (RFC 7250) or with the operator's certificates at both ends.
//!
//! Neither tells which node is at the other end. The peer handshake does, by a proof of the
//! cluster's secret that covers the TLS session. So any raw key is accepted, and as on Redis's
//! cluster bus, the names in a certificate are not checked.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WantsClientCert, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::{
    AlwaysResolvesServerRawPublicKeys, ParsedCertificate, WantsServerCert, WebPkiClientVerifier,
};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    CipherSuite, ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, PeerIncompatible,
    RootCertStore, ServerConfig, SignatureScheme,
};

use kvorum_base::shared_sort::SharedSort;

use super::files::provider;

/// The ALPN name by which an initiator asks for a temporary key.
pub const TEMPORARY_KEY_PROTOCOL: &[u8] = b"kvorum-peer-key";

/// The ALPN name by which an initiator asks for certificates.
pub const CERTIFICATE_PROTOCOL: &[u8] = b"kvorum-peer-x509";

/// What precedes the 32 random bytes of an Ed25519 key in PKCS #8 (RFC 8410, section 7).
const ED25519_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// The configurations for both ends of one kind of link.
#[derive(Clone, Debug)]
pub struct PeerTlsConfig {
    /// For links that peers open.
    pub acceptor: Arc<ServerConfig>,
    /// For links that this node opens.
    pub initiator: Arc<ClientConfig>,
}

impl PeerTlsConfig {
    /// With a new key, which is never stored.
    pub fn with_temporary_key() -> Result<PeerTlsConfig, Error> {
        let (provider, mut seed) = (provider(), [0; 32]);
        provider.secure_random.fill(&mut seed)?;
        let key = PrivatePkcs8KeyDer::from([ED25519_PREFIX, &seed].concat());
        let key = provider.key_provider.load_private_key(key.into())?;
        let public = key.public_key().expect("ring derives it").to_vec();
        let key = Arc::new(CertifiedKey::new(vec![public.into()], key));
        let (acceptor, initiator) = builders(None)?;
        Ok(PeerTlsConfig::new(
            acceptor.with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(key))),
            initiator.with_no_client_auth(),
            TEMPORARY_KEY_PROTOCOL,
        ))
    }

    pub(super) fn new(
        mut acceptor: ServerConfig,
        mut initiator: ClientConfig,
        protocol: &[u8],
    ) -> PeerTlsConfig {
        acceptor.alpn_protocols = vec![protocol.to_vec()];
        initiator.alpn_protocols = vec![protocol.to_vec()];
        // Links last long, so resumption would gain nothing.
        acceptor.send_tls13_tickets = 0;
        initiator.resumption = Resumption::disabled();
        PeerTlsConfig { acceptor: Arc::new(acceptor), initiator: Arc::new(initiator) }
    }
}

type AcceptorBuilder = ConfigBuilder<ServerConfig, WantsServerCert>;
type InitiatorBuilder = ConfigBuilder<ClientConfig, WantsClientCert>;

/// Both ends, still without their keys. With `authorities`, each demands a certificate.
pub(super) fn builders(
    authorities: Option<Arc<RootCertStore>>,
) -> Result<(AcceptorBuilder, InitiatorBuilder), Error> {
    let mut provider = CryptoProvider::clone(&provider());
    // The cheapest cipher where the processor has AES instructions.
    let fastest = CipherSuite::TLS13_AES_128_GCM_SHA256;
    provider.cipher_suites.shared_sort_by_key(|suite| suite.suite() != fastest);
    let (algorithms, provider) = (provider.signature_verification_algorithms, Arc::new(provider));
    let initiator_verifier = match &authorities {
        None => WebPkiClientVerifier::no_client_auth(),
        Some(roots) => WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
            .build()
            .map_err(|why| Error::General(why.to_string()))?,
    };
    let acceptor = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(initiator_verifier);
    let initiator = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptorVerifier { authorities, algorithms }));
    Ok((acceptor, initiator))
}

/// Checks that the acceptor holds the key that it presents, and that one of the authorities, if
/// there are any, has signed it.
#[derive(Debug)]
struct AcceptorVerifier {
    authorities: Option<Arc<RootCertStore>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for AcceptorVerifier {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(roots) = &self.authorities {
            let (parsed, algorithms) = (ParsedCertificate::try_from(presented)?, self.algorithms);
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                roots,
                issuers,
                now,
                algorithms.all,
            )?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _presented: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.requires_raw_public_keys() {
            let key = presented.as_ref().into();
            crypto::verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms)
        } else {
            crypto::verify_tls13_signature(message, presented, signature, &self.algorithms)
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }

    fn requires_raw_public_keys(&self) -> bool {
        self.authorities.is_none()
    }
}
