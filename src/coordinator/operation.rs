//! A quorum operation: any request that contacts other replicas before it replies. It keeps a
//! snapshot of its keys, sends each peer one request per key, and aggregates the responses into
//! events for its state machine ([`read`](super::read), [`write`](super::write),
//! [`replica_probe`](super::replica_probe)).
//!
//! ```text
//!   responses ──► all keys? ──► state machine ──► Check, Put ──► a request per key ──► peers
//!      │                          ▲   │
//!      │ newer than the snapshot  │   └────► Run, Reply, Fail
//!      └──► Reread ──► on_reread ─┘
//! ```
//!
//! The node applies the effects in order, and delivers no other event until it has finished a
//! requested reread or run.
//!
//! Invariants: the state machine gets an event for a peer once that peer has responded for all
//! keys, and only for the latest request. The operation's state ([`super::quorum_round`]) grows
//! only through [`Effect::Reread`], so the reply always belongs to that state, and the state
//! machine is notified of the growth at once.

use smallvec::SmallVec;

use kvorum_base::hash::Digest;
use kvorum_base::id::NodeId;
use kvorum_causality::summary::{EntrySummary, ObservedEntry};

use super::context_check::{self, CheckVerdict, WriteBackVerdict};
use super::quorum_round::{self, QuorumFailure, Revision};
use super::read::QuorumRead;
use super::replica_probe::ReplicaProbe;
use super::sloppy_quorum::QuorumPlan;
use super::state_machine::{OperationEvent, OperationMachine};
use super::write::{QuorumWrite, RunOutcome};

/// A peer responds key by key, and may merge a transaction in between. So several keys are checked
/// again until it has nothing new, at most this often.
const RECHECKS_MAX: u8 = 3;

/// The snapshot of each key of an operation. Most operations have one key.
pub type KeySnapshots = SmallVec<ObservedEntry, 2>;

/// A request to one peer about one key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicaRequest {
    /// The peer.
    pub to: NodeId,
    /// The key's index in the operation.
    pub key_index: u32,
    /// For a write-back, the revision that its response confirms.
    pub revision: Option<Revision>,
    /// How often the request has been retried.
    pub retries: u8,
}

impl ReplicaRequest {
    /// Whether the request's latency is a sample for the hedge delay.
    pub const fn is_timed(&self) -> bool {
        self.revision.is_none() && self.retries == 0
    }

    /// The same request, after whose response no write in flight is awaited.
    #[must_use]
    pub const fn without_retries(self) -> ReplicaRequest {
        ReplicaRequest { retries: context_check::RETRIES_MAX, ..self }
    }
}

/// A peer's response to a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ReplicaResponse {
    /// The peer's digest matches, or it has stored the write-back.
    Same,
    /// The peer is not quorum-eligible, or did not store the write-back.
    Rejected,
    /// The peer's entry differs; it sent a causal summary.
    Summary {
        /// The peer's summary.
        theirs: EntrySummary,
        /// This node's current summary; `None` if its entry is on disk.
        local: Option<EntrySummary>,
    },
    /// The peer sent its whole entry, which has been merged here.
    Entry {
        /// The digest of that entry.
        theirs: Digest,
        /// The current state of the operation's keys.
        current: KeySnapshots,
    },
    /// The same for one of several keys. They are reread once, after the peer's last response;
    /// comparing them all after each would take quadratic time.
    Merged {
        /// The digest of the peer's entry.
        theirs: Digest,
        /// Whether it has changed the key here.
        is_new: bool,
    },
}

/// An action that an operation requests from its node, in order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Ask whether the peer's entry matches the operation's snapshot ([`QuorumOperation::digest`]).
    Check {
        /// The peer and the key.
        request: ReplicaRequest,
        /// Request a differing entry in full, however large.
        fetch_full: bool,
        /// Delay before sending, because the missing writes may be in flight.
        delay_ms: u64,
    },
    /// Send the key's whole entry. If there is none, check that the peer has none either.
    Put(ReplicaRequest),
    /// Take a new snapshot of the keys, and for a read compute its reply; then call
    /// [`QuorumOperation::on_reread`].
    Reread,
    /// Run the command and replicate its mutations; then call [`QuorumOperation::on_executed`].
    Run,
    /// Send the reply of the last run. The operation is finished.
    Reply,
    /// Send this error. The operation is finished.
    Fail(QuorumFailure),
}

