//! Client-side caching: which connections keep what they have read, and who tells them that it has changed.
//!
//! ```text
//!  n2: GET k ─► noted who keeps k ─► n1 runs it ─► the reply ─────┐
//!  n1: SET k ─► all nodes where anybody keeps anything ─► n2: who keeps k? ─► "invalidate k", once
//! ```
//!
//! A key is noted before it is read, and what a connection is told comes behind the replies to all that it
//! has asked: so no change is missed, and none is told of before the value that it replaces. Where a link breaks,
//! changes may have been missed, and all who keep anything are told to forget everything.
//!
//! Which keys a script reads is known only where it runs. Its coordinator notes each of them, or sends it to the
//! client's node, while it holds the key's lock: so the note precedes the news of any later change.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::{Bytes, BytesMut};
use parking_lot::{Mutex, RwLock};
use smallvec::SmallVec;

use crate::coordinator::seat_set::SharedSeats;
use crate::node::task::batch::{Batch, PeerIndex};
use crate::node::task::notices::{Changed, Notices};
use crate::node::task::posts::Kind;
use crate::node::task::replies::Replies;
use crate::peer::message::Message;
use crate::resp::reply::{Protocol, Reply};
use crate::ring::database::name_of;

use super::Channels;

/// A peer says by this that a key has changed, where others name a kind of channel.
pub(super) const CHANGED: u8 = 3;

/// And by this, that all keys are gone.
pub(super) const CLEARED: u8 = 4;

/// And by this, that a forwarded script has read a key. Earlier releases ignore it.
pub(super) const READ_BY_SCRIPT: u8 = 7;

/// The channel on which RESP2 connections are told.
const CHANNEL: &[u8] = b"__redis__:invalidate";

/// More keys are not noted: one is forgotten for each that comes, and who keeps it is told so.
const KEYS_MAX: usize = 1_000_000;

/// A connection that keeps what it has read.
#[derive(Debug)]
pub struct Tracker {
    /// The connection itself.
    pub own: Arc<Replies>,
    /// Who is told.
    pub to: Arc<Replies>,
    /// It is told of all keys that begin so, whether it has read them or not; none: of what it has read.
    pub prefixes: Option<Vec<Bytes>>,
    /// Whether it is not told of its own changes.
    pub is_deaf_to_itself: bool,
    has_ended: AtomicBool,
    /// Whether it was told to forget everything, and has read nothing since.
    keeps_nothing: AtomicBool,
}

impl Tracker {
    /// One that keeps nothing yet.
    pub fn new(
        own: Arc<Replies>,
        to: Arc<Replies>,
        prefixes: Option<Vec<Bytes>>,
        is_deaf_to_itself: bool,
    ) -> Tracker {
        let (has_ended, keeps_nothing) = (AtomicBool::new(false), AtomicBool::new(false));
        Tracker { own, to, prefixes, is_deaf_to_itself, has_ended, keeps_nothing }
    }

    fn hears_of(&self, name: &[u8]) -> bool {
        self.prefixes.iter().flatten().any(|prefix| name.starts_with(prefix))
    }
}

type Keepers = SmallVec<[Arc<Tracker>; 1]>;

/// See the head of this file.
#[derive(Debug, Default)]
pub(super) struct Tracking {
    /// Peers where anybody keeps anything.
    peers: SharedSeats,
    here: AtomicUsize,
    all: RwLock<Vec<Arc<Tracker>>>,
    /// Who keeps which key, by the names that they are stored under.
    keys: Mutex<HashMap<Box<[u8]>, Keepers>>,
    /// The connections that cache what their latest script reads, by [`connection_id`].
    scripting: Mutex<HashMap<usize, Arc<Tracker>>>,
}

/// Identifies a connection for as long as its tracker holds it.
fn connection_id(replies: &Arc<Replies>) -> usize {
    Arc::as_ptr(replies).addr()
}

/// How much is kept.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Kept {
    /// Connections that keep anything.
    pub clients: usize,
    /// Keys that are noted.
    pub keys: usize,
    /// Notes: a key may be kept by several.
    pub items: usize,
    /// Prefixes.
    pub prefixes: usize,
}

