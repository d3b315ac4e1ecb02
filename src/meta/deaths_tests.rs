//! Counts who dies in which stage of a move, so that a simulation can tell that it has tried them all.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::base::id::NodeId;
use crate::ring::topology::Stage;

use super::document::Document;

/// What a member does in a move.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Role {
    Gives,
    Takes,
    Leads,
}

/// In the order in which a vnode passes them: it is stable when it has arrived.
const STAGES: [Stage; 3] = [Stage::BothReadOld, Stage::BothReadNew, Stage::Stable];

/// Fewer worlds may miss a short stage.
const WORLDS_MANY: u64 = 5_000;

/// Deaths by role and stage. One counts in each stage that a vnode of its role was in.
#[derive(Clone, Default, Debug)]
pub(super) struct Deaths {
    counts: BTreeMap<Role, [u64; STAGES.len()]>,
    /// Of how many others they are the sums.
    worlds: u64,
}

impl Deaths {
    /// `node` dies when this is the newest version.
    pub(super) fn note(&mut self, document: &Document, node: NodeId, leads: bool) {
        let Some(change) = &document.change else { return };
        let lists = change.from.lists.lists.iter().zip(&change.to.lists.lists);
        let mut met = BTreeSet::new();
        for (row, (from, to)) in document.rows().iter().zip(lists) {
            let has_set_out = row.stage != Stage::Stable || row.replicas == *to && from != to;
            let stage = STAGES.iter().position(|&stage| stage == row.stage).expect("one of them");
            let (had, will) = (from.contains(&node), to.contains(&node));
            let roles =
                [(Role::Gives, had && !will), (Role::Takes, will && !had), (Role::Leads, leads)];
            let its = roles.into_iter().filter(|&(_, is_its)| is_its && has_set_out);
            met.extend(its.map(|(role, _)| (role, stage)));
        }
        met.into_iter().for_each(|(role, stage)| self.counts.entry(role).or_default()[stage] += 1);
    }

    /// Counts those of another world, too.
    pub(super) fn add(&mut self, other: &Deaths) {
        self.worlds += 1;
        for (role, counts) in &other.counts {
            let sums = self.counts.entry(*role).or_default();
            sums.iter_mut().zip(counts).for_each(|(sum, count)| *sum += count);
        }
    }

    /// Whether each of these has died in each stage, or the worlds were too few to expect that.
    pub(super) fn has_all(&self, roles: &[Role]) -> bool {
        let is_full = |role| self.counts.get(role).is_some_and(|counts| !counts.contains(&0));
        self.worlds < WORLDS_MANY || roles.iter().all(is_full)
    }
}

impl fmt::Display for Deaths {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "deaths in {STAGES:?}: {:?}", self.counts)
    }
}
