//! Holds the pub/sub messages of another region until its earlier writes can be read in this one.
//!
//! With `HOME any`, a write and the message that announces it take different links:
//!
//! ```text
//!  eu   coordinator ── write ────► coordinator   us
//!       publisher ──── message ──► subscriber's node: holds it until both have caught up with eu
//! ```
//!
//! Invariant: a message is delivered after a [catch-up](super::catch_up) that began after its
//! arrival, and after the earlier messages of its sender.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::common::batch::Batch;
use kvorum_base::id::{NodeId, VnodeId};
use kvorum_coordinator::region_report::RegionMessage;
use kvorum_runtime::warn;

use super::RegionService;
use super::catch_up::{CatchUp, CatchUpKind};
use super::links::RegionLinks;

/// The most bytes that are held. A subscriber that would miss a message is disconnected.
const HELD_BYTES_MAX: usize = 64 << 20;

/// The catch-ups that run at once for one sender. Further messages share the next one.
const ROUNDS_MAX: usize = 2;

/// The kind, channel and payload of a message.
type HeldMessage = (u8, Box<[u8]>, Box<[u8]>);

fn size_of_message(channel: &[u8], payload: &[u8]) -> usize {
    size_of::<HeldMessage>() + channel.len() + payload.len()
}

/// Messages that wait for the same catch-ups: this node's, and those of its region's coordinators.
#[derive(Default)]
struct MessageRound {
    messages: Vec<HeldMessage>,
    is_started: bool,
    /// Whether messages were dropped. They may be invalidations, so all caches must be flushed.
    has_overflowed: bool,
    own: CatchUp,
    delegated: CatchUp,
}

/// A catch-up that a neighbour has requested for its messages, or another region to hand back.
struct DelegatedCatchUp {
    requester: NodeId,
    id: u64,
    origin: NodeId,
    catch_up: CatchUp,
}

/// The messages that wait, by sender.
#[derive(Default)]
pub(super) struct HeldMessages {
    rounds: BTreeMap<NodeId, VecDeque<MessageRound>>,
    requests: Vec<DelegatedCatchUp>,
    bytes: usize,
}

impl HeldMessages {
    pub(super) fn is_empty(&self) -> bool {
        self.rounds.is_empty() && self.requests.is_empty()
    }

    pub(super) fn has_any_of(&self, sender: NodeId) -> bool {
        self.rounds.contains_key(&sender)
    }

    /// Holds a message. Returns `false` if it was dropped for lack of room.
    pub(super) fn push(
        &mut self,
        sender: NodeId,
        (kind, channel, payload): (u8, &[u8], &[u8]),
    ) -> bool {
        let rounds = self.rounds.entry(sender).or_default();
        if rounds.back().is_none_or(|round| round.is_started) {
            rounds.push_back(MessageRound::default());
        }
        let round = rounds.back_mut().expect("a round that has not started");
        if self.bytes >= HELD_BYTES_MAX {
            if !std::mem::replace(&mut round.has_overflowed, true) {
                warn!(peer = %sender, "too many messages wait for another region's writes; their subscribers are disconnected");
            }
            return false;
        }
        self.bytes += size_of_message(channel, payload);
        round.messages.push((kind, channel.into(), payload.into()));
        true
    }

    pub(super) fn on_request(&mut self, requester: NodeId, id: u64, origin: NodeId) {
        self.requests.push(DelegatedCatchUp {
            requester,
            id,
            origin,
            catch_up: CatchUp::default(),
        });
    }

    pub(super) fn on_link_down(&mut self, peer: NodeId) {
        self.requests.retain(|request| request.requester != peer);
    }

    pub(super) fn catch_ups(&mut self) -> impl Iterator<Item = &mut CatchUp> {
        let rounds = self.rounds.values_mut().flatten();
        let requests = self.requests.iter_mut().map(|request| &mut request.catch_up);
        rounds.flat_map(|round| [&mut round.own, &mut round.delegated]).chain(requests)
    }

    /// Advances the catch-ups, and adds the messages that may be delivered to `batch`.
    pub(super) fn poll(
        &mut self,
        service: &RegionService,
        links: &mut RegionLinks,
        batch: &mut Batch,
    ) {
        let (cluster, routes) = (&service.cluster, &service.cluster.routes);
        let is_shared = |vnode: &VnodeId| routes.is_home_any(*vnode);
        let vnodes = Vec::from_iter(cluster.used_vnodes());
        let shared = vnodes.iter().copied().filter(is_shared);
        let coordinators = shared.filter_map(|vnode| routes.expected_coordinator(vnode));
        let coordinators: BTreeSet<_> = coordinators.filter(|&peer| peer != routes.me()).collect();
        let coordinators: Vec<NodeId> =
            coordinators.into_iter().map(|it| routes.node(it)).collect();
        let has_writes_of = |origin: NodeId, catch_up: &mut CatchUp, links: &mut RegionLinks| {
            let origin = routes.index(origin).filter(|&origin| routes.is_remote(origin));
            // A node that is not eligible serves no reads.
            let is_read = cluster.is_quorum_eligible(&service.executor.engine);
            let Some(origin) = origin.filter(|_| is_read) else { return true };
            let beside = cluster.peers().filter(|&it| routes.region(it) == routes.region(origin));
            let sources: Vec<NodeId> = beside.map(|peer| routes.node(peer)).collect();
            // The writes of a region that is cut off arrive when it returns.
            sources.iter().any(|&peer| links.is_awaited(peer))
                && catch_up.poll(service, links, CatchUpKind::Writes, (&sources, &vnodes))
        };
        self.requests.retain_mut(|request| {
            let is_done = has_writes_of(request.origin, &mut request.catch_up, links);
            if is_done {
                links.send(
                    request.requester,
                    &RegionMessage::Reply { id: request.id, position: 0, lost_writes: 0 },
                );
            }
            !is_done
        });
        let pubsub = &service.executor.pubsub;
        for (&sender, rounds) in &mut self.rounds {
            let mut done = 0;
            for (nth, round) in rounds.iter_mut().enumerate().take(ROUNDS_MAX) {
                round.is_started = true;
                let kind = CatchUpKind::Delegated(sender);
                let have_others = round.delegated.poll(service, links, kind, (&coordinators, &[]));
                if has_writes_of(sender, &mut round.own, links) && have_others {
                    done = nth + 1;
                }
            }
            if rounds.iter().take(done).any(|round| round.has_overflowed) {
                pubsub.invalidate_all();
            }
            for (kind, channel, payload) in rounds.drain(..done).flat_map(|round| round.messages) {
                self.bytes -= size_of_message(&channel, &payload);
                pubsub.on_peer_publish(batch, (kind, &channel, &payload), None);
            }
        }
        self.rounds.retain(|_, rounds| !rounds.is_empty());
    }
}
