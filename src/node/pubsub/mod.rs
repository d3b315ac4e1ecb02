//! Cluster-wide publish/subscribe.
//!
//! ```text
//!  n1: SUBSCRIBE a ─► table ─► sent to n2, n3 ─► acknowledged ─► reply to the client
//!  n2: PUBLISH a 1 ─► table: one at n1 ─► batch ─► link ─► n1: table ─► batch ─► client
//! ```
//!
//! A message is sent only to nodes with subscribers, at most once, and over one link, so the
//! messages of one publisher stay in order.
//!
//! Invariant: a node that has acknowledged a change number knows all subscriptions as of that
//! change.

mod introspect;
pub(super) mod monitor;
mod notify_config;
pub mod redirect;
mod subscription_sync;
mod subscriptions;
pub mod tracking;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::{Bytes, BytesMut};
use tokio::sync::Notify;

use kvorum_base::id::{MemberIndex, VnodeId};
use kvorum_peer::message::{Message, PUBLISH_TO_ALL};
use kvorum_ring::topology::MEMBERS_MAX;
use kvorum_runtime::error;
use kvorum_runtime::lock::{Mutex, RwLock};

use super::cluster::Cluster;
use super::common::batch::Batch;
use super::common::expired_events::ExpiredEvents;
use super::common::publish_batch::{ChannelKind, PendingMessage, PublishBatch};
use super::common::reply_queue::ReplyQueue;
use super::replication::Replication;

use monitor::{MonitorState, SCRIPT_CALL, SLOW_COMMAND};
use notify_config::NotifyConfig;
use redirect::{REDIRECT_BROKEN, REDIRECTED_FLUSH, REDIRECTED_KEYS, RemoteListeners};
use subscription_sync::{PeerSubscriptionSync, UnsentChanges};
use subscriptions::SubscriptionTable;
use tracking::{ALL_FLUSHED, KEY_CHANGED, READ_BY_SCRIPT, TrackingTable};

/// The node's pub/sub state: subscriptions, client tracking, keyspace event settings and monitors.
pub struct PubSub {
    cluster: Arc<Cluster>,
    replication: Arc<Replication>,
    subscriptions: RwLock<SubscriptionTable>,
    /// Locked before the subscription table, so that peers receive changes in order.
    unsent: Mutex<UnsentChanges>,
    /// Sync state of each peer, by member index.
    peers: Box<[PeerSubscriptionSync]>,
    /// Notified when a peer acknowledges more changes.
    confirmed: Notify,
    /// Maximum bytes of pushed messages that a connection may leave unread.
    push_limit: AtomicUsize,
    notify_config: NotifyConfig,
    tracking: TrackingTable,
    listeners: RemoteListeners,
    monitoring: MonitorState,
    pub(super) expired_events: Arc<ExpiredEvents>,
}

/// The recipients of a published message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PublishResult {
    /// Number of recipients in the whole cluster.
    pub count: usize,
    /// Whether any of them is on another node.
    pub has_remote: bool,
}

impl PubSub {
    /// Creates the state with no subscribers.
    pub(super) fn new(cluster: &Arc<Cluster>, replication: &Arc<Replication>) -> PubSub {
        PubSub {
            cluster: cluster.clone(),
            replication: replication.clone(),
            subscriptions: RwLock::default(),
            unsent: Mutex::default(),
            peers: (0..MEMBERS_MAX).map(|_| PeerSubscriptionSync::default()).collect(),
            confirmed: Notify::new(),
            push_limit: AtomicUsize::new(usize::MAX),
            notify_config: NotifyConfig::default(),
            tracking: TrackingTable::default(),
            listeners: RemoteListeners::default(),
            monitoring: MonitorState::new(),
            expired_events: Arc::default(),
        }
    }

    /// Sets the maximum bytes of pushed messages that a connection may leave unread; 0: no limit.
    pub fn set_push_limit(&self, bytes: usize) {
        self.push_limit.store(if bytes == 0 { usize::MAX } else { bytes }, Ordering::Relaxed);
    }

