//! What this node says of itself in every handshake, whichever channel it is for.

use std::fs::File;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};

use crate::base::id::{Boot, NodeId};

use super::identity::{ClusterId, Identity, ProofKey};
use super::keyring::Keyring;
use super::options::Options;

/// Numbers that nobody can foresee and that never come twice: a keyed hash of a count, under a
/// key from the system's chance.
struct Nonces {
    key: [u8; 32],
    count: AtomicU64,
}

impl Nonces {
    fn new() -> io::Result<Nonces> {
        let mut key = [0; 32];
        File::open("/dev/urandom")?.read_exact(&mut key)?;
        Ok(Nonces { key, count: AtomicU64::new(0) })
    }

    fn next(&self) -> [u8; 32] {
        let count = self.count.fetch_add(1, Ordering::Relaxed);
        *blake3::keyed_hash(&self.key, &count.to_le_bytes()).as_bytes()
    }
}

/// This node's identity, which may begin a new life, and its nonces.
pub struct Own {
    cluster: ClusterId,
    node: NodeId,
    run: u64,
    keyring: Arc<Keyring>,
    boot: AtomicU16,
    nonces: Nonces,
}

impl Own {
    /// Who the node of `options` is, in a run of its process that gets a random number.
    ///
    /// # Errors
    /// The system gives no randomness.
    pub fn new(options: &Options) -> io::Result<Own> {
        let nonces = Nonces::new()?;
        let [a, b, c, d, e, f, g, h, ..] = nonces.next();
        Ok(Own {
            cluster: ClusterId::of(&options.cluster),
            node: options.node,
            boot: AtomicU16::new(options.boot.0),
            run: u64::from_le_bytes([a, b, c, d, e, f, g, h]),
            keyring: Arc::clone(&options.keyring),
            nonces,
        })
    }

    /// This node.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Its identity in the life it lives now, with all keys that it accepts.
    pub fn identity(&self) -> Identity {
        let accepted = self.keyring.accepted().into_iter();
        let mut keys = accepted.map(|(only_for, secret)| (only_for, ProofKey::of(&secret.0)));
        let (_, key) = keys.next().expect("a keyring has a secret, if an empty one");
        self.identity_by(key, keys.collect())
    }

    /// Dials `peer` with each key that it may accept, until one is not refused as a wrong secret.
    pub(super) async fn dial_with_each_key<T, E, F: Future<Output = Result<T, E>>>(
        &self,
        peer: NodeId,
        wrong_secret: E,
        mut dial: impl FnMut(Identity) -> F,
    ) -> Result<T, E>
    where
        E: PartialEq,
    {
        for secret in self.keyring.to_prove(Some(peer)) {
            let key = ProofKey::of(&secret.0);
            match dial(self.identity_by(key.clone(), Vec::new())).await {
                Err(error) if error == wrong_secret => {}
                dialed => return dialed.inspect(|_| self.keyring.on_proved(peer, &key)),
            }
        }
        Err(wrong_secret)
    }

    fn identity_by(&self, key: ProofKey, keys_also: Vec<(Option<NodeId>, ProofKey)>) -> Identity {
        let boot = Boot(self.boot.load(Ordering::Acquire));
        Identity { cluster: self.cluster, node: self.node, boot, run: self.run, key, keys_also }
    }

    /// It begins a new life.
    pub fn set_boot(&self, boot: Boot) {
        self.boot.store(boot.0, Ordering::Release);
    }

    /// Chance for one handshake.
    pub fn nonce(&self) -> [u8; 32] {
        self.nonces.next()
    }
}
