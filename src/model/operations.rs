//! Simulated quorum operations: the driver work of `node/request/quorum/mod.rs` and
//! `node/request/quorum/rpc.rs`.

use std::collections::VecDeque;

use crate::base::hash::Digest;
use crate::base::id::MemberIndex;
use crate::causality::summary::{EntrySummary, ObservedEntry, ReplicaRelation};
use crate::coordinator::context_check;
use crate::coordinator::operation::{self, Effect, KeySnapshots, ReplicaRequest, ReplicaResponse};
use crate::coordinator::quorum_round::QuorumFailure;
use crate::coordinator::sloppy_quorum::QuorumPlan;
use crate::value::record;

use super::coordinate::{TIMEOUT_MS, id_of, index_of};
use super::frame::{CheckResponse, Frame, RequestOutcome};
use super::mutants::Mutant;
use super::node::{ActiveOperation, PendingRpc, ReplyTo, SEED, Waiter};
use super::run::{Simulation, Timer, node_name};

impl Simulation {
    pub(super) fn begin_operation(
        &mut self,
        at: usize,
        request: usize,
        plan: &QuorumPlan,
        read_copies: u8,
        reply_to: ReplyTo,
    ) {
        let client_request = self.history.requests[request];
        let (key, writes) = (client_request.key, client_request.op.is_write());
        let others = self.nodes[at].routes.other_replicas(self.vnode_of(request));
        let mut effects = Vec::new();
        let (seen, reply) = (self.snapshots(at, key), self.read_local(at, request));
        let machine = operation::QuorumOperation::start(writes, &others, plan, seen, &mut effects);
        let id = self.nodes[at].next_id();
        let operation = ActiveOperation { machine, request, key, reply_to, reply, read_copies };
        self.nodes[at].operations.insert(id, operation);
        self.set_timer(at, self.nodes[at].hedge_delay.delay_ms(), Timer::Hedge(id));
        self.set_timer(at, TIMEOUT_MS, Timer::OperationTimeout(id));
        self.apply_effects(at, id, effects);
    }

    /// A key's snapshot as a check compares it. In every second run all entries count as large.
    fn snapshot(&self, at: usize, key: usize) -> ObservedEntry {
        let digest = match self.is_mutant(Mutant::LiveOnly) {
            true => self.entry(at, key).digest(SEED, SEED.hash_key(&self.placement.keys[key].0)),
            false => self.state_digest(at, key),
        };
        let known = self.plan.entries_are_large.then(|| self.summary(at, key)).flatten();
        ObservedEntry { digest, summary: known.map(Box::new) }
    }

    fn snapshots(&self, at: usize, key: usize) -> KeySnapshots {
        KeySnapshots::from_iter([self.snapshot(at, key)])
    }

    fn summary(&self, at: usize, key: usize) -> Option<EntrySummary> {
        let (name, vnode) = &self.placement.keys[key];
        let node = &self.nodes[at];
        node.store.read(*vnode, node.wall(self.now), |keys| keys.causal_summary(name))
    }

    fn apply_effects(&mut self, at: usize, id: u64, effects: Vec<Effect>) {
        let mut effects = VecDeque::from(effects);
        while let Some(effect) = effects.pop_front() {
            let ActiveOperation { request, key, reply_to, reply, .. } =
                self.nodes[at].operations[&id];
            let mut more = Vec::new();
            match effect {
                Effect::Check { request: rpc, fetch_full, delay_ms } => {
                    let number = self.register_rpc(at, id, rpc);
                    self.history.counts.check_retries += u64::from(rpc.retries > 0);
                    self.history.counts.full_fetches += u64::from(fetch_full);
                    match delay_ms {
                        0 => self.send_check(at, number, fetch_full),
                        _ => self.set_timer(at, delay_ms, Timer::RetryCheck(number)),
                    }
                }
                Effect::Put(rpc) => {
                    let (id, entry) = (self.register_rpc(at, id, rpc), self.full_record(at, key));
                    let frame = if entry.bytes.is_empty() {
                        Frame::Check { id, key, digest: Digest::NONE, fetch_full: false }
                    } else {
                        Frame::Put { id, record: entry }
                    };
                    self.send(at, index_of(rpc.to), frame);
                }
                Effect::Reread => {
                    let (seen, reply) = (self.snapshots(at, key), self.read_local(at, request));
                    let operation = self.operation(at, id);
                    operation.reply = reply;
                    operation.machine.on_reread(seen, &mut more);
                }
                Effect::Run => {
                    let (reply, entry) = self.run_write(at, request);
                    if let Some(entry) = &entry {
                        self.replicate(at, entry, &[], Some(Waiter::ActiveOperation(id)));
                    }
                    let unchanged = entry.is_none().then(|| self.snapshots(at, key));
                    let operation = self.operation(at, id);
                    operation.reply = reply;
                    operation.machine.on_executed(unchanged, &mut more);
                }
                Effect::Reply => {
                    self.check_read_copies(at, id);
                    self.send_reply(at, request, reply_to, RequestOutcome::Done(reply));
                }
                Effect::Fail(QuorumFailure::Uncertain) => {
                    self.send_reply(at, request, reply_to, RequestOutcome::Uncertain);
                }
                Effect::Fail(_) => self.send_reply(at, request, reply_to, RequestOutcome::NotRun),
            }
            effects.extend(more);
        }
        if self.nodes[at].operations[&id].machine.is_done() {
            self.nodes[at].operations.remove(&id);
        }
    }