    /// Subscribes a connection to `names`. Pass the returned change number to
    /// [`PubSub::wait_until_synced`] to wait for the peers.
    ///
    /// # Errors
    /// The subscription table is full. Nothing was changed.
    pub fn subscribe(
        &self,
        client: &Arc<ReplyQueue>,
        kind: ChannelKind,
        names: &BTreeSet<Bytes>,
    ) -> Result<u64, &'static str> {
        let mut unsent = self.unsent.lock();
        let mut subscriptions = self.subscriptions.write();
        if !subscriptions.has_capacity(names) {
            return Err("ERR too many channel and pattern subscriptions on this node");
        }
        for name in names {
            let count = subscriptions.subscribe(client, kind, name);
            unsent.record(kind, name, count);
        }
        drop(subscriptions);
        Ok(self.broadcast(&mut unsent))
    }

    /// Unsubscribes a connection from `names` and returns the change number.
    pub fn unsubscribe(
        &self,
        client: &Arc<ReplyQueue>,
        kind: ChannelKind,
        names: &BTreeSet<Bytes>,
    ) -> u64 {
        let mut unsent = self.unsent.lock();
        let mut subscriptions = self.subscriptions.write();
        for name in names {
            let count = subscriptions.unsubscribe(client, kind, name);
            unsent.record(kind, name, count);
        }
        drop(subscriptions);
        self.broadcast(&mut unsent)
    }

    /// Queues a message for delivery at the end of the batch, and returns its recipients. The
    /// `publisher`, which an event lacks, gets barriers for [`PubSub::wait_until_received`].
    pub fn publish(
        &self,
        batch: &mut Batch,
        publisher: Option<&Arc<ReplyQueue>>,
        (kind, channel, payload): (ChannelKind, &[u8], &[u8]),
    ) -> PublishResult {
        let recipients = self.subscriptions.read().find(kind, channel);
        let result = PublishResult {
            count: recipients.count,
            has_remote: recipients.peers().next().is_some(),
        };
        for peer in recipients.peers() {
            batch.to(peer).send(&Message::Publish { kind: kind.code(), channel, text: payload });
            // The link to another region may be far behind.
            if !self.cluster.routes.is_async(peer) {
                record_recipient(batch, publisher, peer);
            }
        }
        if recipients.has_local() {
            batch.publishes.add(kind, channel, payload, recipients.channel, recipients.patterns);
        }
        result
    }

    /// Waits until the batch's events have been sent to all peers with subscribers, so that a
    /// client causes them no faster than the links carry them.
    pub async fn throttle_events(&self, batch: &mut Batch) {
        for peer in std::mem::take(&mut batch.event_peers) {
            if let Some(link) = self.replication.outbox(peer) {
                link.wait_until_sent().await;
            }
        }
    }

    /// Whether any client in the cluster has tracking enabled.
    pub(super) fn has_trackers(&self) -> bool {
        self.tracking.is_any()
    }

    /// The number of subscribers that would receive a message now.
    pub(super) fn subscriber_count(&self, kind: ChannelKind, channel: &[u8]) -> usize {
        self.subscriptions.read().find(kind, channel).count
    }

    /// Handles a peer's message for local subscribers. `origin` is the client whose request caused
    /// it, if known.
    pub(super) fn on_peer_publish(
        &self,
        batch: &mut Batch,
        (kind, channel, payload): (u8, &[u8], &[u8]),
        origin: Option<&Arc<ReplyQueue>>,
    ) {
        if kind & PUBLISH_TO_ALL != 0 {
            if let Some(kind) = ChannelKind::of(kind & !PUBLISH_TO_ALL) {
                let (channel, payload) = (channel.into(), payload.into());
                batch.forwarded_messages.push(PendingMessage { kind, channel, payload });
            }
            return;
        }
        match kind {
            KEY_CHANGED => return self.on_key_changed(batch, channel, payload, origin),
            ALL_FLUSHED => return self.invalidate_all(),
            SCRIPT_CALL => return self.feed_monitors(channel.to_vec()),
            SLOW_COMMAND => return self.on_slow_report(channel, origin),
            READ_BY_SCRIPT => {
                return origin
                    .into_iter()
                    .for_each(|origin| self.track_script_key(origin, channel));
            }
            EXPIRY_WATERMARKS => return self.merge_expiry_watermarks(channel),
            _ => {}
        }
        let Some(kind) = ChannelKind::of(kind) else { return };
        let recipients = self.subscriptions.read().find(kind, channel);
        if recipients.has_local() {
            batch.publishes.add(kind, channel, payload, recipients.channel, recipients.patterns);
        }
    }

    /// Handles a peer's message if it is about a redirect, and returns whether it is.
    pub(super) fn try_redirect(&self, peer: MemberIndex, message: (u8, &[u8], &[u8])) -> bool {
        let is_redirect = matches!(message.0, REDIRECTED_KEYS | REDIRECTED_FLUSH | REDIRECT_BROKEN);
        if is_redirect {
            self.on_redirect_message(peer, message);
        }
        is_redirect
    }

    /// Whether a peer's message may make its recipients read what that peer's region has written.
    pub(super) fn may_announce_write(&self, (kind, channel, payload): (u8, &[u8], &[u8])) -> bool {
        let (cluster, routes) = (&self.cluster, &self.cluster.routes);
        match kind {
            // With a payload, it belongs to the reply to a request that this node has forwarded.
            KEY_CHANGED => {
                let vnode = cluster.vnode_of(channel);
                payload.is_empty() && vnode.0 < routes.vnodes() && routes.is_home_any(vnode)
            }
            _ => kind == ALL_FLUSHED || ChannelKind::of(kind).is_some(),
        }
    }

    /// Disconnects the local subscribers of a peer's message, like those that read too slowly.
    pub(super) fn disconnect_recipients(&self, (kind, channel, _): (u8, &[u8], &[u8])) {
        let Some(kind) = ChannelKind::of(kind) else { return };
        let recipients = self.subscriptions.read().find(kind, channel);
        let mut overflow = PublishBatch::default();
        overflow.add(kind, channel, &[], recipients.channel, recipients.patterns);
        overflow.deliver(0);
    }

    /// Publishes the batch's invalidations and keyspace events, and the messages of its successful
    /// transactions.
    pub(super) fn publish_pending(&self, batch: &mut Batch) {
        for changed in std::mem::take(&mut batch.events.changed) {
            self.send_invalidation(batch, &changed);
        }
        if !batch.events.broadcast_keys.is_empty() {
            self.invalidate_prefixes(std::mem::take(&mut batch.events.broadcast_keys));
        }
        if batch.events.messages.is_empty() && batch.committed_messages.is_empty() {
            return;
        }
        let events = (std::mem::take(&mut batch.events.messages), None);
        for (mut messages, reply) in
            std::iter::once(events).chain(std::mem::take(&mut batch.committed_messages))
        {
            if let Some((replies, position)) = &reply {
                replies.hold_messages(*position, &mut messages);
            }
            self.publish_all(batch, reply.as_ref().map(|(replies, _)| replies), messages);
        }
    }

    pub(crate) fn publish_all(
        &self,
        batch: &mut Batch,
        publisher: Option<&Arc<ReplyQueue>>,
        messages: Vec<PendingMessage>,
    ) {
        for PendingMessage { kind, channel, payload } in messages {
            self.publish(batch, publisher, (kind, &channel, &payload));
        }
    }

    /// Delivers the batch's messages to local subscribers.
    pub(super) fn deliver(&self, batch: &mut Batch) {
        if !batch.publishes.is_empty() {
            batch.publishes.deliver(self.push_limit.load(Ordering::Relaxed));
        }
    }
}

