//! WAITAOF: counts the disks that hold everything written so far. WAIT asks only the first
//! question, if it must count replicas in other regions.
//!
//! ```text
//!  n1: "which peers have all you sent?" ─► every node waits for acks ─► n2, n3
//!      "is it on your disk?"            ─► every node runs fsync     ─► n2
//! ```
//!
//! Any node may have coordinated a write, so all are asked. A node that may lack data does not
//! count. For `linear` groups only the majority that has acknowledged a write is counted, as by WAIT.
//!
//! A node that is down cannot be asked. The others answer for it: each names a peer only once they
//! have compared, after the link to that node ended. If W replicas have failed since the client's
//! last write, nothing proves that it is anywhere else, and no replica counts.
//!
//! Member indexes are local, so node sets are sent as bitmaps in id order. An answer has the sender's
//! rank, the set, the topology's epoch, and the peers that it has links to: `+1 5 7 5`. Each 64
//! members take one number: `+1 5,0,1 7 5,0,1`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use smallvec::SmallVec;

use crate::common::batch::ReplyTo;
use crate::common::reply_queue::{ReplyBytes, ReplyQueue};
use crate::common::script_cache::{PeerLookup, PeerReplies};
use kvorum_base::fsync::FsyncPolicy;
use kvorum_base::id::{MemberIndex, VnodeId};
use kvorum_base::time::MonotonicMs;
use kvorum_command::txn::specs;
use kvorum_coordinator::member_set::MemberSet;
use kvorum_coordinator::reachability::Reachability;
use kvorum_peer::message::forward::FwdStatus;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_ring::contract::majority;
use kvorum_ring::keyspace_ring::first_vnode;
use kvorum_ring::topology::Epoch;
use kvorum_ring::topology::groups::GroupSpec;
use kvorum_runtime::task::{spawn, spawn_blocking};
use kvorum_runtime::time::{Instant, sleep, sleep_until, timeout_at};

use super::Executor;

/// How long peers have to acknowledge what was sent.
const ACK_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval between checks for those acknowledgements.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Pause before all nodes are asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// A query that WAITAOF sends to every node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum DurabilityQuery {
    /// Which peers have acknowledged everything that the node has sent?
    Sent,
    /// Is everything that the node stores on its disk?
    Synced,
}

