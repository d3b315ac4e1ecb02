//! Client-side caching (CLIENT TRACKING): records which connections cache which keys, and sends
//! invalidations.
//!
//! ```text
//!  n2: GET k ─► k is tracked for the client ─► n1 runs it ─► reply
//!  n1: SET k ─► all nodes with tracking clients ─► n2: who tracks k? ─► "invalidate k", once
//! ```
//!
//! A key is tracked before it is read, and invalidations are queued behind the replies to all of
//! the connection's earlier requests. So no change is missed, and no invalidation arrives before
//! the value that it invalidates. When a link breaks, changes may have been missed, and all
//! tracking clients must flush their caches.
//!
//! The keys that a script reads are known only where it runs. Its coordinator tracks each key, or
//! sends it to the client's node, while it holds the key's lock, so tracking precedes the
//! invalidation for any later change.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::{Bytes, BytesMut};
use smallvec::SmallVec;

use crate::common::batch::Batch;
use crate::common::blocked_clients::BlockedAt;
use crate::common::keyspace_events::{BroadcastKey, Invalidation, KeyspaceEvents};
use crate::common::reply_queue::ReplyQueue;
use crate::common::slab::SlabKey;
use kvorum_base::id::MemberIndex;
use kvorum_command::acl::user::User;
use kvorum_coordinator::member_set::AtomicMemberSet;
use kvorum_peer::message::Message;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_ring::database::name_of;
use kvorum_runtime::lock::{Mutex, MutexGuard, RwLock};

use super::PubSub;
use super::redirect::Listener;

/// Peer message kind, in place of a channel kind: a key has changed.
pub(super) const KEY_CHANGED: u8 = 3;

/// Peer message kind: all keys were flushed.
pub(super) const ALL_FLUSHED: u8 = 4;

/// Peer message kind: a forwarded script has read a key. Earlier releases ignore it.
pub(super) const READ_BY_SCRIPT: u8 = 7;

/// The channel on which RESP2 connections receive invalidations.
const CHANNEL: &[u8] = b"__redis__:invalidate";

/// A connection with tracking enabled.
#[derive(Debug)]
pub struct Tracker {
    /// The tracking connection.
    client: Arc<ReplyQueue>,
    /// Changed in place by another CLIENT TRACKING ON, because the tracked keys stay tracked.
    pub options: RwLock<TrackerOptions>,
    has_ended: AtomicBool,
    /// Whether it was sent a full invalidation and has read nothing since.
    is_cache_empty: AtomicBool,
}

/// Which invalidations a tracking connection wants, and where.
#[derive(Debug, Default)]
pub struct TrackerOptions {
    /// The connection that receives the invalidations instead, and its client id.
    pub redirect: Option<(u64, Listener)>,
    /// In broadcast mode, the prefixes whose keys are invalidated whether or not they were read;
    /// `None`: only keys that were read.
    pub prefixes: Option<Vec<Bytes>>,
    /// Whether its own writes cause no invalidation (NOLOOP).
    pub is_noloop: bool,
    /// Its user, if that is restricted. A broadcast names only keys that the user may read.
    pub user: Option<Arc<User>>,
}

impl Tracker {
    /// Creates a tracker with no tracked keys.
    pub fn new(client: Arc<ReplyQueue>, options: TrackerOptions) -> Tracker {
        let (has_ended, is_cache_empty) = (AtomicBool::new(false), AtomicBool::new(false));
        Tracker { client, options: RwLock::new(options), has_ended, is_cache_empty }
    }

    /// Whether it is in broadcast mode.
    pub fn is_broadcast(&self) -> bool {
        self.options.read().prefixes.is_some()
    }

    /// The id of the client that receives the invalidations instead; 0 if none.
    pub fn redirect_id(&self) -> u64 {
        self.options.read().redirect.as_ref().map_or(0, |(id, _)| *id)
    }

    /// Whether that client has disconnected.
    pub fn is_redirect_broken(&self) -> bool {
        self.options.read().redirect.as_ref().is_some_and(|(_, target)| target.is_closed())
    }