/// Records that the batch sends `peer` a message of `publisher`, or else an event.
fn record_recipient(batch: &mut Batch, publisher: Option<&Arc<ReplyQueue>>, peer: MemberIndex) {
    if let Some(publisher) = publisher {
        let mut own = batch.publishers.iter().rev().take_while(|it| Arc::ptr_eq(&it.0, publisher));
        if own.all(|(_, other)| *other != peer) {
            batch.publishers.push((publisher.clone(), peer));
        }
    } else if !batch.event_peers.contains(&peer) {
        batch.event_peers.push(peer);
    }
}

/// The kind of a `Publish` message that carries watermarks. Earlier releases ignore it.
const EXPIRY_WATERMARKS: u8 = 8;

/// Sends the [expiry watermarks](crate::common::expired_events) to peers and merges theirs.
impl PubSub {
    /// Sends the watermarks of `vnodes` to all peers, together with the batch's events.
    pub(crate) fn broadcast_expiry_watermarks(
        &self,
        batch: &mut Batch,
        vnodes: impl Iterator<Item = VnodeId>,
    ) {
        let channel = &self.expired_events.encode(vnodes)[..];
        if channel.is_empty() {
            return;
        }
        for peer in self.cluster.peers().filter(|&peer| self.is_peer_active(peer)) {
            batch.to(peer).send(&Message::Publish { kind: EXPIRY_WATERMARKS, channel, text: &[] });
        }
    }

    /// Sends all watermarks to a peer that is about to coordinate again: it has missed the earlier
    /// ones.
    pub(crate) fn send_expiry_watermarks(&self, peer: MemberIndex) {
        if self.is_peer_active(peer) {
            let (channel, mut frames) =
                (&self.expired_events.encode(self.cluster.vnodes())[..], BytesMut::new());
            Message::Publish { kind: EXPIRY_WATERMARKS, channel, text: &[] }.encode(&mut frames);
            self.send(peer, &frames);
        }
    }

    fn merge_expiry_watermarks(&self, encoded: &[u8]) {
        if let Err(why) = self.expired_events.merge(encoded) {
            error!(%why, "a peer sent malformed expiry watermarks; expired events may repeat");
        }
    }
}
