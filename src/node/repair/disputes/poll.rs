//! Collects the replicas' votes on disputed values, and gives this node's. The rules are in
//! [`kvorum_anti_entropy::holder_poll`].
//!
//! ```text
//!   Poll    id u64 │ { vnode u16 │ key, varint-prefixed │ witness │ required context │ purged } …
//!   Votes   id u64 │ { vote u8 } …
//! ```
//!
//! `purged` is varint-prefixed: the watermark of a lacker that has just started, and otherwise empty.
//!
//! A poll goes to the own region first, because two replicas that know of the delete end it. No
//! answer depends on an exchange, so polls that cross cannot wait for each other.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

use kvorum_anti_entropy::holder_poll::{Electorate, HolderPoll, KnownDeletes, Verdict, Vote};
use kvorum_base::id::{MemberIndex, NodeId, VnodeId};
use kvorum_base::time::Dot;
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_causality::context::CausalContext;
use kvorum_causality::watermark::Watermark;
use kvorum_peer::message::Message;
use kvorum_peer::outbox::Outbox;
use kvorum_runtime::error;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::task::spawn_blocking;
use kvorum_runtime::time::{Instant, timeout};
use kvorum_value::omission::{Witness, with_watermark};

use super::unconfirmed_changes::UnconfirmedChanges;
use crate::cluster::capabilities::Capability;
use crate::common::batch::Batch;
use crate::repair::gc_watermark::GcService;
use crate::request::Executor;

/// A replica that keeps its link and does not answer for this long abstains.
const VOTE_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between checks whether the link to a voter has closed.
const LINK_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The question about one value, and the votes so far.
pub(super) struct Ballot {
    vnode: VnodeId,
    question: Vec<u8>,
    poll: HolderPoll,
}

impl Ballot {
    pub(super) fn new(
        (vnode, key): (VnodeId, &[u8]),
        witness: &Witness,
        required: &CausalContext,
        purged: Option<&Watermark>,
        poll: HolderPoll,
    ) -> Ballot {
        let mut question = Vec::new();
        question.put_u16(vnode.0);
        question.put_bytes(key);
        witness.encode(&mut question);
        required.encode(&mut question);
        question.put_bytes(&purged.map(Watermark::encode).unwrap_or_default());
        Ballot { vnode, question, poll }
    }
}

/// A poll that was sent to one replica.
struct SentPoll {
    id: u64,
    peer: MemberIndex,
    link: Arc<Outbox>,
    /// The indexes of its ballots.
    ballots: Vec<usize>,
}

/// Encoded votes by poll and voter; `Some` once they have arrived.
type AwaitedVotes = BTreeMap<(u64, MemberIndex), Option<Vec<u8>>>;

/// Runs this node's polls, and answers those of its peers.
pub(crate) struct PollService {
    executor: Arc<Executor>,
    gc: Arc<GcService>,
    last_id: AtomicU64,
    replies: Mutex<AwaitedVotes>,
    replied: Notify,
    pub(super) changes: Mutex<UnconfirmedChanges>,
}

impl PollService {
    pub(super) fn new(executor: &Arc<Executor>, gc: &Arc<GcService>) -> PollService {
        let (last_id, replies, replied, changes) = Default::default();
        PollService {
            executor: executor.clone(),
            gc: gc.clone(),
            last_id,
            replies,
            replied,
            changes,
        }
    }

