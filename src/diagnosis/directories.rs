//! Problems of data directories: missing or damaged files, and the directory of another cluster.

use kvorum_base::id::NodeId;

use super::availability::outages_without;
use super::facts::ClusterFacts;
use super::health_report::HealthReport;
use super::problem::{Problem, ProblemKind, Severity};
use super::wording::names;

/// All problems of this module.
pub(super) fn problems(facts: &ClusterFacts) -> Vec<Problem> {
    // What a single node has lost is a problem of its own, until the operator accepts it.
    let has_peers = facts.members.len() > 1;
    let damaged = facts.reports().filter(|(_, it)| !it.damaged_files.is_empty());
    let damaged = damaged.filter(|(_, it)| has_peers || it.has_damage_in_use);
    let damaged = damaged.map(|(member, report)| files_damaged(member.node(), report, has_peers));
    let foreign = facts.foreign.iter().map(|node| foreign_directory(facts, *node));
    let unrelated =
        facts.keyspace_conflicts.iter().filter(|(node, _)| !facts.foreign.contains(node));
    let unrelated = unrelated.map(|(node, why)| unrelated_keyspaces(facts, *node, why));
    damaged.chain(foreign).chain(unrelated).collect()
}

fn unrelated_keyspaces(facts: &ClusterFacts, node: NodeId, why: &str) -> Problem {
    let summary = format!("The keyspaces of {node} keep it apart from {}.", facts.me);
    Problem::new(ProblemKind::ForeignDirectory, Severity::Warning, summary)
        .effect(format!("Its data is not merged, so {node} may have the only copy of some keys."))
        .stopping(outages_without(facts, &[node].into()))
        .advice(format!("{why}."))
}

fn files_damaged(node: NodeId, report: &HealthReport, has_peers: bool) -> Problem {
    let files = report.damaged_files.join(", ");
    let summary = format!("Files of {node} were missing or damaged: {files}.");
    let repair = match (has_peers, report.restored_keys) {
        (false, _) => "It repairs them from their parity, or from memory.".to_owned(),
        (true, 0) => "Its peers restore what they have.".to_owned(),
        (true, count) => format!("Its peers restore what they have; keys so far: {count}."),
    };
    let scrub = match report.scrub_age_hours {
        None => "It has finished no scrub yet.".to_owned(),
        Some(hours) => format!("Its last scrub ended {hours} h ago."),
    };
    Problem::new(ProblemKind::FilesDamaged, Severity::Warning, summary)
        .effect(format!("{repair} {scrub} This notice ends after an hour."))
        .step(
            "Check its disk, and that no program or person removes its files. To look for more \
             damage on all nodes:",
            ["kvorum repair --scrub".to_owned()],
        )
}

fn foreign_directory(facts: &ClusterFacts, node: NodeId) -> Problem {
    let summary = format!(
        "The data directory of {node} shares no history with that of {}.",
        names(&facts.nodes(|member| member.is_linked()))
    );
    Problem::new(ProblemKind::ForeignDirectory, Severity::Warning, summary)
        .effect(format!("{node} stays apart, and changes nothing on the others."))
        .stopping(outages_without(facts, &[node].into()))
        .advice("If the other nodes run without their volumes, start them on those.")
        .start_step(
            facts,
            "If the directory is of another cluster, of a clone or from before a restore, stop the \
             node, and start it on its own or an empty one:",
            &[node],
        )
        .step(
            "Or merge the two for good. Newer values replace older ones, and the users and \
             keyspaces of the side with more changes prevail. A linear keyspace then stops. Stop \
             the nodes of the side that you give up before you recover it:",
            [format!("kvorum cluster merge {node}")],
        )
}