/// One peer's responses so far, aggregated over the keys.
#[derive(Clone, Copy, Debug, Default)]
struct PeerResponses {
    /// The revision of the latest request. Responses to earlier requests are ignored.
    revision: Option<Revision>,
    outstanding: u32,
    /// Whether any entry differed; and whether the peer lacked part of the state.
    differs: bool,
    is_behind: bool,
    /// Whether an entry was merged that the snapshot may lack.
    needs_reread: bool,
    /// Whether one has changed its key, and how often the keys were checked again for that reason.
    has_news: bool,
    rechecks: u8,
}

/// An event that is delivered after the keys have been reread.
#[derive(Clone, Copy, Debug)]
enum DeferredEvent {
    /// A peer had an entry with this digest.
    Entry(ReplicaRequest, Digest),
    /// A peer's last response.
    LastResponse(ReplicaRequest),
    Unblocked,
}

/// A read, write or probe of one or more keys that is waiting for other replicas.
#[derive(Debug)]
pub struct QuorumOperation {
    machine: OperationMachine,
    snapshots: KeySnapshots,
    responses: SmallVec<(NodeId, PeerResponses), 4>,
    /// The peers that are fallback replicas.
    fallbacks: SmallVec<NodeId, 2>,
    deferred: Option<DeferredEvent>,
}

impl QuorumOperation {
    /// Starts a read or a write from the fresh snapshot `seen`. A read's command must already
    /// have run on it. `others` are the other quorum-eligible replicas, in the order in which to
    /// contact them.
    pub fn start(
        writes: bool,
        others: &[NodeId],
        plan: &QuorumPlan,
        seen: KeySnapshots,
        out: &mut Vec<Effect>,
    ) -> QuorumOperation {
        let fallbacks: SmallVec<NodeId, 2> = plan.fallbacks.iter().map(|one| one.node).collect();
        let mut peers: SmallVec<NodeId, 8> = SmallVec::from(others);
        peers.extend_from_slice_copy(&fallbacks);
        let mut effects = quorum_round::RoundEffects::new();
        let machine = match writes {
            true => OperationMachine::Write(QuorumWrite::start(
                &peers,
                plan.effective,
                &plan.joint,
                &mut effects,
            )),
            false => OperationMachine::Read(QuorumRead::start(
                &peers,
                plan.effective,
                &plan.joint,
                &mut effects,
            )),
        };
        QuorumOperation::with_machine(machine, fallbacks, seen, effects, out)
    }

    /// Starts a probe that finds which of `others` store the same entry as `seen`.
    pub fn probe(others: &[NodeId], seen: ObservedEntry, out: &mut Vec<Effect>) -> QuorumOperation {
        let mut effects = quorum_round::RoundEffects::new();
        let machine = OperationMachine::Probe(ReplicaProbe::start(others, &mut effects));
        let seen = SmallVec::from_iter([seen]);
        QuorumOperation::with_machine(machine, SmallVec::new(), seen, effects, out)
    }

    fn with_machine(
        machine: OperationMachine,
        fallbacks: SmallVec<NodeId, 2>,
        snapshots: KeySnapshots,
        effects: quorum_round::RoundEffects,
        out: &mut Vec<Effect>,
    ) -> QuorumOperation {
        debug_assert!(
            !snapshots.is_empty(),
            "an operation without keys would never get a response"
        );
        let responses = SmallVec::new();
        let mut operation =
            QuorumOperation { machine, snapshots, responses, fallbacks, deferred: None };
        operation.expand_effects(effects, out);
        operation
    }

    /// Queues the operation behind another one of the same client. It neither runs nor replies
    /// until [`on_unblocked`](QuorumOperation::on_unblocked).
    pub fn wait_for_predecessor(&mut self) {
        self.machine.wait_for_predecessor();
    }

    /// The predecessor has finished. `current` is the current state of the keys, if the predecessor
    /// may have seen a newer one.
    pub fn on_unblocked(&mut self, current: Option<KeySnapshots>, out: &mut Vec<Effect>) {
        match current {
            Some(current) if self.needs_reread(&current) => {
                self.reread(DeferredEvent::Unblocked, out)
            }
            _ => self.dispatch(OperationEvent::Unblocked, out),
        }
    }

