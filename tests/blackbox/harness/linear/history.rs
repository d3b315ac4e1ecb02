//! The history of a run: every request, when it was sent and answered, and what it did.
//!
//! A request touches the keys of one *key set*. Strict serializability is local (Herlihy and Wing,
//! 1990), so each key set is checked on its own. Clients move on to a fresh one after a few hundred
//! requests, which keeps the cost of checking linear in the length of a run.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use crate::harness::PREFIX;
use crate::harness::ledger::Outcome;
use crate::platform::Instant;

/// Acknowledged requests after which a key set is replaced.
const KEY_SET_REQUESTS: usize = 400;

/// The index of a key in its key set.
pub(crate) type Key = usize;

/// A value, list element, queue item or lock token. No two requests of a run write the same one,
/// except to counters.
pub(crate) type Version = u64;

/// The version of a key that does not exist.
pub(crate) const ABSENT: Version = 0;

/// The keys of a queue's key set: the queue, and the list that items are moved to.
pub(crate) const QUEUE: Key = 0;
pub(crate) const MOVED: Key = 1;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Workload {
    Registers,
    /// One register with large values, which become cold and make the log grow.
    Blob,
    Bank,
    /// A bank with an account in each sixteenth of the slots, and so in every shard.
    WideBank,
    Counter,
    Lists,
    Lock,
    Queue,
}

impl Workload {
    /// Number of keys in a key set.
    pub(crate) fn keys(self) -> usize {
        match self {
            Workload::Blob | Workload::Counter | Workload::Lock => 1,
            Workload::Queue => 2,
            Workload::Registers | Workload::Lists => 3,
            Workload::Bank => 4,
            Workload::WideBank => SHARD_TAGS.len(),
        }
    }
}

/// A hash tag for each sixteenth of the slots.
pub(crate) const SHARD_TAGS: [u8; 16] =
    [10, 3, 61, 43, 11, 2, 60, 42, 12, 1, 63, 41, 13, 0, 62, 40];

/// An account's version is a unique number times this, plus its balance.
pub(crate) const BALANCE_LIMIT: u64 = 1_000;

/// The balance of an account that does not exist yet.
pub(crate) const OPENING_BALANCE: u64 = 100;

pub(crate) fn balance(version: Version) -> u64 {
    if version == ABSENT { OPENING_BALANCE } else { version % BALANCE_LIMIT }
}

/// One part of a request. Results are `None` unless the request was acknowledged.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    Read(Key, Version),
    Write(Key, Version),
    /// Adds one to a counter, and returns the sum.
    Increment(Option<u64>),
    /// Appends to a list, and returns its length.
    Append(Key, Version, Option<usize>),
    ReadList(Key, Vec<Version>),
    /// Takes a free lock with this token, for at least this long.
    Acquire(Version, Duration),
    /// Frees a lock if it has this token, and returns whether it had.
    Release(Version, Option<bool>),
    Push(Version),
    /// Takes the oldest item off a queue, and returns it or [`ABSENT`].
    Pop(Option<Version>),
    /// Like `Pop`, and adds the item to the list [`MOVED`].
    Move(Option<Version>),
}

impl Step {
    /// Whether it changes anything, or may.
    pub(crate) fn is_write(&self) -> bool {
        use Step::*;
        !matches!(
            self,
            Read(..)
                | ReadList(..)
                | Release(_, Some(false))
                | Pop(Some(ABSENT))
                | Move(Some(ABSENT))
        )
    }
}

/// One atomic request: a command, a transaction or a script.
#[derive(Clone, Debug)]
pub(crate) struct Op {
    pub(crate) node: usize,
    pub(crate) connection: u64,
    /// Times since the run began: before the request was sent, and after its reply was read.
    pub(crate) sent: Duration,
    pub(crate) answered: Duration,
    pub(crate) outcome: Outcome,
    /// What it did. If it was not acknowledged, what it would have done.
    pub(crate) steps: Vec<Step>,
    /// The request and its reply, for reports.
    pub(crate) text: String,
}

impl Op {
    pub(crate) fn is_acknowledged(&self) -> bool {
        self.outcome == Outcome::Acknowledged
    }
}

impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Op { node, connection, text, .. } = self;
        let [sent, answered] = [self.sent, self.answered].map(|time| time.as_secs_f64());
        write!(f, "[{sent:.4} s, {answered:.4} s] n{node} connection {connection}: {text}")
    }
}

/// Identifies a key set.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct KeySet {
    pub(crate) workload: Workload,
    number: usize,
    /// Whether its values are JSON documents instead of strings.
    pub(crate) has_documents: bool,
}

impl KeySet {
    pub(crate) fn key(self, key: Key) -> String {
        match self.workload {
            Workload::WideBank => format!("{self}:{{{}}}", SHARD_TAGS[key]),
            _ => format!("{self}:{key}"),
        }
    }
}

impl fmt::Display for KeySet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{:?}{}", self.workload, self.number)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Entries {
    /// The requests of one connection are in the order in which they were sent.
    pub(crate) ops: BTreeMap<KeySet, Vec<Op>>,
    /// The key sets in use, by workload and slot, with their counts of acknowledged requests.
    open: BTreeMap<(Workload, usize), (KeySet, usize)>,
    /// Replies that are wrong whatever else happened, and requests that hung.
    pub(crate) violations: Vec<String>,
    /// By kind of request, how many reads were answered and how many writes changed something.
    pub(crate) successes: BTreeMap<&'static str, u64>,
    pub(crate) acknowledged: u64,
    pub(crate) rejected: u64,
    pub(crate) uncertain: u64,
}

#[derive(Debug)]
pub(crate) struct History {
    start: Instant,
    last_unique: AtomicU64,
    entries: Mutex<Entries>,
}

impl History {
    pub(crate) fn new() -> History {
        History { start: Instant::now(), last_unique: AtomicU64::new(0), entries: Mutex::default() }
    }

    pub(crate) fn now(&self) -> Duration {
        self.start.elapsed()
    }

    /// A positive number that no other call returns.
    pub(crate) fn unique(&self) -> u64 {
        self.last_unique.fetch_add(1, Ordering::SeqCst) + 1
    }

    pub(crate) fn entries(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock().expect("no client panics")
    }

    /// The key set that clients now use in this slot of a workload.
    pub(crate) fn key_set(&self, workload: Workload, slot: usize) -> KeySet {
        let entries = &mut *self.entries();
        match entries.open.get(&(workload, slot)) {
            Some(&(set, count)) if count < KEY_SET_REQUESTS => set,
            _ => {
                let is_bank = matches!(workload, Workload::Bank | Workload::WideBank);
                let number = entries.ops.len();
                let has_documents = is_bank && number % 2 == 1;
                let set = KeySet { workload, number, has_documents };
                entries.ops.insert(set, Vec::new());
                entries.open.insert((workload, slot), (set, 0));
                set
            }
        }
    }

    /// Gives the next round fresh keys. Blobs stay, because only overwriting leads to compaction.
    pub(crate) fn close_key_sets(&self) {
        self.entries().open.retain(|&(workload, _), _| workload == Workload::Blob);
    }

    pub(crate) fn record(&self, set: KeySet, op: Op) {
        let entries = &mut *self.entries();
        match op.outcome {
            Outcome::Acknowledged => entries.acknowledged += 1,
            Outcome::Rejected => entries.rejected += 1,
            Outcome::Uncertain => entries.uncertain += 1,
        }
        if let Some((_, count)) = entries.open.values_mut().find(|(open, _)| *open == set) {
            *count += usize::from(op.is_acknowledged());
        }
        entries.ops.entry(set).or_default().push(op);
    }
}
