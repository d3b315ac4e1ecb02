//! A linearizability checker: is there an order of the commands that explains every reply?
//!
//! This is the Wing and Gong search with Lowe's memoisation of configurations ("Testing for
//! linearizability", 2017), for one register. It walks the calls and returns in time order and
//! linearizes a call that could come next. At the return of a command that it has not linearized
//! yet, it backtracks. The same set of linearized commands with the same resulting value is never
//! tried twice.
//!
//! ```text
//!  a  |--SET 1--|                 legal:   SET 1, GET→1, GET→2 …  only if SET 2 lies between
//!  b        |----SET 2- - - - -   pending: may take effect any time after its call, or never
//!  c             |-GET→1-| |-GET→2-|
//! ```

use std::collections::{HashMap, HashSet};

/// A value that was written; a test writes no value twice.
pub(crate) type WrittenValue = u64;

/// What a command wrote or read. `None` means that the key does not exist.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RegisterOp {
    Write(Option<WrittenValue>),
    Read(Option<WrittenValue>),
}

/// One command of a history. Times are nanoseconds on one clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Event {
    pub(crate) op: RegisterOp,
    /// Before the request was sent.
    pub(crate) call: u64,
    /// After the reply was read; `None` if the outcome is unknown.
    pub(crate) returned: Option<u64>,
}

/// Whether some order of `events` that respects real-time precedence explains every read, starting
/// with no key.
pub(crate) fn is_linearizable(events: &[Event]) -> bool {
    Search::new(&prune(events)).run()
}

/// Drops events that cannot matter: reads that never returned, and writes with an unknown outcome
/// whose value was never read (omitting such a write explains the same replies).
///
/// A value that was read had been written by then, whether or not the write was acknowledged. Such
/// a write counts as returned no later than the first read of it, which keeps the search narrow.
fn prune(events: &[Event]) -> Vec<Event> {
    let mut first_read: HashMap<Option<WrittenValue>, u64> = HashMap::new();
    for event in events {
        if let (RegisterOp::Read(value), Some(returned)) = (event.op, event.returned) {
            let first = first_read.entry(value).or_insert(returned);
            *first = returned.min(*first);
        }
    }
    let narrowed = |event: &Event| match event.op {
        RegisterOp::Read(_) => event.returned.map(|_| *event),
        RegisterOp::Write(value) => match (event.returned, first_read.get(&value)) {
            (None, None) => None,
            // A key may be deleted many times, and it is unknown which deletion a read saw.
            (_, Some(_)) if value.is_none() => Some(*event),
            (returned, Some(&read)) => {
                Some(Event { returned: Some(returned.map_or(read, |at| at.min(read))), ..*event })
            }
            (Some(_), None) => Some(*event),
        },
    };
    events.iter().filter_map(narrowed).collect()
}

/// An entry in the time-ordered list of calls and returns.
#[derive(Clone, Copy, Debug)]
enum TimelineEntry {
    Head,
    Call(usize),
    Return,
}

/// Search state. The timeline is doubly linked, so removing and restoring a command takes a few
/// stores.
struct Search {
    ops: Vec<RegisterOp>,
    timeline: Vec<TimelineEntry>,
    next: Vec<usize>,
    prev: Vec<usize>,
    /// Timeline index of each command's return; `None` if the command is pending.
    returns: Vec<Option<usize>>,
    /// Number of returns still in the timeline.
    returns_left: usize,
    /// The set of linearized commands, as the XOR of their hashes. A set takes 16 bytes however
    /// long the history is, and a collision is expected once in 2^64 sets.
    taken: u128,
    value: Option<WrittenValue>,
}

/// The index that marks the end of the timeline.
const END: usize = usize::MAX;