    /// Whether an entry sent in response to `request` should be merged here. If not, only its
    /// causal summary matters.
    pub fn should_merge_entry(&self, request: &ReplicaRequest) -> bool {
        match self.machine {
            // A probe repairs nothing.
            OperationMachine::Probe(_) => false,
            // Large entries are sent by the replicas that have them.
            _ => {
                request.revision.is_none()
                    || self.snapshots[request.key_index as usize].summary.is_none()
            }
        }
    }

    /// Handles a peer's response to `request`.
    pub fn on_response(
        &mut self,
        request: ReplicaRequest,
        response: ReplicaResponse,
        out: &mut Vec<Effect>,
    ) {
        if self.responses(request.to).revision != request.revision {
            return;
        }
        let is_probe = matches!(self.machine, OperationMachine::Probe(_));
        match response {
            ReplicaResponse::Same => self.record_response(request, out),
            ReplicaResponse::Rejected => self.dispatch(OperationEvent::Rejected(request.to), out),
            ReplicaResponse::Summary { .. }
            | ReplicaResponse::Entry { .. }
            | ReplicaResponse::Merged { .. }
                if is_probe =>
            {
                self.dispatch(OperationEvent::Rejected(request.to), out);
            }
            ReplicaResponse::Summary { theirs, local } if request.revision.is_some() => {
                self.on_write_back_summary(request, &theirs, local.as_ref(), out);
            }
            ReplicaResponse::Summary { theirs, local } => {
                self.on_check_summary(request, &theirs, local.as_ref(), out)
            }
            // This node had no entry for the peer to store.
            ReplicaResponse::Entry { .. } | ReplicaResponse::Merged { .. }
                if request.revision.is_some() =>
            {
                self.record_response(request, out)
            }
            ReplicaResponse::Merged { theirs, is_new } => {
                let responses = self.responses(request.to);
                (responses.needs_reread, responses.has_news) = (true, responses.has_news || is_new);
                self.dispatch_deferred(DeferredEvent::Entry(request, theirs), out)
            }
            ReplicaResponse::Entry { theirs, current } => {
                let event = DeferredEvent::Entry(request, theirs);
                if self.needs_reread(&current) {
                    self.reread(event, out)
                } else {
                    self.dispatch_deferred(event, out)
                }
            }
        }
    }

    /// The keys were reread, as [`Effect::Reread`] requested.
    pub fn on_reread(&mut self, current: KeySnapshots, out: &mut Vec<Effect>) {
        self.update_snapshots(current);
        if let Some(deferred) = self.deferred.take() {
            self.dispatch_deferred(deferred, out);
        }
    }

    /// How many replicas must store the command's mutation.
    pub fn w(&self) -> u8 {
        self.machine.w()
    }

    /// The running command modifies a moving vnode: `needed` of `others` must store the mutation
    /// too.
    pub fn require_joint(&mut self, others: SmallVec<NodeId, 8>, needed: u8) {
        self.machine.require_joint(others, needed);
    }

    /// The command ran, as [`Effect::Run`] requested. If it changed nothing, `unchanged` is the
    /// state of the keys.
    pub fn on_executed(&mut self, unchanged: Option<KeySnapshots>, out: &mut Vec<Effect>) {
        let ran = match unchanged {
            None => RunOutcome::Changed,
            Some(current) => {
                self.update_snapshots(current);
                RunOutcome::Unchanged
            }
        };
        self.dispatch(OperationEvent::Executed(ran), out);
    }

    /// `from` has acknowledged the command's mutation.
    pub fn on_acknowledged(&mut self, from: NodeId, out: &mut Vec<Effect>) {
        self.dispatch(OperationEvent::Acknowledged(from), out);
    }

    /// `from` will not respond: its link broke, or it was declared dead.
    pub fn on_disconnected(&mut self, from: NodeId, out: &mut Vec<Effect>) {
        self.dispatch(OperationEvent::Disconnected(from), out);
    }

    /// The hedge delay has elapsed.
    pub fn on_slow(&mut self, out: &mut Vec<Effect>) {
        if self.pending_peers().next().is_some() {
            self.dispatch(OperationEvent::Slow, out);
        }
    }

    /// The request has timed out.
    pub fn on_deadline(&mut self, out: &mut Vec<Effect>) {
        self.dispatch(OperationEvent::Deadline, out);
    }

    /// Whether the reply or the failure has been emitted. Later events are ignored.
    pub fn is_done(&self) -> bool {
        self.machine.is_done()
    }

