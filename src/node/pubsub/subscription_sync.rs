//! Synchronizes subscription state between nodes.
//!
//! ```text
//!  change 7: one more on a ──► Listeners { upto: 7, a: 3 } ──► ListenersKnown { upto: 7 }
//!  body:  | kind u8 | subscribers u32 | varint size | name | …
//!         | 3       | classes u32     | 8           | since u64 |  keyspace event classes
//!         | 4       | clients u32     | 0           |              tracking clients
//!         | 5       | clients u32     | 0           |              MONITOR clients
//!         | 6       | µs u32          | 0           |              SLOWLOG threshold
//! ```
//!
//! The full state is sent when a link comes up. A peer's state is dropped when its link closes.
//! An empty change serves as a barrier: its acknowledgement confirms the messages sent before it.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use crate::common::batch::Batch;
use crate::common::publish_batch::ChannelKind;
use crate::common::reply_queue::MessageBarriers;
use kvorum_base::events::EventClassSet;
use kvorum_base::id::MemberIndex;
use kvorum_base::time::UnixMs;
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_coordinator::reachability::Reachability;
use kvorum_peer::message::Message;
use kvorum_runtime::error;
use kvorum_runtime::time::timeout;

use super::PubSub;

/// Entry kinds that carry a setting instead of a name; the module doc has the layout.
const NOTIFY_CONFIG: u8 = 3;
const TRACKERS: u8 = 4;
const MONITORS: u8 = 5;
const SLOWER_THAN: u8 = 6;

/// Approximate size of one frame's body.
const BODY_SIZE: usize = 256 << 10;

/// How long a subscribing or publishing client waits for unresponsive peers.
const SYNC_TIMEOUT: Duration = Duration::from_secs(1);

/// Subscription sync state of one peer.
#[derive(Debug, Default)]
pub(super) struct PeerSubscriptionSync {
    /// Whether the peer is linked and supports pub/sub.
    is_active: AtomicBool,
    /// The last change that it has acknowledged.
    acknowledged: AtomicU64,
    /// The last barrier that a publisher has stopped waiting for.
    past_barrier: AtomicU64,
}

impl PeerSubscriptionSync {
    fn has_acknowledged(&self, change: u64) -> bool {
        self.acknowledged.load(Ordering::Acquire) >= change
    }

    /// Whether it has missed a publisher's deadline, and has not caught up since.
    fn is_overdue(&self) -> bool {
        !self.has_acknowledged(self.past_barrier.load(Ordering::Acquire))
    }
}

/// Changes not yet sent to the peers.
#[derive(Debug, Default)]
pub(super) struct UnsentChanges {
    /// The number of the latest change.
    sequence: u64,
    /// The number of the latest change that all peers were sent. A barrier goes to some only.
    last_broadcast: u64,
    body: Vec<u8>,
}

impl UnsentChanges {
    pub(super) fn record(&mut self, kind: ChannelKind, name: &[u8], count: u32) {
        self.body.put_u8(kind.code());
        self.body.put_u32(count);
        self.body.put_bytes(name);
    }

    pub(super) fn record_notify_config(&mut self, classes: EventClassSet, since: UnixMs) {
        self.body.put_u8(NOTIFY_CONFIG);
        self.body.put_u32(classes.bits().into());
        self.body.put_bytes(&since.0.to_le_bytes());
    }

    pub(super) fn record_trackers(&mut self, count: usize) {
        self.record_number(TRACKERS, count as u32);
    }

    pub(super) fn record_monitors(&mut self, count: u32) {
        self.record_number(MONITORS, count);
    }

    pub(super) fn record_slowlog_threshold(&mut self, micros: u32) {
        self.record_number(SLOWER_THAN, micros);
    }

    fn record_number(&mut self, kind: u8, number: u32) {
        self.body.put_u8(kind);
        self.body.put_u32(number);
        self.body.put_bytes(&[]);
    }

    /// Moves the recorded changes into a frame.
    fn encode(&mut self, frames: &mut BytesMut) {
        Message::Subscriptions { upto: self.sequence, body: &self.body }.encode(frames);
        self.body.clear();
    }
}

