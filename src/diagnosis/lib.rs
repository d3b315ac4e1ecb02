//! The diagnosis of a cluster: its problems, worst first, each with what does not serve and the
//! operator's next steps. `kvorum status`, `kvorum cluster` and the console only print it.
//!
//! ```text
//!  each member ── HealthReport ──┐
//!                                ├─► ClusterFacts ─► diagnose ─► problems ─► KV.DIAGNOSE
//!  the asked node's own view ────┘
//! ```
//!
//! Invariants:
//! - A problem has a command only if that can work in the present state. A recovery of several
//!   steps appears step by step.
//! - A step that can lose data says so, and follows the one that loses none.
//! - A keyspace that rejects requests is named by at least one problem.

#![allow(missing_docs, reason = "the root package does not re-export this crate")]

mod availability;
mod client_access;
mod directories;
pub mod facts;
pub mod health_report;
mod links;
mod node_health;
mod omissions;
mod outage;
pub mod problem;
mod start_step;
#[cfg(test)]
mod tests;
mod unasked_deletes;
mod unsafe_setup;
pub mod wording;

use kvorum_base::shared_sort::SharedSort;

use facts::ClusterFacts;
use problem::{Problem, ProblemKind, Severity};

/// The problems of the cluster, worst first. Among those of one severity, a cause precedes its
/// consequences.
pub fn diagnose(facts: &ClusterFacts) -> Vec<Problem> {
    if let Some(why) = &facts.isolation {
        // It would take all other members for lost.
        let summary = format!("{} is not ready: it {why}.", facts.me);
        let problem = Problem::new(ProblemKind::NotReady, Severity::Critical, summary);
        return vec![problem.advice("It cannot judge the cluster now, so ask another member.")];
    }
    let mut problems = availability::problems(facts);
    problems.extend(links::problems(facts));
    problems.extend(node_health::problems(facts));
    problems.extend(client_access::problems(facts));
    problems.extend(unasked_deletes::problems(facts));
    problems.extend(directories::problems(facts));
    problems.extend(omissions::problems(facts));
    problems.extend(unsafe_setup::problems(facts));
    problems.extend(outage::unexplained(facts, &problems));
    problems.shared_sort_by_key(|problem| (problem.severity, problem.kind));
    problems
}
