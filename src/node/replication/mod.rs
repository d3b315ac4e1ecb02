//! Replication streams between this node and its peers, and the RPCs in flight on them.
//!
//! Nothing here acts on other components: the caller that reports an acknowledgement, a lost link
//! or a gap applies the consequences.

pub(super) mod ack_waiters;
pub(super) mod backpressure;
pub(super) mod large_record;
pub(super) mod pending_resend;
pub(super) mod pending_rpc;
pub(super) mod streams;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use kvorum_base::id::{MemberIndex, NodeId};
use kvorum_coordinator::handover::DeathVote;
use kvorum_metrics::counters::Metrics;
use kvorum_peer::link;
use kvorum_peer::message::Message;
use kvorum_peer::outbox::Outbox;
use kvorum_peer::rate_limiter::PeerRateLimiter;
use kvorum_peer::state::{DownReason, LinkState};
use kvorum_peer::stream::BacklogLimits;
use kvorum_peer::stream_receiver::StreamReceiver;
use kvorum_ring::topology::MEMBERS_MAX;
use kvorum_runtime::lock::{Mutex, RwLock};
use kvorum_runtime::time::Instant;

use super::cluster::Cluster;
use super::cluster::capabilities::{Capabilities, Capability};
use super::cluster::handover::StatusMessage;
use super::common::slab::Slab;
use super::engine::Engine;

use ack_waiters::PeerStream;
use pending_resend::PendingResend;
use pending_rpc::PendingRpc;
use streams::AnnouncedState;

/// Replication state for one peer.
#[derive(Debug)]
struct PeerReplication {
    outbox: RwLock<Option<Arc<Outbox>>>,
    stream: PeerStream,
    incoming: Mutex<StreamReceiver>,
    /// Number of links that have come up.
    link_count: AtomicU32,
    /// When the last one came up.
    linked_at: Mutex<Option<Instant>>,
    resend: PendingResend,
    announced: Mutex<AnnouncedState>,
    /// The [`Capabilities`] of the peer's last handshake; 0 before the first.
    capabilities: AtomicU64,
    /// Rate limiter for background traffic to the peer.
    rate_limiter: Arc<PeerRateLimiter>,
    /// Held by the first task that waits for the peer to drain its queue.
    drain_lock: tokio::sync::Mutex<()>,
    /// Held from reading this node's status until it is queued. The peer keeps the last status that
    /// it receives, so an outdated one must not overtake a newer one.
    status_lock: Mutex<()>,
    /// Number of its requests deferred here by backpressure.
    deferred: AtomicUsize,
    /// When it last replied to anything, on the monotonic clock.
    last_reply_ms: AtomicU64,
    /// Until when a large write that it has forwarded may take.
    keepalive_until_ms: AtomicU64,
    /// When it last acknowledged writes, in Unix milliseconds.
    last_ack_ms: AtomicU64,
}

impl PeerReplication {
    fn new(bounds: BacklogLimits) -> PeerReplication {
        PeerReplication {
            outbox: RwLock::default(),
            stream: PeerStream::new(bounds),
            incoming: Mutex::default(),
            link_count: AtomicU32::new(0),
            linked_at: Mutex::default(),
            resend: PendingResend::default(),
            announced: Mutex::default(),
            capabilities: AtomicU64::new(0),
            rate_limiter: Arc::default(),
            drain_lock: tokio::sync::Mutex::default(),
            status_lock: Mutex::default(),
            deferred: AtomicUsize::new(0),
            last_reply_ms: AtomicU64::new(0),
            keepalive_until_ms: AtomicU64::new(0),
            last_ack_ms: AtomicU64::new(0),
        }
    }

    fn outbox(&self) -> Option<Arc<Outbox>> {
        self.outbox.read().clone()
    }

    fn supports(&self, capability: Capability) -> bool {
        Capabilities(self.capabilities.load(Ordering::Acquire)).has(capability)
    }