    /// Whether NOLOOP hides the changes that `origin` makes.
    fn is_muted_for(&self, options: &TrackerOptions, origin: Option<&Arc<ReplyQueue>>) -> bool {
        options.is_noloop
            && origin.is_some_and(|origin| connection_id(origin) == connection_id(&self.client))
    }

    /// For each prefix that matches any of the sorted `keys`, the distinct names to invalidate.
    fn names_by_prefix<'k>(&self, keys: &'k [BroadcastKey]) -> Vec<Vec<&'k [u8]>> {
        let options = self.options.read();
        let names_of = |prefix: &Bytes| {
            let first = keys.partition_point(|key| key.name[..] < prefix[..]);
            let mut names: Vec<_> = keys[first..]
                .iter()
                .take_while(|key| key.name.starts_with(prefix))
                .filter(|key| !self.is_muted_for(&options, key.origin.as_ref()))
                .map(|key| &key.name[..])
                .filter(|name| options.user.as_ref().is_none_or(|user| user.can_read(name)))
                .collect();
            names.dedup();
            names
        };
        options.prefixes.iter().flatten().map(names_of).filter(|names| !names.is_empty()).collect()
    }
}

type TrackerList = SmallVec<Arc<Tracker>, 1>;

/// The trackers of each key, by stored name.
type TrackedKeys = HashMap<Box<[u8]>, TrackerList>;

/// The node's tracking connections and the keys that they cache.
#[derive(Debug, Default)]
pub(super) struct TrackingTable {
    /// Peers with tracking clients.
    peers: AtomicMemberSet,
    local_count: AtomicUsize,
    /// Whether any local tracker is in broadcast mode.
    has_broadcast: AtomicBool,
    all: RwLock<Vec<Arc<Tracker>>>,
    keys: Mutex<TrackedKeys>,
    /// Maximum number of tracked keys; 0: no limit.
    keys_max: AtomicUsize,
    /// The connections that cache what their latest script reads, by [`connection_id`].
    scripting: Mutex<HashMap<usize, Arc<Tracker>>>,
}

/// Identifies a connection for as long as its tracker holds it.
fn connection_id(replies: &Arc<ReplyQueue>) -> usize {
    Arc::as_ptr(replies.caller.as_ref().unwrap_or(replies)).addr()
}

/// Tracking statistics.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TrackingStats {
    /// Connections with tracking enabled.
    pub clients: usize,
    /// Tracked keys.
    pub keys: usize,
    /// Pairs of key and connection; several connections may track one key.
    pub items: usize,
    /// Broadcast prefixes.
    pub prefixes: usize,
}

impl TrackingTable {
    /// Whether any client in the cluster has tracking enabled.
    pub(super) fn is_any(&self) -> bool {
        self.local_count.load(Ordering::Relaxed) > 0 || self.peers.count() > 0
    }

    fn peers(&self) -> impl Iterator<Item = MemberIndex> + use<> {
        self.peers.load().iter()
    }

    fn is_at(&self, peer: MemberIndex) -> bool {
        self.peers().any(|other| other == peer)
    }

    /// Records the number of tracking clients on `peer`.
    pub(super) fn set_peer_count(&self, peer: MemberIndex, count: u32) {
        self.peers.set(peer, count > 0);
    }
}

impl PubSub {
    /// Enables tracking for a connection. Pass the returned change number to
    /// [`PubSub::wait_until_synced`] to wait for the peers.
    pub fn track(&self, tracker: &Arc<Tracker>) -> u64 {
        self.update_trackers(|all| all.push(tracker.clone()))
    }

    /// Disables tracking for a connection.
    pub fn untrack(&self, tracker: &Arc<Tracker>) -> u64 {
        tracker.has_ended.store(true, Ordering::Relaxed);
        self.track_script(tracker, false);
        self.update_trackers(|all| all.retain(|other| !Arc::ptr_eq(other, tracker)))
    }

