//! Keyspace notifications: the events for the keys that a batch has changed or not found.
//!
//! ```text
//!  change ─► did it exist? ─► apply ─► does it exist? ─► new · the command's events · del
//! ```
//!
//! The coordinator of a write emits its events, so each occurs once. None of this runs while
//! notifications and client tracking are off.

use std::sync::Arc;

use crate::common::clock;
use kvorum_base::events::{EventClass, EventClassSet};
use kvorum_command::spec::event::{KeyEvent, KeyEvents};
use kvorum_ring::database::{Database, name_of};
use kvorum_storage::store::vnode_write::VnodeWrite;
use kvorum_value::view::KeyReader;

use super::expired_events::ExpiredEvents;
use super::publish_batch::{ChannelKind, PendingMessage};
use super::reply_queue::ReplyQueue;
use kvorum_base::id::MemberIndex;

/// A cache invalidation for tracking clients.
#[derive(Clone, Debug)]
pub(crate) enum Invalidation {
    /// A key by its stored name, and the source of the write: the forwarded request, or else the
    /// local connection.
    Key(Box<[u8]>, Option<(MemberIndex, u64)>, Option<Arc<ReplyQueue>>),
    /// A key that another region has written. It concerns only the clients of this one.
    Merged(Box<[u8]>),
    /// All keys, of one database or of all.
    All,
}

/// A changed key, for tracking clients in broadcast mode.
#[derive(Debug)]
pub(crate) struct BroadcastKey {
    /// Its name as clients see it.
    pub(crate) name: Box<[u8]>,
    /// The local connection that changed it, if any.
    pub(crate) origin: Option<Arc<ReplyQueue>>,
}

/// The keyspace events and invalidations that a batch collects.
#[derive(Debug, Default)]
pub(crate) struct KeyspaceEvents {
    /// The enabled event classes at the start of the batch.
    pub(crate) classes: EventClassSet,
    /// Whether any client has tracking enabled.
    pub(crate) is_tracked: bool,
    /// Invalidations for keys that clients may have cached.
    pub(crate) changed: Vec<Invalidation>,
    /// The keys, changed here or at a peer, that local BCAST clients have yet to be sent.
    pub(crate) broadcast_keys: Vec<BroadcastKey>,
    /// The current request, if a peer forwarded it.
    pub(crate) forwarded: Option<(MemberIndex, u64)>,
    /// Local clients' forwarded requests that peers have answered in this batch.
    pub(crate) answered: Vec<(u64, Arc<ReplyQueue>)>,
    /// The connection of the current request, if it is local.
    pub(crate) session: Option<Arc<ReplyQueue>>,
    /// The events as pub/sub messages.
    pub(crate) messages: Vec<PendingMessage>,
    /// While set, collects the keys of `keymiss` events, which another node will emit.
    pub(crate) held_misses: Option<Vec<Vec<u8>>>,
    /// The keys whose expiry was announced since the [mark](Self::mark), if there is one.
    expired_since_mark: Option<Vec<Vec<u8>>>,
}

/// The numbers of messages and invalidations before a transaction.
pub(crate) struct EventMark(usize, usize);

impl KeyspaceEvents {
    /// Whether events or invalidations are collected.
    pub(crate) const fn is_enabled(&self) -> bool {
        self.is_tracked || self.classes.is_enabled()
    }

    /// Begins the events of a transaction that may be undone.
    pub(crate) fn mark(&mut self) -> EventMark {
        self.expired_since_mark = Some(Vec::new());
        EventMark(self.messages.len(), self.changed.len())
    }

    /// Keeps the events since the mark.
    pub(crate) fn keep(&mut self, _: EventMark) {
        self.expired_since_mark = None;
    }

    /// Drops the events since the mark. Keys have expired all the same, and that is announced only once.
    pub(crate) fn undo(&mut self, EventMark(messages, changed): EventMark) {
        self.messages.truncate(messages);
        self.changed.truncate(changed);
        self.expired_since_mark.take().iter().flatten().for_each(|key| self.on_expired(key));
    }

