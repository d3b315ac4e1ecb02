//! Counts crashes by role and migration stage, so that a simulation can assert that it covered
//! every combination.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use kvorum_base::id::NodeId;
use kvorum_ring::topology::MigrationStage;

use crate::document::TopologyDocument;

/// A member's role in a vnode migration.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum MigrationRole {
    Source,
    Target,
    Leader,
}

/// The stages in the order a vnode passes through them.
const STAGES: [MigrationStage; 3] =
    [MigrationStage::BothReadOld, MigrationStage::BothReadNew, MigrationStage::Stable];

/// Fewer simulation runs may miss a short stage.
const RUNS_FOR_COVERAGE: u64 = 5_000;

/// Crashes by role and stage. A crash counts once for each stage that one of the member's vnodes
/// was in.
#[derive(Clone, Default, Debug)]
pub(crate) struct CrashCoverage {
    counts: BTreeMap<MigrationRole, [u64; STAGES.len()]>,
    /// Number of runs summed up here.
    runs: u64,
}

impl CrashCoverage {
    /// Records that `node` crashed while `document` was the newest version.
    pub(crate) fn record(&mut self, document: &TopologyDocument, node: NodeId, is_leader: bool) {
        let Some(change) = &document.change else { return };
        let lists = change.from.lists.lists.iter().zip(&change.to.lists.lists);
        let mut met = BTreeSet::new();
        for (placement, (from, to)) in document.placements().iter().zip(lists) {
            let has_started = placement.stage != MigrationStage::Stable
                || placement.replicas == *to && from != to;
            let stage =
                STAGES.iter().position(|&stage| stage == placement.stage).expect("one of them");
            let (had, will) = (from.contains(&node), to.contains(&node));
            let roles = [
                (MigrationRole::Source, had && !will),
                (MigrationRole::Target, will && !had),
                (MigrationRole::Leader, is_leader),
            ];
            let its = roles.into_iter().filter(|&(_, is_its)| is_its && has_started);
            met.extend(its.map(|(role, _)| (role, stage)));
        }
        met.into_iter().for_each(|(role, stage)| self.counts.entry(role).or_default()[stage] += 1);
    }

    /// Adds the counts of another run.
    pub(crate) fn add(&mut self, other: &CrashCoverage) {
        self.runs += 1;
        for (role, counts) in &other.counts {
            let sums = self.counts.entry(*role).or_default();
            sums.iter_mut().zip(counts).for_each(|(sum, count)| *sum += count);
        }
    }

    /// Whether each of `roles` crashed in every stage, or there were too few runs to expect that.
    pub(crate) fn has_all(&self, roles: &[MigrationRole]) -> bool {
        let is_full = |role| self.counts.get(role).is_some_and(|counts| !counts.contains(&0));
        self.runs < RUNS_FOR_COVERAGE || roles.iter().all(is_full)
    }
}

impl fmt::Display for CrashCoverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "deaths in {STAGES:?}: {:?}", self.counts)
    }
}