    /// Polls the replicas, and returns the verdict and this node's vote on each ballot.
    pub(super) async fn run(
        self: &Arc<PollService>,
        mut ballots: Vec<Ballot>,
    ) -> Vec<(Verdict, Option<Vote>)> {
        let cluster = &self.executor.cluster;
        let mut electorates = BTreeMap::<VnodeId, Electorate>::new();
        cluster.unsettled.read(|pending| {
            for &Ballot { vnode, .. } in &ballots {
                electorates.entry(vnode).or_insert_with(|| pending.electorate(vnode, cluster.id()));
            }
        });
        let questions = Vec::from_iter(ballots.iter().flat_map(|it| &it.question).copied());
        let (service, me) = (self.clone(), cluster.id());
        let own = spawn_blocking(move || service.vote_on_all(me, &questions)).await;
        for (ballot, code) in ballots.iter_mut().zip(own.into_iter().flatten().flatten()) {
            ballot.poll.on_vote(cluster.id(), Vote::from_code(code));
        }
        for is_remote in [false, true] {
            let peers = cluster.peers().filter(|&peer| cluster.routes.is_remote(peer) == is_remote);
            let sent = peers.filter_map(|peer| {
                let node = cluster.routes.node(peer);
                let is_voter = |vnode| electorates[&vnode].replicas().any(|other| other == node);
                self.send(peer, &ballots, |it| !it.poll.is_closed() && is_voter(it.vnode))
            });
            self.collect_votes(Vec::from_iter(sent), &mut ballots).await;
        }
        let result = |Ballot { vnode, poll, .. }: &Ballot| {
            (poll.verdict(&electorates[vnode]), poll.vote_of(cluster.id()))
        };
        ballots.iter().map(result).collect()
    }

    /// Asks `peer` about the ballots that are `wanted`, if there are any and it can vote.
    fn send(
        &self,
        peer: MemberIndex,
        all: &[Ballot],
        is_wanted: impl Fn(&Ballot) -> bool,
    ) -> Option<SentPoll> {
        let replication = &self.executor.replication;
        let link = replication.outbox(peer)?;
        let ballots = Vec::from_iter((0..all.len()).filter(|&nth| is_wanted(&all[nth])));
        if ballots.is_empty() || !replication.supports(peer, Capability::Polls) {
            return None;
        }
        let (id, mut body) = (self.last_id.fetch_add(1, Ordering::Relaxed), Vec::new());
        body.put_u64(id);
        ballots.iter().for_each(|&nth| body.put(&all[nth].question));
        self.replies.lock().insert((id, peer), None);
        // It fails only if the link is closing.
        let _ = link.send(&Message::Poll { body: &body });
        Some(SentPoll { id, peer, link, ballots })
    }

    /// Records the votes until no open ballot can get another.
    async fn collect_votes(&self, mut awaited: Vec<SentPoll>, ballots: &mut [Ballot]) {
        let began = Instant::now();
        while !awaited.is_empty() {
            let _ = timeout(LINK_CHECK_INTERVAL, self.replied.notified()).await;
            let mut replies = self.replies.lock();
            for sent in &awaited {
                let votes = replies.get_mut(&(sent.id, sent.peer)).and_then(Option::take);
                let Some(votes) = votes else { continue };
                let voter: NodeId = self.executor.cluster.routes.node(sent.peer);
                for (&nth, code) in sent.ballots.iter().zip(votes) {
                    ballots[nth].poll.on_vote(voter, Vote::from_code(code));
                }
                replies.remove(&(sent.id, sent.peer));
            }
            awaited.retain(|sent| {
                replies.contains_key(&(sent.id, sent.peer))
                    && !sent.link.is_closed()
                    && began.elapsed() < VOTE_TIMEOUT
                    && sent.ballots.iter().any(|&nth| !ballots[nth].poll.is_closed())
            });
        }
        self.replies.lock().clear();
    }

    /// Handles the reply to a poll.
    pub(crate) fn on_votes(&self, peer: MemberIndex, body: &[u8]) {
        let mut at = Cursor::new(body);
        if let Ok(id) = at.u64()
            && let Some(votes) = self.replies.lock().get_mut(&(id, peer))
        {
            *votes = Some(at.rest().to_vec());
            self.replied.notify_one();
        }
    }

    /// Answers a peer's poll on another thread, since its keys may be on disk.
    pub(crate) fn on_poll(self: &Arc<PollService>, peer: MemberIndex, body: &[u8]) {
        let Some(link) = self.executor.replication.outbox(peer) else { return };
        let (service, body) = (self.clone(), body.to_vec());
        let asker = self.executor.cluster.routes.node(peer);
        spawn_blocking(move || {
            let (id, questions) = body.split_at(size_of::<u64>().min(body.len()));
            let votes = service.vote_on_all(asker, questions).unwrap_or_else(|why| {
                error!(%why, "a peer sent an unreadable poll; abstaining");
                Vec::new()
            });
            // If the link has closed, the peer no longer waits.
            let _ = link.send(&Message::Votes { body: &[id, &votes].concat() });
        });
    }

