//! The clients' history, and the search for a serial order that respects real time (Wing and Gong,
//! 1993). The search covers the whole store, so it checks strict serializability.
//!
//! The lock may expire at any time here, but must then stay expired. When it may expire follows
//! from the checks on the group clock in `requests`.

use std::collections::{BTreeMap, BTreeSet};

use crate::held::Outcome;

use super::store::{Command, CommandKind, LOCK, Reply, RequestId, Store, pushed};

const NEVER: u64 = u64::MAX;
const SEARCH_STATES_MAX: usize = 300_000;

/// A request as its client sees it.
#[derive(Clone, Debug)]
pub(super) struct Operation {
    pub(super) command: Command,
    pub(super) called_at: u64,
    /// When its reply or its event showed that it had taken effect.
    pub(super) visible_at: Option<u64>,
    pub(super) outcome: Option<Outcome>,
    pub(super) reply: Option<Reply>,
}

#[derive(Debug, Default)]
pub(super) struct History {
    /// The operations before this one precede a recovery.
    first: usize,
    /// The data before that operation.
    initial: Store,
    /// In the order of their calls.
    pub(super) operations: Vec<Operation>,
    /// For each list that a push has made: the list before it, and the last element.
    pub(super) lists: BTreeMap<u64, (u64, RequestId)>,
}

/// The two lists, and the holder of the lock.
type State = [u64; 3];

/// What the replies have shown.
#[derive(Default)]
struct Observed {
    writes: BTreeSet<RequestId>,
    /// The lists and all their prefixes.
    lists: BTreeSet<u64>,
}

impl History {
    /// Forgets the operations so far: the group continues from `store`.
    pub(super) fn restart(&mut self, store: Store) {
        (self.first, self.initial) = (self.operations.len(), store);
    }

    fn observed(&self) -> Observed {
        let mut observed = Observed::default();
        for operation in &self.operations[self.first..] {
            let Some(reply) = operation.reply else { continue };
            if matches!(operation.command.kind, CommandKind::Lock | CommandKind::GetLock) {
                observed.writes.insert(reply[0]);
                continue;
            }
            for mut list in reply {
                while observed.lists.insert(list)
                    && let Some(&(before, element)) = self.lists.get(&list)
                {
                    observed.writes.insert(element);
                    list = before;
                }
            }
        }
        observed
    }

    /// Checks that one order of the operations explains all replies.
    pub(super) fn check(&self) -> Result<(), String> {
        let observed = self.observed();
        // A write without a reply may take effect at any later time, or never. It is left out if no
        // client has seen it.
        let mut operations = Vec::new();
        for operation in &self.operations[self.first..] {
            let Command { id, kind, .. } = operation.command;
            let is_seen = operation.visible_at.is_some() || observed.writes.contains(&id);
            match operation.outcome {
                Some(Outcome::NoEffect) if is_seen => {
                    return Err(format!("request {id} was rejected, but had an effect"));
                }
                Some(Outcome::NoEffect) => {}
                _ if is_seen || kind == CommandKind::Pop => operations.push(operation),
                _ => {}
            }
        }
        let initial = [self.initial.0[0], self.initial.0[1], self.initial.holder()];
        search(&operations, initial, &observed)
    }
}

/// The state after `operation`; `None` if it cannot come next.
fn step(mut state: State, operation: &Operation, observed: &Observed) -> Option<State> {
    let Command { id, kind, keys } = operation.command;
    match (kind, operation.reply) {
        (CommandKind::Lock | CommandKind::GetLock, Some([holder, _])) if holder != 0 => {
            return (state[LOCK] == holder).then_some(state);
        }
        (CommandKind::Lock, _) => state[LOCK] = id,
        (CommandKind::GetLock, _) => state[LOCK] = 0,
        (_, Some(reply)) if reply != Store(state).lists(keys) => return None,
        (CommandKind::Read, _) => {}
        (CommandKind::Pop, None) if state[keys[0]] == 0 => return None,
        (CommandKind::Pop, _) => state[keys[0]] = 0,
        (CommandKind::Push, _) => {
            keys.iter().for_each(|&key| state[key] = pushed(key, state[key], id));
            let is_shown = keys.iter().any(|&key| observed.lists.contains(&state[key]));
            return (is_shown || !observed.writes.contains(&id)).then_some(state);
        }
    }
    Some(state)
}

/// A depth-first search over the sets of operations that have taken effect.
fn search(operations: &[&Operation], initial: State, observed: &Observed) -> Result<(), String> {
    let end = |at: u16| operations[usize::from(at)].visible_at.unwrap_or(NEVER);
    let required = operations.iter().filter(|operation| operation.visible_at.is_some()).count();
    // The operations from `next` on have not taken effect, and neither have those in `skipped`.
    let mut stack = vec![(0_u16, Vec::<u16>::new(), initial, required)];
    let (mut tried, mut steps) = (BTreeSet::new(), Vec::new());
    while let Some((next, skipped, state, required)) = stack.pop() {
        if required == 0 {
            return Ok(());
        }
        if tried.len() > SEARCH_STATES_MAX {
            return Err("the search for a serial order gave up".to_owned());
        }
        let (mut horizon, mut has_unknown_pop) = (NEVER, [false; 2]);
        for at in skipped.iter().copied().chain(next..operations.len() as u16) {
            let operation = operations[usize::from(at)];
            if operation.called_at > horizon {
                break;
            }
            horizon = horizon.min(end(at));
            // Pops without a reply are all alike, so only the oldest is tried.
            if (operation.command.kind, operation.reply) == (CommandKind::Pop, None)
                && std::mem::replace(&mut has_unknown_pop[operation.command.keys[0]], true)
            {
                continue;
            }
            let Some(after) = step(state, operation, observed) else { continue };
            if after == state {
                // A read that fits loses nothing by going first.
                steps.clear();
                steps.push((at, after));
                break;
            }
            steps.push((at, after));
        }
        steps.sort_by_key(|(at, _)| NEVER - end(*at));
        for (at, after) in steps.drain(..) {
            let skipped: Vec<u16> =
                skipped.iter().copied().filter(|other| *other != at).chain(next..at).collect();
            let next = next.max(at + 1);
            if tried.insert((next, after, skipped.clone())) {
                stack.push((next, skipped, after, required - usize::from(end(at) != NEVER)));
            }
        }
    }
    Err("the history is not strictly serializable".to_owned())
}
