//! The origin's side of a [session](kvorum_linear::receipts): opens it, holds back the replies that
//! leave a doubt, and answers or resends its requests once it is decided.

use std::collections::VecDeque;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use kvorum_base::id::{MemberIndex, NodeId};
use kvorum_coordinator::blocked_queue::UnblockReason;
use kvorum_linear::receipts::{ReceiptAnswer, ReceiptQuery, SessionId, WriteVerdict};
use kvorum_linear::replica::GroupRoute;
use kvorum_peer::message::Message;
use kvorum_peer::message::forward::FwdStatus;
use kvorum_peer::outbox::Outbox;
use kvorum_raft::log::{LogIndex, Term};

use super::LinearGroup;
use super::gated::LEADER_CHANGED;
use super::resend_order::LaterRequests;
use crate::common::batch::{Batch, ReplyTo};
use crate::common::blocked_clients::BlockedAt;
use crate::common::forwarded_request::ForwardedRequest;
use crate::common::leader_session::{LeaderFailure, LeaderForward, LeaderSession, SessionRequest};
use crate::common::receipt::{SESSION_REQUEST, decode_result};
use crate::common::reply_queue::{COORDINATOR_LOST_REPLY, ReplyBytes};
use crate::common::slab::SlabKey;
use crate::common::{DeferredRequest, OwnedRequest, Request};
use crate::request::follower::put_back;
use crate::request::forward::Forwarder;
use crate::request::inflight::error_reply;

/// A longer write is not kept for resending: its copies would take too much memory.
const KEPT_SIZE_MAX: usize = 16 << 20;

impl LinearGroup {
    /// The term of the last leader that this node knew.
    fn leader_term(&self) -> Term {
        Term(self.leader_term.load(Ordering::Acquire))
    }

    /// Ends `session` unless requests can go on in it. Returns whether they can.
    fn check_session(&self, session: &LeaderSession, route: GroupRoute) -> bool {
        let is_current = match route {
            GroupRoute::Serve => false,
            GroupRoute::Forward(leader) => leader == session.leader,
            GroupRoute::Wait | GroupRoute::Down => true,
        };
        if !is_current || self.leader_term() != session.term || session.link.is_closed() {
            session.end(&self.queue);
        }
        !session.has_ended()
    }

    /// Whether a session has ended and is not decided yet. Nothing may overtake what it sends again.
    pub(super) fn is_deciding(&self, route: GroupRoute) -> bool {
        self.session.read().as_ref().is_some_and(|session| !self.check_session(session, route))
    }

    /// The same, unless it has waited so long for a leader that other requests should fail.
    pub(super) fn awaits_decision(&self) -> bool {
        self.is_deciding(self.route()) && !self.is_decision_overdue.load(Ordering::Relaxed)
    }

    /// What to remember of a request for the leader.
    pub(super) fn leader_forward(
        &self,
        request: &Request<'_>,
        session: Option<&Arc<LeaderSession>>,
    ) -> LeaderForward {
        let is_kept = !request.writes() && !request.can_block()
            || session.is_some() && request.size() <= KEPT_SIZE_MAX;
        LeaderForward {
            queue: self.queue.clone(),
            request: is_kept.then(|| Arc::new(OwnedRequest::of(request))),
            in_session: session.map(|session| SessionRequest {
                session: session.clone(),
                number: session.sent_count.fetch_add(1, Ordering::Relaxed),
                after: LogIndex(self.known_commit.load(Ordering::Acquire)),
                wants_receipt: is_kept && request.writes(),
                failure: None,
            }),
        }
    }
}

impl ForwardedRequest {
    fn in_session(&self, id: SessionId) -> Option<&SessionRequest> {
        self.leader.as_ref()?.in_session.as_ref().filter(|place| place.session.id == id)
    }

    /// Ends its session, if it has one, so that it is decided with that. Returns whether it has.
    pub(in crate::request) fn end_session(&self) -> bool {
        let Some(LeaderForward { queue, in_session: Some(place), .. }) = &self.leader else {
            return false;
        };
        place.session.end(queue);
        true
    }

