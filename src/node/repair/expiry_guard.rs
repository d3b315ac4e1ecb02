//! Tells active expiry which keys it may delete: drives the
//! [proof](kvorum_anti_entropy::expiry_proof) that no TTL extension is missing, and bounds the keys
//! that wait for one.
//!
//! Peers are asked only while this node has something to delete. Whole keys in a healthy cluster
//! need no message, since the GC watermark drops them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use crate::cluster::Cluster;
use crate::cluster::capabilities::Capability;
use crate::common::clock;
use crate::request::Executor;
use kvorum_anti_entropy::expiry_proof::{
    LostMembers, PeerEvidence, ProofMessage, ProofReply, Witness, heard_by_quorum_until,
    proven_until, waiting_allowance,
};
use kvorum_base::id::{MemberIndex, NodeId, VnodeId};
use kvorum_base::time::UnixMs;
use kvorum_coordinator::data_limits::disk_claim;
use kvorum_coordinator::proofs::Proofs;
use kvorum_coordinator::reachability::Reachability;
use kvorum_coordinator::replica_set::Coordination;
use kvorum_peer::message::Message;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::time::{Instant, sleep};
use kvorum_runtime::{error, warn};
use kvorum_storage::store::held_expiry::held_size;
use kvorum_storage::store::overflow::due_keys::expiries_recalled_until;

use super::handoff::HandoffService;
use super::pending_sync::PendingSyncDriver;

/// The least time between two requests to a peer, and to one in another region.
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
const REMOTE_REQUEST_INTERVAL: Duration = Duration::from_secs(2);

/// Interval between checks whether a reply can be sent.
const REPLY_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Deletes without a proof are reported until there has been none for this long.
const REPORT_TIME: Duration = Duration::from_secs(30);

/// If an expired key has stayed on disk for longer, it waits for room in memory.
const RECALL_DELAY_MS_MAX: u64 = 3_000;

/// Within this part of `maxdisk` from that limit, no expired key waits.
const DISK_MARGIN_DIVISOR: u64 = 8;

/// Eviction by a TTL needs a proof of at most this age, which other regions can supply too.
const PROOF_AGE_MS_MAX: u64 = 3_000;

/// The deadlines up to which the coordinator of a vnode may delete.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ExpiryHorizon {
    /// No acknowledged extension of a TTL that ends by then is missing.
    pub(super) proven: UnixMs,
    /// The clocks and the writes of W replicas have reached this time. It is not before `proven`.
    pub(super) quorum: UnixMs,
}

/// The state of the protocol on the present link to a peer.
#[derive(Debug, Default)]
struct ProofLink {
    evidence: PeerEvidence,
    requested_at: Option<Instant>,
    is_reply_awaited: bool,
    /// The time in its request that this node has yet to answer.
    unanswered: Option<UnixMs>,
}

/// The present wait of expired keys.
#[derive(Debug, Default)]
struct ExpiryWait {
    /// The bytes of all data when it began.
    data_size: Option<u64>,
    held_size: u64,
    /// The keys that were recently deleted without a proof, and when the last was.
    unproven: Option<(u64, Instant)>,
}

/// Keeps the coordinator from deleting a key whose TTL another node has extended.
pub struct ExpiryGuard {
    executor: Arc<Executor>,
    cluster: Arc<Cluster>,
    pending_sync: Arc<PendingSyncDriver>,
    hints: Arc<HandoffService>,
    links: Mutex<BTreeMap<NodeId, ProofLink>>,
    requested: Notify,
    wait: Mutex<ExpiryWait>,
}

impl ExpiryGuard {
    pub(super) fn new(
        executor: &Arc<Executor>,
        pending_sync: &Arc<PendingSyncDriver>,
        hints: &Arc<HandoffService>,
    ) -> ExpiryGuard {
        ExpiryGuard {
            executor: executor.clone(),
            cluster: executor.cluster.clone(),
            pending_sync: pending_sync.clone(),
            hints: hints.clone(),
            links: Mutex::default(),
            requested: Notify::new(),
            wait: Mutex::default(),
        }
    }

    /// Handles a new link to `peer`, before it is used.
    pub(crate) fn on_link_up(&self, peer: NodeId) {
        self.links.lock().remove(&peer);
    }

