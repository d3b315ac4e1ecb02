//! Checks the replies of a round, and every node's final state, against the ledger.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use crate::support::client::{Value, pairs, text};
use crate::support::linearizable::{Event, RegisterOp, is_linearizable};

use super::consumers::entries_in;
use super::ledger::{
    COUNTER_DIGITS, Call, Entries, Item, Kind, Ledger, Outcome, RegisterRecord, Write,
};
use super::nodes::Nodes;
use super::workload::{DOCUMENT, register_value};
use super::{WITHIN, eventually};

/// How many violations a failure shows.
const SHOWN_MAX: usize = 5;

/// How often each element occurs in each key.
type Contents = BTreeMap<String, BTreeMap<String, u64>>;

fn verdict(violations: &[String]) -> Result<(), String> {
    let shown = violations[..violations.len().min(SHOWN_MAX)].join("\n  ");
    if violations.is_empty() {
        Ok(())
    } else {
        Err(format!("{} violations:\n  {shown}", violations.len()))
    }
}

/// Checks the replies that clients got during the faults.
pub(crate) fn replies(ledger: &Ledger) -> Result<(), String> {
    let entries = ledger.entries();
    let mut violations = entries.violations.clone();
    for (key, ops) in registers(&entries) {
        let written: BTreeSet<Option<u64>> = possible_writes(&ops).map(|op| op.value).collect();
        let is_invented = |op: &&&RegisterRecord| {
            !op.is_write && op.value.is_some() && !written.contains(&op.value)
        };
        violations
            .extend(ops.iter().filter(is_invented).map(|op| format!("never written: {op:?}")));
        if ledger.setup.is_quorum && !is_linearizable(&history(&ops, u64::MAX)) {
            violations.push(format!("{key} is not linearizable: {}", first_anomaly(&ops)));
        }
    }
    verdict(&violations)
}

fn registers(entries: &Entries) -> BTreeMap<&str, Vec<&RegisterRecord>> {
    let mut by_key: BTreeMap<&str, Vec<&RegisterRecord>> = BTreeMap::new();
    entries.registers.iter().for_each(|op| by_key.entry(&op.key).or_default().push(op));
    by_key
}

fn possible_writes<'a>(ops: &[&'a RegisterRecord]) -> impl Iterator<Item = &'a RegisterRecord> {
    ops.iter().copied().filter(|op| op.is_write && op.call.outcome != Outcome::Rejected)
}

/// All writes, and the reads that were answered up to `until`.
fn history(ops: &[&RegisterRecord], until: u64) -> Vec<Event> {
    let event = |op: &RegisterRecord| Event {
        op: if op.is_write { RegisterOp::Write(op.value) } else { RegisterOp::Read(op.value) },
        call: op.call.sent,
        returned: (op.call.outcome == Outcome::Acknowledged).then_some(op.call.answered),
    };
    let reads = ops.iter().copied().filter(|op| !op.is_write && op.call.answered <= until);
    possible_writes(ops).chain(reads).map(event).collect()
}

/// The first read that no order explains, after the requests that were answered just before it.
fn first_anomaly(ops: &[&RegisterRecord]) -> String {
    let end = ops.partition_point(|op| is_linearizable(&history(ops, op.call.answered)));
    let end = end.min(ops.len() - 1);
    let source = possible_writes(ops).filter(|op| op.value == ops[end].value);
    let shown = source.chain(ops[end.saturating_sub(8)..=end].iter().copied());
    shown.map(|op| format!("\n    {op:?}")).collect()
}