    /// Emits an event for a key, given by its stored name.
    pub(crate) fn emit(&mut self, class: EventClass, event: &str, key: &[u8]) {
        if !self.classes.contains(class) {
            return;
        }
        if let Some(held) = self.held_misses.as_mut().filter(|_| class == EventClass::Miss) {
            return held.push(key.to_vec());
        }
        let (database, key, event) = (Database::of(key), name_of(key), event.as_bytes());
        let mut publish = |by: EventClass, scope: &str, name: &[u8], text: &[u8]| {
            if self.classes.contains(by) {
                let channel = [format!("__{scope}@{database}__:").as_bytes(), name].concat().into();
                self.messages.push(PendingMessage {
                    kind: ChannelKind::Channel,
                    channel,
                    payload: text.into(),
                });
            }
        };
        publish(EventClass::KeyspaceChannel, "keyspace", key, event);
        publish(EventClass::KeyeventChannel, "keyevent", event, key);
    }

    /// Emits `keymiss` for the keys that a read did not find.
    #[inline]
    pub(crate) fn emit_misses(&mut self, keys: &[Vec<u8>]) {
        keys.iter().for_each(|key| self.emit(EventClass::Miss, "keymiss", key));
    }

    /// Returns whether a key exists before it is changed. Emits its `expired` event if that is
    /// still due.
    pub(crate) fn before_change(
        &mut self,
        keys: &VnodeWrite<'_>,
        key: &[u8],
        expired_events: &ExpiredEvents,
    ) -> bool {
        let exists = keys.view(key).is_some();
        if !exists
            && let Some(at) = keys.expired_at(key)
            && expired_events.should_announce(keys.vnode_id(), key, at)
        {
            self.expired_since_mark.iter_mut().for_each(|keys| keys.push(key.to_vec()));
            self.on_expired(key);
        }
        exists
    }

    /// Records an invalidation of `key`.
    fn invalidate(&mut self, key: &[u8]) {
        if self.is_tracked {
            self.changed.push(Invalidation::Key(key.into(), self.forwarded, self.session.clone()));
        }
    }

    /// Records a change that has no local writer, and whose events were emitted elsewhere.
    pub(crate) fn on_merged(&mut self, key: &[u8]) {
        if self.is_tracked {
            self.changed.push(Invalidation::Merged(key.into()));
        }
    }

    /// Records that one database or all were flushed.
    pub(crate) fn on_flushed(&mut self) {
        if self.is_tracked {
            self.changed.push(Invalidation::All);
        }
    }

    /// Records the expiry of a key.
    pub(crate) fn on_expired(&mut self, key: &[u8]) {
        self.invalidate(key);
        self.emit(EventClass::Expired, "expired", key);
    }

    /// Records the eviction of a key.
    pub(crate) fn on_evicted(&mut self, key: &[u8]) {
        self.invalidate(key);
        self.emit(EventClass::Evicted, "evicted", key);
    }

    /// Records the expiry of hash fields; `is_gone` if they were the last.
    pub(crate) fn on_fields_expired(&mut self, key: &[u8], is_gone: bool) {
        self.invalidate(key);
        self.emit(EventClass::Hash, "hexpired", key);
        if is_gone {
            self.emit(EventClass::Generic, "del", key);
        }
    }

    /// Emits events for keys that were not changed.
    pub(crate) fn emit_all(&mut self, notifications: &[(&[u8], KeyEvents)]) {
        for (key, events) in notifications {
            events.iter().for_each(|event| self.emit(event.class, event.name, key));
        }
    }

    /// Emits the events of an applied change. `existed` is whether the key existed, and
    /// `previous_key` is the key of the previous change.
    pub(crate) fn changed(
        &mut self,
        views: &dyn KeyReader,
        (key, events): (&[u8], KeyEvents),
        existed: bool,
        previous_key: Option<&[u8]>,
        expired_events: &ExpiredEvents,
    ) {
        let view = views.view(key);
        if let Some(at) = view.as_ref().and_then(|view| view.expire_at) {
            expired_events.on_stored(key, at, clock::now());
        }
        let exists = view.is_some();
        if events.is_empty() || !existed && !exists {
            return;
        }
        self.invalidate(key);
        let has_class = |class: EventClass| events.iter().any(|event| event.class == class);
        if !existed && !has_class(EventClass::New) {
            self.emit(EventClass::New, "new", key);
        }
        for &KeyEvent { class, name, on_previous_key } in events {
            let key = if on_previous_key { previous_key.unwrap_or(key) } else { key };
            self.emit(class, name, key);
        }
        // A generic event of the command already reports that the key is gone.
        if !exists && !has_class(EventClass::Generic) {
            self.emit(EventClass::Generic, "del", key);
        }
    }
}
