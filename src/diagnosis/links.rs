//! Problems of the links between two other members, which the asked node cannot see itself.

use std::collections::BTreeSet;

use kvorum_base::id::NodeId;

use super::facts::{ClusterFacts, MemberFacts};
use super::problem::{Problem, ProblemKind, Severity};
use super::wording::names;

/// One problem for each member that misses others with a higher id. Both ends must report that, or
/// one report may just be older than the link.
pub(super) fn problems(facts: &ClusterFacts) -> impl Iterator<Item = Problem> {
    let misses = |one: &MemberFacts, other: &MemberFacts| {
        one.is_linked() && one.report.as_ref().is_some_and(|it| it.unlinked.contains(&other.node()))
    };
    facts.members.iter().filter_map(move |one| {
        let cut = facts.nodes(|it| it.node() > one.node() && misses(one, it) && misses(it, one));
        (!cut.is_empty()).then(|| link_down(one.node(), &cut))
    })
}

fn link_down(node: NodeId, others: &BTreeSet<NodeId>) -> Problem {
    let summary = format!("{node} has no link to {}, although they run.", names(others));
    Problem::new(ProblemKind::LinkDown, Severity::Warning, summary)
        .effect(
            "Below level linear, both ends may coordinate a key, so a lock can be granted twice.",
        )
        .advice("Check the network, firewalls and addresses between them.")
}
