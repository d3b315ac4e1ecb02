//! The rules of a lock with expiry.
//!
//! A token is set once and never returns. So the lock has it from the first reply that shows it, up
//! to the last request that finds it, and at least until its TTL passes or its release is sent. No
//! request within that span may find anything else, and the spans of two tokens may not overlap.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::harness::ledger::Outcome;
use crate::harness::linear::history::{ABSENT, Op, Step, Version};

use super::Anomaly;

/// The span in which the lock certainly had one token, with the requests that prove its bounds.
struct Hold<'a> {
    token: Version,
    first: &'a Op,
    last: &'a Op,
    until: Duration,
}

/// The token that a request found or set.
fn token_shown(op: &Op) -> Option<Version> {
    match op.steps[..] {
        _ if !op.is_acknowledged() => None,
        [Step::Read(_, token) | Step::Acquire(token, _) | Step::Release(token, Some(true))] => {
            Some(token).filter(|&token| token != ABSENT)
        }
        _ => None,
    }
}

pub(crate) fn check(ops: &[Op]) -> Result<(), Anomaly> {
    let mut witnesses: BTreeMap<Version, Vec<&Op>> = BTreeMap::new();
    for op in ops {
        token_shown(op).into_iter().for_each(|token| witnesses.entry(token).or_default().push(op));
    }
    let holds = witnesses.iter().map(|(&token, witnesses)| hold(ops, token, witnesses));
    let holds = holds.collect::<Result<Vec<_>, _>>()?;
    for hold in &holds {
        let token = hold.token;
        let overlaps = |other: &&Hold<'_>| {
            other.token > token
                && other.first.answered < hold.until
                && hold.first.answered < other.until
        };
        if let Some(other) = holds.iter().find(overlaps) {
            let summary = format!("the lock was held twice, as {token} and {}", other.token);
            return Err(Anomaly::new(summary, [hold.first, hold.last, other.first, other.last]));
        }
        let misses_token = |op: &&Op| match op.steps[..] {
            _ if op.sent <= hold.first.answered || op.answered >= hold.until => false,
            [Step::Read(_, found)] => found != token,
            [Step::Release(released, Some(false))] => released == token,
            _ => false,
        };
        if let Some(op) = ops.iter().find(misses_token) {
            let summary = format!("lock {token} was gone before its time, or came back");
            return Err(Anomaly::new(summary, [hold.first, op, hold.last]));
        }
    }
    Ok(())
}

fn hold<'a>(ops: &'a [Op], token: Version, witnesses: &[&'a Op]) -> Result<Hold<'a>, Anomaly> {
    let first = *witnesses.iter().min_by_key(|op| op.answered).expect("a witness");
    let last = *witnesses.iter().max_by_key(|op| op.sent).expect("a witness");
    let possible = || ops.iter().filter(|op| op.outcome != Outcome::Rejected);
    let expiry = possible().find_map(|op| match op.steps[..] {
        [Step::Acquire(set, ttl)] if set == token && op.sent <= first.answered => {
            Some(op.sent + ttl)
        }
        _ => None,
    });
    let Some(mut end) = expiry else {
        return Err(Anomaly::new(format!("no successful request had set lock {token}"), [first]));
    };
    for op in possible() {
        match op.steps[..] {
            [Step::Release(released, result)] if released == token && result != Some(false) => {
                if result.is_some() && op.answered < last.sent {
                    let summary = format!("lock {token} came back after its release");
                    return Err(Anomaly::new(summary, [op, last]));
                }
                end = end.min(op.sent);
            }
            _ => {}
        }
    }
    Ok(Hold { token, first, last, until: end.max(last.sent) })
}