    /// Asks the peers for newer evidence, as far as they have answered the last request.
    pub(super) fn request_proof(&self) {
        let (routes, replication) = (&self.cluster.routes, &self.executor.replication);
        let mut links = self.links.lock();
        for peer in self.cluster.peers() {
            let link = links.entry(routes.node(peer)).or_default();
            let interval =
                if routes.is_async(peer) { REMOTE_REQUEST_INTERVAL } else { REQUEST_INTERVAL };
            // A request that was sent while a link came up may have gone to the one before.
            let patience = if link.is_reply_awaited { REPORT_TIME } else { interval };
            if link.requested_at.is_none_or(|at| at.elapsed() >= patience)
                && replication.supports(peer, Capability::ExpiryProofs)
                && self.send(peer, &ProofMessage::Request(clock::now()))
            {
                (link.requested_at, link.is_reply_awaited) = (Some(Instant::now()), true);
            }
        }
    }

    fn send(&self, peer: MemberIndex, message: &ProofMessage) -> bool {
        let link = self.executor.replication.outbox(peer);
        link.is_some_and(|link| {
            link.send(&Message::ExpiryProof { body: &message.to_bytes() }).is_ok()
        })
    }

    pub(crate) fn on_message(&self, peer: MemberIndex, body: &[u8]) {
        let node = self.cluster.routes.node(peer);
        match ProofMessage::decode(body) {
            Ok(ProofMessage::Request(until)) => {
                self.links.lock().entry(node).or_default().unanswered = Some(until);
                self.requested.notify_one();
            }
            Ok(ProofMessage::Reply(reply)) => {
                let lost = self.links.lock().entry(node).or_default().evidence.newly_lost(&reply);
                self.fetch_writes_of(&lost, peer);
                let mut links = self.links.lock();
                let link = links.entry(node).or_default();
                link.evidence.on_reply(reply);
                link.is_reply_awaited = false;
            }
            Err(why) => error!(peer = %node, %why, "cannot decode a peer's expiry proof"),
        }
    }

    /// Schedules exchanges with `peer` for the writes that it may have acknowledged to `lost`.
    fn fetch_writes_of(&self, lost: &[NodeId], peer: MemberIndex) {
        let routes = &self.cluster.routes;
        let lost: Vec<MemberIndex> = lost.iter().filter_map(|node| routes.index(*node)).collect();
        if lost.is_empty() {
            return;
        }
        let is_affected = |vnode: &VnodeId| {
            self.witness_groups(*vnode).iter().any(|(members, _)| {
                members.contains(&peer) && lost.iter().any(|author| members.contains(author))
            })
        };
        let vnodes: BTreeSet<VnodeId> = self.cluster.replica_vnodes().filter(is_affected).collect();
        let node = routes.node(peer);
        self.pending_sync.update(|pending, out| pending.compare_in_background(node, &vnodes, out));
    }

    /// Answers the requests of peers, each after the writes that began before it. Runs forever.
    pub(crate) async fn reply_loop(&self) {
        let (grace_periods, replication) =
            (&self.executor.grace_periods, &self.executor.replication);
        let routes = &self.cluster.routes;
        loop {
            self.requested.notified().await;
            while self.links.lock().values().any(|link| link.unanswered.is_some()) {
                let (now, token) = (clock::now(), grace_periods.start_grace_period());
                sleep(REPLY_POLL_INTERVAL).await;
                let Some(mut token) = token else { continue };
                while !grace_periods.has_elapsed(&mut token) {
                    sleep(REPLY_POLL_INTERVAL).await;
                }
                // Writes in a backlog do not precede the reply.
                let is_due = |peer| !replication.is_linked(peer) || replication.has_caught_up(peer);
                let mut requests = Vec::new();
                for (&node, link) in &mut *self.links.lock() {
                    let request =
                        link.unanswered.take_if(|_| routes.index(node).is_none_or(is_due));
                    requests.extend(routes.index(node).zip(request));
                }
                for (peer, until) in requests {
                    let has_hints = self.hints.hints_for(routes.node(peer)).0 > 0;
                    let may_lack_data =
                        !self.cluster.unsettled.read(|it| it.recovery().is_complete());
                    let (until, lost) = (until.min(now), self.lost());
                    let reply = ProofReply { until, has_hints, may_lack_data, lost };
                    self.send(peer, &ProofMessage::Reply(reply));
                }
            }
        }
    }

    fn lost(&self) -> LostMembers {
        let (routes, replication) = (&self.cluster.routes, &self.executor.replication);
        let is_lost = |&peer: &MemberIndex| {
            routes.reachability(peer) == Reachability::Down && !replication.is_linked(peer)
        };
        let lost = self.cluster.peers().filter(is_lost);
        lost.map(|peer| (routes.node(peer), replication.link_count(peer))).collect()
    }

