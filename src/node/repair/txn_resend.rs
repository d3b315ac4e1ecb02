//! Resends the last transactions in the WAL when no stream may bring them in time.
//!
//! An exchange would repair those key by key, and a reader could see a part. So a node that has
//! them first sends them whole:
//!
//! - when its own stream resumes with a gap;
//! - when it has lost the link to a third node, whose last transactions may be on only some
//!   replicas;
//! - before its entries, while a third node has no link to the peer (a *relay*);
//! - when it is resent a new one, to the other peers in its region;
//! - before the hints that it has stored for the peer;
//! - before its first writes as a [new coordinator](crate::cluster::writer_changes), to
//!   another region.
//!
//! ```text
//!   sender ── KnownWritesRequest ──────────────────► peer
//!   sender ◄─ KnownWrites ────────────────────────── peer
//!   sender ── TxnsOmitted, if it may lack older ───► peer in another region
//!   sender ── the other transactions, a Barrier ───► peer
//! ```
//!
//! Invariants: a resend is due until the peer has merged it, and [barriers](super::stream_barrier)
//! wait for that. A transaction is resent at most once on a link.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::common::clock;
use crate::engine::last_txns::LastTxns;
use crate::replication::pending_resend::ResendJob;
use kvorum_anti_entropy::known_writes::KnownWrites;
use kvorum_base::id::{Actor, MemberIndex, VnodeId};
use kvorum_base::limits::FORWARD_SIZE_MAX;
use kvorum_base::time::Hlc;
use kvorum_causality::watermark::Watermark;
use kvorum_handoff::rate_control;
use kvorum_peer::message::Message;
use kvorum_peer::outbox::Outbox;
use kvorum_peer::state::DownReason;
use kvorum_peer::stream::ReplicationStream;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::task::{spawn_blocking, yield_now};
use kvorum_runtime::time::{sleep, timeout};
use kvorum_runtime::{debug, error, info};
use kvorum_storage::log::tail::TailCursor;
use kvorum_value::record::{decode, decode_key, decode_txn, encode_txn};

use super::RepairService;
use super::stream_barrier::wait_until;
use super::transfer::RecordBuffer;

/// Transactions are sent in batches of about this cost, so that requests do not queue behind them.
const BATCH_COST: usize = 16 << 10;

/// The exchanges that follow relays wait for a pause this long. They cause the next relays, so
/// without it some would always be pending.
const RELAY_PAUSE: Duration = Duration::from_secs(1);

/// What the resenders of all peers share.
#[derive(Debug, Default)]
pub(super) struct SharedResendState {
    /// Counts the reads of the WAL that have begun.
    reads: AtomicU64,
    last_read: tokio::sync::Mutex<TailRead>,
    /// The replies that have not been taken yet.
    known_writes: Mutex<BTreeMap<MemberIndex, KnownWrites>>,
}

/// A read of the WAL. One event makes a resend due for all peers, and they share the read.
#[derive(Debug, Default)]
struct TailRead {
    number: u64,
    txns: Weak<LastTxns>,
    /// Whether the whole tail had no transaction.
    is_empty: bool,
}

/// The task that resends to one peer.
pub(super) struct TxnResender {
    repair: Arc<RepairService>,
    peer: MemberIndex,
    /// The link of the last resend, and how far the WAL has been resent on it.
    progress: Option<(Weak<Outbox>, TailCursor)>,
    /// The vnodes of resent transactions. Their keys may have been removed since, which only an
    /// exchange conveys.
    vnodes_to_compare: BTreeSet<VnodeId>,
    /// The vnodes whose flush markers stand for records that were left out of the next batch.
    flushed_vnodes: BTreeSet<VnodeId>,
}

impl TxnResender {
    pub(super) fn new(repair: &Arc<RepairService>, peer: MemberIndex) -> TxnResender {
        TxnResender {
            repair: repair.clone(),
            peer,
            progress: None,
            vnodes_to_compare: BTreeSet::new(),
            flushed_vnodes: BTreeSet::new(),
        }
    }