    /// Resets the state, so that another node can take this member index.
    fn reset(&self, bounds: BacklogLimits) {
        self.stream.reset(bounds);
        *self.incoming.lock() = StreamReceiver::default();
        *self.announced.lock() = AnnouncedState::default();
        self.capabilities.store(0, Ordering::Release);
        self.last_reply_ms.store(0, Ordering::Release);
        self.last_ack_ms.store(0, Ordering::Release);
    }
}

/// Replication state for all peers.
pub struct Replication {
    cluster: Arc<Cluster>,
    metrics: Arc<Metrics>,
    /// Random id of this process run, which identifies its streams.
    run: u64,
    /// Indexed by member index.
    peers: Box<[PeerReplication]>,
    /// The node's limit; 0 for none.
    pub(super) maxmemory: AtomicU64,
    /// The sum of all [reservations](backpressure::Reservation).
    reserved: AtomicUsize,
    /// Backlog limits per peer.
    backlog: BacklogLimits,
    /// Held while a link comes up, so that all links announce the same incarnation.
    pub(super) link_up_lock: Mutex<()>,
    /// RPCs that peers have not answered yet.
    pub(super) pending_rpcs: Mutex<Slab<PendingRpc>>,
    request_timeout_ms: u32,
    running: OnceLock<link::PeerLinks>,
}

impl Replication {
    /// Creates the state with no links. `backlog` limits what is kept for a peer that does not
    /// acknowledge.
    pub(super) fn new(
        cluster: &Arc<Cluster>,
        backlog: BacklogLimits,
        request_timeout_ms: u32,
        metrics: &Arc<Metrics>,
    ) -> Replication {
        Replication {
            cluster: cluster.clone(),
            metrics: metrics.clone(),
            run: fastrand::u64(1..),
            peers: (0..MEMBERS_MAX).map(|_| PeerReplication::new(backlog)).collect(),
            backlog,
            maxmemory: AtomicU64::new(0),
            reserved: AtomicUsize::new(0),
            link_up_lock: Mutex::default(),
            pending_rpcs: Mutex::default(),
            request_timeout_ms,
            running: OnceLock::new(),
        }
    }

    /// The link layer, once the node has started.
    pub fn running(&self) -> Option<&link::PeerLinks> {
        self.running.get()
    }

    /// Installs the started link layer.
    pub(super) fn start(&self, links: link::PeerLinks) {
        assert!(self.running.set(links).is_ok(), "a node starts once");
    }

    /// Resets the state of an unlinked `peer` that is no longer a member.
    pub(super) fn remove_peer(&self, peer: MemberIndex) {
        self.peers[usize::from(peer)].reset(self.backlog);
    }

    /// The link to `peer`, if there is one.
    pub(super) fn outbox(&self, peer: MemberIndex) -> Option<Arc<Outbox>> {
        self.peers[usize::from(peer)].outbox()
    }

    /// The rate limiter for background traffic to `peer`.
    pub(super) fn rate_limiter(&self, peer: MemberIndex) -> &PeerRateLimiter {
        &self.peers[usize::from(peer)].rate_limiter
    }

    pub(super) fn is_linked(&self, peer: MemberIndex) -> bool {
        self.outbox(peer).is_some()
    }

    /// Whether `peer` has announced `capability` since this node started.
    pub(super) fn supports(&self, peer: MemberIndex, capability: Capability) -> bool {
        self.peers[usize::from(peer)].supports(capability)
    }

    /// Whether all members are linked, and they and this node have `capability`.
    pub(super) fn do_all_support(&self, capability: Capability) -> bool {
        Capabilities::supported().has(capability)
            && self.cluster.peers().all(|it| self.is_linked(it) && self.supports(it, capability))
    }

    /// Tells the store whether all members are linked.
    pub(super) fn update_store_links(&self, engine: &Engine) {
        engine
            .store
            .set_has_unlinked_member(!self.cluster.peers().all(|peer| self.is_linked(peer)));
    }

