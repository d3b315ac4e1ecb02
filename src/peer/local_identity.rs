//! The identity that this node presents in every handshake, on any channel.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};

use kvorum_base::id::{Boot, NodeId};
use kvorum_config::tls::peer::PeerTlsConfig;
use kvorum_runtime::host;

use super::encryption::LinkEncryption;
use super::identity::{ClusterNameHash, HandshakeIdentity, ProofKey};
use super::keyring::Keyring;
use super::options::Options;
use super::protection::{ChannelBinding, Protection};

/// Generates unpredictable, non-repeating nonces: a keyed hash of a counter, with a key from the
/// system's random source.
struct NonceGenerator {
    key: [u8; 32],
    count: AtomicU64,
}

impl NonceGenerator {
    fn new() -> io::Result<NonceGenerator> {
        Ok(NonceGenerator { key: host::random_key()?, count: AtomicU64::new(0) })
    }

    fn next(&self) -> [u8; 32] {
        let count = self.count.fetch_add(1, Ordering::Relaxed);
        *blake3::keyed_hash(&self.key, &count.to_le_bytes()).as_bytes()
    }
}

/// This node's identity, whose incarnation may change, and its nonce generator.
pub struct LocalIdentity {
    cluster: ClusterNameHash,
    node: NodeId,
    run_id: u64,
    keyring: Arc<Keyring>,
    encryption: Arc<LinkEncryption>,
    temporary_key: PeerTlsConfig,
    boot: AtomicU16,
    nonces: NonceGenerator,
}

impl LocalIdentity {
    /// The identity of the node in `options`, with a random run id for this process.
    ///
    /// # Errors
    /// The system's random source is unavailable.
    pub fn new(options: &Options) -> io::Result<LocalIdentity> {
        let nonces = NonceGenerator::new()?;
        let [a, b, c, d, e, f, g, h, ..] = nonces.next();
        Ok(LocalIdentity {
            cluster: ClusterNameHash::from_name(&options.cluster),
            node: options.node,
            boot: AtomicU16::new(options.boot.0),
            run_id: u64::from_le_bytes([a, b, c, d, e, f, g, h]),
            keyring: Arc::clone(&options.keyring),
            encryption: Arc::clone(&options.encryption),
            temporary_key: PeerTlsConfig::with_temporary_key().map_err(io::Error::other)?,
            nonces,
        })
    }

    /// This node.
    pub fn node(&self) -> NodeId {
        self.node
    }

    pub(super) fn encryption(&self) -> &LinkEncryption {
        &self.encryption
    }

    /// What this node presents in a TLS handshake for `protection`, if it has that.
    pub(super) fn tls_config(&self, protection: Protection) -> Option<PeerTlsConfig> {
        match protection {
            Protection::Plain => None,
            Protection::TemporaryKey => Some(self.temporary_key.clone()),
            Protection::Certificate => self.encryption.certificates(),
        }
    }

    /// The identity in the current incarnation, with all accepted keys.
    pub fn identity(&self) -> HandshakeIdentity {
        let accepted = self.keyring.accepted().into_iter();
        let mut keys =
            accepted.map(|(only_for, secret)| (only_for, ProofKey::from_secret(&secret.0)));
        let (_, key) = keys.next().expect("a keyring has a secret, if an empty one");
        self.identity_with(key, keys.collect())
    }

    /// Connects to `peer` with each key that it may accept, until one is not rejected as a wrong
    /// secret.
    pub(super) async fn connect_with_each_key<T, E, F: Future<Output = Result<T, E>>>(
        &self,
        peer: NodeId,
        wrong_secret: E,
        mut connect: impl FnMut(HandshakeIdentity) -> F,
    ) -> Result<T, E>
    where
        E: PartialEq,
    {
        for secret in self.keyring.to_prove(Some(peer)) {
            let key = ProofKey::from_secret(&secret.0);
            match connect(self.identity_with(key.clone(), Vec::new())).await {
                Err(error) if error == wrong_secret => {}
                result => return result.inspect(|_| self.keyring.on_proved(peer, &key)),
            }
        }
        Err(wrong_secret)
    }

    fn identity_with(
        &self,
        key: ProofKey,
        alternate_keys: Vec<(Option<NodeId>, ProofKey)>,
    ) -> HandshakeIdentity {
        let boot = Boot(self.boot.load(Ordering::Acquire));
        HandshakeIdentity {
            cluster: self.cluster,
            node: self.node,
            boot,
            run_id: self.run_id,
            key,
            alternate_keys,
            binding: ChannelBinding::default(),
        }
    }

    /// Sets a new incarnation.
    pub fn set_boot(&self, boot: Boot) {
        self.boot.store(boot.0, Ordering::Release);
    }

    /// A fresh nonce for one handshake.
    pub fn nonce(&self) -> [u8; 32] {
        self.nonces.next()
    }
}