    /// Returns whether the leader's reply is held back until the request's session is decided.
    pub(in crate::request) fn hold_failure(&mut self, status: FwdStatus, reply: &[u8]) -> bool {
        let Some(LeaderForward { request, in_session: Some(place), .. }) = &mut self.leader else {
            return false;
        };
        place.failure = Some(match status {
            FwdStatus::Uncertain => LeaderFailure::Uncertain(ReplyBytes::from(reply).into()),
            FwdStatus::Unserved | FwdStatus::Returned => LeaderFailure::NotRun,
            FwdStatus::NotRun if *reply == *error_reply(LEADER_CHANGED) => LeaderFailure::NotRun,
            FwdStatus::NotRun | FwdStatus::Ok => {
                if place.session.has_ended()
                    && let Some(client) = self.reply_to.caller()
                {
                    let request = request.clone().filter(|_| self.follower.is_none());
                    place.session.answered.lock().push((client, place.number, request));
                }
                return false;
            }
        });
        self.end_session()
    }

    /// What became of it, if it has this id in a session.
    fn verdict<'a>(
        &self,
        id: u64,
        place: &SessionRequest,
        answer: &'a ReceiptAnswer,
    ) -> WriteVerdict<'a> {
        let is_harmless = !self.writes || matches!(place.failure, Some(LeaderFailure::NotRun));
        match place.wants_receipt.then(|| answer.verdict(id, place.after)) {
            None | Some(WriteVerdict::Uncertain) if is_harmless => WriteVerdict::NotRun,
            verdict => verdict.unwrap_or(WriteVerdict::Uncertain),
        }
    }
}

