//! Chooses the source of each vnode for a backup, and says what the backup may lack.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kvorum_base::id::{MemberIndex, NodeId, VnodeId};
use kvorum_base::wire::Cursor;
use kvorum_linear::replica::GroupRoute;
use kvorum_ring::contract::majority;

use super::message::{BackupRequest, CopyRank, CopyState};
use super::{BackupTolerance, Backups};

/// Where a backup reads.
#[derive(Clone, Default)]
pub(super) struct BackupPlan {
    /// The vnodes of each source.
    pub(super) sources: BTreeMap<NodeId, Vec<VnodeId>>,
    pub(super) warnings: BTreeSet<String>,
    /// Whether a shard has no leader, so that the shards cannot be locked.
    pub(super) has_leaderless_shard: bool,
}

impl BackupPlan {
    /// Errors are reply lines.
    pub(super) async fn new(
        backups: &Arc<Backups>,
        tolerance: BackupTolerance,
    ) -> Result<BackupPlan, String> {
        let behind = copies_behind(backups).await;
        let (version, mut plan) = (backups.cluster.routes.version(), BackupPlan::default());
        let mut unserved = Vec::new();
        for vnode in backups.cluster.used_vnodes() {
            let group = backups.executor.groups.of_vnode(vnode);
            let source = backups.executor.router.locator.leader_or_coordinator(vnode);
            let is_unserved = match (&group, source) {
                (Some(group), _) => group.route() == GroupRoute::Down,
                (None, source) => {
                    source.is_none_or(|it| absent_replicas(backups, vnode).contains(&it))
                }
            };
            match source {
                _ if is_unserved && tolerance >= BackupTolerance::Stale => unserved.push(vnode),
                Some(source) => plan.sources.entry(source).or_default().push(vnode),
                None if is_unserved => return Err(unreadable(backups, vnode, "--allow-stale")),
                None => return Err("TRYAGAIN some keys cannot be read without a leader".into()),
            }
            if group.is_none() {
                plan.check_absent_writes(backups, (vnode, source), &behind, tolerance)?;
            }
        }
        if backups.cluster.routes.version() != version {
            return Err("TRYAGAIN the coordinators are changing".into());
        }
        if !unserved.is_empty() {
            plan.add_best_copies(backups, &unserved, tolerance).await?;
        }
        Ok(plan)
    }

    /// The member that reads `vnode`.
    pub(super) fn source_of(&self, vnode: VnodeId) -> Option<NodeId> {
        self.sources.iter().find(|(_, vnodes)| vnodes.contains(&vnode)).map(|(source, _)| *source)
    }

    /// Warns or fails if acknowledged writes of `vnode` may be only on absent members.
    fn check_absent_writes(
        &mut self,
        backups: &Backups,
        (vnode, source): (VnodeId, Option<NodeId>),
        behind: &BTreeSet<(VnodeId, NodeId)>,
        tolerance: BackupTolerance,
    ) -> Result<(), String> {
        let routes = &backups.cluster.routes;
        let is_absent = |peer: &&MemberIndex| !routes.reachability(**peer).is_quorum_eligible();
        let copies = usize::from(backups.cluster.strictest_at(vnode).w_min());
        // At `eventual`, any other member may have counted as a fallback replica.
        let mut fallbacks = Vec::new();
        if !backups.cluster.strictest_at(vnode).is_strict() {
            let is_other = |peer: &MemberIndex| {
                !routes.all_replicas(vnode).contains(peer) && !routes.is_remote(*peer)
            };
            fallbacks.extend(backups.cluster.peers().filter(|it| is_other(it) && is_absent(&it)));
        }
        let may_hide_writes = |group: &[MemberIndex]| {
            let is_no_witness = |peer: &&MemberIndex| {
                is_absent(peer) || behind.contains(&(vnode, routes.node(**peer)))
            };
            group.iter().any(|peer| is_absent(&peer))
                && group.iter().filter(is_no_witness).count() + fallbacks.len()
                    >= copies.min(group.len())
        };
        if !routes.quorum_groups(vnode).any(may_hide_writes) {
            return Ok(());
        }
        let mut absent = absent_replicas(backups, vnode);
        absent.extend(fallbacks.iter().map(|&it| routes.node(it)));
        let text = format!("the last writes of some keys may be only on {}", list(&absent));
        let has_majority = |group: &[MemberIndex]| {
            group.len() - group.iter().filter(is_absent).count()
                >= majority(group.len() as u8).into()
        };
        // Without a majority there either, the source may be the one that is cut off.
        let is_own =
            |group: &&[MemberIndex]| group.iter().any(|&it| Some(routes.node(it)) == source);
        let is_tolerated = has_majority(routes.all_replicas(vnode))
            || tolerance >= BackupTolerance::Stale
            || tolerance == BackupTolerance::OtherRegions
                && routes.quorum_groups(vnode).find(is_own).is_some_and(has_majority);
        if !is_tolerated {
            return Err(format!("TRYAGAIN {text}; --allow-stale does without them"));
        }
        self.warnings.insert(text);
        Ok(())
    }

