//! Range sync: compares large collections range by range during an exchange.
//!
//! The state machine ([`kvorum_anti_entropy::range_sync`]) decides which ranges are compared and
//! sent. Each read of the entry takes the vnode's lock for one range only. A range delta carries
//! the causal context that was read before the first range was hashed: see
//! [`kvorum_value::range_delta`].
//!
//! If data cannot be sent, the link is closed. The peer would otherwise wait with its exchange lock.

use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::BytesMut;

use crate::common::clock;
use kvorum_anti_entropy::merkle::fold;
use kvorum_anti_entropy::message::{ExchangeBody, Message};
use kvorum_anti_entropy::range_sync::{RangeDigest, RangeSync, RangeSyncMessage, RangeSyncStep};
use kvorum_base::id::VnodeId;
use kvorum_base::limits::DELTA_RANGES_MAX;
use kvorum_base::wire::{Cursor, WireError};
use kvorum_causality::context::CausalContext;
use kvorum_peer::message::Message as Frame;
use kvorum_peer::state::DownReason;
use kvorum_runtime::task::yield_now;
use kvorum_value::range_delta::RangeDelta;
use kvorum_value::record::encode_range_delta;
use kvorum_value::view::ValueKind;

use super::exchange::ExchangeService;
use super::exchange_session::ExchangeSession;

/// Elements hashed per lock acquisition, give or take a leaf.
const SUMMED_AT_ONCE: usize = 4096;

/// If the ranges that differ have more bytes, the whole entry is sent in parts: a range delta is
/// built in memory, under the vnode's lock.
const DELTA_SIZE_MAX: usize = 16 << 20;

fn encode_context(context: &CausalContext) -> Vec<u8> {
    let mut bytes = Vec::new();
    context.encode(&mut bytes);
    bytes
}

fn decode_context(bytes: &[u8]) -> Result<CausalContext, WireError> {
    let mut cursor = Cursor::new(bytes);
    let context = CausalContext::decode(&mut cursor)?;
    cursor.end()?;
    Ok(context)
}

impl ExchangeService {
    /// Starts a range sync of one entry in a local exchange.
    pub(super) async fn start_range_sync(
        self: &Arc<ExchangeService>,
        session: &mut ExchangeSession,
        vnode: VnodeId,
        own_number: Option<u32>,
        hash: u64,
    ) {
        let large = self.engine.store.read(vnode, clock::now(), |keys| {
            let (_, entry) = keys.range_synced_entry(hash)?;
            let (kind, len) = entry.only_large_collection()?;
            Some((kind, len, encode_context(entry.context())))
        });
        let next = match large {
            None => RangeSyncStep::ExchangeAll,
            Some((kind, len, known)) => {
                let (range_sync, next) =
                    RangeSync::start(hash, RangeDelta::code_of(kind), known, len);
                let Some(active) = session.active(own_number) else { return };
                active.range_sync = Some(range_sync);
                next
            }
        };
        self.continue_range_sync(session, vnode, own_number, hash, next).await;
    }

    async fn continue_range_sync(
        self: &Arc<ExchangeService>,
        session: &mut ExchangeSession,
        vnode: VnodeId,
        own_number: Option<u32>,
        hash: u64,
        next: RangeSyncStep,
    ) {
        let Some(exchange) = own_number else { return };
        let range_sync = session.active(own_number).and_then(|active| active.range_sync.clone());
        let kind = range_sync.as_ref().and_then(|range_sync| RangeDelta::kind_of(range_sync.kind));
        let step = match (next, range_sync, kind) {
            (RangeSyncStep::Ignore, ..) => return,
            (RangeSyncStep::Split(ranges, per), Some(_), Some(kind)) => {
                let pieces = self.split_ranges(vnode, hash, kind, ranges, per).await;
                let range_sync =
                    session.active(own_number).and_then(|active| active.range_sync.as_mut());
                range_sync.zip(pieces).and_then(|(range_sync, pieces)| range_sync.on_split(pieces))
            }
            (RangeSyncStep::Exchange(ranges), Some(range_sync), Some(kind)) => {
                let (known, base) =
                    (range_sync.local_context, range_sync.peer_context.unwrap_or_default());
                match self
                    .send_range_delta(session, vnode, hash, kind, &ranges, (&known, &base))
                    .await
                {
                    Ok(true) => Some(RangeSyncMessage::Request {
                        kind: range_sync.kind,
                        responder_context: base,
                        initiator_context: known,
                        ranges,
                    }),
                    Ok(false) => None,
                    Err(()) => return session.link.close(DownReason::Aborted),
                }
            }
            _ => None,
        };
        let step = match step {
            Some(step) => step,
            None => {
                if !self.send_entries(session, vnode, &[hash]).await {
                    return session.link.close(DownReason::Aborted);
                }
                RangeSyncMessage::RequestAll
            }
        };
        self.send_exchange_message(
            session,
            vnode,
            &Message { exchange, body: ExchangeBody::RangeSync(hash, step) },
        );
        session.last_sent = self.now();
    }