    /// Which deletes below `theirs`, the watermark of `peer`, this node has.
    pub(super) fn known_deletes(
        &self,
        vnode: VnodeId,
        peer: NodeId,
        theirs: &Watermark,
    ) -> KnownDeletes {
        let Executor { cluster, engine, .. } = &*self.executor;
        let (may_be_snapshot, has_stream) =
            cluster.unsettled.read(|it| (it.is_unchecked(), it.has_deletes_of(vnode, peer)));
        // The store's watermark lags behind what this node has confirmed to the authors.
        let own = engine.store.watermark(vnode).union(&self.gc.progress.lock().watermark(vnode));
        // The author watermarks of two linked nodes rise in turn, so what the streams bring counts.
        let has_writes = |&upto: &Dot| {
            own.covers(upto)
                || upto.actor == engine.actor()
                || has_stream && upto.actor.belongs_to(peer)
        };
        // This node has confirmed every common watermark, so only a snapshot can lack its deletes.
        if may_be_snapshot && own.common() < theirs.common() {
            KnownDeletes::None
        } else if !theirs.is_none() && theirs.authors().iter().all(has_writes) {
            KnownDeletes::All
        } else {
            KnownDeletes::Common
        }
    }

    /// The codes of this node's votes. Blocks on the disk.
    fn vote_on_all(&self, asker: NodeId, questions: &[u8]) -> Result<Vec<u8>, WireError> {
        let (mut at, mut votes) = (Cursor::new(questions), Vec::new());
        let mut batch = self.executor.batch();
        self.executor.begin(&mut batch);
        while !at.is_empty() {
            let (vnode, key) = (VnodeId(at.u16()?), at.bytes()?);
            let (witness, required) = (Witness::decode(&mut at)?, CausalContext::decode(&mut at)?);
            let purged = Some(at.bytes()?).filter(|it| !it.is_empty()).map(Watermark::decode);
            // Read first: once an exchange has brought the deletes, it has removed the value too.
            let has_deletes = purged.transpose()?.is_some_and(|purged| {
                self.known_deletes(vnode, asker, &purged).has_all_purged(purged.has_authors())
            });
            votes.push(match self.vote(&mut batch, (vnode, key), &witness, &required) {
                Vote::Holds if has_deletes => Vote::Keeps,
                vote => vote,
            } as u8);
            if batch.is_full() || at.is_empty() {
                // A commit spills for what was loaded. A vote needs none.
                let _ = self.executor.commit_batch_blocking(&mut batch);
                self.executor.begin(&mut batch);
            }
        }
        Ok(votes)
    }

    fn vote(
        &self,
        batch: &mut Batch,
        (vnode, key): (VnodeId, &[u8]),
        witness: &Witness,
        required: &CausalContext,
    ) -> Vote {
        let Executor { cluster, engine, receiver, .. } = &*self.executor;
        if !cluster.unsettled.read(|pending| pending.can_vote(vnode)) {
            return Vote::Abstains;
        }
        if engine.store.flushed_context(vnode, key).is_some_and(|seen| seen.contains(witness.dot)) {
            return Vote::Flushed;
        }
        // The record of a drop is made before it and removed after its undoing, so it is read twice.
        let is_dropped = || {
            let common = engine.store.watermark(vnode).common();
            self.changes.lock().is_dropped((vnode, key), witness, common)
        };
        let was_dropped = is_dropped();
        let Ok((entry, watermark)) = receiver.screen.read_outline(batch, vnode, key) else {
            return Vote::Abstains;
        };
        let known = with_watermark(entry.context(), &watermark);
        match witness.is_held_in(&entry) && !self.changes.lock().is_taken_back(key, witness) {
            true if !known.covers(required) => Vote::Abstains,
            true => Vote::Holds,
            false if !known.contains(witness.dot) => Vote::Abstains,
            false if was_dropped || is_dropped() => Vote::Dropped,
            false if watermark.has_authors() => Vote::OmitsEarly,
            false => Vote::Omits,
        }
    }
}
