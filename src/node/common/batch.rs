//! A batch: the work that a task does for the input of one read(2).
//!
//! A session or link submits many requests at a time. Their frames for peers, and the waiters for
//! those peers, are collected here and sent at the end of the batch under one lock per peer
//! ([`crate::request::Executor::commit_batch`]). The buffers live as long as their task.

use std::collections::VecDeque;
use std::ops::Deref;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use smallvec::SmallVec;
use tokio::sync::oneshot;

use kvorum_base::hash::Digest;
use kvorum_base::id::{MemberIndex, VnodeId};
use kvorum_base::limits::{
    FORWARD_SIZE_MAX, KEY_SIZE_MAX, PEER_FRAME_SIZE_MAX, WHOLE_COLLECTION_SIZE_MAX,
};
use kvorum_base::time::{MonotonicMs, UnixMs};
use kvorum_base::wire::replace_prefix;
use kvorum_coordinator::blocked_queue::WaiterId;
use kvorum_coordinator::tally::AckTally;
use kvorum_coordinator::write_targets::WriteTargetCache;
use kvorum_peer::message::forward::FwdStatus;
use kvorum_peer::message::{Message, PUBLISH_TO_ALL, rep_header};
use kvorum_storage::log::CommitPoint;
use kvorum_storage::store::change_listener::ChangedKeys;
use kvorum_value::record::{combine_in_place, is_dependent};

use super::blocked_clients::BlockedClients;
use super::chain::Chain;
use super::command_trace::SlowCommand;
use super::grace_period::{GraceGuard, GracePeriods};
use super::held_output::{GatePermit, HeldOutput};
use super::hit_stats::HitStats;
use super::keyspace_events::KeyspaceEvents;
use super::publish_batch::{PendingMessage, PublishBatch};
use super::receipt::SESSION_REQUEST;
use super::reply_queue::{BatchReplies, ReplyBytes, ReplyQueue};
use super::run_replies::{RunPart, RunReplies};
use super::scatter_gather::ScatterGather;
use super::script_cache::PeerLookup;
use super::slab::SlabKey;
use super::unsent_txns::BatchTxns;
use super::watched_keys::WatchedKeys;
use kvorum_raft::log::Term;

/// Sent to a peer in place of a reply that exceeds the frame size.
pub(crate) const REPLY_TOO_LONG: &[u8] =
    b"-ERR the reply is too long to be passed on: send the request to the key's coordinator (see KV.EXPLAIN)\r\n";

/// The destination of a deferred reply.
#[derive(Debug)]
pub(crate) enum ReplyTo {
    /// A local client: a position in its connection's reply queue.
    Session { replies: Arc<ReplyQueue>, position: u64 },
    /// The same for a run of requests, which has its replies already.
    Run(Box<RunReplies>),
    /// The same for the requests of a run that are for one shard.
    RunPart(Box<RunPart>),
    /// The peer that forwarded the request, and its request id there.
    Peer { peer: MemberIndex, id: u64 },
    /// One part of a scatter-gather request.
    Part { gather: Arc<ScatterGather>, index: usize },
    /// A WATCH: the keys' digests are stored here, and the client gets OK.
    Watch { watched: Arc<WatchedKeys>, from: usize, reply_to: Box<ReplyTo> },
    /// A client that waits for a script or function lookup; only its position is released.
    Lookup(Arc<PeerLookup>),
    /// A transaction with messages to publish if it succeeds. With `by_peer` they go through the
    /// forwarding node, like the client's other messages, to stay in order.
    Publishing { messages: Vec<PendingMessage>, by_peer: bool, reply_to: Box<ReplyTo> },
    /// A blocking request, which blocks again if it finds nothing.
    Blocked { blocked: Arc<BlockedClients>, id: WaiterId },
    /// A task of this node, which needs only the status.
    Task(oneshot::Sender<FwdStatus>),
}

/// A position in a connection's reply queue.
pub(crate) type ReplyPosition = (Arc<ReplyQueue>, u64);

/// Gives the destination of a reply that has to wait. It is called at most once.
pub(crate) type TakeReplyTo<'t> = &'t mut dyn FnMut() -> ReplyTo;

/// Makes a [`TakeReplyTo`] of a function that can be called only once.
pub(crate) fn take_once(take: impl FnOnce() -> ReplyTo) -> impl FnMut() -> ReplyTo {
    let mut take = Some(take);
    move || take.take().expect("the reply target is taken once")()
}

