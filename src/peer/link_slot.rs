//! The link slot of one peer, which holds at most one link.
//!
//! ```text
//!            admit                  on_link_up ok
//!   Down ------------> waiting --------------------> Up ----------> Down
//!                      (guard)    on_link_down once <-- its ActiveLink is dropped
//! ```
//!
//! Invariants: only the holder of the `SlotGuard` calls the handler for this peer, so those calls
//! are serialized. `on_link_down` follows every successful `on_link_up` exactly once, because
//! dropping the [`ActiveLink`] is the only way out, even for a task that panics or is aborted.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::OwnedMutexGuard;

use kvorum_base::id::{Boot, NodeId};
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::time::Instant;

use super::counters::PeerCounters;
use super::handshake_error::HandshakeError;
use super::identity::RemoteIdentity;
use super::inbox::{LinkRejection, PeerHandler};
use super::outbox::Outbox;
use super::protection::Protection;
use super::state::{DownReason, LinkState};

/// The exclusive right to run a link for one peer.
pub(crate) type SlotGuard = OwnedMutexGuard<()>;

#[derive(Debug)]
struct LinkSlotState {
    state: LinkState,
    /// Incarnation and run id of the process whose link occupies the slot, or is about to.
    occupant: Option<(Boot, u64)>,
    outbox: Option<Arc<Outbox>>,
    /// What protects the latest link.
    protection: Protection,
    /// Whether this node is shutting down and admits no more links.
    stopped: bool,
}

impl LinkSlotState {
    fn check_duplicate(&self, remote: &RemoteIdentity) -> Result<(), HandshakeError> {
        match self.occupant {
            Some((boot, run_id)) if run_id != remote.run_id && boot >= remote.boot => {
                Err(HandshakeError::DuplicateNode(remote.node))
            }
            _ => Ok(()),
        }
    }
}

/// The slot for one peer's link, occupied or not.
#[derive(Debug)]
pub(crate) struct LinkSlot {
    /// The peer.
    pub node: NodeId,
    /// Statistics of its links.
    pub counters: Arc<PeerCounters>,
    ownership: Arc<tokio::sync::Mutex<()>>,
    up: AtomicBool,
    inner: Mutex<LinkSlotState>,
}

impl LinkSlot {
    /// An empty slot for `node`.
    pub(crate) fn new(node: NodeId) -> LinkSlot {
        let state = LinkState::Down { reason: DownReason::Untried, since: Instant::now() };
        let protection = Protection::Plain;
        let inner =
            LinkSlotState { state, occupant: None, outbox: None, protection, stopped: false };
        LinkSlot {
            node,
            counters: Arc::default(),
            ownership: Arc::default(),
            up: AtomicBool::new(false),
            inner: Mutex::new(inner),
        }
    }

    /// Whether there is a link.
    pub(crate) fn is_up(&self) -> bool {
        self.up.load(Ordering::Acquire)
    }

    /// The link's state, and since when.
    pub(crate) fn state(&self) -> LinkState {
        self.inner.lock().state.clone()
    }

    /// What protects the link, while there is one.
    pub(crate) fn protection(&self) -> Option<Protection> {
        self.is_up().then(|| self.inner.lock().protection)
    }

    /// The link's outbox, while there is one.
    pub(crate) fn outbox(&self) -> Option<Arc<Outbox>> {
        if !self.is_up() {
            return None;
        }
        self.inner.lock().outbox.clone()
    }

    /// Records a failed attempt. Returns whether the reason changed, so that repeated failures are
    /// logged once.
    pub(crate) fn record_failed_attempt(&self, reason: &DownReason) -> bool {
        self.counters.attempts_failed.add(1);
        let mut inner = self.inner.lock();
        match &mut inner.state {
            LinkState::Down { reason: known, .. } if known != reason => {
                *known = reason.clone();
                true
            }
            _ => false,
        }
    }

    /// Closes the current link, if any, with a goodbye, and admits no more links.
    pub(crate) fn stop(&self) {
        let outbox = {
            let mut inner = self.inner.lock();
            inner.stopped = true;
            inner.outbox.clone()
        };
        if let Some(outbox) = outbox {
            outbox.close_gracefully();
        }
    }

