//! Which keyspaces do not serve, by cause.
//!
//! Each coordinator reports what its own admission check rejects, so the diagnosis has no second
//! copy of the quorum rules. The asked node adds the vnodes that have no coordinator.

use super::facts::{ClusterFacts, KeyspaceFacts};
use super::health_report::{HealthReport, KeyspaceRejection, RejectionCause};
use super::problem::{KeyspaceOutage, Problem, ProblemKind, Severity};
use super::wording::keyspace_name;

fn outage_of<'a>(
    keyspace: &KeyspaceFacts,
    uncoordinated: u16,
    cause: RejectionCause,
    reports: impl Iterator<Item = &'a HealthReport>,
) -> Option<KeyspaceOutage> {
    let is_its = |one: &&KeyspaceRejection| one.cause == cause && one.prefix == keyspace.prefix;
    let (mut vnodes, mut includes_reads) = (uncoordinated, uncoordinated > 0);
    for rejection in reports.flat_map(|report| &report.rejections).filter(is_its) {
        vnodes = vnodes.saturating_add(rejection.vnodes);
        includes_reads |= rejection.includes_reads;
    }
    let (prefix, is_partial) = (keyspace.prefix.clone(), vnodes < keyspace.vnodes);
    (vnodes > 0).then_some(KeyspaceOutage { prefix, includes_reads, is_partial })
}

/// The outages for lack of replicas, among the keyspaces that `is_affected` selects.
pub(super) fn lacking_replicas(
    facts: &ClusterFacts,
    is_affected: &dyn Fn(&KeyspaceFacts) -> bool,
) -> Vec<KeyspaceOutage> {
    let outage = |keyspace: &KeyspaceFacts| {
        let reports = facts.reports().map(|(_, report)| report);
        outage_of(keyspace, keyspace.uncoordinated, RejectionCause::TooFewReplicas, reports)
    };
    facts.keyspaces.iter().filter(|keyspace| is_affected(keyspace)).filter_map(outage).collect()
}

/// The outages that these members report for `cause`.
pub(super) fn reported<'a>(
    facts: &ClusterFacts,
    reports: impl IntoIterator<Item = &'a HealthReport>,
    cause: RejectionCause,
) -> Vec<KeyspaceOutage> {
    let reports = Vec::from_iter(reports);
    let outage = |keyspace| outage_of(keyspace, 0, cause, reports.iter().copied());
    facts.keyspaces.iter().filter_map(outage).collect()
}

/// A problem for the keyspaces that lack replicas, and that none of `problems` names.
pub(super) fn unexplained(facts: &ClusterFacts, problems: &[Problem]) -> Option<Problem> {
    let named = || problems.iter().flat_map(|problem| &problem.outages);
    let outages = lacking_replicas(facts, &|one| named().all(|other| other.prefix != one.prefix));
    let summary = "Too few replicas can serve.".to_owned();
    (!outages.is_empty()).then(|| {
        Problem::new(ProblemKind::Outage, Severity::Critical, summary)
            .stopping(outages)
            .advice("A failover takes seconds. If this lasts, KV.EXPLAIN shows a key's replicas.")
    })
}

impl Problem {
    /// Records and describes what does not serve. Any outage makes a problem critical.
    pub(super) fn stopping(mut self, outages: Vec<KeyspaceOutage>) -> Problem {
        for (includes_reads, what) in [(true, "Reads and writes"), (false, "Writes")] {
            let name = |outage: &KeyspaceOutage| {
                let part = if outage.is_partial { "a part of " } else { "" };
                format!("{part}{}", keyspace_name(&outage.prefix))
            };
            let alike = outages.iter().filter(|outage| outage.includes_reads == includes_reads);
            let names: Vec<String> = alike.map(name).collect();
            if !names.is_empty() {
                self.severity = Severity::Critical;
                self.effects.push(format!("{what} fail in {}.", names.join(", ")));
            }
        }
        self.outages.extend(outages);
        self
    }
}
