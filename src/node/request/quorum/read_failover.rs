//! Read failover: routes reads around a coordinator that is slow or dead.
//!
//! A read whose coordinator is lost is run again, at any consistency level, so clients need not
//! notice the failure.
//!
//! At level `quorum` a read can run on any replica, because it queries the others anyway, and it
//! can run twice. So a read that its coordinator does not answer within the hedge delay is run by
//! the next replica, and later reads avoid that node until it responds again. A write is never sent
//! twice: it waits until its coordinator replies or is declared dead.

use std::collections::HashMap;
use std::sync::Arc;

use crate::base::id::{MemberIndex, VnodeId};
use crate::coordinator::quorum::QuorumOverride;
use crate::node::common::batch::{Batch, ReplyTo};
use crate::node::common::forwarded_request::{ForwardedRequest, ReadRetry};
use crate::node::common::reply_queue::ReplyQueue;
use crate::node::common::slab::SlabKey;
use crate::node::common::{Request, RequestOutcome, VnodeRequest};
use crate::peer::message::{ForwardMode, ForwardOptions};
use crate::resp::reply::Reply;
use crate::resp::scanner::RequestScanner;

use crate::node::request::forward::{options_of, protocol_of, with_decoded};
use crate::node::request::inflight::Inflight;
use crate::node::request::{Executor, run_detached};

impl Inflight {
    /// Marks the reads forwarded to a lost `peer` for retry, except those that their client
    /// followed with a write: the write may have been applied, and the read would see it.
    pub(in crate::node::request) fn mark_reads_lost(&self, peer: MemberIndex) {
        let mut forwards = self.forwards.lock();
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

impl Executor {
    /// Saves what another node needs to rerun a forwarded read. The encoded request is in the
    /// batch's record buffer.
    pub(in crate::node) fn read_retry_state(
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
            is_lost: false,
        })
    }

    /// Handles a forwarded read that has exceeded the hedge delay. Returns whether any read was
    /// rerouted.
    pub(in crate::node::request) fn on_forward_slow(
        &self,
        batch: &mut Batch,
        key: SlabKey,
    ) -> bool {
        let Some(peer) = self.inflight.forwards.lock().find(key).map(|forward| forward.peer) else {
            return false;
        };
        self.cluster.routes.set_slow(peer, true);
        let mut stuck = self.inflight.take_forwards(|forward| {
            let retry = forward.retry.as_ref().filter(|_| forward.peer == peer);
            retry.is_some_and(|retry| {
                let admission = self.cluster.admission(retry.quorum);
                retry.quorum.is_strict() && admission.failover_reader(retry.vnode).is_some()
            })
        });
        stuck.sort_by_key(reply_position);
        let is_rerouted = !stuck.is_empty();
        for ForwardedRequest { reply_to, retry, .. } in stuck {
            let retry = retry.expect("only retryable reads were selected");
            self.metrics.quorum_slow.bump();
            rerun_read(batch, reply_to, &retry, |batch, task, out, take| {
                match self.cluster.admission(retry.quorum).failover_reader(retry.vnode) {
                    Some(peer) if peer != self.cluster.routes.me() => {
                        let vnode = Some(retry.vnode);
                        self.forward(batch, task.request, vnode, peer, retry.options.mode, take())
                    }
                    _ => self.coordinate(batch, task, out, take),
                }
            });
        }
        is_rerouted
    }

    /// Reruns the reads whose coordinator was lost, once its successor is known.
    pub(in crate::node::request) fn retry_lost_reads(&self, batch: &mut Batch) {
        let may_run = |retry: &ReadRetry| {
            retry.is_lost
                && !self.cluster.admission(retry.quorum).is_reader_reconnecting(retry.vnode)
        };
        let mut lost =
            self.inflight.take_forwards(|forward| forward.retry.as_ref().is_some_and(may_run));
        lost.sort_by_key(reply_position);
        for ForwardedRequest { reply_to, retry, .. } in lost {
            let retry = retry.expect("only retryable reads were selected");
            rerun_read(batch, reply_to, &retry, |batch, task, out, take| {
                self.execute_at(batch, task, retry.options.mode, out, take)
            });
        }
    }
}

/// Decodes a forwarded read, and has `run_task` run it or forward it again.
fn rerun_read(
    batch: &mut Batch,
    reply_to: ReplyTo,
    retry: &ReadRetry,
    run_task: impl FnOnce(
        &mut Batch,
        VnodeRequest<'_, '_>,
        &mut Reply,
        &mut dyn FnMut() -> ReplyTo,
    ) -> RequestOutcome,
) {
    run_detached(batch, protocol_of(retry.options), reply_to, |batch, out, take| {
        let scanner = &mut RequestScanner::new();
        with_decoded(scanner, &retry.request, retry.options, out, |request, out| {
            run_task(batch, VnodeRequest { request, vnode: retry.vnode }, out, take)
        })
    });
}

/// Sort key: the order in which the client sent the requests.
fn reply_position(forward: &ForwardedRequest) -> u64 {
    match &forward.reply_to {
        ReplyTo::Session { position, .. } => *position,
        _ => 0,
    }
}
