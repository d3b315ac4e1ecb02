//! The rate-limited work of an exchange: listing keys, comparing lists and sending entries, a few
//! at a time, without delaying clients or Merkle tree messages.
//!
//! Invariant: an exchange's work is done in order, and messages that follow entries are sent after
//! the last of them. If an entry or message cannot be sent, the link is closed: both sides restart,
//! and neither waits for something that will not arrive.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;

use crate::common::clock;
use crate::common::slab::SlabKey;
use crate::replication::pending_rpc::{PendingRpc, SentEntries};
use kvorum_anti_entropy::exchange::{Effect, respond_to_keys};
use kvorum_anti_entropy::key_list::KeySpan;
use kvorum_anti_entropy::message::{ExchangeBody, ExchangeScope, Message};
use kvorum_anti_entropy::pending_sync::{PendingSync, SyncSeq};
use kvorum_base::id::{MemberIndex, VnodeId};
use kvorum_base::time::UnixMs;
use kvorum_causality::watermark::Watermark;
use kvorum_handoff::rate_control;
use kvorum_peer::message::{Message as Frame, PUT_FROM_EXCHANGE, PUT_NO_ACK};
use kvorum_peer::outbox::Outbox;
use kvorum_peer::state::DownReason;
use kvorum_runtime::error;
use kvorum_runtime::task::{spawn, spawn_blocking};
use kvorum_runtime::time::{Instant, sleep};
use kvorum_storage::store::cold_read::ColdRecord;
use kvorum_value::entry::Entry;

use super::exchange::ExchangeService;
use super::exchange_session::ExchangeSession;
use super::held_entries::{HeldOutput, HeldStep};

/// No work is done while this much is queued on the link, which client traffic shares.
const LINK_SHARE_BYTES: usize = 1 << 20;

/// Interval between checks of a full link.
const LINK_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// How long a link stays open after an entry could not be read. Clients share it.
const READ_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Entries collected per read of the vnode.
const ENTRIES_AT_ONCE: usize = 64;

/// Estimated cost of an entry before any has been measured.
const INITIAL_ENTRY_COST: usize = 2 << 10;

/// Entries that a returning replica may be sent for each tombstone that it cannot purge meanwhile.
const ENTRIES_PER_DELETE: usize = 4;

/// Cost factor for key lists, which take more CPU than their size suggests.
const LIST_COST: usize = 2;

/// Sending entries, and storing and logging them on the peer, takes this many times as long as
/// collecting them. The peer cannot pause in between, because client frames wait behind them on the
/// link.
const TRANSFER_COST: u32 = 6;

/// How long the acknowledgement of entries is awaited. The peer may be slow, and its link is
/// monitored separately.
const ACK_TIMEOUT_MS: u64 = 30_000;

/// A queued piece of rate-limited exchange work.
pub(super) enum ExchangeWork {
    /// Sends entries.
    Transfer(EntryTransfer),
    /// Lists keys for the local exchange with this number.
    List { vnode: VnodeId, own_number: Option<u32>, scope: ExchangeScope, span: KeySpan },
    /// Compares the keys that the peer has listed.
    Compare { vnode: VnodeId, message: Message },
    /// Reports keys whose tombstones are purged here, behind the streams that may have their deletes.
    Remove(HeldStep),
}

impl ExchangeWork {
    /// The number of the local exchange; `None` if the peer started it.
    pub(crate) fn own_number(&self) -> Option<u32> {
        match self {
            ExchangeWork::Transfer(EntryTransfer { own_number, .. })
            | ExchangeWork::Remove(HeldStep { own_number, .. })
            | ExchangeWork::List { own_number, .. } => *own_number,
            ExchangeWork::Compare { .. } => None,
        }
    }
}

/// Entries that an exchange sends.
#[derive(Debug)]
pub(super) struct EntryTransfer {
    pub(crate) vnode: VnodeId,
    /// The number of the local exchange; `None` if the peer started it.
    pub(crate) own_number: Option<u32>,
    pub(super) hashes: Vec<u64>,
    /// How many of them have been read.
    pub(super) read: usize,
    /// The effects to apply after the last entry.
    pub(super) then: Vec<Effect>,
}

