//! The replication stream between this node and each peer, which outlives individual links.
//!
//! ```text
//!   link down ──► the stream is parked; writes go into its backlog
//!   link up   ──► handshake: each side's position in the other's stream
//!                 Resume ── backlog, rate-limited ── CaughtUp ──► pending exchanges start
//! ```
//!
//! A stream that resumes without a gap delivers every write that its sender coordinated in the
//! meantime, so no exchange with that peer is needed. After a gap (a dropped backlog, a restarted
//! sender, a receiver that may have lost data) all shared vnodes are compared, and the receiver
//! reports when that is done.
//!
//! [`kvorum_anti_entropy::pending_sync`] decides which exchanges are needed, and when.
//!
//! Invariants: the stream to a peer is either parked here or owned by the link's outbox, never
//! both, and it moves under the lock of its acknowledgement waiters. This node acknowledges only
//! what is in its WAL.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::cluster::capabilities::{Capabilities, Capability};
use crate::cluster::handshake::HandshakeInfo;
use crate::cluster::keyspace_summary::KeyspaceSummary;
use crate::engine::Engine;
use kvorum_anti_entropy::pending_sync::partial_repair::NEEDED_WAIT_MS;
use kvorum_base::id::{MemberIndex, NodeId};
use kvorum_coordinator::reachability::Reachability;
use kvorum_membership::lineage::Lineage;
use kvorum_peer::outbox::Outbox;
use kvorum_peer::stream::{HoldMark, ReplicationLag, ReplicationStream, ResumeInfo};
use kvorum_runtime::{info, warn};

use super::Replication;

/// What this node said about itself in the current or pending handshake with a peer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AnnouncedState {
    pub(crate) start: u32,
    /// Whether it may have lost data, or stores no writes.
    pub(crate) is_lossy: bool,
    pub(crate) lineage: Lineage,
}

impl Replication {
    /// Builds this node's handshake for the node `to`.
    pub(crate) fn handshake_for(
        &self,
        to: NodeId,
        engine: &Engine,
        keyspaces: KeyspaceSummary,
    ) -> HandshakeInfo {
        let peer = self.cluster.routes.index(to);
        let state = peer.map(|peer| &self.peers[usize::from(peer)]);
        let (known_run, stream_position) =
            state.map_or((0, 0), |state| state.incoming.lock().resume_position());
        let incarnation = engine.node_state.incarnation();
        let is_lossy = engine.is_ignoring_changes()
            || !self.cluster.unsettled.read(|pending| pending.recovery().is_eligible());
        let (run, topology) = (self.run, self.cluster.topology());
        let (placement_hash, epoch) = (topology.placement_hash(), topology.epoch());
        let (incarnations, fingerprint) =
            (engine.node_state.peer_incarnations(), Some(self.cluster.config_fingerprint()));
        let capabilities = match self.cluster.allows_together {
            true => Capabilities::supported(),
            false => Capabilities::supported().without(Capability::LayoutTogether),
        };
        let capabilities = capabilities.announced(&engine.node_state);
        let has_replaced_peer = peer.is_some_and(|peer| self.cluster.has_replaced(peer));
        let mut lineage = engine.node_state.lineage();
        // Until it has recovered, the loss of another disk may be the second one.
        if !engine.node_state.is_complete() {
            lineage.on_replaced();
        }
        if let Some(state) = state {
            *state.announced.lock() =
                AnnouncedState { start: incarnation.start, is_lossy, lineage };
        }
        HandshakeInfo {
            incarnation,
            run,
            known_run,
            stream_position,
            is_lossy,
            placement_hash,
            incarnations,
            fingerprint,
            capabilities,
            has_replaced_peer,
            lineage: Some(lineage),
            keyspaces,
            history: capabilities
                .has(Capability::Histories)
                .then(|| self.cluster.histories.claim_to(to)),
            epoch,
            fenced: self.cluster.fenced(),
            client_address: self.cluster.client_addresses().get(&self.cluster.id()).cloned(),
            listener_ports: self
                .cluster
                .listener_ports()
                .get(&self.cluster.id())
                .copied()
                .unwrap_or_default(),
        }
    }