    /// Gives each of `vnodes` to the reachable member with the best copy. Among equals that is always
    /// the same member, so that a transaction stays whole.
    async fn add_best_copies(
        &mut self,
        backups: &Arc<Backups>,
        vnodes: &[VnodeId],
        tolerance: BackupTolerance,
    ) -> Result<(), String> {
        let mut best = vec![(CopyRank::default(), backups.cluster.id()); vnodes.len()];
        for (member, ranks) in rank_copies(backups, vnodes).await {
            for (best, rank) in best.iter_mut().zip(ranks) {
                *best = (*best).max((rank, member));
            }
        }
        for (&vnode, (rank, source)) in vnodes.iter().zip(best) {
            if rank.state <= CopyState::Damaged && tolerance < BackupTolerance::Partial {
                return Err(unreadable(backups, vnode, "--allow-partial"));
            }
            let group = backups.executor.groups.of_vnode(vnode);
            let is_shard = group.as_ref().is_some_and(|group| group.spec.shard.is_some());
            self.has_leaderless_shard |= is_shard;
            if rank.state > CopyState::Absent {
                self.sources.entry(source).or_default().push(vnode);
            }
            self.warnings.insert(match (rank.state, group) {
                (CopyState::Absent | CopyState::Damaged, _) => {
                    format!("it lacks keys that cannot be read without {}", missing(backups, vnode))
                }
                (_, None) => format!("some keys were read from {source}, which may be behind"),
                (_, Some(group)) => format!(
                    "linear keys{} had no leader and were read from {source}: they may lack the \
                     last writes, or have unacknowledged ones",
                    match group.spec.prefix.is_empty() {
                        true => String::new(),
                        false => format!(" of {}", group.spec.prefix.escape_ascii()),
                    }
                ),
            });
        }
        if self.has_leaderless_shard {
            self.warnings.insert("a transaction across shards may be in it only in part".into());
        }
        Ok(())
    }
}

/// The ranks of `vnodes` on each member that answers.
async fn rank_copies(backups: &Arc<Backups>, vnodes: &[VnodeId]) -> Vec<(NodeId, Vec<CopyRank>)> {
    let request = |member| (member, BackupRequest::Rank(vnodes.to_vec()));
    let replies = backups.ask_each(backups.reachable_members().into_iter().map(request)).await;
    let decode = |reply: Vec<u8>| {
        let mut at = Cursor::new(&reply);
        vnodes.iter().map(|_| CopyRank::decode(&mut at).unwrap_or_default()).collect()
    };
    replies.into_iter().filter_map(|(member, reply)| Some((member, decode(reply.ok()?)))).collect()
}

/// The copies that may have lost acknowledged writes, of the vnodes that have an absent replica.
async fn copies_behind(backups: &Arc<Backups>) -> BTreeSet<(VnodeId, NodeId)> {
    let is_exposed = |vnode: &VnodeId| {
        backups.executor.groups.of_vnode(*vnode).is_none()
            && !absent_replicas(backups, *vnode).is_empty()
    };
    let vnodes = Vec::from_iter(backups.cluster.used_vnodes().filter(is_exposed));
    let mut behind = BTreeSet::new();
    if !vnodes.is_empty() {
        for (member, ranks) in rank_copies(backups, &vnodes).await {
            let has_lost = |state| matches!(state, CopyState::Damaged | CopyState::Behind);
            let own = vnodes.iter().zip(ranks).filter(|(_, rank)| has_lost(rank.state));
            behind.extend(own.map(|(&vnode, _)| (vnode, member)));
        }
    }
    behind
}

/// The replicas of `vnode` that are not quorum-eligible, sorted.
fn absent_replicas(backups: &Backups, vnode: VnodeId) -> Vec<NodeId> {
    let routes = &backups.cluster.routes;
    let replicas = routes.all_replicas(vnode);
    let absent = replicas.iter().filter(|&&peer| !routes.reachability(peer).is_quorum_eligible());
    let mut absent: Vec<NodeId> = absent.map(|&peer| routes.node(peer)).collect();
    absent.sort_unstable();
    absent
}

/// What `vnode` would need to be served.
fn missing(backups: &Backups, vnode: VnodeId) -> String {
    let absent = absent_replicas(backups, vnode);
    if absent.is_empty() { "a leader".into() } else { list(&absent) }
}

fn unreadable(backups: &Backups, vnode: VnodeId, flag: &str) -> String {
    let missing = missing(backups, vnode);
    format!("TRYAGAIN some keys cannot be read without {missing}; {flag} takes what there is")
}

fn list(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
}