/// Entries that were read together.
pub(super) struct EntryBatch {
    /// The vnode's GC watermark at that time.
    watermark: Watermark,
    records: RecordBuffer,
    very_large: Vec<(Vec<u8>, Entry)>,
    /// The keys that have been purged since they were listed.
    purged: Vec<u64>,
}

impl EntryBatch {
    /// Its bytes; more than any limit if it has a very large entry.
    pub(super) fn size(&self) -> usize {
        if self.very_large.is_empty() { self.records.bytes.len() } else { usize::MAX }
    }
}

/// Moving average of the cost of a session's entries.
#[derive(Clone, Copy, Debug)]
pub(super) struct EntryCost(usize);

impl Default for EntryCost {
    fn default() -> EntryCost {
        EntryCost(INITIAL_ENTRY_COST)
    }
}

impl EntryCost {
    /// Approximately how many entries fit in `allowance`.
    fn entries_within(self, allowance: usize) -> usize {
        (allowance / self.0).clamp(1, ENTRIES_AT_ONCE)
    }

    fn record(&mut self, entries: usize, cost: usize) {
        if let Some(each) = cost.checked_div(entries) {
            self.0 = (3 * self.0 + each) / 4;
        }
    }
}

impl ExchangeService {
    /// How long to wait before more work may be done; `None` for no wait.
    pub(super) fn exchange_wait(&self, session: &ExchangeSession) -> Option<Duration> {
        if self.is_urgent(session.peer) {
            let purged = self.metrics.removals_forgotten.value();
            let rate_limiter = self.replication.rate_limiter(session.peer);
            rate_limiter.keep_pace(purged, ENTRIES_PER_DELETE * session.entry_cost.0);
        }
        self.transfer_wait(session.peer, &session.link)
    }

    /// How long to wait before more may be sent to `peer`; `None` for no wait.
    pub(super) fn transfer_wait(&self, peer: MemberIndex, link: &Outbox) -> Option<Duration> {
        let wait = self.budget.lock().wait_ms(self.now());
        let rate_limiter = self.replication.rate_limiter(peer);
        if wait > 0 {
            Some(Duration::from_millis(wait))
        } else if link.queued_bytes() > LINK_SHARE_BYTES {
            Some(LINK_POLL_INTERVAL)
        } else if rate_limiter.allowance() == 0 {
            Some(rate_limiter.wait_time())
        } else if self.cluster.routes.is_moving() {
            self.cpu_pause(peer)
        } else {
            // No CPU pause: few exchanges are due at once, and the longer they take, the more
            // tombstones accumulate.
            None
        }
    }

    /// Sends held entries, or does part of the first queued piece of work.
    pub(super) async fn run_next_work(self: &Arc<ExchangeService>, session: &mut ExchangeSession) {
        if let Some(step) = session.held.pop_ready() {
            return self.send_held(session, step).await;
        }
        match session.work_queue.pop_front() {
            Some(ExchangeWork::Transfer(transfer)) => self.read_some(session, transfer).await,
            Some(ExchangeWork::List { vnode, own_number, scope, span }) => {
                let list = self.list_keys(vnode, scope, span);
                let mut effects = Vec::new();
                if let Some(active) = session.active(own_number) {
                    active.exchange.on_keys(list, &mut effects);
                }
                self.apply_exchange_effects(session, vnode, own_number, effects);
            }
            Some(ExchangeWork::Compare { vnode, message }) => {
                self.compare_keys(session, vnode, &message)
            }
            Some(ExchangeWork::Remove(step)) => self.hold(session, step),
            None => {}
        }
    }