    /// The random number of the process of `node`, if that is this node or is linked.
    pub(crate) fn run_of(&self, node: NodeId) -> Option<u64> {
        if node == self.cluster.id() {
            return Some(self.run);
        }
        let peer = self.cluster.routes.index(node).filter(|&peer| self.is_linked(peer))?;
        Some(self.peers[usize::from(peer)].incoming.lock().resume_position().0)
    }

    /// Whether the process that sent `handshake` was linked with an earlier process of this node.
    pub(crate) fn knows_earlier_run(&self, handshake: &HandshakeInfo) -> bool {
        ![0, self.run].contains(&handshake.known_run)
    }

    /// Looks at the stream to `peer`, with or without a link.
    pub(crate) fn read_stream<T>(
        &self,
        peer: MemberIndex,
        read: impl FnOnce(&ReplicationStream) -> T,
    ) -> Option<T> {
        let state = &self.peers[usize::from(peer)];
        match &state.stream.lock().parked {
            Some(parked) => Some(read(parked)),
            None => state.outbox()?.with_stream(|stream| read(stream)),
        }
    }

    /// Holds the stream to `peer` until the last transactions have been resent.
    pub(crate) fn hold_stream_for_resend(&self, peer: MemberIndex) {
        let state = &self.peers[usize::from(peer)];
        match (&mut state.stream.lock().parked, state.outbox()) {
            (Some(parked), _) => parked.hold(),
            (None, link) => _ = link.map(|link| link.with_stream(ReplicationStream::hold)),
        }
        state.resend.request();
    }

    /// See [`ReplicationStream::release`].
    pub(crate) fn release_stream(&self, peer: MemberIndex, mark: HoldMark) {
        let state = &self.peers[usize::from(peer)];
        match (&mut state.stream.lock().parked, state.outbox()) {
            (Some(parked), _) => parked.release(mark),
            (None, link) => link.iter().for_each(|link| link.release_stream(mark)),
        }
    }

    /// Whether `peer` may lack a transaction that this node has.
    pub(crate) fn may_lack_txns(&self, peer: MemberIndex, engine: &Engine) -> bool {
        engine.has_stored_txns() || self.pending_resend(peer).due().is_some()
    }

    /// What the handshake announced to `peer`.
    pub(crate) fn announced(&self, peer: MemberIndex) -> AnnouncedState {
        *self.peers[usize::from(peer)].announced.lock()
    }

    /// Resumes the stream to `peer` on a new link. A peer with an empty or outdated data directory
    /// detects that in the handshake, and reconnects as a node that has lost data.
    pub(crate) fn begin_stream(
        &self,
        peer: MemberIndex,
        handshake: &HandshakeInfo,
        link: &Arc<Outbox>,
    ) {
        let state = &self.peers[usize::from(peer)];
        state.capabilities.store(handshake.capabilities.0, Ordering::Release);
        state.incoming.lock().on_link_up(handshake.run);
        let stream_position =
            (handshake.known_run == self.run).then_some(handshake.stream_position);
        let mut stream = state.stream.lock();
        let parked = stream.parked.take().expect("a stream is parked while there is no link");
        let start =
            link.attach_stream(parked, stream_position, handshake.is_lossy, &state.rate_limiter);
        link.with_stream(ReplicationStream::enable_parts);
        *state.outbox.write() = Some(link.clone());
        drop(stream);
        self.record_stream_start(peer, start);
    }