/// Checks each node's data once the replicas have converged.
///
/// At level `eventual` a replica serves a READONLY connection from its own copy. At level `quorum`
/// it also reads other replicas, but convergence has shown that their copies equal its own.
pub(crate) fn final_state(nodes: &Nodes, ledger: &Ledger) -> Result<(), String> {
    let entries = ledger.entries();
    let items = entries.writes.iter().flat_map(|write| &write.items);
    let keys: BTreeMap<&str, Kind> = items.map(|item| (&*item.key, item.kind)).collect();
    let registers = registers(&entries);
    let mut first = None;
    for node in nodes.ids() {
        let read = || read_all(nodes, node, &keys, &registers);
        let state = eventually("the keys are read", WITHIN, read)?;
        let mut violations = check_writes(&entries.writes, &state.0, ledger.loses_a_disk);
        for (ops, values) in registers.values().zip(&state.1) {
            violations.extend(check_register(ops, values, ledger.setup.is_quorum));
        }
        if *first.get_or_insert_with(|| state.clone()) != state {
            violations.push("it answers differently from the first node".to_owned());
        }
        verdict(&violations).map_err(|why| format!("final state at n{node}: {why}"))?;
    }
    Ok(())
}

/// The results of GET and KV.GET for a register.
#[derive(Clone, PartialEq, Eq, Debug)]
struct RegisterState {
    shown: Option<u64>,
    siblings: BTreeSet<Option<u64>>,
}

fn read_all(
    nodes: &Nodes,
    node: usize,
    keys: &BTreeMap<&str, Kind>,
    registers: &BTreeMap<&str, Vec<&RegisterRecord>>,
) -> Result<(Contents, Vec<RegisterState>), String> {
    let read = |(&key, kind): (&&'_ str, &Kind)| match kind {
        Kind::Set => format!("SMEMBERS {key}"),
        Kind::Hash => format!("HKEYS {key}"),
        Kind::SortedSet => format!("ZRANGEBYSCORE {key} 0 +inf"),
        Kind::List => format!("LRANGE {key} 0 -1"),
        Kind::Stream => format!("XRANGE {key} - +"),
        Kind::Key | Kind::Counter => format!("GET {key}"),
    };
    let mut commands = vec!["READONLY".to_owned()];
    commands.extend(keys.iter().map(read));
    commands.extend(registers.keys().flat_map(|key| {
        let get = if key.ends_with(DOCUMENT) { "JSON.GET" } else { "GET" };
        [format!("{get} {key}"), format!("KV.GET {key}")]
    }));
    let commands = commands.iter().map(|command| command.split(' ').collect());
    let replies = nodes.connect(node)?.pipeline(commands).map_err(|error| error.to_string())?;
    if let Some(error) = replies.iter().find(|reply| reply.error_code().is_some()) {
        return Err(format!("n{node}: {error:?}"));
    }
    let (of_keys, of_registers) = replies[1..].split_at(keys.len());
    let contents = keys.iter().zip(of_keys);
    let contents = contents.map(|((&key, &kind), reply)| (key.to_owned(), elements(kind, reply)));
    let register = |replies: &[Value]| {
        let values = matches!(replies[1], Value::Array(_)).then(|| pairs(&replies[1]));
        let siblings = match values.as_ref().map(|fields| &fields["values"]) {
            Some(Value::Array(values)) => values.iter().map(register_value).collect(),
            _ => BTreeSet::new(),
        };
        RegisterState { shown: register_value(&replies[0]), siblings }
    };
    Ok((contents.collect(), of_registers.chunks(2).map(register).collect()))
}

fn elements(kind: Kind, reply: &Value) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    let mut count = |name: String, times: u64| *counts.entry(name).or_default() += times;
    match reply {
        _ if kind == Kind::Stream => {
            entries_in(reply).into_iter().for_each(|(_, value)| count(value, 1));
        }
        Value::Array(names) => names.iter().for_each(|name| count(text(name), 1)),
        _ if reply.is_nil() => {}
        _ => match text(reply).parse::<u64>() {
            Ok(sum) if kind == Kind::Counter && sum < 4u64.pow(COUNTER_DIGITS) => {
                let increments = (0..COUNTER_DIGITS).map(|digit| 4u64.pow(digit));
                increments.for_each(|by| count(by.to_string(), sum / by % 4));
            }
            _ => count(text(reply), 1),
        },
    }
    counts.retain(|_, times| *times > 0);
    counts
}

/// How often each item of a write may be in the final state.
fn allowed(write: &Write) -> RangeInclusive<u64> {
    match (write.call.outcome, write.removal.map(|removal| removal.outcome)) {
        (Outcome::Rejected, _) | (_, Some(Outcome::Acknowledged)) => 0..=0,
        (Outcome::Uncertain, _) | (_, Some(Outcome::Uncertain)) => 0..=1,
        (Outcome::Acknowledged, None | Some(Outcome::Rejected)) => 1..=1,
    }
}