impl ReplyTo {
    /// Whether this is the reply to a complete client request, local or forwarded.
    pub(crate) fn is_whole_request(&self) -> bool {
        match self {
            ReplyTo::Session { .. } | ReplyTo::Peer { .. } => true,
            ReplyTo::Publishing { reply_to, .. } => reply_to.is_whole_request(),
            _ => false,
        }
    }

    /// How many requests share the outcome.
    pub(crate) fn request_count(&self) -> u64 {
        match self {
            ReplyTo::Run(run) => run.unconfirmed_count() as u64,
            ReplyTo::RunPart(part) => part.unconfirmed_count() as u64,
            _ => 1,
        }
    }

    /// The local connection that the reply goes to, if any.
    pub(crate) fn client(&self) -> Option<Arc<ReplyQueue>> {
        self.position().map(|(replies, _)| replies)
    }

    fn position(&self) -> Option<ReplyPosition> {
        match self {
            ReplyTo::Session { replies, position } => Some((replies.clone(), *position)),
            ReplyTo::Run(run) => Some((run.queue.clone(), run.position)),
            _ => None,
        }
    }

    /// Records that its blocking write may have run. Returns `false` if the client is not local.
    pub(crate) fn mark_interrupted(&self) -> bool {
        self.position().map(|(replies, position)| replies.mark_interrupted(position)).is_some()
    }

    /// Like [`ReplyTo::client`], but also for a part of a request.
    pub(crate) fn caller(&self) -> Option<Arc<ReplyQueue>> {
        match self {
            ReplyTo::Part { gather, .. } => gather.caller(),
            _ => self.client(),
        }
    }

    /// Whether a peer has forwarded the request in a session.
    pub(crate) fn is_in_session(&self) -> bool {
        matches!(self, ReplyTo::Peer { id, .. } if id & SESSION_REQUEST != 0)
    }

    /// The peer that forwarded the request, if any.
    pub(crate) fn peer(&self) -> Option<MemberIndex> {
        match self {
            ReplyTo::Peer { peer, .. } => Some(*peer),
            ReplyTo::Publishing { reply_to, .. } => reply_to.peer(),
            _ => None,
        }
    }
}

/// A local write that waits for its acknowledgements.
#[derive(Debug)]
pub(crate) struct PendingWrite {
    pub(crate) tally: AckTally,
    pub(crate) reply_to: ReplyTo,
    pub(crate) reply: ReplyBytes,
    pub(crate) deadline: MonotonicMs,
    /// Whether the peer that forwarded it was sent an early reply.
    pub(crate) has_early_reply: bool,
}

/// What will wait for a peer's acknowledgement once the batch is sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AckWaiter {
    /// The `n`-th of the batch's [`PendingWrite`] writes.
    BatchWrite(usize),
    /// A quorum operation.
    Quorum(SlabKey),
}

/// The waiter for the `nth` write (from 1) that the batch sends to a peer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AckWait {
    pub(crate) nth: u64,
    pub(crate) waiter: AckWaiter,
    /// The peer's index in the key's replica list.
    pub(crate) replica_index: u8,
    /// Whether the peer is among the first replicas, which are enough for W.
    pub(crate) is_first: bool,
}

/// A buffer that has grown beyond this is freed after its use. Some batches live as long as a link.
pub(crate) const REUSED_SIZE_MAX: usize = 4 << 20;

/// See [`Batch::is_full`].
pub(crate) const ADDED_SIZE_MAX: usize = 2 << 20;

/// The frames that a batch sends to one peer.
#[derive(Debug, Default)]
pub(crate) struct OutgoingFrames {
    /// Runs of frames that precede `frames`.
    pub(crate) closed: Vec<Bytes>,
    pub(crate) frames: BytesMut,
    pub(crate) reps: u64,
    pub(crate) waits: Vec<AckWait>,
    /// Whether any request waits for these frames.
    pub(crate) is_awaited: bool,
}

impl OutgoingFrames {
    pub(crate) fn send(&mut self, message: &Message<'_>) {
        message.encode(&mut self.frames);
        self.is_awaited = true;
    }

    /// Appends a replicated write. A caller that waits for it sets `is_awaited`.
    pub(crate) fn replicate(&mut self, vnode: VnodeId, record: &[u8]) {
        Message::Rep { vnode, record }.encode(&mut self.frames);
        self.reps += 1;
    }

