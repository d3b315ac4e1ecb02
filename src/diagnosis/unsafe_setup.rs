//! Problems of a cluster that serves, but is set up so that data can be lost or taken. The program's
//! defaults allow each of them.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_base::id::NodeId;

use super::facts::ClusterFacts;
use super::health_report::HealthReport;
use super::problem::{Problem, ProblemKind, Severity};
use super::wording::{names, shell_word, subject};

/// Twice the longest interval between rounds.
const ROUND_AGE_MAX_S: u64 = 600;

/// All problems of this module.
pub(super) fn problems(facts: &ClusterFacts) -> Vec<Problem> {
    let problems = [
        few_copies(facts),
        outsiders(facts),
        mixed_releases(facts),
        held_upgrade(facts),
        lone_cluster_node(facts),
        late_follower(facts, 0, "backup", "Later moments cannot be restored."),
        late_follower(facts, 1, "export", "Its target lacks the writes since then."),
    ];
    problems.into_iter().flatten().chain(open_ports(facts)).chain(redis_dumps(facts)).collect()
}

fn reporting(facts: &ClusterFacts, is_wanted: fn(&HealthReport) -> bool) -> BTreeSet<NodeId> {
    facts.nodes(|member| member.report.as_ref().is_some_and(is_wanted))
}

/// A node that has always been alone may be meant to be.
fn few_copies(facts: &ClusterFacts) -> Option<Problem> {
    let (count, wanted) = (facts.nodes(|it| it.member.weight > 0).len(), facts.replication_factor);
    if count >= wanted || facts.change.is_some() {
        return None;
    }
    let (copies, effect) = match count {
        1 => ("one copy".to_owned(), "The loss of one disk loses all data."),
        _ => (format!("{count} copies"), "Fewer members can be lost than N promises."),
    };
    let severity = if facts.has_had_peers { Severity::Warning } else { Severity::Info };
    let summary = format!("Each key has {copies}, although N is {wanted}.");
    let highest = facts.members.iter().map(|member| member.node().0).max().unwrap_or(0);
    let step = format!(
        "Start {} more, each with an empty data directory, `--join` and an id above {highest} that \
         no member has ever had.",
        wanted - count
    );
    let problem = Problem::new(ProblemKind::FewCopies, severity, summary).effect(effect);
    Some(problem.advice(step).advice("Or take regular backups, and keep them on another machine."))
}

/// The operator counts on copies that do not exist.
fn outsiders(facts: &ClusterFacts) -> Option<Problem> {
    let reported = facts.reports().flat_map(|(_, report)| report.outsiders.iter().copied());
    let nodes = &BTreeSet::from_iter(reported) - &facts.nodes(|_| true);
    (!nodes.is_empty()).then(|| {
        let summary = format!("{} running, but cannot join.", subject(&nodes, "is", "are"));
        Problem::new(ProblemKind::CannotJoin, Severity::Warning, summary)
            .effect("Only the members of the first start belong in `members`.")
            .advice("Stop it, empty its data directory, and start it with `--join` instead.")
    })
}

fn open_ports(facts: &ClusterFacts) -> impl Iterator<Item = Problem> {
    let open = |nodes: BTreeSet<NodeId>, what: &str, advice: &str| {
        let summary = format!("{} {what}.", subject(&nodes, "accepts", "accept"));
        let problem = Problem::new(ProblemKind::OpenPort, Severity::Warning, summary)
            .effect("Any machine that reaches the port can read and delete all keys.");
        (!nodes.is_empty()).then(|| problem.advice(advice))
    };
    let clients = open(
        reporting(facts, |report| report.is_client_port_open),
        "clients from other machines without a password",
        "Set `requirepass`, or bind to 127.0.0.1.",
    );
    let peers = open(
        reporting(facts, |report| report.is_peer_port_open),
        "any machine as a peer",
        "Give all nodes the same `secret`, and no empty `secret-also`.",
    );
    clients.into_iter().chain(peers)
}

