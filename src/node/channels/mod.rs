//! Publish and subscribe: who listens to which channel, in the whole cluster.
//!
//! ```text
//!  n1: SUBSCRIBE a ─► book ─► told to n2, n3 ─► known there ─► the client is answered
//!  n2: PUBLISH a 1 ─► book: one at n1 ─► batch ─► link ─► n1: book ─► batch ─► the client
//! ```
//!
//! A message goes only where somebody listens, at most once, and by one link: so the messages of one
//! publisher stay in order.
//!
//! Invariant: a node that confirmed a number of changes knows all listeners as they were then.

mod asked;
mod book;
mod telling;
pub mod tracking;
mod wanted;
pub(super) mod watching;
mod watermarks;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

use crate::peer::message::{Message, POSTED_FOR_ALL};
use crate::ring::topology::MEMBERS_MAX;

use super::cluster::Cluster;
use super::links::Links;
use super::task::batch::Batch;
use super::task::ended::Ended;
use super::task::posts::{Kind, Said};
use super::task::replies::Replies;

use book::Book;
use telling::{Told, Untold};
use tracking::{CHANGED, CLEARED, READ_BY_SCRIPT, Tracking};
use wanted::Wanted;
use watching::{CALLED, SLOW, Watching};
use watermarks::WATERMARKS;

/// See the head of this file.
pub struct Channels {
    cluster: Arc<Cluster>,
    links: Arc<Links>,
    book: RwLock<Book>,
    /// Taken before the book: peers hear of changes in their order.
    untold: Mutex<Untold>,
    /// What each peer was told, by seats.
    told: Box<[Told]>,
    /// Peers have confirmed more.
    confirmed: Notify,
    /// The most bytes that a connection may leave of what it is pushed.
    pushed_max: AtomicUsize,
    wanted: Wanted,
    tracking: Tracking,
    watching: Watching,
    pub(super) ended: Arc<Ended>,
}

/// Who hears a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Heard {
    /// How many, in the whole cluster.
    pub count: usize,
    /// Whether some of them are at other nodes.
    pub is_afar: bool,
}

impl Channels {
    /// Nobody listens yet.
    pub(super) fn new(cluster: &Arc<Cluster>, links: &Arc<Links>) -> Channels {
        Channels {
            cluster: cluster.clone(),
            links: links.clone(),
            book: RwLock::default(),
            untold: Mutex::default(),
            told: (0..MEMBERS_MAX).map(|_| Told::default()).collect(),
            confirmed: Notify::new(),
            pushed_max: AtomicUsize::new(usize::MAX),
            wanted: Wanted::default(),
            tracking: Tracking::default(),
            watching: Watching::new(),
            ended: Arc::default(),
        }
    }

    /// The most bytes that a connection may leave of what it is pushed; 0: no limit.
    pub fn set_pushed_max(&self, bytes: usize) {
        self.pushed_max.store(if bytes == 0 { usize::MAX } else { bytes }, Ordering::Relaxed);
    }

    /// From now on a connection is pushed what comes to these names. The others know when
    /// [`Channels::until_known`] says so of the number that is answered.
    ///
    /// # Errors
    /// There are too many names already: nothing was changed.
    pub fn join(
        &self,
        who: &Arc<Replies>,
        kind: Kind,
        names: &BTreeSet<Bytes>,
    ) -> Result<u64, &'static str> {
        let mut untold = self.untold.lock();
        let mut book = self.book.write();
        if !book.has_room(names) {
            return Err("ERR too many channels and patterns are listened to at this node");
        }
        for name in names {
            let count = book.join(who, kind, name);
            untold.note(kind, name, count);
        }
        drop(book);
        Ok(self.tell(&mut untold))
    }

    /// A connection is pushed no more of what comes to these names.
    pub fn leave(&self, who: &Arc<Replies>, kind: Kind, names: &BTreeSet<Bytes>) -> u64 {
        let mut untold = self.untold.lock();
        let mut book = self.book.write();
        for name in names {
            let count = book.leave(who, kind, name);
            untold.note(kind, name, count);
        }
        drop(book);
        self.tell(&mut untold)
    }

    /// Publishes a message at the end of the batch, and says who will hear it.
    pub fn publish(&self, batch: &mut Batch, kind: Kind, channel: &[u8], text: &[u8]) -> Heard {
        let found = self.book.read().find(kind, channel);
        let heard = Heard { count: found.count, is_afar: found.peers().next().is_some() };
        for peer in found.peers() {
            batch.to(peer).send(&Message::Posted { kind: kind.code(), channel, text });
            if !batch.heard_at.contains(&peer) {
                batch.heard_at.push(peer);
            }
        }
        if found.is_here() {
            batch.posts.add(kind, channel, text, found.to, found.patterns);
        }
        heard
    }

    /// Waits until what a batch has published is on its way to all who listen elsewhere: whoever is told so may rely on
    /// it, also if this node dies.
    pub async fn until_sent(&self, batch: &mut Batch) {
        for peer in std::mem::take(&mut batch.heard_at) {
            if let Some(link) = self.links.outbox(peer) {
                link.until_sent().await;
            }
        }
    }

    /// Whether anybody in the cluster keeps what he has read.
    pub(super) fn is_tracked(&self) -> bool {
        self.tracking.is_any()
    }

    /// How many would hear a message now.
    pub(super) fn hearers(&self, kind: Kind, channel: &[u8]) -> usize {
        self.book.read().find(kind, channel).count
    }

    /// A peer has a message for those who listen here. `by`: whose request it tells of, if that is known.
    pub(super) fn hear(
        &self,
        batch: &mut Batch,
        (kind, channel, text): (u8, &[u8], &[u8]),
        by: Option<&Arc<Replies>>,
    ) {
        if kind & POSTED_FOR_ALL != 0 {
            if let Some(kind) = Kind::of(kind & !POSTED_FOR_ALL) {
                self.publish(batch, kind, channel, text);
            }
            return;
        }
        match kind {
            CHANGED => return self.hear_changed(channel, by),
            CLEARED => return self.forget_all(),
            CALLED => return self.show(channel.to_vec()),
            SLOW => return self.hear_slow(channel, by),
            READ_BY_SCRIPT => {
                return by.into_iter().for_each(|by| self.keep_for_script(by, channel));
            }
            WATERMARKS => return self.merge_watermarks(channel),
            _ => {}
        }
        let Some(kind) = Kind::of(kind) else { return };
        let found = self.book.read().find(kind, channel);
        if found.is_here() {
            batch.posts.add(kind, channel, text, found.to, found.patterns);
        }
    }

    /// Publishes what a batch has changed, and what units have said that succeeded.
    pub(super) fn speak(&self, batch: &mut Batch) {
        for changed in std::mem::take(&mut batch.notices.changed) {
            self.tell_changed(batch, &changed);
        }
        let notices = std::mem::take(&mut batch.notices.said);
        for Said { kind, channel, text } in
            notices.into_iter().chain(std::mem::take(&mut batch.spoken))
        {
            self.publish(batch, kind, &channel, &text);
        }
    }

    /// Hands what a batch publishes to those who listen here.
    pub(super) fn deliver(&self, batch: &mut Batch) {
        if !batch.posts.is_empty() {
            batch.posts.deliver(self.pushed_max.load(Ordering::Relaxed));
        }
    }
}