    /// Handles a range sync message from the peer.
    pub(super) async fn on_range_sync_message(
        self: &Arc<ExchangeService>,
        session: &mut ExchangeSession,
        vnode: VnodeId,
        exchange: u32,
        hash: u64,
        step: &RangeSyncMessage,
    ) {
        if step.is_request() {
            let Some(step) = self.answer_range_sync(session, vnode, hash, step).await else {
                return session.link.close(DownReason::Aborted);
            };
            let message = Message { exchange, body: ExchangeBody::RangeSync(hash, step) };
            self.send_exchange_message(session, vnode, &message);
            session.last_sent = self.now();
            return;
        }
        let own_number = Some(exchange);
        let Some(active) = session.active(own_number).filter(|active| active.vnode == vnode) else {
            return;
        };
        match step {
            RangeSyncMessage::Differ { context, pieces } => {
                let range_sync =
                    active.range_sync.as_mut().filter(|range_sync| range_sync.hash == hash);
                let Some(range_sync) = range_sync else { return };
                let next = range_sync.on_differ(context, pieces);
                self.continue_range_sync(session, vnode, own_number, hash, next).await;
            }
            RangeSyncMessage::AllSent if active.range_sync.is_some() => {
                if !self.send_entries(session, vnode, &[hash]).await {
                    return session.link.close(DownReason::Aborted);
                }
                self.finish_range_sync(session, vnode, own_number);
            }
            RangeSyncMessage::Sent | RangeSyncMessage::AllSent => {
                self.finish_range_sync(session, vnode, own_number)
            }
            _ => {}
        }
    }

    fn finish_range_sync(
        self: &Arc<ExchangeService>,
        session: &mut ExchangeSession,
        vnode: VnodeId,
        own_number: Option<u32>,
    ) {
        let mut effects = Vec::new();
        if let Some(active) = session.active(own_number) {
            active.range_sync = None;
            active.exchange.on_entries_sent(&mut effects);
        }
        self.apply_exchange_effects(session, vnode, own_number, effects);
    }

    /// Computes the stateless responder's reply; `None` if its data could not be sent.
    async fn answer_range_sync(
        &self,
        session: &mut ExchangeSession,
        vnode: VnodeId,
        hash: u64,
        step: &RangeSyncMessage,
    ) -> Option<RangeSyncMessage> {
        match step {
            RangeSyncMessage::Sums { kind, pieces } => {
                let answer = match RangeDelta::kind_of(*kind) {
                    Some(kind) => self.compare_range_sums(vnode, hash, kind, pieces).await,
                    None => None,
                };
                if answer.is_some() {
                    return answer;
                }
            }
            RangeSyncMessage::Request { kind, responder_context, initiator_context, ranges } => {
                if let Some(kind) = RangeDelta::kind_of(*kind)
                    && self
                        .send_range_delta(
                            session,
                            vnode,
                            hash,
                            kind,
                            ranges,
                            (responder_context, initiator_context),
                        )
                        .await
                        .ok()?
                {
                    return Some(RangeSyncMessage::Sent);
                }
            }
            _ => {}
        }
        let sent = self.send_entries(session, vnode, &[hash]).await;
        let answer = if matches!(step, RangeSyncMessage::Sums { .. }) {
            RangeSyncMessage::AllSent
        } else {
            RangeSyncMessage::Sent
        };
        sent.then_some(answer)
    }

