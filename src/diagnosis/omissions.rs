//! Values that one member lacked and the others had: those that it has taken back, and those that
//! it has set aside.

use super::facts::{ClusterFacts, MemberFacts};
use super::health_report::HealthReport;
use super::problem::{Problem, ProblemKind, Severity};
use super::wording::shell_word;

/// All problems of this module.
pub(super) fn problems(facts: &ClusterFacts) -> impl Iterator<Item = Problem> {
    facts.reports().flat_map(|(member, report)| {
        [silent_loss, set_aside, superseded_logs].into_iter().filter_map(|it| it(member, report))
    })
}

fn silent_loss(member: &MemberFacts, report: &HealthReport) -> Option<Problem> {
    let (node, keys, address) = (member.node(), report.silent_losses, &member.address);
    let summary = format!("The files of {node} lacked values of {keys} of its keys.");
    let host = shell_word(address.host.as_bytes());
    (keys > 0).then(|| {
        Problem::new(ProblemKind::SilentLoss, Severity::Warning, summary)
            .effect("It has taken them back from the other replicas.")
            .step(
                "Find out what has changed its files, or replace its disk. Then clear this report:",
                [format!("redis-cli -h {host} -p {} CONFIG RESETSTAT", address.port)],
            )
    })
}

fn set_aside(member: &MemberFacts, report: &HealthReport) -> Option<Problem> {
    let node = member.node();
    let files = || report.set_aside_files.iter().map(|path| shell_word(path.as_bytes()));
    let summary = format!("{node} has set aside keys that the other replicas lack.");
    let mut effect = "They were deleted, or lost with another node's disk or files.".to_owned();
    if report.set_aside_failures > 0 {
        effect += &format!(" It had no room to keep {} more.", report.set_aside_failures);
    }
    files().next().map(|_| {
        Problem::new(ProblemKind::SetAside, Severity::Warning, summary)
            .effect(effect)
            .step(
                format!(
                    "To bring back the missing ones, also those that were deleted, run on the \
                     machine of {node}:"
                ),
                files().map(|file| format!("kvorum restore {file} --prefix ''")),
            )
            .step(
                "When you no longer need them, remove the files there:",
                files().map(|file| format!("rm {file}")),
            )
    })
}

fn superseded_logs(member: &MemberFacts, report: &HealthReport) -> Option<Problem> {
    let node = member.node();
    let paths = || report.superseded_logs.iter().map(|path| shell_word(path.as_bytes()));
    let summary =
        format!("{node} has set aside the log of a linear group that went on without it.");
    paths().next().map(|_| {
        Problem::new(ProblemKind::SetAside, Severity::Info, summary)
            .effect("That log may have acknowledged writes which the group has lost.")
            .step(
                format!("When you no longer need it, run on the machine of {node}:"),
                paths().map(|path| format!("rm -r {path}")),
            )
    })
}