impl PubSub {
    /// Sends the unsent changes to all peers and returns the change number.
    pub(super) fn broadcast(&self, unsent: &mut UnsentChanges) -> u64 {
        if unsent.body.is_empty() {
            return unsent.last_broadcast;
        }
        unsent.last_broadcast = self.send_change(unsent, self.active_peers());
        unsent.last_broadcast
    }

    fn send_change(
        &self,
        unsent: &mut UnsentChanges,
        peers: impl Iterator<Item = MemberIndex>,
    ) -> u64 {
        unsent.sequence += 1;
        let mut frames = BytesMut::new();
        unsent.encode(&mut frames);
        peers.for_each(|peer| self.send(peer, &frames));
        unsent.sequence
    }

    fn active_peers(&self) -> impl Iterator<Item = MemberIndex> + '_ {
        self.cluster.peers().filter(|&peer| self.is_peer_active(peer))
    }

    /// Whether `peer` is linked and supports pub/sub.
    pub(crate) fn is_peer_active(&self, peer: MemberIndex) -> bool {
        self.peer_sync(peer).is_active.load(Ordering::Acquire)
    }

    /// Whether all linked peers support pub/sub.
    pub fn is_supported_by_all(&self) -> bool {
        self.cluster
            .peers()
            .all(|peer| self.is_peer_active(peer) || self.replication.outbox(peer).is_none())
    }

    fn peer_sync(&self, peer: MemberIndex) -> &PeerSubscriptionSync {
        &self.peers[usize::from(peer)]
    }

    /// Sends frames to `peer`. On failure closes the link, so that the full state is sent again.
    pub(super) fn send(&self, peer: MemberIndex, frames: &[u8]) {
        if self.replication.outbox(peer).is_some_and(|link| link.append(frames, 0).is_err()) {
            self.replication.close_link(peer);
        }
    }

    /// Sends the full state over a new link to `peer`.
    pub(crate) fn link_up(&self, peer: MemberIndex) {
        self.forget_redirects(peer);
        let mut unsent = self.unsent.lock();
        let mut frames = BytesMut::new();
        for (kind, name, count) in self.subscriptions.read().local_counts() {
            unsent.record(kind, name, count as u32);
            if unsent.body.len() >= BODY_SIZE {
                unsent.encode(&mut frames);
            }
        }
        let since = *self.notify_config.since.lock();
        if since > UnixMs(0) {
            unsent.record_notify_config(self.notify_classes(), since);
        }
        if self.tracker_count() > 0 {
            unsent.record_trackers(self.tracker_count());
        }
        let own = self.monitoring.of(self.cluster.routes.me());
        unsent.record_monitors(own.monitors.load(Ordering::Relaxed));
        unsent.record_slowlog_threshold(own.slowlog_threshold_us.load(Ordering::Relaxed));
        unsent.encode(&mut frames);
        self.peer_sync(peer).past_barrier.store(0, Ordering::Release);
        self.peer_sync(peer).acknowledged.store(0, Ordering::Release);
        self.peer_sync(peer).is_active.store(true, Ordering::Release);
        self.send(peer, &frames);
        // It has sent no invalidations for the keys that were read without it.
        self.invalidate_all();
    }

    /// Invalidates all keys while a member runs whose invalidations cannot arrive.
    pub(crate) fn poll_cut_links(&self) {
        if self.tracker_count() > 0 && self.cluster.member_behind_cut_link().is_some() {
            self.invalidate_all();
        }
    }

    /// Drops the subscribers of `peer`, whose link has closed.
    pub(crate) fn link_down(&self, peer: MemberIndex) {
        if self.peer_sync(peer).is_active.swap(false, Ordering::AcqRel) {
            self.subscriptions.write().remove_peer(peer);
            self.tracking.set_peer_count(peer, 0);
            self.monitoring.of(peer).monitors.store(0, Ordering::Relaxed);
            // Invalidations from that peer may have been lost.
            self.invalidate_all();
            self.end_redirects(peer);
            self.confirmed.notify_waiters();
        }
    }

    /// Applies and acknowledges a peer's subscription changes.
    pub(crate) fn on_peer_subscriptions(
        &self,
        batch: &mut Batch,
        peer: MemberIndex,
        upto: u64,
        body: &[u8],
    ) {
        if let Err(why) = self.apply_peer_subscriptions(peer, body) {
            error!(%why, "invalid subscription update from a peer");
        }
        batch.to(peer).send(&Message::SubscriptionsAck { upto });
    }

    fn apply_peer_subscriptions(&self, peer: MemberIndex, body: &[u8]) -> Result<(), WireError> {
        let mut subscriptions = self.subscriptions.write();
        let mut cursor = Cursor::new(body);
        while !cursor.is_empty() {
            let (kind, count, name) = (cursor.u8()?, cursor.u32()?, cursor.bytes()?);
            if kind == NOTIFY_CONFIG {
                let since =
                    name.try_into().map_err(|_| WireError::Malformed("time of a setting"))?;
                self.notify_config.merge(
                    EventClassSet::from_bits(count as u16),
                    UnixMs(u64::from_le_bytes(since)),
                );
                continue;
            }
            if kind == TRACKERS {
                self.tracking.set_peer_count(peer, count);
                continue;
            }
            if kind == MONITORS || kind == SLOWER_THAN {
                let interest = self.monitoring.of(peer);
                let field = if kind == MONITORS {
                    &interest.monitors
                } else {
                    &interest.slowlog_threshold_us
                };
                field.store(count, Ordering::Relaxed);
                continue;
            }
            let kind = ChannelKind::of(kind).ok_or(WireError::Malformed("kind of channel"))?;
            if !subscriptions.set_peer_count(peer, kind, &Bytes::copy_from_slice(name), count) {
                return Err(WireError::Malformed("number of channels"));
            }
        }
        Ok(())
    }

    /// Records that `peer` has applied all changes up to `upto`.
    pub(crate) fn on_subscriptions_ack(&self, peer: MemberIndex, upto: u64) {
        self.peer_sync(peer).acknowledged.fetch_max(upto, Ordering::AcqRel);
        self.confirmed.notify_waiters();
    }

    /// Waits until all responsive peers have applied `change`, so that messages published there
    /// from then on respect it.
    pub async fn wait_until_synced(&self, change: u64) {
        self.wait_for_acks(|_| change).await;
    }

    /// Sends a barrier behind the messages that the batch has just sent, for their publishers.
    pub(crate) fn send_barrier(&self, batch: &mut Batch) {
        let is_recipient = |peer: &MemberIndex| batch.publishers.iter().any(|it| it.1 == *peer);
        let barrier =
            self.send_change(&mut self.unsent.lock(), self.active_peers().filter(is_recipient));
        batch.publishers.drain(..).for_each(|(client, peer)| client.add_barrier(peer, barrier));
    }

    /// Waits until the responsive peers have received the messages before these barriers. The
    /// kernel drops what it has not sent when a process is killed, so a write is not enough.
    pub async fn wait_until_received(&self, mut barriers: MessageBarriers) {
        barriers.retain(|&(peer, _)| !self.peer_sync(peer).is_overdue());
        let last_of = |peer| barriers.iter().filter(|it| it.0 == peer).map(|it| it.1).max();
        self.wait_for_acks(|peer| last_of(peer).unwrap_or(0)).await;
        for (peer, barrier) in barriers {
            self.peer_sync(peer).past_barrier.fetch_max(barrier, Ordering::AcqRel);
        }
    }

    async fn wait_for_acks(&self, change_of: impl Fn(MemberIndex) -> u64) {
        let is_down = |peer| self.cluster.routes.reachability(peer) == Reachability::Down;
        let is_acknowledged = || {
            self.active_peers()
                .all(|peer| self.peer_sync(peer).has_acknowledged(change_of(peer)) || is_down(peer))
        };
        let acknowledged = async {
            loop {
                let mut more = std::pin::pin!(self.confirmed.notified());
                more.as_mut().enable();
                if is_acknowledged() {
                    return;
                }
                more.await;
            }
        };
        if !is_acknowledged() {
            // A peer that does not respond in time is about to be declared dead.
            let _ = timeout(SYNC_TIMEOUT, acknowledged).await;
        }
    }
}
