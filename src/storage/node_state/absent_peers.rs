//! Peers that the data directory records as absent: two optional lines of the file `life`
//! ([`crate::node_state`]).
//!
//! ```text
//! apart 2 5       unreachable since before the last WAL sync (see anti_entropy/recovery.rs)
//! given-up 3      declared dead by an operator
//! ```
//!
//! Invariant: a peer that has made contact is not listed. It is durably removed before any of its
//! messages is processed, because from then on it may be the only replica with a write that this
//! node loses.

use std::collections::BTreeSet;
use std::io;

use kvorum_base::id::NodeId;

use super::NodeState;

/// The peers that are persistently recorded as unreachable or dead.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AbsentPeers {
    /// Peers that cannot have the only other copy of a write that this node loses in a power cut.
    pub unreachable: BTreeSet<NodeId>,
    /// Peers declared dead: recovery does not wait for them.
    pub declared_dead: BTreeSet<NodeId>,
}

impl AbsentPeers {
    fn contains(&self, node: NodeId) -> bool {
        self.unreachable.contains(&node) || self.declared_dead.contains(&node)
    }

    /// Formats the lines of the state file.
    pub(super) fn lines(&self) -> String {
        let line = |name: &str, nodes: &BTreeSet<NodeId>| {
            let nodes: String = nodes.iter().map(|node| format!(" {}", node.0)).collect();
            if nodes.is_empty() { nodes } else { format!("{name}{nodes}\n") }
        };
        line("apart", &self.unreachable) + &line("given-up", &self.declared_dead)
    }

    /// Parses the lines that `field` looks up by name; `None` if one is invalid.
    pub(super) fn parse<'a>(field: impl Fn(&str) -> Option<&'a str>) -> Option<AbsentPeers> {
        let nodes = |name| {
            let nodes = field(name).into_iter().flat_map(|nodes| nodes.split(' '));
            nodes.map(|node| node.parse().map(NodeId).ok()).collect::<Option<_>>()
        };
        Some(AbsentPeers { unreachable: nodes("apart")?, declared_dead: nodes("given-up")? })
    }
}

impl NodeState {
    /// The peers last recorded as absent.
    pub fn absent_peers(&self) -> AbsentPeers {
        self.with_state(|state| state.absent_peers.clone())
    }

    /// Whether `node` is recorded as unreachable.
    pub fn is_recorded_unreachable(&self, node: NodeId) -> bool {
        self.with_state(|state| state.absent_peers.unreachable.contains(&node))
    }

    /// Records that `node` is unreachable and that the log has been synced since it was last
    /// reachable.
    ///
    /// # Errors
    /// The directory cannot be written. Nothing was changed.
    pub fn record_unreachable(&self, node: NodeId) -> io::Result<()> {
        self.update(|state| {
            state.absent_peers.unreachable.insert(node);
        })
    }

    /// Records that an operator has declared `node` dead.
    ///
    /// # Errors
    /// The directory cannot be written. Nothing was changed.
    pub fn record_declared_dead(&self, node: NodeId) -> io::Result<()> {
        self.update(|state| {
            state.absent_peers.declared_dead.insert(node);
        })
    }

    /// Records that `node` has made contact and is no longer absent. Returns whether it had been
    /// declared dead.
    ///
    /// # Errors
    /// The directory cannot be written. The node's messages must not be processed.
    pub fn record_contact(&self, node: NodeId) -> io::Result<bool> {
        let (is_listed, declared_dead) = self.with_state(|state| {
            (state.absent_peers.contains(node), state.absent_peers.declared_dead.contains(&node))
        });
        if is_listed {
            self.update(|state| {
                state.absent_peers.unreachable.remove(&node);
                state.absent_peers.declared_dead.remove(&node);
            })?;
        }
        Ok(declared_dead)
    }
}

#[cfg(test)]
mod tests {
    use crate::log::LogLayout;
    use crate::node_state::cluster_identity::ClusterIdentity;
    use kvorum_base::hash::HashSeed;
    use kvorum_membership::incarnation::Incarnation;

    use super::*;

    const WANTED: LogLayout = LogLayout { vnodes: 256, lanes: 4, cluster: 7 };
    const CLAIM: ClusterIdentity = ClusterIdentity { cluster: WANTED.cluster, seed: HashSeed(5) };

    #[test]
    fn absent_peer_is_persisted_until_contact() {
        let dir = tempfile::tempdir().unwrap();
        let begin = || NodeState::open(dir.path(), WANTED, &[CLAIM]).unwrap();
        let node_state = begin();
        let file = || std::fs::read_to_string(dir.path().join("life")).unwrap();
        assert!(!file().contains("apart") && !file().contains("given-up"));
        node_state.record_unreachable(NodeId(5)).unwrap();
        node_state.record_unreachable(NodeId(2)).unwrap();
        node_state.record_declared_dead(NodeId(2)).unwrap();
        drop(node_state);
        let node_state = begin();
        assert!(file().contains("\napart 2 5\ngiven-up 2\n"), "{}", file());
        assert!(
            node_state.record_contact(NodeId(2)).unwrap()
                && !node_state.record_contact(NodeId(2)).unwrap()
        );
        drop(node_state);
        let node_state = begin();
        let apart =
            AbsentPeers { unreachable: BTreeSet::from([NodeId(5)]), ..AbsentPeers::default() };
        assert_eq!(node_state.absent_peers(), apart);
        // The absences recorded in an older copy of the directory no longer hold.
        assert!(
            node_state
                .check_incarnation(&Incarnation { start: 99, boot: node_state.boot(), nonce: 1 })
                .unwrap()
        );
        assert_eq!(node_state.absent_peers(), AbsentPeers::default());
    }

    #[test]
    fn invalid_node_id_is_rejected() {
        assert_eq!(AbsentPeers::parse(|_| None), Some(AbsentPeers::default()));
        assert_eq!(AbsentPeers::parse(|name| (name == "apart").then_some("1 x")), None);
    }
}