    /// Compares what the peer has listed.
    pub(super) fn compare_keys(
        self: &Arc<ExchangeService>,
        session: &mut ExchangeSession,
        vnode: VnodeId,
        message: &Message,
    ) {
        let Some((scope, span)) = message.listed_span() else { return };
        let mut effects = Vec::new();
        let ours = self.list_keys(vnode, scope, span);
        respond_to_keys(message, &ours, !self.engine.is_ignoring_changes(), &mut effects);
        self.apply_exchange_effects(session, vnode, None, effects);
    }

    /// Reads some entries, and holds them for a barrier.
    async fn read_some(&self, session: &mut ExchangeSession, mut transfer: EntryTransfer) {
        let EntryTransfer { vnode, own_number, .. } = transfer;
        let allowance = self.replication.rate_limiter(session.peer).allowance();
        let count = session.entry_cost.entries_within(allowance);
        let upto = transfer.hashes.len().min(transfer.read + count);
        let some = &transfer.hashes[transfer.read..upto];
        let Some(entries) = self.read_entries(vnode, some).await else {
            // Without them the exchange would be incomplete.
            return session.link.close(DownReason::Aborted);
        };
        transfer.read = upto;
        let mut then = None;
        match upto < transfer.hashes.len() {
            true => session.work_queue.push_front(ExchangeWork::Transfer(transfer)),
            false => then = Some(transfer.then),
        }
        let output = HeldOutput::Entries(entries);
        self.hold(session, HeldStep { vnode, own_number, output, then });
    }

    fn hold(&self, session: &mut ExchangeSession, step: HeldStep) {
        session.held.push(step, self.must_follow_streams(session.peer));
    }

    /// Whether entries for `peer` wait for a barrier. Those of a starting node may lack values, which
    /// the peer can tell only if they bring no write that is still on its way.
    fn must_follow_streams(&self, peer: MemberIndex) -> bool {
        self.replication.may_lack_txns(peer, &self.engine)
            || self.cluster.unsettled.read(PendingSync::is_returning)
    }

    /// Starts the barrier that the held entries wait for, if one is due.
    pub(super) fn start_barrier(self: &Arc<ExchangeService>, session: &mut ExchangeSession) {
        let Some((vnodes, on_passed)) = session.held.next_barrier() else { return };
        let (exchanges, peer, link) = (self.clone(), session.peer, session.link.clone());
        spawn(async move {
            exchanges.barriers.wait_for_streams(peer, &vnodes, || !link.is_closed()).await;
            on_passed();
            exchanges.mailboxes.of(peer).wake();
        });
    }

    /// Waits for a barrier in the session's own task.
    pub(super) async fn pass_barrier(&self, session: &ExchangeSession, vnode: VnodeId) {
        let mailbox = self.mailboxes.of(session.peer);
        // The peer acknowledges a dependent record only after this task has answered.
        let may_wait = || !session.link.is_closed() && !mailbox.has_entry_requests();
        if self.must_follow_streams(session.peer) {
            self.barriers.wait_for_streams(session.peer, &[vnode], may_wait).await;
        }
    }

    async fn send_held(self: &Arc<ExchangeService>, session: &mut ExchangeSession, step: HeldStep) {
        let HeldStep { vnode, own_number, output, mut then } = step;
        match output {
            HeldOutput::Removals(message) => self.send_exchange_message(session, vnode, &message),
            HeldOutput::Entries(entries) => {
                if !self.send_batch(session, vnode, entries).await {
                    return session.link.close(DownReason::Aborted);
                }
                self.renew_exchange_lock(session.peer, vnode);
                // A responder keeps no state, so it has no exchange to update.
                if let Some((then, active)) = then.as_mut().zip(session.active(own_number)) {
                    active.exchange.on_entries_sent(then);
                }
            }
        }
        self.apply_exchange_effects(session, vnode, own_number, then.unwrap_or_default());
    }