    /// For each quorum group of `vnode`, the members that may hold a write, and how many hold an
    /// acknowledged one. With sloppy quorums, that is any member.
    fn witness_groups(&self, vnode: VnodeId) -> Vec<(Vec<MemberIndex>, usize)> {
        let (routes, quorum) = (&self.cluster.routes, self.cluster.strictest_at(vnode));
        let is_strict = quorum.is_strict()
            && (vnode.0 >= routes.main_vnodes()
                || self.cluster.quorums().into_iter().all(|quorum| quorum.is_strict()));
        let is_global = routes.coordination(vnode) == Coordination::Global;
        let group_of = |replicas: &[MemberIndex]| {
            let may_hold = |member: &MemberIndex| match is_strict {
                true => replicas.contains(member),
                false => is_global || routes.region(*member) == routes.region(replicas[0]),
            };
            let w = usize::from(quorum.w_min()).min(replicas.len());
            (routes.all_members().filter(may_hold).collect(), w)
        };
        routes.quorum_groups(vnode).map(group_of).collect()
    }

    /// What the common GC watermark proves. Each replica then drops a whole key by itself.
    pub(super) fn watermark_horizon(&self, vnode: VnodeId) -> ExpiryHorizon {
        let watermark = self.executor.engine.store.watermark(vnode).common().ms();
        let proven = UnixMs(watermark.0.saturating_sub(1));
        ExpiryHorizon { proven, quorum: proven }
    }

    /// Up to when this node, as the coordinator of `vnode`, may delete at `now`.
    pub(super) fn horizon(&self, vnode: VnodeId, now: UnixMs) -> ExpiryHorizon {
        let (routes, me) = (&self.cluster.routes, self.cluster.routes.me());
        if routes.is_only_replica(vnode) {
            return ExpiryHorizon { proven: now, quorum: now };
        }
        let known = self.watermark_horizon(vnode).proven.min(now);
        if !routes.is_serving(vnode, me) || self.executor.engine.is_ignoring_changes() {
            return ExpiryHorizon { proven: known, quorum: known };
        }
        let groups = self.witness_groups(vnode);
        let members = groups.iter().flat_map(|(members, _)| members);
        let evidence: BTreeMap<MemberIndex, PeerEvidence> =
            members.map(|&member| (member, self.evidence_of(member, vnode, now))).collect();
        let witness = |member: &MemberIndex| Witness {
            node: routes.node(*member),
            heard_until: evidence[member].until,
            is_intact: routes.reachability(*member).is_quorum_eligible()
                && !evidence[member].may_lack_data,
            lost: &evidence[member].lost,
        };
        let of_groups = groups
            .iter()
            .map(|(members, w)| proven_until(&mut Vec::from_iter(members.iter().map(witness)), *w));
        let proven = of_groups.min().unwrap_or_default().max(known).min(now);
        let heard = routes.replicas(vnode).iter().filter_map(|replica| evidence.get(replica));
        let w = self.cluster.strictest_at(vnode).w_min().into();
        let quorum = heard_by_quorum_until(heard.map(|evidence| evidence.until), w);
        ExpiryHorizon { proven, quorum: quorum.clamp(proven, now) }
    }

    /// Whether another coordinator may have removed a TTL that this node still sees. If one may
    /// exist, this asks the peers for a proof.
    pub(crate) fn may_miss_ttl_changes(&self) -> bool {
        let (cluster, now) = (&self.cluster, clock::now());
        let is_in_doubt = |&vnode: &VnodeId| {
            !cluster.can_serve(vnode, Proofs::FOR_TTL)
                && cluster.routes.is_serving(vnode, cluster.routes.me())
                && !self.executor.groups.contains(vnode)
        };
        // Also those that it does not coordinate: it may take them over before the next call.
        let mut vnodes = cluster.replica_vnodes().filter(is_in_doubt).peekable();
        if vnodes.peek().is_some() {
            self.request_proof();
        }
        vnodes.any(|vnode| self.horizon(vnode, now).proven.0 + PROOF_AGE_MS_MAX < now.0)
    }

