//! A new certificate authority, and the certificates of the nodes. Keys are ECDSA P-256.

use std::io;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose, date_time_ymd,
};

const DAY: Duration = Duration::from_secs(86_400);
const AUTHORITY_DAYS: u32 = 3_650;

/// Apple's systems accept no certificate of a server that is valid for longer.
const NODE_DAYS: u32 = 825;

/// An authority with its private key.
pub(super) struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    pub(super) fn new() -> io::Result<Authority> {
        let mut params = params("kvorum-ca", Vec::new(), AUTHORITY_DAYS)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let issuer = KeyPair::generate().and_then(|key| CertifiedIssuer::self_signed(params, key));
        issuer.map(Authority).map_err(failure)
    }

    /// Its certificate, in PEM form.
    pub(super) fn certificate(&self) -> String {
        self.0.pem()
    }

    /// Its private key, in PEM form.
    pub(super) fn key(&self) -> String {
        self.0.key().serialize_pem()
    }

    /// The certificate and the key of a node. They also serve its console behind an SSH tunnel.
    pub(super) fn issue(&self, host: &str) -> io::Result<(String, String)> {
        let names = [host, "localhost", "127.0.0.1"].map(str::to_owned);
        let mut params = params(host, names.into(), NODE_DAYS)?;
        // Python's clients reject a certificate without this.
        params.use_authority_key_identifier_extension = true;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let key = KeyPair::generate().map_err(failure)?;
        let certificate = params.signed_by(&key, &self.0).map_err(failure)?;
        Ok((certificate.pem(), key.serialize_pem()))
    }
}

/// The validity begins a day ago, since other machines' clocks may be behind.
fn params(common_name: &str, hosts: Vec<String>, days: u32) -> io::Result<CertificateParams> {
    let mut params = CertificateParams::new(hosts).map_err(failure)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    let now = SystemTime::UNIX_EPOCH.elapsed().map_err(io::Error::other)?;
    params.not_before = date_time_ymd(1970, 1, 1) + now - DAY;
    params.not_after = params.not_before + DAY * days;
    Ok(params)
}

fn failure(why: rcgen::Error) -> io::Error {
    io::Error::other(format!("cannot make a certificate: {why}"))
}
