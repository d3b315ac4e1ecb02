//! Vnode migration: computes the next version of the document, advancing each vnode as far as the
//! members' reports make safe.
//!
//! ```text
//!            writes: old        old and new         old and new              new
//!            reads:  old        old                 new                      new
//!  vnode     Stable ──────► BothReadOld ──────► BothReadNew ──────────► Stable
//!               capacity  ▲      │      fenced: N−W+1 old   │  fenced: N−R+1 old
//!                         └──────┘      filled: the new     ▼
//!                          abort                      BothReadNew, lists swapped: abort
//! ```
//!
//! Fencing: a replica rejects requests routed by an older placement of the vnode. So once N−W+1 old
//! replicas have applied a placement, no write under the previous one can complete, and every
//! completed write is on at least one of any N−W+1 replicas. New replicas fetch only from fenced
//! replicas, because an unfenced one may still accept a write that only old replicas hold. They
//! fetch from at least R, because a read may have returned an undecided write that only N−R+1 have.
//! Likewise, once N−R+1 have applied the third placement, no read from the old replicas can
//! complete.
//!
//! Aborting or redirecting a change needs no undo. A vnode that is not yet read from its new
//! replicas becomes stable again at once. For one that is, both lists are complete, so they are
//! swapped.
//!
//! A step waits only for as many members as the contract needs: a dead member blocks only the
//! vnodes that it was to receive. But the old replicas drop their copies only when enough new ones
//! are alive: as many as a further replica would have to fetch from. If the missing ones never
//! return, the vnode goes back to the old replicas.
//!
//! Where N counts for each region, these rules hold for the replicas of each region that changes.
//!
//! An aligned main ring whose vnodes all go to the same nodes moves in lockstep: all its placements
//! take each step in the same version. One node then coordinates it at every stage, and a
//! transaction over several vnodes that meets the quorums of one placement meets those of all.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_ring::contract::{ConsistencyLevel, Contract};
use kvorum_ring::topology::main_ring::{is_same_set, sort_by_priority};
use kvorum_ring::topology::{Epoch, MigrationStage, Placement};

use super::contract_change::ContractReport;
use super::document::{TopologyChange, TopologyDocument};

/// A member's progress report to the leader.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MigrationReport {
    /// The epoch that it has applied and persisted.
    pub epoch: Epoch,
    /// The vnodes that it has fetched from enough fenced old replicas, each with the epoch of the
    /// placement that required it.
    pub filled: BTreeSet<(VnodeId, Epoch)>,
    /// Whether it holds data that other members still lack.
    pub has_pending_sync: bool,
    /// Whether it has been unreachable for a long time.
    pub is_unreachable: bool,
    /// Whether it was [removed while it ran](super::leaving_members).
    pub is_awaited: bool,
    /// Its contracts.
    pub contracts: ContractReport,
}

/// The latest report of each member. A member that has not reported is absent.
pub type MigrationReports = BTreeMap<NodeId, MigrationReport>;

/// Safety rules that the tests disable to prove that they are needed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum MigrationRule {
    /// The new replicas are complete before they are read.
    Filled,
    /// Reads from the old replicas end before those replicas miss writes.
    FencedReads,
    /// An abort does not simply drop new replicas that already serve reads.
    SwapOnAbort,
}

/// The inputs of one migration step.
pub(super) struct MigrationPlanner<'a> {
    pub(super) document: &'a TopologyDocument,
    pub(super) reports: &'a MigrationReports,
    /// Maximum number of vnodes that move to or from one member at a time.
    pub(super) moving_max: usize,
    pub(super) disabled_rule: Option<MigrationRule>,
}

/// The next version. `None` if there is nothing to do, or the reports do not allow a step yet.
pub(crate) fn next_step(
    document: &TopologyDocument,
    reports: &MigrationReports,
    moving_max: usize,
) -> Option<TopologyDocument> {
    let further =
        || MigrationPlanner { document, reports, moving_max, disabled_rule: None }.next_step();
    document.advance_move(reports).or_else(further).or_else(|| document.retire_contracts(reports))
}