impl Search {
    fn new(events: &[Event]) -> Search {
        let mut times: Vec<(u64, bool, usize)> = Vec::new();
        for (op, event) in events.iter().enumerate() {
            times.push((event.call, false, op));
            times.extend(event.returned.map(|at| (at, true, op)));
        }
        // At equal times calls sort before returns, so such commands count as concurrent.
        times.sort_unstable();
        let mut timeline = vec![TimelineEntry::Head];
        let mut returns = vec![None; events.len()];
        for &(_, is_return, op) in &times {
            if is_return {
                returns[op] = Some(timeline.len());
            }
            timeline.push(if is_return { TimelineEntry::Return } else { TimelineEntry::Call(op) });
        }
        let last = timeline.len() - 1;
        Search {
            ops: events.iter().map(|event| event.op).collect(),
            next: (0..timeline.len()).map(|at| if at == last { END } else { at + 1 }).collect(),
            prev: (0..timeline.len()).map(|at| at.saturating_sub(1)).collect(),
            returns_left: returns.iter().flatten().count(),
            taken: 0,
            value: None,
            returns,
            timeline,
        }
    }

    fn run(mut self) -> bool {
        let mut tried: HashSet<(u128, Option<WrittenValue>)> = HashSet::new();
        let mut path: Vec<(usize, Option<WrittenValue>)> = Vec::new();
        let mut at = self.next[0];
        while self.returns_left > 0 {
            if let Some(value) = self.value_after(at) {
                let TimelineEntry::Call(op) = self.timeline[at] else {
                    unreachable!("only a call has one")
                };
                self.taken ^= op_hash(op);
                if tried.insert((self.taken, value)) {
                    path.push((at, self.value));
                    self.value = value;
                    self.lift(at, op);
                    at = self.next[0];
                    continue;
                }
                self.taken ^= op_hash(op);
            }
            if at != END && !matches!(self.timeline[at], TimelineEntry::Return) {
                at = self.next[at];
                continue;
            }
            // A return is due before its command was linearized: backtrack.
            let Some((back, value)) = path.pop() else { return false };
            let TimelineEntry::Call(op) = self.timeline[back] else {
                unreachable!("only calls are taken")
            };
            self.value = value;
            self.taken ^= op_hash(op);
            self.unlift(back, op);
            at = self.next[back];
        }
        true
    }

    /// The register after the command called at `at`, if it is a call that may come next.
    fn value_after(&self, at: usize) -> Option<Option<WrittenValue>> {
        match (at != END).then(|| self.timeline[at])? {
            TimelineEntry::Call(op) => match self.ops[op] {
                RegisterOp::Write(value) => Some(value),
                RegisterOp::Read(value) => (value == self.value).then_some(value),
            },
            TimelineEntry::Head | TimelineEntry::Return => None,
        }
    }

    fn lift(&mut self, call: usize, op: usize) {
        self.unlink(call);
        if let Some(index) = self.returns[op] {
            self.unlink(index);
            self.returns_left -= 1;
        }
    }

    fn unlift(&mut self, call: usize, op: usize) {
        if let Some(index) = self.returns[op] {
            self.relink(index);
            self.returns_left += 1;
        }
        self.relink(call);
    }

    fn unlink(&mut self, index: usize) {
        let (prev, next) = (self.prev[index], self.next[index]);
        self.next[prev] = next;
        if next != END {
            self.prev[next] = prev;
        }
    }

    fn relink(&mut self, index: usize) {
        let (prev, next) = (self.prev[index], self.next[index]);
        self.next[prev] = index;
        if next != END {
            self.prev[next] = index;
        }
    }
}

