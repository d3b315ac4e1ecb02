//! Problems of members that are healthy, but turn clients away.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_base::id::NodeId;

use super::facts::ClusterFacts;
use super::problem::{Problem, ProblemKind, Severity};
use super::wording::names;

/// All problems of this module.
pub(super) fn problems(facts: &ClusterFacts) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (member, report) in facts.reports() {
        let node = member.node();
        if report.has_busy_script {
            let summary =
                format!("A script on {node} has run for longer than busy-reply-threshold.");
            let problem = Problem::new(ProblemKind::BusyScript, Severity::Critical, summary)
                .effect("Requests for the keys that it has locked answer -BUSY.")
                .advice("Send SCRIPT KILL or FUNCTION KILL to any node.")
                .advice(format!("If it has written, only SHUTDOWN NOSAVE at {node} ends it."));
            problems.push(problem);
        }
        if report.is_at_maxclients {
            let summary = format!("{node} has reached maxclients.");
            let problem = Problem::new(ProblemKind::NearLimit, Severity::Warning, summary)
                .effect("It rejects new connections.")
                .advice("Raise `maxclients`, or set `timeout` to close idle connections.");
            problems.push(problem);
        }
    }
    problems.extend(differing_settings(facts));
    problems
}

fn differing_settings(facts: &ClusterFacts) -> impl Iterator<Item = Problem> {
    let mut by_name = BTreeMap::<&str, BTreeMap<&str, BTreeSet<NodeId>>>::new();
    for (member, report) in facts.reports() {
        for (name, value) in report.client_settings.iter().filter_map(|it| it.split_once(' ')) {
            by_name.entry(name).or_default().entry(value).or_default().insert(member.node());
        }
    }
    by_name.into_iter().filter(|(_, values)| values.len() > 1).map(|(name, values)| {
        // By node, so that not even the order tells anything of a password.
        let groups = BTreeSet::from_iter(values.values());
        let groups = Vec::from_iter(groups.into_iter().map(names)).join(", another on ");
        let summary = format!("The members differ in {name}: one value on {groups}.");
        Problem::new(ProblemKind::SettingsDiffer, Severity::Warning, summary)
            .effect("A client that works with one node may fail at the next, as after a failover.")
            .advice("Give all members the same value.")
    })
}
