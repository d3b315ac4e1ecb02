//! Resends the last transactions in the WAL when the stream that brought them has ended.
//!
//! A lost author's last transactions may be on only some replicas. An exchange would repair those
//! key by key, and a reader could see a part. So each node that has them first sends them whole:
//! after its own crash, and after it has lost the link to a third node.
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

/// The tail of the WAL, read once for all the peers that a lost link has made due.
#[derive(Debug, Default)]
pub(super) struct SharedTail {
    lost_links: AtomicU64,
    /// With the number of links that had been lost before it was read.
    last_read: tokio::sync::Mutex<(u64, Weak<Vec<Vec<u8>>>)>,
}

/// What a peer may have to be resent.
#[derive(Debug, Default)]
pub(super) struct ResendState {
    due: Mutex<DueResend>,
    known: Mutex<Option<KnownWrites>>,
    wake: Notify,
}

#[derive(Clone, Debug, Default)]
struct DueResend {
    /// The last transactions before this node crashed. Later writes displace them in the WAL.
    before_crash: Option<TxnRecords>,
    /// The number of links to third nodes that were lost since the last resend began.
    lost_links: u64,
}

impl ResendState {
    /// Whether the peer may lack transactions that no stream will bring.
    pub(super) fn is_due(&self) -> bool {
        let due = self.due.lock();
        due.before_crash.is_some() || due.lost_links > 0
    }

    /// A peer that has lost data lacks more than a resend could bring, and has no readers.
    pub(super) fn on_link_up(&self, is_lossy: bool) {
        if is_lossy {
            *self.due.lock() = DueResend::default();
        }
        self.wake.notify_one();
    }

    fn on_resent(&self, resent: &DueResend) {
        let mut due = self.due.lock();
        due.before_crash = None;
        due.lost_links = due.lost_links.saturating_sub(resent.lost_links);
    }
}

impl RepairService {
    /// Has the transactions that the WAL ended with after a crash sent to each peer.
    pub(in crate::node) fn resend_after_crash(&self) {
        let txns = Arc::new(std::mem::take(&mut *self.engine.txns_before_crash.lock()));
        for peer in self.cluster.peers().filter(|_| !txns.is_empty()) {
            self.exchanges.mailbox(peer).resend.due.lock().before_crash = Some(txns.clone());
        }
    }

    /// Has the last transactions sent to each peer but `lost`, whose stream is about to end.
    pub(super) fn resend_after_loss(&self, lost: MemberIndex) {
        if self.engine.has_stored_txns() {
            self.tail.lost_links.fetch_add(1, Ordering::AcqRel);
            for peer in self.cluster.peers().filter(|&peer| peer != lost) {
                let state = &self.exchanges.mailbox(peer).resend;
                state.due.lock().lost_links += 1;
                state.wake.notify_one();
            }
        }
    }

    pub(super) async fn resend_loop(self: &Arc<RepairService>, peer: MemberIndex) {
        let state = &self.exchanges.mailbox(peer).resend;
        loop {
            state.wake.notified().await;
            let due = state.due.lock().clone();
            let Some(link) = self.replication.outbox(peer).filter(|_| state.is_due()) else {
                continue;
            };
            let is_resent = !self.replication.supports(peer, Capability::MultiKey)
                || self.resend(peer, &link, &due).await.is_some();
            match is_resent {
                true => state.on_resent(&due),
                false => link.close(DownReason::Aborted),
            }
        }
    }

    /// Returns `None` if the link has failed.
    async fn resend(
        self: &Arc<RepairService>,
        peer: MemberIndex,
        link: &Arc<Outbox>,
        due: &DueResend,
    ) -> Option<()> {
        let mut txns = Vec::from_iter(due.before_crash.clone());
        if due.lost_links > 0 {
            txns.extend(self.read_tail().await);
        }
        if txns.iter().all(|txns| txns.is_empty()) {
            return Some(());
        }
        let (known, repair) = (self.request_known_writes(peer, link).await?, self.clone());
        let missing = spawn_blocking(move || {
            let all = txns.iter().flat_map(|txns| txns.iter());
            Vec::from_iter(all.filter(|txn| repair.may_lack(peer, &known, txn)).cloned())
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

    /// The last transactions in the WAL; `None` if it has failed.
    async fn read_tail(&self) -> Option<TxnRecords> {
        let lost_links = self.tail.lost_links.load(Ordering::Acquire);
        let mut last_read = self.tail.last_read.lock().await;
        if let Some(txns) = last_read.1.upgrade().filter(|_| last_read.0 >= lost_links) {
            return Some(txns);
        }
        let vnodes = Vec::from_iter(self.cluster.replica_vnodes());
        self.commit_before_sending(vnodes).await.then_some(())?;
        let engine = self.engine.clone();
        let txns = Arc::new(spawn_blocking(move || engine.read_last_txns()).await.ok()?);
        *last_read = (lost_links, Arc::downgrade(&txns));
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
                self.stored_part(peer, txn, &mut vnodes).inspect(|part| records.push(part));
            }
            if let Some(&vnode) = vnodes.first().filter(|_| !records.is_empty()) {
                self.send_records((peer, link), vnode, &Watermark::NONE, &records).then_some(())?;
            }
            yield_now().await;
        }
        Some(vnodes)
    }

    /// The part of a transaction that `peer` replicates, whose vnodes are added to `vnodes`. A key
    /// without even a tombstone here is left out, because no exchange would remove it again.
    fn stored_part(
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
            let is_stored = self.is_shared(vnode, peer)
                && store.read(vnode, clock::now(), |keys| keys.has_entry(hash));
            vnodes.extend(is_stored.then_some(vnode));
            is_stored
        });
        encode_txn(&mut part, records.iter().copied());
        (!records.is_empty() && part.len() <= FORWARD_SIZE_MAX).then_some(part)
    }
}