    /// Reports which of the peer's range sums differ here; `None` if the entry cannot be compared
    /// by ranges.
    async fn compare_range_sums(
        &self,
        vnode: VnodeId,
        hash: u64,
        kind: ValueKind,
        pieces: &[RangeDigest],
    ) -> Option<RangeSyncMessage> {
        // Must be read before the first range is hashed.
        let context = self.engine.store.read(vnode, clock::now(), |keys| {
            let (_, entry) = keys.range_synced_entry(hash)?;
            (entry.only_large_collection()?.0 == kind).then(|| encode_context(entry.context()))
        })?;
        let (mut differ, mut summed) = (Vec::with_capacity(pieces.len()), 0);
        for piece in pieces {
            let ours =
                self.split_ranges(vnode, hash, kind, vec![piece.range.clone()], SUMMED_AT_ONCE);
            let (mut sum, mut count) = (0u64, 0);
            for ours in ours.await? {
                sum = sum.wrapping_add(ours.sum);
                count += ours.count;
            }
            differ.push(sum != piece.sum);
            summed += count;
            if summed >= SUMMED_AT_ONCE {
                summed = 0;
                yield_now().await;
            }
        }
        Some(RangeSyncMessage::Differ { context, pieces: differ })
    }

    /// Splits ranges into pieces of about `per` elements and hashes each under a separate lock
    /// acquisition. `None` if there are too many, or the entry can no longer be compared by ranges.
    async fn split_ranges(
        &self,
        vnode: VnodeId,
        hash: u64,
        kind: ValueKind,
        ranges: Vec<RangeInclusive<u64>>,
        per: usize,
    ) -> Option<Vec<RangeDigest>> {
        let seed = self.engine.store.seed();
        let (mut pieces, mut summed) = (Vec::new(), 0);
        for range in ranges {
            let mut from = Some(*range.start());
            while let Some(start) = from {
                let rest = start..=*range.end();
                let scan = self.engine.store.read(vnode, clock::now(), |keys| {
                    let (_, entry) = keys.range_synced_entry(hash)?;
                    Some(entry.summarize_range((seed, hash), kind, &rest, per))
                })?;
                let end = scan.next.map_or(*rest.end(), |next| next - 1);
                from = scan.next;
                pieces.push(RangeDigest {
                    range: start..=end,
                    sum: fold(scan.sum),
                    count: scan.count,
                });
                if pieces.len() > DELTA_RANGES_MAX {
                    return None;
                }
                summed += scan.count;
                if summed >= SUMMED_AT_ONCE {
                    summed = 0;
                    yield_now().await;
                }
            }
        }
        Some(pieces)
    }

    /// Sends the local contents of `ranges`. Returns whether the entry could be sent as a range
    /// delta.
    ///
    /// # Errors
    /// Sending failed.
    async fn send_range_delta(
        &self,
        session: &ExchangeSession,
        vnode: VnodeId,
        hash: u64,
        kind: ValueKind,
        ranges: &[RangeInclusive<u64>],
        (known, base): (&[u8], &[u8]),
    ) -> Result<bool, ()> {
        let (Ok(mut known), Ok(base)) = (decode_context(known), decode_context(base)) else {
            return Ok(false);
        };
        let record = self.engine.store.read(vnode, clock::now(), |keys| {
            let (key, entry) = keys.range_synced_entry(hash)?;
            if entry.exceeds_in(kind, ranges, DELTA_SIZE_MAX) {
                return None;
            }
            // The peer may have elements from before a delete that is purged here.
            let watermark = self.engine.store.watermark(vnode);
            if watermark.has_authors() {
                known.merge_below(&base, &watermark);
            }
            let mut record = Vec::new();
            encode_range_delta(
                &mut record,
                key,
                &entry.range_delta(kind, ranges.to_vec(), &known, base),
            );
            Some(record)
        });
        self.pass_barrier(session, vnode).await;
        if !self.commit_before_sending([vnode]).await {
            return Err(());
        }
        let Some(record) = record else { return Ok(false) };
        let mut frame = BytesMut::new();
        let id = self.register_transfer(session.peer, vnode, 0);
        Frame::Put { id, vnode, record: &record }.encode(&mut frame);
        self.metrics.exchange_entries_sent.add(1);
        self.send_transfer((session.peer, &session.link), id, &frame, 0).then_some(true).ok_or(())
    }
}
