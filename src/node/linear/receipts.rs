//! Exchanges the messages about [receipts](kvorum_linear::receipts): the origin asks until it has an
//! answer, and the leader reads that from its WAL.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvorum_base::id::NodeId;
use kvorum_base::time::MonotonicMs;
use kvorum_linear::receipts::message::ReceiptMessage;
use kvorum_linear::receipts::{ReceiptAnswer, ReceiptQuery, SessionId};
use kvorum_linear::replica::GroupRoute;
use kvorum_linear::replica::election_outlook::ELECTION_WAIT_MAX_MS;
use kvorum_raft::log::{LogId, LogIndex};
use kvorum_runtime::debug;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::task::{spawn, spawn_blocking};
use kvorum_runtime::time::{sleep, timeout};
use kvorum_storage::log::Log;
use kvorum_storage::log::position::DamagedFrame;

use super::driver::{DriverHandle, GroupEvent, TICK_MS};
use super::link::{GroupChannel, GroupLinks, PartWriter, Urgency};
use super::store::StoreLoader;
use super::stored::read_receipts;
use crate::common::batch::Batch;

/// The pause before a leader looks again whether it can answer.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How often a leader tells the origins which of their requests are still blocked.
const BLOCKED_REPORT_MS: u64 = 250;

/// What a group's tasks share about queries.
#[derive(Default)]
pub(super) struct ReceiptMailbox {
    /// The last answer that has arrived.
    answer: Mutex<Option<(SessionId, ReceiptAnswer)>>,
    /// The sessions for which this node is finding one.
    answering: Mutex<BTreeSet<SessionId>>,
}

/// The way between the origins and the leader of one group, either of which may be this node.
#[derive(Clone)]
pub(super) struct ReceiptChannel {
    pub(super) handle: Arc<DriverHandle>,
    pub(super) links: Arc<GroupLinks>,
}

impl ReceiptChannel {
    fn send(&self, to: NodeId, message: ReceiptMessage) {
        let StoreLoader { group, options, .. } = &self.handle.loader;
        if to == options.node {
            return self.on_message(to, message);
        }
        let frames =
            PartWriter::encode(group.spec.id, GroupChannel::Receipts, |out| message.encode(out));
        self.links.send(to, &frames, Urgency::Immediate);
    }

    pub(super) fn on_message(&self, from: NodeId, message: ReceiptMessage) {
        let DriverHandle { loader, receipts, .. } = &*self.handle;
        match message {
            ReceiptMessage::Query(query) => {
                if receipts.answering.lock().insert(query.session) {
                    spawn(self.clone().answer(from, query));
                }
            }
            ReceiptMessage::Answer(session, answer) => {
                *receipts.answer.lock() = Some((session, answer));
                loader.group.queue.wake.notify_one();
            }
            ReceiptMessage::Blocked(session, after, requests) => {
                loader.node.forwarder.on_still_blocked(session, after, &requests);
            }
        }
    }

    async fn answer(self, origin: NodeId, query: ReceiptQuery) {
        let session = query.session;
        let wait_max = Duration::from_millis(self.handle.loader.options.request_timeout_ms.into());
        if let Ok(Some(answer)) = timeout(wait_max, self.find_answer(query)).await {
            self.send(origin, ReceiptMessage::Answer(session, answer));
        }
        self.handle.receipts.answering.lock().remove(&session);
    }

    /// `None` unless this node leads the group. If its WAL is damaged beyond its parity, it hands the
    /// role on.
    async fn find_answer(&self, query: ReceiptQuery) -> Option<ReceiptAnswer> {
        let StoreLoader { node, group, .. } = &self.handle.loader;
        while !group.served.lock().close(query.session) || group.route() == GroupRoute::Wait {
            sleep(POLL_INTERVAL).await;
        }
        let leader = group.scheduler()?;
        // Afterwards all that the session has written is committed, or never will be.
        let term = node.read_confirmed(leader.clone(), |_, batch| batch.held_term()).await??;
        let until = LogId { term, index: leader.local.scope.as_ref()?.gate.sealed_index() };
        let (log, store) = (leader.engine.log.clone()?, leader.engine.store.clone());
        let handle = self.handle.clone();
        let on_error = move |log: &Log, why: &io::Error| {
            debug!(%why, "cannot read receipts; their origin will ask again");
            let Some(DamagedFrame(position)) = DamagedFrame::of(why) else { return };
            store.damage.record_segment(0, position.segment);
            store.damage.repair_from_parity(log);
            if store.damage.has_segments() {
                handle.post(GroupEvent::LogDamaged);
            }
        };
        let read =
            move || read_receipts(&log, &query, until).inspect_err(|why| on_error(&log, why));
        spawn_blocking(read).await.ok()?.ok()?
    }
}