    fn record_stream_start(&self, peer: MemberIndex, start: ResumeInfo) {
        let (node, changes, bytes) = (self.cluster.routes.node(peer), start.changes, start.bytes);
        if start.gap {
            self.metrics.stream_gaps.bump();
            info!(peer = %node, "replication stream to a peer has a gap; the peer will resync by repair");
        } else {
            self.metrics.streams_resumed.bump();
            self.metrics.stream_changes_resumed.add(changes);
            info!(peer = %node, changes, bytes, "replication stream to a peer resumed");
        }
    }

    /// Parks the stream to `peer`, whose link has closed.
    pub(crate) fn end_stream(&self, peer: MemberIndex) {
        let state = &self.peers[usize::from(peer)];
        let mut stream = state.stream.lock();
        if let Some(link) = state.outbox.write().take() {
            stream.parked = link.detach_stream();
        }
        state.incoming.lock().on_link_down();
    }

    /// Records that the stream from `peer` resumes after write `after`. Returns whether there is a
    /// gap before it.
    pub(crate) fn on_resume(&self, peer: MemberIndex, after: u64, gap: bool) -> bool {
        self.peers[usize::from(peer)].incoming.lock().on_resume(after, gap)
    }

    /// The position up to which the stream from `peer` is logged here, apart from gaps.
    pub(crate) fn received_from(&self, peer: MemberIndex) -> u64 {
        self.peers[usize::from(peer)].incoming.lock().resume_position().1
    }

    /// The position of the last write in the stream to `peer`, if that is linked.
    pub(crate) fn appended_for(&self, peer: MemberIndex) -> Option<u64> {
        self.outbox(peer)?.with_stream(|stream| stream.appended())
    }

    /// Records that `peer` has finished its exchanges with this node since its stream resumed at
    /// `after`.
    pub(crate) fn on_settled(&self, peer: MemberIndex, after: u64) {
        if let Some(link) = self.outbox(peer) {
            link.with_stream(|stream| stream.on_gap_repaired(after));
        }
    }

    /// Whether an exchange with `peer` may start: usually once neither side has a backlog to
    /// resend, so that it finds only real differences.
    pub(crate) fn can_exchange(&self, peer: MemberIndex) -> bool {
        let node = self.cluster.routes.node(peer);
        let Some(has_delivered) = self.outbox(peer).map(|link| link.is_caught_up()) else {
            return false;
        };
        !self.waits_for_large_records(peer)
            && !self.cluster.is_awaiting_heartbeats(peer)
            && self.cluster.unsettled.read(|pending| pending.can_exchange(node, has_delivered))
    }

    /// Whether `peer` has everything that it missed: the whole backlog, and the exchanges after any
    /// gap.
    pub(crate) fn has_caught_up(&self, peer: MemberIndex) -> bool {
        let has_all = |stream: &mut ReplicationStream| stream.is_caught_up() && !stream.has_gap();
        self.outbox(peer).and_then(|link| link.with_stream(has_all)) == Some(true)
    }

    /// Marks a gap in the stream to `peer` and closes the link. The next link tells the peer to run
    /// exchanges.
    pub(crate) fn break_stream(&self, peer: MemberIndex) {
        let state = &self.peers[usize::from(peer)];
        let mut stream = state.stream.lock();
        match (&mut stream.parked, state.outbox()) {
            (Some(parked), _) => parked.force_gap(),
            (None, Some(link)) => link.close_with_gap(),
            (None, None) => {}
        }
    }

    /// Whether `peer` is returning, and some vnode has no write quorum without it.
    fn is_needed(&self, peer: MemberIndex) -> bool {
        let routes = &self.cluster.routes;
        let lacks_quorum = |vnode| {
            let replicas = routes.replicas(vnode);
            let required =
                self.cluster.strictest_at(vnode).default_for(replicas.len()).write_required();
            let eligible =
                replicas.iter().filter(|&&it| routes.reachability(it).is_quorum_eligible());
            replicas.contains(&peer) && eligible.count() < required.into()
        };
        routes.reachability(peer) == Reachability::Recovering
            && !routes.is_async(peer)
            && routes.reachability(routes.me()).is_quorum_eligible()
            && self.cluster.replica_vnodes().any(lacks_quorum)
    }