    /// What this node has of the writes to `vnode` that `member` has made or acknowledged.
    fn evidence_of(&self, member: MemberIndex, vnode: VnodeId, now: UnixMs) -> PeerEvidence {
        let (routes, replication) = (&self.cluster.routes, &self.executor.replication);
        let assumed = |until| PeerEvidence {
            until,
            lost: self.lost(),
            may_lack_data: false,
            has_delivered_hints: true,
        };
        if member == routes.me() {
            let may_lack_data =
                self.cluster.unsettled.read(|it| it.recovery().may_lack_data(vnode));
            return PeerEvidence { may_lack_data, ..assumed(now) };
        }
        // Read first: what arrives after the checks below may follow an unmerged write.
        let node = routes.node(member);
        let evidence = match replication.supports(member, Capability::ExpiryProofs) {
            true => self.links.lock().get(&node).map(|link| link.evidence.clone()),
            // An earlier release answers no request, so its heartbeats stand in.
            false => (self.cluster.gossip_view(node, self.cluster.monotonic_now()))
                .map(|view| assumed(UnixMs(now.0.saturating_sub(view.silence_ms)))),
        };
        let has_all = |evidence: &PeerEvidence| {
            replication.is_linked(member)
                && !replication.has_large_records_pending(std::iter::once(member))
                && match routes.is_serving(vnode, member) {
                    true => self.cluster.unsettled.read(|it| it.is_in_step(vnode, node)),
                    false => evidence.has_delivered_hints,
                }
        };
        evidence.filter(has_all).unwrap_or_default()
    }

    /// The part of their held keys that the vnodes which this node coordinates may keep. Call once
    /// for each sweep, with all vnodes that hold any.
    pub(super) fn poll_share_to_keep(&self, holding: impl Iterator<Item = VnodeId>) -> f64 {
        let (routes, engine) = (&self.cluster.routes, &self.executor.engine);
        let coordinates = |vnode: &VnodeId| routes.route(*vnode).coordinator == Some(routes.me());
        let (mut all, mut own) = (0, 0);
        for vnode in holding {
            let size = held_size(&engine.store, vnode) as u64;
            all += size;
            own += if coordinates(&vnode) { size } else { 0 };
        }
        let known = self.wait.lock().data_size;
        let data_size = (all > 0).then(|| known.unwrap_or_else(|| engine.store.stored(|_| true)));
        let mut wait = self.wait.lock();
        (wait.data_size, wait.held_size) = (data_size, all);
        drop(wait);
        let Some(data_size) = data_size.filter(|_| own > 0) else { return 1.0 };
        let coordinated = self.cluster.replica_vnodes().filter(coordinates).count() as f64;
        let share = coordinated / self.cluster.replica_vnodes().count().max(1) as f64;
        let allowance = waiting_allowance(data_size, self.data_limit(data_size));
        (allowance as f64 * share / own as f64).min(1.0)
    }

    /// The most data that the node may hold; 0 if it has no room for expired keys. `data_size` is
    /// that of all data when the wait began.
    fn data_limit(&self, data_size: u64) -> Option<u64> {
        let (engine, limits) = (&self.executor.engine, self.executor.engine.data_limits());
        // Keys on disk expire only as the earlier ones leave the memory. They are not counted until
        // then, so the growth of all data stands in for their size.
        let recalled_until = expiries_recalled_until(&engine.store, engine.vnodes(), clock::now());
        let is_full = clock::now().0.saturating_sub(recalled_until.0) > RECALL_DELAY_MS_MAX
            && engine.store.stored(|_| true) > data_size + waiting_allowance(data_size, None)
            || self.is_near_maxdisk(limits.disk);
        let set = [limits.memory, limits.disk / disk_claim(1, 0)].into_iter().filter(|it| *it > 0);
        if is_full { Some(0) } else { set.min() }
    }

    /// Whether the data leaves no room below `maxdisk` for keys that wait.
    pub(crate) fn is_near_maxdisk(&self, maxdisk: u64) -> bool {
        maxdisk > 0 && self.executor.engine.disk_claim() > maxdisk - maxdisk / DISK_MARGIN_DIVISOR
    }

    /// Records that `count` keys are deleted or evicted without a proof.
    pub(crate) fn record_unproven(&self, count: u64) {
        self.executor.metrics.expired_keys_unproven.add(count);
        let earlier = self.recently_unproven();
        if earlier == 0 {
            warn!(
                "too many expired or evictable keys wait for unreachable members; deleting some, \
                 even if those members have extended or removed their TTLs"
            );
        }
        self.wait.lock().unproven = Some((earlier + count, Instant::now()));
    }

    /// The keys that this node has deleted without a proof, if it still does so.
    pub(crate) fn recently_unproven(&self) -> u64 {
        let recent = self.wait.lock().unproven.filter(|(_, at)| at.elapsed() < REPORT_TIME);
        recent.map_or(0, |(count, _)| count)
    }

    /// The approximate bytes of the expired keys that wait for a proof.
    pub fn held_size(&self) -> u64 {
        self.wait.lock().held_size
    }
}
