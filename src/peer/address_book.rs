//! Peer addresses: the configured address of each peer, and alternates to which it may have moved.
//!
//! ```text
//!  configured ──► tried first ──fails──► alternates from hints ──found──► new primary
//! ```
//!
//! The handshake authenticates the peer, so a wrong address only costs an attempt.
//!
//! Invariant: a process that was found at its primary address is not sought elsewhere. Nodes may
//! reach each other through private addresses, and a network partition must not be mistaken for a
//! move.

use std::collections::BTreeMap;

use kvorum_base::id::NodeId;
use kvorum_runtime::lock::Mutex;

/// Maximum alternate addresses per peer.
const ALTERNATES_MAX: usize = 4;

/// An address at which a peer may be reachable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AddressHint {
    /// The peer.
    pub node: NodeId,
    /// The address, `host:port`.
    pub address: String,
    /// The run id of the peer's process, if that process reported the address itself.
    pub run_id: Option<u64>,
}

#[derive(Debug, Default)]
struct PeerAddresses {
    primary: String,
    /// The run id of the process last found at the primary address.
    confirmed_run_id: Option<u64>,
    /// Oldest first.
    alternates: Vec<(String, Option<u64>)>,
}

/// The primary and alternate addresses of all peers.
#[derive(Debug, Default)]
pub struct AddressBook(Mutex<BTreeMap<NodeId, PeerAddresses>>);

impl PeerAddresses {
    fn add_alternate(&mut self, address: String, run_id: Option<u64>) {
        if address == self.primary {
            return;
        }
        let known = self.alternates.iter().position(|(other, _)| *other == address);
        // A third-party hint does not erase what the process reported itself.
        let reported = known.and_then(|nth| self.alternates.remove(nth).1);
        if self.alternates.len() == ALTERNATES_MAX {
            self.alternates.remove(0);
        }
        self.alternates.push((address, run_id.or(reported)));
    }

    fn is_worth_trying(&self, run_id: Option<u64>) -> bool {
        match run_id {
            Some(run_id) => self.confirmed_run_id != Some(run_id),
            None => self.confirmed_run_id.is_none(),
        }
    }
}

impl AddressBook {
    /// Sets the configured addresses of these members.
    pub(crate) fn set_configured(&self, members: &BTreeMap<NodeId, String>) {
        let mut peers = self.0.lock();
        for (&node, address) in members {
            let peer = peers.entry(node).or_default();
            if peer.primary != *address {
                let before = std::mem::replace(&mut peer.primary, address.clone());
                peer.alternates.retain(|(other, _)| other != address);
                peer.confirmed_run_id = None;
                if !before.is_empty() {
                    peer.add_alternate(before, None);
                }
            }
        }
    }

    /// Adds an alternate address for a peer. Hints about non-members are ignored.
    pub(crate) fn add_hint(&self, hint: AddressHint) {
        if let Some(peer) = self.0.lock().get_mut(&hint.node) {
            peer.add_alternate(hint.address, hint.run_id);
        }
    }

    /// Removes a node that is no longer a member.
    pub fn remove(&self, node: NodeId) {
        self.0.lock().remove(&node);
    }

    /// The address at which `node` is tried first; empty for non-members.
    pub fn primary(&self, node: NodeId) -> String {
        self.0.lock().get(&node).map_or(String::new(), |peer| peer.primary.clone())
    }

    /// The addresses to try for `node`, in order. Hints that arrive during an attempt are for the
    /// next one: the peer may have started listening only after this attempt failed.
    pub fn candidates(&self, node: NodeId) -> Vec<String> {
        let peers = self.0.lock();
        let Some(peer) = peers.get(&node) else { return Vec::new() };
        let others =
            peer.alternates.iter().rev().filter(|(_, run_id)| peer.is_worth_trying(*run_id));
        std::iter::once(&peer.primary).chain(others.map(|(address, _)| address)).cloned().collect()
    }

    /// Whether an address is still worth trying, after the earlier ones failed.
    pub fn is_candidate(&self, node: NodeId, address: &str) -> bool {
        self.candidates(node).iter().any(|candidate| candidate == address)
    }

    /// Records that process `run_id` of `node` responded at this address. Returns whether the
    /// primary address changed.
    pub(crate) fn record_found(&self, node: NodeId, address: &str, run_id: u64) -> bool {
        let mut peers = self.0.lock();
        let Some(peer) = peers.get_mut(&node) else { return false };
        peer.confirmed_run_id = Some(run_id);
        if peer.primary == address {
            return false;
        }
        peer.alternates.retain(|(other, _)| other != address);
        let before = std::mem::replace(&mut peer.primary, address.to_owned());
        peer.add_alternate(before, None);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(3);

    fn book() -> AddressBook {
        let book = AddressBook::default();
        book.set_configured(&BTreeMap::from([(PEER, "old:1".to_owned())]));
        book
    }

    fn hint(book: &AddressBook, address: &str, run_id: Option<u64>) {
        book.add_hint(AddressHint { node: PEER, address: address.to_owned(), run_id });
    }

    fn tried(book: &AddressBook) -> Vec<String> {
        book.candidates(PEER)
    }

    #[test]
    fn moved_peer_is_contacted_at_new_address() {
        let book = book();
        hint(&book, "new:1", Some(7));
        assert_eq!(tried(&book), ["old:1", "new:1"]);
        assert!(book.record_found(PEER, "new:1", 7));
        assert_eq!(
            (tried(&book), book.primary(PEER)),
            (vec!["new:1".to_owned()], "new:1".to_owned())
        );
        assert!(!book.record_found(PEER, "new:1", 8));
        // A later process of the peer may be anywhere, including its original address.
        hint(&book, "old:1", Some(9));
        assert_eq!(tried(&book), ["new:1", "old:1"]);
    }

    #[test]
    fn peer_found_at_primary_is_not_sought_elsewhere() {
        let book = book();
        hint(&book, "inside:1", Some(7));
        hint(&book, "elsewhere:1", None);
        assert!(!book.record_found(PEER, "old:1", 7));
        assert_eq!(tried(&book), ["old:1"], "this may be a network partition");
        assert!(book.is_candidate(PEER, "old:1") && !book.is_candidate(PEER, "inside:1"));
        hint(&book, "inside:1", Some(8));
        assert_eq!(tried(&book), ["old:1", "inside:1"], "the peer restarted");
    }

    #[test]
    fn self_reported_address_survives_third_party_hint() {
        for runs in [[Some(8), None], [None, Some(8)]] {
            let book = book();
            assert!(!book.record_found(PEER, "old:1", 7));
            runs.into_iter().for_each(|run_id| hint(&book, "new:1", run_id));
            assert_eq!(tried(&book), ["old:1", "new:1"], "{runs:?}");
        }
    }

    #[test]
    fn newly_configured_address_is_tried_first() {
        let book = book();
        assert!(!book.record_found(PEER, "old:1", 7));
        book.set_configured(&BTreeMap::from([(PEER, "told:1".to_owned())]));
        assert_eq!(tried(&book), ["told:1", "old:1"]);
        book.remove(PEER);
        hint(&book, "new:1", None);
        assert!(tried(&book).is_empty());
    }

    #[test]
    fn alternate_addresses_are_bounded() {
        let book = book();
        (0..9).for_each(|port| hint(&book, &format!("h:{port}"), None));
        assert_eq!(tried(&book), ["old:1", "h:8", "h:7", "h:6", "h:5"]);
    }
}
