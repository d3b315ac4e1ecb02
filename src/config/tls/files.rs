//! Reads certificates and keys, and builds rustls configurations from them.
//!
//! Every error names the file and what to do, and never quotes its content.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{env, fs};

use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, Error, RootCertStore, ServerConfig};

use kvorum_base::shared_sort::SharedSort;

use crate::encoding::read_without_marks;

use super::certificate::CertificateInfo;
use super::peer::{self, CERTIFICATE_PROTOCOL, PeerTlsConfig};
use super::unsupported::UnsupportedCertificate;
use super::{ClientAuth, TlsSettings};

/// Maximum size of a file, in bytes; many times that of all public authorities.
const FILE_SIZE_MAX: u64 = 16 << 20;

/// Where Debian and Red Hat keep the public authorities.
const SYSTEM_CA_FILES: [&str; 2] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"];

/// A file's content at one time.
#[derive(PartialEq, Eq)]
struct PemFile {
    path: PathBuf,
    bytes: Vec<u8>,
}

impl PemFile {
    fn read(path: &Path) -> Result<PemFile, String> {
        let unreadable = |why: String| format!("cannot read {}: {why}", path.display());
        let file = fs::metadata(path).map_err(|why| unreadable(why.to_string()))?;
        if !file.is_file() || file.len() > FILE_SIZE_MAX {
            return Err(format!("{} must be a regular file of at most 16 MiB", path.display()));
        }
        Ok(PemFile { path: path.to_owned(), bytes: read_without_marks(path).map_err(unreadable)? })
    }

    /// At least one certificate.
    fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, String> {
        let all: Option<Vec<_>> =
            CertificateDer::pem_slice_iter(&self.bytes).map(Result::ok).collect();
        all.filter(|all| !all.is_empty()).ok_or_else(|| {
            format!(
                "{} holds no valid certificate in PEM form (BEGIN CERTIFICATE)",
                self.path.display()
            )
        })
    }

    fn key(&self) -> Result<PrivateKeyDer<'static>, String> {
        let path = self.path.display();
        let has = |text: &str| memchr::memmem::find(&self.bytes, text.as_bytes()).is_some();
        if has("BEGIN ENCRYPTED") || has("4,ENCRYPTED") {
            return Err(format!(
                "{path} is encrypted; decrypt it with openssl pkey, and restrict who may read it"
            ));
        }
        PrivateKeyDer::from_pem_slice(&self.bytes)
            .map_err(|_| format!("{path} holds no private key in PEM form (BEGIN PRIVATE KEY)"))
    }
}

/// A certificate chain and its key.
#[derive(PartialEq, Eq)]
struct IdentityFiles {
    chain: PemFile,
    key: PemFile,
}

impl IdentityFiles {
    fn read(chain: &Path, key: &Path) -> Result<IdentityFiles, String> {
        Ok(IdentityFiles { chain: PemFile::read(chain)?, key: PemFile::read(key)? })
    }

    /// What to present as a client: the client certificate, or else the node's, if any.
    fn read_for_client(settings: &TlsSettings) -> Result<Option<IdentityFiles>, String> {
        let pair = match (&settings.client_cert_file, &settings.client_key_file) {
            (None, None) => (&settings.cert_file, &settings.key_file),
            pair => pair,
        };
        match pair {
            (None, None) => Ok(None),
            (Some(chain), Some(key)) => IdentityFiles::read(chain, key).map(Some),
            _ => Err("a client certificate and its key must be given together".to_owned()),
        }
    }

    fn info(&self) -> Result<CertificateInfo, String> {
        let path = self.chain.path.display();
        match CertificateInfo::parse(&self.chain.certificates()?[0]) {
            None => Err(format!("the first certificate in {path} is damaged")),
            Some(info) if info.is_version_1 => {
                Err(format!("{path} {}", UnsupportedCertificate::Version1))
            }
            Some(info) => Ok(info),
        }
    }