    /// The peers that have not responded for all keys.
    pub fn pending_peers(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.responses
            .iter()
            .filter(|(_, responses)| responses.outstanding > 0)
            .map(|(peer, _)| *peer)
    }

    /// The operation's latest snapshot of its keys.
    pub fn snapshots(&self) -> &KeySnapshots {
        &self.snapshots
    }

    /// The digest of one key in the latest snapshot.
    pub fn digest(&self, key: u32) -> Digest {
        self.snapshots[key as usize].digest
    }

    /// For a single-key read, the digest of the state that its reply is based on.
    pub fn read_digest(&self) -> Option<Digest> {
        match (&self.machine, &self.snapshots[..]) {
            (OperationMachine::Read(_), [seen]) => Some(seen.digest),
            _ => None,
        }
    }

    /// For a probe, the replicas whose entry matches.
    pub fn matching_replicas(&self) -> Option<&[NodeId]> {
        match &self.machine {
            OperationMachine::Probe(probe) => Some(probe.matching()),
            OperationMachine::Read(_) | OperationMachine::Write(_) => None,
        }
    }

    // ---- responses ----------------------------------------------------------------------------

    fn responses(&mut self, peer: NodeId) -> &mut PeerResponses {
        let index =
            self.responses.iter().position(|(from, _)| *from == peer).unwrap_or_else(|| {
                self.responses.push((peer, PeerResponses::default()));
                self.responses.len() - 1
            });
        &mut self.responses[index].1
    }

    /// Handles the summary `theirs` of a peer whose entry differed in a check.
    fn on_check_summary(
        &mut self,
        request: ReplicaRequest,
        theirs: &EntrySummary,
        here: Option<&EntrySummary>,
        out: &mut Vec<Effect>,
    ) {
        let verdict = here.map_or(CheckVerdict::FetchFull, |here| {
            let (seen, nothing) =
                (&self.snapshots[request.key_index as usize], EntrySummary::absent());
            // An entry that was small at snapshot time has no summary other than the current one.
            let known = match &seen.summary {
                Some(known) => known,
                None if seen.digest == here.digest => here,
                None => &nothing,
            };
            context_check::on_check(theirs, known, here, request.retries)
        });
        match verdict {
            CheckVerdict::Same => self.record_response(request, out),
            CheckVerdict::Behind => self.record_mismatch(request, true, out),
            CheckVerdict::Reread if self.machine.can_grow() => {
                self.reread(DeferredEvent::Entry(request, theirs.digest), out);
            }
            CheckVerdict::Reread => self.record_mismatch(request, true, out),
            CheckVerdict::Retry => retry_check(request, out),
            CheckVerdict::FetchFull => {
                out.push(Effect::Check { request, fetch_full: true, delay_ms: 0 })
            }
        }
    }

    /// The same for the target of a write-back.
    fn on_write_back_summary(
        &mut self,
        request: ReplicaRequest,
        theirs: &EntrySummary,
        here: Option<&EntrySummary>,
        out: &mut Vec<Effect>,
    ) {
        let seen = self.snapshots[request.key_index as usize].summary.as_deref().or(here);
        let all = WriteBackVerdict::SendFull;
        match seen.map_or(all, |seen| context_check::on_write_back(theirs, seen, request.retries)) {
            WriteBackVerdict::Stored => self.record_response(request, out),
            WriteBackVerdict::Retry => retry_check(request, out),
            WriteBackVerdict::SendFull => out.push(Effect::Put(request)),
        }
    }

    fn record_mismatch(&mut self, request: ReplicaRequest, behind: bool, out: &mut Vec<Effect>) {
        let responses = self.responses(request.to);
        responses.differs = true;
        responses.is_behind |= behind;
        self.record_response(request, out);
    }

    /// Counts one response. The peer's last one produces an event for the state machine.
    fn record_response(&mut self, request: ReplicaRequest, out: &mut Vec<Effect>) {
        let responses = self.responses(request.to);
        if responses.outstanding == 1 && std::mem::take(&mut responses.needs_reread) {
            return match self.machine.can_grow() {
                true => self.reread(DeferredEvent::LastResponse(request), out),
                false => self.record_response(request, out),
            };
        }
        responses.outstanding = responses.outstanding.saturating_sub(1);
        if responses.outstanding > 0 {
            return;
        }
        let (from, PeerResponses { differs, is_behind, has_news, rechecks, .. }) =
            (request.to, std::mem::take(responses));
        if has_news && rechecks < RECHECKS_MAX && self.machine.can_grow() {
            self.send_requests(from, None, out);
            self.responses(from).rechecks = rechecks + 1;
            return;
        }
        let event = match request.revision {
            Some(revision) => OperationEvent::Stored(from, revision),
            None if differs => OperationEvent::Entry { from, behind: is_behind },
            None => OperationEvent::Same(from),
        };
        self.dispatch(event, out);
    }

