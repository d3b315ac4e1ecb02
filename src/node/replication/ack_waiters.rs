//! Tracks which requests wait for the acknowledgement of which write in each peer's stream.
//!
//! Invariant: waiters are added and removed under the stream's lock, so no acknowledgement
//! overtakes its waiter.

use std::collections::{HashSet, VecDeque};
use std::sync::atomic::Ordering;

use smallvec::SmallVec;

use crate::common::batch::{AckWaiter, OutgoingFrames};
use crate::common::slab::SlabKey;
use kvorum_base::id::MemberIndex;
use kvorum_base::time::MonotonicMs;
use kvorum_peer::outbox::OutboxError;
use kvorum_peer::stream::{BacklogLimits, ReplicationStream};
use kvorum_runtime::lock::{Mutex, MutexGuard};
use kvorum_value::record::LARGE_RECORD_SIZE;

use super::Replication;

/// A request that waits for the acknowledgement of one write in a stream.
#[derive(Clone, Copy, Debug)]
struct StreamWaiter {
    sequence: u64,
    replica_index: u8,
    target: AckTarget,
    /// Whether the peer has reported it as a large record that is still being merged.
    is_large: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum AckTarget {
    Write(SlabKey),
    Quorum(SlabKey),
}

/// The waiters that an acknowledgement resolves, each with the peer's index in its key's replica
/// list.
#[derive(Debug, Default)]
pub(crate) struct AckOutcomes {
    /// The peer has stored their writes.
    pub(crate) acknowledged: SmallVec<(AckTarget, u8), 64>,
    /// The peer will never acknowledge their writes.
    pub(crate) lost: SmallVec<(AckTarget, u8), 4>,
}

/// The waiters for one peer's acknowledgements, in stream order.
#[derive(Debug)]
pub(super) struct PeerStream(Mutex<PeerStreamState>);

/// The state behind a stream's lock; see [`super::streams`].
#[derive(Debug)]
pub(super) struct PeerStreamState {
    waiters: VecDeque<StreamWaiter>,
    /// The stream's backlog while there is no link.
    pub(super) parked: Option<ReplicationStream>,
    /// The number of dropped backlogs already counted in the metrics.
    pub(super) dropped_seen: u64,
    /// Since when a write quorum has lacked the peer, which is returning.
    pub(super) needed_since: Option<MonotonicMs>,
}

impl PeerStreamState {
    fn new(bounds: BacklogLimits) -> PeerStreamState {
        let parked = Some(ReplicationStream::new(bounds));
        PeerStreamState { waiters: VecDeque::new(), parked, dropped_seen: 0, needed_since: None }
    }
}

impl PeerStream {
    pub(super) fn new(bounds: BacklogLimits) -> PeerStream {
        PeerStream(Mutex::new(PeerStreamState::new(bounds)))
    }