    pub(super) async fn run(mut self) {
        let (replication, peer) = (self.repair.replication.clone(), self.peer);
        let pending = replication.pending_resend(peer);
        loop {
            if self.vnodes_to_compare.is_empty() {
                pending.changed().await;
            } else if timeout(RELAY_PAUSE, pending.changed()).await.is_err() {
                self.schedule_exchanges();
            }
            let Some((job, link)) = pending.due().zip(replication.outbox(peer)) else { continue };
            let Some(mark) = link.with_stream(|stream| stream.hold_mark()) else { continue };
            if !job.is_waived && self.resend(job, &link).await.is_none() {
                link.close(DownReason::Aborted);
                continue;
            }
            if !job.is_relay {
                self.schedule_exchanges();
            }
            replication.release_stream(peer, mark);
            pending.finish(job);
        }
    }

    fn schedule_exchanges(&mut self) {
        let vnodes = mem::take(&mut self.vnodes_to_compare);
        if !vnodes.is_empty() {
            let node = self.repair.cluster.routes.node(self.peer);
            // The keys of these old transactions may have been removed since.
            self.repair
                .pending_sync
                .update(|pending, out| pending.compare_in_background(node, &vnodes, out));
        }
    }

    /// Returns `None` if the link has failed.
    async fn resend(&mut self, job: ResendJob, link: &Arc<Outbox>) -> Option<()> {
        let (repair, peer, this_link) = (self.repair.clone(), self.peer, Arc::downgrade(link));
        let progress = self.progress.take().filter(|(it, _)| it.ptr_eq(&this_link));
        let from = progress.map(|(_, cursor)| cursor).unwrap_or_default();
        let Some(txns) = self.read_tail(&from).await else { return Some(()) };
        self.progress = Some((this_link, txns.upto.clone()));
        let known = match txns.after(&from).next() {
            Some(_) => self.request_known_writes(link).await?,
            None => KnownWrites::default(),
        };
        let (was_away, outbox) = (job.follows_outage || repair.has_gap(peer), link.clone());
        let missing = spawn_blocking(move || {
            if repair.may_lack_omitted(peer, &known, (&txns, &from), was_away) {
                // The caller notices a closed link.
                let _ = outbox.send(&Message::TxnsOmitted);
            }
            let is_missing = |txn: &&Vec<u8>| repair.may_lack(peer, &known, txn, |_| true);
            Vec::from_iter(txns.after(&from).filter(is_missing).cloned())
        });
        let missing = missing.await.ok()?;
        if !missing.is_empty() {
            let (node, count) = (self.repair.cluster.routes.node(peer), missing.len());
            match job.is_relay {
                true => {
                    debug!(peer = %node, count, "relaying transactions of a node without a link to a peer")
                }
                false => {
                    info!(peer = %node, count, "resending the last transactions, which a peer may have missed")
                }
            }
            self.send_txns(link, &missing).await?;
            self.repair.barriers.wait_for_replies(&[peer], node, || true).await;
        }
        (!link.is_closed()).then_some(())
    }

    /// The last transactions in the WAL as of now, at least those after `from`; `None` if there are
    /// none, or the WAL has failed.
    async fn read_tail(&self, from: &TailCursor) -> Option<Arc<LastTxns>> {
        let RepairService { engine, cluster, resends, .. } = &*self.repair;
        let earlier_reads = resends.reads.load(Ordering::Acquire);
        let mut last_read = resends.last_read.lock().await;
        if last_read.is_empty && !engine.has_stored_txns() {
            return None;
        }
        let recent = last_read.txns.upgrade().filter(|_| last_read.number > earlier_reads);
        if let Some(txns) = recent.filter(|txns| from.has_reached(&txns.from)) {
            return Some(txns);
        }
        let number = resends.reads.fetch_add(1, Ordering::AcqRel) + 1;
        let vnodes = Vec::from_iter(cluster.replica_vnodes());
        self.repair.exchanges.commit_before_sending(vnodes).await.then_some(())?;
        let (engine, start) = (engine.clone(), from.clone());
        let txns = Arc::new(spawn_blocking(move || engine.read_last_txns(start)).await.ok()?);
        let is_empty = *from == TailCursor::default() && txns.after(from).next().is_none();
        *last_read = TailRead { number, txns: Arc::downgrade(&txns), is_empty };
        Some(txns)
    }

    async fn request_known_writes(&self, link: &Outbox) -> Option<KnownWrites> {
        let replies = &self.repair.resends.known_writes;
        replies.lock().remove(&self.peer);
        link.send(&Message::KnownWritesRequest).ok()?;
        wait_until(|| replies.lock().contains_key(&self.peer), || !link.is_closed()).await;
        replies.lock().remove(&self.peer)
    }