    /// The same for a large write, whose frame is shared with the other peers.
    pub(crate) fn replicate_shared(&mut self, frame: &Bytes) {
        self.closed.extend([std::mem::take(&mut self.frames).freeze(), frame.clone()]);
        self.reps += 1;
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.frames.is_empty() && self.closed.is_empty() && self.waits.is_empty()
    }
}

/// The outgoing frames per peer, by member index; grown on demand.
#[derive(Debug, Default)]
pub(crate) struct OutgoingByPeer(Vec<OutgoingFrames>);

impl OutgoingByPeer {
    pub(crate) fn to(&mut self, peer: MemberIndex) -> &mut OutgoingFrames {
        let index = usize::from(peer);
        if index >= self.0.len() {
            self.0.resize_with(index + 1, OutgoingFrames::default);
        }
        &mut self.0[index]
    }
}

impl Deref for OutgoingByPeer {
    type Target = [OutgoingFrames];

    fn deref(&self) -> &[OutgoingFrames] {
        &self.0
    }
}

/// The records that one command appended.
#[derive(Debug, Default)]
pub(crate) struct CommandRecords {
    pub(crate) bytes: BytesMut,
    pub(crate) ends: Vec<usize>,
    /// Replaces `bytes` once the only record is [shared](CommandRecords::share_frame).
    frame: Option<Bytes>,
    /// Whether one of them is a dependent record.
    pub(crate) has_dependent: bool,
    /// Whether the records come from a transaction, and so may belong to different vnodes.
    pub(crate) is_txn: bool,
    /// The changed keys on which clients may be blocked, until those are signalled.
    pub(crate) changed_keys: ChangedKeys,
}

impl CommandRecords {
    pub(crate) fn clear(&mut self) {
        self.bytes.clear();
        self.ends.clear();
        (self.frame, self.has_dependent, self.is_txn) = (None, false, false);
    }

    /// Keeps only the first `count` records.
    pub(crate) fn truncate(&mut self, count: usize) {
        if count == 0 {
            return self.clear();
        }
        self.ends.truncate(count);
        self.bytes.truncate(self.size());
    }

    /// Clears the records if their buffer is too large to be reused, and frees it.
    pub(crate) fn free_if_large(&mut self) {
        if self.bytes.capacity() > REUSED_SIZE_MAX || self.frame.is_some() {
            self.clear();
            self.bytes = BytesMut::new();
        }
    }

    /// Bytes of all records, also after [`CommandRecords::take_frame`].
    pub(crate) fn size(&self) -> usize {
        self.ends.last().copied().unwrap_or(0)
    }

    /// Turns the only record into the frame that replicates it. It cannot be read here afterwards.
    pub(crate) fn take_frame(&mut self, vnode: VnodeId) -> Bytes {
        self.frame.take().unwrap_or_else(|| {
            let header = rep_header(vnode, self.bytes.len());
            replace_prefix(std::mem::take(&mut self.bytes), 0, &header).freeze()
        })
    }

    /// The same, but the record stays. Returns it without the frame's header.
    pub(crate) fn share_frame(&mut self, vnode: VnodeId) -> Bytes {
        let (frame, size) = (self.take_frame(vnode), self.size());
        let record = frame.slice(frame.len() - size..);
        self.frame = Some(frame);
        record
    }

    /// All records, one after the other.
    pub(crate) fn contents(&self) -> &[u8] {
        self.frame.as_ref().map_or(&self.bytes, |frame| &frame[frame.len() - self.size()..])
    }

    /// Ends a record: everything appended since the previous one.
    pub(crate) fn end_record(&mut self) {
        let start = self.size();
        self.has_dependent |= is_dependent(&self.bytes[start..]);
        self.ends.push(self.bytes.len());
    }

    /// Adds the records of `later`.
    pub(crate) fn append(&mut self, later: &CommandRecords) {
        for record in later.iter() {
            self.bytes.extend_from_slice(record);
            self.end_record();
        }
    }

    /// Combines all records into one, so that replicas apply them atomically, unless that exceeds
    /// the frame size.
    pub(crate) fn combine(&mut self) {
        self.combine_from(0);
    }