    fn operation(&mut self, at: usize, id: u64) -> &mut ActiveOperation {
        self.nodes[at].operations.get_mut(&id).expect("the operation is in progress")
    }

    /// Registers a request to a peer and returns its id.
    fn register_rpc(&mut self, at: usize, operation: u64, rpc: ReplicaRequest) -> u64 {
        let (number, since) = (self.nodes[at].next_id(), self.now);
        self.nodes[at].pending_rpcs.insert(number, PendingRpc { operation, request: rpc, since });
        number
    }

    /// Sends a digest check, if its operation is still waiting.
    pub(super) fn send_check(&mut self, at: usize, id: u64, fetch_full: bool) {
        let node = &self.nodes[at];
        let Some(&PendingRpc { operation, request: rpc, .. }) = node.pending_rpcs.get(&id) else {
            return;
        };
        let Some(operation) = node.operations.get(&operation) else { return };
        let (key, digest) = (operation.key, operation.machine.digest(rpc.key_index));
        self.send(at, index_of(rpc.to), Frame::Check { id, key, digest, fetch_full });
    }

    // ---- responses of peers -------------------------------------------------------------------

    pub(super) fn answer_check(
        &mut self,
        at: usize,
        peer: usize,
        id: u64,
        key: usize,
        digest: Digest,
        all: bool,
    ) {
        let has_purged = self.nodes[at].store.watermark(self.placement.keys[key].1).has_authors();
        let verdict =
            match context_check::answer_check(self.snapshot(at, key), digest, all, has_purged) {
                _ if !self.nodes[at].reachability(at).is_quorum_eligible() => {
                    CheckResponse::NotEligible
                }
                context_check::CheckReply::Same => CheckResponse::Same,
                context_check::CheckReply::Summary(known) => CheckResponse::Summary(known),
                context_check::CheckReply::FullEntry => {
                    self.send_purged_removals(at, peer, key);
                    CheckResponse::Differs(self.full_record(at, key))
                }
            };
        self.send(at, peer, Frame::CheckReply { id, verdict });
    }

    pub(super) fn on_check_reply(
        &mut self,
        at: usize,
        peer: usize,
        id: u64,
        verdict: CheckResponse,
    ) {
        let Some(PendingRpc { operation: id, request: rpc, .. }) = self.take_rpc(at, peer, id)
        else {
            return;
        };
        let ActiveOperation { ref machine, key, .. } = self.nodes[at].operations[&id];
        let response = match verdict {
            CheckResponse::NotEligible => ReplicaResponse::Rejected,
            CheckResponse::Same => ReplicaResponse::Same,
            CheckResponse::Summary(theirs) if self.passes_as_copy(machine, &rpc, &theirs) => {
                ReplicaResponse::Same
            }
            CheckResponse::Summary(theirs) => {
                ReplicaResponse::Summary { theirs: *theirs, local: self.summary(at, key) }
            }
            CheckResponse::Differs(received) => {
                let hash = SEED.hash_key(&self.placement.keys[key].0);
                let record = record::decode(&received.bytes).ok().map(|(_, record)| record);
                if !machine.should_merge_entry(&rpc) {
                    let known = record.map(|record| record.summary(SEED, hash));
                    let theirs = known.unwrap_or_else(EntrySummary::absent);
                    ReplicaResponse::Summary { theirs, local: self.summary(at, key) }
                } else {
                    self.merge(at, &received);
                    let theirs = record.map_or(Digest::NONE, |record| match record {
                        record::Record::FullState(entry) if self.is_mutant(Mutant::LiveOnly) => {
                            entry.digest(SEED, hash)
                        }
                        record::Record::Plain(plain) if self.is_mutant(Mutant::LiveOnly) => {
                            plain.digest(SEED, hash)
                        }
                        record => record.state_digest(SEED, hash),
                    });
                    ReplicaResponse::Entry { theirs, current: self.snapshots(at, key) }
                }
            }
        };
        self.dispatch(at, id, |machine, out| machine.on_response(rpc, response, out));
    }

