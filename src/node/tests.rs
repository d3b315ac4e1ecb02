//! Tests that hand one node a peer's messages, in batches that a network would form only by luck.

use std::path::Path;
use std::sync::Arc;

use bytes::BytesMut;

use kvorum_base::hash::HashSeed;
use kvorum_base::id::{Actor, Boot, NodeId, VnodeId};
use kvorum_base::time::{Dot, Hlc};
use kvorum_peer::encryption::LinkEncryption;
use kvorum_peer::frame::MessageBatch;
use kvorum_peer::inbox::PeerHandler;
use kvorum_peer::keyring::Keyring;
use kvorum_peer::message::Message;
use kvorum_peer::options::ClusterSecret;
use kvorum_peer::outbox::Outbox;
use kvorum_ring::contract::Contract;
use kvorum_ring::member::Member;
use kvorum_ring::topology::Topology;
use kvorum_storage::log::LogLayout;
use kvorum_storage::node_state::NodeState;
use kvorum_storage::node_state::cluster_identity::ClusterIdentity;
use kvorum_value::compressed::PackedBytes;
use kvorum_value::plain_string::PlainString;
use kvorum_value::record::encode_plain;

use super::Node;
use super::cluster::handshake::HandshakeInfo;
use super::common::options::Options;
use super::peer_handler::NodePeerHandler;

const NODES: [NodeId; 2] = [NodeId(1), NodeId(2)];

/// A member of a cluster of two, without a WAL, sockets or background tasks.
fn create_node(node: NodeId, dir: &Path) -> Arc<Node> {
    let layout = LogLayout { vnodes: 4, lanes: 1, cluster: 1 };
    let identity = ClusterIdentity { cluster: layout.cluster, seed: HashSeed(1) };
    let node_state = NodeState::open(&dir.join(node.to_string()), layout, &[identity]).unwrap();
    let members = NODES.map(|node| Member::new(node, "host", node.0)).into();
    let (contract, secrets) = (Contract::default(), vec![ClusterSecret(Vec::new())]);
    let options = Options {
        node,
        topology: Topology::from_members("test", members, layout.vnodes, contract).unwrap(),
        contract,
        layout: Default::default(),
        keyring: Arc::new(Keyring::new(secrets.clone(), None, false)),
        secrets,
        encryption: Arc::new(LinkEncryption::new(Default::default(), Box::new(|| None))),
        transition_contract: None,
        request_timeout_ms: 1000,
        accept_damage: false,
        holds_upgrade: false,
        stream_backlog: Default::default(),
        segment_size: 1 << 20,
        exchange_interval_ms: 1000,
        exchange_rate: 1 << 20,
        hints_max: 1 << 20,
        set_aside_ms: 0,
        client_address: None,
        moved_members: Default::default(),
        zone: None,
        region: None,
    };
    Node::new(options, None, Arc::new(node_state))
}

fn encode_write(node: &Node, key: &[u8], out: &mut BytesMut) {
    let dot = Dot { hlc: Hlc(1), actor: Actor::new(NODES[1], Boot(1)) };
    let plain = PlainString { dot, n: 1, expire_at: None, value: PackedBytes::raw(b"1") };
    let mut record = Vec::new();
    encode_plain(&mut record, key, &plain);
    Message::Rep { vnode: node.cluster.vnode_of(key), record: &record }.encode(out);
}

/// A fork that this directory has missed voids the peer's watermarks. One that the peer has just
/// started includes the directory.
#[tokio::test]
async fn messages_after_a_missed_fork_are_neither_applied_nor_acknowledged() {
    for (is_new, key_count, acknowledged) in [(true, 2, 2), (false, 1, 0)] {
        let dir = tempfile::tempdir().unwrap();
        let [node, peer] = NODES.map(|node| create_node(node, dir.path()));
        let handler = NodePeerHandler::new(node.clone());
        let position =
            || HandshakeInfo::decode(&handler.handshake_payload(NODES[1])).unwrap().stream_position;
        assert_eq!(position(), 0);
        let handshake = NodePeerHandler::new(peer).handshake_payload(NODES[0]);
        let link = Arc::new(Outbox::new(1 << 20, 1 << 20));
        handler.on_link_up(NODES[1], Boot(1), &handshake, &link).unwrap();

        let mut frames = BytesMut::new();
        encode_write(&node, b"before", &mut frames);
        Message::Fork { fork: 1 << 60, is_new }.encode(&mut frames);
        encode_write(&node, b"after", &mut frames);
        let commit = handler.on_messages(NODES[1], &mut MessageBatch::from_frames(&frames, 0));
        assert!(commit.is_none(), "there is no WAL to wait for");

        let counts = node.engine.vnodes().map(|vnode| node.engine.store.counts(vnode).key_count);
        let found = (counts.reduce(|sum, count| sum + count), position(), link.is_closed());
        assert_eq!(found, (Some(key_count), acknowledged, !is_new));
    }
}

/// Another thread may handle a third member's verdict between these two steps of a new link.
#[tokio::test]
async fn link_is_closed_if_its_peer_is_declared_dead_before_its_stream_begins() {
    for is_declared_dead in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let [node, peer] = NODES.map(|node| create_node(node, dir.path()));
        let index = node.cluster.routes.index(NODES[1]).unwrap();
        let handshake = NodePeerHandler::new(peer).handshake_payload(NODES[0]);
        let link = Arc::new(Outbox::new(1 << 20, 1 << 20));
        node.on_peer_linked(NODES[1], index, 1, false);
        node.repair.update_peer_state(index, |peer, now| {
            peer.on_declared_dead_elsewhere(is_declared_dead, now)
        });
        node.repair.begin_stream(index, &HandshakeInfo::decode(&handshake).unwrap(), &link);
        assert_eq!(link.is_closed(), is_declared_dead);
    }
}

/// Its sender may wake only after the link's transfers have been cleaned up.
#[tokio::test]
async fn transfer_on_a_closed_link_does_not_stay_in_flight() {
    for is_closed in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let (node, link) = (create_node(NODES[0], dir.path()), Outbox::new(1 << 20, 1 << 20));
        let (peer, exchanges) =
            (node.cluster.routes.index(NODES[1]).unwrap(), &node.repair.exchanges);
        if is_closed {
            link.close_with_gap();
        }
        let id = exchanges.register_transfer(peer, VnodeId(0), 1);
        assert_eq!(exchanges.send_transfer((peer, &link), id, &[], 1), !is_closed);
        assert_eq!(node.replication.pending_rpcs.lock().keys_where(|_| true).is_empty(), is_closed);
    }
}
