//! The history of one round: the clients' requests and their outcomes.
//!
//! Every write except that of a register adds *items* that no other write adds. So the final state
//! shows whether each write was applied, and how often. That includes increments: each adds a
//! different power of four to its counter.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;

use crate::support::client::Value;

use super::Setup;
use super::liveness::{REPLY_TIMEOUT, is_hang};

/// Keys of one group may meet in a transaction, whatever the layout.
pub(super) const GROUPS: usize = 3;

/// Increments of one counter: 4^30 fits a 64-bit integer with room to spare.
pub(super) const COUNTER_DIGITS: u32 = 30;

/// Counters of one group that are incremented at the same time. With several, each lasts through a
/// partition and is incremented on both sides.
const OPEN_COUNTERS: usize = 6;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    Acknowledged,
    /// Answered with an error that promises that nothing was done.
    Rejected,
    /// Not answered yet, never answered, or answered `-UNCERTAIN`.
    Uncertain,
}

impl Outcome {
    /// What a reply means. `None` if it is an error that no fault explains.
    pub(super) fn of(reply: &Value) -> Option<Outcome> {
        let Value::Error(text) = reply else { return Some(Outcome::Acknowledged) };
        let cause = text.trim_start_matches("EXECABORT Transaction discarded because of: ");
        // A node that waits to join has the size limits of an unauthenticated connection.
        let is_too_large = text.starts_with("ERR Protocol error: unauthenticated");
        if Value::Error(cause.to_owned()).is_rejection() || is_too_large {
            return Some(Outcome::Rejected);
        }
        (reply.error_code() == Some("UNCERTAIN")).then_some(Outcome::Uncertain)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Kind {
    Set,
    Hash,
    SortedSet,
    List,
    Stream,
    /// A string key of its own, which DEL removes.
    Key,
    Counter,
}

/// An element of a collection, a key, or a digit of a counter.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Item {
    pub(super) kind: Kind,
    pub(super) key: String,
    /// For a counter, the increment.
    pub(super) name: String,
}

/// One request. Times are nanoseconds since the round began.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    pub(super) node: usize,
    pub(super) outcome: Outcome,
    pub(super) sent: u64,
    pub(super) answered: u64,
}

#[derive(Clone, Debug)]
pub(super) struct Write {
    /// Several in a transaction or script.
    pub(super) items: Vec<Item>,
    pub(super) call: Call,
    /// The one attempt to remove its only item, begun after the write was acknowledged.
    pub(super) removal: Option<Call>,
}

/// A SET or a GET of a register. No value is written twice.
#[derive(Clone, Debug)]
pub(super) struct RegisterRecord {
    pub(super) key: String,
    pub(super) is_write: bool,
    pub(super) value: Option<u64>,
    pub(super) call: Call,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    pub(super) acknowledged: u64,
    pub(super) rejected: u64,
    pub(super) uncertain: u64,
}

#[derive(Debug, Default)]
pub(super) struct Entries {
    pub(super) writes: Vec<Write>,
    pub(super) registers: Vec<RegisterRecord>,
    /// The values of the stream entries that a consumer has received.
    pub(super) delivered: BTreeSet<String>,
    /// Replies that were wrong regardless of the history.
    pub(super) violations: Vec<String>,
    pub(super) counts: Counts,
    last_id: u64,
    /// How many increments each open counter and its predecessors were given.
    increments: [[u32; OPEN_COUNTERS]; GROUPS],
}

#[derive(Debug)]
pub(super) struct Ledger {
    pub(super) setup: Setup,
    pub(super) loses_a_disk: bool,
    /// Not during an upgrade from a release without them.
    pub(super) has_streams: bool,
    round: usize,
    start: Instant,
    entries: Mutex<Entries>,
}

impl Ledger {
    pub(super) fn new(setup: Setup, round: usize, loses_a_disk: bool, has_streams: bool) -> Ledger {
        Ledger {
            setup,
            loses_a_disk,
            has_streams,
            round,
            start: Instant::now(),
            entries: Mutex::default(),
        }
    }

    /// A ledger for keys that outlive the rounds. It expects only what every set-up promises.
    pub(super) fn for_whole_run() -> Ledger {
        Ledger::new(Setup { is_quorum: false, is_together: false, nodes: 0 }, 0, true, false)
    }

    /// Records a violation if a client's step has timed out. `None` if its connection is lost.
    pub(super) fn check_no_hang(&self, node: usize, step: io::Result<()>) -> Option<()> {
        if step.as_ref().is_err_and(is_hang) {
            let now = self.start.elapsed();
            self.entries()
                .violations
                .push(format!("a request hung at n{node} for {REPLY_TIMEOUT:?} until {now:.1?}"));
        }
        step.ok()
    }

    /// The number of writes or of removals, whichever is lower, that `node` has acknowledged `since`.
    pub(super) fn writes_and_removals(&self, node: usize, since: Instant) -> usize {
        let since = since.duration_since(self.start).as_nanos() as u64;
        let counts = |call: &Call| {
            call.node == node && call.sent >= since && call.outcome == Outcome::Acknowledged
        };
        let writes = &self.entries().writes;
        let removals = writes.iter().filter_map(|write| write.removal).filter(counts).count();
        writes.iter().map(|write| write.call).filter(counts).count().min(removals)
    }

    pub(super) fn entries(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock().expect("no client panics")
    }

    pub(super) fn counts(&self) -> Counts {
        self.entries().counts
    }

    pub(super) fn now(&self) -> u64 {
        self.start.elapsed().as_nanos() as u64
    }

    /// With layout `together` the keys of a group lie in different vnodes.
    pub(super) fn key(&self, group: usize, name: &str) -> String {
        let round = self.round;
        match self.setup.is_together {
            true => format!("r{round}g{group}:{name}"),
            false => format!("{{r{round}g{group}}}:{name}"),
        }
    }

    /// A number that this round has not used.
    pub(super) fn unique(&self) -> u64 {
        let mut entries = self.entries();
        entries.last_id += 1;
        entries.last_id
    }

    /// An item that no write has added.
    pub(super) fn new_item(&self, kind: Kind, group: usize) -> Item {
        let id = self.unique();
        let (key, name) = match kind {
            Kind::Set => ("set".to_owned(), id.to_string()),
            Kind::Hash => ("hash".to_owned(), id.to_string()),
            Kind::SortedSet => ("zset".to_owned(), id.to_string()),
            Kind::List => ("list".to_owned(), id.to_string()),
            Kind::Stream => ("stream".to_owned(), id.to_string()),
            Kind::Key => (format!("key:{id}"), id.to_string()),
            Kind::Counter => {
                let open = id as usize % OPEN_COUNTERS;
                let given = &mut self.entries().increments[group][open];
                let (counter, digit) = (*given / COUNTER_DIGITS, *given % COUNTER_DIGITS);
                *given += 1;
                (format!("counter:{open}.{counter}"), 4u64.pow(digit).to_string())
            }
        };
        Item { kind, key: self.key(group, &key), name }
    }
}
