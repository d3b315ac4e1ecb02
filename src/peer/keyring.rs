//! The secrets that this node proves to its peers and accepts from them.
//!
//! A configured secret is used as it is. Where there is none, a key derived from the clients'
//! password takes its place, so that the peer port gives away nothing that the client port guards.
//!
//! Passwords are set, changed and removed one node at a time, and earlier releases prove no
//! password at all. So when this node's password changes, each member may go on using the key that
//! the pair used before, until it has proved the new one. From then on the old key is refused for
//! that member, also after a restart. A new data directory has no previous keys.
//!
//! ```text
//!                        password changes             member proves the new key
//!   accepts { own }  ───────────────────────►  { own, previous }  ───────────────►  { own }
//! ```

use std::sync::Arc;
use std::{fmt, io};

use tokio::sync::watch;

use kvorum_base::id::NodeId;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::{error, info, warn};
use kvorum_storage::node_state::NodeState;
use kvorum_storage::node_state::peer_keys::PeerKeys;

use super::identity::ProofKey;
use super::options::ClusterSecret;

/// The secrets of one node. `Debug` shows none of them.
pub struct Keyring {
    /// The first is the one that this node proves. An empty one stands for the password-derived
    /// keys.
    configured: Vec<ClusterSecret>,
    /// Whether the operator admits peers that know no password, whatever they proved before.
    is_open: bool,
    keys: Mutex<PeerKeys>,
    /// Where the keys are stored.
    node_state: Option<Arc<NodeState>>,
    changed: watch::Sender<()>,
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Keyring(…)")
    }
}

impl Keyring {
    /// A keyring without stored keys. `configured` must not be empty.
    pub fn new(configured: Vec<ClusterSecret>, password: Option<&str>, is_open: bool) -> Keyring {
        let keys = Mutex::new(PeerKeys { own: password_key(password), ..PeerKeys::default() });
        Keyring { configured, is_open, keys, node_state: None, changed: watch::Sender::new(()) }
    }

    /// Continues from the keys in a data directory, and stores changes there. `peers` are the
    /// other members.
    ///
    /// # Errors
    /// The stored keys cannot be read.
    pub fn stored_in(
        mut self,
        node_state: &Arc<NodeState>,
        peers: &[NodeId],
    ) -> io::Result<Keyring> {
        if !self.uses_password() {
            return Ok(self);
        }
        self.node_state = Some(Arc::clone(node_state));
        let stored = node_state.peer_keys()?;
        let mut keys = self.keys.lock();
        if node_state.is_resumed() {
            *keys = rotated(&stored, keys.own.clone(), peers);
        }
        if *keys != stored {
            self.store(&keys);
        }
        warn_of_previous_keys(&keys);
        drop(keys);
        Ok(self)
    }

    /// Follows a change of the password in a running node. `peers` are the other members.
    pub fn set_password(&self, password: Option<&str>, peers: &[NodeId]) {
        let (own, mut keys) = (password_key(password), self.keys.lock());
        if self.uses_password() && own != keys.own {
            *keys = rotated(&keys, own, peers);
            self.store(&keys);
            warn_of_previous_keys(&keys);
            self.changed.send_replace(());
        }
    }

    /// Signals each change of the password: only a new handshake lets a peer prove it.
    pub(super) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// The secrets to try, in order, with `peer`; `None` means any member.
    pub fn to_prove(&self, peer: Option<NodeId>) -> Vec<ClusterSecret> {
        let mut secrets = Vec::new();
        for (only_for, secret) in self.expand(&self.configured[0]) {
            let applies = only_for.is_none() || peer.is_none() || only_for == peer;
            if applies && !secrets.contains(&secret) {
                secrets.push(secret);
            }
        }
        secrets
    }

    /// The secrets that are accepted, each from any node or from one member only.
    pub fn accepted(&self) -> Vec<(Option<NodeId>, ClusterSecret)> {
        self.configured.iter().flat_map(|secret| self.expand(secret)).collect()
    }

    /// Records that `peer` has proved `key` in a handshake.
    pub(super) fn on_proved(&self, peer: NodeId, key: &ProofKey) {
        let mut keys = self.keys.lock();
        if key.0 == ProofKey::from_secret(&keys.own).0 && keys.previous.remove(&peer).is_some() {
            self.store(&keys);
            info!(%peer, "peer proved the current password; its previous key is revoked");
        }
    }