/// The tool whose rounds are at `index` of a report's ages has neither stored one lately, nor ended.
fn late_follower(facts: &ClusterFacts, index: usize, tool: &str, effect: &str) -> Option<Problem> {
    let ages_s =
        Vec::from_iter(facts.reports().filter_map(|(_, report)| report.round_ages_s[index]));
    let age_s = *ages_s.iter().min()?;
    // A member that was down has missed its end.
    (age_s > ROUND_AGE_MAX_S && 2 * ages_s.len() >= facts.reports().count()).then(|| {
        let summary =
            format!("`kvorum {tool} --follow` has stored no round for {} minutes.", age_s / 60);
        let problem = Problem::new(ProblemKind::FollowerBehind, Severity::Warning, summary);
        problem.effect(effect).advice(
            "See what it prints, or start it again. Ctrl-C or SIGTERM ends it in good order.",
        )
    })
}

fn redis_dumps(facts: &ClusterFacts) -> impl Iterator<Item = Problem> {
    facts.reports().filter_map(|(member, report)| {
        let (node, path) = (member.node(), shell_word(report.redis_dump.as_ref()?.as_bytes()));
        let summary = format!("Redis's {path} on {node} is outdated.");
        let problem = Problem::new(ProblemKind::RedisDump, Severity::Warning, summary)
            .effect("SAVE and BGSAVE do not write it, so a job that copies it saves old data.");
        Some(problem.advice("Let that job run `kvorum backup`, and move the file away."))
    })
}

fn mixed_releases(facts: &ClusterFacts) -> Option<Problem> {
    let mut by_release = BTreeMap::<&str, BTreeSet<NodeId>>::new();
    for (member, report) in facts.reports() {
        // The only release that links with this one, and names none.
        let release = report.release.as_deref().unwrap_or("0.3.0");
        by_release.entry(release).or_default().insert(member.node());
    }
    let list = by_release.iter().map(|(release, nodes)| format!("{release} on {}", names(nodes)));
    let summary =
        format!("The members run different releases: {}.", Vec::from_iter(list).join(", "));
    let advice = match holders(facts).is_empty() {
        true => {
            "Upgrade the others. The last restart rules out a rollback, unless the upgraded members \
             have `hold-upgrade yes`."
        }
        false => "Upgrade the others, or roll back.",
    };
    (by_release.len() > 1).then(|| {
        Problem::new(ProblemKind::MixedReleases, Severity::Info, summary)
            .effect("The fixes and features of the newer one hold once every member runs it.")
            .advice(advice)
    })
}

fn holders(facts: &ClusterFacts) -> BTreeSet<NodeId> {
    facts.reports().flat_map(|(_, report)| report.upgrade_holders.iter().copied()).collect()
}

fn held_upgrade(facts: &ClusterFacts) -> Option<Problem> {
    let holders = holders(facts);
    (!holders.is_empty()).then(|| {
        let summary = format!("{} the upgrade open.", subject(&holders, "holds", "hold"));
        let step = format!(
            "To finish it, remove `hold-upgrade` from the settings of {}. Then restart there, or \
             send `CONFIG SET hold-upgrade no`.",
            names(&holders)
        );
        let finished = reporting(facts, |report| report.has_taken_final_step);
        let condition = match finished.is_empty() {
            true => String::new(),
            false => format!(", but for {} only with an empty data directory", names(&finished)),
        };
        let effect = format!(
            "A rollback stays possible{condition}. Features that would rule it out are off."
        );
        Problem::new(ProblemKind::UpgradeHeld, Severity::Info, summary).effect(effect).advice(step)
    })
}

fn lone_cluster_node(facts: &ClusterFacts) -> Option<Problem> {
    let [only] = &facts.members[..] else { return None };
    let summary = format!("{} tells clients that it is a Redis Cluster.", only.node());
    only.report.as_ref()?.looks_like_cluster.then(|| {
        Problem::new(ProblemKind::LooksLikeCluster, Severity::Info, summary)
            .effect("Some libraries and consoles then use only database 0.")
            .advice("To look like a standalone Redis, start it with `--cluster-enabled no`.")
    })
}