    /// Sends `txns` within the rate limits.
    async fn send_txns(&mut self, link: &Outbox, txns: &[Vec<u8>]) -> Option<()> {
        let (repair, peer, mut txns) = (self.repair.clone(), self.peer, txns.iter().peekable());
        while txns.peek().is_some() {
            while let Some(wait) =
                repair.exchanges.transfer_wait(peer, link).filter(|_| !link.is_closed())
            {
                sleep(wait).await;
            }
            let (mut records, mut cost) = (RecordBuffer::default(), 0);
            while let Some(txn) = txns.next_if(|_| cost < BATCH_COST) {
                cost += rate_control::cost(1, txn.len());
                self.shared_part(txn).inspect(|part| records.push(part));
            }
            for vnode in mem::take(&mut self.flushed_vnodes) {
                repair.exchanges.send_flush_markers((peer, link), vnode).await.then_some(())?;
            }
            if let Some(&vnode) = self.vnodes_to_compare.first().filter(|_| !records.is_empty()) {
                repair
                    .exchanges
                    .send_records((peer, link), vnode, &Watermark::NONE, &records)
                    .then_some(())?;
            }
            yield_now().await;
        }
        Some(())
    }

    /// The part of a transaction that the peer replicates and may need.
    fn shared_part(&mut self, txn: &[u8]) -> Option<Vec<u8>> {
        let (mut records, mut part) = (decode_txn(txn)?.ok()?, Vec::new());
        records.retain(|record| decode_key(record).is_ok_and(|key| self.include(key, record)));
        encode_txn(&mut part, records.iter().copied());
        (!records.is_empty() && part.len() <= FORWARD_SIZE_MAX).then_some(part)
    }

    /// Decides whether a record of `key` is resent, and notes what must go with it.
    ///
    /// A flushed write has no tombstone anywhere, so it is never sent; its marker is. Any other key
    /// without even a tombstone here is sent only if author watermarks have purged it. The peer may
    /// then lack its writes, and the next exchange conveys its removal.
    fn include(&mut self, key: &[u8], record: &[u8]) -> bool {
        let (repair, store) = (&self.repair, &self.repair.engine.store);
        let (vnode, hash) = (repair.cluster.vnode_of(key), store.seed().hash_key(key));
        let has_entry = || store.read(vnode, clock::now(), |keys| keys.has_entry(hash));
        if !repair.exchanges.is_shared(vnode, self.peer) {
            let is_hint = repair.exchanges.is_replica(vnode, self.peer) && has_entry();
            self.vnodes_to_compare.extend(is_hint.then_some(vnode));
            return is_hint;
        }
        // Read before the watermark, which takes over when the marker is dropped.
        let flushed = store.flushed_context(vnode, key);
        if flushed
            .is_some_and(|it| is_covered(record, &Watermark::new(Hlc::ZERO, it.vector_dots())))
        {
            self.flushed_vnodes.insert(vnode);
            return false;
        }
        let watermark = repair.engine.store.watermark(vnode);
        let is_included = has_entry()
            || watermark.has_authors() && !is_covered(record, &watermark.common().into());
        self.vnodes_to_compare.extend(is_included.then_some(vnode));
        is_included
    }
}

impl RepairService {
    /// All streams start with a gap, and a barrier may come before the link to its target.
    pub(crate) fn resend_after_start(&self) {
        self.cluster.peers().for_each(|peer| self.replication.pending_resend(peer).request());
    }

    /// The stream of `lost` is about to end.
    pub(super) fn resend_after_loss(&self, lost: MemberIndex) {
        if self.engine.has_stored_txns() {
            let others = self.cluster.peers().filter(|&peer| peer != lost);
            others.for_each(|peer| self.replication.pending_resend(peer).request());
        }
    }

    /// The stream to `peer` is about to resume. A write after a gap may carry one key of a
    /// transaction in it, and another region serves without waiting for the rest.
    pub(super) fn hold_stream_after_gap(&self, peer: MemberIndex) {
        if self.cluster.routes.is_async(peer) && self.engine.has_stored_txns() && self.has_gap(peer)
        {
            self.replication.hold_stream_for_resend(peer);
        }
    }

    fn has_gap(&self, peer: MemberIndex) -> bool {
        self.replication.read_stream(peer, ReplicationStream::has_gap) == Some(true)
    }