    /// Drops backlogs that are too old or hold up the quorums, and updates the metrics. Returns the
    /// peers whose backlog was dropped since the last call.
    pub(crate) fn tick(&self) -> Vec<NodeId> {
        let now = self.cluster.monotonic_now();
        let (mut bytes, mut with_gap) = (0, Vec::new());
        for peer in self.cluster.peers() {
            let state = &self.peers[usize::from(peer)];
            let mut stream = state.stream.lock();
            stream.needed_since = self.is_needed(peer).then(|| stream.needed_since.unwrap_or(now));
            let is_overdue = stream.needed_since.is_some_and(|at| now.since(at) >= NEEDED_WAIT_MS);
            let poll = |stream: &mut ReplicationStream| {
                stream.set_windowed(self.cluster.routes.is_async(peer), now);
                stream.tick(now);
                if is_overdue {
                    stream.skip_long_backlog();
                }
                (stream.lag(now).bytes, stream.backlogs_dropped())
            };
            let polled = match &mut stream.parked {
                Some(parked) => Some(poll(parked)),
                None => state.outbox().and_then(|link| link.with_stream(poll)),
            };
            let Some((backlog_bytes, dropped)) = polled else { continue };
            bytes += backlog_bytes as u64;
            let known = std::mem::replace(&mut stream.dropped_seen, dropped);
            if dropped > known {
                self.metrics.stream_backlogs_dropped.add(dropped - known);
                let node = self.cluster.routes.node(peer);
                warn!(peer = %node, "replication backlog of a peer exceeded its limits or held up writes, and was dropped; the peer \
                     will resync by repair");
                with_gap.push(node);
            }
        }
        self.metrics.stream_backlog_bytes.set(bytes);
        with_gap
    }

    /// The background rate limit for `peer` per second, and its recent and idle latencies in
    /// microseconds.
    pub fn rate_limit_of(&self, peer: NodeId) -> (u64, u64, u64) {
        let peer = self.cluster.routes.index(peer);
        peer.map_or((0, 0, 0), |peer| self.rate_limiter(peer).stats())
    }

    /// The number of peers that need exchanges with this node because their stream has a gap. No
    /// backlog is kept for them meanwhile.
    pub fn streams_with_gap(&self) -> usize {
        let has_gap =
            |peer: &MemberIndex| self.read_stream(*peer, ReplicationStream::has_gap) == Some(true);
        self.cluster.peers().filter(has_gap).count()
    }

    /// The round-trip time to a peer in another region; 0 for any other.
    pub(crate) fn round_trip_ms(&self, peer: MemberIndex) -> u64 {
        let links = self.running().filter(|_| self.cluster.routes.is_remote(peer));
        let counters = links.and_then(|links| links.counters(self.cluster.routes.node(peer)));
        counters.map_or(0, |counters| counters.round_trip_us.read() / 1_000)
    }

    /// The age of this node's oldest write that `peer` may lack.
    pub(crate) fn staleness_ms(&self, peer: MemberIndex) -> u64 {
        let now = self.cluster.monotonic_now();
        self.read_stream(peer, |stream| stream.staleness_ms(now)).unwrap_or(0)
    }

    /// The replication lag of `peer` for the writes that this node coordinated.
    pub(crate) fn lag_of(&self, peer: NodeId) -> ReplicationLag {
        let Some(index) = self.cluster.routes.index(peer) else { return ReplicationLag::default() };
        let state = &self.peers[usize::from(index)];
        let now = self.cluster.monotonic_now();
        let stream = state.stream.lock();
        match &stream.parked {
            Some(parked) => parked.lag(now),
            None => state.outbox().map_or_else(ReplicationLag::default, |link| link.lag(now)),
        }
    }
}