    /// The members that are still accepted without this node's password.
    pub fn peers_on_previous_key(&self) -> Vec<NodeId> {
        self.keys.lock().previous.keys().copied().collect()
    }

    fn uses_password(&self) -> bool {
        self.configured.iter().any(|secret| secret.0.is_empty())
    }

    fn expand(&self, configured: &ClusterSecret) -> Vec<(Option<NodeId>, ClusterSecret)> {
        if !configured.0.is_empty() {
            return vec![(None, configured.clone())];
        }
        let keys = self.keys.lock();
        let mut secrets = vec![(None, ClusterSecret(keys.own.clone()))];
        secrets.extend(
            keys.previous.iter().map(|(peer, key)| (Some(*peer), ClusterSecret(key.clone()))),
        );
        secrets.extend(self.is_open.then(|| (None, ClusterSecret(Vec::new()))));
        secrets
    }

    /// A full disk must not keep a node from its peers, so a failure is only logged.
    fn store(&self, keys: &PeerKeys) {
        if let Some(Err(error)) =
            self.node_state.as_ref().map(|node_state| node_state.store_peer_keys(keys))
        {
            error!(%error, "cannot store peer keys; a restart accepts the old ones again");
        }
    }
}

fn password_key(password: Option<&str>) -> Vec<u8> {
    let derive = |password: &str| {
        blake3::derive_key("kvorum 2026-12 peer secret from the password", password.as_bytes())
    };
    password.map_or_else(Vec::new, |password| derive(password).to_vec())
}

/// The keys once this node's key is `own`: each of `peers` keeps the key that it used before.
fn rotated(before: &PeerKeys, own: Vec<u8>, peers: &[NodeId]) -> PeerKeys {
    let used = |peer: &NodeId| (*peer, before.previous.get(peer).unwrap_or(&before.own).clone());
    let previous = peers.iter().map(used).filter(|(_, key)| *key != own).collect();
    PeerKeys { own, previous }
}

fn warn_of_previous_keys(keys: &PeerKeys) {
    if !keys.previous.is_empty() {
        let peers: Vec<String> = keys.previous.keys().map(ToString::to_string).collect();
        warn!(
            peers = peers.join(","),
            "peers have not proved this node's password yet; until they do, they are accepted \
             with the password they had before, or with none if they had none"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEERS: [NodeId; 2] = [NodeId(2), NodeId(3)];

    fn keyring(secrets: &[&str], password: Option<&str>) -> Keyring {
        let secrets = secrets.iter().map(|secret| ClusterSecret(secret.as_bytes().to_vec()));
        Keyring::new(secrets.collect(), password, false)
    }

    fn accepts(keyring: &Keyring, peer: u16, password: Option<&str>) -> bool {
        keyring.accepted().iter().any(|(only_for, secret)| {
            only_for.is_none_or(|only| only.0 == peer) && secret.0 == password_key(password)
        })
    }

    #[test]
    fn previous_key_is_accepted_only_from_members_that_have_not_proved_the_new_one() {
        let keyring = keyring(&[""], None);
        keyring.set_password(Some("a"), &PEERS);
        assert_eq!([2, 3, 4].map(|peer| accepts(&keyring, peer, None)), [true, true, false]);
        keyring.on_proved(NodeId(2), &ProofKey::from_secret(&password_key(Some("a"))));
        keyring.on_proved(NodeId(3), &ProofKey::from_secret(&password_key(None)));
        assert_eq!([2, 3].map(|peer| accepts(&keyring, peer, None)), [false, true]);

        keyring.set_password(Some("b"), &PEERS);
        assert_eq!([2, 3].map(|peer| accepts(&keyring, peer, Some("a"))), [true, false]);
        let to_prove = [Some("b"), None].map(|password| ClusterSecret(password_key(password)));
        assert_eq!(keyring.to_prove(Some(NodeId(3))), to_prove);
    }

    #[test]
    fn password_is_no_key_where_a_secret_is_configured() {
        let with_secret = keyring(&["s"], Some("a"));
        with_secret.set_password(Some("b"), &PEERS);
        assert_eq!(with_secret.accepted(), [(None, ClusterSecret(b"s".to_vec()))]);
        let changing = keyring(&["s", ""], Some("a"));
        assert!(accepts(&changing, 2, Some("a")) && !accepts(&changing, 2, None));
    }
}
