//! The checker of strict serializability, for the history of one key set.
//!
//! Registers, accounts, counters and lists are reduced to reads and writes of unique versions, and
//! [`graph`] looks for a cycle among those. Locks depend on time and queues forget their past, so
//! they have rules of their own.
//!
//! Invariant: every reported anomaly is real. Like Elle (Kingsbury and Alvaro, 2020) the checker
//! infers and does not search, so it may miss one that only trying all orders would reveal.

mod graph;
mod locks;
mod queues;
mod tests;

use std::collections::{HashMap, HashSet};
use std::fmt;

use crate::harness::ledger::Outcome;

use super::history::{ABSENT, Key, OPENING_BALANCE, Op, Step, Version, Workload, balance};

/// Proof that a history is not strictly serializable.
#[derive(Debug)]
pub(crate) struct Anomaly {
    summary: String,
    evidence: Vec<String>,
}

impl Anomaly {
    fn new<'a>(summary: impl Into<String>, ops: impl IntoIterator<Item = &'a Op>) -> Anomaly {
        Anomaly { summary: summary.into(), evidence: ops.into_iter().map(Op::to_string).collect() }
    }
}

impl fmt::Display for Anomaly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.summary)?;
        self.evidence.iter().try_for_each(|line| write!(f, "\n    {line}"))
    }
}

/// Checks the requests on one key set. Those on a queue must end with a read of both its lists.
pub(crate) fn check(workload: Workload, ops: &[Op]) -> Result<(), Anomaly> {
    match workload {
        Workload::Registers | Workload::Blob => graph::check(ops),
        Workload::Bank | Workload::WideBank => {
            check_totals(workload.keys(), ops).and_then(|()| graph::check(ops))
        }
        Workload::Counter => graph::check(&counter_versions(ops)),
        Workload::Lists => graph::check(&list_versions(ops)?),
        Workload::Lock => locks::check(ops),
        Workload::Queue => queues::check(ops),
    }
}

/// Every read of all accounts finds the money that the bank opened with.
fn check_totals(accounts: usize, ops: &[Op]) -> Result<(), Anomaly> {
    for op in ops.iter().filter(|op| op.is_acknowledged()) {
        let read = |step: &Step| match *step {
            Step::Read(_, version) => Some(balance(version)),
            _ => None,
        };
        let balances: Vec<u64> = op.steps.iter().filter_map(read).collect();
        let (total, expected) = (balances.iter().sum::<u64>(), accounts as u64 * OPENING_BALANCE);
        if balances.len() == accounts && total != expected {
            return Err(Anomaly::new(format!("the bank holds {total}, not {expected}"), [op]));
        }
    }
    Ok(())
}

/// An increment that returns n reads version n - 1 and writes n. Numbers that none returned go to
/// the uncertain increments in the order of their calls, which is the most lenient assignment.
fn counter_versions(ops: &[Op]) -> Vec<Op> {
    let increment = |sum: u64| vec![Step::Read(0, sum - 1), Step::Write(0, sum)];
    let (mut ops, mut returned, mut unknown) = (ops.to_vec(), HashSet::new(), Vec::new());
    for op in &mut ops {
        match op.steps[..] {
            [Step::Increment(Some(sum))] => {
                returned.insert(sum);
                op.steps = increment(sum);
            }
            [Step::Increment(None)] => {
                op.steps.clear();
                unknown.extend((op.outcome == Outcome::Uncertain).then_some(op));
            }
            _ => {}
        }
    }
    unknown.sort_by_key(|op| op.sent);
    let gaps = (1..).filter(|sum| !returned.contains(sum));
    unknown.into_iter().zip(gaps).for_each(|(op, sum)| op.steps = increment(sum));
    ops
}

/// The version of a list is its last element, and its longest read tells what each append extended.
fn list_versions(ops: &[Op]) -> Result<Vec<Op>, Anomaly> {
    let reads = || {
        let steps = ops.iter().flat_map(|op| op.steps.iter().map(move |step| (op, step)));
        steps.filter_map(|(op, step)| match step {
            Step::ReadList(key, list) => Some((op, *key, &list[..])),
            _ => None,
        })
    };
    let mut longest: HashMap<Key, (&Op, &[Version])> = HashMap::new();
    for (op, key, list) in reads() {
        let known = longest.entry(key).or_insert((op, list));
        if !list.starts_with(known.1) && !known.1.starts_with(list) {
            let summary = format!("neither of two reads of list {key} is a prefix of the other");
            return Err(Anomaly::new(summary, [known.0, op]));
        }
        if list.len() > known.1.len() {
            *known = (op, list);
        }
    }
    let mut positions = HashMap::new();
    for (&key, &(op, list)) in &longest {
        for (index, &element) in list.iter().enumerate() {
            if positions.insert((key, element), index).is_some() {
                return Err(Anomaly::new(format!("list {key} has {element} twice"), [op]));
            }
        }
    }

    let mut lowered = Vec::new();
    for op in ops {
        let mut steps = Vec::new();
        for step in &op.steps {
            match *step {
                Step::ReadList(key, ref list) => {
                    steps.push(Step::Read(key, list.last().copied().unwrap_or(ABSENT)));
                }
                Step::Append(key, element, len) => {
                    if let Some(&index) = positions.get(&(key, element)) {
                        let (reader, list) = longest[&key];
                        if len.is_some_and(|len| len != index + 1) {
                            let summary = format!("{element} is not where it was appended");
                            return Err(Anomaly::new(summary, [op, reader]));
                        }
                        steps.push(Step::Read(key, *list[..index].last().unwrap_or(&ABSENT)));
                    }
                    steps.push(Step::Write(key, element));
                }
                _ => unreachable!("{step:?} on a list"),
            }
        }
        lowered.push(Op { steps, text: op.text.clone(), ..*op });
    }
    Ok(lowered)
}
