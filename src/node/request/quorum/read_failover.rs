//! Read failover: routes reads around a coordinator that is slow or dead.
//!
//! A read whose coordinator is lost is run again, at any consistency level, so clients need not
//! notice the failure.
//!
//! At level `quorum` a read can run on any replica, because it queries the others anyway, and it
//! can run twice. So a read that its coordinator does not answer within the hedge delay is also sent
//! to one other replica ([`ReadRace`]), and later reads avoid that node until it responds again. A
//! write is never sent twice: it waits until its coordinator replies or is declared dead.
//!
//! Invariant: neither hedging nor a rerun extends a read's deadline.

use std::collections::HashMap;
use std::sync::Arc;

use crate::common::batch::{Batch, ReplyTo};
use crate::common::forwarded_request::{ForwardedRequest, ReadRetry};
use crate::common::reply_queue::ReplyQueue;
use crate::common::slab::SlabKey;
use crate::common::{Request, VnodeRequest};
use crate::request::router::Router;
use kvorum_base::id::{MemberIndex, VnodeId};
use kvorum_base::shared_sort::SharedSort;
use kvorum_base::time::MonotonicMs;
use kvorum_coordinator::quorum::QuorumOverride;
use kvorum_coordinator::read_race::ReadRace;
use kvorum_peer::message::Message;
use kvorum_peer::message::forward::{ForwardMode, ForwardOptions};
use kvorum_resp::scanner::RequestScanner;

use crate::request::follower::put_back_encoded;
use crate::request::forward::{Forwarder, options_of, protocol_of, with_decoded};
use crate::request::inflight::Inflight;
use crate::request::run_detached;

impl Inflight {
    /// Marks the reads forwarded to a lost `peer` for retry, except those that their client
    /// followed with a write: the write may have been applied, and the read would see it.
    pub(in crate::request) fn mark_reads_lost(&self, peer: MemberIndex) {
        let mut forwards = self.forwards.lock();
        for key in forwards.keys_where(|forward| forward.race().is_some()) {
            if let Some(race) = forwards.find(key).and_then(|forward| forward.race()) {
                race.on_failure(peer);
            }
        }
        let mut written: HashMap<*const ReplyQueue, u64> = HashMap::new();
        for key in forwards.keys_where(|forward| forward.writes && forward.is_at(peer)) {
            if let Some(ForwardedRequest {
                reply_to: ReplyTo::Session { replies, position }, ..
            }) = forwards.find(key)
            {
                let last = written.entry(Arc::as_ptr(replies)).or_default();
                *last = (*last).max(*position);
            }
        }
        for key in forwards.keys_where(|forward| forward.retry.is_some() && forward.is_at(peer)) {
            let Some(forward) = forwards.find(key) else { continue };
            let would_see = match &forward.reply_to {
                ReplyTo::Session { replies, position } => {
                    written.get(&Arc::as_ptr(replies)).is_some_and(|last| position < last)
                }
                _ => false,
            };
            if let Some(retry) = &mut forward.retry {
                retry.is_lost = !would_see;
            }
        }
    }
}

impl Forwarder {
    /// Saves what another node needs to rerun a forwarded read. The encoded request is in the
    /// batch's record buffer.
    pub(crate) fn read_retry_state(
        &self,
        batch: &Batch,
        request: &Request<'_>,
        vnode: VnodeId,
        mode: ForwardMode,
    ) -> Option<ReadRetry> {
        let is_read = !request.writes() && !request.can_block();
        if !is_read || request.quorum_override != QuorumOverride::default() {
            return None;
        }
        Some(ReadRetry {
            vnode,
            quorum: self.cluster.quorum_for(request),
            options: ForwardOptions { is_readonly: false, ..options_of(request, mode) },
            request: batch.records.bytes[..].into(),
            since: batch.monotonic,
            is_multi_key: request.is_multi_key(),
            is_lost: false,
            race: None,
        })
    }

