//! Problems with the deletes that no client asks for: members whose settings for them differ, and
//! keys that are deleted for their TTLs without a proof.

use super::facts::{ClusterFacts, SettingDifference};
use super::problem::{Problem, ProblemKind, Severity};

/// All problems of this module.
pub(super) fn problems(facts: &ClusterFacts) -> impl Iterator<Item = Problem> {
    let unproven = facts.reports().filter(|(_, report)| report.unproven_expiries > 0);
    let unproven = unproven.map(|(member, report)| {
        let (node, count) = (member.node(), report.unproven_expiries);
        let summary =
            format!("{node} deletes expired or evictable keys that it cannot check with all members: {count}.");
        Problem::new(ProblemKind::UnprovenExpiry, Severity::Warning, summary)
            .effect("Such a key is lost even if one of those members has extended or removed its TTL.")
            .advice("Bring back or remove the members that are unreachable or far behind.")
    });
    facts.setting_differences.iter().map(differing_setting).chain(unproven)
}

fn differing_setting(difference: &SettingDifference) -> Problem {
    let SettingDifference { node, setting, own, usual } = difference;
    let summary = format!("{node} has {setting} {own}, but the members agree on {usual}.");
    let effect = match *setting {
        "maxmemory" if own != "0" => {
            format!("{node} keeps on disk what does not fit, and yields to others if it is full.")
        }
        "maxdisk" if own != "0" => format!("{node} may take more disk space than that."),
        _ => format!("{node} follows the others."),
    };
    let mut problem = Problem::new(ProblemKind::SettingsDiffer, Severity::Warning, summary);
    problem = problem.effect(effect);
    if matches!(*setting, "maxmemory" | "maxdisk") {
        problem =
            problem.effect("A lower limit applies to all members only if CONFIG SET gave it.");
    }
    problem
        .advice("Give all members the same value in their settings, and restart those that change.")
}
