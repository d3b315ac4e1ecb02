//! The simulated request path, from arrival to reply: route → admit → run → replicate → reply.
//!
//! It mirrors the real driver (`node/request/router.rs`, `node/request/inflight.rs`), with CRDT
//! mutations in place of commands.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::rc::Rc;

use bytes::BytesMut;

use crate::base::id::{NodeId, VnodeId};
use crate::base::time::{Dot, UnixMs};
use crate::causality::watermark::Watermark;
use crate::coordinator::admission::{Admission, ForwardReason, RequestTraits, RouteDecision};
use crate::coordinator::quorum::{EffectiveQuorum, QuorumOverride};
use crate::coordinator::routing_table::WriteRecipient;
use crate::coordinator::sloppy_quorum::{self, Fallback};
use crate::coordinator::tally::{AckTally, TallyOutcome};
use crate::value::mutation::{Amount, Expire, Mutation};
use crate::value::record::{self, Record};
use crate::value::view::KeyReader;

use super::disk::WalRecord;
use super::frame::{ClientReply, Frame, KeyRecord, RequestOutcome};
use super::history::{ClientOp, ClientRequest, format_dot};
use super::mutants::Mutant;
use super::node::{ForwardedRequest, PendingWrite, ReplyTo, Waiter};
use super::oracle::{Facts, OracleWrite, WriteSet, iter_writes};
use super::run::{Simulation, Timer, node_name};

/// How long a request may wait for peers.
pub(super) const TIMEOUT_MS: u64 = 200;

/// The id of the node with this index.
pub(super) fn id_of(index: usize) -> NodeId {
    NodeId(index as u16 + 1)
}

/// The index of a node.
pub(super) fn index_of(node: NodeId) -> usize {
    usize::from(node.0) - 1
}

/// Parses a string value as a number.
fn number_of(bytes: &[u8]) -> i64 {
    std::str::from_utf8(bytes).ok().and_then(|text| text.parse().ok()).expect("a number")
}

impl Simulation {
    // ---- routing ------------------------------------------------------------------------------

    pub(super) fn vnode_of(&self, request: usize) -> VnodeId {
        self.placement.keys[self.history.requests[request].key].1
    }