    fn update_trackers(&self, change: impl FnOnce(&mut Vec<Arc<Tracker>>)) -> u64 {
        let mut unsent = self.unsent.lock();
        let mut all = self.tracking.all.write();
        let before = all.len();
        change(&mut all);
        self.tracking.local_count.store(all.len(), Ordering::Relaxed);
        let has_broadcast = all.iter().any(|tracker| tracker.is_broadcast());
        self.tracking.has_broadcast.store(has_broadcast, Ordering::Relaxed);
        if all.is_empty() {
            self.tracking.keys.lock().clear();
        }
        if (before == 0) != all.is_empty() {
            unsent.record_trackers(all.len());
        }
        drop(all);
        self.broadcast(&mut unsent)
    }

    /// The number of local connections with tracking enabled.
    pub(super) fn tracker_count(&self) -> usize {
        self.tracking.local_count.load(Ordering::Relaxed)
    }

    /// Statistics of this node's tracking table.
    pub fn tracking_stats(&self) -> TrackingStats {
        let all = self.tracking.all.read();
        let prefixes =
            all.iter().flat_map(|tracker| tracker.options.read().prefixes.as_ref().map(Vec::len));
        let prefixes = prefixes.sum();
        let keys = self.tracking.keys.lock();
        let items = keys.values().map(SmallVec::len).sum();
        TrackingStats { clients: all.len(), keys: keys.len(), items, prefixes }
    }

    /// Tracks a key that the connection is about to read.
    pub fn track_key(&self, tracker: &Arc<Tracker>, key: &[u8]) {
        tracker.is_cache_empty.store(false, Ordering::Relaxed);
        let mut keys = self.tracking.keys.lock();
        let trackers = keys.entry(key.into()).or_default();
        trackers.retain(|other| !other.has_ended.load(Ordering::Relaxed));
        if !trackers.iter().any(|other| Arc::ptr_eq(other, tracker)) {
            trackers.push(tracker.clone());
        }
        self.evict_tracked_keys(keys, Some(key));
    }

    /// Sets the maximum number of tracked keys; 0: no limit.
    pub fn set_tracked_keys_max(&self, count: usize) {
        self.tracking.keys_max.store(count, Ordering::Relaxed);
        self.evict_tracked_keys(self.tracking.keys.lock(), None);
    }

    /// Invalidates arbitrary keys other than `spared`, until the table is within its limit.
    fn evict_tracked_keys(&self, mut keys: MutexGuard<'_, TrackedKeys>, spared: Option<&[u8]>) {
        let keys_max = self.tracking.keys_max.load(Ordering::Relaxed);
        if keys_max == 0 || keys.len() <= keys_max {
            return;
        }
        let excess = keys.len() - keys_max;
        let evicted: Vec<_> =
            keys.extract_if(|key, _| Some(&key[..]) != spared).take(excess).collect();
        drop(keys);
        for (key, trackers) in evicted {
            trackers.iter().for_each(|keeper| self.invalidate(keeper, Some(&[name_of(&key)])));
        }
    }

    /// Sets whether the keys that a connection's next script or transaction reads are tracked. Its
    /// earlier ones have already run (`server/session/key_order.rs`).
    pub fn track_script(&self, tracker: &Arc<Tracker>, is_tracked: bool) {
        let mut scripting = self.tracking.scripting.lock();
        if is_tracked {
            tracker.is_cache_empty.store(false, Ordering::Relaxed);
            scripting.insert(connection_id(&tracker.client), tracker.clone());
        } else {
            scripting.remove(&connection_id(&tracker.client));
        }
    }