    /// Answers the peer's request `id` for the entry of `key`.
    pub(super) async fn send_requested_entry(
        &self,
        session: &mut ExchangeSession,
        id: u64,
        key: &[u8],
    ) {
        let (vnode, hash) = (self.cluster.vnode_of(key), self.engine.store.seed().hash_key(key));
        let is_sent = self.send_entries_at_once(session, vnode, &[hash]).await
            && (id == 0 || session.link.send(&Frame::EntrySent { id }).is_ok());
        if !is_sent {
            session.link.close(DownReason::Aborted);
        }
    }

    /// Sends the local entries with these key hashes, [behind the streams](super::stream_barrier).
    /// Returns whether they were queued on the link.
    pub(super) async fn send_entries(
        &self,
        session: &mut ExchangeSession,
        vnode: VnodeId,
        hashes: &[u64],
    ) -> bool {
        let Some(entries) = self.read_entries(vnode, hashes).await else {
            return false;
        };
        self.pass_barrier(session, vnode).await;
        self.send_batch(session, vnode, entries).await
    }

    /// The same for entries that may overtake the streams.
    pub(super) async fn send_entries_at_once(
        &self,
        session: &mut ExchangeSession,
        vnode: VnodeId,
        hashes: &[u64],
    ) -> bool {
        match self.read_entries(vnode, hashes).await {
            Some(entries) => self.send_batch(session, vnode, entries).await,
            None => false,
        }
    }

    /// Sends the flush markers of `vnode`, which may overtake the streams. Returns whether they
    /// were queued on the link.
    pub(super) async fn send_flush_markers(
        &self,
        (peer, link): (MemberIndex, &Outbox),
        vnode: VnodeId,
    ) -> bool {
        self.send_flush_markers_after((peer, link), vnode, async {}).await
    }

    /// Sends the flush markers before any comparison; otherwise every flushed key would differ. They
    /// follow the streams, which bring those of all vnodes at once.
    pub(super) async fn lead_with_flush_markers(
        &self,
        session: &mut ExchangeSession,
        vnode: VnodeId,
    ) {
        let mut delivered = session.delivered_flushes;
        let barrier = async {
            let count = self.engine.store.flush_count();
            if count != delivered && self.cluster.is_together_at(vnode) {
                self.pass_barrier(session, vnode).await;
                delivered = count;
            }
        };
        if !self.send_flush_markers_after((session.peer, &session.link), vnode, barrier).await {
            session.link.close(DownReason::Aborted);
        }
        session.delivered_flushes = delivered;
    }

    /// Reads the flush markers, and if there are any, sends them after `barrier`.
    async fn send_flush_markers_after(
        &self,
        (peer, link): (MemberIndex, &Outbox),
        vnode: VnodeId,
        barrier: impl Future<Output = ()>,
    ) -> bool {
        let hashes = self.engine.store.flush_marker_hashes(vnode);
        if hashes.is_empty() {
            return true;
        }
        let Some(markers) = self.read_entries(vnode, &hashes).await else { return false };
        barrier.await;
        markers.records.is_empty()
            || self.commit_before_sending([vnode]).await
                && self.send_records((peer, link), vnode, &markers.watermark, &markers.records)
    }

    /// Reads the entries with these key hashes; `None` if the disk has failed.
    async fn read_entries(&self, vnode: VnodeId, hashes: &[u64]) -> Option<EntryBatch> {
        let mut records = RecordBuffer::default();
        let mut gather = |record: &[u8]| records.push(record);
        let mut very_large = Vec::new();
        let mut take = |key: &[u8], entry: &Entry| {
            let is_taken = entry.needs_parts();
            very_large.extend(is_taken.then(|| (key.to_vec(), entry.clone())));
            is_taken
        };
        let (watermark, purged, cold) = self.charge_cpu(vnode, TRANSFER_COST, || {
            self.engine.store.read(vnode, clock::now(), |keys| {
                let watermark = self.engine.store.watermark(vnode);
                let is_purged = |hash: &u64| watermark.has_authors() && !keys.has_entry(*hash);
                let purged: Vec<u64> = hashes.iter().copied().filter(is_purged).collect();
                (watermark, purged, keys.records_of(hashes, &mut take, &mut gather))
            })
        });
        if !cold.is_empty() {
            match self.read_cold_records(vnode, cold).await {
                Ok(read) => read.iter().for_each(|record| records.push(record)),
                Err(why) => {
                    // If the exchange ended without it, a watermark would declare it deleted.
                    error!(vnode = vnode.0, %why, "cannot read a record from disk; the exchange starts again");
                    sleep(READ_RETRY_DELAY).await;
                    return None;
                }
            }
        }
        Some(EntryBatch { watermark, records, very_large, purged })
    }

