//! Decides from when a cluster takes JSON documents and their patches, which the release before
//! each would take for corrupt records.
//!
//! 0.2.0 gets no link here, but a peer of 0.3.0 may pass writes on to it. So a node allows documents
//! once it has seen every member. It allows patches once it is linked to every member, all read
//! them, all agree on who the members are, and none [holds the upgrade](kvorum_membership::upgrade);
//! until then it writes whole documents. It also allows documents once a peer does, and patches once
//! most members do.
//!
//! Each step of a cluster is final. It is first written to the node's state file, in a format that the earlier
//! release refuses, and that release gets no link afterwards.

use std::io;

use kvorum_storage::node_state::NodeState;
use kvorum_storage::node_state::state_file::RecordLevel;

use super::cluster::Cluster;
use super::cluster::capabilities::{Capabilities, Capability};
use super::replication::Replication;
use super::topology::upgrade::UpgradeVote;

/// Handles the capabilities in a peer's handshake. After an error the link must not come up.
pub(super) fn on_handshake(state: &NodeState, peer: Capabilities) -> io::Result<()> {
    match peer.has(Capability::DocumentsAllowed) {
        true => state.allow(RecordLevel::Documents),
        false => Ok(()),
    }
}

/// The level that this node does not allow yet, although all members can read it.
pub(super) fn due_level(
    state: &NodeState,
    cluster: &Cluster,
    replication: &Replication,
    upgrade: &UpgradeVote,
) -> Option<RecordLevel> {
    let are_patches_read = replication.do_all_support(Capability::DocumentPatches);
    let do_all_agree =
        are_patches_read && cluster.is_topology_confirmed() && upgrade.do_all_consent();
    let level = if do_all_agree || upgrade.have_most_finished() {
        RecordLevel::LATEST
    } else if replication.unseen_member().is_none() {
        RecordLevel::Documents
    } else {
        RecordLevel::Basic
    };
    (state.stored_level() < level).then_some(level)
}

#[cfg(test)]
mod tests {
    use kvorum_base::hash::HashSeed;
    use kvorum_storage::log::LogLayout;
    use kvorum_storage::node_state::cluster_identity::ClusterIdentity;

    use super::*;

    #[test]
    fn state_file_changes_its_format_with_what_a_peer_allows() {
        let dir = tempfile::tempdir().unwrap();
        let layout = LogLayout { vnodes: 4, lanes: 1, cluster: 1 };
        let identity = ClusterIdentity { cluster: 1, seed: HashSeed(1) };
        let open = || NodeState::open(dir.path(), layout, &[identity]).unwrap();
        let has_format =
            |head| std::fs::read_to_string(dir.path().join("life")).unwrap().starts_with(head);
        let with_documents = Capabilities::supported();
        let basic = with_documents.without(Capability::DocumentsAllowed);
        for (peer, head, own) in [
            (basic, "kvorum-life 3", basic),
            (with_documents, "kvorum-life 4", with_documents),
            (basic, "kvorum-life 4", with_documents),
        ] {
            on_handshake(&open(), peer).unwrap();
            assert!(has_format(head), "{head}");
            assert_eq!(Capabilities::supported().announced(&open()), own);
        }
        open().allow(RecordLevel::LATEST).unwrap();
        assert!(has_format("kvorum-life 5"));
    }
}