    /// A script is about to read `keys`, whose locks it holds.
    pub(crate) fn record_script_reads<'k>(
        &self,
        events: &KeyspaceEvents,
        keys: impl Iterator<Item = &'k [u8]>,
    ) {
        match (events.forwarded, &events.session) {
            (Some((peer, id)), _) if self.tracking.is_at(peer) => {
                let (text, mut frames) = (&id.to_le_bytes()[..], BytesMut::new());
                for channel in keys {
                    Message::Publish { kind: READ_BY_SCRIPT, channel, text }.encode(&mut frames);
                }
                self.send(peer, &frames);
            }
            (None, Some(origin)) if self.tracker_count() > 0 => {
                keys.for_each(|key| self.track_script_key(origin, key));
            }
            _ => {}
        }
    }

    pub(super) fn track_script_key(&self, origin: &Arc<ReplyQueue>, key: &[u8]) {
        let tracker = self.tracking.scripting.lock().get(&connection_id(origin)).cloned();
        if let Some(tracker) = tracker {
            self.track_key(&tracker, key);
        }
    }

    /// A script from `peer` is passed on to another coordinator, which cannot report its reads to
    /// that peer: the clients there must drop their caches once they have the reply.
    pub(crate) fn lose_script_reads(&self, batch: &mut Batch, peer: MemberIndex) {
        if self.tracking.is_at(peer) {
            batch.to(peer).send(&Message::Publish { kind: ALL_FLUSHED, channel: &[], text: &[] });
        }
    }

    /// Sends the invalidation for one of the batch's changes to peers and local clients.
    pub(super) fn send_invalidation(&self, batch: &mut Batch, changed: &Invalidation) {
        let (kind, channel, forwarded) = match changed {
            Invalidation::Key(key, forwarded, _) => (KEY_CHANGED, &key[..], *forwarded),
            Invalidation::Merged(key) => (KEY_CHANGED, &key[..], None),
            Invalidation::All => (ALL_FLUSHED, &[][..], None),
        };
        for peer in self.tracking.peers() {
            // A third region may not have the write yet.
            if matches!(changed, Invalidation::Merged(_)) && self.cluster.routes.is_remote(peer) {
                continue;
            }
            // The request id lets the forwarding peer identify the writer, for NOLOOP.
            let number =
                forwarded.filter(|(origin, _)| *origin == peer).map(|(_, id)| id.to_le_bytes());
            let text = number.as_ref().map_or(&[][..], |number| &number[..]);
            batch.to(peer).send(&Message::Publish { kind, channel, text });
        }
        match changed {
            Invalidation::Key(key, _, origin) => self.invalidate_key(batch, key, origin.as_ref()),
            Invalidation::Merged(key) => self.invalidate_key(batch, key, None),
            Invalidation::All => self.invalidate_all(),
        }
    }

    /// Handles a peer's change of `key`. If `origin` has caused it, `request_id` names its request.
    pub(super) fn on_key_changed(
        &self,
        batch: &mut Batch,
        key: &[u8],
        request_id: &[u8],
        origin: Option<&Arc<ReplyQueue>>,
    ) {
        if let (Some(origin), Ok(id)) = (origin, request_id.try_into()) {
            origin.mark_served(BlockedAt::Remote(SlabKey::of_forward(u64::from_le_bytes(id))));
        }
        self.invalidate_key(batch, key, origin);
    }

    /// Invalidates `key` for the local clients that track it, and stops tracking it. Clients in
    /// broadcast mode get it at the end of the batch.
    fn invalidate_key(&self, batch: &mut Batch, key: &[u8], origin: Option<&Arc<ReplyQueue>>) {
        if self.tracker_count() == 0 {
            return;
        }
        let name = name_of(key);
        let mut keys = self.tracking.keys.lock();
        let (muted, trackers): (TrackerList, TrackerList) =
            (keys.remove(key).into_iter().flatten())
                .partition(|tracker| tracker.is_muted_for(&tracker.options.read(), origin));
        // The writer receives no invalidation, and its next read may be tracked already.
        if !muted.is_empty() {
            keys.insert(key.into(), muted);
        }
        drop(keys);
        trackers.iter().for_each(|tracker| self.invalidate(tracker, Some(&[name])));
        if self.tracking.has_broadcast.load(Ordering::Relaxed) {
            batch
                .events
                .broadcast_keys
                .push(BroadcastKey { name: name.into(), origin: origin.cloned() });
        }
    }

    /// Sends each local client in broadcast mode one message for each prefix with changed `keys`.
    pub(super) fn invalidate_prefixes(&self, mut keys: Vec<BroadcastKey>) {
        keys.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        for tracker in self.tracking.all.read().iter() {
            for names in tracker.names_by_prefix(&keys) {
                self.invalidate(tracker, Some(&names));
            }
        }
    }

    /// Invalidates all keys for all local clients.
    pub(crate) fn invalidate_all(&self) {
        if self.tracker_count() == 0 {
            return;
        }
        self.tracking.keys.lock().clear();
        let all = self.tracking.all.read().clone();
        // Several nodes may report the same FLUSHALL.
        let needs_flush = |tracker: &&Arc<Tracker>| {
            !tracker.is_cache_empty.swap(true, Ordering::Relaxed) || tracker.is_broadcast()
        };
        all.iter().filter(needs_flush).for_each(|tracker| self.invalidate(tracker, None));
    }

    /// Pushes an invalidation for some keys, or for all.
    fn invalidate(&self, tracker: &Tracker, names: Option<&[&[u8]]>) {
        if tracker.has_ended.load(Ordering::Relaxed) {
            return;
        }
        let options = tracker.options.read();
        match &options.redirect {
            Some((id, listener)) if listener.is_closed() => {
                self.report_broken_redirect(&tracker.client, *id)
            }
            Some((id, Listener::Remote { peer, .. })) => self.send_redirected(*peer, *id, names),
            Some((_, Listener::Local(target))) => self.push_invalidation(target, true, names),
            None => self.push_invalidation(&tracker.client, false, names),
        }
    }

    /// Announces a tracker to the node of its listener. Call after its options were set.
    pub fn announce_redirect(&self, tracker: &Tracker) {
        if let Some((id, Listener::Remote { peer, .. })) = tracker.options.read().redirect {
            self.send_redirected(peer, id, Some(&[]));
            // The link may have closed before the tracker was registered.
            if !self.is_peer_active(peer) {
                tracker.client.disconnect();
            }
        }
    }

    /// Handles a peer's report that an invalidation has not reached the listener `id`.
    pub(super) fn on_listener_gone(&self, id: u64) {
        for tracker in self.tracking.all.read().iter() {
            if let Some((own, Listener::Remote { is_closed, .. })) =
                &tracker.options.read().redirect
                && *own == id
            {
                is_closed.store(true, Ordering::Relaxed);
                self.report_broken_redirect(&tracker.client, id);
            }
        }
    }

    /// Closes the connections that redirect to a client of `lost`.
    pub(super) fn disconnect_trackers_of(&self, lost: MemberIndex) {
        for tracker in self.tracking.all.read().iter() {
            if let Some((_, Listener::Remote { peer, .. })) = tracker.options.read().redirect
                && peer == lost
            {
                tracker.client.disconnect();
            }
        }
    }

    /// In RESP2 only a subscriber can tell an invalidation from a reply.
    pub(super) fn push_invalidation(
        &self,
        target: &ReplyQueue,
        is_redirected: bool,
        names: Option<&[&[u8]]>,
    ) {
        let protocol = target.protocol();
        let mut push = Reply::new(protocol);
        match protocol {
            Protocol::Resp3 => {
                push.push(2);
                push.bulk(b"invalidate");
            }
            Protocol::Resp2 if is_redirected && target.is_subscriber() => {
                push.push(3);
                push.bulk(b"message");
                push.bulk(CHANNEL);
            }
            Protocol::Resp2 => return,
        }
        match names {
            Some(names) => {
                push.array(names.len());
                names.iter().for_each(|name| push.bulk(name));
            }
            None if protocol == Protocol::Resp3 => push.null(),
            None => push.null_array(),
        }
        target.push_and_wake(&push.bytes.freeze(), self.push_limit.load(Ordering::Relaxed));
    }

    /// Notifies a RESP3 client that an invalidation is lost, because the client `id` has gone.
    fn report_broken_redirect(&self, client: &ReplyQueue, id: u64) {
        if client.protocol() == Protocol::Resp3 {
            let mut push = Reply::new(Protocol::Resp3);
            push.push(2);
            push.bulk(b"tracking-redir-broken");
            push.integer(id as i64);
            client.push_and_wake(&push.bytes.freeze(), self.push_limit.load(Ordering::Relaxed));
        }
    }
}
