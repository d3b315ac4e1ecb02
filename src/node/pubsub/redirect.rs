//! CLIENT TRACKING … REDIRECT to a client of another node.
//!
//! ```text
//!  n2: tracks the keys ── REDIRECTED: id, names ──► n3: pushes them to the listener
//!                      ◄─ REDIRECT_BROKEN: id ───── it has gone
//! ```
//!
//! Invariant: no invalidation is lost unnoticed. When the link closes, the listener gets a null
//! message, and the tracking connection is closed so that it caches nothing more.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::BytesMut;

use kvorum_base::id::{MemberIndex, NodeId};
use kvorum_base::wire::{Cursor, WireWrite};
use kvorum_peer::message::Message;
use kvorum_runtime::lock::Mutex;

use super::PubSub;
use crate::cluster::capabilities::Capability;
use crate::common::reply_queue::ReplyQueue;

/// Peer message kinds, in place of a channel kind. The channel is the listener's id. The text of the
/// first is the names, each with its size.
pub(super) const REDIRECTED_KEYS: u8 = 10;
pub(super) const REDIRECTED_FLUSH: u8 = 11;
pub(super) const REDIRECT_BROKEN: u8 = 12;

/// Listeners that have gone are forgotten whenever the number of known ones is a multiple of this.
const PRUNE_INTERVAL: usize = 1_024;

/// Finds a local client by its id, and has it accept pushes.
type ListenerFinder = Box<dyn Fn(u64) -> Option<Arc<ReplyQueue>> + Send + Sync>;

/// The client that receives another's invalidations.
#[derive(Debug)]
pub enum Listener {
    /// A client of this node.
    Local(Arc<ReplyQueue>),
    /// A client of a peer.
    Remote {
        /// That peer.
        peer: MemberIndex,
        /// Whether the peer has reported that the client has gone.
        is_closed: AtomicBool,
    },
}

impl Listener {
    pub(super) fn is_closed(&self) -> bool {
        match self {
            Listener::Local(replies) => replies.is_closed(),
            Listener::Remote { is_closed, .. } => is_closed.load(Ordering::Relaxed),
        }
    }
}

/// The local clients that listen for trackers on other nodes.
#[derive(Default)]
pub(super) struct RemoteListeners {
    find: OnceLock<ListenerFinder>,
    by_peer: Mutex<BTreeMap<MemberIndex, BTreeSet<u64>>>,
}

impl RemoteListeners {
    fn find(&self, id: u64) -> Option<Arc<ReplyQueue>> {
        self.find.get()?(id)
    }
}

impl PubSub {
    /// Sets what finds the listeners that peers name.
    pub fn set_listener_finder(
        &self,
        find: impl Fn(u64) -> Option<Arc<ReplyQueue>> + Send + Sync + 'static,
    ) {
        self.listeners.find.get_or_init(|| Box::new(find));
    }

    /// A listener at `node`, if that is linked and can serve one.
    pub fn remote_listener(&self, node: NodeId) -> Option<Listener> {
        let peer = self.cluster.routes.index(node).filter(|&peer| {
            self.is_peer_active(peer) && self.replication.supports(peer, Capability::RemoteClients)
        })?;
        Some(Listener::Remote { peer, is_closed: AtomicBool::new(false) })
    }

    /// Sends an invalidation to the listener `id` at `peer`. An empty one only announces the redirect.
    pub(super) fn send_redirected(&self, peer: MemberIndex, id: u64, names: Option<&[&[u8]]>) {
        let (mut text, mut frames) = (Vec::new(), BytesMut::new());
        names.into_iter().flatten().for_each(|name| text.put_bytes(name));
        let kind = if names.is_some() { REDIRECTED_KEYS } else { REDIRECTED_FLUSH };
        Message::Publish { kind, channel: &id.to_le_bytes(), text: &text }.encode(&mut frames);
        self.send(peer, &frames);
    }

    /// Handles a message of one of this module's kinds.
    pub(super) fn on_redirect_message(
        &self,
        peer: MemberIndex,
        (kind, id, text): (u8, &[u8], &[u8]),
    ) {
        let Ok(number) = id.try_into().map(u64::from_le_bytes) else { return };
        if kind == REDIRECT_BROKEN {
            return self.on_listener_gone(number);
        }
        let Some(listener) = self.listeners.find(number) else {
            let mut frames = BytesMut::new();
            Message::Publish { kind: REDIRECT_BROKEN, channel: id, text: &[] }.encode(&mut frames);
            return self.send(peer, &frames);
        };
        let mut cursor = Cursor::new(text);
        match Vec::from_iter(std::iter::from_fn(|| cursor.bytes().ok())) {
            _ if kind == REDIRECTED_FLUSH => self.push_invalidation(&listener, true, None),
            names if !names.is_empty() => self.push_invalidation(&listener, true, Some(&names)),
            _ => {
                let mut by_peer = self.listeners.by_peer.lock();
                let ids = by_peer.entry(peer).or_default();
                if ids.insert(number) && ids.len().is_multiple_of(PRUNE_INTERVAL) {
                    ids.retain(|&id| self.listeners.find(id).is_some());
                }
            }
        }
    }

    /// Ends the redirects in both directions between this node and `peer`, whose link has closed.
    pub(super) fn end_redirects(&self, peer: MemberIndex) {
        let ids = self.listeners.by_peer.lock().get(&peer).cloned();
        self.flush_listeners(ids);
        self.disconnect_trackers_of(peer);
    }

    /// Flushes them once more at the next link: the peer may have noticed the loss later.
    pub(super) fn forget_redirects(&self, peer: MemberIndex) {
        let ids = self.listeners.by_peer.lock().remove(&peer);
        self.flush_listeners(ids);
    }

    fn flush_listeners(&self, ids: Option<BTreeSet<u64>>) {
        for listener in ids.into_iter().flatten().filter_map(|id| self.listeners.find(id)) {
            self.push_invalidation(&listener, true, None);
        }
    }
}
