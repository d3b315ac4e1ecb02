//! The rules of a queue (Henzinger, Sezgin and Vafeiadis, 2013): an item leaves at most once, after
//! it was pushed and after all that were pushed before it, and a pop finds nothing only if the
//! queue may be empty. Each uncertain pop excuses one missing item.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::harness::ledger::Outcome;
use crate::harness::linear::history::{ABSENT, MOVED, Op, QUEUE, Step, Version};

use super::Anomaly;

pub(crate) fn check(ops: &[Op]) -> Result<(), Anomaly> {
    let snapshot = ops.iter().rev().find_map(|op| match &op.steps[..] {
        [Step::ReadList(QUEUE, left), Step::ReadList(MOVED, moved)] => Some((op, left, moved)),
        _ => None,
    });
    let (end, left, moved) = snapshot.expect("the history ends with a read of both lists");

    let (mut pushes, mut takes) = (BTreeMap::new(), Vec::new());
    let (mut uncertain_pops, mut uncertain_moves, mut known_moves) = (0, 0, BTreeSet::new());
    for op in ops.iter().filter(|op| op.outcome != Outcome::Rejected) {
        match op.steps[..] {
            [Step::Push(item)] => drop(pushes.insert(item, op)),
            [Step::Pop(None)] => uncertain_pops += 1,
            [Step::Move(None)] => uncertain_moves += 1,
            [Step::Pop(Some(item)) | Step::Move(Some(item @ ABSENT))] => takes.push((item, op)),
            [Step::Move(Some(item))] => {
                if !moved.contains(&item) {
                    return Err(Anomaly::new(format!("the move of {item} was lost"), [op, end]));
                }
                known_moves.insert(item);
                takes.push((item, op));
            }
            _ => {}
        }
    }
    // The last read takes what is left, oldest first.
    takes.extend(left.iter().rev().map(|&item| (item, end)));
    let unexplained: Vec<Version> =
        moved.iter().copied().filter(|item| !known_moves.remove(item)).collect();

    let mut takers: BTreeMap<Version, &Op> = BTreeMap::new();
    let found = takes.iter().copied().chain(unexplained.iter().map(|&item| (item, end)));
    for (item, op) in found.filter(|&(item, _)| item != ABSENT) {
        if pushes.get(&item).is_none_or(|push| op.answered < push.sent) {
            return Err(Anomaly::new(format!("no successful request had pushed {item}"), [op]));
        }
        if let Some(other) = takers.insert(item, op) {
            return Err(Anomaly::new(format!("item {item} was delivered twice"), [other, op]));
        }
    }
    if unexplained.len() > uncertain_moves {
        let summary =
            format!("{uncertain_moves} uncertain moves cannot have moved {unexplained:?}");
        return Err(Anomaly::new(summary, [end]));
    }
    let acknowledged = || pushes.iter().filter(|(_, push)| push.is_acknowledged());
    let missing = acknowledged().filter(|(item, _)| !takers.contains_key(item));
    let missing: Vec<&Op> = missing.map(|(_, &push)| push).collect();
    if missing.len() > uncertain_pops {
        let summary =
            format!("{} items were lost, with {uncertain_pops} uncertain pops", missing.len());
        return Err(Anomaly::new(summary, missing.into_iter().take(10)));
    }

    // It is unknown when an uncertain request took an item.
    takers.retain(|item, _| !unexplained.contains(item));
    for &(item, op) in &takes {
        let since: Duration = if item == ABSENT { op.sent } else { pushes[&item].sent };
        for (older, &push) in acknowledged().filter(|(_, push)| push.answered < since) {
            let Some(&taker) = takers.get(older) else { continue };
            let position = |item: &Version| left.iter().position(|other| other == item);
            let is_behind = position(older).zip(position(&item)).is_some_and(|(a, b)| a < b);
            if op.answered < taker.sent || is_behind {
                let evidence = [Some(push), pushes.get(&item).copied(), Some(op), Some(taker)];
                let summary = format!("item {older} was passed over");
                return Err(Anomaly::new(summary, evidence.into_iter().flatten()));
            }
        }
    }
    Ok(())
}