    /// Fails if a node that trusts `roots` would reject the certificate as unsupported. Other
    /// reasons are left to the handshake: they depend on the time and on the other end's files.
    fn check_supported(&self, roots: Arc<RootCertStore>) -> Result<(), String> {
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider()).build();
        let verifier = verifier.map_err(|why| why.to_string())?;
        let chain = self.chain.certificates()?;
        if let Err(Error::InvalidCertificate(why)) =
            verifier.verify_client_cert(&chain[0], &chain[1..], UnixTime::now())
            && let Some(why) = UnsupportedCertificate::from_error(&why)
        {
            return Err(format!("{} {why}", self.chain.path.display()));
        }
        Ok(())
    }

    /// Passes the chain and the key to `build`, which checks that they match.
    fn install<T>(
        &self,
        build: impl FnOnce(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) -> Result<T, Error>,
    ) -> Result<T, String> {
        self.info()?;
        let (chain, key) = (self.chain.path.display(), self.key.path.display());
        build(self.chain.certificates()?, self.key.key()?).map_err(|why| match why {
            Error::InconsistentKeys(_) => format!(
                "{key} is not the key of the first certificate in {chain}; give a matching \
                 pair, with the node's own certificate before its issuers'"
            ),
            why => format!(
                "cannot use {chain} with {key} ({why}); the key must be RSA of 2048 to 4096 bits, \
                 ECDSA P-256 or P-384, or Ed25519"
            ),
        })
    }
}

/// The files of `tls-ca-cert-file` and `tls-ca-cert-dir`.
fn read_authorities(settings: &TlsSettings) -> Result<Vec<PemFile>, String> {
    let mut files =
        Vec::from_iter(settings.ca_cert_file.as_deref().map(PemFile::read).transpose()?);
    if let Some(dir) = &settings.ca_cert_dir {
        files.extend(certificate_files(list_dir(dir)?));
    }
    Ok(files)
}

/// The system's authorities, and those that OpenSSL's environment variables name.
fn read_system_authorities() -> Vec<PemFile> {
    let bundle = certificate_files(SYSTEM_CA_FILES.map(PathBuf::from)).take(1);
    let file = env::var_os("SSL_CERT_FILE").map(PathBuf::from);
    let dirs = env::var_os("SSL_CERT_DIR").unwrap_or_default();
    let in_dirs = env::split_paths(&dirs).flat_map(|dir| list_dir(&dir).unwrap_or_default());
    bundle.chain(certificate_files(in_dirs.chain(file))).collect()
}

fn list_dir(dir: &Path) -> Result<Vec<PathBuf>, String> {
    let entries =
        fs::read_dir(dir).map_err(|why| format!("cannot read {}: {why}", dir.display()))?;
    let mut paths: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    paths.shared_sort();
    Ok(paths)
}

/// Skips the files that cannot be read or hold no certificate.
fn certificate_files(paths: impl IntoIterator<Item = PathBuf>) -> impl Iterator<Item = PemFile> {
    let readable = paths.into_iter().filter_map(|path| PemFile::read(&path).ok());
    readable.filter(|file| file.certificates().is_ok())
}

fn root_store(files: &[PemFile]) -> Result<Arc<RootCertStore>, String> {
    let mut roots = RootCertStore::empty();
    for file in files {
        roots.add_parsable_certificates(file.certificates()?);
    }
    match roots.is_empty() {
        true => {
            Err("no usable certificate authority is given; set tls-ca-cert-file (--cacert for \
            the tools). A node that needs no client certificates can set tls-auth-clients to no"
                .to_owned())
        }
        false => Ok(Arc::new(roots)),
    }
}

#[allow(deprecated, reason = "ring lacks post-quantum key exchange, but builds without cmake")]
pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// The content of all files that a TLS listener needs. Equal content gives an equal configuration.
#[derive(PartialEq, Eq)]
pub struct ServerFiles {
    identity: IdentityFiles,
    /// What the node presents when it connects to a peer; `None` without `tls-cluster`.
    peer_identity: Option<IdentityFiles>,
    authorities: Vec<PemFile>,
}

impl ServerFiles {
    /// Reads the files that `settings` name.
    pub fn read(settings: &TlsSettings) -> Result<ServerFiles, String> {
        let (Some(chain), Some(key)) = (&settings.cert_file, &settings.key_file) else {
            return Err("TLS needs tls-cert-file and tls-key-file".to_owned());
        };
        let identity = IdentityFiles::read(chain, key)?;
        let is_needed = settings.auth_clients != ClientAuth::Off || settings.is_for_peers;
        let authorities = if is_needed { read_authorities(settings)? } else { Vec::new() };
        let peer_identity =
            if settings.is_for_peers { IdentityFiles::read_for_client(settings)? } else { None };
        Ok(ServerFiles { identity, peer_identity, authorities })
    }

