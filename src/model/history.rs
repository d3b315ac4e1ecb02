//! The history of a run: every client request, every resulting write, and the first invariant
//! violation.

use crate::base::time::Dot;

use super::frame::RequestOutcome;
use super::oracle::{KeyHistory, OracleWrite, WRITES_MAX};
use super::plan::KEYS;

/// A client's operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ClientOp {
    Get,
    /// SET to a number that no other request sets.
    Set(i64),
    /// The same with a TTL in milliseconds.
    SetFor(i64, u64),
    /// SET NX, returning the existing value if there is one.
    SetIfAbsent(i64),
    Delete,
    Increment(i64),
}

impl ClientOp {
    pub(super) fn is_write(self) -> bool {
        self != ClientOp::Get
    }
}

/// One request of a client.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClientRequest {
    pub(super) key: usize,
    pub(super) op: ClientOp,
    pub(super) client: usize,
    pub(super) began: u64,
    /// When the client got its outcome, and which.
    pub(super) ended: Option<(u64, RequestOutcome)>,
    /// The write that it caused.
    pub(super) write: Option<usize>,
    /// How many disk losses there had been when it began.
    pub(super) losses: u64,
}

/// How often the events of interest occurred in a run.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct EventCounts {
    /// Disks that lost data.
    pub(super) losses: u64,
    /// Forwarded requests, and writes that used a fallback replica.
    pub(super) forwards: u64,
    pub(super) sloppy: u64,
    /// Writes that a fallback replica coordinated; hints deleted after delivery.
    pub(super) blind: u64,
    pub(super) hints_deleted: u64,
    /// Nodes that reached their limit for hints, and skewed clocks.
    pub(super) hints_full: u64,
    pub(super) skewed: u64,
    /// Streams resumed after a link loss, writes that they resent, and streams with a gap.
    pub(super) resumed: u64,
    pub(super) resent: u64,
    pub(super) gaps: u64,
    /// Peers declared dead.
    pub(super) declared_dead: u64,
    /// Vnodes restored after data loss.
    pub(super) restored: u64,
    /// WALs that were unwritable for a while.
    pub(super) wal_failures: u64,
    /// Nodes that became eligible without absent peers, and nodes that gave one up.
    pub(super) eligible_without_absent: u64,
    pub(super) abandoned: u64,
    /// Requests with an uncertain outcome.
    pub(super) uncertain: u64,
    /// Runs whose replicas converged only after a second round of exchanges.
    pub(super) second_rounds: u64,
    /// Retried checks of large entries, and checks that fetched the whole entry.
    pub(super) check_retries: u64,
    pub(super) full_fetches: u64,
    /// Writes merged in the background.
    pub(super) background_merges: u64,
    /// GC watermarks raised, and tombstones collected.
    pub(super) watermark_raises: u64,
    pub(super) tombstones_collected: u64,
    /// Nodes that waited for others to step down.
    pub(super) handovers: u64,
}

impl EventCounts {
    pub(super) fn add(&mut self, other: &EventCounts) {
        self.losses += other.losses;
        self.background_merges += other.background_merges;
        self.handovers += other.handovers;
        self.forwards += other.forwards;
        self.hints_full += other.hints_full;
        self.skewed += other.skewed;
        self.sloppy += other.sloppy;
        self.blind += other.blind;
        self.hints_deleted += other.hints_deleted;
        self.resumed += other.resumed;
        self.resent += other.resent;
        self.gaps += other.gaps;
        self.declared_dead += other.declared_dead;
        self.restored += other.restored;
        self.wal_failures += other.wal_failures;
        self.eligible_without_absent += other.eligible_without_absent;
        self.abandoned += other.abandoned;
        self.uncertain += other.uncertain;
        self.second_rounds += other.second_rounds;
        self.check_retries += other.check_retries;
        self.full_fetches += other.full_fetches;
        self.watermark_raises += other.watermark_raises;
        self.tombstones_collected += other.tombstones_collected;
    }
}

/// Everything that the checks need to know about a run.
#[derive(Debug, Default)]
pub(super) struct RunHistory {
    pub(super) requests: Vec<ClientRequest>,
    pub(super) histories: [KeyHistory; KEYS],
    pub(super) violation: Option<String>,
    pub(super) counts: EventCounts,
}

impl RunHistory {
    /// Records an invariant violation. Only the first is kept.
    pub(super) fn violation(&mut self, what: impl FnOnce() -> String) {
        if self.violation.is_none() {
            self.violation = Some(what());
        }
    }

    /// Records a violation unless `holds`.
    pub(super) fn expect(&mut self, holds: bool, what: impl FnOnce() -> String) {
        if !holds {
            self.violation(what);
        }
    }

    /// Whether `key` has room for another write.
    pub(super) fn has_room(&self, key: usize) -> bool {
        self.histories[key].writes.len() < WRITES_MAX
    }

    /// Records a request's write. No dot is issued twice, no request runs twice, and none runs
    /// after it was reported as not run (invariants 3 and 18).
    pub(super) fn record(&mut self, key: usize, write: OracleWrite) -> usize {
        let number = self.histories[key].writes.len();
        let OracleWrite { dot, request, effects, .. } = write;
        let twice = self.histories[key].find(dot).is_some();
        self.expect(!twice, || format!("dot {} was issued twice on key {key}", format_dot(dot)));
        let client_request = self.requests[request];
        self.expect(client_request.write.is_none(), || format!("request {request} ran twice"));
        let denied = matches!(client_request.ended, Some((_, RequestOutcome::NotRun)));
        self.expect(!denied, || format!("request {request} ran after it was reported as not run"));
        let seen = effects.seen & !(1 << number);
        let below =
            super::oracle::iter_writes(seen).all(|w| self.histories[key].writes[w].dot < dot);
        self.expect(below, || format!("dot {} is not above all that was seen", format_dot(dot)));
        self.requests[request].write = Some(number);
        self.histories[key].writes.push(write);
        number
    }
}

/// Formats a dot for traces.
pub(super) fn format_dot(dot: Dot) -> String {
    let count = dot.hlc.0 & 0xFFFF;
    format!("{:?}@{}.{count}", dot.actor, dot.hlc.ms().0 as i64 - super::node::EPOCH as i64)
}