fn check_writes(writes: &[Write], contents: &Contents, loses_a_disk: bool) -> Vec<String> {
    let (mut violations, mut unexplained) = (Vec::new(), contents.clone());
    for write in writes {
        let mut take = |item: &Item| unexplained.get_mut(&item.key)?.remove(&item.name);
        let found: Vec<u64> = write.items.iter().map(|item| take(item).unwrap_or(0)).collect();
        let allowed = allowed(write);
        let problem = if found.iter().any(|times| times < allowed.start()) {
            "acknowledged write is lost"
        } else if found.iter().any(|&times| times > 1) {
            "write was applied twice"
        } else if found.iter().any(|times| times > allowed.end()) {
            "rejected or removed write is there"
        // Repair copies key by key, so a disk may be lost with the rest of an unacknowledged one.
        } else if found.iter().any(|&times| times != found[0]) && !loses_a_disk {
            "transaction was applied in part"
        } else {
            continue;
        };
        let (Write { items, call, removal }, sum) = (write, found.iter().sum::<u64>());
        let shown: Vec<_> = found.iter().zip(items).take(SHOWN_MAX).collect();
        let calls = format!("{call:?}, removal {removal:?}");
        violations.push(format!("{problem}: found {sum} of {}: {shown:?}, {calls}", items.len()));
    }
    unexplained.retain(|_, rest| !rest.is_empty());
    violations.extend(unexplained.iter().map(|(key, rest)| format!("{key} has unknown {rest:?}")));
    violations
}

/// The last acknowledged SET must be there, or a SET that may have seen and replaced it. At level
/// `quorum` GET shows that one; at level `eventual` it may be a sibling.
fn check_register(
    ops: &[&RegisterRecord],
    state: &RegisterState,
    is_quorum: bool,
) -> Option<String> {
    let is_acknowledged = |call: &Call| call.outcome == Outcome::Acknowledged;
    let acknowledged = possible_writes(ops).filter(|op| is_acknowledged(&op.call));
    let last = acknowledged.max_by_key(|op| op.call.sent)?;
    let may_be_last =
        |op: &&RegisterRecord| !is_acknowledged(&op.call) || op.call.answered >= last.call.sent;
    let is_there = |op: &RegisterRecord| {
        op.value == state.shown || !is_quorum && state.siblings.contains(&op.value)
    };
    let is_kept = possible_writes(ops).filter(may_be_last).any(is_there);
    (!is_kept).then(|| format!("acknowledged SET is lost: found {state:?} after {last:?}"))
}

#[test]
fn checker_rejects_each_kind_of_wrong_final_state() {
    use Outcome::{Acknowledged, Rejected, Uncertain};
    let call = |outcome| Call { node: 1, outcome, sent: 0, answered: 1 };
    let item = |by: &str| Item { kind: Kind::Counter, key: "c".to_owned(), name: by.to_owned() };
    for (outcome, removal, sum, problem) in [
        (Acknowledged, None, "5", ""),
        (Uncertain, None, "0", ""),
        (Acknowledged, Some(Uncertain), "0", ""),
        (Acknowledged, None, "4", "lost"),
        (Acknowledged, Some(Rejected), "0", "lost"),
        (Acknowledged, None, "6", "twice"),
        (Rejected, None, "5", "is there"),
        (Acknowledged, Some(Acknowledged), "5", "is there"),
        (Uncertain, None, "1", "in part"),
        (Acknowledged, None, "21", "unknown"),
    ] {
        let items = vec![item("1"), item("4")];
        let write = Write { items, call: call(outcome), removal: removal.map(call) };
        let contents = [("c".to_owned(), elements(Kind::Counter, &Value::bulk(sum)))].into();
        let found = check_writes(&[write], &contents, false).concat();
        assert!(
            found.contains(problem) && found.is_empty() == problem.is_empty(),
            "{sum}: {found}"
        );
    }
}
