//! Room for what is large: it waits here, and not in front of everybody else in a link's queue.
//!
//! ```text
//!   client ─► session ─► link ─► coordinator ─► links ─► replicas
//!      │         │         │          │  └ a large write runs when each replica that counts
//!      │         │         │          │    has confirmed most of what came before
//!      │         │         │          └ a large reply leaves when the asker has taken the last ones
//!      │         │         └ a large request leaves when the coordinator has taken the last ones
//!      └ is not read while enough of its own is under way
//! ```
//!
//! So each waits for the one behind it, up to the slowest replica that counts. Links are always read,
//! and what waits here holds no lock and no place in a queue that confirmations or replies need: two
//! nodes that wait for each other's room go on. Small requests pass by, unless they are for the same
//! key; they wait only when a replica is very far behind.
//!
//! Invariant: a peer that does not count, or has no link, is waited for by nobody.

use std::sync::atomic::Ordering;

use tokio::sync::MutexGuard;

use crate::base::id::VnodeId;
use crate::base::time::UnixMs;
use crate::node::engine::Engine;
use crate::node::task::Request;
use crate::node::task::batch::PeerIndex;
use crate::peer::burden::Burden;

use super::Links;

/// Requests and replies from so many bytes on are large.
pub(in crate::node) const LARGE: usize = 16 << 10;

/// What a replica may have left to confirm before large writes wait, in bytes.
const UNCONFIRMED_MAX: usize = 4 << 20;

/// The same for small ones, or they could fill the memory, too.
const UNCONFIRMED_SMALL_MAX: usize = 64 << 20;

/// Bytes of replies that wait for a link before further large ones are put off.
const REPLIES_MAX: usize = 4 << 20;

/// Bytes that wait for a link before clients' large requests are put off.
const REQUESTS_MAX: usize = 16 << 20;

/// What a request that is put off waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::node) enum Wanted {
    /// The replicas have to confirm more.
    Confirmed,
    /// The peer that asked has to take more.
    Taken(PeerIndex),
}

impl Links {
    fn burden(&self, peer: PeerIndex) -> &Burden {
        &self.peers[usize::from(peer)].paced.burden
    }

    /// Whether a write must wait for the vnode's replicas.
    pub(in crate::node) fn is_too_fast(&self, request: &Request<'_>, vnode: VnodeId) -> bool {
        self.behind(vnode, || request.size()).is_some()
    }

    /// Whether a peer that counts has so many bytes left to confirm.
    pub(in crate::node) fn is_any_behind(&self, bytes: usize) -> bool {
        let mut counting =
            self.cluster.others().filter(|&peer| self.cluster.routes.reach(peer).counts());
        counting.any(|peer| self.burden(peer).unconfirmed() >= bytes)
    }

    /// A replica that is too far behind for a write of `size`.
    fn behind(&self, vnode: VnodeId, size: impl FnOnce() -> usize) -> Option<PeerIndex> {
        let me = self.cluster.routes.me();
        let replicas = self.cluster.routes.replicas(vnode).iter();
        let counting =
            replicas.filter(|&&peer| peer != me && self.cluster.routes.reach(peer).counts());
        let (slowest, left) = counting
            .map(|&peer| (peer, self.burden(peer).unconfirmed()))
            .max_by_key(|&(_, left)| left)
            .filter(|&(_, left)| left >= UNCONFIRMED_MAX)?;
        (left >= UNCONFIRMED_SMALL_MAX || size() >= LARGE).then_some(slowest)
    }

    /// Whether a reply of `size` to `asker` must wait for those before it.
    pub(in crate::node) fn must_put_off(&self, asker: Option<PeerIndex>, size: usize) -> bool {
        size >= LARGE && asker.is_some_and(|asker| self.burden(asker).queued() >= REPLIES_MAX)
    }

    /// Whom a request that was put off still waits for.
    fn lacking(&self, wanted: Wanted, vnode: VnodeId, size: usize) -> Option<PeerIndex> {
        match wanted {
            Wanted::Confirmed => self.behind(vnode, || size),
            Wanted::Taken(asker) => (self.burden(asker).queued() >= REPLIES_MAX).then_some(asker),
        }
    }

    /// Whether there is room for a request that was put off.
    pub(in crate::node) fn has_room(
        &self,
        wanted: Option<Wanted>,
        vnode: VnodeId,
        size: usize,
    ) -> bool {
        wanted.is_none_or(|wanted| self.lacking(wanted, vnode, size).is_none())
    }

    /// Waits until there is. Who holds the answer goes first: those behind it wait for their turn.
    pub(in crate::node) async fn room(
        &self,
        wanted: Wanted,
        vnode: VnodeId,
        size: usize,
    ) -> Option<MutexGuard<'_, ()>> {
        let mut turn = None;
        while let Some(peer) = self.lacking(wanted, vnode, size) {
            // Never two turns at once: others may take them the other way round.
            drop(turn.take());
            turn = Some(self.peers[usize::from(peer)].turn.lock().await);
            let is_eased = || self.lacking(wanted, vnode, size) != Some(peer);
            self.burden(peer).eased(is_eased).await;
        }
        turn
    }

    /// A link that has too much to send already for a client's request of `size`.
    fn jammed(&self, size: usize) -> Option<PeerIndex> {
        if size < LARGE {
            return None;
        }
        self.cluster.routes.every().find(|&peer| self.burden(peer).queued() >= REQUESTS_MAX)
    }

    /// Whether a client's request of `size` must wait for a link.
    pub fn is_jammed(&self, size: usize) -> bool {
        self.jammed(size).is_some()
    }

    /// Waits until it need not.
    pub async fn unjammed(&self, size: usize) {
        while let Some(peer) = self.jammed(size) {
            let _turn = self.peers[usize::from(peer)].turn.lock().await;
            self.burden(peer).eased(|| self.jammed(size) != Some(peer)).await;
        }
    }

    /// Notes that a request of `asker` begins or ends to wait here.
    pub(in crate::node) fn note_put_off(&self, asker: Option<PeerIndex>, begins: bool) {
        if let Some(peer) = asker {
            let put_off = &self.peers[usize::from(peer)].put_off;
            match begins {
                true => put_off.fetch_add(1, Ordering::Relaxed),
                false => put_off.fetch_sub(1, Ordering::Relaxed),
            };
        }
    }

    /// Tells peers whose requests wait here that they are not forgotten.
    pub(in crate::node) fn reassure(&self, engine: &Engine) {
        for peer in self.cluster.others() {
            if self.peers[usize::from(peer)].put_off.load(Ordering::Relaxed) > 0 {
                self.tell_word(peer, self.cluster.word_to(peer, engine));
            }
        }
    }

    /// A peer has answered something: what it was asked is under way there.
    pub(in crate::node) fn heard_answer(&self, peer: PeerIndex, now: UnixMs) {
        self.peers[usize::from(peer)].answered.store(now.0, Ordering::Relaxed);
    }

    /// Whether `peer` has answered anything within the time that a request may take.
    pub(in crate::node) fn answers(&self, peer: PeerIndex, now: UnixMs) -> bool {
        let answered = self.peers[usize::from(peer)].answered.load(Ordering::Relaxed);
        now.0.saturating_sub(answered) < u64::from(self.request_timeout_ms)
    }
}