    /// Returns whether the entries were queued on the link.
    async fn send_batch(
        &self,
        session: &mut ExchangeSession,
        vnode: VnodeId,
        entries: EntryBatch,
    ) -> bool {
        let EntryBatch { watermark, records, very_large, mut purged } = entries;
        if !self.commit_before_sending([vnode]).await {
            return false;
        }
        if !purged.is_empty() {
            // No exchange has the number 0.
            purged.sort_unstable();
            let body = ExchangeBody::Collected(watermark.clone(), purged);
            self.send_exchange_message(session, vnode, &Message { exchange: 0, body });
        }
        for (key, entry) in very_large {
            if !self.send_in_parts(session, (vnode, &watermark), &key, entry).await {
                return false;
            }
        }
        session.entry_cost.record(records.ends.len(), records.cost());
        records.is_empty()
            || self.send_records((session.peer, &session.link), vnode, &watermark, &records)
    }

    /// Sends records, and charges the rate limits. Returns whether they were queued on the link.
    pub(super) fn send_records(
        &self,
        (peer, link): (MemberIndex, &Outbox),
        vnode: VnodeId,
        watermark: &Watermark,
        records: &RecordBuffer,
    ) -> bool {
        let number = self.register_transfer(peer, vnode, records.cost());
        let frames = records.frames(vnode, watermark, number);
        self.metrics.exchange_entries_sent.add(records.ends.len() as u64);
        self.send_transfer((peer, link), number, &frames, records.cost())
    }

    /// Sends the `frames` of a registered transfer. Returns whether they were queued on the link.
    pub(crate) fn send_transfer(
        &self,
        (peer, link): (MemberIndex, &Outbox),
        id: u64,
        frames: &[u8],
        cost: usize,
    ) -> bool {
        self.metrics.exchange_bytes_sent.add(frames.len() as u64);
        self.budget.lock().spend(frames.len());
        self.replication.rate_limiter(peer).on_sent(cost);
        let is_queued = link.append(frames, 0).is_ok();
        if !is_queued {
            // Otherwise it would fill the window of the next link until its deadline.
            self.replication.pending_rpcs.lock().remove(SlabKey::of(id & !PUT_FROM_EXCHANGE));
            self.replication.rate_limiter(peer).on_unacked_done(cost);
        }
        is_queued
    }

    /// Waits until what was read of `vnodes` is in the WAL. Returns whether it may be sent.
    pub(super) async fn commit_before_sending(
        &self,
        vnodes: impl IntoIterator<Item = VnodeId>,
    ) -> bool {
        // Do not wait for an unwritable WAL: the peer knows that this node is not quorum-eligible,
        // and closing the link each time would leave the node isolated with stale values.
        if self.engine.is_ignoring_changes() {
            return true;
        }
        let mut batch = self.executor.batch();
        vnodes.into_iter().for_each(|vnode| self.engine.require_commit(&mut batch, vnode));
        self.executor.commit_batch(&mut batch).await.is_ok()
    }

