//! Resends the last transactions in the WAL when no stream may bring them.
//!
//! An exchange would repair those key by key, and a reader could see a part. So each node that has
//! them first sends them whole: when its own stream resumes with a gap, and when it has lost the
//! link to a third node, whose last transactions may be on only some replicas.
//!
//! ```text
//!   sender ── KnownWritesRequest ──────────────────► peer
//!   sender ◄─ KnownWrites ────────────────────────── peer
//!   sender ── the other transactions, a Barrier ───► peer
//! ```
//!
//! Invariant: a resend is due until the peer has merged it. [Barriers](super::stream_barrier) wait
//! for that.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use tokio::sync::Notify;
use tracing::{error, info};

use crate::anti_entropy::known_writes::KnownWrites;
use crate::base::id::{MemberIndex, VnodeId};
use crate::base::limits::FORWARD_SIZE_MAX;
use crate::base::time::Hlc;
use crate::causality::watermark::Watermark;
use crate::handoff::rate_control;
use crate::node::cluster::capabilities::Capability;
use crate::node::common::clock;
use crate::peer::message::Message;
use crate::peer::outbox::Outbox;
use crate::peer::state::DownReason;
use crate::peer::stream::ReplicationStream;
use crate::runtime::lock::Mutex;
use crate::runtime::task::{spawn_blocking, yield_now};
use crate::runtime::time::sleep;
use crate::value::record::{decode, decode_key, decode_txn, encode_txn};

use super::RepairService;
use super::stream_barrier::POLL_INTERVAL;
use super::transfer::RecordBuffer;

/// Transactions are sent in batches of about this cost, so that requests do not queue behind them.
const BATCH_COST: usize = 16 << 10;

/// Transactions, each encoded as one record.
type TxnRecords = Arc<Vec<Vec<u8>>>;

/// The tail of the WAL, read once for all the peers that one event has made due.
#[derive(Debug, Default)]
pub(super) struct SharedTail {
    /// Numbers the events that make a resend due.
    last_event: AtomicU64,
    /// With the last event before it was read.
    last_read: tokio::sync::Mutex<(u64, Weak<Vec<Vec<u8>>>)>,
}

/// What a peer may have to be resent.
#[derive(Debug, Default)]
pub(super) struct ResendState {
    /// The last event that has made a resend due, and the last that has had one.
    due: AtomicU64,
    done: AtomicU64,
    known: Mutex<Option<KnownWrites>>,
    wake: Notify,
}

impl ResendState {
    /// Whether the peer may lack transactions that no stream will bring.
    pub(super) fn is_due(&self) -> bool {
        self.done.load(Ordering::Acquire) < self.due.load(Ordering::Acquire)
    }
}

impl RepairService {
    fn make_resend_due(&self, peers: impl Iterator<Item = MemberIndex>) {
        let event = self.tail.last_event.fetch_add(1, Ordering::AcqRel) + 1;
        for state in peers.map(|peer| &self.exchanges.mailbox(peer).resend) {
            state.due.fetch_max(event, Ordering::AcqRel);
            state.wake.notify_one();
        }
    }

    /// All streams start with a gap, and a barrier may come before the link to its target.
    pub(in crate::node) fn resend_after_start(&self) {
        self.make_resend_due(self.cluster.peers());
    }

    /// The stream of `lost` is about to end.
    pub(super) fn resend_after_loss(&self, lost: MemberIndex) {
        if self.engine.has_stored_txns() {
            self.make_resend_due(self.cluster.peers().filter(|&peer| peer != lost));
        }
    }

    /// The stream to `peer` has resumed. A peer that `is_lossy` lacks more than a resend could
    /// bring, and has no readers.
    pub(super) fn resend_on_link(&self, peer: MemberIndex, is_lossy: bool) {
        let state = &self.exchanges.mailbox(peer).resend;
        if is_lossy {
            state.done.fetch_max(state.due.load(Ordering::Acquire), Ordering::AcqRel);
        } else if self.replication.read_stream(peer, ReplicationStream::has_gap) == Some(true) {
            self.make_resend_due([peer].into_iter());
        }
        state.wake.notify_one();
    }

    pub(super) async fn resend_loop(self: &Arc<RepairService>, peer: MemberIndex) {
        let state = &self.exchanges.mailbox(peer).resend;
        loop {
            state.wake.notified().await;
            let event = state.due.load(Ordering::Acquire);
            let Some(link) = self.replication.outbox(peer).filter(|_| state.is_due()) else {
                continue;
            };
            let is_resent = !self.replication.supports(peer, Capability::MultiKey)
                || self.resend(peer, &link, event).await.is_some();
            match is_resent {
                true => _ = state.done.fetch_max(event, Ordering::AcqRel),
                false => link.close(DownReason::Aborted),
            }
        }
    }

    /// Returns `None` if the link has failed.
    async fn resend(
        self: &Arc<RepairService>,
        peer: MemberIndex,
        link: &Arc<Outbox>,
        event: u64,
    ) -> Option<()> {
        let Some(txns) = self.read_tail(event).await.filter(|txns| !txns.is_empty()) else {
            return Some(());
        };
        let (known, repair) = (self.request_known_writes(peer, link).await?, self.clone());
        let missing = spawn_blocking(move || {
            Vec::from_iter(txns.iter().filter(|txn| repair.may_lack(peer, &known, txn)).cloned())
        });
        let missing = missing.await.ok()?;
        if !missing.is_empty() {
            let (node, count) = (self.cluster.routes.node(peer), missing.len());
            info!(peer = %node, count, "resending the last transactions, which a peer may have missed");
            let vnodes = self.send_txns(peer, link, &missing).await?;
            self.update_pending_sync(|pending, out| pending.on_resent(node, &vnodes, out));
            self.wait_for_replies(&[peer], node, || true).await;
        }
        (!link.is_closed()).then_some(())
    }