    /// Whether the slot admits no more links.
    pub(crate) fn is_stopped(&self) -> bool {
        self.inner.lock().stopped
    }

    /// Waits until the current link is gone and the handler has been notified.
    pub(crate) async fn wait_until_empty(&self) {
        drop(self.ownership.lock().await);
    }

    /// Checks that the authenticated `remote` may act as this peer alongside the current link. It
    /// may not if that link belongs to another process of the same or a later incarnation.
    ///
    /// # Errors
    /// [`HandshakeError::DuplicateNode`].
    pub(crate) fn check_duplicate(&self, remote: &RemoteIdentity) -> Result<(), HandshakeError> {
        self.inner.lock().check_duplicate(remote)
    }

    /// Waits until the authenticated `remote` may take the slot. Its older link is closed: a
    /// process reconnects only after losing its link, and a newer incarnation supersedes an older
    /// one. The link of another running process with the same id is left alone.
    pub(crate) async fn admit(&self, remote: &RemoteIdentity) -> Result<SlotGuard, HandshakeError> {
        let old = {
            let inner = self.inner.lock();
            inner.check_duplicate(remote)?;
            inner.outbox.clone()
        };
        if let Some(old) = old {
            old.close(DownReason::Replaced);
        }
        Ok(Arc::clone(&self.ownership).lock_owned().await)
    }

    /// Occupies the slot, if the handler accepts the link.
    pub(crate) fn activate(
        self: &Arc<Self>,
        guard: SlotGuard,
        remote: &RemoteIdentity,
        payload: &[u8],
        outbox: Arc<Outbox>,
        inbox: Arc<dyn PeerHandler>,
    ) -> Result<ActiveLink, HandshakeError> {
        if self.inner.lock().stopped {
            return Err(HandshakeError::Stopping);
        }
        inbox.on_link_up(self.node, remote.boot, payload, &outbox).map_err(
            |error| match error {
                LinkRejection::Temporary(why) => HandshakeError::Rejected(why),
                LinkRejection::ConfigMismatch(how) => HandshakeError::ConfigMismatch(how),
            },
        )?;
        self.counters.links_up.add(1);
        let link = ActiveLink { slot: Arc::clone(self), outbox, inbox, _guard: guard };
        let mut inner = self.inner.lock();
        inner.state = LinkState::Up { boot: remote.boot, since: Instant::now() };
        inner.occupant = Some((remote.boot, remote.run_id));
        inner.protection = remote.protection;
        inner.outbox = Some(Arc::clone(&link.outbox));
        self.up.store(true, Ordering::Release);
        let stopped = inner.stopped;
        drop(inner);
        if stopped {
            link.outbox.close(DownReason::ClosedLocally);
        }
        Ok(link)
    }

    fn clear(&self, reason: &DownReason) {
        let mut inner = self.inner.lock();
        self.up.store(false, Ordering::Release);
        inner.state = LinkState::Down { reason: reason.clone(), since: Instant::now() };
        inner.occupant = None;
        inner.outbox = None;
        self.counters.links_down.add(1);
    }
}

/// An established link. Dropping it closes the link and notifies the handler.
pub(crate) struct ActiveLink {
    slot: Arc<LinkSlot>,
    /// The link's outbox.
    pub outbox: Arc<Outbox>,
    inbox: Arc<dyn PeerHandler>,
    /// Held until the handler has been notified that the link is down.
    _guard: SlotGuard,
}

impl ActiveLink {
    /// The slot that this link occupies.
    pub(crate) fn slot(&self) -> &Arc<LinkSlot> {
        &self.slot
    }

    /// The handler for its messages.
    pub(crate) fn inbox(&self) -> &dyn PeerHandler {
        &*self.inbox
    }
}

impl Drop for ActiveLink {
    fn drop(&mut self) {
        self.outbox.close(DownReason::Aborted);
        let reason = self.outbox.close_reason().unwrap_or(DownReason::Aborted);
        self.slot.clear(&reason);
        self.inbox.on_link_down(self.slot.node, &reason);
    }
}