impl Tracking {
    /// Whether anybody in the cluster keeps anything.
    pub(super) fn is_any(&self) -> bool {
        self.here.load(Ordering::Relaxed) > 0 || self.peers.count() > 0
    }

    fn peers(&self) -> impl Iterator<Item = PeerIndex> + use<> {
        self.peers.load().iter()
    }

    fn is_at(&self, peer: PeerIndex) -> bool {
        self.peers().any(|other| other == peer)
    }

    /// So many keep anything at a peer.
    pub(super) fn note_peer(&self, peer: PeerIndex, count: u32) {
        self.peers.set(peer, count > 0);
    }

    /// Who is to be told that a key has changed; they keep it no more.
    fn keepers(&self, key: &[u8]) -> Keepers {
        let mut keepers = self.keys.lock().remove(key).unwrap_or_default();
        let all = self.all.read();
        keepers.extend(all.iter().filter(|tracker| tracker.hears_of(name_of(key))).cloned());
        keepers
    }
}

impl Channels {
    /// A connection begins to keep what it reads. The others know when [`Channels::until_known`] says so of the
    /// number that is answered.
    pub fn track(&self, tracker: &Arc<Tracker>) -> u64 {
        self.change_trackers(|all| all.push(tracker.clone()))
    }

    /// It keeps nothing any more.
    pub fn untrack(&self, tracker: &Arc<Tracker>) -> u64 {
        tracker.has_ended.store(true, Ordering::Relaxed);
        self.track_script(tracker, false);
        self.change_trackers(|all| all.retain(|other| !Arc::ptr_eq(other, tracker)))
    }

    fn change_trackers(&self, change: impl FnOnce(&mut Vec<Arc<Tracker>>)) -> u64 {
        let mut untold = self.untold.lock();
        let mut all = self.tracking.all.write();
        let before = all.len();
        change(&mut all);
        self.tracking.here.store(all.len(), Ordering::Relaxed);
        if all.is_empty() {
            self.tracking.keys.lock().clear();
        }
        if (before == 0) != all.is_empty() {
            untold.note_trackers(all.len());
        }
        drop(all);
        self.tell(&mut untold)
    }

    /// How many connections of this node keep anything.
    pub(super) fn trackers(&self) -> usize {
        self.tracking.here.load(Ordering::Relaxed)
    }

    /// How much this node's connections keep.
    pub fn kept(&self) -> Kept {
        let all = self.tracking.all.read();
        let prefixes = all.iter().flat_map(|tracker| &tracker.prefixes).map(Vec::len).sum();
        let keys = self.tracking.keys.lock();
        let items = keys.values().map(SmallVec::len).sum();
        Kept { clients: all.len(), keys: keys.len(), items, prefixes }
    }

    /// A connection is about to read a key.
    pub fn keep(&self, tracker: &Arc<Tracker>, key: &[u8]) {
        tracker.keeps_nothing.store(false, Ordering::Relaxed);
        let mut keys = self.tracking.keys.lock();
        let forgotten = match keys.len() >= KEYS_MAX && !keys.contains_key(key) {
            true => keys.keys().next().cloned().and_then(|key| keys.remove_entry(&*key)),
            false => None,
        };
        let keepers = keys.entry(key.into()).or_default();
        keepers.retain(|other| !other.has_ended.load(Ordering::Relaxed));
        if !keepers.iter().any(|other| Arc::ptr_eq(other, tracker)) {
            keepers.push(tracker.clone());
        }
        drop(keys);
        if let Some((key, keepers)) = forgotten {
            keepers.iter().for_each(|keeper| self.invalidate(keeper, Some(&key)));
        }
    }

    /// Sets whether the keys are tracked that a connection's next script or transaction reads. Its
    /// earlier ones have run by now (`server/order.rs`).
    pub fn track_script(&self, tracker: &Arc<Tracker>, is_tracked: bool) {
        let mut scripting = self.tracking.scripting.lock();
        if is_tracked {
            tracker.keeps_nothing.store(false, Ordering::Relaxed);
            scripting.insert(connection_id(&tracker.own), tracker.clone());
        } else {
            scripting.remove(&connection_id(&tracker.own));
        }
    }