    /// The stream to `peer` has resumed.
    pub(super) fn resend_on_link(&self, peer: MemberIndex, is_lossy: bool) {
        let pending = self.replication.pending_resend(peer);
        pending.on_link_up(is_lossy);
        if !is_lossy && (self.has_gap(peer) || self.metrics.hints_keys.value() > 0) {
            pending.request();
        }
    }

    /// `sender` has resent a transaction that was new to this node, and may be to the others.
    pub(crate) fn on_txn_outside_stream(&self, sender: MemberIndex, vnode: VnodeId) {
        self.cluster.on_replicated_write(sender, vnode);
        let routes = &self.cluster.routes;
        for peer in self.cluster.peers().filter(|&peer| peer != sender) {
            self.replication.pending_resend(peer).on_txn_outside_stream();
            // The sender may not reach it, or has spared it, and this node's next write may carry
            // one of the keys.
            if routes.region(peer) == routes.region(routes.me()) {
                self.replication.hold_stream_for_resend(peer);
            }
        }
    }

    /// The writes to the vnodes shared with `peer` that this node is sure to have.
    pub(crate) fn known_writes(&self, peer: MemberIndex) -> KnownWrites {
        let of = |vnode| (vnode, self.known_writes_of(vnode));
        KnownWrites(self.cluster.shared_vnodes(peer).map(of).collect())
    }

    pub(super) fn known_writes_of(&self, vnode: VnodeId) -> Watermark {
        let reported = self.gc.progress.lock().watermark(vnode);
        reported.union(&self.engine.store.watermark(vnode))
    }

    pub(crate) fn on_known_writes(&self, peer: MemberIndex, body: &[u8]) {
        let known = KnownWrites::decode(body).unwrap_or_else(|why| {
            error!(%why, "cannot decode which writes a peer has; it is resent all recent ones");
            KnownWrites::default()
        });
        self.resends.known_writes.lock().insert(peer, known);
    }

    pub(crate) fn on_txns_omitted(&self, peer: MemberIndex) {
        let node = self.cluster.routes.node(peer);
        self.pending_sync.update_for(0..0, |pending, out| pending.on_txns_omitted(node, out));
    }

    /// Whether `peer`, if it is in another region, may lack transactions that are too old to be
    /// resent. It has them if it has the next one. Without a next one, only a peer that `was_away`
    /// can be that far behind.
    fn may_lack_omitted(
        &self,
        peer: MemberIndex,
        known: &KnownWrites,
        (txns, from): (&LastTxns, &TailCursor),
        was_away: bool,
    ) -> bool {
        let (routes, nothing) = (&self.cluster.routes, KnownWrites::default());
        // The writes of its own region do not depend on this link.
        let is_foreign = |actor: Actor| {
            let mut region =
                routes.all_members().filter(|&it| routes.region(it) == routes.region(peer));
            !region.any(|member| actor.belongs_to(routes.node(member)))
        };
        let is_replicated = |txn: &[u8]| self.may_lack(peer, &nothing, txn, |_| true);
        routes.is_async(peer)
            && txns.first_after_omitted(from, is_replicated).into_iter().any(|next| {
                next.map_or(was_away, |txn| self.may_lack(peer, known, txn, is_foreign))
            })
    }

    /// Whether `peer` may lack a part of `txn`, if its author `matches`.
    fn may_lack(
        &self,
        peer: MemberIndex,
        known: &KnownWrites,
        txn: &[u8],
        matches: impl Fn(Actor) -> bool,
    ) -> bool {
        let records = decode_txn(txn).and_then(Result::ok).unwrap_or_default();
        records.into_iter().any(|record| {
            let vnode = decode_key(record).map(|key| self.cluster.vnode_of(key));
            vnode.is_ok_and(|it| {
                self.exchanges.is_replica(it, peer) && is_new_write(record, &known.of(it), &matches)
            })
        })
    }
}

/// Whether the record's own write, which is its newest, may be above `watermark` and by an author
/// that `matches`.
fn is_new_write(record: &[u8], watermark: &Watermark, matches: &dyn Fn(Actor) -> bool) -> bool {
    decode(record).ok().is_none_or(|(_, record)| {
        let older = Watermark::from(Hlc(record.hlc_max().0.saturating_sub(1)));
        record.has_write_by(&watermark.union(&older), matches)
    })
}

fn is_covered(record: &[u8], watermark: &Watermark) -> bool {
    !is_new_write(record, watermark, &|_| true)
}