    /// Starts a new stream, for another node.
    pub(super) fn reset(&self, bounds: BacklogLimits) {
        *self.lock() = PeerStreamState::new(bounds);
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, PeerStreamState> {
        self.0.lock()
    }
}

impl Replication {
    /// Appends a batch's frames to the link to `peer`. Returns `false` on failure: the waiters will
    /// then get no acknowledgement from this peer, although the writes still reach it eventually.
    pub(crate) fn append(
        &self,
        peer: MemberIndex,
        outgoing: &mut OutgoingFrames,
        resolve: impl Fn(AckWaiter) -> AckTarget,
    ) -> bool {
        let state = &self.peers[usize::from(peer)];
        // Held over the append: an acknowledgement cannot overtake its waiter.
        let mut stream = state.stream.lock();
        let appended = match &mut stream.parked {
            Some(parked) => {
                outgoing.closed.iter().for_each(|frames| _ = parked.append_by_kind(frames, false));
                parked.append_by_kind(&outgoing.frames, false);
                Err(OutboxError::Closed)
            }
            None => state.outbox().map_or(Err(OutboxError::Closed), |link| {
                let (is_long, reps) = (outgoing.frames.len() > LARGE_RECORD_SIZE, outgoing.reps);
                match outgoing.is_awaited {
                    _ if is_long || !outgoing.closed.is_empty() => {
                        outgoing.closed.push(std::mem::take(&mut outgoing.frames).freeze());
                        link.append_shared(&outgoing.closed, reps)
                    }
                    true => link.append(&outgoing.frames, reps),
                    false => link.append_coalesced(&outgoing.frames, reps),
                }
            }),
        };
        if let Ok(last) = appended {
            self.metrics.deltas_sent.add(outgoing.reps);
            let before = last - outgoing.reps;
            stream.waiters.extend(outgoing.waits.iter().map(|wait| StreamWaiter {
                sequence: before + wait.nth,
                replica_index: wait.replica_index,
                target: resolve(wait.waiter),
                is_large: false,
            }));
        }
        drop(stream);
        match appended {
            Ok(_) => return true,
            // Without a link the writes are in the backlog.
            Err(OutboxError::Closed) => {}
            // The peer would never see frames that the link rejects, and each has a waiter, so both
            // ends must learn of the loss.
            Err(_) if outgoing.reps == 0 => self.close_link(peer),
            Err(_) => self.break_stream(peer),
        }
        false
    }

    /// Handles an acknowledgement of the stream up to `upto`, except for `except`, and adds the
    /// resolved waiters to `outcomes`. Returns whether the peer has now caught up.
    pub(crate) fn acknowledge(
        &self,
        peer: MemberIndex,
        upto: u64,
        except: &[u64],
        now: MonotonicMs,
        outcomes: &mut AckOutcomes,
    ) -> bool {
        let state = &self.peers[usize::from(peer)];
        state.last_ack_ms.store(now.0, Ordering::Relaxed);
        let mut stream = state.stream.lock();
        let all = except.iter().fold(upto, |all, &number| all.min(number.saturating_sub(1)));
        let acknowledged = state.outbox().map(|link| link.acknowledge(all)).unwrap_or_default();
        let waiting = &mut stream.waiters;
        let mut remaining = SmallVec::<StreamWaiter, 4>::new();
        while waiting.front().is_some_and(|front| front.sequence <= upto) {
            let Some(front) = waiting.pop_front() else { break };
            let waiter = (front.target, front.replica_index);
            match front.sequence {
                number if except.contains(&number) => {
                    remaining.push(StreamWaiter { is_large: true, ..front })
                }
                number if number <= acknowledged.skipped => outcomes.lost.push(waiter),
                _ => outcomes.acknowledged.push(waiter),
            }
        }
        remaining.into_iter().rev().for_each(|front| waiting.push_front(front));
        acknowledged.caught_up
    }

    /// Removes and returns all waiters, because `peer` will not acknowledge them any more.
    pub(crate) fn take_waiters(&self, peer: MemberIndex) -> Vec<(AckTarget, u8)> {
        let mut stream = self.peers[usize::from(peer)].stream.lock();
        stream.waiters.drain(..).map(|entry| (entry.target, entry.replica_index)).collect()
    }

    /// The waiters that should not time out, because their peer keeps acknowledging or is merging
    /// their large record.
    pub(crate) fn waiters_in_progressing_streams(
        &self,
        now: MonotonicMs,
        wanted: impl Fn(AckTarget) -> Option<SlabKey>,
    ) -> HashSet<SlabKey> {
        let timeout_ms = u64::from(self.request_timeout_ms);
        let mut keys = HashSet::new();
        for peer in self.cluster.peers() {
            let peer = &self.peers[usize::from(peer)];
            let is_progressing =
                now.0.saturating_sub(peer.last_ack_ms.load(Ordering::Relaxed)) < timeout_ms;
            let stream = peer.stream.lock();
            let progressing =
                stream.waiters.iter().filter(|entry| is_progressing || entry.is_large);
            keys.extend(progressing.filter_map(|entry| wanted(entry.target)));
        }
        keys
    }
}