    /// A script is about to read `keys`, whose locks it holds.
    pub(in crate::node) fn note_script_reads<'k>(
        &self,
        notices: &Notices,
        keys: impl Iterator<Item = &'k [u8]>,
    ) {
        match (notices.forwarded, &notices.session) {
            (Some((peer, id)), _) if self.tracking.is_at(peer) => {
                let (text, mut frames) = (&id.to_le_bytes()[..], BytesMut::new());
                for channel in keys {
                    Message::Posted { kind: READ_BY_SCRIPT, channel, text }.encode(&mut frames);
                }
                self.send(peer, &frames);
            }
            (None, Some(by)) if self.trackers() > 0 => {
                keys.for_each(|key| self.keep_for_script(by, key));
            }
            _ => {}
        }
    }

    pub(super) fn keep_for_script(&self, by: &Arc<Replies>, key: &[u8]) {
        let tracker = self.tracking.scripting.lock().get(&connection_id(by)).cloned();
        if let Some(tracker) = tracker {
            self.keep(&tracker, key);
        }
    }

    /// A script from `peer` is passed on to another coordinator, which cannot report its reads to
    /// that peer: the clients there must drop their caches once they have the reply.
    pub(in crate::node) fn lose_script_reads(&self, batch: &mut Batch, peer: PeerIndex) {
        if self.tracking.is_at(peer) {
            batch.to(peer).send(&Message::Posted { kind: CLEARED, channel: &[], text: &[] });
        }
    }

    /// Tells of what a batch has changed.
    pub(super) fn tell_changed(&self, batch: &mut Batch, changed: &Changed) {
        let (kind, channel, forwarded) = match changed {
            Changed::Key(key, forwarded, _) => (CHANGED, &key[..], *forwarded),
            Changed::All => (CLEARED, &[][..], None),
        };
        for peer in self.tracking.peers() {
            // Who forwarded the request may know by its number who is not told of it.
            let number = forwarded.filter(|(by, _)| *by == peer).map(|(_, id)| id.to_le_bytes());
            let text = number.as_ref().map_or(&[][..], |number| &number[..]);
            batch.to(peer).send(&Message::Posted { kind, channel, text });
        }
        match changed {
            Changed::Key(key, _, by) => self.hear_changed(key, by.as_ref()),
            Changed::All => self.forget_all(),
        }
    }

    /// A key has changed: who keeps it here is told.
    pub(super) fn hear_changed(&self, key: &[u8], by: Option<&Arc<Replies>>) {
        if self.trackers() == 0 {
            return;
        }
        for keeper in self.tracking.keepers(key) {
            let is_own = by.is_some_and(|by| Arc::ptr_eq(by, &keeper.own));
            if !(is_own && keeper.is_deaf_to_itself) {
                self.invalidate(&keeper, Some(key));
            }
        }
    }

    /// Anything may have changed.
    pub(super) fn forget_all(&self) {
        if self.trackers() == 0 {
            return;
        }
        self.tracking.keys.lock().clear();
        let all = self.tracking.all.read().clone();
        // Several nodes may tell of one FLUSHALL.
        let keeps = |keeper: &&Arc<Tracker>| {
            !keeper.keeps_nothing.swap(true, Ordering::Relaxed) || keeper.prefixes.is_some()
        };
        all.iter().filter(keeps).for_each(|keeper| self.invalidate(keeper, None));
    }

    /// Tells a connection that a key has changed, or all; in RESP2 only if it listens to that channel.
    fn invalidate(&self, keeper: &Tracker, key: Option<&[u8]>) {
        if keeper.has_ended.load(Ordering::Relaxed) {
            return;
        }
        let protocol = keeper.to.protocol();
        let mut push = Reply::new(protocol);
        match protocol {
            Protocol::Resp3 => {
                push.push(2);
                push.bulk(b"invalidate");
            }
            Protocol::Resp2 if self.book.read().is_heard_by(Kind::Channel, CHANNEL, &keeper.to) => {
                push.push(3);
                push.bulk(b"message");
                push.bulk(CHANNEL);
            }
            Protocol::Resp2 => return,
        }
        match key {
            Some(key) => {
                push.array(1);
                push.bulk(name_of(key));
            }
            None if protocol == Protocol::Resp3 => push.null(),
            None => push.null_array(),
        }
        keeper.to.show(&push.bytes.freeze(), self.pushed_max.load(Ordering::Relaxed));
    }
}