    /// The same for the records from index `first` on.
    pub(crate) fn combine_from(&mut self, first: usize) {
        let start = self.ends[..first].last().copied().unwrap_or(0);
        if self.ends.len() > first + 1 && self.bytes.len() - start < COMBINED_SIZE_MAX {
            combine_in_place(&mut self.bytes, start, &self.ends[first..]);
            self.ends.truncate(first);
            self.end_record();
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &[u8]> + Clone {
        self.ends.iter().scan(0, |start, &end| {
            let record = &self.contents()[*start..end];
            *start = end;
            Some(record)
        })
    }
}

/// The requests that a batch started and the latencies that it observed, reported to the hedge
/// timers when it is sent.
#[derive(Debug, Default)]
pub(crate) struct HedgeSamples {
    pub(crate) started: Vec<SlabKey>,
    /// Reply latencies, in milliseconds.
    pub(crate) latencies_ms: Vec<u64>,
}

/// An operation whose turn in its key queue has come.
#[derive(Debug)]
pub(crate) struct ReadyOperation {
    pub(crate) next: SlabKey,
    /// The state from which the previous read answered, if that may be newer than this operation's.
    pub(crate) read_digest: Option<Digest>,
}

/// Larger records are sent one by one, or their frame could be too long. The largest collection
/// still fits together with its command's other changes.
const COMBINED_SIZE_MAX: usize = PEER_FRAME_SIZE_MAX - (1 << 20);

const _: () = assert!(WHOLE_COLLECTION_SIZE_MAX + 4 * KEY_SIZE_MAX < COMBINED_SIZE_MAX);

/// The clock, buffers and pending output of the requests that a task handles together.
#[derive(Debug)]
pub struct Batch {
    pub(crate) now: UnixMs,
    /// The same instant on the monotonic clock.
    pub(crate) monotonic: MonotonicMs,
    pub(crate) random: fastrand::Rng,
    /// The peer that forwarded the current request; `None` for a local client.
    pub(crate) origin: Option<MemberIndex>,
    /// The routing deadline that the current request got earlier, here or on another node.
    pub(crate) routing_deadline: Option<MonotonicMs>,
    pub(crate) outgoing: OutgoingByPeer,
    /// The requests that it forwards for its connection.
    pub chain: Chain,
    pub(crate) write_targets: WriteTargetCache,
    pub(crate) pending_writes: Vec<PendingWrite>,
    pub(crate) records: CommandRecords,
    pub(crate) txns: BatchTxns,
    pub(crate) replies: BatchReplies,
    pub(crate) publishes: PublishBatch,
    /// Keyspace events and cache invalidations.
    pub(crate) events: KeyspaceEvents,
    /// The messages that the last transaction publishes if it succeeds.
    pub(crate) txn_messages: Vec<PendingMessage>,
    /// On a link: the messages of the forwarded transaction whose reply comes next.
    pub(crate) forwarded_messages: Vec<PendingMessage>,
    /// On a link: the early replies that hold once the batch is committed, each with its sender and id.
    pub(crate) early_replies: Vec<(MemberIndex, u64, ReplyBytes)>,
    /// The messages of each successful transaction, sent with the batch, and its local reply.
    pub(crate) committed_messages: Vec<(Vec<PendingMessage>, Option<ReplyPosition>)>,
    /// Each client whose messages the batch sends, with a peer that must confirm them.
    pub(crate) publishers: Vec<(Arc<ReplyQueue>, MemberIndex)>,
    /// The peers to which the batch sends keyspace events.
    pub(crate) event_peers: SmallVec<MemberIndex, 4>,
    /// SLOWLOG entries of the current request.
    pub(crate) slow: Vec<SlowCommand>,
    /// Whether it has run a client's write.
    pub(crate) has_writes: bool,
    /// Bytes of the cold values that it has loaded, and of the large records and, under a memory
    /// limit, the data that it has added.
    pub(crate) added_size: usize,
    /// The keys that its task has evicted since it last let the runtime look for I/O.
    pub(crate) evicted_count: u64,
    /// Whether the client's fan-out reads leave out the vnodes that another node coordinates.
    pub scans_own_slots: bool,
    /// Whether a request of several keys loads cold values under its locks. Otherwise values that do
    /// not fit in memory together might be spilled again before every attempt.
    pub(crate) loads_under_locks: bool,
    /// What must be in the WAL before the batch's output is sent.
    pub(crate) commit: CommitPoint,
    /// The output of its commands in each `linear` group, and which of them is running one now.
    pub(crate) held: Vec<(GatePermit, HeldOutput)>,
    pub(crate) holding: Option<usize>,
    pub(crate) hit_stats: HitStats,
    /// Changed keys on which clients are blocked.
    pub(crate) ready_keys: VecDeque<Vec<u8>>,
    pub(crate) ready_operations: VecDeque<ReadyOperation>,
    pub(crate) operations: HedgeSamples,
    pub(crate) forwards: HedgeSamples,
    /// Active until the batch's writes are in the replication streams.
    pub(crate) grace_guard: GraceGuard,
}

impl Batch {
    /// Whether it should be committed before the next request. Short requests can take much memory,
    /// and nothing is spilled, written or sent until then.
    pub fn is_full(&self) -> bool {
        self.added_size > ADDED_SIZE_MAX
    }

    /// When it began.
    pub fn started_at(&self) -> MonotonicMs {
        self.monotonic
    }

    /// The size of its buffer for records, which even a short request can make large.
    pub fn records_capacity(&self) -> usize {
        self.records.bytes.capacity()
    }

    /// Frees the buffers that large requests have grown. Nothing may be waiting to be sent.
    pub fn release_buffers(&mut self) {
        debug_assert!(self.outgoing.iter().all(OutgoingFrames::is_empty));
        self.records = CommandRecords::default();
        self.outgoing = OutgoingByPeer::default();
    }

    pub(crate) fn new(grace_periods: &Arc<GracePeriods>) -> Batch {
        Batch {
            now: UnixMs(0),
            monotonic: MonotonicMs(0),
            random: fastrand::Rng::new(),
            origin: None,
            routing_deadline: None,
            outgoing: OutgoingByPeer::default(),
            chain: Chain::default(),
            write_targets: WriteTargetCache::default(),
            pending_writes: Vec::new(),
            records: CommandRecords::default(),
            txns: BatchTxns::default(),
            replies: BatchReplies::default(),
            publishes: PublishBatch::default(),
            events: KeyspaceEvents::default(),
            txn_messages: Vec::new(),
            forwarded_messages: Vec::new(),
            early_replies: Vec::new(),
            committed_messages: Vec::new(),
            publishers: Vec::new(),
            event_peers: SmallVec::new(),
            slow: Vec::new(),
            has_writes: false,
            added_size: 0,
            evicted_count: 0,
            scans_own_slots: false,
            loads_under_locks: false,
            commit: CommitPoint::default(),
            held: Vec::new(),
            holding: None,
            hit_stats: HitStats::default(),
            ready_keys: VecDeque::new(),
            ready_operations: VecDeque::new(),
            operations: HedgeSamples::default(),
            forwards: HedgeSamples::default(),
            grace_guard: GraceGuard::new(grace_periods),
        }
    }

    /// The wall-clock time of this batch.
    pub fn now(&self) -> UnixMs {
        self.now
    }

    pub(crate) fn to(&mut self, peer: MemberIndex) -> &mut OutgoingFrames {
        self.outgoing.to(peer)
    }

    /// Calls `route` for a request that already has a routing deadline.
    pub(crate) fn with_routing_deadline<T>(
        &mut self,
        deadline: MonotonicMs,
        route: impl FnOnce(&mut Batch) -> T,
    ) -> T {
        let outer = self.routing_deadline.replace(deadline);
        let routed = route(self);
        self.routing_deadline = outer;
        routed
    }

    /// The replies of the run at `position`, if nothing has been put aside after them.
    #[inline]
    pub(crate) fn run_replies(&mut self, position: u64) -> Option<&mut RunReplies> {
        let written = self.pending_writes.last_mut().map(|write| &mut write.reply_to);
        let at = self.holding.unwrap_or(self.held.len().wrapping_sub(1));
        let held = self.held.get_mut(at).and_then(|(_, output)| output.replies.last_mut());
        match (written, held.map(|held| &mut held.reply_to)) {
            (Some(ReplyTo::Run(run)), _) if run.position == position => Some(run),
            (_, Some(ReplyTo::Run(run))) if run.position == position => Some(run),
            _ => None,
        }
    }

    /// A part of the run at `position` that is the last held reply of its shard.
    pub(crate) fn any_run_part(&mut self, position: u64) -> Option<&mut RunPart> {
        self.held.iter_mut().find_map(|(_, output)| output.last_run_part(position))
    }

    /// The same in the current shard, if that part fails as the current request would.
    pub(crate) fn own_run_part(&mut self, position: u64) -> Option<&mut RunPart> {
        let output = &mut self.held[self.holding?].1;
        let is_alike = output.replies.last()?.is_write == output.is_writing;
        output.last_run_part(position).filter(|_| is_alike)
    }

    /// Lets the last pending write wait for the acknowledgements of the next one instead of its
    /// own, if both wait for the same `peers` peers. Returns whether it does.
    pub(crate) fn join_ack_waits(&mut self, peers: usize, deadline: MonotonicMs) -> bool {
        let Some(last) = self.pending_writes.len().checked_sub(1) else { return false };
        let both = [last, last + 1].map(AckWaiter::BatchWrite);
        let has_both = |to: &OutgoingFrames| matches!(&to.waits[..], [.., one, next] if [one.waiter, next.waiter] == both);
        if self.outgoing.iter().filter(|to| has_both(to)).count() != peers {
            return false;
        }
        for to in self.outgoing.0.iter_mut().filter(|to| has_both(to)) {
            if let (Some(next), Some(one)) = (to.waits.pop(), to.waits.last_mut()) {
                (one.nth, one.is_first) = (next.nth, one.is_first || next.is_first);
            }
        }
        self.pending_writes[last].deadline = deadline;
        true
    }

    /// The term in which a group's current command runs.
    pub(crate) fn held_term(&self) -> Option<Term> {
        Some(self.held[self.holding?].0.term)
    }

    /// Passes the output of commands in `linear` groups to the groups' drivers.
    #[inline]
    pub(crate) fn submit_held(&mut self) {
        while let Some((permit, output)) = self.held.pop() {
            permit.submit(output);
        }
    }

    /// Runs a request that has had its chance to wait for the disk without locks.
    #[inline]
    pub(crate) fn with_loads_under_locks<T>(&mut self, run: impl FnOnce(&mut Batch) -> T) -> T {
        let before = std::mem::replace(&mut self.loads_under_locks, true);
        let ran = run(self);
        self.loads_under_locks = before;
        ran
    }

    /// Delivers `reply` to its destination, or holds it while a group's command runs.
    pub(crate) fn complete(&mut self, reply_to: ReplyTo, status: FwdStatus, reply: ReplyBytes) {
        if let Some(at) = self.holding.filter(|_| !matches!(reply_to, ReplyTo::Blocked { .. })) {
            return self.held[at].1.push(reply_to, status, reply);
        }
        match reply_to {
            ReplyTo::Session { replies, position } if status == FwdStatus::NotRun => {
                let reply = replies.refusal_at(position, reply);
                self.replies.fill(replies, position, reply)
            }
            ReplyTo::Session { replies, position } => self.replies.fill(replies, position, reply),
            ReplyTo::Run(mut run) => {
                if status == FwdStatus::Ok && !run.messages.is_empty() {
                    let position = Some((run.queue.clone(), run.position));
                    self.committed_messages.push((std::mem::take(&mut run.messages), position));
                }
                self.replies.fill_run(run, (status != FwdStatus::Ok).then_some(reply))
            }
            ReplyTo::RunPart(part) => {
                self.replies.fill_run_part(*part, (status != FwdStatus::Ok).then_some(reply))
            }
            ReplyTo::Peer { peer, id } => {
                let reply = if reply.len() > FORWARD_SIZE_MAX { REPLY_TOO_LONG } else { &reply };
                self.to(peer).send(&Message::FwdReply { id, status, reply });
            }
            ReplyTo::Part { gather, index } => {
                if let Some((reply_to, reply)) = gather.add_part(index, status, reply) {
                    self.complete(reply_to, FwdStatus::Ok, reply);
                }
            }
            ReplyTo::Watch { watched, from, reply_to } => {
                let reply = watched.on_digests(from, &reply);
                self.complete(*reply_to, status, reply);
            }
            ReplyTo::Lookup(lookup) => {
                if let Some((replies, position)) = lookup.on_reply(&reply) {
                    self.replies.fill(replies, position, ReplyBytes::new());
                }
            }
            ReplyTo::Publishing { messages, by_peer, reply_to } => {
                match reply_to.peer().filter(|_| by_peer) {
                    _ if status != FwdStatus::Ok => {}
                    Some(peer) => messages.iter().for_each(|messages| {
                        let PendingMessage { kind, channel, payload } = messages;
                        let kind = kind.code() | PUBLISH_TO_ALL;
                        self.to(peer).send(&Message::Publish { kind, channel, text: payload });
                    }),
                    None => self.committed_messages.push((messages, reply_to.position())),
                }
                self.complete(*reply_to, status, reply);
            }
            ReplyTo::Task(waiting) => _ = waiting.send(status),
            ReplyTo::Blocked { blocked, id } => {
                if let Some((reply_to, reply)) = blocked.on_attempt_done(id, status, reply) {
                    self.complete(reply_to, status, reply);
                }
            }
        }
    }
}