    fn admission(&self, at: usize) -> Admission<'_> {
        Admission { quorum: self.plan.quorum, routes: &self.nodes[at].routes }
    }

    fn request_traits(&self, request: usize) -> RequestTraits<impl Fn() -> bool + use<>> {
        let ask = self.history.requests[request].op;
        let is_blind =
            move || matches!(ask, ClientOp::Set(_) | ClientOp::SetFor(..) | ClientOp::Increment(_));
        RequestTraits {
            writes: ask.is_write(),
            blocks: false,
            requested: QuorumOverride::default(),
            readonly: false,
            is_blind,
        }
    }

    /// A client's request arrives at its node.
    pub(super) fn submit(&mut self, at: usize, request: usize) {
        if !self.nodes[at].pending_sync.are_handshakes_done() {
            return self.send_reply(at, request, ReplyTo::Client, RequestOutcome::NotRun);
        }
        match self
            .admission(at)
            .route_client_request(self.vnode_of(request), &self.request_traits(request))
        {
            RouteDecision::Local => self.coordinate(at, request, ReplyTo::Client),
            RouteDecision::Forward { to, is_fallback } => {
                let reason = if is_fallback {
                    ForwardReason::AsFallback
                } else {
                    ForwardReason::AsCoordinator
                };
                self.forward(at, request, usize::from(to), reason, ReplyTo::Client);
            }
            RouteDecision::Rejected(_) => {
                self.send_reply(at, request, ReplyTo::Client, RequestOutcome::NotRun)
            }
            RouteDecision::ReplicaRead => unreachable!("simulated clients are never read-only"),
        }
    }

    /// Handles a request from a peer that considers this node the coordinator.
    pub(super) fn serve_peer(
        &mut self,
        at: usize,
        request: usize,
        reason: ForwardReason,
        reply_to: ReplyTo,
    ) {
        let vnode = self.vnode_of(request);
        match self.admission(at).route_peer_request(vnode, &self.request_traits(request), reason) {
            RouteDecision::Local | RouteDecision::ReplicaRead => {
                self.coordinate(at, request, reply_to)
            }
            RouteDecision::Forward { to, .. } => {
                self.forward(at, request, usize::from(to), ForwardReason::Reforwarded, reply_to);
            }
            RouteDecision::Rejected(_) => {
                self.send_reply(at, request, reply_to, RequestOutcome::NotRun)
            }
        }
    }

    fn forward(
        &mut self,
        at: usize,
        request: usize,
        peer: usize,
        reason: ForwardReason,
        reply_to: ReplyTo,
    ) {
        let id = self.nodes[at].next_id();
        let forwarded = ForwardedRequest { peer, reply_to, request };
        self.nodes[at].forwards.insert(id, forwarded);
        self.history.counts.forwards += 1;
        self.trace(|_| format!("{} forwards #{request} to {}", node_name(at), node_name(peer)));
        self.set_timer(at, TIMEOUT_MS, Timer::ForwardTimeout(id));
        self.send(at, peer, Frame::Forward { id, request, reason });
    }

    pub(super) fn on_forward_reply(&mut self, at: usize, id: u64, outcome: RequestOutcome) {
        if let Some(forwarded) = self.nodes[at].forwards.remove(&id) {
            self.send_reply(at, forwarded.request, forwarded.reply_to, outcome);
        }
    }

    pub(super) fn fail_forward(&mut self, at: usize, id: u64) {
        if let Some(forwarded) = self.nodes[at].forwards.remove(&id) {
            let writes = self.history.requests[forwarded.request].op.is_write();
            let outcome = if writes { RequestOutcome::Uncertain } else { RequestOutcome::NotRun };
            self.send_reply(at, forwarded.request, forwarded.reply_to, outcome);
        }
    }

    // ---- coordinating -------------------------------------------------------------------------

    fn coordinate(&mut self, at: usize, request: usize, reply_to: ReplyTo) {
        let vnode = self.vnode_of(request);
        let writes = self.history.requests[request].op.is_write();
        if writes && (self.nodes[at].wal_unwritable || !self.admission(at).can_store(vnode)) {
            return self.send_reply(at, request, reply_to, RequestOutcome::NotRun);
        }
        if writes {
            self.check_single_coordinator(at, vnode);
        }
        let may_be_stale = || self.is_unsettled(at, vnode);
        let Ok(plan) = self.admission(at).plan(vnode, &self.request_traits(request), may_be_stale)
        else {
            return self.send_reply(at, request, reply_to, RequestOutcome::NotRun);
        };
        let hold = plan.effective.read_copies;
        let plan = sloppy_quorum::QuorumPlan {
            effective: self.mutate_quorum(plan.effective, writes),
            ..plan
        };
        if plan.needs_quorum_round(writes) {
            return self.begin_operation(at, request, &plan, hold, reply_to);
        }
        if !writes {
            let reply = self.read_local(at, request);
            return self.send_reply(at, request, reply_to, RequestOutcome::Done(reply));
        }
        let (reply, sent) = self.run_write(at, request);
        let Some(sent) = sent else {
            return self.send_reply(at, request, reply_to, RequestOutcome::Done(reply));
        };
        self.history.counts.sloppy += u64::from(!plan.fallbacks.is_empty());
        let w = plan.effective.w;
        let w = if self.is_mutant(Mutant::CountsTwice) { w.saturating_sub(1) } else { w };
        if w <= 1 {
            self.replicate(at, &sent, &[], None);
            return self.send_reply(at, request, reply_to, RequestOutcome::Done(reply));
        }
        let id = self.nodes[at].next_id();
        let candidates = self.replicate(at, &sent, &plan.fallbacks, Some(Waiter::Write(id)));
        let tally = AckTally::new(candidates, w - 1);
        self.nodes[at].pending_writes.insert(id, PendingWrite { tally, reply_to, request, reply });
        self.set_timer(at, TIMEOUT_MS, Timer::WriteTimeout(id));
    }

    /// A request's quorum after the active mutant has modified it.
    fn mutate_quorum(&self, mut quorum: EffectiveQuorum, writes: bool) -> EffectiveQuorum {
        if self.is_mutant(Mutant::NoPrecheck) && writes {
            quorum.strict = false;
        }
        if self.is_mutant(Mutant::NoWriteBack) {
            quorum.read_copies = 1;
        }
        quorum
    }

    /// Reads a request's key on `at`.
    pub(super) fn read_local(&mut self, at: usize, request: usize) -> ClientReply {
        let key = self.history.requests[request].key;
        let (name, vnode) = &self.placement.keys[key];
        let node = &self.nodes[at];
        let number = node.store.read(*vnode, node.wall(self.now), |keys| {
            keys.view(name).map(|view| number_of(&view.string().expect("a string")))
        });
        ClientReply { number, changed: false, seen: node.facts[key] }
    }

    /// Runs a write under the vnode's lock. Returns the reply, and the record to replicate if
    /// anything changed.
    pub(super) fn run_write(
        &mut self,
        at: usize,
        request: usize,
    ) -> (ClientReply, Option<KeyRecord>) {
        let client_request = self.history.requests[request];
        let seen = self.read_local(at, request);
        let alive = seen.number.is_some();
        let wall = self.nodes[at].wall(self.now);
        let expiry = match client_request.op {
            ClientOp::SetFor(_, ms) => Some(wall.0 + ms),
            _ => None,
        };
        let change = match client_request.op {
            ClientOp::Get => return (seen, None),
            ClientOp::SetIfAbsent(_) if alive => return (seen, None),
            ClientOp::Delete if !alive => return (seen, None),
            _ if !self.history.has_room(client_request.key) => return (seen, None),
            ClientOp::Set(number) | ClientOp::SetIfAbsent(number) => {
                let value = Cow::Owned(number.to_string().into_bytes());
                Mutation::Put { value, expire: Expire::Clear }
            }
            ClientOp::SetFor(number, _) => {
                let value = Cow::Owned(number.to_string().into_bytes());
                Mutation::Put {
                    value,
                    expire: expiry.map_or(Expire::Clear, |expiry| Expire::At(UnixMs(expiry))),
                }
            }
            ClientOp::Delete => Mutation::Delete,
            ClientOp::Increment(amount) => Mutation::Increment(Amount::Int(i128::from(amount))),
        };
        let (name, vnode) = &self.placement.keys[client_request.key];
        let node = &self.nodes[at];
        let mut out = BytesMut::new();
        let blind = !self.is_replica(*vnode, at) && !self.is_mutant(Mutant::HintVector);
        let dot = node
            .store
            .write(*vnode, node.wall(self.now), |keys| match blind {
                true => keys.apply_blind(name, &change, node.actor(), &mut out),
                false => keys.apply(name, &change, node.actor(), &mut out),
            })
            .expect("room for a value");
        let vnode = *vnode;
        if self.plan.quorum.is_strict() {
            self.check_dot_order(request, dot);
        }
        let write = OracleWrite { expiry_ms: expiry, ..self.write_of(at, request, dot, alive) };
        let number = self.history.record(client_request.key, write);
        let facts = &mut self.nodes[at].facts[client_request.key];
        facts.union(&write.effects);
        let facts = self.facts_of_record(at, client_request.key, number, &out);
        let sent = KeyRecord {
            vnode,
            key: client_request.key,
            bytes: Rc::from(&out[..]),
            facts,
            watermark: Watermark::NONE,
        };
        let logged = WalRecord {
            vnode,
            key: client_request.key,
            bytes: Some(sent.bytes.clone()),
            facts,
            is_deleted: false,
            watermark: Watermark::NONE,
        };
        self.log(at, logged);
        self.schedule_watermark_poll(at);
        if !self.is_replica(vnode, at) {
            self.history.counts.blind += 1;
            self.schedule_handoff(at);
        }
        self.trace(|_| {
            format!(
                "{} runs #{request} as {} ({number} on key {})",
                node_name(at),
                format_dot(dot),
                client_request.key
            )
        });
        self.check_key(at, client_request.key);
        let now = self.read_local(at, request);
        (ClientReply { changed: true, ..now }, Some(sent))
    }

    /// A new write as the oracle sees it.
    fn write_of(&self, at: usize, request: usize, dot: Dot, alive: bool) -> OracleWrite {
        let client_request = &self.history.requests[request];
        let (known, history) = (
            &self.nodes[at].facts[client_request.key],
            &self.history.histories[client_request.key],
        );
        let effects = 1 << history.writes.len();
        // An expired value is still stored, but the write starts a new one.
        let base = history.winner(known.values_alive()).filter(|_| alive);
        let all_gone = Facts {
            metas_removed: known.metas_alive(),
            values_removed: known.values_alive(),
            ..Facts::default()
        };
        let (base, amount, mut effects) = match (client_request.op, base) {
            (ClientOp::Set(_) | ClientOp::SetFor(..) | ClientOp::SetIfAbsent(_), _) => {
                let made = Facts { metas: effects, values: effects, seen: effects, ..all_gone };
                (0, 0, self.with_deleted_hints(at, client_request.key, made))
            }
            // A fallback replica that may have deleted its earlier increments starts a sibling
            // value.
            (ClientOp::Increment(amount), Some(_))
                if self.starts_own_value(at, client_request.key, dot) =>
            {
                let made = Facts {
                    values: effects,
                    increments: effects,
                    seen: effects,
                    ..Facts::default()
                };
                (history.writes.len(), amount, made)
            }
            (ClientOp::Increment(amount), Some(base)) => {
                let added = Facts { increments: effects, seen: effects, ..Facts::default() };
                (base, amount, self.with_expired(at, client_request.key, dot, added))
            }
            (ClientOp::Increment(amount), None) => {
                let made = Facts {
                    metas: effects,
                    values: effects,
                    increments: effects,
                    seen: effects,
                    ..all_gone
                };
                (history.writes.len(), amount, made)
            }
            _ => (0, 0, Facts { seen: effects, ..all_gone }),
        };
        effects.seen |= known.seen;
        let blind = !self.is_replica(self.placement.keys[client_request.key].1, at);
        OracleWrite {
            dot,
            request,
            effects,
            base,
            blind,
            amount,
            expiry_ms: None,
            promised: false,
            acknowledged: false,
            on_replicas: false,
            losses: 0,
        }
    }

    /// An increment also removes expired siblings.
    fn with_expired(&self, at: usize, key: usize, dot: Dot, mut added: Facts) -> Facts {
        let (known, history) = (&self.nodes[at].facts[key], &self.history.histories[key]);
        let (entry, fields) = (self.entry(at, key), self.entry(at, key).named_registers());
        let metas: Vec<Dot> = entry.meta().iter().map(|meta| meta.dot).collect();
        let siblings = fields.iter().flat_map(|field| field.register.siblings());
        let values: Vec<Dot> = siblings.map(|sibling| sibling.dot).collect();
        let ended = |alive: WriteSet, held: &[Dot]| {
            let is_held = |write: usize| held.contains(&history.writes[write].dot);
            let ended = |&write: &usize| !is_held(write) && history.has_expired(write, dot.hlc);
            iter_writes(alive).filter(ended).fold(0, |all, write| all | 1 << write)
        };
        added.metas_removed |= ended(known.metas_alive(), &metas);
        added.values_removed |= ended(known.values_alive(), &values);
        added
    }

    /// A fallback replica's SET removes its author's earlier writes, even those whose hints are
    /// deleted.
    fn with_deleted_hints(&self, at: usize, key: usize, mut set: Facts) -> Facts {
        if self.is_replica(self.placement.keys[key].1, at) {
            return set;
        }
        let actor = self.nodes[at].actor();
        for (number, write) in self.history.histories[key].writes.iter().enumerate() {
            if write.dot.actor == actor {
                let bit = 1 << number;
                let (metas, values) = (write.effects.metas & bit, write.effects.values & bit);
                let (metas_removed, values_removed) = (metas, values);
                set.union(&Facts {
                    metas,
                    values,
                    metas_removed,
                    values_removed,
                    ..Facts::default()
                });
            }
        }
        set
    }

    /// Whether a write on a non-replica started a value of its own.
    fn starts_own_value(&self, at: usize, key: usize, dot: Dot) -> bool {
        let entry = self.entry(at, key);
        let fields = entry.named_registers();
        let siblings = fields.iter().flat_map(|field| field.register.siblings());
        let began = siblings.map(|sibling| sibling.dot).any(|base| base == dot);
        !self.is_replica(self.placement.keys[key].1, at) && began
    }

    /// The facts that the record of a new write conveys.
    fn facts_of_record(&self, at: usize, key: usize, write: usize, bytes: &[u8]) -> Facts {
        let known = self.nodes[at].facts[key];
        let (_, record) = record::decode(bytes).expect("what was encoded");
        let Record::Delta(fragment) = record.expanded() else {
            return known;
        };
        let history = &self.history.histories[key];
        // It covers every dot that it names: what that write created, and what of that is removed.
        let mut sent = Facts { seen: 1 << write, ..history.writes[write].effects };
        for dot in fragment.referenced_dots() {
            let named = history.find(dot).expect("a dot that was given");
            let made = history.writes[named].effects;
            sent.seen |= 1 << named;
            sent.metas |= made.metas & 1 << named;
            sent.values |= made.values & 1 << named;
            sent.increments |= made.increments & 1 << named;
            sent.metas_removed |= known.metas_removed & 1 << named;
            sent.values_removed |= known.values_removed & 1 << named;
        }
        sent
    }

    // ---- replicating --------------------------------------------------------------------------

    /// Sends a write to every other replica (to its backlog while disconnected) and to the
    /// fallbacks. Returns the bit set of the eligible recipients' positions, and registers `waiter`
    /// with each of them.
    pub(super) fn replicate(
        &mut self,
        at: usize,
        key_record: &KeyRecord,
        fallbacks: &[Fallback],
        waiter: Option<Waiter>,
    ) -> u16 {
        let routes = &self.nodes[at].routes;
        let to = routes.recipients(routes.replica_set(key_record.vnode), fallbacks);
        let mut candidates = 0;
        for WriteRecipient { position, peer, is_quorum_eligible: is_eligible } in
            to.collect::<Vec<_>>()
        {
            let (nth, peer) = (usize::from(position), usize::from(peer));
            let sent = self.send(at, peer, Frame::Rep(key_record.clone()));
            if let Some(sequence) = sent.filter(|_| is_eligible) {
                candidates |= 1 << nth;
                if let Some(waiter) = waiter {
                    self.nodes[at].peers[peer].waiters.push_back((sequence, nth, waiter));
                }
            }
        }
        candidates
    }

    /// `peer` has every write of the stream up to `upto`, except those in `but`.
    pub(super) fn on_stream_ack(&mut self, at: usize, peer: usize, upto: u64, but: &[u64]) {
        let all = but.first().map_or(upto, |first| first - 1);
        let skipped = self.stream_acknowledged(at, peer, all);
        let waiters = &mut self.nodes[at].peers[peer].waiters;
        let is_acked =
            |&(number, ..): &(u64, usize, Waiter)| number <= upto && !but.contains(&number);
        let (sent, still): (VecDeque<_>, _) =
            std::mem::take(waiters).into_iter().partition(is_acked);
        *waiters = still;
        for (sequence, nth, waiter) in sent {
            match waiter {
                _ if sequence <= skipped => self.fail_waiter(at, peer, nth, waiter),
                Waiter::Write(id) => self.update_tally(at, id, |tally| tally.ack(nth)),
                Waiter::ActiveOperation(id) => self.operation_acknowledged(at, id, peer),
            }
        }
    }

    /// `peer` may never store the write that `waiter` waits for.
    fn fail_waiter(&mut self, at: usize, peer: usize, nth: usize, waiter: Waiter) {
        match waiter {
            Waiter::Write(id) => self.update_tally(at, id, |tally| tally.lost(nth)),
            Waiter::ActiveOperation(id) => self.operation_lost(at, id, peer),
        }
    }

    /// The link to `peer` is lost: fails everything that waits for it.
    pub(super) fn stream_lost(&mut self, at: usize, peer: usize) {
        let waiters = std::mem::take(&mut self.nodes[at].peers[peer].waiters);
        for (_, nth, waiter) in waiters {
            self.fail_waiter(at, peer, nth, waiter);
        }
        let gone = self.nodes[at].forwards.iter().filter(|(_, forward)| forward.peer == peer);
        for id in gone.map(|(&id, _)| id).collect::<Vec<_>>() {
            if self.is_mutant(Mutant::ForwardRetried) {
                if let Some(forwarded) = self.nodes[at].forwards.remove(&id) {
                    self.submit(at, forwarded.request);
                }
            } else {
                self.fail_forward(at, id);
            }
        }
    }

    fn update_tally(
        &mut self,
        at: usize,
        id: u64,
        event: impl FnOnce(&mut AckTally) -> TallyOutcome,
    ) {
        let Some(awaited) = self.nodes[at].pending_writes.get_mut(&id) else { return };
        let verdict = event(&mut awaited.tally);
        let PendingWrite { reply_to, request, reply, .. } = *awaited;
        let outcome = match verdict {
            TallyOutcome::Waiting | TallyOutcome::AlreadyDecided => return,
            TallyOutcome::Reached => RequestOutcome::Done(reply),
            TallyOutcome::Failed => RequestOutcome::Uncertain,
        };
        self.nodes[at].pending_writes.remove(&id);
        self.send_reply(at, request, reply_to, outcome);
    }

    pub(super) fn time_out_write(&mut self, at: usize, id: u64) {
        if let Some(PendingWrite { reply_to, request, .. }) =
            self.nodes[at].pending_writes.remove(&id)
        {
            self.send_reply(at, request, reply_to, RequestOutcome::Uncertain);
        }
    }

    // ---- replying -----------------------------------------------------------------------------

    /// Sends a request's reply.
    pub(super) fn send_reply(
        &mut self,
        at: usize,
        request: usize,
        reply_to: ReplyTo,
        outcome: RequestOutcome,
    ) {
        let outcome = match outcome {
            RequestOutcome::Uncertain if self.is_mutant(Mutant::UncertainDenied) => {
                RequestOutcome::NotRun
            }
            outcome => outcome,
        };
        let ClientRequest { key, write, .. } = self.history.requests[request];
        if let (RequestOutcome::Done(_), Some(write)) = (outcome, write) {
            self.record_promise(key, write);
        }
        match reply_to {
            ReplyTo::Client => self.reply(at, request, outcome),
            ReplyTo::SimPeer { peer, link, id } => {
                // A reply goes over the link that the request came on, or is dropped.
                if self.nodes[at].peers[peer].link == Some(link) {
                    self.send(at, peer, Frame::ForwardReply { id, outcome });
                }
            }
        }
    }

    /// Records that a write's coordinator has reported success.
    fn record_promise(&mut self, key: usize, write: usize) {
        let replicas = self.placement.replicas[self.placement.keys[key].1.index()].iter();
        let copies = replicas.filter(|&&at| self.disk_holds(at, key, write)).count();
        let written = &mut self.history.histories[key].writes[write];
        written.promised = true;
        written.on_replicas = copies >= usize::from(self.plan.quorum.w);
    }

    /// A received record after the active mutant has modified it.
    pub(super) fn mutate_record<'a>(&self, record: Record<'a>) -> Record<'a> {
        if !self.is_mutant(Mutant::NoPrev) {
            return record;
        }
        match record.expanded() {
            Record::Delta(fragment) => Record::Delta(fragment.without_prev()),
            record => record,
        }
    }

    /// Whether the WAL of `node` contains a write.
    pub(super) fn disk_holds(&self, node: usize, key: usize, write: usize) -> bool {
        self.nodes[node].disk.seen(key) >> write & 1 == 1
    }
}