    /// Whether a mutant counts a replica that lacks part of a large entry as storing it.
    fn passes_as_copy(
        &self,
        machine: &operation::QuorumOperation,
        rpc: &ReplicaRequest,
        theirs: &EntrySummary,
    ) -> bool {
        let seen = machine.snapshots()[0].summary.as_ref();
        let is_behind =
            seen.is_some_and(|seen| theirs.relation_to(seen) == ReplicaRelation::Behind);
        self.is_mutant(Mutant::BehindCountsAsCopy) && rpc.revision.is_none() && is_behind
    }

    pub(super) fn on_put_ack(&mut self, at: usize, peer: usize, id: u64, ok: bool) {
        if let Some(PendingRpc { operation, request: rpc, .. }) = self.take_rpc(at, peer, id) {
            let response = if ok { ReplicaResponse::Same } else { ReplicaResponse::Rejected };
            self.dispatch(at, operation, |machine, out| machine.on_response(rpc, response, out));
        }
    }

    /// Only the addressed peer may respond, and only while the operation is waiting.
    fn take_rpc(&mut self, at: usize, peer: usize, id: u64) -> Option<PendingRpc> {
        let (now, node) = (self.now, &mut self.nodes[at]);
        node.routes.set_slow(peer as MemberIndex, false);
        node.pending_rpcs.get(&id).filter(|pending| pending.request.to == id_of(peer))?;
        let pending = node.pending_rpcs.remove(&id)?;
        if pending.request.is_timed() {
            node.hedge_delay.record_latency(now - pending.since);
        }
        node.operations.contains_key(&pending.operation).then_some(pending)
    }

    fn dispatch(
        &mut self,
        at: usize,
        id: u64,
        event: impl FnOnce(&mut operation::QuorumOperation, &mut Vec<Effect>),
    ) {
        let Some(operation) = self.nodes[at].operations.get_mut(&id) else { return };
        let mut effects = Vec::new();
        event(&mut operation.machine, &mut effects);
        self.apply_effects(at, id, effects);
    }

    pub(super) fn operation_acknowledged(&mut self, at: usize, id: u64, peer: usize) {
        self.dispatch(at, id, |machine, out| machine.on_acknowledged(id_of(peer), out));
    }

    pub(super) fn operation_lost(&mut self, at: usize, id: u64, peer: usize) {
        self.dispatch(at, id, |machine, out| machine.on_disconnected(id_of(peer), out));
    }

    /// The link to `peer` broke, so its outstanding requests will get no response.
    pub(super) fn operations_lost(&mut self, at: usize, peer: usize) {
        let (node, peer_id) = (&mut self.nodes[at], id_of(peer));
        node.routes.set_slow(peer as MemberIndex, false);
        let gone = node.pending_rpcs.values().filter(|pending| pending.request.to == peer_id);
        let gone: Vec<u64> = gone.map(|pending| pending.operation).collect();
        node.pending_rpcs.retain(|_, pending| pending.request.to != peer_id);
        for operation in gone {
            self.operation_lost(at, operation, peer);
        }
    }

    pub(super) fn operation_slow(&mut self, at: usize, id: u64) {
        let node = &self.nodes[at];
        let Some(operation) = node.operations.get(&id) else { return };
        for peer in operation.machine.pending_peers() {
            node.routes.set_slow(index_of(peer) as MemberIndex, true);
        }
        self.dispatch(at, id, operation::QuorumOperation::on_slow);
    }

    pub(super) fn operation_timed_out(&mut self, at: usize, id: u64) {
        if self.nodes[at].operations.contains_key(&id) {
            self.trace(|_| format!("{} times out an operation", node_name(at)));
            self.dispatch(at, id, operation::QuorumOperation::on_deadline);
        }
    }

    /// A reply's result is stored on as many replicas as its quorum requires.
    fn check_read_copies(&mut self, at: usize, id: u64) {
        let ActiveOperation { request, key, reply, read_copies, .. } =
            self.nodes[at].operations[&id];
        let client_request = self.history.requests[request];
        if reply.changed || client_request.losses != self.history.counts.losses {
            return;
        }
        let replicas = &self.placement.replicas[self.placement.keys[key].1.index()];
        let lacks = |peer: usize| reply.seen.seen & !self.nodes[peer].facts[key].seen;
        let holds = |&&peer: &&usize| self.uncollected(key, lacks(peer)) == 0;
        let copies = replicas.iter().filter(holds).count();
        self.history.expect(copies >= usize::from(read_copies), || {
            format!(
                "#{request} is answered by {}, but only {copies} of {read_copies} replicas store \
                 it",
                node_name(at)
            )
        });
    }
}