    /// Handles a forwarded read that has exceeded the hedge delay. Returns whether any read was
    /// hedged.
    pub(in crate::request) fn on_forward_slow(&self, batch: &mut Batch, key: SlabKey) -> bool {
        let mut forwards = self.inflight.forwards.lock();
        let Some(slow) = forwards.find(key).filter(|forward| forward.race().is_none()) else {
            return false;
        };
        let peer = slow.peer;
        self.cluster.routes.set_slow(peer, true);
        if self.backup_reader(slow).is_none() {
            return false;
        }
        // A session's next read of a key must not overtake one that is now on two routes.
        self.cluster.routes.advance_version();
        let mut stuck = forwards.keys_where(|forward| forward.peer == peer);
        stuck.sort_by_cached_key(|&key| forwards.find(key).map(|forward| send_order(forward)));
        let (mut races, now) = (HashMap::new(), batch.monotonic);
        for key in stuck {
            let Some(forward) = forwards.find(key) else { continue };
            let deadline_ms = forward.routing_deadline.since(now).max(1) as u32;
            let backup = self.backup_reader(forward);
            let (Some(backup), Some(retry)) = (backup, &mut forward.retry) else { continue };
            // The reads of a vnode stay together, even if the choice of a backup changes meanwhile.
            let (backup, race) = races
                .entry(retry.vnode)
                .or_insert_with(|| (backup, Arc::new(ReadRace::new(peer, backup, now))));
            retry.race = Some(race.clone());
            let is_no_touch =
                retry.options.is_no_touch && self.local.pubsub.is_peer_active(*backup);
            let options = ForwardOptions { is_no_touch, ..retry.options };
            let (id, request) = (key.number(), &*retry.request);
            batch.to(*backup).send(&Message::Fwd { id, options, deadline_ms, request });
            self.metrics.quorum_slow.bump();
        }
        true
    }

    /// The second replica to ask, if `forward` is a read that may be hedged.
    fn backup_reader(&self, forward: &ForwardedRequest) -> Option<MemberIndex> {
        let can_hedge =
            |retry: &&ReadRetry| retry.can_hedge() && retry.race.is_none() && !retry.is_lost;
        let retry = forward.retry.as_ref().filter(can_hedge)?;
        let backup = self.cluster.admission(retry.quorum).failover_reader(retry.vnode)?;
        (backup != forward.peer && backup != self.cluster.routes.me()).then_some(backup)
    }
}

impl Router {
    /// Reruns the reads whose coordinator was lost, once its successor is known.
    pub(in crate::request) fn retry_lost_reads(&self, batch: &mut Batch) {
        let may_run = |retry: &ReadRetry| {
            retry.is_lost
                && !self.cluster.admission(retry.quorum).is_reader_reconnecting(retry.vnode)
        };
        let mut lost = self
            .forwarder
            .inflight
            .take_forwards(|forward| forward.retry.as_ref().is_some_and(may_run));
        lost.shared_sort_by_key(send_order);
        for ForwardedRequest { reply_to, retry, routing_deadline, follower, .. } in lost {
            let retry = retry.expect("only retryable reads were selected");
            if let Some(options) = follower {
                put_back_encoded(batch, reply_to, &retry.request, options);
                continue;
            }
            batch.with_routing_deadline(routing_deadline, |batch| {
                self.rerun_read(batch, reply_to, &retry, false)
            });
        }
    }

    /// Reruns by key a forwarded MGET whose reply does not fit in a frame. Any other request stays
    /// in flight.
    #[cold]
    pub(in crate::request) fn split_long_read(&self, batch: &mut Batch, key: SlabKey) {
        let mut forwards = self.forwarder.inflight.forwards.lock();
        let retry = forwards.find(key).and_then(|it| it.retry.take_if(|retry| retry.is_multi_key));
        let Some((forward, retry)) = retry.and_then(|it| Some((forwards.remove(key)?, it))) else {
            return;
        };
        drop(forwards);
        self.rerun_read(batch, forward.reply_to, &retry, true);
    }

    fn rerun_read(
        &self,
        batch: &mut Batch,
        reply_to: ReplyTo,
        retry: &ReadRetry,
        is_too_long: bool,
    ) {
        run_detached(batch, protocol_of(retry.options), reply_to, |batch, out, take| {
            let scanner = &mut RequestScanner::new();
            with_decoded(scanner, &retry.request, retry.options, out, |request, out| {
                if is_too_long || self.must_split(request) {
                    return self.execute_each(batch, request, None, out, take);
                }
                let task = VnodeRequest { request, vnode: retry.vnode };
                self.execute_at(batch, task, retry.options.mode, out, take)
            })
        });
    }
}

/// Sort key: the order in which a client sent its reads.
fn send_order(forward: &ForwardedRequest) -> (Option<MonotonicMs>, u64) {
    let position = match &forward.reply_to {
        ReplyTo::Session { position, .. } => *position,
        _ => 0,
    };
    (forward.retry.as_ref().map(|retry| retry.since), position)
}