    /// Fails if peers or clients must present certificates that rustls cannot accept. Returns a
    /// warning if that may hold for some of them.
    pub fn check_supported(&self, settings: &TlsSettings) -> Result<Option<String>, String> {
        let own = self.identity.chain.certificates()?.swap_remove(0);
        let (mut warning, mut has_usable_key, mut trusts_only_itself) = (None, false, true);
        for file in &self.authorities {
            for authority in file.certificates()? {
                let Some(info) = CertificateInfo::parse(&authority) else { continue };
                let why = UnsupportedCertificate::issued_by(&info, &provider());
                has_usable_key |= !matches!(why, Some(UnsupportedCertificate::IssuerKey(_)));
                trusts_only_itself &= authority == own;
                let path = file.path.display();
                warning = warning.or(why.map(|why| {
                    format!("a certificate from an authority in {path} is rejected if it {why}")
                }));
            }
        }
        if settings.auth_clients != ClientAuth::Required && !settings.is_for_peers {
            return Ok(warning);
        }
        if let Some(why) = warning.take_if(|_| !has_usable_key) {
            return Err(why);
        }
        // A node that trusts only its own certificate shares it with its clients, unless it has
        // another for that role.
        if settings.is_for_peers || trusts_only_itself && settings.client_cert_file.is_none() {
            for identity in [&self.identity].into_iter().chain(&self.peer_identity) {
                identity.check_supported(root_store(&self.authorities)?)?;
            }
        }
        Ok(warning)
    }

    /// The configuration of the links between nodes; `None` without `tls-cluster`.
    pub fn build_for_peers(&self) -> Result<Option<PeerTlsConfig>, String> {
        let Some(as_initiator) = &self.peer_identity else { return Ok(None) };
        let roots = root_store(&self.authorities)
            .map_err(|_| "tls-cluster needs a certificate authority; set tls-ca-cert-file")?;
        let (acceptor, initiator) = peer::builders(Some(roots)).map_err(|why| why.to_string())?;
        Ok(Some(PeerTlsConfig::new(
            self.identity.install(|chain, key| acceptor.with_single_cert(chain, key))?,
            as_initiator.install(|chain, key| initiator.with_client_auth_cert(chain, key))?,
            CERTIFICATE_PROTOCOL,
        )))
    }

    /// The listener's configuration, and what its certificate says.
    pub fn build(&self, settings: &TlsSettings) -> Result<(ServerConfig, CertificateInfo), String> {
        let verifier = match settings.auth_clients {
            ClientAuth::Off => WebPkiClientVerifier::no_client_auth(),
            auth => {
                let all = WebPkiClientVerifier::builder_with_provider(
                    root_store(&self.authorities)?,
                    provider(),
                );
                let all =
                    if auth == ClientAuth::Optional { all.allow_unauthenticated() } else { all };
                all.build().map_err(|why| why.to_string())?
            }
        };
        let builder = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&settings.protocols.versions())
            .map_err(|why| why.to_string())?
            .with_client_cert_verifier(verifier);
        let config = self.identity.install(|chain, key| builder.with_single_cert(chain, key))?;
        Ok((config, self.identity.info()?))
    }
}

/// The configuration for connecting to a TLS port. Without authorities of its own it trusts the
/// system's, and without a client certificate it presents the node's, if any.
pub(crate) fn client_config(settings: &TlsSettings) -> Result<ClientConfig, String> {
    let mut authorities = read_authorities(settings)?;
    if settings.ca_cert_file.is_none() && settings.ca_cert_dir.is_none() {
        authorities = read_system_authorities();
    }
    let builder = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&settings.protocols.versions())
        .map_err(|why| why.to_string())?
        .with_root_certificates(root_store(&authorities)?);
    match IdentityFiles::read_for_client(settings)? {
        None => Ok(builder.with_no_client_auth()),
        Some(files) => files.install(|chain, key| builder.with_client_auth_cert(chain, key)),
    }
}
