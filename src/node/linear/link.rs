//! The messages of groups on the links between nodes, and which peers are alive.
//!
//! ```text
//!  group v │ kind u8 │ bytes        kind 0: part of a message, whose rest follows
//!                                        1: a message of the state machine    2: of a lane copy
//!                                        3: about receipts
//! ```
//!
//! These messages share a link with data, so a large entry may delay a heartbeat. Liveness is
//! therefore also taken from the gossip connection, which has a thread of its own.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use crate::cluster::Cluster;
use crate::common::held_output::GroupClock;
use crate::replication::Replication;
use kvorum_base::id::NodeId;
use kvorum_base::time::MonotonicMs;
use kvorum_base::wire::{Cursor, WireWrite};
use kvorum_peer::message::Message;
use kvorum_ring::topology::groups::GroupId;
use kvorum_runtime::host::is_free_of_faults;
use kvorum_runtime::lock::Mutex;

/// Longer messages are sent in parts, since an entry may exceed the frame size.
const PART_SIZE: usize = 4 << 20;

/// A longer message is dropped.
const MESSAGE_SIZE_MAX: usize = u32::MAX as usize;

/// Long enough for the node to send its next keepalive.
const KEEP_FORWARDS_MS: u64 = 600;

const PART: u8 = 0;

/// The receiver of a message within a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum GroupChannel {
    Replica = 1,
    Copy = 2,
    Receipts = 3,
}

/// Whether a message is sent at once, or may wait a few milliseconds to share a write with others.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Urgency {
    Immediate,
    Coalesced,
}

/// Cuts a message into frames while it is encoded.
pub(super) struct PartWriter {
    frames: BytesMut,
    /// The next frame's body; the first `head` bytes are its group and kind.
    body: Vec<u8>,
    head: usize,
}

impl PartWriter {
    /// The frames of the message that `encode` writes.
    pub(super) fn encode(
        group: GroupId,
        channel: GroupChannel,
        encode: impl FnOnce(&mut PartWriter),
    ) -> Bytes {
        let mut body = Vec::with_capacity(128);
        body.put_varint(group.0);
        body.put_u8(PART);
        let mut writer = PartWriter { frames: BytesMut::new(), head: body.len(), body };
        encode(&mut writer);
        writer.body[writer.head - 1] = channel as u8;
        writer.end_frame();
        writer.frames.freeze()
    }

    fn end_frame(&mut self) {
        Message::Linear { body: &self.body }.encode(&mut self.frames);
        self.body.truncate(self.head);
    }
}

impl WireWrite for PartWriter {
    fn put(&mut self, mut bytes: &[u8]) {
        while let Some((part, rest)) = bytes.split_at_checked(PART_SIZE - self.body.len()) {
            if self.frames.is_empty() {
                // Growing later would copy them.
                self.frames.reserve(rest.len() + 2 * PART_SIZE);
            }
            self.body.extend_from_slice(part);
            self.end_frame();
            bytes = rest;
        }
        self.body.extend_from_slice(bytes);
    }
}

/// The groups' view of the links.
pub(super) struct GroupLinks {
    cluster: Arc<Cluster>,
    replication: Arc<Replication>,
    pub(super) clock: GroupClock,
    /// When each peer was last heard on the gossip connection.
    heard_at: Mutex<BTreeMap<NodeId, MonotonicMs>>,
    /// When the last message of each peer arrived, of any group.
    received_at: Mutex<BTreeMap<NodeId, MonotonicMs>>,
    /// The parts of a message that each peer has sent so far.
    parts: Mutex<BTreeMap<NodeId, Vec<u8>>>,
}

impl GroupLinks {
    pub(super) fn new(cluster: &Arc<Cluster>, replication: &Arc<Replication>) -> GroupLinks {
        let (cluster, replication) = (cluster.clone(), replication.clone());
        GroupLinks {
            cluster,
            replication,
            clock: GroupClock::start(),
            heard_at: Mutex::default(),
            received_at: Mutex::default(),
            parts: Mutex::default(),
        }
    }

    /// Sends the frames of a message. It is dropped if there is no link, or no space.
    pub(super) fn send(&self, to: NodeId, frames: &Bytes, urgency: Urgency) {
        let peer = self.cluster.routes.index(to);
        let Some(link) = peer.and_then(|peer| self.replication.outbox(peer)) else { return };
        // One append, so that the parts are consecutive, and all are sent or none.
        let _ = match urgency {
            _ if frames.len() > PART_SIZE => link.append_shared(std::slice::from_ref(frames), 0),
            Urgency::Immediate => link.append(frames, 0),
            Urgency::Coalesced => link.append_coalesced(frames, 0),
        };
    }

    /// Calls `deliver` if `body` completes a message.
    pub(super) fn receive(
        &self,
        from: NodeId,
        body: &[u8],
        deliver: impl FnOnce(GroupId, GroupChannel, &[u8]),
    ) {
        let mut at = Cursor::new(body);
        let (Ok(group), Ok(kind)) = (at.varint(), at.u8()) else { return };
        self.received_at.lock().insert(from, self.clock.now());
        let mut earlier = self.parts.lock().remove(&from);
        if kind == PART || earlier.is_some() {
            earlier.get_or_insert_default().extend_from_slice(at.rest());
        }
        let channel = match kind {
            PART => {
                let earlier = earlier.filter(|parts| parts.len() <= MESSAGE_SIZE_MAX);
                return self.parts.lock().extend(earlier.map(|parts| (from, parts)));
            }
            1 => GroupChannel::Replica,
            2 => GroupChannel::Copy,
            3 => GroupChannel::Receipts,
            _ => return,
        };
        deliver(GroupId(group), channel, earlier.as_deref().unwrap_or(at.rest()));
    }

    pub(super) fn on_link_up(&self, peer: NodeId) {
        self.parts.lock().remove(&peer);
    }

    /// Sends `peer` a sign of life.
    pub(super) fn send_keepalive(&self, peer: NodeId) {
        if let Some(links) = self.replication.running().filter(|_| self.is_linked(peer)) {
            // The next one takes the place of one that is dropped.
            let _ = links.gossip().send(peer, &[]);
        }
    }

    /// Keeps the peers waiting for their forwarded requests, while a large entry delays the replies.
    pub(super) fn keep_forwards_alive(&self) {
        let until = MonotonicMs(self.cluster.monotonic_now().0 + KEEP_FORWARDS_MS);
        self.cluster.peers().for_each(|peer| self.replication.keep_alive_until(peer, until));
    }

    fn is_linked(&self, peer: NodeId) -> bool {
        self.cluster.routes.index(peer).is_some_and(|peer| self.replication.is_linked(peer))
    }

    pub(super) fn on_keepalive(&self, peer: NodeId) {
        if self.is_linked(peer) {
            self.heard_at.lock().insert(peer, self.clock.now());
        }
    }

    /// Whether `peer` has sent a message or a sign of life within this time. Signs of life alone
    /// would miss a peer whose gossip connection is not up yet.
    pub(super) fn was_active(&self, peer: NodeId, within_ms: u64) -> bool {
        let last =
            [&self.received_at, &self.heard_at].map(|times| times.lock().get(&peer).copied());
        last.into_iter().flatten().any(|at| self.clock.now().since(at) < within_ms)
    }

    /// When each peer was last known to be alive.
    pub(super) fn heard_at(&self) -> BTreeMap<NodeId, MonotonicMs> {
        let mut heard_at = self.heard_at.lock().clone();
        if is_free_of_faults() {
            heard_at.values_mut().for_each(|at| *at = self.clock.now());
        }
        heard_at
    }
}
