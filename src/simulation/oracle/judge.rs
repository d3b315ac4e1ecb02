//! Looks into the store of each node that is about to run a request. A client sees only the keys that
//! it reads, at the moments when it does; the judge sees all keys at every request.
//!
//! Transaction `n` sets two keys of its own, and moves `n` between two accounts, whose sum stays 0.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_node::request::observer::ObservedRequest;
use kvorum_runtime::simulator::{self, ProcessId};

pub(super) const ACCOUNTS: usize = 6;

pub(super) fn account(nth: usize) -> String {
    format!("account:{nth}")
}

pub(super) fn keys_of(txn: usize) -> [String; 2] {
    ["left", "right"].map(|side| format!("{side}:{txn}"))
}

/// What the client knows of a transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TxnOutcome {
    Unknown,
    Acknowledged,
    Rejected,
}

/// The transactions that a process has not been seen to have.
#[derive(Default)]
struct UnseenTxns {
    listed_until: usize,
    numbers: BTreeSet<usize>,
}

/// The transactions so far, and the first fault of each kind since it was last taken.
#[derive(Default)]
pub(super) struct Judge {
    pub(super) outcomes: Vec<TxnOutcome>,
    unseen: BTreeMap<ProcessId, UnseenTxns>,
    /// A node would have shown a part of a transaction.
    pub(super) part: Option<String>,
    /// A coordinator in the writer's region has lacked an acknowledged one.
    pub(super) gap: Option<String>,
    pub(super) judged: u64,
}

impl Judge {
    /// Nodes above `home_size` are in another region, which no write waits for.
    pub(super) fn on_request(&mut self, request: &ObservedRequest<'_>, home_size: usize) {
        let node = simulator::machine().id;
        let report = |what: String| Some(format!("n{node} at {:?} {what}", simulator::elapsed()));
        let unseen = self.unseen.entry(simulator::current_process()).or_default();
        unseen.numbers.extend(unseen.listed_until..self.outcomes.len());
        unseen.listed_until = self.outcomes.len();
        unseen.numbers.retain(|&txn| {
            let keys = keys_of(txn);
            let has = keys.each_ref().map(|key| Some(!request.peek(key.as_bytes())?.is_empty()));
            let [Some(left), Some(right)] = has else { return true };
            if left != right && self.part.is_none() && request.would_read(&keys) {
                self.part = report(format!("has a part of transaction {txn}"));
            }
            let is_owed = self.outcomes[txn] == TxnOutcome::Acknowledged
                && node <= home_size
                && request.is_coordinated();
            if !(left && right) && is_owed && self.gap.is_none() && request.would_read(&keys) {
                self.gap = report(format!("lacks transaction {txn}"));
            }
            !(left && right) && (left || right || self.outcomes[txn] != TxnOutcome::Rejected)
        });
        let accounts = Vec::from_iter((0..ACCOUNTS).map(account));
        let balance = |key: &String| {
            let text = String::from_utf8(request.peek(key.as_bytes())?).expect("a number");
            Some(if text.is_empty() { 0 } else { text.parse::<i64>().expect("a number") })
        };
        if let Some(sum) = accounts.iter().map(balance).sum::<Option<i64>>()
            && request.would_read(&accounts)
        {
            self.judged += 1;
            if sum != 0 && self.part.is_none() {
                self.part = report(format!("has balances with the sum {sum}"));
            }
        }
    }
}