    // ---- the operation's state ----------------------------------------------------------------

    fn needs_reread(&self, current: &KeySnapshots) -> bool {
        self.machine.can_grow() && *current != self.snapshots
    }

    fn reread(&mut self, deferred: DeferredEvent, out: &mut Vec<Effect>) {
        self.deferred = Some(deferred);
        out.push(Effect::Reread);
    }

    fn dispatch_deferred(&mut self, deferred: DeferredEvent, out: &mut Vec<Effect>) {
        match deferred {
            DeferredEvent::Entry(request, theirs) => {
                let behind = theirs != self.digest(request.key_index);
                self.record_mismatch(request, behind, out);
            }
            DeferredEvent::LastResponse(request) => self.record_response(request, out),
            DeferredEvent::Unblocked => self.dispatch(OperationEvent::Unblocked, out),
        }
    }

    fn update_snapshots(&mut self, current: KeySnapshots) {
        // A summary comes and goes as its value is loaded and spilled.
        if current.iter().map(|it| it.digest).eq(self.snapshots.iter().map(|it| it.digest)) {
            return;
        }
        self.snapshots = current;
        self.machine.on_grown();
        // A peer that has responded for only some keys did so for the old snapshot.
        let keys = self.snapshots.len() as u32;
        let halfway = self.responses.iter_mut().filter(|(_, a)| (1..keys).contains(&a.outstanding));
        halfway.for_each(|(_, responses)| responses.is_behind = true);
    }

    // ---- the state machine --------------------------------------------------------------------

    fn dispatch(&mut self, event: OperationEvent, out: &mut Vec<Effect>) {
        let mut effects = quorum_round::RoundEffects::new();
        self.machine.handle(event, &mut effects);
        self.expand_effects(effects, out);
    }

    fn expand_effects(&mut self, effects: quorum_round::RoundEffects, out: &mut Vec<Effect>) {
        for effect in effects {
            match effect {
                quorum_round::Effect::Check { to } => self.send_requests(to, None, out),
                // A fallback replica would only have to hand the entry off again. That repairs
                // nothing, and nothing waits for it: with a sloppy quorum, a reply does not depend
                // on which nodes store it.
                quorum_round::Effect::WriteBack { to, .. } if self.fallbacks.contains(&to) => {}
                quorum_round::Effect::WriteBack { to, revision } => {
                    self.send_requests(to, Some(revision), out)
                }
                quorum_round::Effect::Run => out.push(Effect::Run),
                quorum_round::Effect::Reply => out.push(Effect::Reply),
                quorum_round::Effect::Fail(reason) => out.push(Effect::Fail(reason)),
            }
        }
    }

    /// Sends a peer a check for every key, or a write-back of the operation's state.
    fn send_requests(&mut self, to: NodeId, revision: Option<Revision>, out: &mut Vec<Effect>) {
        let outstanding = self.snapshots.len() as u32;
        *self.responses(to) = PeerResponses { revision, outstanding, ..PeerResponses::default() };
        for (key_index, seen) in (0..).zip(&self.snapshots) {
            let request = ReplicaRequest { to, key_index, revision, retries: 0 };
            let check = Effect::Check { request, fetch_full: false, delay_ms: 0 };
            match (revision, &seen.summary) {
                (None, _) => out.push(check),
                (Some(_), None) => out.push(Effect::Put(request)),
                // What the peer lacks of a large entry is usually in flight, so check first. If the
                // reply does not wait for it, anti-entropy repairs any remaining difference.
                (Some(_), Some(_)) if self.machine.is_done() => {}
                (Some(_), Some(_)) => out.push(check),
            }
        }
    }
}

fn retry_check(request: ReplicaRequest, out: &mut Vec<Effect>) {
    let delay_ms = context_check::backoff_ms(request.retries);
    let request = ReplicaRequest { retries: request.retries + 1, ..request };
    out.push(Effect::Check { request, fetch_full: false, delay_ms });
}