/// A query that has no answer yet.
struct OpenQuery {
    query: ReceiptQuery,
    opened_at: MonotonicMs,
    /// When the group last had a leader, or could expect one.
    reachable_at: MonotonicMs,
    /// Where it was last sent, and when.
    sent: Option<(NodeId, MonotonicMs)>,
}

/// The periodic work for the sessions of one group.
pub(super) struct SessionUpkeep {
    channel: ReceiptChannel,
    open: Option<OpenQuery>,
    /// The entry that the last report of blocked requests named, and its time.
    reported: (LogIndex, MonotonicMs),
}

impl SessionUpkeep {
    pub(super) fn new(channel: ReceiptChannel) -> SessionUpkeep {
        SessionUpkeep { channel, open: None, reported: (LogIndex(0), MonotonicMs(0)) }
    }

    /// Whether it waits for an answer.
    pub(super) fn is_deciding(&self) -> bool {
        self.open.is_some()
    }

    /// As origin, works towards the decision of a session that has ended.
    pub(super) fn decide(&mut self, batch: &mut Batch, is_stopped: bool) {
        let DriverHandle { loader, receipts, .. } = &*self.channel.handle;
        let (StoreLoader { node, group, options, .. }, now) = (loader, batch.monotonic);
        if self.open.is_none() {
            let query = node.forwarder.poll_session(group, is_stopped);
            self.open = query.map(|query| OpenQuery {
                query,
                opened_at: now,
                reachable_at: now,
                sent: None,
            });
        }
        let answer = receipts.answer.lock().take();
        let Some(OpenQuery { query, opened_at, reachable_at, sent }) = &mut self.open else {
            return;
        };
        let is_early = now.since(*opened_at) < ELECTION_WAIT_MAX_MS;
        if is_early && group.route() != GroupRoute::Down {
            *reachable_at = now;
        }
        let is_overdue = now.since(*reachable_at) >= options.request_timeout_ms.into();
        group.is_decision_overdue.store(is_overdue, Ordering::Relaxed);
        let is_late = is_overdue && !(is_early && has_linked_majority(loader));
        let answer = answer.filter(|(session, _)| *session == query.session).map(|it| it.1);
        if answer.is_some() || query.requests.is_empty() || is_late || is_stopped {
            node.forwarder.settle_session(batch, group, &answer.unwrap_or(ReceiptAnswer::UNKNOWN));
            group.is_decision_overdue.store(false, Ordering::Relaxed);
            self.open = None;
            return;
        }
        let leader = match group.route() {
            GroupRoute::Serve => options.node,
            GroupRoute::Forward(leader) => leader,
            GroupRoute::Wait | GroupRoute::Down => return,
        };
        if sent.is_none_or(|(to, at)| to != leader || now.since(at) >= 2 * TICK_MS) {
            *sent = Some((leader, now));
            self.channel.send(leader, ReceiptMessage::Query(query.clone()));
        }
    }

    /// As leader, reports the requests that are still blocked, if the log has grown.
    pub(super) fn report_blocked(&mut self, now: MonotonicMs) {
        let StoreLoader { node, group, .. } = &self.channel.handle.loader;
        if !group.blocked.any() || now.since(self.reported.1) < BLOCKED_REPORT_MS {
            return;
        }
        // First, because a request that runs afterwards is in a later entry.
        let after = LogIndex(group.known_commit.load(Ordering::Acquire));
        if std::mem::replace(&mut self.reported, (after, now)).0 == after {
            return;
        }
        let mut by_session = BTreeMap::<_, Vec<u64>>::new();
        for waiter in group.blocked.table.lock().waits.queued() {
            if let (Some(peer), Some(tag)) = (waiter.reply_to.peer(), &waiter.request.session_tag) {
                by_session.entry((peer, tag.session)).or_default().push(tag.id);
            }
        }
        for ((peer, session), requests) in by_session {
            let origin = node.cluster.routes.node(peer);
            self.channel.send(origin, ReceiptMessage::Blocked(session, after, requests));
        }
    }
}

/// Whether this node has links to a majority of the replicas, which may yet elect a leader.
fn has_linked_majority(StoreLoader { node, group, .. }: &StoreLoader) -> bool {
    let routes = &node.cluster.routes;
    let replicas = routes.all_replicas(group.spec.home());
    2 * replicas.iter().filter(|&&it| routes.reachability(it).is_linked()).count() > replicas.len()
}