impl Forwarder {
    /// The session for a request to `leader`. `None` if it must wait.
    pub(super) fn join_session<'g>(
        &self,
        group: &'g LinearGroup,
        (leader, peer): (NodeId, MemberIndex),
    ) -> Option<impl Deref<Target = Option<Arc<LeaderSession>>> + 'g> {
        let mut session = group.session.read();
        if session.is_none() {
            drop(session);
            // What is sent without a link would be in doubt for no reason.
            let link = self.replication.outbox(peer).filter(|link| !link.is_closed())?;
            self.open_session(group, leader, link);
            session = group.session.read();
        }
        let is_open =
            |own: &Arc<LeaderSession>| group.check_session(own, GroupRoute::Forward(leader));
        session.as_ref().is_some_and(is_open).then_some(session)
    }

    /// Opens a session with `leader`, unless the group has one.
    #[cold]
    fn open_session(&self, group: &LinearGroup, leader: NodeId, link: Arc<Outbox>) {
        group.session.write().get_or_insert_with(|| {
            let (id, term) = (SessionId(fastrand::u64(..)), group.leader_term());
            // Without this message the leader serves nothing, which ends the session.
            let open = Message::OpenSession { group: group.spec.id.0, session: id.0, term: term.0 };
            let _ = link.send(&open);
            let (sent_count, is_ended, answered) = Default::default();
            Arc::new(LeaderSession { id, term, leader, link, sent_count, is_ended, answered })
        });
    }

    /// The query about the group's session, if that has ended or `must_end`.
    pub(crate) fn poll_session(&self, group: &LinearGroup, must_end: bool) -> Option<ReceiptQuery> {
        let session = group.session.read().clone()?;
        if group.check_session(&session, group.route()) && !must_end {
            return None;
        }
        session.end(&group.queue);
        // No request joins it after this.
        drop(group.session.write());
        let (term, after, requests) = (session.term, LogIndex(u64::MAX), Default::default());
        let mut query = ReceiptQuery { session: session.id, term, after, requests };
        for (key, forward) in self.inflight.forwards.lock().iter() {
            if let Some(place) = forward.in_session(session.id).filter(|it| it.wants_receipt) {
                query.after = query.after.min(place.after);
                query.requests.insert(key.number() | SESSION_REQUEST);
            }
        }
        Some(query)
    }

    /// Records that these requests are not in the entry `after` or an earlier one.
    pub(crate) fn on_still_blocked(&self, session: SessionId, after: LogIndex, requests: &[u64]) {
        let mut forwards = self.inflight.forwards.lock();
        for &id in requests {
            let leader = forwards.find(SlabKey::of_forward(id)).and_then(|it| it.leader.as_mut());
            let place = leader.and_then(|leader| leader.in_session.as_mut());
            if let Some(place) = place.filter(|place| place.session.id == session) {
                place.after = place.after.max(after);
            }
        }
    }

    /// Answers the requests of the group's ended session, or puts them at the front of its queue.
    pub(crate) fn settle_session(
        &self,
        batch: &mut Batch,
        group: &LinearGroup,
        answer: &ReceiptAnswer,
    ) {
        let Some(session) = group.session.read().clone() else { return };
        let mut open = self.take_requests_of(session.id);
        open.sort_unstable_by_key(|(_, forward)| Some(forward.in_session(session.id)?.number));
        let (mut later, mut resent) = (LaterRequests::default(), VecDeque::new());
        for (client, number, request) in session.answered.lock().drain(..) {
            later.add(&client, number, request.as_deref());
        }
        for (id, forward) in open.into_iter().rev() {
            if let Some(request) = self.settle_request(batch, (id, forward), answer, &mut later) {
                resent.push_front(request);
            }
        }
        group.queue.put_back(resent);
        // An election does not count against them.
        if group.leader_term() > session.term {
            group.queue.extend_deadlines(self.local.deadline(batch, 0));
        }
        *group.session.write() = None;
    }

    fn take_requests_of(&self, session: SessionId) -> Vec<(u64, ForwardedRequest)> {
        let mut forwards = self.inflight.forwards.lock();
        let keys = forwards.keys_where(|forward| forward.in_session(session).is_some());
        let take = |key: SlabKey| Some((key.number() | SESSION_REQUEST, forwards.remove(key)?));
        keys.into_iter().filter_map(take).collect()
    }

    /// Answers a request, or returns it to be sent again.
    fn settle_request(
        &self,
        batch: &mut Batch,
        (id, mut forward): (u64, ForwardedRequest),
        answer: &ReceiptAnswer,
        later: &mut LaterRequests,
    ) -> Option<DeferredRequest> {
        let Some(LeaderForward { mut request, in_session: Some(place), .. }) =
            forward.leader.take()
        else {
            unreachable!("it was taken from a session")
        };
        let verdict = forward.verdict(id, &place, answer);
        let ForwardedRequest { reply_to, mut routing_deadline, remote_block, follower, .. } =
            forward;
        if let Some(remote) = remote_block {
            // This copy has the pinned arguments.
            request = Some(remote.request.into());
            let reason = UnblockReason::Disconnected.code();
            let _ = place.session.link.send(&Message::FwdCancel { id, reason });
            routing_deadline = self.local.deadline(batch, 0);
            reply_to.client().map(|replies| replies.block_at(BlockedAt::Queued));
        }
        let client = reply_to.caller();
        if verdict != WriteVerdict::NotRun {
            // A follower depends on earlier requests whatever keys they name.
            let request = request.as_deref().filter(|_| follower.is_none());
            client.inspect(|client| later.add(client, place.number, request));
            self.answer_from_receipt(batch, reply_to, verdict, place.failure);
            return None;
        }
        let is_overtaken = |request: &OwnedRequest| {
            place.wants_receipt
                && client.is_some_and(|client| later.has_overtaken(&client, place.number, request))
        };
        let Some(request) = request.filter(|request| !is_overtaken(request)) else {
            self.metrics.tryagain.bump();
            batch.complete(reply_to, FwdStatus::NotRun, error_reply(LEADER_CHANGED));
            return None;
        };
        self.metrics.linear_writes_resent.add(forward.writes.into());
        if follower.is_some() {
            put_back(batch, reply_to, request);
            return None;
        }
        Some(DeferredRequest { request, reply_to, routing_deadline })
    }

    /// Answers a write that has run, or may have.
    fn answer_from_receipt(
        &self,
        batch: &mut Batch,
        reply_to: ReplyTo,
        verdict: WriteVerdict<'_>,
        failure: Option<LeaderFailure>,
    ) {
        if let WriteVerdict::Done(result) = verdict
            && let Some((reply, messages)) = decode_result(result)
        {
            self.metrics.linear_writes_recovered.bump();
            let reply_to = self.local.with_messages(messages, reply_to);
            return batch.complete(reply_to, FwdStatus::Ok, reply);
        }
        self.metrics.linear_writes_uncertain.bump();
        let reply = match failure {
            Some(LeaderFailure::Uncertain(reply)) => *reply,
            _ => {
                self.metrics.uncertain.bump();
                ReplyBytes::from(COORDINATOR_LOST_REPLY)
            }
        };
        batch.complete(reply_to, FwdStatus::Uncertain, reply);
    }
}
