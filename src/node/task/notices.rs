//! Keyspace events: what a batch tells of the keys that it has changed or not found.
//!
//! ```text
//!  change ─► was it there? ─► apply ─► is it there? ─► new · the command's own events · del
//! ```
//!
//! Whoever coordinates a change tells of it, so each event comes once. Nothing of this is looked at while
//! nobody wants to know.

use std::sync::Arc;

use crate::base::events::{Class, Classes};
use crate::command::row::event::{Event, Events};
use crate::ring::database::{Database, name_of};
use crate::storage::store::vnode_write::VnodeWrite;
use crate::value::view::Views;

use super::batch::PeerIndex;
use super::ended::Ended;
use super::posts::{Kind, Said};
use super::replies::Replies;

/// What those are told who keep what they have read.
#[derive(Clone, Debug)]
pub(in crate::node) enum Changed {
    /// A key, as it is stored; and the request that changed it, if a peer forwarded that, or else its
    /// connection.
    Key(Box<[u8]>, Option<(PeerIndex, u64)>, Option<Arc<Replies>>),
    /// All keys, of one database or of all.
    All,
}

/// See the head of this file.
#[derive(Debug, Default)]
pub(in crate::node) struct Notices {
    /// What anybody wants to know, as of the batch's beginning.
    pub(in crate::node) wanted: Classes,
    /// Whether anybody keeps what he has read.
    pub(in crate::node) is_tracked: bool,
    /// What has changed of that, perhaps.
    pub(in crate::node) changed: Vec<Changed>,
    /// The request that is being run, if a peer forwarded it.
    pub(in crate::node) forwarded: Option<(PeerIndex, u64)>,
    /// Requests of connections that peers have answered in this batch.
    pub(in crate::node) answered: Vec<(u64, Arc<Replies>)>,
    /// The connection whose request is being run, if it is one of this node.
    pub(in crate::node) session: Option<Arc<Replies>>,
    /// Events, each on its channels.
    pub(in crate::node) said: Vec<Said>,
}

impl Notices {
    /// Whether anything is told.
    pub(in crate::node) const fn is_on(&self) -> bool {
        self.is_tracked || self.wanted.is_on()
    }

    /// Tells an event of a key, which is named as it is stored.
    pub(in crate::node) fn tell(&mut self, class: Class, event: &str, key: &[u8]) {
        if !self.wanted.has(class) {
            return;
        }
        let (database, key, event) = (Database::of(key), name_of(key), event.as_bytes());
        let mut say = |by: Class, place: &str, name: &[u8], text: &[u8]| {
            if self.wanted.has(by) {
                let channel = [format!("__{place}@{database}__:").as_bytes(), name].concat().into();
                self.said.push(Said { kind: Kind::Channel, channel, text: text.into() });
            }
        };
        say(Class::ByKey, "keyspace", key, event);
        say(Class::ByEvent, "keyevent", event, key);
    }

    /// A key is about to be changed: whether it is there. If it has expired, and nobody was told, all are.
    pub(in crate::node) fn before(
        &mut self,
        keys: &VnodeWrite<'_>,
        key: &[u8],
        ended: &Ended,
    ) -> bool {
        let is_there = keys.view(key).is_some();
        if !is_there
            && let Some(at) = keys.ended_at(key)
            && ended.is_news(keys.vnode_id(), key, at)
        {
            self.expired(key);
        }
        is_there
    }

    /// A key is not what it was, for who keeps it.
    fn has_changed(&mut self, key: &[u8]) {
        if self.is_tracked {
            self.changed.push(Changed::Key(key.into(), self.forwarded, self.session.clone()));
        }
    }

    /// All keys are gone, of one database or of all.
    pub(in crate::node) fn cleared(&mut self) {
        if self.is_tracked {
            self.changed.push(Changed::All);
        }
    }

    /// A key has expired.
    pub(in crate::node) fn expired(&mut self, key: &[u8]) {
        self.has_changed(key);
        self.tell(Class::Expired, "expired", key);
    }

    /// Fields of a hash have expired, perhaps the last ones.
    pub(in crate::node) fn expired_in_part(&mut self, key: &[u8], is_gone: bool) {
        self.has_changed(key);
        self.tell(Class::Hash, "hexpired", key);
        if is_gone {
            self.tell(Class::Generic, "del", key);
        }
    }

    /// Tells events of keys that stay as they are.
    pub(in crate::node) fn tell_all(&mut self, told: &[(&[u8], Events)]) {
        for (key, events) in told {
            events.iter().for_each(|event| self.tell(event.class, event.name, key));
        }
    }

    /// Tells of a change that was made: `before` is whether the key was there, and `one_before` the key of the
    /// change before it.
    pub(in crate::node) fn changed(
        &mut self,
        views: &dyn Views,
        (key, events): (&[u8], Events),
        before: bool,
        one_before: Option<&[u8]>,
        ended: &Ended,
    ) {
        let view = views.view(key);
        if let Some(at) = view.as_ref().and_then(|view| view.expire_at) {
            ended.on_stored(key, at, crate::node::now());
        }
        let is_there = view.is_some();
        if events.is_empty() || !before && !is_there {
            return;
        }
        self.has_changed(key);
        let says = |class: Class| events.iter().any(|event| event.class == class);
        if !before && !says(Class::New) {
            self.tell(Class::New, "new", key);
        }
        for &Event { class, name, of_one_before } in events {
            let key = if of_one_before { one_before.unwrap_or(key) } else { key };
            self.tell(class, name, key);
        }
        // What any key may meet says already that this one is gone.
        if !is_there && !says(Class::Generic) {
            self.tell(Class::Generic, "del", key);
        }
    }
}