    /// Registers entries of `vnode` as in flight, and returns the id under which they will be
    /// acknowledged.
    pub(crate) fn register_transfer(&self, peer: MemberIndex, vnode: VnodeId, cost: usize) -> u64 {
        let deadline = UnixMs(self.engine.store.clamp_now(clock::now()).0 + ACK_TIMEOUT_MS);
        let (node, mut sent) = (self.cluster.routes.node(peer), SyncSeq::default());
        self.pending_sync
            .update_for(vnode.0..vnode.0 + 1, |pending, _| sent = pending.on_sent(vnode, node));
        let entries = SentEntries { peer, vnode, sent, deadline, cost, at: Instant::now() };
        let key = self.replication.pending_rpcs.lock().insert(PendingRpc::Transfer(entries));
        PUT_FROM_EXCHANGE | key.number()
    }

    /// Handles the acknowledgement that the entries are in the peer's WAL.
    pub(crate) fn on_transfer_ack(&self, entries: &SentEntries) {
        let (vnode, node) = (entries.vnode, self.cluster.routes.node(entries.peer));
        self.pending_sync.update_for(vnode.0..vnode.0 + 1, |pending, _| {
            pending.on_confirmed(vnode, node, entries.sent);
        });
        self.replication.rate_limiter(entries.peer).on_ack(entries.cost, entries.at.elapsed());
        self.mailboxes.of(entries.peer).wake();
    }

    /// Reads cold records on a blocking thread, without loading them into the store.
    async fn read_cold_records(
        &self,
        vnode: VnodeId,
        cold: Vec<ColdRecord>,
    ) -> io::Result<Vec<Vec<u8>>> {
        let store = self.engine.store.clone();
        let read = spawn_blocking(move || {
            let is_absent = |why: &io::Error| why.kind() == io::ErrorKind::NotFound;
            let all = cold.iter().map(|record| store.fetch(vnode, record));
            all.filter(|read| !read.as_ref().is_err_and(is_absent)).collect()
        });
        read.await?
    }

    /// Sends an exchange message. On failure closes the link, since the peer would wait for it.
    pub(super) fn send_exchange_message(
        &self,
        session: &ExchangeSession,
        vnode: VnodeId,
        message: &Message,
    ) {
        self.send_on_link(session.peer, &session.link, vnode, message);
    }

    pub(super) fn send_on_link(
        &self,
        peer: MemberIndex,
        link: &Outbox,
        vnode: VnodeId,
        message: &Message,
    ) {
        let mut body = Vec::new();
        message.encode(&mut body);
        self.metrics.exchange_bytes_sent.add(body.len() as u64);
        self.metrics.exchange_walk_bytes_sent.add(body.len() as u64);
        if message.is_rate_limited() {
            self.budget.lock().spend(body.len());
            self.replication.rate_limiter(peer).on_spent(LIST_COST * body.len());
        }
        if link.send(&Frame::Tree { vnode, kind: 0, body: &body }).is_err() {
            link.close(DownReason::Aborted);
        }
    }
}

/// Records stored back to back.
#[derive(Default)]
pub(super) struct RecordBuffer {
    bytes: Vec<u8>,
    ends: Vec<usize>,
}

impl RecordBuffer {
    pub(super) fn push(&mut self, record: &[u8]) {
        self.bytes.extend_from_slice(record);
        self.ends.push(self.bytes.len());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    fn cost(&self) -> usize {
        rate_control::cost(self.ends.len(), self.bytes.len())
    }

    /// Encodes the records as frames that carry the sender's GC watermark `watermark`. The last is
    /// acknowledged under `number`.
    fn frames(&self, vnode: VnodeId, watermark: &Watermark, number: u64) -> BytesMut {
        let mut frames = BytesMut::with_capacity(self.bytes.len() + 32 * self.ends.len());
        let (mut from, gc_watermark) = (0, &watermark.encode()[..]);
        for (nth, &end) in self.ends.iter().enumerate() {
            let id = if nth + 1 == self.ends.len() { number } else { PUT_NO_ACK };
            let record = &self.bytes[from..end];
            match watermark.is_none() {
                true => Frame::Put { id, vnode, record },
                false => Frame::PutWithWatermark { id, vnode, gc_watermark, record },
            }
            .encode(&mut frames);
            from = end;
        }
        frames
    }
}
