//! Decides from when a cluster takes JSON documents, which 0.2.0 would take for corrupt records.
//!
//! That release gets no link here, but a peer of 0.3.0 may pass writes on to it. So a node allows
//! documents once it has seen every member, or a peer that allows them already. That is final. It is
//! first written to the node's state file, in a format that 0.2.0 refuses.

use std::io;

use kvorum_storage::node_state::NodeState;

use super::cluster::capabilities::{Capabilities, Capability};
use super::replication::Replication;

/// Handles the capabilities in a peer's handshake. After an error the link must not come up.
pub(super) fn on_handshake(state: &NodeState, peer: Capabilities) -> io::Result<()> {
    if peer.has(Capability::DocumentsAllowed) { state.allow_documents() } else { Ok(()) }
}

/// Whether documents are refused, although all members can read them.
pub(super) fn is_due(state: &NodeState, replication: &Replication) -> bool {
    !state.allows_documents() && replication.unseen_member().is_none()
}

#[cfg(test)]
mod tests {
    use kvorum_base::hash::HashSeed;
    use kvorum_storage::log::LogLayout;
    use kvorum_storage::node_state::cluster_identity::ClusterIdentity;

    use super::*;

    #[test]
    fn state_file_changes_its_format_once_a_peer_allows_documents() {
        let dir = tempfile::tempdir().unwrap();
        let layout = LogLayout { vnodes: 4, lanes: 1, cluster: 1 };
        let identity = ClusterIdentity { cluster: 1, seed: HashSeed(1) };
        let open = || NodeState::open(dir.path(), layout, &[identity]).unwrap();
        let has_format =
            |head| std::fs::read_to_string(dir.path().join("life")).unwrap().starts_with(head);
        let supported = Capabilities::supported();
        on_handshake(&open(), supported.without(Capability::DocumentsAllowed)).unwrap();
        assert!(has_format("kvorum-life 3"));
        on_handshake(&open(), supported).unwrap();
        assert!(has_format("kvorum-life 4"));
    }
}