/// A unique 128-bit hash of a command: two rounds of SplitMix64 over its index.
fn op_hash(op: usize) -> u128 {
    let half = |seed: u64| {
        let mut z = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    };
    let op = op as u64;
    (u128::from(half(2 * op + 1)) << 64) | u128::from(half(2 * op + 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(value: impl Into<Option<WrittenValue>>, call: u64, returned: u64) -> Event {
        Event { op: RegisterOp::Write(value.into()), call, returned: Some(returned) }
    }

    fn read(value: impl Into<Option<WrittenValue>>, call: u64, returned: u64) -> Event {
        Event { op: RegisterOp::Read(value.into()), call, returned: Some(returned) }
    }

    fn pending_write(value: impl Into<Option<WrittenValue>>, call: u64) -> Event {
        Event { op: RegisterOp::Write(value.into()), call, returned: None }
    }

    #[test]
    fn accepts_linearizable_histories() {
        for history in [
            vec![],
            vec![read(None, 0, 1)],
            vec![write(1, 0, 1), read(1, 2, 3), write(None, 4, 5), read(None, 6, 7)],
            // Concurrent with the write: before or after, and once seen it stays seen.
            vec![write(1, 0, 10), read(None, 1, 2), read(1, 3, 4), read(1, 5, 6)],
            // Two writes at once, read in an order that is not the order of their calls.
            vec![write(1, 0, 10), write(2, 1, 10), read(2, 2, 3), read(1, 4, 5)],
            // A write without a reply took effect late, or never.
            vec![write(1, 0, 1), pending_write(2, 2), read(1, 3, 4), read(2, 50, 51)],
            vec![write(1, 0, 1), pending_write(2, 2), read(1, 3, 4), read(1, 50, 51)],
            vec![write(1, 0, 1), pending_write(None, 2), read(1, 3, 4), read(None, 5, 6)],
            // Intervals that touch are concurrent.
            vec![write(1, 0, 5), read(None, 5, 6)],
        ] {
            assert!(is_linearizable(&history), "{history:?}");
        }
    }

    #[test]
    fn rejects_non_linearizable_histories() {
        for history in [
            vec![read(1, 0, 1)],
            vec![write(1, 0, 1), read(None, 2, 3)],
            vec![write(1, 0, 1), write(2, 2, 3), read(1, 4, 5)],
            // New, then old: the classic inversion of reads during one write.
            vec![write(1, 0, 10), read(1, 1, 2), read(None, 3, 4)],
            vec![write(1, 0, 10), write(2, 0, 10), read(1, 11, 12), read(2, 13, 14)],
            vec![read(1, 0, 1), write(1, 2, 3)],
            // A pending write cannot happen before it was called, nor happen twice.
            vec![read(2, 0, 1), pending_write(2, 2)],
            vec![write(1, 0, 1), pending_write(2, 2), read(2, 3, 4), read(1, 5, 6)],
            vec![pending_write(2, 0), read(2, 1, 2), write(1, 3, 4), read(1, 5, 6), read(2, 7, 8)],
            // A deleted value reappears.
            vec![write(1, 0, 1), write(None, 2, 3), read(None, 4, 5), read(1, 6, 7)],
        ] {
            assert!(!is_linearizable(&history), "{history:?}");
        }
    }

    /// A random history of a correct register. Each command's interval surrounds its linearization
    /// point.
    fn valid_history(seed: u64, len: u64) -> Vec<Event> {
        let mut rng = seed;
        let mut draw = |below: u64| {
            rng = rng.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (rng >> 33) % below
        };
        let mut value = None;
        (0..len)
            .map(|i| {
                let (at, before, after) = (100 * i + 1_000, draw(250), draw(250));
                let op = match draw(5) {
                    0..2 => RegisterOp::Write(Some(i)),
                    2 => RegisterOp::Write(None),
                    _ => RegisterOp::Read(value),
                };
                if let RegisterOp::Write(new) = op {
                    value = new;
                }
                let is_known = matches!(op, RegisterOp::Read(_)) || draw(20) > 0;
                Event { op, call: at - before, returned: is_known.then_some(at + after) }
            })
            .collect()
    }

    #[test]
    fn correct_register_passes_and_forged_read_fails() {
        let mut forged = 0;
        for seed in 1..40 {
            let mut history = valid_history(seed, 250);
            assert!(is_linearizable(&history), "seed {seed}");
            // Let the last read see the first value ever written and long since overwritten.
            let first = history.iter().find_map(|event| match event.op {
                RegisterOp::Write(Some(value)) if event.returned.is_some() => Some(value),
                _ => None,
            });
            let last =
                history.iter_mut().rev().find(|e| matches!(e.op, RegisterOp::Read(_))).unwrap();
            last.op = RegisterOp::Read(first);
            assert!(!is_linearizable(&history), "seed {seed}");
            forged += 1;
        }
        assert_eq!(forged, 39);
    }
}