impl DurabilityQuery {
    const ALL: [(DurabilityQuery, &'static str); 2] =
        [(DurabilityQuery::Sent, "sent"), (DurabilityQuery::Synced, "kept")];
}

/// The writes that a client waits for.
#[derive(Clone, Debug, Default)]
pub struct AwaitedWrites {
    /// The first vnodes of the keyspace rings that count besides the main ring.
    pub rings: BTreeSet<u16>,
    /// The smallest W that any was sent with.
    pub min_w: Option<u8>,
    /// A time before the last one was sent.
    pub last_sent_after: Option<MonotonicMs>,
}

/// One node's answer to a query.
#[derive(Clone, Copy, Debug)]
struct DurabilityAnswer {
    node: MemberIndex,
    /// The nodes of which the answer is yes.
    holders: MemberSet,
    /// The peers that it had links to before. Release 0.3.0 does not say.
    linked: MemberSet,
}

/// Release 0.3.0 leaves this epoch out.
const FIRST_EPOCH: Epoch = Epoch(1);

/// Encodes a set of nodes as a bitmap in id order.
fn encode_nodes(nodes: MemberSet, ranked: &[MemberIndex]) -> String {
    let numbers = ranked.chunks(u64::BITS as usize).map(|indexes| {
        let held = (0..).zip(indexes).filter(|(_, index)| nodes.contains(**index));
        held.fold(0u64, |all, (rank, _)| all | 1 << rank)
    });
    numbers.map(|number| number.to_string()).collect::<Vec<_>>().join(",")
}

/// Decodes such a bitmap.
fn decode_nodes(text: &str, ranked: &[MemberIndex]) -> Option<MemberSet> {
    let mut nodes = MemberSet::default();
    for (number, indexes) in text.split(',').zip(ranked.chunks(u64::BITS as usize)) {
        let number: u64 = number.parse().ok()?;
        let listed = (0..).zip(indexes).filter(|(rank, _)| number >> rank & 1 == 1);
        listed.for_each(|(_, &index)| nodes.insert(index));
    }
    Some(nodes)
}

impl Executor {
    /// Waits until `wanted` replicas, or with `must_sync` disks, hold all earlier writes, or until
    /// `until`, and returns the count. `is_cancelled` reports that the client has stopped waiting.
    pub async fn wait_for_copies(
        &self,
        wanted: usize,
        must_sync: bool,
        writes: &AwaitedWrites,
        until: Option<Instant>,
        is_cancelled: impl Fn() -> bool,
    ) -> usize {
        let mut disks = 0;
        loop {
            // `until` may cut the last count short; an earlier, higher count is still valid.
            disks = disks.max(self.count_copies(must_sync, writes, until).await);
            let is_late = until.is_some_and(|until| Instant::now() + RETRY_PAUSE >= until);
            if disks >= wanted || is_cancelled() {
                return disks;
            }
            match until.filter(|_| is_late) {
                None => sleep(RETRY_PAUSE).await,
                Some(until) => {
                    sleep_until(until).await;
                    return disks;
                }
            }
        }
    }

    /// The number of disks that are sure to hold every acknowledged write of every `linear` group.
    pub async fn count_durable_group_copies(&self, until: Option<Instant>) -> usize {
        let groups = self.groups.all();
        let synced = match groups.iter().all(|group| group.spec.fsync == FsyncPolicy::Always) {
            true => Vec::new(),
            false => self.query_all(DurabilityQuery::Synced, until).await,
        };
        let disks = |spec: &GroupSpec| {
            let replicas = self.cluster.routes.replicas(spec.home());
            // Any replica that has not synced may be one of the majority.
            let unsynced = replicas.iter().filter(|&&node| {
                spec.fsync != FsyncPolicy::Always
                    && !synced.iter().any(|it| it.holders.contains(node))
            });
            usize::from(majority(replicas.len() as u8)).saturating_sub(unsynced.count())
        };
        groups.iter().map(|group| disks(&group.spec)).min().unwrap_or(usize::MAX)
    }

    /// The minimum number of copies over all vnodes outside the groups.
    async fn count_copies(
        &self,
        must_sync: bool,
        writes: &AwaitedWrites,
        until: Option<Instant>,
    ) -> usize {
        let routes = &self.cluster.routes;
        let counts = |vnode: &VnodeId| {
            let ring = self.cluster.key_placement().ring_at(*vnode);
            (ring.is_none() || writes.rings.contains(&first_vnode(ring)))
                && !self.groups.contains(*vnode)
        };
        if !self.cluster.used_vnodes().any(|vnode| counts(&vnode)) {
            return usize::MAX;
        }
        let sent = self.query_all(DurabilityQuery::Sent, until).await;
        let mut holding: Vec<MemberIndex> = routes.all_members().collect();
        for node in routes.all_members() {
            match sent.iter().find(|it| it.node == node) {
                Some(it) => holding.retain(|&one| one == node || it.holders.contains(one)),
                None if routes.reachability(node) == Reachability::Down => {}
                None => return 0,
            }
        }
        let failed = self.failed_since(writes.last_sent_after);
        let is_answered_for =
            |node| sent.iter().all(|it| it.node == node || !it.linked.contains(node));
        let w = writes.min_w.unwrap_or(self.cluster.quorum().w);
        let is_silent = |&node: &MemberIndex| sent.iter().all(|it| it.node != node);
        let may_have_lost = |vnode| self.may_have_lost(vnode, failed, w, writes.last_sent_after);
        if !routes
            .all_members()
            .filter(|&it| failed.contains(it))
            .filter(is_silent)
            .all(is_answered_for)
            || failed != MemberSet::default()
                && self.cluster.used_vnodes().filter(counts).any(may_have_lost)
        {
            return 0;
        }
        if must_sync {
            let synced = self.query_all(DurabilityQuery::Synced, until).await;
            holding.retain(|&one| synced.iter().any(|it| it.holders.contains(one)));
        }
        let disks = |vnode| holding.iter().filter(|&&node| routes.is_serving(vnode, node)).count();
        self.cluster.used_vnodes().filter(counts).map(disks).min().unwrap_or_default()
    }

    /// The members whose link has ended after `time`, and that are down or have crashed.
    fn failed_since(&self, time: Option<MonotonicMs>) -> MemberSet {
        let (cluster, routes) = (&self.cluster, &self.cluster.routes);
        let down_since = |peer| {
            let since = cluster.unsettled.read(|it| it.recovery().absent_since(routes.node(peer)));
            since.filter(|_| routes.reachability(peer) == Reachability::Down)
        };
        let has_failed = |&it: &MemberIndex| down_since(it).max(cluster.crashed_at(it)) >= time;
        cluster.peers().filter(|_| time.is_some()).filter(has_failed).collect()
    }

    /// Whether a write to `vnode` may be only on members that have `failed`: on one that may have
    /// coordinated it after `time`, and on those that have acknowledged it.
    fn may_have_lost(
        &self,
        vnode: VnodeId,
        failed: MemberSet,
        w: u8,
        time: Option<MonotonicMs>,
    ) -> bool {
        let routes = &self.cluster.routes;
        let was_down = |node: &&MemberIndex| {
            failed.contains(**node)
                || self.cluster.up_since(**node).is_none_or(|at| Some(at) >= time)
        };
        let mut coordinators = routes.order(vnode).iter().take_while(was_down);
        coordinators.any(|node| {
            let group = routes.quorum_groups(vnode).find(|group| group.contains(node));
            let copies = group.into_iter().flatten().filter(|&&it| failed.contains(it));
            failed.contains(*node) && copies.count() >= w.into()
        })
    }

    /// Sends a query to every node, and returns the answers that arrive in time.
    async fn query_all(
        &self,
        query: DurabilityQuery,
        until: Option<Instant>,
    ) -> Vec<DurabilityAnswer> {
        let name = DurabilityQuery::ALL
            .iter()
            .find(|(other, _)| *other == query)
            .map_or("", |(_, name)| name);
        let args = [specs::DISKS.name.as_bytes(), name.as_bytes()];
        let (collected, replies) = (Arc::<PeerReplies>::default(), Arc::<ReplyQueue>::default());
        let mut batch = self.batch();
        self.begin(&mut batch);
        let asks = self.forwarder.broadcast_request(&mut batch, &specs::DISKS, &args, |asked| {
            PeerLookup::collecting(collected.clone(), asked, replies.clone(), replies.reserve())
        });
        // On failure the peers are not asked, and their answers are missing.
        let _ = self.commit_batch(&mut batch).await;
        let own = self.answer_locally(query).await;
        if asks {
            let until = until
                .unwrap_or_else(|| Instant::now() + ACK_TIMEOUT)
                .max(Instant::now() + POLL_INTERVAL);
            let _ = timeout_at(until, replies.ready()).await;
        }
        let (epoch, ranked) =
            (self.cluster.topology().epoch(), self.cluster.routes.members_by_id());
        let read = |reply: &ReplyBytes| {
            let text = std::str::from_utf8(reply).ok()?.strip_prefix('+')?;
            let mut fields = text.split_ascii_whitespace();
            let (node, nodes) = (fields.next()?.parse::<usize>().ok()?, fields.next()?);
            // A node with another topology may number the members differently.
            let theirs = fields.next().map_or(Some(FIRST_EPOCH.0), |epoch| epoch.parse().ok())?;
            let node = *ranked.get(node).filter(|_| theirs == epoch.0)?;
            let linked = decode_nodes(fields.next().unwrap_or("0"), &ranked)?;
            Some(DurabilityAnswer { node, holders: decode_nodes(nodes, &ranked)?, linked })
        };
        collected.replies().iter().filter_map(read).chain([own]).collect()
    }

    /// This node's answer.
    async fn answer_locally(&self, query: DurabilityQuery) -> DurabilityAnswer {
        let me = self.cluster.routes.me();
        let node = |peer| self.cluster.routes.node(peer);
        let linked = self.cluster.unsettled.read(|pending| {
            let is_linked = |&it: &MemberIndex| pending.recovery().absent_since(node(it)).is_none();
            self.cluster.peers().filter(is_linked).collect()
        });
        let counts = || {
            self.cluster.routes.reachability(me).is_quorum_eligible()
                && self.cluster.vnodes_unsettled() == 0
        };
        let holders = match query {
            DurabilityQuery::Sent => {
                let acked = self.caught_up_peers().await;
                self.cluster.unsettled.read(|pending| {
                    let has_all =
                        |&it: &_| acked.contains(it) && pending.has_passed_on_orphans(node(it));
                    self.cluster.peers().filter(has_all).collect()
                })
            }
            DurabilityQuery::Synced => {
                let engine = self.engine.clone();
                let is_synced = spawn_blocking(move || engine.sync()).await;
                (is_synced.unwrap_or_default() && counts()).then_some(me).into_iter().collect()
            }
        };
        DurabilityAnswer { node: me, holders, linked }
    }

    /// The peers that have acknowledged all writes that this node has sent so far.
    pub(crate) async fn caught_up_peers(&self) -> MemberSet {
        let sent = |peer| {
            let link = self.replication.outbox(peer)?;
            link.with_stream(|stream| (stream.appended(), stream.acked(), stream.has_gap()))
        };
        let mut waiting: SmallVec<(MemberIndex, u64), 8> =
            self.cluster.peers().filter_map(|peer| Some((peer, sent(peer)?.0))).collect();
        let (mut holding, until) = (MemberSet::default(), Instant::now() + ACK_TIMEOUT);
        loop {
            waiting.retain(|&(peer, upto)| match sent(peer) {
                Some((_, acked, false)) if acked >= upto => {
                    holding.insert(peer);
                    false
                }
                other => other.is_some(),
            });
            if waiting.is_empty() || Instant::now() >= until {
                return holding;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Answers a peer's query.
    pub(crate) fn answer_durability_query(&self, args: &[&[u8]], reply_to: ReplyTo) {
        let named =
            DurabilityQuery::ALL.iter().find(|(_, name)| args.get(1) == Some(&name.as_bytes()));
        let (Some(node), Some(&(query, _))) = (self.router.executor.upgrade(), named) else {
            return;
        };
        spawn(async move {
            let mut reply = Reply::new(Protocol::Resp2);
            let DurabilityAnswer { holders, linked, .. } = node.answer_locally(query).await;
            let (epoch, ranked) =
                (node.cluster.topology().epoch(), node.cluster.routes.members_by_id());
            let me =
                ranked.iter().position(|&index| index == node.cluster.routes.me()).unwrap_or(0);
            let [holders, linked] = [holders, linked].map(|it| encode_nodes(it, &ranked));
            reply.simple(&format!("{me} {holders} {} {linked}", epoch.0));
            let mut batch = node.batch();
            node.begin(&mut batch);
            batch.complete(reply_to, FwdStatus::Ok, ReplyBytes::from(&reply.bytes[..]));
            // On failure, the requester is answered at its deadline.
            let _ = node.commit_batch(&mut batch).await;
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_sets_are_encoded_in_id_order() {
        // n1, n2 and n5 were the initial members; n3 joined later.
        let ranked = [0, 1, 3, 2];
        let nodes = |indexes: &[MemberIndex]| indexes.iter().copied().collect::<MemberSet>();
        assert_eq!(encode_nodes(nodes(&[0, 3]), &ranked), "5");
        assert_eq!(decode_nodes("5", &ranked), Some(nodes(&[0, 3])));
        assert_eq!(decode_nodes("16", &ranked), Some(nodes(&[])), "there is no such member");
        assert_eq!(decode_nodes("x", &ranked), None);
        let many: Vec<MemberIndex> = (0..130).rev().collect();
        assert_eq!(encode_nodes(nodes(&[129, 128, 1]), &many), "3,0,1");
        assert_eq!(decode_nodes("3,0,1", &many), Some(nodes(&[129, 128, 1])));
    }
}