/// How many of `replicas` must apply a placement before no write under the previous one can
/// complete.
pub(crate) fn write_fence(contract: Contract, replicas: usize) -> usize {
    let contract = contract.capped(replicas);
    contract.n() - contract.w() + 1
}

/// How many of `replicas`, fenced in that way, a new replica must fetch from. It then misses
/// neither a completed write, which W of them have, nor a value that a read returned, which may be
/// an undecided write on N−R+1.
pub(crate) fn sources_needed(contract: Contract, replicas: usize) -> usize {
    write_fence(contract, replicas).max(contract.capped(replicas).r())
}

/// How many of `replicas` must apply a placement before no read under the previous one can
/// complete. If the contract allows stale reads, the write fence is enough.
pub(crate) fn read_fence(contract: Contract, replicas: usize) -> usize {
    let capped = contract.capped(replicas);
    match capped.level() {
        ConsistencyLevel::Eventual => write_fence(contract, replicas),
        _ => capped.n() - capped.r() + 1,
    }
}

impl MigrationPlanner<'_> {
    fn is_enabled(&self, rule: MigrationRule) -> bool {
        self.disabled_rule != Some(rule)
    }

    /// Whether a member has applied `epoch`, or is lost and will never serve again.
    fn has_applied(&self, change: &TopologyChange, node: NodeId, epoch: Epoch) -> bool {
        let report = self.reports.get(&node);
        change.lost.contains(&node) || report.is_some_and(|report| report.epoch >= epoch)
    }

    /// The leaving members that are unreachable, except those that are awaited and needed.
    fn lost(&self, change: &TopologyChange) -> BTreeSet<NodeId> {
        let leaving = self.document.leaving_members();
        let reports = leaving.filter_map(|node| Some((node, self.reports.get(&node)?)));
        let unreachable = Vec::from_iter(reports.filter(|(_, report)| report.is_unreachable));
        let mut lost = change.lost.clone();
        lost.extend(unreachable.iter().filter(|it| !it.1.is_awaited).map(|it| it.0));
        for (node, _) in unreachable {
            if !lost.contains(&node) && !self.is_needed(node, &lost) {
                lost.insert(node);
            }
        }
        lost
    }

    /// Whether `node` may be the last with some write, apart from the `lost` members.
    fn is_needed(&self, node: NodeId, lost: &BTreeSet<NodeId>) -> bool {
        (0..).map(VnodeId).zip(self.document.placements()).any(|(vnode, placement)| {
            let has_all = |list: &[NodeId]| {
                let others = list.iter().filter(|it| **it != node && !lost.contains(it));
                !list.is_empty() && others.count() >= self.document.sources(vnode, list.len())
            };
            self.document.topology.split_placement(vnode, &placement).iter().any(|part| {
                let is_filled = placement.stage == MigrationStage::BothReadNew;
                part.replicas.contains(&node)
                    && !(has_all(&part.replicas) || is_filled && has_all(&part.pending))
            })
        })
    }

    /// How many nodes of `list` are not lost.
    fn count_not_lost(change: &TopologyChange, list: &[NodeId]) -> usize {
        list.iter().filter(|node| !change.lost.contains(node)).count()
    }

    /// Whether enough new replicas are alive to hold everything that clients have seen, or at least
    /// all that are not lost.
    fn is_safe(&self, change: &TopologyChange, vnode: VnodeId, placement: &Placement) -> bool {
        let is_alive = |node: &&NodeId| {
            let report = self.reports.get(node);
            report.is_some_and(|report| !report.is_unreachable && report.epoch >= placement.epoch)
        };
        let has_enough = |Placement { pending, .. }: &Placement| {
            let needed = self.document.sources(vnode, pending.len());
            pending.iter().filter(is_alive).count()
                >= needed.min(Self::count_not_lost(change, pending))
        };
        let mut parts = self.document.topology.split_placement(vnode, placement);
        parts.retain(|part| !part.pending.is_empty());
        // A region whose replicas stay is not awaited, but some region must be alive.
        parts.iter().filter(|part| part.changes_replicas()).all(has_enough)
            && (parts.is_empty() || parts.iter().any(has_enough))
    }

    /// The placement of each quorum group whose replicas change.
    fn moving_parts(&self, vnode: VnodeId, placement: &Placement) -> Vec<Placement> {
        let mut parts = self.document.topology.split_placement(vnode, placement);
        parts.retain(Placement::changes_replicas);
        parts
    }

    /// Whether too many new replicas are lost and more of the old ones remain.
    fn must_roll_back(
        &self,
        change: &TopologyChange,
        vnode: VnodeId,
        placement: &Placement,
    ) -> bool {
        self.moving_parts(vnode, placement).iter().any(|Placement { replicas, pending, .. }| {
            let [old, new] = [replicas, pending].map(|list| Self::count_not_lost(change, list));
            !pending.is_empty() && new < self.document.sources(vnode, pending.len()) && new < old
        })
    }

    /// Whether no read from the old replicas can complete any more.
    fn is_fenced(&self, change: &TopologyChange, vnode: VnodeId, placement: &Placement) -> bool {
        let knows = |node: &&NodeId| self.has_applied(change, **node, placement.epoch);
        self.moving_parts(vnode, placement).iter().all(|Placement { replicas, .. }| {
            replicas.iter().filter(knows).count()
                >= self.document.read_fence(vnode, replicas.len()).min(replicas.len())
        })
    }

    fn is_filled(&self, vnode: VnodeId, placement: &Placement) -> bool {
        let transfer = (vnode, placement.epoch);
        self.document.topology.fills(vnode).iter().all(|fill| {
            self.reports.get(&fill.node).is_some_and(|report| report.filled.contains(&transfer))
        })
    }

    /// Advances a moving placement by one step towards `target`.
    fn advance_placement(
        &self,
        change: &TopologyChange,
        vnode: VnodeId,
        placement: &Placement,
        target: &[NodeId],
    ) -> Option<Placement> {
        let stable = |replicas: &[NodeId]| {
            let order = if is_same_set(replicas, target) { target } else { replicas };
            Placement { replicas: order.to_vec(), ..Placement::default() }
        };
        let is_rollback = is_same_set(&placement.replicas, target);
        let reads_new = |replicas: &[NodeId], pending: &[NodeId]| Placement {
            replicas: replicas.to_vec(),
            pending: pending.to_vec(),
            stage: MigrationStage::BothReadNew,
            epoch: placement.epoch,
        };

        match placement.stage {
            MigrationStage::Stable => None,
            // The change was aborted or redirected. If no old replica is left, use whatever the new
            // ones have fetched.
            MigrationStage::BothReadOld if !is_same_set(&placement.pending, target) => {
                Some(match Self::count_not_lost(change, &placement.replicas) {
                    0 => reads_new(&placement.replicas, &placement.pending),
                    _ => stable(&placement.replicas),
                })
            }
            MigrationStage::BothReadOld => {
                // Only fenced replicas are fetched from, so this implies the write fence.
                let is_filled =
                    self.is_filled(vnode, placement) || !self.is_enabled(MigrationRule::Filled);
                is_filled.then(|| reads_new(&placement.replicas, &placement.pending))
            }
            MigrationStage::BothReadNew
                if is_rollback && self.is_enabled(MigrationRule::SwapOnAbort) =>
            {
                Some(reads_new(&placement.pending, &placement.replicas))
            }
            MigrationStage::BothReadNew if is_rollback => Some(stable(&placement.replicas)),
            MigrationStage::BothReadNew if self.must_roll_back(change, vnode, placement) => {
                Some(reads_new(&placement.pending, &placement.replicas))
            }
            MigrationStage::BothReadNew => {
                let is_fenced = self.is_fenced(change, vnode, placement)
                    || !self.is_enabled(MigrationRule::FencedReads);
                (is_fenced && self.is_safe(change, vnode, placement))
                    .then(|| stable(&placement.pending))
            }
        }
    }

    /// How many placements, from the first, move in lockstep: those of the main ring, or none.
    fn lockstep_vnodes(&self, change: &TopologyChange) -> usize {
        let topology = &self.document.topology;
        let main = topology.main_vnodes();
        let is_lockstep = topology.aligned_placement().is_some() && change.to.is_on_one_set(main);
        if is_lockstep { main.into() } else { 0 }
    }

    pub(super) fn next_step(&self) -> Option<TopologyDocument> {
        let change = self.document.change.as_ref()?;
        let before = self.document.placements();
        let lost = self.lost(change);
        if lost != change.lost {
            return self
                .document
                .next_version(Some(TopologyChange { lost, ..change.clone() }), before)
                .ok();
        }
        let mut placements = before.clone();
        let targets = &change.to.lists.lists;
        for ((vnode, placement), target) in (0..).map(VnodeId).zip(&mut placements).zip(targets) {
            if let Some(next) = self.advance_placement(change, vnode, placement, target) {
                *placement = next;
            }
        }
        let lockstep = self.lockstep_vnodes(change);
        if placements
            .iter()
            .zip(&before)
            .take(lockstep)
            .any(|(placement, before)| placement == before)
        {
            placements[..lockstep].clone_from_slice(&before[..lockstep]);
        }
        let mut moving = BTreeMap::<NodeId, usize>::new();
        for node in placements
            .iter()
            .filter(|placement| placement.stage != MigrationStage::Stable)
            .flat_map(movers)
        {
            *moving.entry(node).or_default() += 1;
        }
        for (index, (placement, target)) in placements.iter_mut().zip(targets).enumerate() {
            if placement.stage != MigrationStage::Stable || placement.replicas == *target {
                continue;
            }
            if is_same_set(&placement.replicas, target) {
                placement.replicas.clone_from(target);
                continue;
            }
            let mut next = Placement {
                pending: target.clone(),
                stage: MigrationStage::BothReadOld,
                ..placement.clone()
            };
            let is_lockstep = index < lockstep;
            if is_lockstep {
                sort_by_priority(&mut next.pending, &change.to.members);
            }
            let movers: Vec<NodeId> = movers(&next).collect();
            let has_capacity = |node| moving.get(node).is_none_or(|count| *count < self.moving_max);
            // From this step on, writes need W of both lists, so wait until the new members are up.
            let has_joined = |node: &NodeId| {
                placement.replicas.contains(node)
                    || self.reports.get(node).is_some_and(|report| !report.is_unreachable)
            };
            if (is_lockstep || movers.iter().all(has_capacity)) && target.iter().all(has_joined) {
                movers.into_iter().for_each(|node| *moving.entry(node).or_default() += 1);
                *placement = next;
            }
        }
        if placements != before {
            return self.document.next_version(Some(change.clone()), placements).ok();
        }
        let is_done = placements.iter().zip(targets).all(|(placement, target)| {
            placement.stage == MigrationStage::Stable && placement.replicas == *target
        });
        (is_done && self.can_leave(change))
            .then(|| self.document.next_version(None, placements).ok())
            .flatten()
    }

    /// Whether the leaving members have handed over all data that others lack. That includes a lost
    /// one that has returned.
    fn can_leave(&self, change: &TopologyChange) -> bool {
        let epoch = self.document.epoch();
        let is_gone = |node: &NodeId| {
            change.lost.contains(node) && self.reports.get(node).is_none_or(|it| it.is_unreachable)
        };
        self.document.leaving_members().filter(|node| !is_gone(node)).all(|node| {
            let report = self.reports.get(&node);
            report.is_some_and(|report| report.epoch >= epoch && !report.has_pending_sync)
        })
    }
}

/// The sources and targets of a moving placement.
fn movers(placement: &Placement) -> impl Iterator<Item = NodeId> + '_ {
    let gives = placement.replicas.iter().filter(|node| !placement.pending.contains(node));
    let gets = placement.pending.iter().filter(|node| !placement.replicas.contains(node));
    gives.chain(gets).copied()
}