    /// A member that has not been reached since this node started.
    pub(super) fn unseen_member(&self) -> Option<NodeId> {
        let is_unseen = |&it: &MemberIndex| {
            self.peers[usize::from(it)].capabilities.load(Ordering::Acquire) == 0
        };
        self.cluster.peers().find(is_unseen).map(|peer| self.cluster.routes.node(peer))
    }

    /// Whether `peer` is unlinked and declared dead.
    pub(super) fn is_dead_and_unlinked(&self, peer: MemberIndex) -> bool {
        self.cluster.has_declared_dead(peer) && !self.is_linked(peer)
    }

    /// Counts a new link to `peer`.
    pub(super) fn record_link_up(&self, peer: MemberIndex) {
        let state = &self.peers[usize::from(peer)];
        state.link_count.fetch_add(1, Ordering::AcqRel);
        *state.linked_at.lock() = Some(Instant::now());
    }

    /// When the last link to `peer` came up.
    pub(super) fn linked_at(&self, peer: MemberIndex) -> Option<Instant> {
        *self.peers[usize::from(peer)].linked_at.lock()
    }

    /// The resends that `peer` is owed.
    pub(super) fn pending_resend(&self, peer: MemberIndex) -> &PendingResend {
        &self.peers[usize::from(peer)].resend
    }

    /// The number of links to `peer` that have come up.
    pub(super) fn link_count(&self, peer: MemberIndex) -> u32 {
        self.peers[usize::from(peer)].link_count.load(Ordering::Acquire)
    }

    /// Closes the link to `peer` because a message in either direction was dropped. Writes are
    /// resent on the next link, and waiters for anything else are notified.
    pub(super) fn close_link(&self, peer: MemberIndex) {
        if let Some(link) = self.outbox(peer) {
            link.close(DownReason::Aborted);
        }
    }

    /// Sends this node's status to every peer.
    pub(super) fn broadcast_status(&self, engine: &Engine) {
        for peer in self.cluster.peers() {
            self.send_status(peer, engine);
        }
    }

    /// Sends this node's status to `peer`, after everything already queued for it.
    pub(super) fn send_status(&self, peer: MemberIndex, engine: &Engine) {
        self.send_status_with(peer, engine, |status| status);
    }

    /// The same, with what `amend` adds to it.
    pub(super) fn send_status_with(
        &self,
        peer: MemberIndex,
        engine: &Engine,
        amend: impl FnOnce(StatusMessage) -> StatusMessage,
    ) {
        let _order = self.peers[usize::from(peer)].status_lock.lock();
        let status = amend(self.cluster.status_for(peer, engine));
        if let Some(link) = self.outbox(peer) {
            // If the link is down, the peer has already noticed that.
            let _ = link.send(&Message::Status { body: &status.encode() });
        }
    }

    /// Sends `peer` this node's view of the member `lost`.
    pub(super) fn send_lost_member_report(
        &self,
        peer: MemberIndex,
        lost: MemberIndex,
        belief: DeathVote,
        engine: &Engine,
    ) {
        let lost_member = Some((self.cluster.routes.node(lost), belief));
        self.send_status_with(peer, engine, |status| StatusMessage { lost_member, ..status });
    }

    /// Explains, for those of `nodes` without a link, why there is none.
    pub(super) fn describe_unlinked(&self, nodes: &BTreeSet<NodeId>) -> String {
        let Some(links) = self.running() else { return String::new() };
        let why = |node: &NodeId| match links.state(*node)? {
            // The peer opens this connection; any rejection is in this node's log.
            LinkState::Down { reason: DownReason::Untried, .. } => {
                Some(format!("{node}: it has not connected, or was rejected; see the log"))
            }
            LinkState::Down { reason, .. } => Some(format!("{node}: {reason}")),
            LinkState::Up { .. } => None,
        };
        let reasons: Vec<String> = nodes.iter().filter_map(why).collect();
        if reasons.is_empty() { String::new() } else { format!(" ({})", reasons.join("; ")) }
    }
}