    /// The last transactions in the WAL, read after `event`; `None` if the WAL has failed.
    async fn read_tail(&self, event: u64) -> Option<TxnRecords> {
        let mut last_read = self.tail.last_read.lock().await;
        if let Some(txns) = last_read.1.upgrade().filter(|_| last_read.0 >= event) {
            return Some(txns);
        }
        let last_event = self.tail.last_event.load(Ordering::Acquire);
        let vnodes = Vec::from_iter(self.cluster.replica_vnodes());
        self.commit_before_sending(vnodes).await.then_some(())?;
        let engine = self.engine.clone();
        let txns = Arc::new(spawn_blocking(move || engine.read_last_txns()).await.ok()?);
        *last_read = (last_event, Arc::downgrade(&txns));
        Some(txns)
    }

    async fn request_known_writes(&self, peer: MemberIndex, link: &Outbox) -> Option<KnownWrites> {
        let reply = &self.exchanges.mailbox(peer).resend.known;
        *reply.lock() = None;
        link.send(&Message::KnownWritesRequest).ok()?;
        while reply.lock().is_none() && !link.is_closed() {
            sleep(POLL_INTERVAL).await;
        }
        reply.lock().take()
    }

    /// The writes to the vnodes shared with `peer` that this node is sure to have.
    pub(in crate::node) fn known_writes(&self, peer: MemberIndex) -> KnownWrites {
        let of = |vnode| {
            let reported = self.gc.progress.lock().watermark(vnode);
            (vnode, reported.union(&self.engine.store.watermark(vnode)))
        };
        KnownWrites(self.cluster.shared_vnodes(peer).map(of).collect())
    }

    pub(in crate::node) fn on_known_writes(&self, peer: MemberIndex, body: &[u8]) {
        let known = KnownWrites::decode(body).unwrap_or_else(|why| {
            error!(%why, "cannot decode which writes a peer has; it is resent all recent ones");
            KnownWrites::default()
        });
        *self.exchanges.mailbox(peer).resend.known.lock() = Some(known);
    }

    /// Whether `peer` may lack a part of `txn`. Its own write is the newest in each record.
    fn may_lack(&self, peer: MemberIndex, known: &KnownWrites, txn: &[u8]) -> bool {
        let records = decode_txn(txn).and_then(Result::ok).unwrap_or_default();
        let is_unknown = |record| {
            let vnode = self.cluster.vnode_of(decode_key(record).ok()?);
            self.is_shared(vnode, peer).then_some(())?;
            let (_, record) = decode(record).ok()?;
            let older = Watermark::from(Hlc(record.hlc_max().0.saturating_sub(1)));
            Some(record.has_write_by(&known.of(vnode).union(&older), |_| true))
        };
        records.into_iter().any(|record| is_unknown(record) == Some(true))
    }

    /// Sends `txns` within the rate limits, and returns their vnodes.
    async fn send_txns(
        &self,
        peer: MemberIndex,
        link: &Outbox,
        txns: &[Vec<u8>],
    ) -> Option<BTreeSet<VnodeId>> {
        let (mut txns, mut vnodes) = (txns.iter().peekable(), BTreeSet::new());
        while txns.peek().is_some() {
            while let Some(wait) = self.transfer_wait(peer, link).filter(|_| !link.is_closed()) {
                sleep(wait).await;
            }
            let (mut records, mut cost) = (RecordBuffer::default(), 0);
            while let Some(txn) = txns.next_if(|_| cost < BATCH_COST) {
                cost += rate_control::cost(1, txn.len());
                self.shared_part(peer, txn, &mut vnodes).inspect(|part| records.push(part));
            }
            if let Some(&vnode) = vnodes.first().filter(|_| !records.is_empty()) {
                self.send_records((peer, link), vnode, &Watermark::NONE, &records).then_some(())?;
            }
            yield_now().await;
        }
        Some(vnodes)
    }

    /// The part of a transaction that `peer` replicates, whose vnodes are added to `vnodes`.
    ///
    /// A key without even a tombstone here is included only under author watermarks. The peer may
    /// then lack its writes, and the next exchange conveys its removal.
    fn shared_part(
        &self,
        peer: MemberIndex,
        txn: &[u8],
        vnodes: &mut BTreeSet<VnodeId>,
    ) -> Option<Vec<u8>> {
        let store = &self.engine.store;
        let (mut records, mut part) = (decode_txn(txn)?.ok()?, Vec::new());
        records.retain(|record| {
            let Ok(key) = decode_key(record) else { return false };
            let (vnode, hash) = (self.cluster.vnode_of(key), store.seed().hash_key(key));
            let is_included = self.is_shared(vnode, peer)
                && (store.read(vnode, clock::now(), |keys| keys.has_entry(hash))
                    || self.watermark_for(peer, vnode).has_authors());
            vnodes.extend(is_included.then_some(vnode));
            is_included
        });
        encode_txn(&mut part, records.iter().copied());
        (!records.is_empty() && part.len() <= FORWARD_SIZE_MAX).then_some(part)
    }
}
